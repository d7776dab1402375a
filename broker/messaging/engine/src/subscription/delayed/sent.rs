//! The most recently dispatched delayed entries. Redeliveries reuse their cached data, and the
//! subscription's resume point (bookmark) uses their delivery times.

use std::collections::{BTreeMap, VecDeque};

use vela_log::Position;
use vela_log::sorted::DeliveryTimeKey;

use super::kept::{DelayedEntry, DelayedEntryMap, DelayedEntryMapCapacity, ENTRY_BYTES};

#[derive(Default)]
pub(super) struct SentDelayedEntryCache {
    entries: DelayedEntryMap<Position>,
    /// The entries' (delivery time, position) keys in dispatch order, oldest first.
    order: VecDeque<DeliveryTimeKey>,
    /// The number of oldest entries whose cached data has been dropped.
    bare: usize,
}

impl SentDelayedEntryCache {
    pub(super) fn entries(&self) -> &DelayedEntryMap<Position> {
        &self.entries
    }

    pub(super) fn oldest(&self) -> Option<DeliveryTimeKey> {
        self.order.front().copied()
    }

    pub(super) fn memory(&self) -> usize {
        self.entries.bytes() + self.order.capacity() * size_of::<DeliveryTimeKey>()
    }

    /// Adds an entry. Cached data may use only a third of the capacity, so that large entries do
    /// not displace the delivery times.
    pub(super) fn push(
        &mut self,
        position: Position,
        entry: DelayedEntry,
        room: DelayedEntryMapCapacity,
    ) {
        if self.entries.contains_key(&position) {
            return;
        }
        // Evict up to two entries per insertion, so that the size gradually converges to a reduced
        // capacity.
        for _ in 0..2 {
            if self.entries.fills(room) {
                self.pop();
            }
        }
        self.order.push_back((entry.at_ms, position));
        self.entries.insert(position, entry);
        while self.entries.bytes() > self.entries.len() * ENTRY_BYTES + room.bytes / 3
            && let Some((_, oldest)) = self.order.get(self.bare)
        {
            self.entries.drop_copy(oldest);
            self.bare += 1;
        }
    }

    pub(super) fn drop_copies(&mut self) {
        self.entries.drop_copies();
        self.bare = self.order.len();
    }

    fn pop(&mut self) {
        if let Some((_, oldest)) = self.order.pop_front() {
            self.entries.remove(&oldest);
            self.bare = self.bare.saturating_sub(1);
        }
    }

    /// Drops the oldest entries, stopping at the first unacknowledged one.
    pub(super) fn forget_acked(&mut self, is_acked: impl Fn(Position) -> bool) {
        while self.oldest().is_some_and(|key| is_acked(key.1)) {
            self.pop();
        }
        if self.order.capacity() > 4 * self.order.len().max(64) {
            self.order.shrink_to(2 * self.order.len());
        }
    }

    pub(super) fn into_entries(self) -> BTreeMap<Position, DelayedEntry> {
        self.entries.into_entries()
    }
}
