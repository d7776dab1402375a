//! One dispatch rate limiter: its tokens, and the subscriptions that wait for them.

use std::collections::BTreeMap;
use std::sync::Arc;

use vela_limiter::bucket::{SECOND, STEP};
use vela_limiter::{PeriodBucket, SharedBucket, SharedRate};

use super::{NANOS_PER_MS, nanos};
use crate::base::keys::{SubscriptionKey, TopicKey};
use crate::base::time::Now;
use crate::metadata::{DispatchRate, MessageAndByteRate};

/// Minimum wait for rate limiter tokens, in milliseconds, so that a high rate is served in batches
/// instead of waking up for each message.
const MIN_WAIT_MS: u64 = 10;
/// Maximum wait for tokens when the rate is relative to the publish rate, in milliseconds.
const RELATIVE_WAIT_MS: u64 = 100;
/// Number of portions per second in which the cores take tokens from a dispatch rate that they all
/// share. A portion must last longer than the token refill interval, or the rest of each refill
/// would go to whichever core wakes first.
const PORTIONS_PER_SECOND: u64 = 50;
const _: () = assert!(PORTIONS_PER_SECOND * STEP < SECOND);

enum DispatchTokenBuckets {
    /// Token buckets owned by one topic or subscription.
    Own {
        /// The token buckets for messages and for bytes.
        buckets: [Option<PeriodBucket>; 2],
        /// The topic's publish totals when they were last credited to a rate that is relative to
        /// the publish rate.
        published: Option<MessageAndByteRate>,
    },
    /// Token buckets of the broker or a resource group, shared by all cores.
    Shared {
        rate: Arc<SharedRate>,
        /// Tokens that this core has already taken from the rate limiter that all cores share, and
        /// has waited for. It may use them regardless of the shared balance.
        reserved: MessageAndByteRate,
    },
}

pub(super) struct DispatchLimiter {
    pub(super) rate: DispatchRate,
    tokens: DispatchTokenBuckets,
    /// The waiting subscriptions, ordered by ticket, a sequence number that puts the least recently
    /// served first. A subscription is in at most one limiter's queue.
    pub(super) queue: BTreeMap<u64, (TopicKey, SubscriptionKey)>,
    /// When the waiting subscriptions are next served, in monotonic milliseconds.
    pub(super) due_ms: Option<u64>,
    /// Whether the byte limit, rather than the message limit, was the last to be exhausted.
    pub(super) out_of_bytes: bool,
    /// The tokens that this core has consumed from a rate that all cores share.
    pub(super) charged: MessageAndByteRate,
}

impl DispatchLimiter {
    /// Creates a dispatch rate limiter. It draws on `shared`, the token buckets of all cores, if
    /// that is given, and has its own token buckets otherwise.
    pub(super) fn new(
        rate: DispatchRate,
        shared: Option<Arc<SharedRate>>,
        now: Now,
    ) -> DispatchLimiter {
        let MessageAndByteRate { messages, bytes } = rate.limit;
        let bucket =
            |limit| (limit > 0).then(|| PeriodBucket::new(limit, rate.period_seconds, now.ms));
        let tokens = match shared {
            Some(rate) => DispatchTokenBuckets::Shared {
                rate,
                reserved: MessageAndByteRate::default(),
            },
            None => DispatchTokenBuckets::Own {
                buckets: [messages, bytes].map(bucket),
                published: None,
            },
        };
        DispatchLimiter {
            rate,
            tokens,
            queue: BTreeMap::new(),
            due_ms: None,
            out_of_bytes: messages == 0,
            charged: MessageAndByteRate::default(),
        }
    }

    /// Updates the topic's publish totals. A limiter that is relative to the publish rate is
    /// credited with their increase.
    pub(super) fn follow(&mut self, totals: MessageAndByteRate, now: Now) {
        if self.rate.relative
            && let DispatchTokenBuckets::Own { buckets, published } = &mut self.tokens
            && let Some(before) = published.replace(totals)
        {
            let new = totals.less(before);
            for (bucket, tokens) in buckets.iter_mut().zip([new.messages, new.bytes]) {
                bucket
                    .iter_mut()
                    .for_each(|bucket| bucket.grant(now.ms, tokens));
            }
        }
    }

    /// Returns the tokens available to the subscription with this `ticket` (its place in the
    /// serving order): none while a less recently served subscription is waiting.
    pub(super) fn available(&mut self, ticket: u64, now: Now) -> MessageAndByteRate {
        let first = self.queue.keys().next();
        if first.is_some_and(|first| *first < ticket) {
            return MessageAndByteRate::default();
        }
        let [messages, bytes] = match &mut self.tokens {
            DispatchTokenBuckets::Own { buckets, .. } => buckets
                .each_mut()
                .map(|bucket| Some(bucket.as_mut()?.available(now.ms))),
            DispatchTokenBuckets::Shared { rate, reserved } => {
                let of = |bucket: &SharedBucket, paid: u64| {
                    let balance = bucket.balance(nanos(now))?;
                    Some(u64::try_from(balance).unwrap_or(0).saturating_add(paid))
                };
                [
                    of(&rate.messages, reserved.messages),
                    of(&rate.bytes, reserved.bytes),
                ]
            }
        };
        if messages == Some(0) || bytes == Some(0) {
            self.out_of_bytes = messages != Some(0);
        }
        MessageAndByteRate {
            messages: messages.unwrap_or(u64::MAX),
            bytes: bytes.unwrap_or(u64::MAX),
        }
    }

    /// Returns whether the subscription with this `ticket` (its place in the serving order) must
    /// wait for tokens.
    pub(super) fn holds(&mut self, ticket: u64, now: Now) -> bool {
        let available = self.available(ticket, now);
        available.messages == 0 || available.bytes == 0
    }

    pub(super) fn consume(&mut self, used: MessageAndByteRate, now: Now) {
        match &mut self.tokens {
            DispatchTokenBuckets::Own { buckets, .. } => {
                for (bucket, tokens) in buckets.iter_mut().zip([used.messages, used.bytes]) {
                    bucket
                        .iter_mut()
                        .for_each(|bucket| bucket.consume(now.ms, tokens));
                }
            }
            DispatchTokenBuckets::Shared { rate, reserved } => {
                let unpaid = used.less(*reserved);
                rate.consume(nanos(now), unpaid.messages, unpaid.bytes);
                *reserved = reserved.less(used);
                self.charged.messages += used.messages;
                self.charged.bytes += used.bytes;
            }
        }
    }

    /// Returns the tokens that a core takes, after each wait, from a rate that all cores share.
    fn portion(&self) -> MessageAndByteRate {
        MessageAndByteRate {
            messages: self.rate.limit.messages.div_ceil(PORTIONS_PER_SECOND),
            bytes: self.rate.limit.bytes.div_ceil(PORTIONS_PER_SECOND),
        }
    }

    /// Makes available the tokens that [`begin_wait`](Self::begin_wait) took in advance from a rate
    /// that all cores share.
    pub(super) fn end_wait(&mut self) {
        let portion = self.portion();
        if let DispatchTokenBuckets::Shared { reserved, .. } = &mut self.tokens {
            *reserved = portion;
        }
    }

    /// Returns the milliseconds until the throttled subscriptions should be served, at least 1. For
    /// a rate that all cores share, the next tokens are taken now, so a core that starts waiting
    /// later queues behind this core.
    pub(super) fn begin_wait(&mut self, now: Now) -> u64 {
        let portion = self.portion();
        let wait = match &mut self.tokens {
            DispatchTokenBuckets::Own { buckets, .. } => {
                let waits = buckets
                    .iter_mut()
                    .flatten()
                    .map(|bucket| bucket.wait_ms(now.ms));
                waits.max().unwrap_or(0)
            }
            DispatchTokenBuckets::Shared { rate, reserved } => {
                let wait = rate.wait(nanos(now));
                let unpaid = portion.less(std::mem::take(reserved));
                rate.consume(nanos(now), unpaid.messages, unpaid.bytes);
                wait.div_ceil(NANOS_PER_MS)
            }
        };
        match wait {
            0 => 1,
            _ if self.rate.relative => wait.clamp(MIN_WAIT_MS, RELATIVE_WAIT_MS),
            _ => wait.max(MIN_WAIT_MS),
        }
    }
}
