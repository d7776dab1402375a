//! The memory of messages that pass through the gateway. A message is admitted before it is read, and counts in the
//! broker's buffer memory until it has left.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use vela_limiter::{
    Holder, Kind, MemoryLimit, MemoryLimiter, OutOfMemory, Owner, Reservation, Shares,
};

/// Each pool is this fraction of `bufferMemory`, as it was at the start. Messages wait for room in the order of arrival.
/// One that is larger than the pool is admitted alone. Tenants that hold little have half as much again, without a queue.
const POOL_DIVISOR: u64 = 8;
/// Bytes that a socket has without the pool, so that small messages flow while large ones wait.
const OWN_BYTES: usize = 64 << 10;
/// Seconds that a socket may keep one message in the pool while others wait for room. Then it is closed.
const HOLD_SECONDS: u64 = 5;
/// Seconds that a message which is larger than its pool waits for the broker to have the memory. Then its socket is closed.
const ROOM_SECONDS: u64 = 5;
/// How often a message that waits looks at the reserve, or at the broker's account.
const RETRY: Duration = Duration::from_millis(100);
/// Bytes that are charged for the bookkeeping of a message that is being published.
pub(super) const SEND_OVERHEAD: usize = 1024;

#[derive(Clone)]
pub(super) struct Pool {
    limit: MemoryLimit,
    /// For tenants that `shares` allows more, while `limit` has no room for them.
    reserve: MemoryLimit,
    /// What each tenant has of both.
    shares: Arc<Mutex<Shares<Owner>>>,
    broker: vela_limiter::Account,
    limiter: Arc<MemoryLimiter>,
    /// One account at a time may overdraw the pool: see [`Account::admit_more`].
    overdraft: Arc<Semaphore>,
}

impl Pool {
    pub(super) fn new(limiter: Arc<MemoryLimiter>, broker: vela_limiter::Account) -> Self {
        let size = match limiter.memory().budget() {
            0 => broker.limit() / 2 / POOL_DIVISOR,
            // The budget has given way for now, and the pool keeps its size.
            budget if broker.left_for_buffers(budget) < budget => {
                broker.working_size() / 2 / POOL_DIVISOR
            }
            budget => budget.min(broker.limit() / 2) / POOL_DIVISOR,
        };
        Self {
            limit: MemoryLimit::new(size),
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

    /// What an account's bytes count in the shares. One that overdraws the pool must not close the reserve.
    fn weight(&self, bytes: usize) -> u64 {
        self.limit.limit().min(bytes as u64)
    }

    /// Waits for room in the reserve.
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

/// What one socket or request has in one pool.
pub(super) struct Account {
    pool: Pool,
    owner: Owner,
    own: MemoryLimit,
    pooled: Mutex<Pooled>,
    first_pooled: Notify,
}

/// When each charge of an account was taken from the pool, in that order.
#[derive(Default)]
struct Pooled {
    since: BTreeMap<u64, Instant>,
    next: u64,
    /// The bytes of these charges.
    bytes: usize,
    /// Kept until they are all dropped.
    overdraft: Option<OwnedSemaphorePermit>,
}

/// Bytes that are in use until this is dropped.
pub(super) struct Charge {
    account: Arc<Account>,
    bytes: usize,
    _reservation: Option<Reservation>,
    /// The key in [`Pooled::since`], if the bytes are from the pool.
    pooled: Option<u64>,
}

impl Account {
    pub(super) fn new(pool: &Pool, owner: Owner) -> Arc<Self> {
        Arc::new(Self {
            pool: pool.clone(),
            owner,
            own: MemoryLimit::new(OWN_BYTES as u64),
            pooled: Mutex::default(),
            first_pooled: Notify::new(),
        })
    }

    /// Waits for room.
    pub(super) async fn admit(self: &Arc<Self>, bytes: usize) -> Charge {
        tokio::select! {
            biased;
            own = self.own.reserve(bytes as u64), if bytes <= OWN_BYTES => self.charge(bytes, Some(own), None),
            pooled = self.pool.limit.reserve(bytes as u64) => self.charge_pooled(bytes, pooled),
            spare = self.pool.overtake(self.owner, bytes as u64), if bytes as u64 <= self.pool.reserve.limit() => {
                self.charge_pooled(bytes, spare)
            }
        }
    }

    /// Whether it is mostly the account's own tenant that fills the pool.
    pub(super) fn is_over_share(&self) -> bool {
        let shares = self.pool.shares();
        shares.held_by(&self.owner) > shares.total() / 2
    }

    /// Waits until the broker has the memory for `bytes` more, if they take the account beyond the size of the pool.
    pub(super) async fn afford(&self, bytes: usize) -> Result<(), OutOfMemory> {
        let (broker, began) = (&self.pool.broker, Instant::now());
        loop {
            // The broker's account learns of buffers with a delay, so it may lack what is held here.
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

    /// Takes memory from the broker's account, beside the pool.
    pub(super) fn reserve(&self, bytes: usize) -> Result<vela_limiter::Charge, OutOfMemory> {
        self.pool
            .broker
            .reserve(Kind::Web, self.owner, bytes as u64)
    }

    /// Waits for room, for an account that cannot release what it holds before it is admitted. So that such accounts
    /// wait neither for themselves nor for each other, one at a time may overdraw the pool until it holds `most` bytes.
    pub(super) async fn admit_more(self: &Arc<Self>, bytes: usize, most: usize) -> Charge {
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

    /// Charges bytes that are allocated already, even if that overdraws the pool.
    pub(super) fn force(self: &Arc<Self>, bytes: usize) -> Charge {
        match (bytes <= OWN_BYTES).then(|| self.own.try_reserve(bytes as u64)) {
            Some(Ok(own)) => self.charge(bytes, Some(own), None),
            _ => self.charge_pooled(bytes, self.pool.limit.force_reserve(bytes as u64)),
        }
    }

    /// Counts bytes in the buffer memory, but not in the pool.
    pub(super) fn count(self: &Arc<Self>, bytes: usize) -> Charge {
        self.charge(bytes, None, None)
    }

    /// Returns when the account has kept a charge for [`HOLD_SECONDS`] and others wait for the pool.
    pub(super) async fn overstayed(&self) {
        let most = Duration::from_secs(HOLD_SECONDS);
        loop {
            let oldest = self.pooled().since.values().next().copied();
            match oldest {
                None => self.first_pooled.notified().await,
                Some(since) if since.elapsed() < most => {
                    tokio::time::sleep_until(since + most).await
                }
                // The account's own next message may be one of those that wait.
                Some(_) if self.pool.limit.waiting() > 0 => return,
                Some(_) => tokio::time::sleep(most / 10).await,
            }
        }
    }

    fn pooled(&self) -> MutexGuard<'_, Pooled> {
        self.pooled.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn charge_pooled(self: &Arc<Self>, bytes: usize, reservation: Reservation) -> Charge {
        let mut pooled = self.pooled();
        if pooled.since.is_empty() {
            self.first_pooled.notify_one();
        }
        let key = pooled.next;
        pooled.next += 1;
        let weight = self.pool.weight(pooled.bytes + bytes) - self.pool.weight(pooled.bytes);
        self.pool.shares().take(&self.owner, weight);
        pooled.bytes += bytes;
        pooled.since.insert(key, Instant::now());
        self.charge(bytes, Some(reservation), Some(key))
    }

    /// Published messages count as outbound too: they are copies that wait for a socket. As inbound bytes they could
    /// stop the cores from reading the very connections that would free them.
    fn charge(
        self: &Arc<Self>,
        bytes: usize,
        reservation: Option<Reservation>,
        pooled: Option<u64>,
    ) -> Charge {
        self.pool
            .limiter
            .memory()
            .allocated(Holder::Outbound, bytes);
        self.pool.limiter.reconsider();
        Charge {
            account: Arc::clone(self),
            bytes,
            _reservation: reservation,
            pooled,
        }
    }
}

impl Charge {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if let Some(key) = self.pooled {
            let mut pooled = self.account.pooled();
            pooled.since.remove(&key);
            pooled.bytes -= self.bytes;
            let Account { pool, owner, .. } = &*self.account;
            let weight = pool.weight(pooled.bytes + self.bytes) - pool.weight(pooled.bytes);
            pool.shares().give_back(owner, weight);
            if pooled.since.is_empty() {
                pooled.overdraft = None;
            }
        }
        let limiter = &self.account.pool.limiter;
        limiter.memory().released(Holder::Outbound, self.bytes);
        limiter.reconsider();
    }
}
