//! What the cache of offloaded files keeps, and how far it reads ahead.

use std::collections::VecDeque;
use std::ops::Range;

use rustc_hash::FxHashMap;

use crate::object::{CHUNK_BYTES, Chunk};

/// Readers in order that are told apart. A further one replaces the one that has read longest ago.
const STREAMS_MAX: usize = 128;
/// Bytes that one of them is read ahead, at most.
const AHEAD_MAX: u64 = 24 << 20;
/// A read continues a stream if it begins no farther from the stream's end, bytes.
const NEAR: u64 = 2 * CHUNK_BYTES;
/// A stream shares the cache for so many reads after its last one.
const ACTIVE_READS: u64 = 256;

/// The chunks in a file of equal slots. The oldest is replaced first.
#[derive(Debug)]
pub struct Slots {
    chunks: Vec<Option<Chunk>>,
    slots: FxHashMap<Chunk, usize>,
    capacity: usize,
    next: usize,
}

impl Slots {
    /// For a file with so many slots, at least one.
    pub fn new(capacity: usize) -> Self {
        Self {
            chunks: Vec::new(),
            slots: FxHashMap::default(),
            capacity: capacity.max(1),
            next: 0,
        }
    }

    /// The slot that has a chunk.
    pub fn find(&self, chunk: &Chunk) -> Option<usize> {
        self.slots.get(chunk).copied()
    }

    /// The number of slots that were ever taken.
    pub fn used(&self) -> usize {
        self.chunks.len()
    }

    /// Whether the file has reached its size.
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

    /// [`Self::take`] for a file that must not grow. `None` if it is empty.
    pub fn take_used(&mut self) -> Option<usize> {
        self.next = self.next.checked_rem(self.used())?;
        Some(self.take())
    }

    /// Notes what a slot has now.
    pub fn set(&mut self, slot: usize, chunk: Option<Chunk>) {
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

#[derive(Debug)]
struct Stream {
    shard: u32,
    file: u64,
    /// The file in which it probably continues.
    next_file: Option<u64>,
    end: u64,
    /// Bytes by which it has moved forward.
    passed: u64,
    /// The number of its last read.
    last_read: u64,
}

/// Recognises readers that go through files in order.
#[derive(Debug)]
pub struct ReadAhead {
    /// The one that has read last is last.
    streams: VecDeque<Stream>,
    reads: u64,
    /// Bytes that all streams together are read ahead.
    budget: u64,
}

impl ReadAhead {
    /// For a cache of this size.
    pub fn new(cache_bytes: u64) -> Self {
        Self {
            streams: VecDeque::new(),
            reads: 0,
            budget: cache_bytes / 2,
        }
    }

    /// Notes a read. Returns the bytes after it that are worth fetching, which may continue in `next_file`.
    pub fn note(
        &mut self,
        shard: u32,
        file: u64,
        next_file: Option<u64>,
        range: Range<u64>,
    ) -> u64 {
        self.reads += 1;
        let continues = |it: &Stream| match it.file == file {
            true => it.shard == shard && it.end.abs_diff(range.start) <= NEAR,
            false => it.shard == shard && it.next_file == Some(file) && range.start <= NEAR,
        };
        let known = self.streams.iter().rposition(continues);
        let passed = match known.and_then(|index| self.streams.remove(index)) {
            Some(it) if it.file == file => it.passed + range.end.saturating_sub(it.end),
            Some(it) => it.passed,
            None => 0,
        };
        if self.streams.len() >= STREAMS_MAX {
            self.streams.pop_front();
        }
        let others = self.streams.iter().rev();
        let others = others.take_while(|it| it.last_read + ACTIVE_READS > self.reads);
        let share = self.budget / (1 + others.filter(|it| it.passed > 0).count() as u64);
        self.streams.push_back(Stream {
            shard,
            file,
            next_file,
            end: range.end,
            passed,
            last_read: self.reads,
        });
        (4 * passed).min(share).min(AHEAD_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::ObjectId;

    const STEP: u64 = 512 << 10;

    #[test]
    fn a_reader_in_order_is_read_ahead_into_the_next_file_and_a_seek_is_not() {
        let mut ahead = ReadAhead::new(1 << 30);
        let mut read = |file: u64, at: u64| ahead.note(0, file, Some(file + 1), at..at + STEP);
        let depths: Vec<_> = (0..128).map(|step| read(1, step * STEP)).collect();
        assert_eq!(depths[..3], [0, 4 * STEP, 8 * STEP]);
        assert_eq!((depths[127], read(2, 4096)), (AHEAD_MAX, AHEAD_MAX));
        assert_eq!((read(2, 30 << 20), read(7, 0)), (0, 0));
    }

    #[test]
    fn a_cache_that_must_not_grow_reuses_its_slots() {
        let mut slots = Slots::new(4);
        assert_eq!(slots.take_used(), None);
        assert_eq!([slots.take(), slots.take()], [0, 1]);
        assert_eq!([(); 3].map(|()| slots.take_used()), [0, 1, 0].map(Some));
        assert_eq!([(); 4].map(|()| slots.take()), [1, 2, 3, 0]);
        assert!(slots.is_full());
    }

    #[test]
    fn readers_share_half_of_the_cache() {
        let mut ahead = ReadAhead::new(64 << 20);
        let mut last = 0;
        for (step, file) in (0..20).flat_map(|step| (0..16).map(move |file| (step, file))) {
            last = ahead.note(0, file, None, step * STEP..(step + 1) * STEP);
        }
        assert_eq!(last, 2 << 20);
    }

    #[test]
    fn the_oldest_chunk_makes_room() {
        let chunk = |serial| Chunk {
            object: ObjectId {
                generation: 1,
                serial,
            },
            start: 0,
            len: 1,
        };
        let mut slots = Slots::new(2);
        for serial in 0..3 {
            let slot = slots.take();
            slots.set(slot, Some(chunk(serial)));
        }
        let found = [0, 1, 2].map(|serial| slots.find(&chunk(serial)));
        assert_eq!((found, slots.used()), ([None, Some(1), Some(0)], 2));
    }
}
