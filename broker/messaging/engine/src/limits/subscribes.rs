//! The subscribe rate: how often one consumer may subscribe to a persistent topic. Each time, it is sent again what it
//! had not acknowledged, so a consumer that reconnects in a loop is costly.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::lapses::{Lapse, Lapses};
use crate::metadata::SubscribeRate;
use crate::time::Now;

/// Consumers whose attempts a core counts. Beyond that, the one whose period ends first is forgotten.
const MAX_COUNTED: usize = 65_536;

/// Attempts of consumers in their running periods. A consumer is known by a hash, so its name takes no memory.
#[derive(Default)]
pub(crate) struct SubscribeRates {
    counts: BTreeMap<u64, u64>,
    /// When each period ends, monotonic milliseconds.
    ends: BTreeSet<(u64, u64)>,
}

impl SubscribeRates {
    /// Counts an attempt; false if it is one too many. With another period the count begins anew.
    pub(crate) fn admit(
        &mut self,
        consumer: impl Hash,
        rate: SubscribeRate,
        lapses: &mut Lapses,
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
            lapses.report(Lapse::SubscribeRates, subject, now);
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
        let (mut rates, mut lapses) = (SubscribeRates::default(), Lapses::default());
        let rate = SubscribeRate {
            attempts: 1,
            period_seconds: 60,
        };
        let mut admit =
            |consumer: usize, ms| rates.admit(consumer, rate, &mut lapses, Now { ms, wall_ms: 0 });
        assert!(admit(0, 0) && (1..MAX_COUNTED).all(|consumer| admit(consumer, 1)));
        let admitted = [0, MAX_COUNTED, 1, 0].map(|consumer| admit(consumer, 2));
        assert_eq!(admitted, [false, true, false, true]);
        assert_eq!(lapses.count(Lapse::SubscribeRates), 2);
    }
}
