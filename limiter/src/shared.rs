//! A lock-free token bucket shared by all broker threads. Its balance is a single atomic timestamp
//! (see [`bucket`](crate::bucket)), so consuming tokens is one compare-and-swap and no update is
//! lost.

use crate::bucket::{balance, cost, full, release_mark, ticks, wait};
use crate::sync::{AtomicI64, AtomicU64, Ordering};

/// A token bucket shared by all broker threads, which must use the same clock.
///
/// Consumed tokens are converted to time, rounded up to 1/16 ns. So the long-run rate is less than
/// 0.1 % below the setting, as long as tokens are consumed fewer than 16 million times per second.
#[derive(Debug)]
pub struct SharedBucket {
    /// Tokens per second; 0 means no limit.
    rate: AtomicU64,
    /// The time, in ticks of 1/16 ns, at which the token balance is zero.
    zero: AtomicI64,
}

impl SharedBucket {
    /// Creates a full token bucket that gains `rate` tokens per second; 0 means no limit.
    #[must_use]
    pub fn new(rate: u64, now: u64) -> Self {
        Self {
            rate: AtomicU64::new(rate),
            zero: AtomicI64::new(full(ticks(rate, now))),
        }
    }

    /// Returns the rate in tokens per second; 0 means no limit.
    #[must_use]
    pub fn rate(&self) -> u64 {
        self.rate.load(Ordering::Acquire)
    }

    /// Consumes `tokens`, going into debt if necessary. Returns `true` if the balance is now zero
    /// or less, so that the caller must wait.
    pub fn consume(&self, now: u64, tokens: u64) -> bool {
        let rate = self.rate();
        if rate == 0 {
            return false;
        }
        let now = ticks(rate, now);
        let (ticks, rest) = cost(rate, tokens, 0);
        let cost = ticks.saturating_add(i64::from(rest > 0));
        let mut zero = self.zero.load(Ordering::Acquire);
        loop {
            let after = zero.max(full(now)).saturating_add(cost);
            match self
                .zero
                .compare_exchange_weak(zero, after, Ordering::AcqRel, Ordering::Acquire)
            {
                Ok(_) => return balance(rate, after, now) <= 0,
                Err(newer) => zero = newer,
            }
        }
    }

    /// Returns the balance in whole tokens at `now`, which is negative for debt, or `None` if there
    /// is no limit.
    #[must_use]
    pub fn balance(&self, now: u64) -> Option<i64> {
        let rate = self.rate();
        (rate > 0).then(|| balance(rate, self.zero.load(Ordering::Acquire), ticks(rate, now)))
    }

    /// Returns the nanoseconds until throttled callers may resume, or 0 if they may now or there is
    /// no limit. They resume when the token balance reaches max(1, 1 % of the capacity).
    #[must_use]
    pub fn wait(&self, now: u64) -> u64 {
        match self.rate() {
            0 => 0,
            rate => wait(rate, self.zero.load(Ordering::Acquire), now),
        }
    }

    /// Changes the rate in tokens per second; 0 means no limit. Raising it forgives a negative
    /// balance (debt), lowering it keeps the *time* needed to repay the debt, and a newly added
    /// limit starts full. The caller must then have every broker thread resume the connections that
    /// wait for this rate.
    pub fn set_rate(&self, now: u64, rate: u64) {
        let before = self.rate.swap(rate, Ordering::AcqRel);
        // The time of zero balance is only moved earlier here, so racing with other updates cannot
        // lose a later consumption of tokens.
        if rate > 0 && before == 0 {
            self.zero
                .fetch_min(full(ticks(rate, now)), Ordering::AcqRel);
        } else if rate > before {
            let free = ticks(rate, now).saturating_sub(release_mark(rate));
            self.zero.fetch_min(free, Ordering::AcqRel);
        }
    }
}

/// The broker-wide publish rate, in messages and bytes.
#[derive(Debug)]
pub struct SharedRate {
    /// Messages per second (`brokerPublisherThrottlingMaxMessageRate`).
    pub messages: SharedBucket,
    /// Bytes per second (`brokerPublisherThrottlingMaxByteRate`).
    pub bytes: SharedBucket,
}

impl SharedRate {
    /// Creates a rate limit in messages and bytes per second; 0 means no limit.
    #[must_use]
    pub fn new(now: u64, messages: u64, bytes: u64) -> Self {
        Self {
            messages: SharedBucket::new(messages, now),
            bytes: SharedBucket::new(bytes, now),
        }
    }

    /// Changes the message and byte limits per second; 0 means no limit. The caller must then have
    /// every broker thread resume the connections that wait for this rate.
    pub fn set(&self, now: u64, messages: u64, bytes: u64) {
        self.messages.set_rate(now, messages);
        self.bytes.set_rate(now, bytes);
    }

    /// Counts a publish in full against the message and byte rate limits. Returns `true` if either
    /// token balance is now zero or less, so that the publisher must wait.
    pub fn consume(&self, now: u64, messages: u64, bytes: u64) -> bool {
        // Charge both token buckets (messages and bytes), even if the first is already exhausted.
        let by_messages = self.messages.consume(now, messages);
        let by_bytes = self.bytes.consume(now, bytes);
        by_messages || by_bytes
    }

    /// Returns the nanoseconds until throttled publishers may resume under both the message and the
    /// byte rate limit, or 0 if they may now.
    #[must_use]
    pub fn wait(&self, now: u64) -> u64 {
        self.messages.wait(now).max(self.bytes.wait(now))
    }
}

#[cfg(test)]
#[path = "shared_tests.rs"]
mod tests;
