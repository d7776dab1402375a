//! Admission of incomplete frames to a limited amount of memory, and the test for a connection that exceeds its fair share.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::Owner;

/// The answer to a request for memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Admission {
    /// The bytes are reserved.
    Granted,
    /// The owner waits; [`Budget::next_granted`] names it when its turn has come.
    Waits,
}

#[derive(Clone, Copy, Debug, Default)]
struct Account {
    granted: u64,
    wanted: u64,
    /// It holds or waits for only the first part of a frame.
    is_partial: bool,
}

/// Waiting owners with their tenants. The tenants take turns, and the requests of one tenant keep their order.
#[derive(Debug)]
struct Queue<O>(VecDeque<(O, Owner)>);

impl<O: Copy + Ord> Queue<O> {
    /// A tenant's n-th request goes before the first request that is later than the n-th of its own tenant.
    fn insert(&mut self, owner: O, tenant: Owner) {
        let own = self.count(tenant);
        let mut seen = BTreeMap::<Owner, usize>::new();
        let is_later = |(_, other): &(O, Owner)| {
            let count = seen.entry(*other).or_default();
            *count += 1;
            *count > own + 1
        };
        let first_later = self.0.iter().position(is_later).unwrap_or(self.0.len());
        let after_own = self
            .0
            .iter()
            .rposition(|it| it.1 == tenant)
            .map_or(0, |at| at + 1);
        self.0.insert(first_later.max(after_own), (owner, tenant));
    }

    fn count(&self, tenant: Owner) -> usize {
        self.0.iter().filter(|it| it.1 == tenant).count()
    }

    fn remove(&mut self, owner: O) {
        self.0.retain(|it| it.0 != owner);
    }
}

/// A byte limit shared by owners (connections of one core), each of which reserves the whole frame it announced.
///
/// * The requests of a tenant are served in their order. A small one does not overtake a large one, so none starves.
/// * An owner that has a reservation and needs more goes before those that have none: it ends sooner.
/// * Tenants take turns, so a tenant with many slow connections delays another's request by only a few of its own.
/// * First parts take about half of the limit at most, which leaves room for frames to be completed.
/// * What is larger than the whole limit is served alone.
/// * When everyone who holds memory waits for more, one of them gets it, and the same one until it releases: nobody
///   else could ever release any. So the sum passes the limit by no more than one owner's reservation.
///
/// At most one entry for each owner.
#[derive(Debug)]
pub struct Budget<O> {
    limit: u64,
    used: u64,
    /// The part of `used` that is held by owners with only a first part.
    partial: u64,
    accounts: BTreeMap<O, Account>,
    /// Owners with a reservation that wait for more.
    growing: Queue<O>,
    /// Owners without one.
    fresh: Queue<O>,
    /// Who was last let past the limit, until it releases.
    favourite: Option<O>,
}

impl<O: Copy + Ord> Budget<O> {
    /// Nobody holds any of `limit` bytes.
    #[must_use]
    pub fn new(limit: u64) -> Self {
        Self {
            limit,
            used: 0,
            partial: 0,
            accounts: BTreeMap::new(),
            growing: Queue(VecDeque::new()),
            fresh: Queue(VecDeque::new()),
            favourite: None,
        }
    }

    /// Reserves `bytes` for `owner`, who has none yet; for one that has, the same as [`grow`](Self::grow).
    pub fn admit(&mut self, owner: O, bytes: u64) -> Admission {
        self.grow(owner, bytes)
    }

    /// Reserves `more` bytes on top of what `owner` has or waits for.
    pub fn grow(&mut self, owner: O, more: u64) -> Admission {
        self.grow_for(Owner::BROKER, owner, more)
    }

    /// [`grow`](Self::grow) for an owner that belongs to `tenant`.
    pub fn grow_for(&mut self, tenant: Owner, owner: O, more: u64) -> Admission {
        self.request(tenant, owner, more, false)
    }

    /// Reserves the first part of a frame, whose owner will [grow](Self::grow_for) by the rest.
    pub fn begin_for(&mut self, tenant: Owner, owner: O, bytes: u64) -> Admission {
        self.request(tenant, owner, bytes, true)
    }

    fn request(&mut self, tenant: Owner, owner: O, more: u64, is_partial: bool) -> Admission {
        if more == 0 {
            return match self.accounts.get(&owner) {
                Some(account) if account.wanted > 0 => Admission::Waits,
                _ => Admission::Granted,
            };
        }
        let account = self.accounts.entry(owner).or_default();
        let waits = account.wanted > 0;
        if account.granted == 0 {
            account.is_partial = is_partial;
        }
        account.wanted = account.wanted.saturating_add(more);
        if waits {
            return Admission::Waits;
        }
        if account.granted > 0 {
            self.growing.insert(owner, tenant);
        } else {
            self.fresh.insert(owner, tenant);
        }
        // Served at once only if it is the next in its turn.
        if self.next_in_turn() == Some(owner) {
            self.grant(owner);
            return Admission::Granted;
        }
        Admission::Waits
    }

    /// Gives back everything `owner` holds and takes it out of the queue: its frame is complete, or it is closed.
    /// Bytes given back. The caller then asks [`next_granted`](Self::next_granted) until it names nobody.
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
            self.growing.remove(owner);
            self.fresh.remove(owner);
        }
        account.granted
    }

    /// The next owner whose request is granted by this call. To be asked until `None` after a release or a change
    /// of the limit.
    pub fn next_granted(&mut self) -> Option<O> {
        let owner = self.next_in_turn()?;
        self.grant(owner);
        Some(owner)
    }

    /// Changes the limit. Reservations stand; the caller asks [`next_granted`](Self::next_granted) until `None`.
    pub fn set_limit(&mut self, bytes: u64) {
        self.limit = bytes;
    }

    /// Bytes that may be reserved.
    #[must_use]
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Bytes reserved now.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.used
    }

    /// Bytes reserved for `owner`.
    #[must_use]
    pub fn held_by(&self, owner: O) -> u64 {
        self.accounts
            .get(&owner)
            .map_or(0, |account| account.granted)
    }

    /// Whether `owner` holds or waits for anything.
    #[must_use]
    pub fn knows(&self, owner: O) -> bool {
        self.accounts.contains_key(&owner)
    }

    /// How many owners wait.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.growing.0.len() + self.fresh.0.len()
    }

    /// How many owners of this tenant wait.
    #[must_use]
    pub fn waiting_of(&self, tenant: Owner) -> usize {
        self.growing.count(tenant) + self.fresh.count(tenant)
    }

    /// A growing owner goes first. If its tenant has more of them, a tenant with none may begin one frame before it.
    fn first_waiting(&self) -> Option<O> {
        let Some(&(grower, tenant)) = self.growing.0.front() else {
            let (first, _) = *self.fresh.0.front()?;
            let is_partial = self.accounts.get(&first).is_some_and(|it| it.is_partial);
            return (!is_partial || self.partial <= self.limit / 2).then_some(first);
        };
        let growing = BTreeSet::from_iter(self.growing.0.iter().map(|it| it.1));
        let other = self.fresh.0.iter().find(|it| !growing.contains(&it.1));
        let passing = other.filter(|_| self.growing.count(tenant) > 1);
        Some(passing.map_or(grower, |it| it.0))
    }

    /// Who is to be served next, if that is possible now.
    fn next_in_turn(&self) -> Option<O> {
        let first = self.first_waiting()?;
        if self.fits(first) {
            return Some(first);
        }
        let holders = self.accounts.len().saturating_sub(self.fresh.0.len());
        // Nobody is left who could end without getting more. (No holder: `first` is larger than the limit.)
        let stuck = holders == self.growing.0.len();
        stuck.then(|| self.favourite.unwrap_or(first))
    }

    fn fits(&self, owner: O) -> bool {
        let wanted = self
            .accounts
            .get(&owner)
            .map_or(0, |account| account.wanted);
        self.used.saturating_add(wanted) <= self.limit
    }

    /// Grants what `owner`, who is next in turn, waits for.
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
        // At the front, but for a favourite.
        queue.remove(owner);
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

/// Whether a connection that retains `owner_bytes` has to stop reading, because from 75 % of the limit on
/// (`crowded`, see [`MemoryLimiter::is_crowded`](crate::MemoryLimiter::is_crowded)) nobody may retain more than
/// `limit` / `owners`, `owners` being the connections that retain any.
///
/// To be asked again whenever bytes of the connection are released and whenever the core is notified: what others
/// do may keep memory crowded for long.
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
