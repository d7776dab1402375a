//! Serves lagging readers whose blocks have left the cache: decides whether to read only the
//! topic's [byte ranges](crate::ranges), and how far to read ahead.

use super::loading::NEW_BLOCKS;
use super::{LogEntryReadResult, SequentialReadHint, ShardLog};
use crate::ranges::BlockRangeReadRequest;
use crate::sorted::ChecksumVerifiedEntries;
use crate::{Position, TopicId, TopicLedgerList};

/// Maximum size in bytes of one read of a topic's byte ranges for a sequential reader. The topic's
/// entries in a single log block may exceed it.
const AHEAD_MAX: usize = 512 << 10;
/// Maximum number of reads of a topic's byte ranges that are issued ahead of a sequential reader.
const READS_AHEAD: usize = 3;
/// Number of entries that a reader may skip and still count as sequential, as happens during
/// redelivery.
const SKIPPED_MAX: i64 = 3;

impl ShardLog {
    /// Reads an entry whose log block is not cached and that is not in a sorted table, fetching
    /// only its topic's byte ranges. Returns `None` if the whole block must be read instead.
    pub(super) fn read_in_ranges(
        &mut self,
        ledgers: &TopicLedgerList,
        topic: TopicId,
        at: Position,
        hint: &mut SequentialReadHint,
    ) -> Option<LogEntryReadResult> {
        let in_order = hint.leads_to(topic, at, SKIPPED_MAX);
        let Some((data, mut end)) = self.ranges.entries.read(topic, at, in_order) else {
            return self
                .want_ranges(ledgers, topic, at, in_order)
                .map(|_| LogEntryReadResult::Miss);
        };
        *hint = SequentialReadHint::after(topic, at);
        for _ in 0..READS_AHEAD {
            // Limit read-ahead so that it neither delays nor evicts the entries that readers are
            // waiting for.
            let has_room = self.loading.wanted() < READS_AHEAD
                && self.ranges.awaited_bytes() < self.config.cold_bytes / 4;
            let Some(next) = end
                .filter(|_| has_room)
                .and_then(|it| ledgers.next(it.before()))
            else {
                break;
            };
            end = self.want_ranges(ledgers, topic, next, true);
        }
        Some(LogEntryReadResult::Entry(data))
    }

    /// Requests a read of the topic's byte ranges around an entry, unless the entry is already
    /// cached or requested. Returns the end of the consecutive entries that the read covers.
    fn want_ranges(
        &mut self,
        ledgers: &TopicLedgerList,
        topic: TopicId,
        at: Position,
        in_order: bool,
    ) -> Option<Position> {
        if let Some(end) = self.ranges.end_of(topic, at) {
            return Some(end);
        }
        let share = self.config.cold_bytes / 8 / (self.ranges.asked() + 1);
        let ahead = usize::from(in_order) * share.min(AHEAD_MAX);
        // Read the newest log blocks whole, because all tailing consumers need them.
        let is_for_ranges = |seq| {
            seq + NEW_BLOCKS <= self.committed
                && !self.cache.contains(seq)
                && self.loading.takes_ranges_of(seq)
        };
        let read = self
            .ranges
            .plan(ledgers, (topic, at), ahead, is_for_ranges)?;
        self.loading.want_ranges(read);
        self.ranges.end_of(topic, at)
    }

    /// Returns the next read of one topic's byte ranges in log blocks that [`Self::take_reads`] has
    /// admitted. Pass its result to [`Self::ranges_read`].
    #[inline]
    pub fn next_range_read(&mut self) -> Option<BlockRangeReadRequest> {
        self.ranges.next_admitted()
    }

    /// Handles the result of reading one topic's byte ranges from log blocks. `entries` is `None`
    /// if the read failed.
    pub fn ranges_read(
        &mut self,
        from: (TopicId, Position),
        entries: Option<ChecksumVerifiedEntries>,
    ) {
        let bytes = self.ranges.ended(from, entries);
        self.ranges.entries.abandon_after(self.config.cold_bytes);
        self.loading.ranges_read(from.0, bytes);
    }

    /// Discards the remembered per-topic byte ranges of the blocks before `seq`, whose entries are
    /// now all read through sorted tables. Returns the memory used for the remaining blocks, in
    /// bytes.
    pub fn keep_outlines_from(&mut self, seq: u64) -> usize {
        self.ranges.outlines.forget_before(seq);
        if seq > self.committed {
            self.ranges.entries.evict_to(0, 0);
        }
        self.ranges.outlines.bytes()
    }

    /// Evicts cached entries until those read from sorted tables and those read from log blocks
    /// together are within their limit; each kind is guaranteed half. The most recently read
    /// entries are kept regardless of size, because their reader may need several event loop
    /// iterations to consume them.
    #[inline]
    pub(super) fn trim_entries_read(&mut self) {
        let (sorted, unsorted) = (&mut self.cold.entries, &mut self.ranges.entries);
        let most = self.config.cold_bytes;
        if sorted.bytes() + unsorted.bytes() > most {
            unsorted.evict_to(most - sorted.bytes().min(most / 2), 1);
            sorted.evict_to(most.saturating_sub(unsorted.bytes()).max(most / 2), 1);
        }
    }
}
