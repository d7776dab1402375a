//! How far a reader is read ahead.

use std::collections::VecDeque;
use std::ops::Range;

use super::FETCHED_PER_WANTED;
use crate::object::CHUNK_BYTES;

/// Readers in order that are told apart. A further one replaces the one that has read longest ago.
const STREAMS_MAX: usize = 128;
/// Bytes that one of them is read ahead, at most.
const AHEAD_MAX: u64 = 24 << 20;
/// By default a read continues a stream if it begins no farther from the stream's end, bytes.
const NEAR: u64 = 2 * CHUNK_BYTES;
/// A stream shares the cache for so many reads after its last one.
const ACTIVE_READS: u64 = 256;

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
    credit: Credit,
}

/// How much more of a file a stream may fetch, for what it has used.
#[derive(Copy, Clone, Debug, Default)]
struct Credit {
    bytes: u64,
    /// The file is paid for up to here, and has so many bytes after that.
    paid: u64,
    rest: u64,
}

impl Credit {
    fn at(paid: u64) -> Self {
        Self {
            paid,
            ..Self::default()
        }
    }

    fn in_next_file(self) -> Self {
        let bytes = self.bytes.saturating_sub(self.rest);
        Self {
            bytes,
            ..Self::default()
        }
    }

    fn read(&mut self, range: Range<u64>, size: u64, most: u64) {
        let earned = self.bytes + FETCHED_PER_WANTED * range.end.saturating_sub(range.start);
        let passed = range.end.saturating_sub(self.paid);
        self.bytes = earned.saturating_sub(passed).min(most);
        self.paid += passed;
        self.rest = size.saturating_sub(self.paid);
    }
}

/// Recognises readers that go through files in order.
#[derive(Debug)]
pub struct ReadAhead {
    /// The one that has read last is last.
    streams: VecDeque<Stream>,
    reads: u64,
    /// Bytes that all streams together are read ahead.
    budget: u64,
    near: u64,
}

impl ReadAhead {
    /// For a cache of this size.
    pub fn new(cache_bytes: u64) -> Self {
        Self {
            streams: VecDeque::new(),
            reads: 0,
            budget: cache_bytes / 2,
            near: NEAR,
        }
    }

    /// Has a read continue a stream only if it begins within so many bytes of the stream's end.
    #[must_use]
    pub fn within(self, near: u64) -> Self {
        Self { near, ..self }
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
            true => it.shard == shard && it.end.abs_diff(range.start) <= self.near,
            false => it.shard == shard && it.next_file == Some(file) && range.start <= self.near,
        };
        let known = self.streams.iter().rposition(continues);
        let (passed, credit) = match known.and_then(|index| self.streams.remove(index)) {
            Some(it) if it.file == file => {
                (it.passed + range.end.saturating_sub(it.end), it.credit)
            }
            Some(it) => (it.passed, it.credit.in_next_file()),
            None => (0, Credit::at(range.start)),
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
            credit,
        });
        (4 * passed).min(share).min(AHEAD_MAX)
    }

    /// [`Self::note`] for a reader that may want only its own topic of a file with `size` bytes. It is read ahead only as far
    /// as it would still have used a third of what was fetched, if it ended now.
    pub fn note_selective(
        &mut self,
        shard: u32,
        (file, size): (u64, u64),
        next_file: Option<u64>,
        range: Range<u64>,
    ) -> u64 {
        let ahead = self.note(shard, file, next_file, range.clone());
        self.streams.back_mut().map_or(0, |stream| {
            // Whole chunks add about as much as `near` at both ends together.
            stream.credit.read(range, size, AHEAD_MAX + self.near);
            ahead.min(stream.credit.bytes.saturating_sub(self.near))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn a_selective_reader_is_read_ahead_only_if_it_uses_much_of_each_file() {
        let farthest = |steps: u64, stride: u64| {
            let mut ahead = ReadAhead::new(1 << 30);
            let reads = (0..20).flat_map(|file| (0..steps).map(move |n| (file, n * stride * STEP)));
            let note = |(file, at): (u64, u64)| {
                ahead.note_selective(0, (file, 16 * STEP), Some(file + 1), at..at + STEP)
            };
            reads.map(note).max().unwrap()
        };
        assert_eq!((farthest(16, 1), farthest(8, 2)), (AHEAD_MAX, AHEAD_MAX));
        assert_eq!((farthest(4, 4), farthest(2, 1)), (0, 0));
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
}
