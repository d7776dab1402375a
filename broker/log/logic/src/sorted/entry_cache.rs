//! A cache of entries read from disk, keyed by topic and position.

use std::collections::BTreeMap;

use bytes::Bytes;
use vela_base::invariant::subtract;

use super::ChecksumVerifiedEntries;
use crate::{Position, TopicId};

/// Memory overhead in bytes of each cached group of consecutive entries.
const SLOT_COST: usize = 256;
/// Flag in the serial number of a cached group of entries, set while no reader has consumed the
/// group's last entry.
const UNREAD: u64 = 1 << 63;

#[derive(Debug)]
struct CachedEntryRange {
    entries: ChecksumVerifiedEntries,
    /// The key of this group of entries in the cache's eviction queue.
    serial: u64,
    /// Whether read-ahead has been requested for the entries that follow these.
    followed: bool,
}

/// A cache of groups of consecutive entries read from disk, keyed by topic and position. It never
/// evicts on its own; the owner calls `evict_to`.
#[derive(Debug, Default)]
pub(crate) struct EntryCache {
    /// The cached groups of consecutive entries, keyed by topic and the position after the group's
    /// last entry.
    slots: BTreeMap<(TopicId, Position), CachedEntryRange>,
    /// The keys of the cached groups of entries, in eviction order.
    queue: BTreeMap<u64, (TopicId, Position)>,
    /// Total bytes ever inserted, used as the serial number of the next cached group of entries.
    serial: u64,
    bytes: usize,
    unread_bytes: usize,
}

impl EntryCache {
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the size in bytes of the cached groups of entries that no reader has read to the end
    /// yet.
    pub(crate) fn unread_bytes(&self) -> usize {
        self.unread_bytes
    }

    /// Returns the cached group of consecutive entries that contains the entry at `at`.
    pub(crate) fn around(&self, topic: TopicId, at: Position) -> Option<&ChecksumVerifiedEntries> {
        let after = Position::new(at.ledger, at.entry + 1);
        let (_, slot) = self
            .slots
            .range((topic, after)..)
            .next()
            .filter(|(key, _)| key.0 == topic)?;
        (slot.entries.start <= at).then_some(&slot.entries)
    }

    /// Returns a cached entry. The first sequential reader (`goes_on`) also gets the end of the
    /// consecutive entries cached with it, from which it should read ahead.
    #[inline]
    pub(crate) fn read(
        &mut self,
        topic: TopicId,
        at: Position,
        goes_on: bool,
    ) -> Option<(Bytes, Option<Position>)> {
        let after = Position::new(at.ledger, at.entry + 1);
        let (&(of, end), slot) = self.slots.range_mut((topic, after)..).next()?;
        let data = slot.entries.get(at).filter(|_| of == topic)?;
        let is_first = goes_on && !std::mem::replace(&mut slot.followed, true);
        if after == end {
            self.finish((topic, end));
        }
        Some((data, is_first.then_some(end)))
    }

    /// Marks a cached group of entries as read to the end, so that it is evicted before groups that
    /// a reader still needs.
    fn finish(&mut self, key: (TopicId, Position)) {
        if let Some(slot) = self
            .slots
            .get_mut(&key)
            .filter(|it| it.serial & UNREAD != 0)
        {
            self.queue.remove(&slot.serial);
            slot.serial &= !UNREAD;
            self.unread_bytes -= slot.entries.memory();
            self.queue.insert(slot.serial, key);
        }
    }

    /// Treats a cached group of entries as read to the end once `bytes` more bytes have been
    /// inserted after it, assuming that its readers are gone.
    pub(crate) fn abandon_after(&mut self, bytes: usize) {
        let old = UNREAD..UNREAD | self.serial.saturating_sub(bytes as u64);
        while let Some((_, &key)) = self.queue.range(old.clone()).next() {
            self.finish(key);
        }
    }

    pub(crate) fn insert(&mut self, topic: TopicId, entries: ChecksumVerifiedEntries) {
        let (start, end) = ((topic, entries.start), (topic, entries.end()));
        // Remove cached entry groups that end inside the new one, because `around` would find them
        // instead of it.
        while let Some((&key, _)) = self
            .slots
            .range(start..=end)
            .rfind(|(key, _)| **key != start)
        {
            self.remove(key);
        }
        self.serial += (entries.memory() + SLOT_COST) as u64;
        let serial = self.serial | UNREAD;
        self.unread_bytes += entries.memory();
        self.bytes += entries.memory() + SLOT_COST;
        self.queue.insert(serial, end);
        let followed = false;
        let slot = CachedEntryRange {
            entries,
            serial,
            followed,
        };
        self.slots.insert(end, slot);
    }

    /// Evicts the cached group of consecutive entries that contains the entry at `at`.
    pub(crate) fn forget(&mut self, topic: TopicId, at: Position) {
        if let Some(end) = self.around(topic, at).map(ChecksumVerifiedEntries::end) {
            self.remove((topic, end));
        }
    }

    fn remove(&mut self, key: (TopicId, Position)) {
        if let Some(slot) = self.slots.remove(&key) {
            self.queue.remove(&slot.serial);
            if slot.serial & UNREAD != 0 {
                self.unread_bytes -= slot.entries.memory();
            }
            let bytes = slot.entries.memory() + SLOT_COST;
            subtract!(self.bytes, bytes, "bytes of the cold cache");
        }
    }

    pub(crate) fn forget_topic(&mut self, topic: TopicId) {
        let all = (topic, Position::EARLIEST)..=(topic, Position::LATEST);
        while let Some((&key, _)) = self.slots.range(all.clone()).next() {
            self.remove(key);
        }
    }

    /// Evicts groups of entries until the cache uses at most `bytes`, or only `left` groups remain.
    /// Returns the bytes released.
    #[inline]
    pub(crate) fn evict_to(&mut self, bytes: usize, left: usize) -> usize {
        let before = self.bytes;
        while self.bytes > bytes
            && self.queue.len() > left
            && let Some((_, &key)) = self.queue.first_key_value()
        {
            self.remove(key);
        }
        before - self.bytes
    }
}
