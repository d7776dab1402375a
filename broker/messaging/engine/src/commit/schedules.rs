//! Requests for background storage jobs from subscriptions with delayed entries: add a delivery
//! time index to old sorted tables, or sort the log into a table early.

use std::collections::BTreeMap;
use std::sync::Arc;

use vela_log::sorted::{FirstRetainedPositionMap, ShardFileId, SortedTable};
use vela_log::{TopicId, TopicState};

use super::CommitLog;

/// Maximum number of topics waiting for a delivery time index in the sorted tables. Other topics
/// ask again later, and each table merge indexes all topics that have ever asked.
const WANTED_MAX: usize = 64;
/// Minimum interval between two requests to sort the log into a table early, in milliseconds.
const HURRY_MS: u64 = 1000;

/// A shard's pending requests for delivery time indexes, and for sorting the log into a table
/// early. Moves between cores with the shard.
#[derive(Debug, Default)]
pub(super) struct DelayIndexRequests {
    /// The topics that need a delivery time index, each with the number of the first background
    /// sort job that moved its entries into a table.
    wanted: BTreeMap<TopicId, u64>,
    /// Log blocks up to this sequence number are sorted into on-disk tables immediately, regardless
    /// of age.
    pub(super) sort_through: u64,
    /// The earliest time at which the next request to sort the log into a table early is accepted,
    /// in monotonic milliseconds.
    hurry_at: u64,
}

impl CommitLog {
    /// Requests a delivery time index (schedule) for the topic in all sorted tables with its
    /// entries. Existing tables are indexed in the background.
    pub(crate) fn want_schedule(&mut self, state: &TopicState) {
        let (log, wanted, ledgers) = (&mut self.log, &mut self.schedules.wanted, &state.ledgers);
        if log.schedule(state.id)
            && wanted.len() < WANTED_MAX
            && !wanted.contains_key(&state.id)
            && log.indexed_through(ledgers, state.id) < ledgers.last_sorted()
            && let Some((first, _)) = ledgers.sorts()
        {
            wanted.insert(state.id, first);
            self.offload.has_news = true;
        }
    }

    /// Requests that all committed log blocks be sorted into a table now, regardless of age, at
    /// most once per `HURRY_MS`.
    pub(crate) fn hurry_sort(&mut self, now_ms: u64) {
        if now_ms >= self.schedules.hurry_at {
            self.schedules.hurry_at = now_ms + HURRY_MS;
            self.schedules.sort_through = self.log.committed();
            self.offload.has_news = true;
        }
    }

    /// Returns the next sorted table that lacks a requested delivery time index. Skips tables with
    /// a damaged file (`is_stuck`), which would only fail again.
    pub(super) fn next_to_schedule(
        &mut self,
        floors: &FirstRetainedPositionMap,
        is_stuck: impl Fn(ShardFileId) -> bool,
    ) -> Option<Arc<SortedTable>> {
        let (log, mut next) = (&mut self.log, None);
        self.schedules.wanted.retain(|&topic, &mut first| {
            if floors.first(topic).is_none() || !log.schedule(topic) {
                return false;
            }
            let tables = log.tables().of_sorts((first, u64::MAX));
            let lacking = tables.iter().find(|it| !log.has_schedule(it, topic));
            if next.is_none() {
                next = lacking.filter(|it| !it.files().any(&is_stuck)).cloned();
            }
            lacking.is_some()
        });
        next
    }
}
