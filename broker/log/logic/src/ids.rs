//! Ledger ids: unique among all shards and starts of a broker, rising in each shard, and small.
//!
//! Clients and Pulsar's own utilities pack a ledger id and an entry id into one 64-bit value, which leaves the ledger
//! id 35 bits (`MessageIdUtils.getOffset`). So a start must not use up many ids: shard `s` of `n` assigns the ids `k *
//! n + s`, and `k` continues from the value in the metadata store. Numbers are reserved there before they are assigned:
//! some at the start, and more as soon as half of them are used.

use bytes::Bytes;

use vela_base::invariant::{broken, invariant};

/// Numbers that a start reserves at least. A shard can open half as many ledgers while it waits for the metadata store.
pub const RESERVED_MIN: u64 = 1 << 14;

/// The lowest ledger id of a cluster, below 2^31. A client that fails over still has the message ids of another cluster, and
/// those must not name entries here. The default name keeps its small ids, since the clusters of a pair have different names.
/// The time of the start tells a rebuilt cluster from its predecessor.
pub fn floor_of_cluster(name: &str, wall_ms: u64) -> i64 {
    match name {
        "standalone" => 0,
        // The factor spreads similar names. The first term is beyond what the default name begins with.
        _ => {
            (1 << 30)
                + i64::from(crc32c::crc32c(name.as_bytes()).wrapping_mul(0x9e37_79b9) >> 3)
                + (wall_ms % (1 << 28)) as i64
        }
    }
}

/// No id is reserved.
#[derive(Copy, Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("no ledger id is reserved: the metadata store has not answered yet")]
pub struct NoneReserved;

/// The ledger ids of one shard.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LedgerIds {
    shard: u64,
    shards: u64,
    /// The first number of this start.
    first: u64,
    next: u64,
    /// Numbers below this one are reserved.
    end: u64,
    /// The size of the next reservation.
    more: u64,
    /// Half of the last reservation is used, and no more was requested since the last id was assigned.
    short: bool,
    /// A reservation of the numbers below this one is in progress.
    requested: Option<u64>,
}

impl LedgerIds {
    /// The ids of shard `shard` of `shards` from this start on, and what the store must hold under the shard's key before
    /// the first is assigned.
    ///
    /// `stored` is the key's current value. No id below `floor` is assigned. `reserve` numbers are reserved.
    pub fn begin(
        shard: u32,
        shards: u32,
        stored: Option<&[u8]>,
        floor: i64,
        reserve: u64,
    ) -> (Self, Bytes) {
        let shards = u64::from(shards.max(1));
        let stored = stored.and_then(|text| std::str::from_utf8(text).ok()?.parse::<u64>().ok());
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
        };
        let mark = mark(ids.end);
        (ids, mark)
    }

    /// Assigns a new id, above all that this shard has assigned before.
    ///
    /// # Errors
    /// [`NoneReserved`] until the store has answered.
    pub fn assign(&mut self) -> Result<i64, NoneReserved> {
        invariant!(
            self.next <= self.end,
            "an id was given that is not reserved: {self:?}"
        );
        let left = self.end.saturating_sub(self.next);
        self.short |= left <= self.more / 2;
        if left == 0 {
            return Err(NoneReserved);
        }
        let id = self.next.checked_mul(self.shards);
        let id = id.and_then(|id| i64::try_from(id.checked_add(self.shard)?).ok());
        let id = id.ok_or(NoneReserved)?;
        self.next += 1;
        Ok(id)
    }

    /// Whether this start has assigned the id.
    #[inline]
    pub fn is_own(&self, id: i64) -> bool {
        u64::try_from(id).is_ok_and(|id| id / self.shards >= self.first)
    }

    /// The value to store if more ids are needed. The caller reports the outcome to [`Self::reserved`].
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

    /// Notes the outcome of a reservation. After a failure, the next request for an id repeats it.
    pub fn reserved(&mut self, done: bool) {
        match self.requested.take() {
            Some(end) if done => self.end = end,
            Some(_) => self.more /= 2,
            None => broken!("the store answered about ledger ids unasked: {self:?}"),
        }
    }
}

fn mark(end: u64) -> Bytes {
    Bytes::from(end.to_string())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing)]
mod tests {
    use super::*;

    /// Thousands of starts of a broker with a few shards, killed or not, each of which opens some ledgers.
    #[test]
    fn ids_stay_small_unique_and_rising_over_thousands_of_starts() {
        let shards = 4;
        let mut stored = vec![None::<Bytes>; shards as usize];
        let mut highest = vec![0; shards as usize];
        let mut seen = std::collections::HashSet::new();
        // As in a data directory whose ids were once derived from epochs.
        let floor = 300 << 24;
        for start in 0..10_000_u64 {
            for shard in 0..shards {
                let at = shard as usize;
                let (mut ids, mark) =
                    LedgerIds::begin(shard, shards, stored[at].as_deref(), floor, RESERVED_MIN);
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
        let (mut ids, mark) = LedgerIds::begin(1, 2, Some(b"100"), 0, 4);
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
        assert_eq!(ids.assign(), Err(NoneReserved));
        ids.reserved(false);
        assert_eq!(ids.wanted().unwrap(), "112", "one was wanted meanwhile");
        ids.reserved(true);
        assert_eq!((ids.assign(), ids.wanted()), (Ok(209), None));
        let (mut next, _) = LedgerIds::begin(1, 2, Some(b"112"), 0, 4);
        assert!(next.assign().unwrap() > ids.assign().unwrap());
    }

    #[test]
    fn numbers_end_with_an_error() {
        let (mut ids, _) = LedgerIds::begin(0, 1, Some(b"9223372036854775807"), 0, 4);
        assert_eq!(ids.assign(), Ok(i64::MAX));
        assert_eq!(ids.assign(), Err(NoneReserved));
    }
}
