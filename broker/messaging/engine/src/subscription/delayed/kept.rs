//! Delayed entries in memory, and the bytes that they take.

use std::collections::BTreeMap;
use std::ops::Deref;

use bytes::Bytes;

/// Memory of an entry beside its copy: its place in a tree that is half full, and the allocation.
pub(super) const ENTRY_BYTES: usize = 144;

/// One entry.
pub(super) struct Kept {
    /// Its delivery time; 0 if the entry was given up, so that the time is lost.
    pub(super) at_ms: u64,
    /// A small entry as it is stored. Due entries are scattered over the log, and each would cost a whole block or piece.
    pub(super) copy: Option<Bytes>,
}

impl Kept {
    pub(super) fn bytes(&self) -> usize {
        ENTRY_BYTES + self.copy.as_ref().map_or(0, Bytes::len)
    }
}

/// How much a [`KeptMap`] may have.
#[derive(Copy, Clone)]
pub(super) struct Room {
    pub(super) entries: usize,
    pub(super) bytes: usize,
}

/// An ordered map of entries that knows its memory.
pub(super) struct KeptMap<K> {
    entries: BTreeMap<K, Kept>,
    bytes: usize,
}

impl<K> Default for KeptMap<K> {
    fn default() -> Self {
        KeptMap {
            entries: BTreeMap::new(),
            bytes: 0,
        }
    }
}

impl<K> Deref for KeptMap<K> {
    type Target = BTreeMap<K, Kept>;

    fn deref(&self) -> &Self::Target {
        &self.entries
    }
}

impl<K: Ord> KeptMap<K> {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether there is no room for another entry. The last one may exceed the bytes.
    pub(super) fn fills(&self, room: Room) -> bool {
        self.entries.len() >= room.entries || self.bytes >= room.bytes
    }

    pub(super) fn insert(&mut self, key: K, entry: Kept) {
        self.bytes += entry.bytes();
        self.bytes -= self.entries.insert(key, entry).map_or(0, |old| old.bytes());
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<Kept> {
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

    pub(super) fn into_entries(self) -> BTreeMap<K, Kept> {
        self.entries
    }
}
