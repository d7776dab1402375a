//! Serves lagging readers whose blocks have left the cache: decides whether to read only the
//! topic's [byte ranges](crate::ranges), and how far to read ahead.

use super::loading::NEW_BLOCKS;
use super::{LogEntryRead, SequentialReadHint, ShardLog};
use crate::ranges::BlockRangeRead;
use crate::sorted::ReadEntryBatch;
use crate::{Position, TopicId, TopicLedgers};

/// Maximum size in bytes of one range read for a sequential reader. A single extent may exceed it.
const AHEAD_MAX: usize = 512 << 10;
/// Maximum number of range reads issued ahead of a sequential reader.
const READS_AHEAD: usize = 3;
/// Number of entries that a reader may skip and still count as sequential, as happens during
/// redelivery.
const SKIPPED_MAX: i64 = 3;

impl ShardLog {
    /// Reads an unsorted entry whose block is not cached, using range reads. Returns `None` if the
    /// whole block must be read instead.
    pub(super) fn read_in_ranges(
        &mut self,
        ledgers: &TopicLedgers,
        topic: TopicId,
        at: Position,
        hint: &mut SequentialReadHint,
    ) -> Option<LogEntryRead> {
        let in_order = hint.leads_to(topic, at, SKIPPED_MAX);
        let Some((data, mut end)) = self.ranges.entries.read(topic, at, in_order) else {
            return self
                .want_ranges(ledgers, topic, at, in_order)
                .map(|_| LogEntryRead::Miss);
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
        Some(LogEntryRead::Entry(data))
    }

    /// Requests a range read of an entry unless it is already cached or requested. Returns the end
    /// of the run of entries that the read covers.
    fn want_ranges(
        &mut self,
        ledgers: &TopicLedgers,
        topic: TopicId,
        at: Position,
        in_order: bool,
    ) -> Option<Position> {
        if let Some(end) = self.ranges.end_of(topic, at) {
            return Some(end);
        }
        let share = self.config.cold_bytes / 8 / (self.ranges.asked() + 1);
        let ahead = usize::from(in_order) * share.min(AHEAD_MAX);
        // Read the newest blocks whole, because all consumers that keep up need them.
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

    /// Returns the next range read that [`Self::take_reads`] has admitted. Pass its result to
    /// [`Self::ranges_read`].
    #[inline]
    pub fn next_range_read(&mut self) -> Option<BlockRangeRead> {
        self.ranges.next_admitted()
    }

    /// Handles the result of a range read. `entries` is `None` if the read failed.
    pub fn ranges_read(&mut self, from: (TopicId, Position), entries: Option<ReadEntryBatch>) {
        let bytes = self.ranges.ended(from, entries);
        self.ranges.entries.abandon_after(self.config.cold_bytes);
        self.loading.ranges_read(from.0, bytes);
    }

    /// Discards the range information (outlines) of blocks before `seq`, which no longer hold
    /// unsorted entries. Returns the memory of the remaining outlines, in bytes.
    pub fn keep_outlines_from(&mut self, seq: u64) -> usize {
        self.ranges.outlines.forget_before(seq);
        if seq > self.committed {
            self.ranges.entries.evict_to(0, 0);
        }
        self.ranges.outlines.bytes()
    }

    /// Evicts cached entries until the sorted and unsorted caches together are within their limit;
    /// each is guaranteed half. The most recently read entries are kept regardless of size, because
    /// their reader may need several event loop iterations to consume them.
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
