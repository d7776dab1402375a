//! The subscribe rate limit: how often one consumer may subscribe to a persistent topic. Each
//! subscribe redelivers the consumer's unacknowledged messages, so a reconnect loop is expensive.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::base::lapses::{DroppedGuaranteeReason, DroppedGuaranteeStats};
use crate::base::time::Now;
use crate::metadata::SubscribeRate;

/// Maximum number of consumers whose subscribe attempts a core tracks. Beyond that, it forgets the
/// consumer whose rate period ends first.
const MAX_COUNTED: usize = 65_536;

/// The subscribe attempts of each consumer in its current subscribe rate period. Consumers are
/// keyed by hash, so their names use no memory.
#[derive(Default)]
pub(crate) struct SubscribeRateLimiter {
    counts: BTreeMap<u64, u64>,
    /// When each consumer's subscribe rate period ends, in monotonic milliseconds, with the
    /// consumer's hash.
    ends: BTreeSet<(u64, u64)>,
}

impl SubscribeRateLimiter {
    /// Counts a subscribe attempt, and returns `false` if it exceeds the rate. Changing the period
    /// restarts the count.
    pub(crate) fn admit(
        &mut self,
        consumer: impl Hash,
        rate: SubscribeRate,
        lapses: &mut DroppedGuaranteeStats,
        now: Now,
    ) -> bool {
        while let Some(&(end, first)) = self.ends.first()
            && end <= now.ms
        {
            self.ends.pop_first();
            self.counts.remove(&first);
        }
        let mut hasher = DefaultHasher::new();
        (consumer, rate.period_seconds).hash(&mut hasher);
        let consumer = hasher.finish();
        if self.counts.len() >= MAX_COUNTED
            && !self.counts.contains_key(&consumer)
            && let Some((_, first)) = self.ends.pop_first()
        {
            self.counts.remove(&first);
            let subject = format_args!("{MAX_COUNTED} consumers of a core");
            lapses.report(DroppedGuaranteeReason::SubscribeRates, subject, now);
        }
        let count = self.counts.entry(consumer).or_default();
        if *count == 0 {
            self.ends
                .insert((now.ms + u64::from(rate.period_seconds) * 1000, consumer));
        }
        *count += 1;
        *count <= rate.attempts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_consumer_replaces_the_one_whose_period_ends_first() {
        let (mut rates, mut lapses) = (
            SubscribeRateLimiter::default(),
            DroppedGuaranteeStats::default(),
        );
        let rate = SubscribeRate {
            attempts: 1,
            period_seconds: 60,
        };
        let mut admit =
            |consumer: usize, ms| rates.admit(consumer, rate, &mut lapses, Now { ms, wall_ms: 0 });
        assert!(admit(0, 0) && (1..MAX_COUNTED).all(|consumer| admit(consumer, 1)));
        let admitted = [0, MAX_COUNTED, 1, 0].map(|consumer| admit(consumer, 2));
        assert_eq!(admitted, [false, true, false, true]);
        assert_eq!(lapses.count(DroppedGuaranteeReason::SubscribeRates), 2);
    }
}
