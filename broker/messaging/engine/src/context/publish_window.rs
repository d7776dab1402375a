//! Limits the bytes of SENDs that may wait for their receipts on a core, so that a high-volume
//! producer does not delay other connections.
//!
//! Each connection gets an equal *share* of a fixed budget. A share always admits one frame, however
//! large, and the speed of the storage is unknown. So the high-volume connections also share one
//! adaptive *window*, whose size follows the receipt latency.

use crate::base::time::Now;

/// Bytes of unanswered SENDs that a core's publishing connections share if there are several. This
/// is the size of two log blocks, one being written and one being filled. With three blocks, a
/// small message next to a stream of 1 MiB messages would wait twice as long, for only 20% more
/// throughput.
const SHARED_BYTES: u64 = 2 << 20;
/// The bytes of unanswered SENDs that publishing connections share in a cluster, where a receipt
/// takes about 100 ms. This allows 300 MB/s.
const SHARED_BYTES_OF_CLUSTER: u64 = 32 << 20;
/// The queueing delay that a core's unanswered SENDs may add to the receipt latency when they are
/// at their adaptive limit, in milliseconds.
const DELAY_MS: u64 = 200;
/// The initial and minimum value of the adaptive limit on a core's unanswered SEND bytes.
const WINDOW_MIN: u64 = 1 << 20;
/// Bounds for the bytes that a connection may send at once and still be exempt from the adaptive
/// limit on a core's unanswered SEND bytes. Within these bounds, a connection may send its equal
/// part of that limit.
const BURST_MIN: u64 = 2 << 10;
const BURST_MAX: u64 = 32 << 10;
/// The most bytes that may pass a full window at a time. When a flood begins, all its connections
/// look as if they sent little.
const PASSING_MAX: u64 = 16 << 20;

/// Counts the connections of a core that published in the current second and in the previous
/// second.
#[derive(Default, Debug)]
struct PublishingConnectionCount {
    second: u32,
    now: u32,
    before: u32,
}

impl PublishingConnectionCount {
    fn note(&mut self, last: &mut u32, now: Now) {
        let second = (now.ms / 1000 + 1) as u32;
        if *last == second {
            return;
        }
        *last = second;
        if self.second != second {
            let is_next = self.second.wrapping_add(1) == second;
            self.before = if is_next { self.now } else { 0 };
            (self.second, self.now) = (second, 0);
        }
        self.now += 1;
    }

    fn count(&self) -> u64 {
        self.now.max(self.before).max(1).into()
    }
}

/// A sample of the receipt latency, which measures how long it takes to answer all SENDs that were
/// unanswered when the sample began.
#[derive(Debug)]
struct ReceiptLatencySample {
    began_ms: u64,
    bytes: u64,
    left: u64,
    /// Whether the limit on unanswered SEND bytes was reached when the sample began.
    was_full: bool,
}

/// An adaptive limit on a core's unanswered SEND bytes, which keeps high-volume producers from
/// delaying others.
#[derive(Debug)]
pub(crate) struct InFlightPublishLimiter {
    publishers: PublishingConnectionCount,
    size: u64,
    most: u64,
    sample: Option<ReceiptLatencySample>,
    /// The receipt latency without queueing delay, in milliseconds.
    base_ms: u64,
    /// The receipt latency of the previous sample, kept because a single slow receipt does not
    /// prove that the storage is slow.
    last_ms: u64,
    is_journal_full: bool,
    /// The bytes that a local disk needs in flight to reach its throughput.
    disk_window: u64,
}

impl Default for InFlightPublishLimiter {
    fn default() -> Self {
        Self {
            publishers: PublishingConnectionCount::default(),
            size: WINDOW_MIN,
            most: u64::MAX,
            sample: None,
            base_ms: 0,
            last_ms: 0,
            is_journal_full: false,
            disk_window: 0,
        }
    }
}

impl InFlightPublishLimiter {
    /// Counts a connection as publishing. `last` holds the second in which it last published, or 0
    /// if it never has.
    #[inline]
    pub(crate) fn note_publisher(&mut self, last: &mut u32, now: Now) {
        self.publishers.note(last, now);
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.publishers.count() > 1
    }

    #[inline]
    pub(crate) fn share(&self, in_cluster: bool) -> u64 {
        match in_cluster {
            true => SHARED_BYTES_OF_CLUSTER / self.publishers.count(),
            false => self.disk_window.max(SHARED_BYTES) / self.publishers.count(),
        }
    }

    /// Returns the burst size in bytes. A connection that sends less than this at once is exempt
    /// from the limit on unanswered SEND bytes.
    pub(crate) fn burst(&self) -> u64 {
        (self.size.min(self.most) / self.publishers.count()).clamp(BURST_MIN, BURST_MAX)
    }

    /// Returns the current limit on unanswered SEND bytes. It is 0 while the write-ahead log that
    /// the broker's shards share in a cluster is full.
    pub(crate) fn size(&self) -> u64 {
        if self.is_journal_full {
            0
        } else {
            self.size.max(self.disk_window).min(self.most)
        }
    }

    /// Returns the bytes that may pass the window. They stay below the limit that throttles all
    /// connections, and leave the reserve of a full journal to small messages.
    pub(crate) fn passing(&self, unanswered: u64) -> u64 {
        let room = self.most.saturating_sub(unanswered / 2);
        match self.is_journal_full {
            true => 0,
            false => room.min(PASSING_MAX),
        }
    }

    pub(crate) fn set_disk_window(&mut self, bytes: u64) {
        self.disk_window = bytes;
    }

    pub(crate) fn set_journal_full(&mut self, is_full: bool) {
        self.is_journal_full = is_full;
    }

    #[inline]
    pub(crate) fn answered(&mut self, bytes: u64) {
        if let Some(sample) = &mut self.sample {
            sample.left = sample.left.saturating_sub(bytes);
        }
    }

    /// Updates the adaptive limit on unanswered SEND bytes at the end of an event loop iteration,
    /// given the bytes of `unanswered` SENDs. It stays below the fixed `limit`, at which all
    /// connections are throttled; 0 means no fixed limit.
    pub(crate) fn end_turn(&mut self, unanswered: u64, limit: u64, now_ms: u64) {
        if let Some(sample) = self.sample.take_if(|it| it.left == 0) {
            self.resize(&sample, (now_ms - sample.began_ms).max(1));
        }
        self.most = if limit > 0 {
            limit.div_ceil(2)
        } else {
            u64::MAX
        };
        // Only a sample of a full window shows how much the storage takes.
        let was_full = unanswered >= self.size;
        if unanswered > 0 && (self.sample.as_ref()).is_none_or(|it| was_full && !it.was_full) {
            self.sample = Some(ReceiptLatencySample {
                began_ms: now_ms,
                bytes: unanswered,
                left: unanswered,
                was_full,
            });
        }
    }

    /// Adapts the limit on unanswered SEND bytes to a receipt latency sample. The limit at most
    /// doubles or halves, because object store latencies vary widely.
    fn resize(&mut self, sample: &ReceiptLatencySample, took_ms: u64) {
        let before_ms = std::mem::replace(&mut self.last_ms, took_ms);
        // When the limit on unanswered SEND bytes is at its minimum, the receipt latency has almost
        // no queueing delay. Other samples include queueing, which must be discounted if the
        // storage gets faster.
        if self.size == WINDOW_MIN {
            self.base_ms = took_ms.min(before_ms);
        } else if took_ms < self.base_ms {
            self.base_ms = took_ms.saturating_sub(DELAY_MS).max(took_ms / 2);
        }
        let target_ms = self.base_ms + DELAY_MS;
        if took_ms > target_ms {
            let fitting = self.size * target_ms / took_ms;
            self.size = fitting.max(self.size / 2).max(WINDOW_MIN);
        } else if sample.was_full {
            self.size = (sample.bytes * target_ms / took_ms).clamp(self.size, 2 * self.size);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const PIECE: u64 = 10_000;

    /// A simulated producer that keeps the window full, and a store that processes its bytes in
    /// order.
    #[derive(Default)]
    struct Flood {
        window: InFlightPublishLimiter,
        limit: u64,
        now_ms: u64,
        busy_until_us: u64,
        receipts_ms: VecDeque<u64>,
    }

    impl Flood {
        /// Runs for 40 s. Returns the MB/s of the last 10 s, and their longest wait for a receipt.
        fn run(&mut self, mb_per_second: u64, latency_ms: u64) -> (u64, u64) {
            let (mut bytes, mut longest_ms) = (0, 0);
            for step in 0..40_000 {
                if step == 30_000 {
                    (bytes, longest_ms) = (0, 0);
                }
                self.now_ms += 1;
                let (now_ms, receipts) = (self.now_ms, &mut self.receipts_ms);
                while receipts.pop_front_if(|at| *at <= now_ms).is_some() {
                    self.window.answered(PIECE);
                    bytes += PIECE;
                }
                while receipts.len() as u64 * PIECE < self.window.size() {
                    self.busy_until_us =
                        self.busy_until_us.max(now_ms * 1000) + PIECE / mb_per_second;
                    let at = self.busy_until_us / 1000 + latency_ms;
                    longest_ms = longest_ms.max(at - now_ms);
                    receipts.push_back(at);
                }
                let unanswered = receipts.len() as u64 * PIECE;
                self.window.end_turn(unanswered, self.limit, now_ms);
            }
            (bytes / 10_000_000, longest_ms)
        }
    }

    #[test]
    fn a_flood_gets_the_speed_of_a_changing_store_with_a_short_queue() {
        let mut flood = Flood::default();
        for (speed, latency_ms) in [(500, 50), (20, 50), (200, 5), (100, 600), (500, 100)] {
            let (reached, waited_ms) = flood.run(speed, latency_ms);
            assert!(reached >= speed * 9 / 10, "{reached} of {speed} MB/s");
            let is_short = waited_ms <= latency_ms + 2 * DELAY_MS;
            assert!(is_short, "{waited_ms} ms at {speed} MB/s");
        }
    }

    #[test]
    fn the_window_grows_if_it_is_answered_at_once_and_filled_in_steps() {
        for latency_ms in [100, 400] {
            let mut window = InFlightPublishLimiter::default();
            for now_ms in (0..12).map(|round| round * latency_ms) {
                let size = window.size();
                window.end_turn(PIECE, 0, now_ms);
                window.end_turn(size, 0, now_ms);
                window.answered(size);
                window.end_turn(0, 0, now_ms + latency_ms);
            }
            assert!(window.size() >= 32 << 20, "{window:?}");
        }
    }

    #[test]
    fn the_window_has_room_for_what_the_disk_needs_in_flight() {
        let mut window = InFlightPublishLimiter::default();
        window.set_disk_window(16 << 20);
        assert_eq!(window.size(), 16 << 20);
    }

    #[test]
    fn the_window_stays_below_the_limit_that_holds_everybody() {
        let mut flood = Flood {
            limit: 8 << 20,
            ..Flood::default()
        };
        flood.run(500, 50);
        assert_eq!(flood.window.size(), 4 << 20);
        let passing = [4, 8].map(|mib| flood.window.passing(mib << 20));
        assert_eq!(passing, [2 << 20, 0]);
    }

    #[test]
    fn a_full_journal_closes_the_window_but_allows_small_bursts() {
        let mut window = InFlightPublishLimiter::default();
        window.set_journal_full(true);
        assert_eq!((window.size(), window.burst()), (0, BURST_MAX));
        assert_eq!(window.passing(0), 0);
        window.set_journal_full(false);
        assert_eq!(window.size(), WINDOW_MIN);
    }
}
