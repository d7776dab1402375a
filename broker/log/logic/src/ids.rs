//! Allocates ledger ids that are unique across all shards and restarts of a broker, increasing
//! within each shard, and small.
//!
//! Clients and Pulsar's own utilities pack a ledger id and an entry id into one 64-bit value, which
//! leaves 35 bits for the ledger id (`MessageIdUtils.getOffset`). A restart must therefore not use
//! up many ids: shard `s` of `n` assigns the ids `k * n + s`, where the counter `k` continues from
//! the value in the metadata store. Counter values are reserved there before use: one batch at
//! startup, and another whenever half of the last batch is used.
//!
//! Clients outlive a broker's data, so the counter alone is not enough: at each start it also
//! catches up with the clock, which advances slowly enough to stay within those 35 bits.

use bytes::Bytes;

use vela_base::invariant::{broken, invariant};

use crate::Position;

/// Minimum number of ledger ids that a shard reserves at startup. It can open half as many ledgers
/// while waiting for the next reservation from the metadata store.
pub const RESERVED_MIN: u64 = 1 << 14;

/// The time from which ledger ids follow the clock: the start of 2024, in Unix milliseconds.
const CLOCK_START_MS: u64 = 1_704_067_200_000;
/// Milliseconds per ledger id. A broker that uses ids faster on average runs ahead of the clock.
const TICK_MS: u64 = 32;
/// The clock's highest contribution to a ledger id, reached in 2054. It keeps a wrong clock from
/// using up the 35 bits.
const TICKS_MAX: u64 = (1 << 35) - (1 << 32);
/// Number of entry ids per ledger id of non-persistent topics. Pulsar's utilities allow 28 bits.
const UNSTORED_ENTRIES: i64 = 1 << 28;

/// Returns the lowest ledger id for a broker of the cluster `name` that starts at `wall_ms`.
///
/// The time puts the ids above those of lost data, which clients may still acknowledge, and below
/// which they ignore messages. The name separates regions, because a client that fails over still
/// holds message ids of the other cluster.
pub fn floor_of_cluster(name: &str, wall_ms: u64) -> i64 {
    let ticks = (wall_ms.saturating_sub(CLOCK_START_MS) / TICK_MS).min(TICKS_MAX);
    // The multiplier spreads out similar cluster names.
    let region = crc32c::crc32c(name.as_bytes()).wrapping_mul(0x9e37_79b9) >> 3;
    // Versions up to 0.4.0 started below 2^31.
    (1 << 31) + i64::from(region) + ticks as i64
}

/// Returns the lowest ledger id for a shard that has reserved the ids up to the value `stored`,
/// given the result `clock` of [`floor_of_cluster`].
///
/// The directory may be a copy whose original has continued from the same value. So the result
/// depends on the time even while the reservation is ahead of the clock. That at most doubles its
/// lead.
pub fn floor_after(stored: &[u8], shards: u32, clock: i64) -> i64 {
    let shards = i64::from(shards.max(1));
    let end = parse_mark(stored).map_or(0, |it| i64::try_from(it).unwrap_or(i64::MAX));
    let end = end.saturating_mul(shards);
    match end.saturating_sub(clock).min(RESERVED_MIN as i64 * shards) {
        lead @ 1.. => end.saturating_add(clock % lead),
        _ => clock,
    }
}

/// The error returned when a shard has no reserved ledger id left.
#[derive(Copy, Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("no ledger id is reserved: the metadata store has not answered yet")]
pub struct LedgerIdsExhaustedError;

/// The ledger id allocator of one shard.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LedgerIdAllocator {
    shard: u64,
    shards: u64,
    /// The value of the ledger id counter when the broker started.
    first: u64,
    next: u64,
    /// Exclusive upper bound of the ledger id counter values that are reserved in the metadata
    /// store.
    end: u64,
    /// The number of ids to request in the next reservation.
    more: u64,
    /// Whether more ledger ids must be reserved: half of the last reservation is used, and none was
    /// requested since the last id was assigned.
    short: bool,
    /// The upper bound of the ledger id reservation that is being written to the metadata store, if
    /// any.
    requested: Option<u64>,
    /// The next message id for non-persistent topics, once they have a ledger id.
    unstored: Option<Position>,
}

impl LedgerIdAllocator {
    /// Creates the allocator for shard `shard` of `shards`. Also returns the value that must be
    /// written to the shard's metadata key before the first id is assigned.
    ///
    /// `stored` is the key's current value. No id below `floor` is assigned. `reserve` is the
    /// number of ids to reserve.
    pub fn begin(
        shard: u32,
        shards: u32,
        stored: Option<&[u8]>,
        floor: i64,
        reserve: u64,
    ) -> (Self, Bytes) {
        let shards = u64::from(shards.max(1));
        let stored = stored.and_then(parse_mark);
        let floor = u64::try_from(floor).unwrap_or(0).div_ceil(shards);
        let first = stored.unwrap_or(0).max(floor);
        let more = reserve.max(2);
        let ids = Self {
            shard: u64::from(shard),
            shards,
            first,
            next: first,
            end: first.saturating_add(more),
            more,
            short: false,
            requested: None,
            unstored: None,
        };
        let mark = mark(ids.end);
        (ids, mark)
    }

    /// Assigns a new ledger id, higher than any that this shard has assigned before.
    ///
    /// # Errors
    /// Returns [`LedgerIdsExhaustedError`] if the reserved ids are used up and the metadata store has not
    /// confirmed more yet.
    pub fn assign(&mut self) -> Result<i64, LedgerIdsExhaustedError> {
        invariant!(
            self.next <= self.end,
            "an id was given that is not reserved: {self:?}"
        );
        let left = self.end.saturating_sub(self.next);
        self.short |= left <= self.more / 2;
        if left == 0 {
            return Err(LedgerIdsExhaustedError);
        }
        let id = self.next.checked_mul(self.shards);
        let id = id.and_then(|id| i64::try_from(id.checked_add(self.shard)?).ok());
        let id = id.ok_or(LedgerIdsExhaustedError)?;
        self.next += 1;
        Ok(id)
    }

    /// Assigns a message id to an entry of a non-persistent topic. All such topics of the shard
    /// share one ledger id, so that short-lived ones use up no ledger ids.
    ///
    /// # Errors
    /// As [`Self::assign`].
    #[inline]
    pub fn assign_unstored(&mut self) -> Result<Position, LedgerIdsExhaustedError> {
        let id = match self.unstored.filter(|it| it.entry < UNSTORED_ENTRIES) {
            Some(id) => id,
            None => Position::new(self.assign()?, 0),
        };
        self.unstored = Some(Position::new(id.ledger, id.entry + 1));
        Ok(id)
    }

    /// Returns whether `id` was assigned since the broker last started.
    #[inline]
    pub fn is_own(&self, id: i64) -> bool {
        u64::try_from(id).is_ok_and(|id| id >= self.first.saturating_mul(self.shards))
    }

    /// Returns the value to write to the metadata store if more ids must be reserved. The caller
    /// reports the result to [`Self::reserved`].
    pub fn wanted(&mut self) -> Option<Bytes> {
        if !std::mem::take(&mut self.short) || self.requested.is_some() {
            return None;
        }
        // A shard that has used many ids is likely to need more.
        self.more = self.more.saturating_mul(2);
        let end = self.end.saturating_add(self.more);
        self.requested = Some(end);
        Some(mark(end))
    }

    /// Gives back the unused ids before a stop, so that the next start need not run ahead of the
    /// clock. [`Self::wanted`] then asks to store a reservation of nothing.
    pub fn release(&mut self) {
        if self.requested.is_none() {
            (self.end, self.more, self.short) = (self.next, 0, true);
        }
    }

    /// Records whether the metadata store has stored a ledger id reservation. After a failure, the
    /// next id assignment triggers a retry.
    pub fn reserved(&mut self, done: bool) {
        match self.requested.take() {
            Some(end) if done => self.end = end,
            Some(_) => self.more /= 2,
            None => broken!("the store answered about ledger ids unasked: {self:?}"),
        }
    }
}

fn parse_mark(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn mark(end: u64) -> Bytes {
    Bytes::from(end.to_string())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing)]
mod tests {
    use super::*;

    /// Simulates thousands of clean and unclean restarts of a broker with a few shards, opening
    /// some ledgers each time.
    #[test]
    fn ids_stay_small_unique_and_rising_over_thousands_of_starts() {
        let shards = 4;
        let mut stored = vec![None::<Bytes>; shards as usize];
        let mut highest = vec![0; shards as usize];
        let mut seen = std::collections::HashSet::new();
        // Use a floor like that of an old data directory whose ledger ids were derived from epochs.
        let floor = 300 << 24;
        for start in 0..10_000_u64 {
            for shard in 0..shards {
                let at = shard as usize;
                let (mut ids, mark) = LedgerIdAllocator::begin(
                    shard,
                    shards,
                    stored[at].as_deref(),
                    floor,
                    RESERVED_MIN,
                );
                stored[at] = Some(mark);
                let earlier = highest[at];
                for _ in 0..start % 5 {
                    let id = ids.assign().unwrap();
                    assert!(id > highest[at] && id >= floor && seen.insert(id));
                    assert!(ids.is_own(id) && !ids.is_own(earlier));
                    highest[at] = id;
                }
            }
        }
        assert!(highest.iter().all(|id| *id < 1 << 35), "{highest:?}");
    }

    #[test]
    fn more_are_reserved_before_the_last_is_given() {
        let (mut ids, mark) = LedgerIdAllocator::begin(1, 2, Some(b"100"), 0, 4);
        assert_eq!(&mark[..], b"104");
        assert_eq!((ids.assign(), ids.wanted()), (Ok(201), None));
        assert_eq!((ids.assign(), ids.wanted()), (Ok(203), None));
        assert_eq!(ids.assign(), Ok(205));
        assert_eq!(ids.wanted().unwrap(), "112");
        assert_eq!(
            (ids.assign(), ids.wanted()),
            (Ok(207), None),
            "requested already"
        );
        assert_eq!(ids.assign(), Err(LedgerIdsExhaustedError));
        ids.reserved(false);
        assert_eq!(ids.wanted().unwrap(), "112", "one was wanted meanwhile");
        ids.reserved(true);
        assert_eq!((ids.assign(), ids.wanted()), (Ok(209), None));
        let (mut next, _) = LedgerIdAllocator::begin(1, 2, Some(b"112"), 0, 4);
        assert!(next.assign().unwrap() > ids.assign().unwrap());
    }

    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn the_floor_follows_the_clock_for_thirty_years_and_no_clock_takes_it_beyond_35_bits() {
        for name in ["standalone", "east", "west"] {
            for day in 0..30 * 365 {
                let now = CLOCK_START_MS + day * DAY_MS;
                let floors = [0, 1000, DAY_MS].map(|later| floor_of_cluster(name, now + later));
                assert!(floors.is_sorted_by(|a, b| a + 30 < *b), "{floors:?}");
            }
            assert!(floor_of_cluster(name, 0) >= 1 << 31);
            assert!(floor_of_cluster(name, u64::MAX) < (1 << 35) - (1 << 30));
        }
        let [east, west] = ["east", "west"].map(|it| floor_of_cluster(it, CLOCK_START_MS));
        assert!(east.abs_diff(west) > 1 << 20);
    }

    #[test]
    fn two_starts_from_one_reservation_get_different_ids_even_if_it_is_ahead_of_the_clock() {
        let (shards, stored) = (4, b"5000000000");
        let first_id = |wall_ms| {
            let floor = floor_after(stored, shards, floor_of_cluster("standalone", wall_ms));
            let (mut ids, _) = LedgerIdAllocator::begin(1, shards, Some(stored), floor, 2);
            ids.assign().unwrap()
        };
        let ids = Vec::from_iter((0..2000).map(|it| first_id(CLOCK_START_MS + 1000 * it)));
        let skipped = 20_000_000_000..20_000_000_004 + 4 * RESERVED_MIN as i64;
        assert!(ids.iter().all(|it| skipped.contains(it)));
        assert_eq!(std::collections::BTreeSet::from_iter(&ids).len(), ids.len());
    }

    #[test]
    fn orderly_restarts_leave_the_ids_below_those_of_a_later_empty_directory() {
        for shards in [1, 8, 64] {
            let (mut stored, mut highest) = (None::<Bytes>, 0);
            for start in 0..100 {
                let clock = floor_of_cluster("standalone", CLOCK_START_MS + 10_000 * start);
                assert!(highest < clock, "{shards} shards, start {start}");
                let old = stored.as_deref();
                let floor = old.map_or(clock, |it| floor_after(it, shards, clock));
                let (mut ids, _) = LedgerIdAllocator::begin(0, shards, old, floor, RESERVED_MIN);
                for _ in 0..3 {
                    let id = ids.assign().unwrap();
                    assert!(std::mem::replace(&mut highest, id) < id);
                }
                ids.release();
                stored = ids.wanted();
                assert_eq!(ids.assign(), Err(LedgerIdsExhaustedError));
            }
        }
    }

    #[test]
    fn unstored_entries_share_a_ledger_of_their_own_until_it_is_full() {
        let (mut ids, _) = LedgerIdAllocator::begin(1, 2, Some(b"100"), 0, 4);
        assert_eq!(ids.assign_unstored(), Ok(Position::new(201, 0)));
        assert_eq!(ids.assign(), Ok(203));
        assert_eq!(ids.assign_unstored(), Ok(Position::new(201, 1)));
        ids.unstored = Some(Position::new(201, UNSTORED_ENTRIES));
        assert_eq!(ids.assign_unstored(), Ok(Position::new(205, 0)));
    }

    #[test]
    fn numbers_end_with_an_error() {
        let (mut ids, _) = LedgerIdAllocator::begin(0, 1, Some(b"9223372036854775807"), 0, 4);
        assert_eq!(ids.assign(), Ok(i64::MAX));
        assert_eq!(ids.assign(), Err(LedgerIdsExhaustedError));
    }
}
