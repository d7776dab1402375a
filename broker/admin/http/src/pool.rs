//! The HTTP server's shared pools of permits or bytes. Each owner (a tenant or role) waits in its
//! own queue, and cannot take the capacity reserved for other owners.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use vela_control::ControlPlaneError;
use vela_control::host::AdminMemoryReservation;
use vela_limiter::{Account, Charge, Kind, Owner, Shares};

/// The size of an HTTP memory pool is the broker's working memory size divided by this number, plus
/// a quarter reserved for tenants or roles that use little.
const MEMORY_DIVISOR: u64 = 8;
/// Maximum size of a memory pool, in bytes.
const MEMORY_MAX: u64 = 256 << 20;
/// Seconds that a request waits for space in an HTTP memory pool. After that, the request continues
/// if the broker's overall memory limit allows, and otherwise gets 503.
const PATIENCE_SECONDS: u64 = 5;
/// A request that needs at most this many bytes never waits for memory and is never rejected. The
/// connection limit bounds the total.
const SMALL_BYTES: u64 = 16 << 10;
/// Bytes that an HTTP memory pool grants even when the broker is at its memory limit, so that
/// diagnoses and deletions keep working.
const FLOOR_BYTES: u64 = 2 << 20;

/// The wait queue of one tenant or role. The task that holds the mutex is at the head of the queue.
type TenantOrRoleWaitQueue = tokio::sync::Mutex<()>;

/// A handle to a pool of permits that is shared fairly between owners (tenants or roles).
#[derive(Clone)]
pub(super) struct FairPermitPool(Arc<FairPermitPoolInner>);

struct FairPermitPoolInner {
    common: u64,
    state: Mutex<PermitPoolState>,
    released: Notify,
}

struct PermitPoolState {
    shares: Shares<Owner>,
    queues: BTreeMap<Owner, Weak<TenantOrRoleWaitQueue>>,
}

/// Permits taken from a pool, which are returned when this value is dropped.
pub(super) struct FairPoolPermit {
    pool: FairPermitPool,
    owner: Owner,
    amount: u64,
}

impl FairPermitPool {
    /// Creates a pool with `common` permits for any owner (tenant or role), plus a quarter reserved
    /// for owners that hold few permits.
    pub(super) fn new(common: u64) -> Self {
        Self::of(common, common.div_ceil(4))
    }

    /// Creates a pool with `total` permits, of which an eighth is reserved for owners (tenants or
    /// roles) that hold few permits.
    pub(super) fn within(total: u64) -> Self {
        Self::of(total - total / 8, total / 8)
    }

    fn of(common: u64, reserve: u64) -> Self {
        let (shares, queues) = (Shares::new(common, reserve), BTreeMap::new());
        Self(Arc::new(FairPermitPoolInner {
            common,
            state: Mutex::new(PermitPoolState { shares, queues }),
            released: Notify::new(),
        }))
    }

    fn state(&self) -> MutexGuard<'_, PermitPoolState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn empty(&self, owner: Owner) -> FairPoolPermit {
        FairPoolPermit {
            pool: self.clone(),
            owner,
            amount: 0,
        }
    }

    /// Takes a permit if `owner` (a tenant or role) can get one without waiting.
    pub(super) fn try_take(&self, owner: Owner) -> Option<FairPoolPermit> {
        let mut permit = self.empty(owner);
        permit.try_grow_to(1).then_some(permit)
    }

    /// Waits for a permit.
    pub(super) async fn take(&self, owner: Owner) -> FairPoolPermit {
        self.take_many(owner, 1).await
    }

    async fn take_many(&self, owner: Owner, amount: u64) -> FairPoolPermit {
        let mut permit = self.empty(owner);
        if permit.try_grow_to(amount) {
            return permit;
        }
        let queue = self.queue(owner);
        let _first = queue.lock().await;
        loop {
            let released = self.0.released.notified();
            if permit.take_up_to(amount) {
                return permit;
            }
            released.await;
        }
    }

    fn queue(&self, owner: Owner) -> Arc<TenantOrRoleWaitQueue> {
        let queues = &mut self.state().queues;
        queues
            .get(&owner)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                queues.retain(|_, queue| queue.strong_count() > 0);
                let queue = Arc::default();
                queues.insert(owner, Arc::downgrade(&queue));
                queue
            })
    }
}

impl FairPoolPermit {
    /// Tries to grow to `amount` permits. While it holds no permits yet, it does not jump ahead of
    /// waiting requests of the same tenant or role.
    fn try_grow_to(&mut self, amount: u64) -> bool {
        let waiting = self
            .pool
            .state()
            .queues
            .get(&self.owner)
            .map_or(0, Weak::strong_count);
        (waiting == 0 || self.amount > 0) && self.take_up_to(amount)
    }

    /// Tries to grow to `amount` permits, ignoring the queue. An amount above the pool's size takes
    /// all of the pool's unreserved permits.
    fn take_up_to(&mut self, amount: u64) -> bool {
        let more = amount.min(self.pool.0.common).saturating_sub(self.amount);
        let is_taken = more == 0 || self.pool.state().shares.try_take(&self.owner, more);
        if is_taken {
            self.amount += more;
        }
        is_taken
    }

    fn shrink_to(&mut self, amount: u64) {
        if amount < self.amount {
            self.pool
                .state()
                .shares
                .give_back(&self.owner, self.amount - amount);
            self.amount = amount;
            self.pool.0.released.notify_waiters();
        }
    }
}

impl Drop for FairPoolPermit {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

/// A pool of memory for HTTP requests. A full pool only delays requests. Its bytes also count
/// toward the broker's overall memory limit, and only that limit rejects requests.
#[derive(Clone)]
pub(super) struct HttpMemoryPool {
    pool: FairPermitPool,
    account: Account,
}

/// A memory reservation, released when this value is dropped. Bytes beyond the memory pool's
/// capacity are charged only to the broker's memory account.
pub(super) struct HttpMemoryReservation {
    // Declared first so that it is dropped first: a task woken by the released permit must also
    // find the memory free in the broker's memory account.
    charge: Charge,
    permit: FairPoolPermit,
    account: Account,
}

impl HttpMemoryPool {
    pub(super) fn new(account: &Account) -> Self {
        Self {
            pool: FairPermitPool::new(account.part(MEMORY_DIVISOR, MEMORY_MAX)),
            account: account.clone(),
        }
    }

    /// Returns the number of bytes that one tenant or role can reserve without waiting.
    pub(super) fn size(&self) -> u64 {
        self.pool.0.common
    }

    /// Returns an empty reservation.
    pub(super) fn empty(&self, owner: Owner) -> HttpMemoryReservation {
        HttpMemoryReservation {
            charge: self.account.charge(Kind::Web, owner, 0),
            permit: self.pool.empty(owner),
            account: self.account.clone(),
        }
    }

    /// [Waits](Self::wait) for space in the memory pool, then charges the bytes to the broker's
    /// memory account.
    ///
    /// # Errors
    /// Fails if the broker does not have enough memory.
    pub(super) async fn reserve(
        &self,
        owner: Owner,
        bytes: u64,
    ) -> Result<HttpMemoryReservation, ControlPlaneError> {
        let mut lease = self.wait(owner, bytes).await;
        lease.grow_to(bytes)?;
        Ok(lease)
    }

    /// Waits up to [`PATIENCE_SECONDS`] for pool capacity. Nothing is charged to the broker's
    /// memory account yet.
    pub(super) async fn wait(&self, owner: Owner, bytes: u64) -> HttpMemoryReservation {
        let mut lease = self.empty(owner);
        let patience = Duration::from_secs(PATIENCE_SECONDS);
        if bytes > SMALL_BYTES
            && let Ok(permit) =
                tokio::time::timeout(patience, self.pool.take_many(owner, bytes)).await
        {
            lease.permit = permit;
        }
        lease
    }
}

impl HttpMemoryReservation {
    /// Returns a function that [grows](Self::grow_to) the reservation, and says whether it could.
    pub(super) fn reserver(&mut self) -> impl FnMut(usize) -> bool {
        |bytes| self.grow_to(bytes as u64).is_ok()
    }

    /// Grows the reservation only if both the memory pool and the broker's memory account have
    /// capacity now.
    pub(super) fn try_grow_to(&mut self, bytes: u64) -> bool {
        (bytes <= SMALL_BYTES || self.permit.try_grow_to(bytes)) && self.grow_to(bytes).is_ok()
    }

    /// Grows the reservation without waiting, beyond the pool's capacity if necessary.
    ///
    /// # Errors
    /// Fails if the broker does not have enough memory.
    pub(super) fn grow_to(&mut self, bytes: u64) -> Result<(), ControlPlaneError> {
        let more = bytes.saturating_sub(self.charge.bytes());
        if more == 0 {
            return Ok(());
        }
        let is_exempt = bytes <= SMALL_BYTES
            || self.permit.take_up_to(bytes)
                && self.permit.pool.state().shares.total() <= FLOOR_BYTES;
        if !is_exempt {
            self.account.admit(Kind::Web, self.permit.owner, more)?;
        }
        self.charge.set(bytes);
        Ok(())
    }

    /// Sets the reservation's size without any limit check. Used to shrink it, or to account for
    /// memory that cannot be given up.
    pub(super) fn set(&mut self, bytes: u64) {
        self.charge.set(bytes);
        self.permit.shrink_to(bytes);
    }
}

impl AdminMemoryReservation for HttpMemoryReservation {
    fn grow_to(&mut self, bytes: u64) -> Result<(), ControlPlaneError> {
        HttpMemoryReservation::grow_to(self, bytes)
    }

    fn set(&mut self, bytes: u64) {
        HttpMemoryReservation::set(self, bytes);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn a_newcomer_passes_the_queue_of_an_owner_that_has_filled_the_pool() {
        let (pool, greedy) = (FairPermitPool::new(4), Owner::role("greedy"));
        let mut held: Vec<_> = std::iter::from_fn(|| pool.try_take(greedy)).collect();
        assert_eq!(held.len(), 4);
        let [mut first, mut second] = [(); 2].map(|()| Box::pin(pool.take(greedy)));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        assert!(pool.take(Owner::role("quiet")).now_or_never().is_some());
        held.pop();
        assert!(pool.try_take(greedy).is_none() && (&mut second).now_or_never().is_none());
        drop(first);
        assert!(second.now_or_never().is_some());
        drop(held);
        assert_eq!(pool.state().shares.total(), 0);
    }

    #[test]
    fn a_full_account_refuses_what_is_above_the_floor() {
        let account = Account::new(128 << 20);
        let mut lease = HttpMemoryPool::new(&account).empty(Owner::role("r"));
        assert!(
            lease.try_grow_to(20 << 20),
            "more than the pool is admitted alone"
        );
        lease.set(0);
        account.set_other(128 << 20);
        assert!(lease.try_grow_to(FLOOR_BYTES));
        assert_eq!(
            lease.grow_to(FLOOR_BYTES + 1).unwrap_err().kind(),
            vela_control::ControlPlaneErrorKind::Unavailable
        );
        assert_eq!(account.held(Kind::Web), FLOOR_BYTES);
        drop(lease);
        assert_eq!(account.held(Kind::Web), 0);
    }
}
