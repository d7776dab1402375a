//! Derives each message's delivery time and payload from its number. Messages with even numbers are
//! delayed, and the others are delivered immediately.

use bytes::{Buf as _, BufMut as _};

/// Size of the payload header that identifies a message, in bytes.
pub(super) const HEADER_LEN: u32 = 20;
const WEEK_MS: u64 = 7 * 86_400_000;
/// The multiplier for hashing: 2^64 divided by the golden ratio, an odd number with well-mixed
/// bits.
const MIXER: u64 = 0x9e37_79b9_7f4a_7c15;

#[derive(Debug, Clone, Copy)]
pub(super) struct DeliveryTimeSchedule {
    pub(super) run: u32,
    pub(super) due: u64,
    pub(super) waiting: u64,
    pub(super) rate: u64,
    /// The Unix time in milliseconds at which the first message falls due.
    pub(super) first_ms: u64,
    pub(super) size: usize,
}

pub(super) struct DelayedPayloadHeader {
    pub(super) run: u32,
    pub(super) number: u64,
    /// The Unix time in milliseconds at which the message is due, or 0 if it has no delay.
    pub(super) due_ms: u64,
}

impl DelayedPayloadHeader {
    pub(super) fn parse(mut payload: &[u8]) -> Option<Self> {
        Some(Self {
            run: payload.try_get_u32().ok()?,
            number: payload.try_get_u64().ok()?,
            due_ms: payload.try_get_u64().ok()?,
        })
    }
}

impl DeliveryTimeSchedule {
    pub(super) fn scheduled(&self) -> u64 {
        self.due + self.waiting
    }

    pub(super) fn messages(&self) -> u64 {
        2 * self.scheduled()
    }

    /// Returns the delivery time of the last delayed message that falls due during the benchmark,
    /// as Unix time in milliseconds.
    pub(super) fn last_ms(&self) -> u64 {
        self.time_of_rank(self.due - 1)
    }

    /// Writes the payload of message `number` into `payload`, and returns its delivery time if it
    /// is a delayed message.
    pub(super) fn write(&self, number: u64, payload: &mut Vec<u8>) -> Option<u64> {
        let due_ms = (number & 1 == 0).then(|| self.time_of_rank(self.rank(number / 2)));
        payload.clear();
        payload.put_u32(self.run);
        payload.put_u64(number);
        payload.put_u64(due_ms.unwrap_or(0));
        payload.resize(self.size, (number.wrapping_mul(MIXER) >> 56) as u8);
        due_ms
    }

    fn time_of_rank(&self, rank: u64) -> u64 {
        let pause = if rank < self.due { 0 } else { WEEK_MS };
        self.first_ms + pause + rank * 1000 / self.rate
    }

    /// Maps a scheduled message's index to its rank in delivery order, as a pseudo-random
    /// permutation. Each step is a bijection on the numbers below a power of two, and results out
    /// of range are permuted again (cycle walking).
    fn rank(&self, mut index: u64) -> u64 {
        let mask = self.scheduled().next_power_of_two() - 1;
        loop {
            for _ in 0..3 {
                index = (index + 1).wrapping_mul(MIXER) & mask;
                index ^= index >> (mask.count_ones() / 2 + 1);
            }
            if index < self.scheduled() {
                return index;
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn timetable(due: u64, waiting: u64) -> DeliveryTimeSchedule {
        DeliveryTimeSchedule {
            run: 7,
            due,
            waiting,
            rate: 1000,
            first_ms: 5000,
            size: 64,
        }
    }

    #[test]
    fn each_rank_is_given_once() {
        for scheduled in [1, 2, 3, 1024, 1025] {
            let table = timetable(1, scheduled - 1);
            let mut ranks: Vec<_> = (0..scheduled).map(|index| table.rank(index)).collect();
            ranks.sort_unstable();
            assert!(ranks.into_iter().eq(0..scheduled));
        }
    }

    #[test]
    fn due_messages_are_spread_over_the_backlog() {
        let table = timetable(1000, 99_000);
        for first in (0..100_000).step_by(10_000) {
            let due = (first..first + 10_000).filter(|&index| table.rank(index) < table.due);
            assert!((60..140).contains(&due.count()));
        }
    }
}
