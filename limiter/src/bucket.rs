//! Token buckets that can go into debt. Consuming always succeeds: data that was already read is
//! charged in full, and the debt delays later reads. The debt has no cap, because any forgiven
//! amount would exceed the rate. Anything that must not last as long as a debt can, such as the
//! grace period of a peer that is silent because it is throttled, has its own bound elsewhere.
//!
//! A bucket with rate r holds at most r tokens, one second's worth. It is stored as a single
//! timestamp, the time at which its balance is zero. The balance is the time since then, capped at
//! one second, multiplied by r. So no refill step is needed, nothing is rounded or drifts, and a
//! change of the rate needs no conversion.

use std::num::NonZeroU64;
use std::sync::Arc;

use crate::shared::SharedRate;

/// Nanoseconds in a second.
pub const SECOND: u64 = 1_000_000_000;
/// The interval in nanoseconds at which tokens are added to a token bucket, so that throttled
/// connections resume in groups instead of each needing a timer. If a single token takes longer
/// than this, it is added at its exact time, because a one-token bucket would otherwise overflow.
pub const STEP: u64 = 16_000_000;

/// The resolution of a token bucket's internal clock, in ticks per nanosecond.
const TICKS_PER_NANO: u64 = 16;
const TICKS_PER_SECOND: i64 = (SECOND * TICKS_PER_NANO) as i64;

/// Returns the interval in nanoseconds at which tokens are added at `rate`.
fn step(rate: u64) -> u64 {
    if rate.saturating_mul(STEP) >= SECOND {
        STEP
    } else {
        1
    }
}

/// Converts `now` from nanoseconds to ticks (1/16 ns), rounded down to the token refill interval.
/// Times beyond 2^59 ns (18 years) saturate.
pub(crate) fn ticks(rate: u64, now: u64) -> i64 {
    let nanos = now - now % step(rate);
    i64::try_from(nanos.saturating_mul(TICKS_PER_NANO)).unwrap_or(i64::MAX)
}

/// Returns the time at which the balance was zero for a token bucket that is full at `now`. Both
/// times are in ticks (1/16 ns).
pub(crate) fn full(now: i64) -> i64 {
    now.saturating_sub(TICKS_PER_SECOND)
}

/// Converts `tokens` to the time that they take to accumulate at `rate`. Returns whole ticks (1/16
/// ns) and the remainder of the division.
pub(crate) fn cost(rate: u64, tokens: u64, carried: u64) -> (i64, u64) {
    let rate = u128::from(rate.max(1));
    let sum =
        u128::from(tokens) * u128::from(TICKS_PER_SECOND.unsigned_abs()) + u128::from(carried);
    let ticks = i64::try_from(sum / rate).unwrap_or(i64::MAX);
    (ticks, u64::try_from(sum % rate).unwrap_or(0))
}

/// Returns the balance in whole tokens at `now` of a token bucket whose balance is zero at the time
/// `zero`.
pub(crate) fn balance(rate: u64, zero: i64, now: i64) -> i64 {
    let time = i128::from(now) - i128::from(zero);
    let tokens = (time * i128::from(rate)).div_euclid(i128::from(TICKS_PER_SECOND));
    let capacity = i128::from(rate);
    i64::try_from(tokens.min(capacity)).unwrap_or(if tokens < 0 { i64::MIN } else { i64::MAX })
}

/// Returns the time in ticks (1/16 ns) that an empty token bucket needs to reach the balance at
/// which throttled connections resume: max(1, 1 % of the capacity) tokens.
pub(crate) fn release_mark(rate: u64) -> i64 {
    let rate = rate.max(1);
    let target = u128::from((rate / 100).max(1));
    let ticks = (target * u128::from(TICKS_PER_SECOND.unsigned_abs())).div_ceil(u128::from(rate));
    i64::try_from(ticks).unwrap_or(i64::MAX)
}

/// Returns the nanoseconds from `now` (in nanoseconds) until a token bucket has enough tokens for
/// throttled connections to resume, or 0 if it has them now.
pub(crate) fn wait(rate: u64, zero: i64, now: u64) -> u64 {
    let at = zero.saturating_add(release_mark(rate));
    if at <= ticks(rate, now) {
        return 0;
    }
    // Round `at`, which is positive here, up to the next time that tokens are added.
    let (at, step) = (at.unsigned_abs(), step(rate));
    let moment = at.div_ceil(step * TICKS_PER_NANO).saturating_mul(step);
    moment.saturating_sub(now)
}

/// A token bucket with a single owner. The caller supplies the time in nanoseconds since a fixed
/// origin. The bucket is exact only if that time is monotonic.
#[derive(Clone, Debug)]
pub struct TokenBucket {
    rate: NonZeroU64,
    /// The time, in ticks of 1/16 ns, at which the token balance is zero. A time in the future
    /// means debt.
    zero: i64,
    /// The remainder of the last conversion of tokens to time (a division by the rate), which is
    /// carried over so that every rate stays exact.
    rest: u64,
}

impl TokenBucket {
    /// Creates a full token bucket that gains `rate` tokens per second. `rate` is also its
    /// capacity.
    #[must_use]
    pub fn new(rate: NonZeroU64, now: u64) -> Self {
        Self {
            rate,
            zero: full(ticks(rate.get(), now)),
            rest: 0,
        }
    }

    /// Returns the rate in tokens per second.
    #[must_use]
    pub fn rate(&self) -> u64 {
        self.rate.get()
    }

    /// Consumes `tokens`, going into debt if necessary. Returns `true` if the balance is now zero
    /// or less, so that the caller must wait.
    pub fn consume(&mut self, now: u64, tokens: u64) -> bool {
        let now = ticks(self.rate(), now);
        if self.zero < full(now) {
            (self.zero, self.rest) = (full(now), 0);
        }
        let (cost, rest) = cost(self.rate(), tokens, self.rest);
        self.zero = self.zero.saturating_add(cost);
        self.rest = rest;
        balance(self.rate(), self.zero, now) <= 0
    }

    /// Returns the balance in whole tokens at `now`. A negative balance is debt.
    #[must_use]
    pub fn balance(&self, now: u64) -> i64 {
        balance(self.rate(), self.zero, ticks(self.rate(), now))
    }

    /// Returns the nanoseconds until throttled callers may resume, or 0 if they may now. They
    /// resume when the token balance reaches max(1, 1 % of the capacity).
    #[must_use]
    pub fn wait(&self, now: u64) -> u64 {
        wait(self.rate(), self.zero, now)
    }

    /// Changes the rate in tokens per second. Raising it forgives a negative balance (debt), so
    /// that throttled callers resume immediately. Lowering it keeps the *time* needed to repay the
    /// debt unchanged.
    pub fn set_rate(&mut self, now: u64, rate: NonZeroU64) {
        if rate > self.rate {
            self.zero = self
                .zero
                .min(ticks(rate.get(), now).saturating_sub(release_mark(rate.get())));
        }
        if rate != self.rate {
            self.rest = 0;
        }
        self.rate = rate;
    }
}

/// A publish rate limit in two dimensions, messages and bytes.
pub trait Pace {
    /// Counts a publish in full against the message and byte rate limits. Returns `true` if either
    /// token balance is now zero or less, so that the publisher must wait.
    fn consume(&mut self, now: u64, messages: u64, bytes: u64) -> bool;
    /// Returns the nanoseconds until throttled publishers may resume under both the message and the
    /// byte rate limit, or 0 if they may now.
    fn wait(&self, now: u64) -> u64;
}

/// The publish rate limit of one topic, or of one resource group on one broker thread.
#[derive(Clone, Debug, Default)]
pub struct PublishRate {
    /// Messages per second, if limited.
    pub messages: Option<TokenBucket>,
    /// Bytes per second, if limited.
    pub bytes: Option<TokenBucket>,
}

impl PublishRate {
    /// Creates a rate limit in messages and bytes per second; 0 means no limit.
    #[must_use]
    pub fn new(now: u64, messages: u64, bytes: u64) -> Self {
        let mut rate = Self::default();
        rate.set(now, messages, bytes);
        rate
    }

    /// Changes the message and byte limits per second; 0 means no limit. A newly added limit starts
    /// with a full token bucket. See [`TokenBucket::set_rate`].
    pub fn set(&mut self, now: u64, messages: u64, bytes: u64) {
        let set =
            |bucket: &mut Option<TokenBucket>, rate: u64| match (NonZeroU64::new(rate), bucket) {
                (Some(rate), Some(bucket)) => bucket.set_rate(now, rate),
                (rate, bucket) => *bucket = rate.map(|rate| TokenBucket::new(rate, now)),
            };
        set(&mut self.messages, messages);
        set(&mut self.bytes, bytes);
    }

    /// Returns whether messages or bytes are limited.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.messages.is_some() || self.bytes.is_some()
    }
}

impl Pace for PublishRate {
    fn consume(&mut self, now: u64, messages: u64, bytes: u64) -> bool {
        let consume = |bucket: &mut Option<TokenBucket>, tokens| {
            bucket
                .as_mut()
                .is_some_and(|bucket| bucket.consume(now, tokens))
        };
        // Charge both token buckets (messages and bytes), even if the first is already exhausted.
        let by_messages = consume(&mut self.messages, messages);
        let by_bytes = consume(&mut self.bytes, bytes);
        by_messages || by_bytes
    }

    fn wait(&self, now: u64) -> u64 {
        let wait =
            |bucket: &Option<TokenBucket>| bucket.as_ref().map_or(0, |bucket| bucket.wait(now));
        wait(&self.messages).max(wait(&self.bytes))
    }
}

impl Pace for Arc<SharedRate> {
    fn consume(&mut self, now: u64, messages: u64, bytes: u64) -> bool {
        SharedRate::consume(self, now, messages, bytes)
    }

    fn wait(&self, now: u64) -> u64 {
        SharedRate::wait(self, now)
    }
}

#[cfg(all(test, not(loom)))]
#[path = "bucket_tests.rs"]
mod tests;
