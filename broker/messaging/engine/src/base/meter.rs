//! Rates for statistics.

use crate::base::time::Now;

/// Length of the window over which rates are measured, in milliseconds.
const WINDOW_MS: u64 = 60_000;

/// The current one-minute window over which a rate is measured.
#[derive(Default, Debug, Clone, Copy)]
struct MeasurementWindow {
    /// The start of the measurement window, in monotonic milliseconds; 0 before the first use.
    since_ms: u64,
}

impl MeasurementWindow {
    /// Starts the next measurement window if the current one is over, and returns the finished
    /// window's length in milliseconds.
    fn turn(&mut self, now_ms: u64) -> Option<u64> {
        if self.since_ms == 0 {
            self.since_ms = now_ms.max(1);
        }
        let elapsed = now_ms.saturating_sub(self.since_ms);
        if elapsed < WINDOW_MS {
            return None;
        }
        self.since_ms = now_ms;
        Some(elapsed)
    }
}

/// Resets the counts of a one-minute measurement window that began `elapsed` milliseconds ago, and
/// returns the counts of the last complete window. Any event closes an expired window, so all
/// counts fall in its first minute; after two minutes, the last window was empty.
fn take_last<T: Default>(counts: &mut T, elapsed: u64) -> T {
    let counts = std::mem::take(counts);
    if elapsed < 2 * WINDOW_MS {
        counts
    } else {
        T::default()
    }
}

/// Counts events, and computes their rate over the last complete one-minute window.
#[derive(Default, Debug, Clone)]
pub(crate) struct EventRateMeter {
    window: MeasurementWindow,
    count: u64,
    rate: f64,
    /// Number of events in the last complete one-minute window.
    last: u64,
    /// Total number of events since the meter was created.
    total: u64,
    times: FirstAndLastEventTimes,
}

/// When something happened for the first and for the last time.
#[derive(Default, Debug, Clone, Copy)]
pub(crate) struct FirstAndLastEventTimes {
    /// Time of the first occurrence, in monotonic milliseconds; 0 if never.
    first_ms: u64,
    last_ms: u64,
}

impl FirstAndLastEventTimes {
    pub(crate) fn note(&mut self, now_ms: u64) {
        self.last_ms = now_ms.max(1);
        if self.first_ms == 0 {
            self.first_ms = self.last_ms;
        }
    }

    pub(crate) fn has_happened(self) -> bool {
        self.first_ms > 0
    }

    /// Returns the time of the first occurrence, in milliseconds since the Unix epoch; 0 if never.
    pub(crate) fn first_wall_ms(self, now: Now) -> u64 {
        wall(self.first_ms, now)
    }

    /// Returns the time of the last occurrence, in milliseconds since the Unix epoch; 0 if never.
    pub(crate) fn last_wall_ms(self, now: Now) -> u64 {
        wall(self.last_ms, now)
    }
}

impl EventRateMeter {
    #[inline]
    pub(crate) fn add(&mut self, n: u64, now_ms: u64) {
        self.turn(now_ms);
        self.count += n;
        if n > 0 {
            self.total += n;
            self.times.note(now_ms);
        }
    }

    /// Returns the total number of events since the meter was created.
    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// Returns the time of the first event, in milliseconds since the Unix epoch; 0 if there was
    /// none.
    pub(crate) fn first_wall_ms(&self, now: Now) -> u64 {
        self.times.first_wall_ms(now)
    }

    /// Returns the time of the last event, in milliseconds since the Unix epoch; 0 if there was
    /// none.
    pub(crate) fn last_wall_ms(&self, now: Now) -> u64 {
        self.times.last_wall_ms(now)
    }

    /// Returns the events per second in the last complete one-minute window; 0 before there was
    /// one.
    pub(crate) fn rate(&mut self, now_ms: u64) -> f64 {
        self.turn(now_ms);
        self.rate
    }

    /// Returns the number of events in the last complete one-minute window; 0 before there was one.
    pub(crate) fn last_window(&mut self, now_ms: u64) -> u64 {
        self.turn(now_ms);
        self.last
    }

    fn turn(&mut self, now_ms: u64) {
        if let Some(elapsed) = self.window.turn(now_ms) {
            self.last = take_last(&mut self.count, elapsed);
            self.rate = self.last as f64 * 1000.0 / elapsed as f64;
        }
    }
}

/// Measures the byte rate and the entry rate of a stream of entries.
#[derive(Default, Debug, Clone)]
pub(crate) struct EntryRateMeter {
    window: MeasurementWindow,
    /// `counts` has the bytes and entries of the current one-minute window; `rates` has their
    /// per-second rates in the last complete window.
    counts: [u64; 2],
    rates: [f64; 2],
    /// Total bytes of all measurement windows before the current one.
    before: u64,
}

impl EntryRateMeter {
    /// Records `entries` entries with a total size of `bytes`.
    #[inline]
    pub(crate) fn add(&mut self, entries: u64, bytes: u64, now_ms: u64) {
        self.turn(now_ms);
        self.counts[0] += bytes;
        self.counts[1] += entries;
    }

    /// Returns the total bytes since the meter was created.
    pub(crate) fn total(&self) -> u64 {
        self.before + self.counts[0]
    }

    /// Returns the bytes per second in the last complete one-minute window; 0 before there was one.
    pub(crate) fn rate(&mut self, now_ms: u64) -> f64 {
        self.turn(now_ms);
        self.rates[0]
    }

    /// Returns the entries per second in the last complete one-minute window.
    pub(crate) fn entry_rate(&mut self, now_ms: u64) -> f64 {
        self.turn(now_ms);
        self.rates[1]
    }

    fn turn(&mut self, now_ms: u64) {
        if let Some(elapsed) = self.window.turn(now_ms) {
            self.before = self.total();
            let counts = take_last(&mut self.counts, elapsed);
            self.rates = counts.map(|count| count as f64 * 1000.0 / elapsed as f64);
        }
    }
}

/// Upper bounds of the entry size histogram buckets, in bytes. Larger entries go in a final bucket.
/// The size and latency buckets match Apache Pulsar's.
const SIZES: [u32; 8] = [
    128,
    512,
    1 << 10,
    2 << 10,
    4 << 10,
    16 << 10,
    100 << 10,
    1 << 20,
];
/// Upper bounds of the write latency histogram buckets, in milliseconds. Pulsar's bound of half a
/// millisecond is 0 here, because the engine's clock counts whole milliseconds.
const TIMES: [u64; 9] = [0, 1, 5, 10, 20, 50, 100, 200, 1000];

/// Histograms of stored entries, by entry size and by write latency.
#[derive(Default, Debug, Clone, Copy, PartialEq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct EntryWriteStats {
    /// Entries by size: up to 128 B, 512 B, 1, 2, 4, 16, 100 KiB, 1 MiB, and larger.
    pub sizes: [u64; SIZES.len() + 1],
    /// The stored entries' bytes.
    pub bytes: u64,
    /// Entries by the time from arrival to commit: up to 0.5, 1, 5, 10, 20, 50, 100, 200, 1000 ms, and longer.
    pub times: [u64; TIMES.len() + 1],
    /// The time that storing took, summed over the entries, in milliseconds.
    pub ms: u64,
    /// Entries per second.
    pub rate: f64,
}

/// A histogram of entry sizes, with the same buckets as [`EntryWriteStats`].
#[derive(Default, Debug, Clone, Copy)]
pub(crate) struct EntrySizeHistogram([u32; SIZES.len() + 1]);

impl EntrySizeHistogram {
    /// Counts an entry of this size that was appended to the log.
    #[inline]
    pub(crate) fn add(&mut self, bytes: u32) {
        let class = SIZES.iter().take_while(|size| bytes > **size).count();
        if let Some(count) = self.0.get_mut(class) {
            *count += 1;
        }
    }
}

impl EntryWriteStats {
    /// Adds another set of write statistics to these statistics.
    #[inline]
    pub fn add(&mut self, other: &EntryWriteStats) {
        let sizes = self.sizes.iter_mut().zip(other.sizes);
        let times = self.times.iter_mut().zip(other.times);
        for (sum, more) in sizes.chain(times) {
            *sum += more;
        }
        self.bytes += other.bytes;
        self.ms += other.ms;
        self.rate += other.rate;
    }
}

/// Measures the [`EntryWriteStats`] of the last complete one-minute window.
#[derive(Default, Debug)]
pub(crate) struct WriteMeter {
    window: MeasurementWindow,
    current: EntryWriteStats,
    last: EntryWriteStats,
}

impl WriteMeter {
    /// Records entries that were appended to the log, with a total size of `bytes`.
    pub(crate) fn appended(&mut self, sizes: &EntrySizeHistogram, bytes: u64, now_ms: u64) {
        self.turn(now_ms);
        for (sum, more) in self.current.sizes.iter_mut().zip(sizes.0) {
            *sum += u64::from(more);
        }
        self.current.bytes += bytes;
    }

    /// Records the write latency of entries that arrived at `arrived_ms` and are now committed.
    pub(crate) fn stored(&mut self, entries: usize, arrived_ms: u64, now_ms: u64) {
        self.turn(now_ms);
        let took = now_ms.saturating_sub(arrived_ms);
        let class = TIMES.iter().filter(|time| took > **time).count();
        if let Some(count) = self.current.times.get_mut(class) {
            *count += entries as u64;
        }
        self.current.ms += took * entries as u64;
    }

    /// Returns the write statistics of the last complete one-minute window.
    pub(crate) fn last(&mut self, now_ms: u64) -> EntryWriteStats {
        self.turn(now_ms);
        self.last
    }

    fn turn(&mut self, now_ms: u64) {
        if let Some(elapsed) = self.window.turn(now_ms) {
            self.last = take_last(&mut self.current, elapsed);
            let entries: u64 = self.last.sizes.iter().sum();
            self.last.rate = entries as f64 * 1000.0 / elapsed as f64;
        }
    }
}

/// A histogram with `N` buckets that counts events per measurement window.
pub(crate) struct WindowedHistogram<const N: usize> {
    window: MeasurementWindow,
    current: [u64; N],
    last: [u64; N],
}

impl<const N: usize> Default for WindowedHistogram<N> {
    fn default() -> Self {
        Self {
            window: MeasurementWindow::default(),
            current: [0; N],
            last: [0; N],
        }
    }
}

impl<const N: usize> WindowedHistogram<N> {
    pub(crate) fn count(&mut self, class: usize, now_ms: u64) {
        self.last(now_ms);
        if let Some(count) = self.current.get_mut(class) {
            *count += 1;
        }
    }

    /// Returns the histogram's counts in the last complete one-minute window.
    pub(crate) fn last(&mut self, now_ms: u64) -> [u64; N] {
        if let Some(elapsed) = self.window.turn(now_ms) {
            let ended = std::mem::replace(&mut self.current, [0; N]);
            self.last = if elapsed < 2 * WINDOW_MS {
                ended
            } else {
                [0; N]
            };
        }
        self.last
    }
}

fn wall(at_ms: u64, now: Now) -> u64 {
    match at_ms {
        0 => 0,
        at => now.wall_ms_of(at),
    }
}

/// Meters for the messages, bytes and chunks of one direction of traffic.
#[derive(Default, Debug, Clone)]
pub(crate) struct TrafficMeters {
    pub(crate) messages: EventRateMeter,
    pub(crate) bytes: EventRateMeter,
    /// Chunks of chunked messages.
    pub(crate) chunks: EventRateMeter,
}

impl TrafficMeters {
    #[inline]
    pub(crate) fn add(&mut self, messages: u64, bytes: u64, now: Now) {
        self.messages.add(messages, now.ms);
        self.bytes.add(bytes, now.ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_and_times_outlive_the_window() {
        let at = |ms| Now {
            ms,
            wall_ms: 1_000_000 + ms,
        };
        let mut traffic = TrafficMeters::default();
        assert_eq!(traffic.messages.last_wall_ms(at(5)), 0);
        traffic.add(3, 30, at(10));
        traffic.add(4, 40, at(100_000));
        assert_eq!((traffic.messages.total(), traffic.bytes.total()), (7, 70));
        assert_eq!(traffic.messages.first_wall_ms(at(200_000)), 1_000_010);
        assert_eq!(traffic.bytes.last_wall_ms(at(200_000)), 1_100_000);
    }

    #[test]
    fn writes_are_those_of_the_last_window() {
        let mut meter = WriteMeter::default();
        let mut sizes = EntrySizeHistogram::default();
        for bytes in [128, 129, 1 << 20, (1 << 20) + 1] {
            sizes.add(bytes);
        }
        assert_eq!(meter.last(100_000), EntryWriteStats::default());
        meter.appended(&sizes, 2_097_410, 100_000);
        for (entries, took) in [(1, 0), (2, 1), (3, 2), (4, 1001)] {
            meter.stored(entries, 100_000, 100_000 + took);
        }
        assert_eq!(meter.last(159_999), EntryWriteStats::default());
        let last = meter.last(160_000);
        assert_eq!(last.sizes, [1, 1, 0, 0, 0, 0, 0, 1, 1]);
        assert_eq!(last.times, [1, 2, 3, 0, 0, 0, 0, 0, 0, 4]);
        assert_eq!(last.ms, 2 + 6 + 4004);
        assert_eq!((last.bytes, last.rate), (2_097_410, 4.0 / 60.0));
        assert_eq!(meter.last(220_000), EntryWriteStats::default());
        // Old counts do not belong to the last minute.
        meter.stored(1, 220_000, 220_000);
        assert_eq!(meter.last(400_000), EntryWriteStats::default());
    }

    #[test]
    fn the_rate_is_that_of_the_last_window() {
        let mut meter = EventRateMeter::default();
        meter.add(0, 1000);
        meter.add(600, 2000);
        assert_eq!(meter.rate(3000), 0.0);
        assert_eq!(meter.rate(61_000), 10.0);
        assert_eq!(meter.rate(61_001), 10.0);
        assert_eq!(meter.last_window(61_001), 600);
        assert_eq!(meter.rate(121_001), 0.0);
    }
}
