//! The topics whose acknowledged entries the next merge, or the one under way, may remove.
//!
//! The merge works from a snapshot of their cursors. If anything may need those entries again when it ends, its table
//! is thrown away.

use std::collections::BTreeMap;

use vela_log::sorted::{Acknowledged, Floors};
use vela_log::{Position, ShardLog, TopicId, TopicState};

use super::CommitLog;

/// Cursors in one snapshot. Further topics keep their entries until their ledgers go.
const CURSORS_MAX: usize = 4096;
/// A topic is purged if its acknowledged entries have this fraction of a segment.
const WORTH_SHARE: u64 = 16;
/// How long nothing is purged after a table was thrown away, so that merges make progress; milliseconds.
const PAUSE_MS: u64 = 600_000;

/// See the module. It moves with its shard.
#[derive(Debug, Default)]
pub(crate) struct Purge {
    /// The last entry of each that may go.
    topics: BTreeMap<TopicId, Position>,
    cursors: usize,
    /// Memory that the snapshot takes if all of its cursors change, bytes.
    memory: u64,
    /// Monotonic milliseconds.
    paused_until: u64,
}

impl CommitLog {
    /// Whether a topic may be worth a purge: it has delayed entries, or its slowest cursor has acknowledged much beyond
    /// one that waits. A backlog that is consumed in order goes with its ledgers, without a copy.
    pub(crate) fn may_purge(&self, state: &TopicState, now_ms: u64) -> bool {
        let has_holes = || {
            let cursors = state.cursors.values().map(|it| &it.acks);
            let slowest = cursors.min_by_key(|it| it.mark_delete());
            let size = state.ledgers.bytes() / state.ledgers.entries().max(1);
            slowest
                .is_some_and(|it| it.acked().len() * size >= self.log.segment_bytes() / WORTH_SHARE)
        };
        // A format without schedules has no removed entries either.
        let scheduled = self.log.scheduled();
        (self.disk.is_full() || !self.purge.is_paused(now_ms))
            && scheduled.is_some_and(|it| it.contains(state.id) || has_holes())
    }
}

impl Purge {
    /// Forgets the last snapshot.
    pub(super) fn clear(&mut self) {
        self.topics.clear();
        (self.cursors, self.memory) = (0, 0);
    }

    /// Adds a topic to the snapshot, if that is worth it. Up to `through` only its cursors need
    /// entries. Returns the bytes of the sorted ones that they have acknowledged, about.
    pub(super) fn add(
        &mut self,
        state: &TopicState,
        through: Position,
        log: &ShardLog,
        floors: &mut Floors,
    ) -> Option<u64> {
        let (ledgers, cursors) = (&state.ledgers, || state.cursors.values().map(|it| &it.acks));
        if through == Position::EARLIEST || self.cursors + state.cursors.len() > CURSORS_MAX {
            return None;
        }
        let last = ledgers.last_sorted()?;
        // The last one stays, so that the topic's last message id does.
        let through = through.min(last.before());
        let count = |to| ledgers.entries_between(Position::EARLIEST, to);
        let waiting = cursors().map(|it| it.backlog(ledgers, through)).max()?;
        let bytes =
            ledgers.sorted_bytes() / count(last).max(1) * count(through).saturating_sub(waiting);
        if waiting == 0 || bytes < log.segment_bytes() / WORTH_SHARE {
            return None;
        }
        floors.allow_purge(state.id, Acknowledged::new(through, cursors())?);
        self.topics.insert(state.id, through);
        self.cursors += state.cursors.len();
        self.memory += cursors().map(|it| it.acked().bytes() as u64).sum::<u64>();
        Some(bytes)
    }

    pub(super) fn memory(&self) -> u64 {
        self.memory
    }

    /// A cursor of the topic was created or reset, and needs all entries after `mark_delete`.
    pub(super) fn revoke(&mut self, topic: TopicId, mark_delete: Position) {
        if !self.holds(topic, mark_delete) {
            self.topics.remove(&topic);
        }
    }

    /// Whether the snapshot of a topic still holds, now that only its cursors need its entries up to `through`.
    pub(crate) fn holds(&self, topic: TopicId, through: Position) -> bool {
        self.topics.get(&topic).is_some_and(|last| *last <= through)
    }

    pub(super) fn pause(&mut self, now_ms: u64) {
        self.paused_until = now_ms + PAUSE_MS;
    }

    pub(super) fn is_paused(&self, now_ms: u64) -> bool {
        now_ms < self.paused_until
    }
}
