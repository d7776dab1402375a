//! Delayed entries held in memory, and their memory accounting.

use std::collections::BTreeMap;
use std::ops::Deref;

use bytes::Bytes;

/// Memory overhead of a delayed entry in bytes, excluding its data: a slot in a half-full B-tree
/// node, and the allocation.
pub(super) const ENTRY_BYTES: usize = 144;

/// A delayed entry held in memory.
pub(super) struct DelayedEntry {
    /// The delivery time, or 0 if the entry was lost to damage and its time is unknown.
    pub(super) at_ms: u64,
    /// A copy of the stored bytes, for small entries. Due entries are scattered over the log, so
    /// each one would otherwise need its own disk read.
    pub(super) copy: Option<Bytes>,
}

impl DelayedEntry {
    pub(super) fn bytes(&self) -> usize {
        ENTRY_BYTES + self.copy.as_ref().map_or(0, Bytes::len)
    }
}

/// The capacity of a [`DelayedEntryMap`].
#[derive(Copy, Clone)]
pub(super) struct DelayedEntryMapCapacity {
    pub(super) entries: usize,
    pub(super) bytes: usize,
}

/// An ordered map of delayed entries that tracks its memory usage.
pub(super) struct DelayedEntryMap<K> {
    entries: BTreeMap<K, DelayedEntry>,
    bytes: usize,
}

impl<K> Default for DelayedEntryMap<K> {
    fn default() -> Self {
        DelayedEntryMap {
            entries: BTreeMap::new(),
            bytes: 0,
        }
    }
}

impl<K> Deref for DelayedEntryMap<K> {
    type Target = BTreeMap<K, DelayedEntry>;

    fn deref(&self) -> &Self::Target {
        &self.entries
    }
}

impl<K: Ord> DelayedEntryMap<K> {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether the map is full. The last inserted entry may exceed the byte limit.
    pub(super) fn fills(&self, room: DelayedEntryMapCapacity) -> bool {
        self.entries.len() >= room.entries || self.bytes >= room.bytes
    }

    pub(super) fn insert(&mut self, key: K, entry: DelayedEntry) {
        self.bytes += entry.bytes();
        self.bytes -= self.entries.insert(key, entry).map_or(0, |old| old.bytes());
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<DelayedEntry> {
        self.entries
            .remove(key)
            .inspect(|old| self.bytes -= old.bytes())
    }

    pub(super) fn drop_copy(&mut self, key: &K) {
        let copy = self.entries.get_mut(key).and_then(|it| it.copy.take());
        self.bytes -= copy.map_or(0, |it| it.len());
    }

    pub(super) fn drop_copies(&mut self) {
        let bare = self.entries.len() * ENTRY_BYTES;
        if std::mem::replace(&mut self.bytes, bare) > bare {
            self.entries.values_mut().for_each(|it| it.copy = None);
        }
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&K) -> bool) {
        let removed = self.entries.extract_if(.., |key, _| !keeps(key));
        self.bytes -= removed.map(|(_, old)| old.bytes()).sum::<usize>();
    }

    pub(super) fn into_entries(self) -> BTreeMap<K, DelayedEntry> {
        self.entries
    }
}
