//! Ensures that a metrics scrape counts each topic exactly once. A scrape visits the loaded topics
//! in name order, page by page, and ends with the totals of the unloaded topics. Without
//! correction, a topic unloaded behind the scrape's position would count twice, and a topic loaded
//! there would be missed.

use std::collections::BTreeMap;

use super::IdleTopicCounters;
use crate::name::split_stored;

/// Maximum number of concurrent metrics scrapes that a shard tracks. A shard is not told when a
/// scrape is abandoned, so newer scrapes replace the oldest.
const SCRAPES: usize = 4;

/// The adjustments that a metrics scrape must add to the totals of unloaded topics, by namespace.
pub(crate) type IdleTopicMetricDeltas = BTreeMap<String, IdleTopicCounters<i64>>;

/// The metrics scrapes that are paused between two pages, each with the topic name at which it
/// resumes.
#[derive(Debug, Default)]
pub(crate) struct PaginatedMetricsScrapes(Vec<(String, IdleTopicMetricDeltas)>);

impl PaginatedMetricsScrapes {
    pub(crate) fn pause(&mut self, at: &str, corrections: IdleTopicMetricDeltas) {
        if self.0.len() == SCRAPES {
            self.0.remove(0);
        }
        self.0.push((at.to_owned(), corrections));
    }

    pub(crate) fn resume(&mut self, at: &str) -> IdleTopicMetricDeltas {
        let found = self.0.iter().rposition(|(next, _)| next == at);
        found.map_or_else(IdleTopicMetricDeltas::new, |index| self.0.remove(index).1)
    }

    /// Records that the totals of unloaded topics changed by `sign` times one topic's contribution,
    /// `share`. Metrics scrapes that have already passed the topic get a compensating correction.
    pub(super) fn note(&mut self, topic: &str, share: IdleTopicCounters, sign: i64) {
        for (_, corrections) in self.0.iter_mut().filter(|(next, _)| topic < next.as_str()) {
            let namespace = split_stored(topic).0;
            let sums = corrections.entry(namespace.to_owned()).or_default();
            for (sum, own) in sums.iter_mut().zip(share) {
                *sum = sum.saturating_sub(own.cast_signed().saturating_mul(sign));
            }
            if *sums == IdleTopicCounters::<i64>::default() {
                corrections.remove(namespace);
            }
        }
    }
}
