//! Decides how far to read ahead for sequential readers.

use std::collections::VecDeque;
use std::ops::Range;

use super::FETCHED_PER_WANTED;
use crate::object::CHUNK_BYTES;

/// Maximum number of sequential readers (streams) tracked. A new one replaces the least recently
/// active.
const STREAMS_MAX: usize = 128;
/// Maximum read-ahead for one sequential reader, in bytes.
const AHEAD_MAX: u64 = 24 << 20;
/// By default, a read counts as sequential if it starts within this many bytes of the end of a
/// tracked reader's previous read.
const NEAR: u64 = 2 * CHUNK_BYTES;
/// A sequential reader counts as active, and gets a share of the read-ahead budget, for this many
/// cache reads after its own last read.
const ACTIVE_READS: u64 = 256;

#[derive(Debug)]
struct ReadAheadStreamState {
    shard: u32,
    file: u64,
    /// The file that the reader will probably read next.
    next_file: Option<u64>,
    end: u64,
    /// Number of bytes by which the reader has advanced since it was first tracked.
    passed: u64,
    /// The value of the counter of all cache reads at this reader's last read.
    last_read: u64,
    credit: ReadAheadBudget,
}

/// A sequential reader's read-ahead allowance in bytes, which it earns by using the data fetched
/// for it.
#[derive(Copy, Clone, Debug, Default)]
struct ReadAheadBudget {
    bytes: u64,
    /// The file offset up to which fetched bytes have been subtracted from the read-ahead
    /// allowance, and (`rest`) the number of bytes in the file after that offset.
    paid: u64,
    rest: u64,
}

impl ReadAheadBudget {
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

/// Detects readers that read files sequentially, and computes their read-ahead.
#[derive(Debug)]
pub struct ReadAheadTracker {
    /// The tracked sequential readers, most recently active last.
    streams: VecDeque<ReadAheadStreamState>,
    reads: u64,
    /// Total read-ahead budget of all sequential readers, in bytes.
    budget: u64,
    near: u64,
}

impl ReadAheadTracker {
    /// Creates a detector for a cache of `cache_bytes` bytes.
    pub fn new(cache_bytes: u64) -> Self {
        Self {
            streams: VecDeque::new(),
            reads: 0,
            budget: cache_bytes / 2,
            near: NEAR,
        }
    }

    /// Makes a read count as sequential only if it starts within `near` bytes of the end of a
    /// tracked reader's previous read.
    #[must_use]
    pub fn within(self, near: u64) -> Self {
        Self { near, ..self }
    }

    /// Records a read, and returns the number of bytes to read ahead after it. That range may
    /// extend into `next_file`.
    pub fn note(
        &mut self,
        shard: u32,
        file: u64,
        next_file: Option<u64>,
        range: Range<u64>,
    ) -> u64 {
        self.reads += 1;
        let continues = |it: &ReadAheadStreamState| match it.file == file {
            true => it.shard == shard && it.end.abs_diff(range.start) <= self.near,
            false => it.shard == shard && it.next_file == Some(file) && range.start <= self.near,
        };
        let known = self.streams.iter().rposition(continues);
        let (passed, credit) = match known.and_then(|index| self.streams.remove(index)) {
            Some(it) if it.file == file => {
                (it.passed + range.end.saturating_sub(it.end), it.credit)
            }
            Some(it) => (it.passed, it.credit.in_next_file()),
            None => (0, ReadAheadBudget::at(range.start)),
        };
        if self.streams.len() >= STREAMS_MAX {
            self.streams.pop_front();
        }
        let others = self.streams.iter().rev();
        let others = others.take_while(|it| it.last_read + ACTIVE_READS > self.reads);
        let share = self.budget / (1 + others.filter(|it| it.passed > 0).count() as u64);
        self.streams.push_back(ReadAheadStreamState {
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

    /// Like [`Self::note`], for a reader that may need only its own topic from a file of `size`
    /// bytes. Read-ahead is limited so that the reader would have used a third of the fetched data
    /// even if it stopped now.
    pub fn note_selective(
        &mut self,
        shard: u32,
        (file, size): (u64, u64),
        next_file: Option<u64>,
        range: Range<u64>,
    ) -> u64 {
        let ahead = self.note(shard, file, next_file, range.clone());
        self.streams.back_mut().map_or(0, |stream| {
            // Subtract `near`, which is about what rounding the read-ahead to whole chunks adds to
            // it.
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
        let mut ahead = ReadAheadTracker::new(1 << 30);
        let mut read = |file: u64, at: u64| ahead.note(0, file, Some(file + 1), at..at + STEP);
        let depths: Vec<_> = (0..128).map(|step| read(1, step * STEP)).collect();
        assert_eq!(depths[..3], [0, 4 * STEP, 8 * STEP]);
        assert_eq!((depths[127], read(2, 4096)), (AHEAD_MAX, AHEAD_MAX));
        assert_eq!((read(2, 30 << 20), read(7, 0)), (0, 0));
    }

    #[test]
    fn a_selective_reader_is_read_ahead_only_if_it_uses_much_of_each_file() {
        let farthest = |steps: u64, stride: u64| {
            let mut ahead = ReadAheadTracker::new(1 << 30);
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
        let mut ahead = ReadAheadTracker::new(64 << 20);
        let mut last = 0;
        for (step, file) in (0..20).flat_map(|step| (0..16).map(move |file| (step, file))) {
            last = ahead.note(0, file, None, step * STEP..(step + 1) * STEP);
        }
        assert_eq!(last, 2 << 20);
    }
}
