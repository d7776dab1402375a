//! What subscriptions with delayed entries want of the merger: schedules in old tables, and early sorts.

use std::collections::BTreeMap;
use std::sync::Arc;

use vela_log::sorted::{FileId, Floors, Table};
use vela_log::{TopicId, TopicState};

use super::CommitLog;

/// Topics that wait for schedules. Another one asks again later, and each merge serves all that have ever asked.
const WANTED_MAX: usize = 64;
/// The least time between two early sorts, milliseconds.
const HURRY_MS: u64 = 1000;

/// See the module. It moves with its shard.
#[derive(Debug, Default)]
pub(super) struct Schedules {
    /// Each topic with the first sort that has entries of it.
    wanted: BTreeMap<TopicId, u64>,
    /// The blocks up to this one are sorted without waiting for their age.
    pub(super) sort_through: u64,
    /// When that may rise again, monotonic milliseconds.
    hurry_at: u64,
}

impl CommitLog {
    /// Has all tables with entries of a topic get a schedule of it, the existing ones in the background.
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

    /// Has all that is committed sorted now, whatever its age, unless that was just asked for.
    pub(crate) fn hurry_sort(&mut self, now_ms: u64) {
        if self.log.scheduled().is_some() && now_ms >= self.schedules.hurry_at {
            self.schedules.hurry_at = now_ms + HURRY_MS;
            self.schedules.sort_through = self.log.committed();
            self.offload.has_news = true;
        }
    }

    /// The next table that lacks a wanted schedule. One with a file that `is_stuck` would only meet the damage again.
    pub(super) fn next_to_schedule(
        &mut self,
        floors: &Floors,
        is_stuck: impl Fn(FileId) -> bool,
    ) -> Option<Arc<Table>> {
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
