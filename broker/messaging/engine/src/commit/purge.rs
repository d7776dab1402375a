//! Tracks the topics from which the next or running merge of sorted tables may remove (purge)
//! acknowledged entries.
//!
//! The merge works from a snapshot of the topics' cursors. If the removed entries may be needed
//! again by the time the merge ends, its output table is discarded.

use std::collections::BTreeMap;

use vela_log::sorted::{FirstRetainedPositionMap, FullyAckedEntrySet};
use vela_log::{CursorAckState, Position, ShardLog, TopicId, TopicState};

use super::CommitLog;

/// Maximum number of cursors whose acknowledged entries one merge of sorted tables removes. Further
/// topics keep their entries until their ledgers are deleted.
const CURSORS_MAX: usize = 4096;
/// A merge of sorted tables removes a topic's acknowledged entries only if they amount to at least
/// the size of a log segment file divided by this number.
const WORTH_SHARE: u64 = 16;
/// How long merges of sorted tables keep all acknowledged entries after one merge's output was
/// discarded, so that merges still make progress, in milliseconds.
const PAUSE_MS: u64 = 600_000;

/// The topics whose acknowledged entries a merge of sorted tables may remove. Moves between cores
/// with the shard.
#[derive(Debug, Default)]
pub(crate) struct PurgeCandidateTopics {
    /// For each topic, the last acknowledged entry that the merge of sorted tables may remove.
    topics: BTreeMap<TopicId, Position>,
    cursors: usize,
    /// Memory that the snapshot of the topics' cursors takes if all of those cursors change, in
    /// bytes.
    memory: u64,
    /// The time until which merges of sorted tables remove no acknowledged entries, in monotonic
    /// milliseconds.
    paused_until: u64,
}

impl CommitLog {
    /// Returns whether removing a topic's acknowledged entries while merging sorted tables may be
    /// worthwhile: the topic has delayed entries, or its slowest cursor has acknowledged many
    /// entries beyond an unacknowledged one. A backlog that is consumed in order is deleted with
    /// its ledgers, without copying, unless the disk is full.
    pub(crate) fn may_purge(&self, state: &TopicState, now_ms: u64) -> bool {
        let has_holes = || {
            let cursors = state.cursors.values().map(|it| &it.acks);
            let slowest = cursors.min_by_key(|it| it.mark_delete());
            let size = state.ledgers.bytes() / state.ledgers.entries().max(1);
            slowest
                .is_some_and(|it| it.acked().len() * size >= self.log.segment_bytes() / WORTH_SHARE)
        };
        (self.disk.is_full() || !self.purge.is_paused(now_ms))
            && (self.log.scheduled().contains(state.id) || self.must_purge(now_ms) || has_holes())
    }

    /// Returns whether the disk is or recently was full. A ledger's last entries may then wait for
    /// a publish, such as a dead letter, which in turn waits for the ledger's space.
    pub(super) fn must_purge(&self, now_ms: u64) -> bool {
        self.disk.is_full() || self.disk.was_full(now_ms)
    }
}

/// Returns the approximate bytes of a topic's entries up to `through` that all cursors have
/// acknowledged, but that no merge can remove because they are not in a sorted table yet.
pub(super) fn unsorted_acked_bytes(state: &TopicState, through: Position) -> u64 {
    let ledgers = &state.ledgers;
    let sorted = ledgers.last_sorted().unwrap_or(Position::EARLIEST);
    if through <= sorted {
        return 0;
    }
    let cursors = state.cursors.values().map(|it| &it.acks);
    let backlog = |it: &CursorAckState, to| it.backlog(ledgers, to);
    let waiting = cursors.map(|it| backlog(it, through).saturating_sub(backlog(it, sorted)));
    let all = ledgers.entries_between(sorted, through);
    let acked = all.saturating_sub(waiting.max().unwrap_or(all));
    ledgers.bytes() / ledgers.entries().max(1) * acked
}

impl PurgeCandidateTopics {
    /// Forgets all topics whose acknowledged entries a table merge was allowed to remove.
    pub(super) fn clear(&mut self) {
        self.topics.clear();
        (self.cursors, self.memory) = (0, 0);
    }

    /// Allows the next merge of sorted tables to remove a topic's acknowledged entries, if
    /// worthwhile. Entries up to `through` must be needed only by the topic's cursors. Returns the
    /// approximate bytes of entries in sorted tables that all cursors have acknowledged.
    pub(super) fn add(
        &mut self,
        state: &TopicState,
        through: Position,
        log: &ShardLog,
        floors: &mut FirstRetainedPositionMap,
        is_urgent: bool,
    ) -> Option<u64> {
        let (ledgers, cursors) = (&state.ledgers, || state.cursors.values().map(|it| &it.acks));
        if through == Position::EARLIEST || self.cursors + state.cursors.len() > CURSORS_MAX {
            return None;
        }
        let last = ledgers.last_sorted()?;
        // Never remove the topic's last entry from the sorted tables, so that its last message id
        // is preserved.
        let through = through.min(last.before());
        let count = |to| ledgers.entries_between(Position::EARLIEST, to);
        let waiting = cursors().map(|it| it.backlog(ledgers, through)).max()?;
        let bytes =
            ledgers.sorted_bytes() / count(last).max(1) * count(through).saturating_sub(waiting);
        let is_worthwhile = waiting > 0 && bytes >= log.segment_bytes() / WORTH_SHARE;
        // Many small topics can fill a disk together.
        if !(is_worthwhile || (is_urgent && bytes > 0)) {
            return None;
        }
        floors.allow_purge(state.id, FullyAckedEntrySet::new(through, cursors())?);
        self.topics.insert(state.id, through);
        self.cursors += state.cursors.len();
        self.memory += cursors().map(|it| it.acked().bytes() as u64).sum::<u64>();
        Some(bytes)
    }

    pub(super) fn memory(&self) -> u64 {
        self.memory
    }

    /// Cancels the removal of a topic's acknowledged entries by a merge of sorted tables, if a
    /// cursor that was created or reset at `mark_delete` needs some of those entries.
    pub(super) fn revoke(&mut self, topic: TopicId, mark_delete: Position) {
        if !self.holds(topic, mark_delete) {
            self.topics.remove(&topic);
        }
    }

    /// Returns whether a merge of sorted tables may still remove a topic's acknowledged entries,
    /// given that entries up to `through` are needed only by the topic's cursors.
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
