//! Fair shares of a common resource pool. One owner, such as a tenant, may take most of the pool,
//! but not the reserve that the other owners need.

use std::collections::BTreeMap;

use crate::account::Owner;

/// An owner, such as a tenant, may use the part of a shared pool that is reserved for light users
/// if it would then hold at most `1 / SMALL_PARTS` of the free amount.
const SMALL_PARTS: u64 = 4;

/// Returns whether an owner, such as a tenant, that holds `held` of a shared resource may take
/// `amount` from the part reserved for light users, of which `free` remains.
///
/// This is the dynamic threshold of Choudhury and Hahne. Each owner's bound falls as the reserve
/// fills, so some of it remains for the next owner.
pub(crate) fn is_small(held: u64, amount: u64, free: u64) -> bool {
    held.saturating_add(amount) <= free.div_ceil(SMALL_PARTS)
}

/// Tracks how much of a limited resource, such as bytes or requests, each owner (usually a tenant)
/// holds.
///
/// Any owner may take from the *common* part of this pool until it is used up. The additional
/// *reserve* is only for owners that hold little.
#[derive(Debug, Clone)]
pub struct Shares<O> {
    common: u64,
    reserve: u64,
    total: u64,
    /// The amount of the shared resource that each owner, such as a tenant, holds. Owners that hold
    /// nothing are omitted.
    held: BTreeMap<O, u64>,
}

impl<O: Ord + Clone> Shares<O> {
    /// Creates an unused resource pool with a part of size `common` for any owner, and an
    /// additional `reserve` for owners that hold little.
    #[must_use]
    pub const fn new(common: u64, reserve: u64) -> Self {
        Self {
            common,
            reserve,
            total: 0,
            held: BTreeMap::new(),
        }
    }

    /// Changes the sizes of the resource pool's common part and its reserve. Owners keep what they
    /// hold, even beyond the new size.
    pub fn set_size(&mut self, common: u64, reserve: u64) {
        (self.common, self.reserve) = (common, reserve);
    }

    /// Returns whether `owner`, such as a tenant, may take `amount` more of the shared resource. An
    /// owner that holds nothing may take all that is free.
    #[must_use]
    pub fn allows(&self, owner: &O, amount: u64) -> bool {
        if self.total.saturating_add(amount) <= self.common {
            return true;
        }
        let size = self.common.saturating_add(self.reserve);
        let free = size.saturating_sub(self.total);
        match self.held_by(owner) {
            0 => amount <= free,
            held => is_small(held, amount, free),
        }
    }

    /// Takes `amount` of the shared resource for `owner`, if its fair share [allows](Self::allows)
    /// it.
    #[must_use]
    pub fn try_take(&mut self, owner: &O, amount: u64) -> bool {
        let is_allowed = self.allows(owner, amount);
        if is_allowed {
            self.take(owner, amount);
        }
        is_allowed
    }

    /// Takes `amount` of the shared resource for `owner` even beyond the limit, for example for
    /// state loaded from storage.
    pub fn take(&mut self, owner: &O, amount: u64) {
        self.total += amount;
        if let Some(held) = self.held.get_mut(owner) {
            *held += amount;
        } else if amount > 0 {
            self.held.insert(owner.clone(), amount);
        }
    }

    /// Returns `amount` of the shared resource that `owner` has taken to the pool.
    pub fn give_back(&mut self, owner: &O, amount: u64) {
        debug_assert!(amount <= self.held_by(owner), "more than was taken");
        let Some(held) = self.held.get_mut(owner) else {
            return;
        };
        let amount = amount.min(*held);
        *held -= amount;
        self.total -= amount;
        if *held == 0 {
            self.held.remove(owner);
        }
    }

    /// Returns the amount of the shared resource that `owner` holds.
    #[must_use]
    pub fn held_by(&self, owner: &O) -> u64 {
        self.held.get(owner).copied().unwrap_or(0)
    }

    /// Returns the total amount of the shared resource that is in use.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Iterates in sorted order over the owners, such as tenants, that hold any of the shared
    /// resource, with their amounts.
    pub fn iter(&self) -> impl Iterator<Item = (&O, u64)> {
        self.held.iter().map(|(owner, held)| (owner, *held))
    }
}

/// Fair [`Shares`] of a resource pool of constant size: `COMMON` for any owner, plus a quarter of
/// that as a reserve for owners that hold little.
#[derive(Debug, Clone)]
pub struct FixedShares<const COMMON: usize>(Shares<Owner>);

impl<const COMMON: usize> Default for FixedShares<COMMON> {
    fn default() -> Self {
        Self(Shares::new(COMMON as u64, COMMON as u64 / 4))
    }
}

impl<const COMMON: usize> FixedShares<COMMON> {
    /// Returns whether `owner`, such as a tenant, may take `amount` more of the shared resource.
    /// See [`Shares::allows`].
    #[must_use]
    pub fn allows(&self, owner: Owner, amount: usize) -> bool {
        self.0.allows(&owner, amount as u64)
    }

    /// Takes `amount` of the shared resource for `owner`, even beyond the limit. See
    /// [`Shares::take`].
    pub fn take(&mut self, owner: Owner, amount: usize) {
        self.0.take(&owner, amount as u64);
    }

    /// Releases `amount` of the shared resource that `owner` has taken. See [`Shares::give_back`].
    pub fn give_back(&mut self, owner: Owner, amount: usize) {
        self.0.give_back(&owner, amount as u64);
    }

    /// Returns the total amount of the shared resource that is in use.
    #[must_use]
    pub fn total(&self) -> usize {
        usize::try_from(self.0.total()).unwrap_or(usize::MAX)
    }
}

/// Returns whether a connection whose inbound frames retain `owner_bytes` must stop reading because
/// it exceeds its fair share of memory. From 75 % of the limit (`crowded`, see
/// [`MemoryLimiter::is_crowded`](crate::MemoryLimiter::is_crowded)), no connection may retain more
/// than `limit` / `owners`, where `owners` is the number of connections that retain any memory.
///
/// Check again whenever the connection releases bytes and whenever the memory limiter reports a
/// state change, because other connections may keep usage that high for a long time.
#[must_use]
pub fn over_share(owner_bytes: u64, owners: usize, limit: i64, crowded: bool) -> bool {
    let Ok(limit) = u64::try_from(limit) else {
        return false;
    };
    crowded && limit > 0 && u128::from(owner_bytes) * (owners.max(1) as u128) > u128::from(limit)
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn a_share_counts_only_while_memory_is_crowded() {
        assert!(!over_share(1_000, 1, 100, false));
        assert!(!over_share(25, 4, 100, true));
        assert!(over_share(26, 4, 100, true));
        assert!(!over_share(1_000, 4, 0, true) && !over_share(1_000, 4, -1, true));
        assert!(over_share(101, 0, 100, true));
        assert!(over_share(u64::MAX, usize::MAX, i64::MAX, true));
        assert!(!over_share(0, 4, 100, true));
    }

    fn fill(pool: &mut Shares<u32>, owner: u32) -> u64 {
        while pool.try_take(&owner, 1) {}
        pool.held_by(&owner)
    }

    #[test]
    fn each_greedy_owner_leaves_room_for_the_next() {
        let mut pool = Shares::new(1000, 250);
        let taken: Vec<u64> = (0..4).map(|owner| fill(&mut pool, owner)).collect();
        assert_eq!(taken, [1000, 50, 40, 32]);
    }

    #[test]
    fn many_owners_stay_within_the_size_and_leave_no_trace() {
        let mut pool = Shares::new(100, 20);
        let taken: Vec<u64> = (0..50).map(|owner| fill(&mut pool, owner)).collect();
        assert_eq!(pool.total(), 120);
        for (owner, amount) in (0..).zip(taken) {
            pool.give_back(&owner, amount);
        }
        assert_eq!((pool.total(), pool.iter().count()), (0, 0));
    }
}
