//! Decides when a broker's write rate is too high for the low-latency journal store (such as
//! PostgreSQL), and how long the broker writes to the bucket before it returns to that store.

/// The burst by which a broker may exceed the write rate limit of the low-latency journal store, in
/// seconds of writing at that limit.
const BURST_SECONDS: u64 = 10;
/// The initial backoff before a broker returns from the bucket to the low-latency journal store is
/// the maximum backoff divided by this number.
const FIRST_WAIT_PART: u64 = 30;

/// A leaky-bucket rate meter for the bytes of log blocks that are written to the journal.
#[derive(Default)]
pub(super) struct JournalRateMeter {
    at_ms: u64,
    total: u64,
    level: u64,
    /// Set when the leaky bucket overflows, and cleared when it is half empty again.
    is_exceeded: bool,
}

impl JournalRateMeter {
    /// Updates the meter and returns whether `rate` is exceeded. `total` is the cumulative number
    /// of bytes. A `rate` of 0 means no limit.
    pub(super) fn exceeds(&mut self, now_ms: u64, total: u64, rate: u64) -> bool {
        let (burst, leaked) = (
            rate.saturating_mul(BURST_SECONDS),
            rate.saturating_mul(now_ms - self.at_ms) / 1000,
        );
        let level = (self.level + (total - self.total)).saturating_sub(leaked);
        *self = Self {
            at_ms: now_ms,
            total,
            level: level.min(burst),
            is_exceeded: rate > 0 && level > burst >> u8::from(self.is_exceeded),
        };
        self.is_exceeded
    }
}

/// Returns how long test writes must succeed before a broker returns from the bucket to the
/// low-latency journal store. The backoff doubles whenever the broker used that store only briefly.
pub(super) fn next_wait_ms(last_ms: u64, stayed_ms: u64, longest_ms: u64) -> u64 {
    let doubled = if stayed_ms < longest_ms / 2 {
        2 * last_ms
    } else {
        0
    };
    doubled.clamp(longest_ms / FIRST_WAIT_PART, longest_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds within one minute in which a limit of 8 bytes per second is exceeded.
    fn exceeded(bytes: impl Fn(u64) -> u64) -> Vec<u64> {
        let (mut meter, mut total) = (JournalRateMeter::default(), 0);
        let seconds = (1..=60).filter(|second| {
            total += bytes(*second);
            meter.exceeds(1000 * second, total, 8)
        });
        seconds.collect()
    }

    #[test]
    fn bursts_pass_and_a_lasting_excess_does_not() {
        assert_eq!(
            exceeded(|second| if second % 20 == 0 { 80 } else { 4 }),
            [0; 0]
        );
        assert_eq!(
            exceeded(|second| if second <= 30 { 16 } else { 0 }),
            Vec::from_iter(11..35)
        );
    }

    #[test]
    fn the_wait_grows_only_while_the_trouble_recurs() {
        let mut last = 0;
        let waits = [9, 9, 9, 9, 9, 9, 9, 60_000].map(|stayed| {
            last = next_wait_ms(last, stayed, 30_000);
            last / 1000
        });
        assert_eq!(waits, [1, 2, 4, 8, 16, 30, 30, 1]);
    }
}
