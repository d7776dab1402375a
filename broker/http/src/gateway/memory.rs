//! The memory of messages that pass through the gateway. A message is admitted before it is read, and counts in the
//! broker's buffer memory until it has left.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use vela_limiter::{Holder, MemoryLimit, MemoryLimiter, Reservation};

/// Each pool is this fraction of `bufferMemory`, as it was at the start. Messages wait for room in the order of arrival.
/// One that is larger than the pool is admitted alone.
const POOL_DIVISOR: u64 = 8;
/// Bytes that a socket has without the pool, so that small messages flow while large ones wait.
const OWN_BYTES: usize = 64 << 10;
/// Seconds that a socket may keep one message in the pool while others wait for room. Then it is closed.
const HOLD_SECONDS: u64 = 5;
/// Bytes that are charged for the bookkeeping of a message that is being published.
pub(super) const SEND_OVERHEAD: usize = 1024;

#[derive(Clone)]
pub(super) struct Pool {
    limit: MemoryLimit,
    limiter: Arc<MemoryLimiter>,
    /// One account at a time may overdraw the pool: see [`Account::admit_more`].
    overdraft: Arc<Semaphore>,
}

impl Pool {
    pub(super) fn new(limiter: Arc<MemoryLimiter>) -> Self {
        let limit = MemoryLimit::new(limiter.memory().budget() / POOL_DIVISOR);
        let overdraft = Arc::new(Semaphore::new(1));
        Self {
            limit,
            limiter,
            overdraft,
        }
    }
}

/// What one socket or request has in one pool.
pub(super) struct Account {
    pool: Pool,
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
    pub(super) fn new(pool: &Pool) -> Arc<Self> {
        Arc::new(Self {
            pool: pool.clone(),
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
        }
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
            if pooled.since.is_empty() {
                pooled.overdraft = None;
            }
        }
        let limiter = &self.account.pool.limiter;
        limiter.memory().released(Holder::Outbound, self.bytes);
        limiter.reconsider();
    }
}
