//! Detects when a large log write would delay another shard's small writes on the same disk.
//!
//! A shard's own small writes are ignored, because they commit after its large write in any case.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// After a small log write, a shard is expected to make further small writes for this many seconds.
const EXPECTED_SECONDS: u64 = 10;

/// Tracks which of the shards on one disk have recently made small log writes, which another
/// shard's large write would delay.
#[derive(Debug)]
pub struct SmallDiskWriteTracker {
    start: Instant,
    /// For each shard, the time until which it is expected to make small log writes, in seconds
    /// since `start`.
    short_until: Box<[AtomicU64]>,
}

impl SmallDiskWriteTracker {
    /// Creates the tracker for `shards` shards, none of which has written yet. Higher shard numbers
    /// are ignored.
    pub fn new(shards: u32) -> Self {
        Self {
            start: Instant::now(),
            short_until: (0..shards).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// The number of shards, at least one.
    pub(super) fn count(&self) -> u64 {
        self.short_until.len().max(1) as u64
    }

    pub(super) fn note_short_write(&self, shard: u32, now: Instant) {
        let until = self.second(now) + EXPECTED_SECONDS;
        // Several threads share this CPU cache line, so each writes it once a second at most.
        if let Some(noted) = self.short_until.get(shard as usize)
            && noted.load(Ordering::Relaxed) != until
        {
            noted.store(until, Ordering::Relaxed);
        }
    }

    /// Whether a shard other than `shard` has made a small log write recently.
    pub(super) fn would_wait_for(&self, shard: u32, now: Instant) -> bool {
        let second = self.second(now);
        (0..)
            .zip(&self.short_until)
            .any(|(other, until)| other != shard && second < until.load(Ordering::Relaxed))
    }

    fn second(&self, now: Instant) -> u64 {
        now.duration_since(self.start).as_secs()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_short_write_concerns_the_other_shards_for_a_while() {
        let disk = SmallDiskWriteTracker::new(2);
        let at = |seconds| disk.start + Duration::from_secs(seconds);
        let waits = |seconds| [0, 1].map(|shard| disk.would_wait_for(shard, at(seconds)));
        assert_eq!(waits(0), [false, false]);
        disk.note_short_write(0, at(3));
        assert_eq!(waits(12), [false, true]);
        assert_eq!(waits(13), [false, false]);
    }
}
