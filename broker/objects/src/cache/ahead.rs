//! How far a reader is read ahead.

use std::collections::VecDeque;
use std::ops::Range;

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
    fn readers_share_half_of_the_cache() {
        let mut ahead = ReadAhead::new(64 << 20);
        let mut last = 0;
        for (step, file) in (0..20).flat_map(|step| (0..16).map(move |file| (step, file))) {
            last = ahead.note(0, file, None, step * STEP..(step + 1) * STEP);
        }
        assert_eq!(last, 2 << 20);
    }
}
