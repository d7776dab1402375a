//! Entries whose blocks have left the cache: whether their [ranges](crate::ranges) are read, and how far ahead.

use super::loading::NEW_BLOCKS;
use super::{Read, ReadHint, ShardLog};
use crate::ranges::RangeRead;
use crate::sorted::Entries;
use crate::{Ledgers, Position, TopicId};

/// Bytes of one read for a reader in order, at most; a single extent may be larger.
const AHEAD_MAX: usize = 512 << 10;
/// Reads that such a reader is ahead by, at most.
const READS_AHEAD: usize = 3;
/// Entries that it may pass over, as one does that replays.
const SKIPPED_MAX: i64 = 3;

impl ShardLog {
    /// An unsorted entry whose block is not cached. `None` if the block has to be read whole.
    pub(super) fn read_in_ranges(
        &mut self,
        ledgers: &Ledgers,
        topic: TopicId,
        at: Position,
        hint: &mut ReadHint,
    ) -> Option<Read> {
        let in_order = hint.leads_to(topic, at, SKIPPED_MAX);
        let Some((data, mut end)) = self.ranges.entries.read(topic, at, in_order) else {
            return self
                .want_ranges(ledgers, topic, at, in_order)
                .map(|_| Read::Miss);
        };
        *hint = ReadHint::after(topic, at);
        for _ in 0..READS_AHEAD {
            // What is read ahead must neither delay nor evict what a reader waits for.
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
        Some(Read::Entry(data))
    }

    /// Has an entry read, unless it is cached or requested. Returns the end of the entries that come with it.
    fn want_ranges(
        &mut self,
        ledgers: &Ledgers,
        topic: TopicId,
        at: Position,
        in_order: bool,
    ) -> Option<Position> {
        if let Some(end) = self.ranges.end_of(topic, at) {
            return Some(end);
        }
        let share = self.config.cold_bytes / 8 / (self.ranges.asked() + 1);
        let ahead = usize::from(in_order) * share.min(AHEAD_MAX);
        // All consumers that keep up want the newest blocks.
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

    /// The next read of ranges that [`Self::take_reads`] has admitted. Its outcome is for [`Self::ranges_read`].
    #[inline]
    pub fn next_range_read(&mut self) -> Option<RangeRead> {
        self.ranges.next_admitted()
    }

    /// Takes the outcome of such a read; `None` if it has failed.
    pub fn ranges_read(&mut self, from: (TopicId, Position), entries: Option<Entries>) {
        let bytes = self.ranges.ended(from, entries);
        self.ranges.entries.abandon_after(self.config.cold_bytes);
        self.loading.ranges_read(from.0, bytes);
    }

    /// No block before this one has an unsorted entry. Returns the memory of the remaining outlines, in bytes.
    pub fn keep_outlines_from(&mut self, seq: u64) -> usize {
        self.ranges.outlines.forget_before(seq);
        if seq > self.committed {
            self.ranges.entries.evict_to(0, 0);
        }
        self.ranges.outlines.bytes()
    }

    /// Evicts entries until sorted and unsorted ones are within their limit together; each kind is sure of half. Those that
    /// were read last stay whatever their size, since their reader may need several turns for them.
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
