//! How fast a spare is zeroed.
//!
//! Zeroing at full speed slows the log's writes while it lasts. Each block takes a page at least, so a log with frequent
//! writes needs spares so often that this shows in its p99. Its spare is zeroed in small pieces instead, which are spread
//! over most of the time until the spare is needed. So is that of a log with sparse writes: it may be one of many
//! shards that fill their segments together.

use std::time::{Duration, Instant};

/// Bytes that are zeroed in one turn of the housekeeper: at full speed, and when spread.
const SLICE: u64 = 2 << 20;
const PIECE: u64 = 128 << 10;
/// Writes that follow each other within this time on average are frequent. Those of the default tick are not.
const FREQUENT: Duration = Duration::from_micros(1400);
/// The shortest and the longest interval between pieces. A log that needs them sooner gets full speed.
const INTERVAL: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(16));
/// Writes are sparse from this time between them on, if a segment has had so many.
const SPARSE: (Duration, u64) = (Duration::from_millis(4), 256);
/// The longest interval between the pieces of such a log.
const SPARSE_INTERVAL: Duration = Duration::from_millis(250);

/// Judges a log by the segment that it filled last.
#[derive(Debug, Default)]
pub(super) struct Zeroing {
    /// The newest segment's first block and size, and when it was opened.
    newest: Option<(u64, u64, Instant)>,
    /// The interval between pieces, and when the next is due. `None`: full speed.
    spread: Option<(Duration, Instant)>,
}

impl Zeroing {
    /// Notes that a segment of `len` bytes begins with block `first_seq`.
    pub(super) fn opened(&mut self, first_seq: u64, len: u64, now: Instant) {
        let filled = self.newest.replace((first_seq, len, now));
        self.spread = filled.and_then(|(seq, len, at)| {
            let took = now.saturating_duration_since(at);
            let each = |count: u64| took.checked_div(u32::try_from(count).ok()?);
            let interval = each(len / PIECE)? * 3 / 4;
            let blocks = first_seq.saturating_sub(seq);
            let longest = match each(blocks)? {
                gap if gap <= FREQUENT => INTERVAL.1,
                gap if gap >= SPARSE.0 && blocks >= SPARSE.1 => SPARSE_INTERVAL,
                _ => return None,
            };
            (interval >= INTERVAL.0).then_some((interval.min(longest), now))
        });
    }

    /// When to zero next.
    pub(super) fn due(&self, now: Instant) -> Instant {
        self.spread.map_or(now, |(_, due)| due)
    }

    /// Notes that a step begins, and returns its bytes.
    pub(super) fn step(&mut self, now: Instant) -> u64 {
        let Some((interval, due)) = &mut self.spread else {
            return SLICE;
        };
        *due = now + *interval;
        PIECE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_or_sparse_small_writes_spread_the_zeroing_and_it_ends_in_time() {
        const LEN: u64 = 64 << 20;
        for (blocks, filled_ms, zeroed_ms, why) in [
            (16_000, 8192, 6144, "a short tick"),
            (16_000, 20_000, 8192, "the longest interval"),
            (16_000, 32_000, 0, "the default tick"),
            (16_000, 128_000, 96_000, "one of 16 shards"),
            (2000, 500, 0, "a flood"),
            (0, 0, 0, "an empty segment"),
        ] {
            let (mut zeroing, start) = (Zeroing::default(), Instant::now());
            zeroing.opened(1, LEN, start);
            assert_eq!(zeroing.step(start), SLICE, "nothing is known");
            let opened = start + Duration::from_millis(filled_ms);
            zeroing.opened(1 + blocks, LEN, opened);
            let (mut now, mut left) = (opened, LEN);
            while left > 0 {
                left -= zeroing.step(now);
                now = zeroing.due(now);
            }
            assert_eq!((now - opened).as_millis(), zeroed_ms, "{why}");
        }
    }
}
