//! Memory accounting for messages that pass through the WebSocket and REST gateway. Memory is
//! reserved before a message is read, and counts as broker buffer memory until the message has been
//! passed on.

use super::door::Door;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use vela_limiter::{
    Holder, Kind, MemoryLimit, MemoryLimiter, OutOfMemory, Owner, Reservation, Shares,
};

/// The size of each gateway memory pool is `bufferMemory` at startup divided by this number.
/// A message larger than the pool is admitted alone. Tenants that use little memory can bypass the
/// queue by using an extra reserve of half the pool's size, which admits a message of up to the
/// pool's size alone.
const POOL_DIVISOR: u64 = 8;
/// Bytes that each WebSocket or REST request may use outside the shared memory pool, so that small
/// messages keep flowing while large messages wait.
const OWN_BYTES: usize = 64 << 10;
/// Twice the size of the official clients' default batches. A socket may keep such a batch for its
/// application until memory is full, and a larger one only while memory has room to spare.
const USUAL_BATCH_BYTES: usize = 256 << 10;
/// Timeout for a WebSocket that has reserved pool memory. If it expires while other messages wait
/// for the pool, the WebSocket is closed. The timer restarts when the WebSocket releases a
/// reservation, or has transferred enough bytes (see [`HOLD_PARTS`]).
const HOLD_SECONDS: u64 = 5;
/// To restart its timer, a WebSocket must transfer `1 / HOLD_PARTS` of its reserved bytes, and at
/// least [`HOLD_BYTES`].
const HOLD_PARTS: usize = 6;
/// The minimum number of transferred bytes that restarts a WebSocket's timer.
const HOLD_BYTES: usize = 1 << 20;
/// Seconds that a message larger than the gateway's memory pool waits for free broker memory. After
/// that, its WebSocket is closed.
const ROOM_SECONDS: u64 = 5;
/// Interval at which a message that waits for memory checks again for space in the gateway's
/// reserve or under the broker's memory limit.
const RETRY: Duration = Duration::from_millis(100);
/// Bookkeeping overhead in bytes, charged for each message being published.
pub(super) const SEND_OVERHEAD: usize = 1024;

#[derive(Clone)]
pub(super) struct GatewayMemoryPool {
    limit: MemoryLimit,
    /// Only the message in the door waits for `limit`.
    door: Arc<Door>,
    /// Extra memory that is used while `limit` is exhausted, only by tenants that hold less than
    /// their fair share.
    reserve: MemoryLimit,
    /// The bytes that each tenant holds of the main pool (`limit`) and the extra `reserve`
    /// combined.
    shares: Arc<Mutex<Shares<Owner>>>,
    broker: vela_limiter::Account,
    limiter: Arc<MemoryLimiter>,
    /// Ensures that only one WebSocket at a time exceeds this memory pool's capacity. See
    /// [`GatewayRequestMemoryAccount::admit_more`].
    overdraft: Arc<Semaphore>,
}

impl GatewayMemoryPool {
    pub(super) fn new(limiter: Arc<MemoryLimiter>, broker: vela_limiter::Account) -> Self {
        let size = match limiter.memory().budget() {
            0 => broker.limit() / 2 / POOL_DIVISOR,
            // Memory pressure has temporarily reduced the broker's buffer budget, so size the pool
            // from the broker's normal working memory instead.
            budget if broker.left_for_buffers(budget) < budget => {
                broker.working_size() / 2 / POOL_DIVISOR
            }
            budget => budget.min(broker.limit() / 2) / POOL_DIVISOR,
        };
        Self {
            limit: MemoryLimit::new(size),
            door: Arc::default(),
            reserve: MemoryLimit::new(size / 2),
            shares: Arc::new(Mutex::new(Shares::new(0, size + size / 2))),
            broker,
            limiter,
            overdraft: Arc::new(Semaphore::new(1)),
        }
    }

    fn shares(&self) -> MutexGuard<'_, Shares<Owner>> {
        self.shares.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the amount that `bytes` counts toward a tenant's share of the memory pool. Capped at
    /// the pool size, so that one oversized WebSocket does not keep other tenants from using the
    /// pool's extra reserve.
    fn weight(&self, bytes: usize) -> u64 {
        self.limit.limit().min(bytes as u64)
    }

    async fn wait_in_turn(&self, bytes: u64) -> Reservation {
        let _place = self.door.enter().await;
        self.limit.reserve(bytes).await
    }

    /// Waits for space in the extra reserve for tenants that use little memory, bypassing the main
    /// memory pool's queue.
    async fn overtake(&self, owner: Owner, bytes: u64) -> Reservation {
        loop {
            if self.shares().allows(&owner, bytes)
                && let Ok(reservation) = self.reserve.try_reserve(bytes)
            {
                return reservation;
            }
            tokio::time::sleep(RETRY).await;
        }
    }
}

/// The memory usage of one WebSocket or REST request in one of the gateway's memory pools.
pub(super) struct GatewayRequestMemoryAccount {
    pool: GatewayMemoryPool,
    owner: Owner,
    own: MemoryLimit,
    pooled: Mutex<GatewayReservationTracker>,
    first_pooled: Notify,
}

/// What one WebSocket or REST request holds in the shared memory pool, and how fast it moves.
#[derive(Default)]
struct GatewayReservationTracker {
    /// The start of the current period of [`HOLD_SECONDS`], while the socket holds anything.
    since: Option<Instant>,
    /// The bytes that were transferred in that period.
    moved: usize,
    /// Whether the socket waits for the broker, so that its time does not count.
    is_excused: bool,
    /// Total size in bytes of the socket's reservations in the shared memory pool.
    bytes: usize,
    /// The exclusive permit to exceed the memory pool's capacity, kept until the socket has
    /// released all its reservations in the pool.
    overdraft: Option<OwnedSemaphorePermit>,
}

impl GatewayReservationTracker {
    fn note_moved(&mut self, bytes: usize) {
        self.moved += bytes;
        if self.moved >= (self.bytes / HOLD_PARTS).max(HOLD_BYTES) {
            self.begin_period();
        }
    }

    fn begin_period(&mut self) {
        (self.since, self.moved) = ((self.bytes > 0).then(Instant::now), 0);
    }
}

/// A charge of gateway memory, which is released when this value is dropped.
pub(super) struct GatewayMemoryReservation {
    account: Arc<GatewayRequestMemoryAccount>,
    bytes: usize,
    _reservation: Option<Reservation>,
    /// Whether the bytes are from the shared memory pool.
    is_pooled: bool,
    /// The charge that has taken the place of buffer memory; see [`Self::park`].
    parked: Option<vela_limiter::Charge>,
}

impl GatewayRequestMemoryAccount {
    pub(super) fn new(pool: &GatewayMemoryPool, owner: Owner) -> Arc<Self> {
        Arc::new(Self {
            pool: pool.clone(),
            owner,
            own: MemoryLimit::new(OWN_BYTES as u64),
            pooled: Mutex::default(),
            first_pooled: Notify::new(),
        })
    }

    /// Waits until `bytes` of memory can be reserved: from the socket's own small allowance, from
    /// the shared pool, or from the pool's extra reserve.
    pub(super) async fn admit(self: &Arc<Self>, bytes: usize) -> GatewayMemoryReservation {
        tokio::select! {
            biased;
            own = self.own.reserve(bytes as u64), if bytes <= OWN_BYTES => self.charge(bytes, Some(own), false),
            pooled = self.pool.wait_in_turn(bytes as u64) => self.charge_pooled(bytes, pooled),
            spare = self.pool.overtake(self.owner, bytes as u64), if bytes as u64 <= self.pool.limit.limit() => {
                self.charge_pooled(bytes, spare)
            }
        }
    }

    /// Returns whether the tenant of this WebSocket or REST request holds more than half of the
    /// memory pool's used bytes.
    pub(super) fn is_over_share(&self) -> bool {
        let shares = self.pool.shares();
        shares.held_by(&self.owner) > shares.total() / 2
    }

    /// If `bytes` more would take this WebSocket's usage beyond the memory pool's size, waits until
    /// the broker has that much memory free.
    pub(super) async fn afford(&self, bytes: usize) -> Result<(), OutOfMemory> {
        let (broker, began) = (&self.pool.broker, Instant::now());
        loop {
            // The broker's memory account sees buffer usage with a delay, so include the bytes
            // already held here.
            let total = (self.pooled().bytes + bytes) as u64;
            if total <= self.pool.limit.limit() || broker.has_room(Kind::Web, self.owner, total) {
                return Ok(());
            }
            if began.elapsed().as_secs() >= ROOM_SECONDS {
                return broker.admit(Kind::Web, self.owner, total);
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Reserves memory directly from the broker-wide memory account, outside the gateway's pool.
    pub(super) fn reserve(&self, bytes: usize) -> Result<vela_limiter::Charge, OutOfMemory> {
        self.pool
            .broker
            .reserve(Kind::Web, self.owner, bytes as u64)
    }

    /// Waits for space in the memory pool on behalf of a WebSocket that cannot release the memory
    /// it already holds. To keep these WebSockets from deadlocking on themselves or each other, one
    /// at a time may exceed the pool's capacity, up to `most` bytes in total.
    pub(super) async fn admit_more(
        self: &Arc<Self>,
        bytes: usize,
        most: usize,
    ) -> GatewayMemoryReservation {
        let (held, has_overdraft) = {
            let pooled = self.pooled();
            (pooled.bytes, pooled.overdraft.is_some())
        };
        if held == 0 || held + bytes > most {
            return self.admit(bytes).await;
        }
        if has_overdraft {
            return self.force(bytes);
        }
        tokio::select! {
            biased;
            charge = self.admit(bytes) => charge,
            Ok(permit) = Arc::clone(&self.pool.overdraft).acquire_owned() => {
                let charge = self.charge_pooled(bytes, self.pool.limit.force_reserve(bytes as u64));
                self.pooled().overdraft = Some(permit);
                charge
            }
        }
    }

    /// Charges bytes that are already allocated, even if that exceeds the memory pool's capacity.
    pub(super) fn force(self: &Arc<Self>, bytes: usize) -> GatewayMemoryReservation {
        match (bytes <= OWN_BYTES).then(|| self.own.try_reserve(bytes as u64)) {
            Some(Ok(own)) => self.charge(bytes, Some(own), false),
            _ => self.charge_pooled(bytes, self.pool.limit.force_reserve(bytes as u64)),
        }
    }

    /// Counts `bytes` as broker buffer memory, without taking them from the gateway's memory pool.
    pub(super) fn count(self: &Arc<Self>, bytes: usize) -> GatewayMemoryReservation {
        self.charge(bytes, None, false)
    }

    /// Records that `bytes` of this WebSocket's messages have been read or written.
    pub(super) fn note_moved(&self, bytes: usize) {
        self.pooled().note_moved(bytes);
    }

    /// Awaits work of the broker, which does not count toward [`HOLD_SECONDS`].
    pub(super) async fn excused<T>(&self, work: impl Future<Output = T>) -> T {
        self.pooled().is_excused = true;
        let outcome = work.await;
        let mut pooled = self.pooled();
        pooled.is_excused = false;
        pooled.begin_period();
        outcome
    }

    /// Waits until this WebSocket has been too slow for [`HOLD_SECONDS`] while other messages are
    /// waiting for the pool.
    pub(super) async fn overstayed(&self) {
        let most = Duration::from_secs(HOLD_SECONDS);
        loop {
            let since = self.pooled().since;
            match since {
                None => self.first_pooled.notified().await,
                Some(since) if since.elapsed() < most => {
                    tokio::time::sleep_until(since + most).await
                }
                // The messages that wait for the memory pool may include this socket's own next
                // message.
                Some(_) if !self.pooled().is_excused && self.pool.limit.waiting() > 0 => return,
                Some(_) => tokio::time::sleep(most / 10).await,
            }
        }
    }

    fn pooled(&self) -> MutexGuard<'_, GatewayReservationTracker> {
        self.pooled.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn charge_pooled(
        self: &Arc<Self>,
        bytes: usize,
        reservation: Reservation,
    ) -> GatewayMemoryReservation {
        let mut pooled = self.pooled();
        let weight = self.pool.weight(pooled.bytes + bytes) - self.pool.weight(pooled.bytes);
        self.pool.shares().take(&self.owner, weight);
        pooled.bytes += bytes;
        if pooled.since.is_none() {
            pooled.begin_period();
            self.first_pooled.notify_one();
        }
        self.charge(bytes, Some(reservation), true)
    }

    /// Charges `bytes` as outbound buffer memory. Published messages also count as outbound,
    /// because they are copies waiting to be written to a socket. Counted as inbound, they could
    /// make the broker pause reading the very connections that would free them.
    fn charge(
        self: &Arc<Self>,
        bytes: usize,
        reservation: Option<Reservation>,
        is_pooled: bool,
    ) -> GatewayMemoryReservation {
        self.pool
            .limiter
            .memory()
            .allocated(Holder::Outbound, bytes);
        self.pool.limiter.reconsider();
        GatewayMemoryReservation {
            account: Arc::clone(self),
            bytes,
            _reservation: reservation,
            is_pooled,
            parked: None,
        }
    }
}

impl GatewayMemoryReservation {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Moves the bytes from the shared pool to the broker's memory account, because they wait for
    /// the application and not for a transfer. If the account has no room, they stay in the pool,
    /// and [`HOLD_SECONDS`] begins anew. So the caller must have passed on a message since its last call.
    pub(super) fn park(&mut self) {
        if self.is_pooled
            && (self.bytes <= USUAL_BATCH_BYTES
                || self.account.pool.broker.has_spare_room(self.bytes as u64))
            && let Ok(charge) = self.account.reserve(self.bytes)
        {
            *self = Self {
                account: Arc::clone(&self.account),
                bytes: self.bytes,
                _reservation: None,
                is_pooled: false,
                parked: Some(charge),
            };
        } else if self.is_pooled {
            self.account.pooled().begin_period();
        }
    }
}

impl Drop for GatewayMemoryReservation {
    fn drop(&mut self) {
        if self.parked.is_some() {
            return;
        }
        if self.is_pooled {
            let mut pooled = self.account.pooled();
            pooled.bytes -= self.bytes;
            pooled.begin_period();
            let GatewayRequestMemoryAccount { pool, owner, .. } = &*self.account;
            let weight = pool.weight(pooled.bytes + self.bytes) - pool.weight(pooled.bytes);
            pool.shares().give_back(owner, weight);
            if pooled.bytes == 0 {
                pooled.overdraft = None;
            }
        }
        let limiter = &self.account.pool.limiter;
        limiter.memory().released(Holder::Outbound, self.bytes);
        limiter.reconsider();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    /// The pool has 8 MiB.
    fn pool() -> GatewayMemoryPool {
        let memory = Arc::new(vela_limiter::BufferMemory::new(0));
        let limiter = MemoryLimiter::new(vela_limiter::Mode::Disabled, 0, memory);
        GatewayMemoryPool::new(Arc::new(limiter), vela_limiter::Account::new(128 << 20))
    }

    #[test]
    fn the_period_of_a_socket_restarts_with_each_sixth_of_its_bytes() {
        let socket = GatewayRequestMemoryAccount::new(&pool(), Owner::tenant("t"));
        let message = socket.force(6 << 20);
        let long_ago = Instant::now().checked_sub(Duration::from_secs(HOLD_SECONDS));
        socket.pooled().since = long_ago;
        socket.note_moved((1 << 20) - 1);
        let next = socket.force(1 << 20);
        assert_eq!(socket.pooled().since, long_ago);
        socket.note_moved(1 << 18);
        assert!(socket.pooled().since > long_ago);
        drop((message, next));
        assert_eq!(socket.pooled().since, None);
    }

    #[tokio::test]
    async fn a_socket_does_not_overstay_while_it_waits_for_the_broker() {
        let pool = pool();
        let [socket, other] =
            [(); 2].map(|()| GatewayRequestMemoryAccount::new(&pool, Owner::tenant("t")));
        let _held = socket.admit(8 << 20).await;
        let mut waiting = std::pin::pin!(other.admit(5 << 20));
        assert!((&mut waiting).now_or_never().is_none());
        let has_overstayed = || {
            socket.pooled().since = Instant::now().checked_sub(Duration::from_secs(HOLD_SECONDS));
            socket.overstayed().now_or_never().is_some()
        };
        assert!(!socket.excused(async { has_overstayed() }).await);
        assert!(socket.overstayed().now_or_never().is_none());
        assert!(has_overstayed());
    }

    #[tokio::test]
    async fn another_tenant_passes_with_a_message_of_the_largest_default_size() {
        let pool = pool();
        let [greedy, quiet] = ["greedy", "quiet"]
            .map(|tenant| GatewayRequestMemoryAccount::new(&pool, Owner::tenant(tenant)));
        let _held = greedy.admit(5 << 20).await;
        assert!(greedy.admit(5 << 20).now_or_never().is_none());
        assert!(quiet.admit(5 << 20).now_or_never().is_some());
    }

    #[test]
    fn large_batches_are_parked_only_in_spare_memory() {
        const BATCH: u64 = 1 << 20;
        let pool = pool();
        let broker = pool.broker.clone();
        let socket = GatewayRequestMemoryAccount::new(&pool, Owner::tenant("t"));
        let mut batches = Vec::from_iter((0..75).map(|_| socket.force(BATCH as usize)));
        batches.iter_mut().for_each(GatewayMemoryReservation::park);
        // Three quarters of the 96 MiB at which memory is full.
        assert_eq!(broker.held(Kind::Web), 72 * BATCH);
        assert_eq!(socket.pooled().bytes as u64, 3 * BATCH);
        let mut usual = socket.force(128 << 10);
        usual.park();
        assert!(usual.parked.is_some());
        drop(usual);
        let before = Instant::now();
        batches.iter_mut().for_each(GatewayMemoryReservation::park);
        assert!(socket.pooled().since >= Some(before));
        batches.drain(..72);
        batches.iter_mut().for_each(GatewayMemoryReservation::park);
        assert_eq!(
            (broker.held(Kind::Web), socket.pooled().bytes),
            (3 * BATCH, 0)
        );
        drop(batches);
        assert_eq!(broker.used(), 0);
    }
}
