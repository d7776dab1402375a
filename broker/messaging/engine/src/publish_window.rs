//! How many bytes of SENDs a core lets wait for their receipts, so that a flood does not delay the other connections.
//!
//! Each connection has an equal *share*. That is enough for a disk. The speed of a bucket is not known, so in a cluster
//! the connections that send much also have one *window*, which follows the time that receipts take.

use crate::time::Now;

/// Bytes that the publishing connections of a core share, if there are several: two blocks, one that is written and one that
/// fills meanwhile. With three, a small message beside a flood of 1 MiB ones waits twice as long, for a fifth more of the flood.
const SHARED_BYTES: u64 = 2 << 20;
/// The same in a cluster, where a receipt takes a tenth of a second: what 300 MB a second have under way.
const SHARED_BYTES_OF_CLUSTER: u64 = 32 << 20;
/// What the bytes in the window may add to the time of a receipt, milliseconds.
const DELAY_MS: u64 = 200;
/// The first and the smallest window.
const WINDOW_MIN: u64 = 1 << 20;
/// What a connection may send at once beside the window, bytes: its part of the window, within these bounds.
const BURST_MIN: u64 = 2 << 10;
const BURST_MAX: u64 = 32 << 10;

/// Connections of a core that have published in the running second or in the one before it.
#[derive(Default, Debug)]
struct Publishers {
    second: u32,
    now: u32,
    before: u32,
}

impl Publishers {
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

/// Times the answers to the bytes that were unanswered at one moment.
#[derive(Debug)]
struct Sample {
    began_ms: u64,
    bytes: u64,
    left: u64,
    /// The window has been full since.
    was_full: bool,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct PublishWindow {
    publishers: Publishers,
    size: u64,
    most: u64,
    sample: Option<Sample>,
    /// The time of a receipt without a queue.
    base_ms: u64,
    /// The last time. One slow receipt does not show that the store is slow.
    last_ms: u64,
    is_journal_full: bool,
    /// [`SHARED_BYTES`], or more for a disk with a long latency.
    disk_window: u64,
}

impl Default for PublishWindow {
    fn default() -> Self {
        Self {
            publishers: Publishers::default(),
            size: WINDOW_MIN,
            most: u64::MAX,
            sample: None,
            base_ms: 0,
            last_ms: 0,
            is_journal_full: false,
            disk_window: SHARED_BYTES,
        }
    }
}

impl PublishWindow {
    /// A connection publishes; `last` is the second in which it last did, 0 before its first time.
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
            false => self.disk_window / self.publishers.count(),
        }
    }

    /// A connection that sends less at once does not wait for the window.
    pub(crate) fn burst(&self) -> u64 {
        (self.size.min(self.most) / self.publishers.count()).clamp(BURST_MIN, BURST_MAX)
    }

    /// In bytes. It is closed while the journal waits for a round.
    pub(crate) fn size(&self) -> u64 {
        if self.is_journal_full {
            0
        } else {
            self.size.min(self.most)
        }
    }

    pub(crate) fn set_disk_window(&mut self, bytes: u64) {
        self.disk_window = bytes.max(SHARED_BYTES);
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

    /// Ends a turn with so many unanswered bytes. The window stays below `limit`, at which all connections wait; 0 is none.
    pub(crate) fn end_turn(&mut self, unanswered: u64, limit: u64, now_ms: u64) {
        if let Some(sample) = self.sample.take_if(|it| it.left == 0) {
            self.resize(&sample, (now_ms - sample.began_ms).max(1));
        }
        self.most = if limit > 0 {
            limit.div_ceil(2)
        } else {
            u64::MAX
        };
        if unanswered > 0 {
            let sample = self.sample.get_or_insert(Sample {
                began_ms: now_ms,
                bytes: unanswered,
                left: unanswered,
                was_full: false,
            });
            sample.was_full |= unanswered >= self.size;
        }
    }

    /// At most doubles or halves, because the times of a bucket vary much.
    fn resize(&mut self, sample: &Sample, took_ms: u64) {
        let before_ms = std::mem::replace(&mut self.last_ms, took_ms);
        // The smallest window has next to no queue. Other times have one, which must not count if the store gets faster.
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

    /// A flood that keeps the window full, and a store that takes its bytes in order.
    #[derive(Default)]
    struct Flood {
        window: PublishWindow,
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
    fn the_window_stays_below_the_limit_that_holds_everybody() {
        let mut flood = Flood {
            limit: 8 << 20,
            ..Flood::default()
        };
        flood.run(500, 50);
        assert_eq!(flood.window.size(), 4 << 20);
    }

    #[test]
    fn a_full_journal_closes_the_window_but_allows_small_bursts() {
        let mut window = PublishWindow::default();
        window.set_journal_full(true);
        assert_eq!((window.size(), window.burst()), (0, BURST_MAX));
        window.set_journal_full(false);
        assert_eq!(window.size(), WINDOW_MIN);
    }
}
