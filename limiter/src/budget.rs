//! Admission control for the memory of partially received frames, and the check whether a
//! connection exceeds its fair share.

mod queue;

use std::collections::BTreeMap;

use self::queue::FairQueue;
use crate::Owner;

/// The result of a request for memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Admission {
    /// The bytes are reserved.
    Granted,
    /// The request is queued. [`Budget::next_granted`] returns the requesting connection once the
    /// memory is granted.
    Waits,
}

/// Who asks for memory. Requesters take turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Requester {
    /// The tenant of the connection.
    pub tenant: Owner,
    /// Whether the connection has completed an earlier frame that needed a reservation. Such
    /// connections do not wait behind those that never complete one.
    pub is_proven: bool,
}

impl From<Owner> for Requester {
    fn from(tenant: Owner) -> Self {
        let is_proven = false;
        Self { tenant, is_proven }
    }
}

#[derive(Clone, Copy, Debug)]
struct MemoryBudgetReservation {
    granted: u64,
    wanted: u64,
    /// Whether the connection holds, or waits for, memory for only the first part of a frame.
    is_partial: bool,
    requester: Requester,
    /// The number of the frame in the order of first requests.
    arrival: u64,
}

/// A byte limit shared by several owners (the connections of one broker thread), each of which
/// reserves memory for a frame whose size it has read but whose bytes are still arriving.
///
/// * A requester's oldest and newest request are served alternately, whatever their size. So none
///   starves, and a new frame does not wait for all the frames that began earlier and fell silent.
/// * An owner that has a reservation and needs more goes before owners without one, because it
///   finishes sooner.
/// * Requesters are served round-robin, so a tenant with many slow connections delays another tenant's
///   request by only a few of its own.
/// * Reservations for the first part of a frame take at most about half of the limit, which leaves
///   memory for completing frames.
/// * A request that exceeds the whole limit is served alone.
/// * If every owner that holds memory waits for more, none could ever release any. One of them is
///   then allowed past the limit until it releases. So the total exceeds the limit by at most one
///   owner's reservation.
///
/// Each owner has at most one reservation.
#[derive(Debug)]
pub struct Budget<O> {
    limit: u64,
    used: u64,
    /// The part of `used` held by connections that have reserved memory for only the first part of
    /// a frame.
    partial: u64,
    accounts: BTreeMap<O, MemoryBudgetReservation>,
    /// Connections that have a memory reservation and wait for more.
    growing: FairQueue<O>,
    /// Waiting connections that have no memory reservation yet.
    fresh: FairQueue<O>,
    /// The one connection that may exceed the byte limit until it releases its reservation, to
    /// break a deadlock in which all holders of memory wait for more.
    favourite: Option<O>,
    /// The number of frames that have asked for memory.
    arrivals: u64,
}

impl<O: Copy + Ord> Budget<O> {
    /// Creates an unused budget of `limit` bytes.
    #[must_use]
    pub fn new(limit: u64) -> Self {
        Self {
            limit,
            used: 0,
            partial: 0,
            accounts: BTreeMap::new(),
            growing: FairQueue::default(),
            fresh: FairQueue::default(),
            favourite: None,
            arrivals: 0,
        }
    }

    /// Reserves `bytes` for the connection `owner`. If `owner` already has a reservation, this is
    /// the same as [`grow`](Self::grow).
    pub fn admit(&mut self, owner: O, bytes: u64) -> Admission {
        self.grow(owner, bytes)
    }

    /// Reserves `more` bytes in addition to what the connection `owner` holds or waits for.
    pub fn grow(&mut self, owner: O, more: u64) -> Admission {
        self.grow_for(Owner::BROKER, owner, more)
    }

    /// Reserves `more` bytes like [`grow`](Self::grow), for a connection (`owner`) that belongs to
    /// `requester`. The first request of a reservation decides its requester.
    pub fn grow_for(&mut self, requester: impl Into<Requester>, owner: O, more: u64) -> Admission {
        self.request(requester.into(), owner, more, false)
    }

    /// Reserves memory for the first part of a frame. The connection `owner` later reserves the
    /// rest with [`grow_for`](Self::grow_for).
    pub fn begin_for(
        &mut self,
        requester: impl Into<Requester>,
        owner: O,
        bytes: u64,
    ) -> Admission {
        self.request(requester.into(), owner, bytes, true)
    }

    fn request(
        &mut self,
        requester: Requester,
        owner: O,
        more: u64,
        is_partial: bool,
    ) -> Admission {
        if more == 0 {
            return match self.accounts.get(&owner) {
                Some(account) if account.wanted > 0 => Admission::Waits,
                _ => Admission::Granted,
            };
        }
        let account = self.accounts.entry(owner).or_insert_with(|| {
            self.arrivals += 1;
            MemoryBudgetReservation {
                granted: 0,
                wanted: 0,
                is_partial,
                requester,
                arrival: self.arrivals,
            }
        });
        let waits = account.wanted > 0;
        if account.granted == 0 {
            account.is_partial = is_partial;
        }
        account.wanted = account.wanted.saturating_add(more);
        if waits {
            return Admission::Waits;
        }
        let queue = match account.granted {
            0 => &mut self.fresh,
            _ => &mut self.growing,
        };
        queue.insert(account.requester, account.arrival, owner);
        // Grant the request immediately only if it is next in the queue.
        if self.next_in_turn() == Some(owner) {
            self.grant(owner);
            return Admission::Granted;
        }
        Admission::Waits
    }

    /// Releases all memory that the connection `owner` holds and cancels its waiting request, when
    /// its frame is complete or it is closed. Returns the bytes released. The caller must then call
    /// [`next_granted`](Self::next_granted) until it returns `None`.
    pub fn release(&mut self, owner: O) -> u64 {
        let Some(account) = self.accounts.remove(&owner) else {
            return 0;
        };
        self.used = self.used.saturating_sub(account.granted);
        if account.is_partial {
            self.partial = self.partial.saturating_sub(account.granted);
        }
        if self.favourite == Some(owner) {
            self.favourite = None;
        }
        if account.wanted > 0 {
            self.growing.remove(account.requester, account.arrival);
            self.fresh.remove(account.requester, account.arrival);
        }
        account.granted
    }

    /// Grants the next waiting request for memory, if possible, and returns the connection that
    /// made it. Call this until it returns `None` after a release or a change of the limit.
    pub fn next_granted(&mut self) -> Option<O> {
        let owner = self.next_in_turn()?;
        self.grant(owner);
        Some(owner)
    }

    /// Changes the limit, keeping existing reservations. The caller must then call
    /// [`next_granted`](Self::next_granted) until it returns `None`.
    pub fn set_limit(&mut self, bytes: u64) {
        self.limit = bytes;
    }

    /// Returns the limit in bytes.
    #[must_use]
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Returns the total bytes currently reserved.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.used
    }

    /// Returns the bytes reserved for the connection `owner`.
    #[must_use]
    pub fn held_by(&self, owner: O) -> u64 {
        self.accounts
            .get(&owner)
            .map_or(0, |account| account.granted)
    }

    /// Returns whether the connection `owner` holds or waits for any memory.
    #[must_use]
    pub fn knows(&self, owner: O) -> bool {
        self.accounts.contains_key(&owner)
    }

    /// Returns the number of connections that wait for memory.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.growing.len() + self.fresh.len()
    }

    /// Returns the number of `tenant`'s connections that wait for memory.
    #[must_use]
    pub fn waiting_of(&self, tenant: Owner) -> usize {
        let requesters = [false, true].map(|is_proven| Requester { tenant, is_proven });
        let count = |it: &Requester| self.growing.count(*it) + self.fresh.count(*it);
        requesters.iter().map(count).sum()
    }

    /// Returns the connection whose request for memory is served next. Connections that extend an
    /// existing reservation go first. But if the first of these belongs to a requester with several
    /// such requests, a requester with none may start a new frame before it.
    fn first_waiting(&self) -> Option<O> {
        let Some((requester, grower)) = self.growing.heads().next() else {
            let (_, first) = self.fresh.heads().next()?;
            let is_partial = self.accounts.get(&first).is_some_and(|it| it.is_partial);
            return (!is_partial || self.partial <= self.limit / 2).then_some(first);
        };
        let other = self.fresh.heads().find(|it| self.growing.count(it.0) == 0);
        let passing = other.filter(|_| self.growing.count(requester) > 1);
        Some(passing.map_or(grower, |it| it.1))
    }

    /// Returns the next waiting connection to serve, if its request for memory can be granted now.
    fn next_in_turn(&self) -> Option<O> {
        let first = self.first_waiting()?;
        if self.fits(first) {
            return Some(first);
        }
        let holders = self.accounts.len().saturating_sub(self.fresh.len());
        // Deadlock: every connection that holds memory waits for more. If there are no holders, the
        // request of `first` exceeds the whole limit.
        let stuck = holders == self.growing.len();
        stuck.then(|| self.favourite.unwrap_or(first))
    }

    fn fits(&self, owner: O) -> bool {
        let wanted = self
            .accounts
            .get(&owner)
            .map_or(0, |account| account.wanted);
        self.used.saturating_add(wanted) <= self.limit
    }

    /// Grants the pending memory request of the connection `owner`, which must be next in the
    /// queue.
    fn grant(&mut self, owner: O) {
        if !self.fits(owner) {
            self.favourite = Some(owner);
        }
        let Some(account) = self.accounts.get_mut(&owner) else {
            return;
        };
        let queue = if account.granted > 0 {
            &mut self.growing
        } else {
            &mut self.fresh
        };
        queue.serve(account.requester, account.arrival);
        if account.is_partial && account.granted == 0 {
            self.partial = self.partial.saturating_add(account.wanted);
        } else if std::mem::take(&mut account.is_partial) {
            self.partial = self.partial.saturating_sub(account.granted);
        }
        self.used = self.used.saturating_add(account.wanted);
        account.granted = account.granted.saturating_add(account.wanted);
        account.wanted = 0;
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
#[path = "budget_tests.rs"]
mod tests;
