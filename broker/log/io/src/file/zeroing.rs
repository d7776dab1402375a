//! Paces the zeroing of a spare segment.
//!
//! Zeroing at full speed slows down the log's writes. Each block takes at least one page, so a log
//! with frequent writes needs spares so often that this affects its p99 latency. Its spare is
//! therefore zeroed in small pieces, spread over most of the time until the spare is needed. The
//! same applies to a log with sparse writes, because it may be one of many shards that fill their
//! segments at the same time.

use std::time::{Duration, Instant};

/// Bytes of a spare segment file that one step fills with zeros: `SLICE` at full speed, and `PIECE`
/// when throttled.
const SLICE: u64 = 2 << 20;
const PIECE: u64 = 128 << 10;
/// For throttling the zeroing of spare segment files, a log's writes count as frequent if their
/// average interval is at most this long. Writes at the default `--tick-us` do not qualify.
const FREQUENT: Duration = Duration::from_micros(1400);
/// The minimum and maximum interval between the steps that zero a spare segment file. If a log
/// would need a shorter interval, its file is zeroed at full speed.
const INTERVAL: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(16));
/// For throttling the zeroing of spare segment files, a log's writes count as sparse if their
/// average interval is at least this long.
const SPARSE: Duration = Duration::from_millis(4);
/// Minimum sampling period for detecting that a log writes rarely. The rate at which the previous
/// segment was filled is not used for this, because the load may have changed since.
const SAMPLE: Duration = Duration::from_millis(50);
/// The maximum interval between the steps that zero a spare segment file, for a log that writes
/// rarely.
const SPARSE_INTERVAL: Duration = Duration::from_millis(250);

/// Chooses the pace for zeroing a spare segment, based on how fast the log filled its previous
/// segment and on its recent writes.
#[derive(Debug, Default)]
pub(super) struct SegmentZeroFillThrottle {
    /// The newest segment's first block number, its size in bytes, and the time at which it was
    /// opened.
    newest: Option<(u64, u64, Instant)>,
    /// The log's total block and byte counts at the start of the current sample, and that start
    /// time.
    sample: Option<([u64; 2], Instant)>,
    /// The interval between the steps that zero a spare segment file, if the log's writes are
    /// `frequent` or `sparse`. If both are `None`, zeroing runs at full speed.
    frequent: Option<Duration>,
    sparse: Option<Duration>,
    stepped: Option<Instant>,
}

impl SegmentZeroFillThrottle {
    /// Records that a log segment of `len` bytes was opened with block `first_seq`. If the log
    /// writes frequently, adapts the zeroing rate of the next spare segment file.
    pub(super) fn opened(&mut self, first_seq: u64, len: u64, now: Instant) {
        let filled = self.newest.replace((first_seq, len, now));
        self.frequent = filled.and_then(|(seq, len, at)| {
            let took = now.saturating_duration_since(at);
            let each = |count: u64| took.checked_div(u32::try_from(count).ok()?);
            let interval = each(len / PIECE)? * 3 / 4;
            (each(first_seq.saturating_sub(seq))? <= FREQUENT && interval >= INTERVAL.0)
                .then_some(interval.min(INTERVAL.1))
        });
    }

    /// Samples the log's total block and byte counts to detect infrequent writes. Zeroing of the
    /// spare segment is not paced if the current segment is smaller than the full size `whole`,
    /// because it fills too soon.
    pub(super) fn observe(&mut self, [blocks, bytes]: [u64; 2], whole: u64, now: Instant) {
        let ([blocks_before, bytes_before], since) =
            *self.sample.get_or_insert(([blocks, bytes], now));
        let took = now.saturating_duration_since(since);
        if took < SAMPLE {
            return;
        }
        self.sample = Some(([blocks, bytes], now));
        let each = |count: u64| took.checked_div(u32::try_from(count).ok()?);
        let is_sparse = each(blocks - blocks_before) >= Some(SPARSE)
            && self.newest.is_some_and(|it| it.1 == whole);
        let of_kib = each((bytes - bytes_before) >> 10).filter(|_| is_sparse);
        self.sparse = of_kib.map(|it| (it * (PIECE >> 10) as u32 * 3 / 4).min(SPARSE_INTERVAL));
    }

    fn interval(&self) -> Option<Duration> {
        self.sparse.or(self.frequent)
    }

    /// Returns when the next part of the spare segment file is due to be zeroed.
    pub(super) fn due(&self, now: Instant) -> Instant {
        self.stepped
            .zip(self.interval())
            .map_or(now, |(at, interval)| at + interval)
    }

    /// Records the start of a zeroing step, and returns the number of bytes to zero.
    pub(super) fn step(&mut self, now: Instant) -> u64 {
        self.stepped = Some(now);
        self.interval().map_or(SLICE, |_| PIECE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN: u64 = 64 << 20;

    #[test]
    fn sparse_writes_spread_the_zeroing_whatever_has_filled_the_last_segment() {
        for (len, blocks, interval_ms, why) in [
            (LEN, 125, Some(192), "one of 16 shards"),
            (LEN, 500, None, "the default tick"),
            (LEN, 0, None, "idle"),
            (LEN / 16, 125, None, "a starter"),
        ] {
            let (mut zeroing, start) = (SegmentZeroFillThrottle::default(), Instant::now());
            zeroing.opened(1, len, start);
            zeroing.observe([0, 0], LEN, start);
            zeroing.observe([blocks, 4096 * blocks], LEN, start + Duration::from_secs(1));
            assert_eq!(
                zeroing.interval(),
                interval_ms.map(Duration::from_millis),
                "{why}"
            );
        }
    }

    #[test]
    fn frequent_small_writes_spread_the_zeroing_and_it_ends_in_time() {
        for (blocks, filled_ms, zeroed_ms, why) in [
            (16_000, 8192, 6144, "a short tick"),
            (16_000, 20_000, 8192, "the longest interval"),
            (16_000, 32_000, 0, "the default tick"),
            (2000, 500, 0, "a flood"),
            (0, 0, 0, "an empty segment"),
        ] {
            let (mut zeroing, start) = (SegmentZeroFillThrottle::default(), Instant::now());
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
