//! How many bytes a core may have on their way to its disk.
//!
//! A volume across a network takes milliseconds for any write, and many at once. A local disk answers quickly, and what is
//! under way beyond two blocks only queues. So the window is what the disk takes in a few times its latency.

use vela_log::shard::WRITE_WINDOW_MAX;

use crate::Writes;

/// Latencies that the window lasts. A commit takes up to two, since it waits for the writes that overlap its own.
const LATENCIES: u64 = 4;
/// The rate is measured over at least so many microseconds.
const PERIOD_US: u64 = 50_000;

/// See the module.
#[derive(Debug, Default)]
pub struct WriteWindow {
    /// The time of a write without a queue; 0 before the first.
    latency_us: u64,
    since_us: u64,
    written: u64,
    /// The best of the last periods.
    bytes_per_ms: u64,
}

impl WriteWindow {
    /// Notes the writes of a shard.
    pub fn record(&mut self, writes: &Writes) {
        self.written += writes.bytes;
        self.latency_us = match writes.fastest_us {
            None => self.latency_us,
            Some(us) if us < self.latency_us || self.latency_us == 0 => us,
            // The time of long blocks has the window's own queue in it.
            Some(us) if writes.long == 0 && self.bytes() < 1 << 20 => {
                us.min(self.latency_us * 17 / 16 + 1)
            }
            Some(_) => self.latency_us,
        };
    }

    /// The window in bytes, after the writes of all shards until now.
    pub fn at(&mut self, now_us: u64) -> usize {
        if now_us >= self.since_us + PERIOD_US {
            let took_us = now_us - std::mem::replace(&mut self.since_us, now_us);
            let rate = std::mem::take(&mut self.written) * 1000 / took_us;
            self.bytes_per_ms = rate.max(self.bytes_per_ms * 7 / 8);
        }
        self.bytes()
    }

    fn bytes(&self) -> usize {
        WRITE_WINDOW_MAX.min((LATENCIES * self.bytes_per_ms * self.latency_us / 1000) as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The MB/s of a flood after a second, and its window in MiB.
    fn flood(latency_us: u64, mb_per_second: u64) -> (u64, u64) {
        let (mut window, mut size, mut rate) = (WriteWindow::default(), 4096, 0);
        for period in 1..20 {
            let took_us = latency_us.max(size / mb_per_second);
            rate = size / took_us.max(2 * latency_us);
            window.record(&Writes {
                bytes: rate * PERIOD_US,
                long: 1,
                fastest_us: Some(took_us),
                ..Writes::default()
            });
            size = window.at(period * PERIOD_US).max(2 << 20) as u64;
        }
        (rate, size >> 20)
    }

    #[test]
    fn the_window_grows_for_latency_and_not_for_a_queue() {
        assert_eq!(flood(5000, 500), (500, 9));
        assert_eq!(flood(300, 400), (400, 2));
        assert_eq!(flood(2000, 125), (125, 2));
        assert_eq!(flood(50_000, 5000).1, 16);
    }
}
