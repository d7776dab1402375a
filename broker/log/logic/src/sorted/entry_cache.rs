//! Entries that were read, by topic and position.

use std::collections::BTreeMap;

use bytes::Bytes;
use vela_base::invariant::subtract;

use super::Entries;
use crate::{Position, TopicId};

/// Bytes that cached entries take beside their own memory.
const SLOT_COST: usize = 256;
/// In the serial number of entries whose last one no reader has had.
const UNREAD: u64 = 1 << 63;

#[derive(Debug)]
struct Slot {
    entries: Entries,
    /// Its number in the queue of eviction.
    serial: u64,
    /// The entries after these were requested.
    followed: bool,
}

/// See the module. Its owner evicts.
#[derive(Debug, Default)]
pub(crate) struct EntryCache {
    /// By topic and the position after the last entry.
    slots: BTreeMap<(TopicId, Position), Slot>,
    /// The keys of the slots, the next to evict first.
    queue: BTreeMap<u64, (TopicId, Position)>,
    /// Bytes ever inserted.
    serial: u64,
    bytes: usize,
    unread_bytes: usize,
}

impl EntryCache {
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Bytes of the entries that still wait for a reader.
    pub(crate) fn unread_bytes(&self) -> usize {
        self.unread_bytes
    }

    /// The cached entries that include this one.
    pub(crate) fn around(&self, topic: TopicId, at: Position) -> Option<&Entries> {
        let after = Position::new(at.ledger, at.entry + 1);
        let (_, slot) = self
            .slots
            .range((topic, after)..)
            .next()
            .filter(|(key, _)| key.0 == topic)?;
        (slot.entries.start <= at).then_some(&slot.entries)
    }

    /// A cached entry. The first reader that `goes_on` also gets the end of its neighbours, to read ahead from there.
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

    /// No reader waits for these entries any more, so they go before those that one waits for.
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

    /// Takes the readers of entries to have left, if so many bytes were read since.
    pub(crate) fn abandon_after(&mut self, bytes: usize) {
        let old = UNREAD..UNREAD | self.serial.saturating_sub(bytes as u64);
        while let Some((_, &key)) = self.queue.range(old.clone()).next() {
            self.finish(key);
        }
    }

    pub(crate) fn insert(&mut self, topic: TopicId, entries: Entries) {
        let (start, end) = ((topic, entries.start), (topic, entries.end()));
        // Entries that end within the new ones would hide them from `around`.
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
        let slot = Slot {
            entries,
            serial,
            followed,
        };
        self.slots.insert(end, slot);
    }

    /// Evicts the entries that include this one.
    pub(crate) fn forget(&mut self, topic: TopicId, at: Position) {
        if let Some(end) = self.around(topic, at).map(Entries::end) {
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

    /// Evicts until the cache has at most `bytes`, or the entries of only `left` reads. Returns the bytes released.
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
