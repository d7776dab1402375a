//! Assigns chunks (byte ranges of objects) to slots in an on-disk cache file.

use rustc_hash::FxHashMap;

use crate::object::ObjectChunk;

/// Maps chunks to the equal-sized slots of a cache file. Slots are reused in FIFO order.
#[derive(Debug)]
pub struct CacheFileSlotMap {
    chunks: Vec<Option<ObjectChunk>>,
    slots: FxHashMap<ObjectChunk, usize>,
    capacity: usize,
    next: usize,
}

impl CacheFileSlotMap {
    /// Creates an empty map for a file with `capacity` slots (at least one).
    pub fn new(capacity: usize) -> Self {
        Self {
            chunks: Vec::new(),
            slots: FxHashMap::default(),
            capacity: capacity.max(1),
            next: 0,
        }
    }

    /// Returns the slot that holds `chunk`, if any.
    pub fn find(&self, chunk: &ObjectChunk) -> Option<usize> {
        self.slots.get(chunk).copied()
    }

    /// Returns the number of slots that have ever been used.
    pub fn used(&self) -> usize {
        self.chunks.len()
    }

    /// Returns whether the cache file has reached its maximum size.
    pub fn is_full(&self) -> bool {
        self.used() == self.capacity
    }

    /// Empties the next slot, and returns it.
    pub fn take(&mut self) -> usize {
        let slot = self.next;
        self.next = (slot + 1) % self.capacity;
        self.set(slot, None);
        slot
    }

    /// Like [`Self::take`], but only reuses an existing slot, so that the file does not grow.
    /// Returns `None` if the file is empty.
    pub fn take_used(&mut self) -> Option<usize> {
        self.next = self.next.checked_rem(self.used())?;
        Some(self.take())
    }

    /// Records which chunk `slot` now holds.
    pub fn set(&mut self, slot: usize, chunk: Option<ObjectChunk>) {
        if slot >= self.chunks.len() {
            self.chunks.resize(slot + 1, None);
        }
        let old = (self.chunks.get_mut(slot)).and_then(|it| std::mem::replace(it, chunk));
        if let Some(old) = old.filter(|old| self.find(old) == Some(slot)) {
            self.slots.remove(&old);
        }
        self.slots.extend(chunk.map(|chunk| (chunk, slot)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::ObjectId;

    #[test]
    fn a_cache_that_must_not_grow_reuses_its_slots() {
        let mut slots = CacheFileSlotMap::new(4);
        assert_eq!(slots.take_used(), None);
        assert_eq!([slots.take(), slots.take()], [0, 1]);
        assert_eq!([(); 3].map(|()| slots.take_used()), [0, 1, 0].map(Some));
        assert_eq!([(); 4].map(|()| slots.take()), [1, 2, 3, 0]);
        assert!(slots.is_full());
    }

    #[test]
    fn the_oldest_chunk_makes_room() {
        let chunk = |serial| ObjectChunk {
            object: ObjectId {
                generation: 1,
                serial,
            },
            start: 0,
            len: 1,
        };
        let mut slots = CacheFileSlotMap::new(2);
        for serial in 0..3 {
            let slot = slots.take();
            slots.set(slot, Some(chunk(serial)));
        }
        let found = [0, 1, 2].map(|serial| slots.find(&chunk(serial)));
        assert_eq!((found, slots.used()), ([None, Some(1), Some(0)], 2));
    }
}
