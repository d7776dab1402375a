//! Enforces the memory limits for inbound frames on one core.
//!
//! * While too much memory is retained ([`MemoryLimiter`]), no socket is read. Before that point, a connection that retains more than its
//!   fair share is not read. Frames that were already read still go to the engine, and an incomplete frame is read to its end but no
//!   further, because both release memory. Only a frame that has barely begun, and would wait for a rate limit anyway, is postponed
//!   (`paced`).
//! * A frame's announced size allocates nothing. Its buffer (root) grows as bytes arrive. Beyond a small allowance, it grows only once the
//!   core's pool has admitted the frame (`admission`). A connection that waits for admission is not read.
//! * A connection is closed if its frame makes no progress for `frameTimeout`. While other connections wait for the frame's memory, it is
//!   also closed if the frame arrives too slowly to complete within that time.
//!
//! A waiting connection is woken by the event that ends its wait: a change of the limiter's state, or memory released to the pool. Only the
//! pool's trials and the scan for stalled frames (`watch`) use the clock.

mod admission;
mod intake;
mod paced;
mod per_conn;
mod small_limit;
#[cfg(test)]
mod tests;
mod watch;

use self::admission::FrameClaim;
pub(super) use self::intake::SharedInboundMemoryState;
use self::paced::ThrottledFrameMemoryUsage;
pub(super) use self::per_conn::ConnInboundMemoryState;
pub(super) use self::small_limit::small_limit;
use self::watch::{FrameTimeoutReason, StalledConnectionScanner};
use super::clock::MonotonicClock;
use super::conn::Conn;
use super::contract::{
    CoreId, EngineBufferUsage, InboundStatus, Now, PerCoreBrokerEngine, PerCoreStorageIo,
    SocketReadMode,
};
use super::core::PerCoreEventLoop;
use super::post::CpuCoreMailboxes;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use vela_base::invariant::broken;
use vela_codec::{Accounting, IN_PLACE_MIN, PARTIAL_MIN, Sizes};
use vela_limiter::{
    FramePool, Holder, Lane, Listener, MemoryLimiter, Mode, over_share, policy::State as Policy,
};

/// Bytes that a partly received frame may use without reserving memory, enough for a client that
/// pipelines small messages. This allowance is reduced if all connections together would get more
/// than a quarter of the core's memory for such frames.
const FREE: usize = 8 * 1024;
/// An admitted frame whose buffer outgrows this many bytes gets a buffer of its full size.
const SMALL_FRAME: usize = 128 * 1024;
/// The pool of unauthenticated connections has `1 / UNAUTHENTICATED_PARTS` of the size of the other pool.
const UNAUTHENTICATED_PARTS: u64 = 8;
/// The special value of `PerCoreInboundMemory::share` that means that the memory for partly received
/// frames is unlimited.
const UNBOUNDED: u64 = u64::MAX;

/// Reports the allocation and release of receive buffers to the memory limiter.
struct ReceiveBufferTracker(Arc<MemoryLimiter>);

impl Accounting for ReceiveBufferTracker {
    fn allocated(&self, bytes: usize) {
        self.0.allocated(bytes);
    }

    fn released(&self, bytes: usize) {
        self.0.released(bytes);
    }
}

/// The buffer into which a connection's next bytes are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SocketReadBuffer {
    /// Read directly into the buffer of the partly received frame, and not past the frame's end.
    Frame,
    /// Read at most this many bytes into the core's shared receive buffer.
    Buffer(usize),
}

impl SocketReadBuffer {
    /// Limits a read into the core's shared receive buffer to `bytes`. A read into a frame's own
    /// buffer is unchanged.
    pub(super) fn at_most(self, bytes: usize) -> Self {
        match self {
            Self::Frame => Self::Frame,
            Self::Buffer(limit) => Self::Buffer(limit.min(bytes)),
        }
    }
}

/// One core's accounting and limits for the memory of received frames.
pub(super) struct PerCoreInboundMemory {
    pub(super) intake: Arc<SharedInboundMemoryState>,
    cores: u16,
    listener: Listener,
    /// The hook that reports new receive buffers to the memory limiter, or `None` if the limiter's
    /// mode is `disabled`.
    accounting: Option<Arc<dyn Accounting>>,
    counted: Arc<dyn Accounting>,
    /// The connections whose reads are paused until the memory limiter has capacity again.
    waiting: Vec<usize>,
    /// The memory for incomplete frames. Unauthenticated connections have their own, so that no other connection waits for them.
    pool: FramePool<usize>,
    unauthenticated_pool: FramePool<usize>,
    /// The total bytes that this core may reserve for partly received frames, without those of
    /// unauthenticated connections.
    share: u64,
    /// The total bytes of frames that are waiting for publish rate limits.
    paced: u64,
    /// The engine's buffer usage as last reported to the memory limiter.
    reported: EngineBufferUsage,
    /// The bytes of queued output as last reported to the memory limiter.
    outbound: usize,
    watch: StalledConnectionScanner,
}

impl PerCoreInboundMemory {
    pub(super) fn new<M: Send + 'static>(
        intake: Arc<SharedInboundMemoryState>,
        id: CoreId,
        post: &Arc<CpuCoreMailboxes<M>>,
    ) -> Self {
        let waker = Arc::clone(post);
        let listener = intake.limiter.register(move || waker.wake(id));
        let counted: Arc<dyn Accounting> =
            Arc::new(ReceiveBufferTracker(Arc::clone(&intake.limiter)));
        let accounting = intake.limiter.counts().then(|| Arc::clone(&counted));
        let mut memory = Self {
            cores: post.cores(),
            listener,
            accounting,
            counted,
            waiting: Vec::new(),
            pool: FramePool::new(0),
            unauthenticated_pool: FramePool::new(0),
            share: UNBOUNDED,
            paced: 0,
            reported: EngineBufferUsage::default(),
            outbound: 0,
            watch: StalledConnectionScanner::default(),
            intake,
        };
        memory.size_pools(memory.intake.limiter.state());
        memory
    }

    pub(super) fn sizes(&self) -> Sizes {
        self.intake.sizes
    }

    /// Counts a frame that has started to arrive only a few bytes at a time.
    pub(super) fn note_trickle(&self) {
        self.intake.trickles.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the hook that reports new receive buffers to the memory limiter.
    pub(super) fn accounting(&self) -> Option<&Arc<dyn Accounting>> {
        self.accounting.as_ref()
    }

    /// Sizes this core's memory pools for partly received frames. Such frames on all cores get half
    /// of the inbound memory limit, or a quarter of the budget for all buffers if there is no
    /// limit. Single frames can exceed a pool: see [`small_limit()`].
    fn size_pools(&mut self, policy: Policy) {
        let budget = self.intake.limiter.memory().budget();
        let all = match (policy.mode, u64::try_from(policy.limit).unwrap_or(0)) {
            (Mode::Disabled, _) => None,
            (_, 0) if budget == 0 => None,
            (_, 0) => Some(budget / 4),
            (_, limit) => Some(limit / 2),
        };
        let share = all.map_or(UNBOUNDED, |all| all / u64::from(self.cores.max(1)));
        self.share = share;
        let least = 4 * SMALL_FRAME as u64;
        self.pool.set_limit(share.max(least));
        self.unauthenticated_pool
            .set_limit((share / UNAUTHENTICATED_PARTS).max(least));
    }

    /// Returns the bytes that each connection's incomplete frame may use without reserving pool memory, given the
    /// number of connections.
    fn free(&self, connections: usize) -> usize {
        let each = self.share / 4 / (connections.max(1) as u64);
        usize::try_from(each)
            .unwrap_or(usize::MAX)
            .clamp(PARTIAL_MIN, FREE)
    }

    /// Returns whether the memory of all received frames, plus `bytes`, fits in what all cores
    /// together may reserve for partly received frames. Otherwise memory that is allocated for
    /// bytes that have not arrived could keep the memory limiter pausing reads.
    fn has_room_for(&self, bytes: usize) -> bool {
        let after = self.intake.limiter.retained().saturating_add(bytes as u64);
        self.share != UNBOUNDED && after <= self.share.saturating_mul(self.cores.into())
    }

    /// Returns whether a connection whose received frames use `bytes` exceeds its fair share while
    /// memory is short.
    fn is_over_share(&self, bytes: usize) -> bool {
        let limiter = &self.intake.limiter;
        self.intake.fairness
            && limiter.is_crowded()
            && over_share(
                bytes as u64,
                self.intake.holders.load(Ordering::Relaxed),
                limiter.limit(),
                true,
            )
    }
}

impl Drop for PerCoreInboundMemory {
    fn drop(&mut self) {
        self.report(EngineBufferUsage::default(), 0);
    }
}

impl PerCoreInboundMemory {
    /// Updates the shared memory counters with this core's current buffer usage.
    fn report(&mut self, held: EngineBufferUsage, outbound: usize) {
        let memory = self.intake.limiter.memory();
        let before = std::mem::replace(&mut self.reported, held);
        let sent_before = std::mem::replace(&mut self.outbound, outbound);
        if before == held && sent_before == outbound {
            return;
        }
        for (holder, before, now) in [
            (Holder::Log, before.log, held.log),
            (Holder::Cache, before.cache, held.cache),
            (Holder::Outbound, sent_before, outbound),
        ] {
            if now > before {
                memory.allocated(holder, now - before);
            } else if now < before {
                memory.released(holder, before - now);
            }
        }
        self.intake.limiter.reconsider();
    }
}

impl<E: PerCoreBrokerEngine, S: PerCoreStorageIo<E>> PerCoreEventLoop<E, S> {
    /// Returns the buffer into which the connection's next bytes are read. Returns `None` if the connection must not be read now, in which
    /// case it is woken later.
    pub(super) fn read_destination(&mut self, key: usize, now: Now) -> Option<SocketReadBuffer> {
        let source = self.find_source(key, now);
        if let Some(conn) = self.conns.get_mut(key) {
            if source.is_none() {
                conn.excuse(now);
            } else if conn.inbound.is_held() {
                let status = InboundStatus::Unaffected;
                self.memory.set_status(conn, &mut self.engine, status, now);
            }
        }
        source
    }

    fn find_source(&mut self, key: usize, now: Now) -> Option<SocketReadBuffer> {
        if self.reads_held() {
            self.queues.mail_blocked.push(key);
            return None;
        }
        let free = self.memory.free(self.conns.len());
        let conn = self.conns.get_mut(key)?;
        let id = conn.id?;
        let rule = self.engine.read_rule(id);
        let (wanted, ends_frame) = match rule {
            SocketReadMode::Read => (conn.queue.is_empty() && self.engine.wants_frames(id), false),
            SocketReadMode::Ahead if self.memory.reads_ahead(conn) => (true, false),
            // Finish reading the frame, or a rate limit could tie up its reserved memory forever.
            SocketReadMode::Ahead => (conn.frame_holds_pool_memory(free), true),
            SocketReadMode::Stop => (false, false),
        };
        if !wanted {
            return None;
        }
        let throttled = self.memory.intake.is_throttled();
        let tight = ends_frame || throttled || self.memory.is_over_share(conn.retained());
        // Read only a little if the connection has just recovered from exceeding its publish rate limit, because new
        // frames will probably exceed the rate again.
        let limit = match rule == SocketReadMode::Read && conn.inbound.paced.release() {
            true => free / 2,
            false => self.memory.buffer_limit(conn, free),
        };
        if let (Some(capacity), Some(missing), Some(total)) = (
            conn.decoder.next_capacity(),
            conn.decoder.missing(),
            conn.decoder.announced(),
        ) {
            // When read through the shared buffer, the frame's end arrives together with the following frames, so its own buffer needs the
            // full frame size.
            let (capacity, source) = if tight || missing >= IN_PLACE_MIN {
                (capacity, SocketReadBuffer::Frame)
            } else {
                (total, SocketReadBuffer::Buffer(limit))
            };
            if capacity <= free && conn.inbound.frame.is_none() {
                return Some(source);
            }
            let claim = self.memory.admit(&mut self.engine, key, conn, total, now);
            if let FrameClaim::Admitted(lane) = claim {
                let is_large = capacity > SMALL_FRAME && rule == SocketReadMode::Read;
                if lane == Lane::Express {
                    // Waiting for the publish window would keep that lane's memory from others.
                    conn.flood.let_pass();
                } else if is_large && self.memory.has_room_for(total) {
                    // Growing in steps would copy megabytes in one loop iteration.
                    conn.decoder.reserve_frame();
                }
                return Some(source);
            }
            let status = InboundStatus::Waiting;
            self.memory.set_status(conn, &mut self.engine, status, now);
        } else if tight {
            if !std::mem::replace(&mut conn.inbound.listed, true) {
                self.memory.waiting.push(key);
            }
            let status = InboundStatus::Throttled;
            self.memory.set_status(conn, &mut self.engine, status, now);
        } else {
            return Some(SocketReadBuffer::Buffer(limit));
        }
        None
    }

    /// Updates the accounting of the inbound memory that a connection still holds after its frames were passed to the engine.
    pub(super) fn note_inbound(&mut self, key: usize, now: Now) {
        let free = self.memory.free(self.conns.len());
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        let arrived = conn.decoder.arrived().unwrap_or(0);
        let assembled = conn.decoder.missing().and(conn.decoder.announced());
        if arrived < std::mem::replace(&mut conn.inbound.arrived, arrived)
            || (conn.inbound.frame).is_some_and(|it| assembled != Some(it.total()))
        {
            conn.inbound.pace = None;
            if conn.inbound.frame.is_some() {
                // The frame is complete. The next one must ask again, or a busy producer would keep the memory forever.
                self.release_frame(key, now);
                return self.note_inbound(key, now);
            }
        }
        let unfinished = !conn.decoder.is_between_frames() || !conn.queue.is_empty();
        let counts = conn.retained() > 0;
        if std::mem::replace(&mut conn.inbound.counts, counts) != counts {
            self.memory.intake.count_holder(counts);
        }
        if conn.inbound.frame.is_none()
            && conn.decoder.retained() > free
            && let Some(total) = assembled
        {
            // These bytes have already arrived, so the frame needs admission even if it is not read now.
            self.memory.admit(&mut self.engine, key, conn, total, now);
        }
        if unfinished {
            self.watch(key, now);
        }
    }

    /// Gives up a reservation in the express lane that the frame has not begun to use. The frame
    /// asks again before it is read.
    pub(super) fn leave_express_lane(&mut self, key: usize, now: Now) {
        if let Some(conn) = self.conns.get_mut(key)
            && let Some(frame) = &mut conn.inbound.frame
            && frame.claim == FrameClaim::Admitted(Lane::Express)
        {
            frame.claim = FrameClaim::Parked;
            let pool = self.memory.pool_mut(frame.is_unauthenticated);
            pool.park(key, conn.decoder.retained() as u64, None);
            let is_unauthenticated = frame.is_unauthenticated;
            self.serve_pool(is_unauthenticated, now);
        }
    }

    /// Releases the memory of a frame that is complete or dropped.
    fn release_frame(&mut self, key: usize, now: Now) {
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        let Some(frame) = conn.inbound.frame.take() else {
            return;
        };
        match (self.memory.pool_mut(frame.is_unauthenticated)).release(key, now.ms) {
            Some(_) if frame.is_unauthenticated => {}
            Some(speed) => conn.inbound.speed = speed,
            None => broken!("a pool does not know the frame {frame:?}"),
        }
        if conn.inbound.status == InboundStatus::Blocking {
            let status = InboundStatus::Unaffected;
            self.memory.set_status(conn, &mut self.engine, status, now);
        }
        self.serve_pool(frame.is_unauthenticated, now);
    }

    /// Ends the trials that are over, closes the evicted frames, and wakes the connections whose frames are admitted.
    fn serve_pools(&mut self, now: Now) {
        for is_unauthenticated in [false, true] {
            let pool = self.memory.pool_mut(is_unauthenticated);
            while let Some(key) = pool.next_expired(now.ms) {
                match self.conns.get_mut(key) {
                    Some(conn) => conn.park(key, pool, now),
                    None => {
                        broken!("a pool has a frame of the closed connection {key}");
                        pool.release(key, now.ms);
                    }
                }
            }
            let evicted: Vec<usize> = std::iter::from_fn(|| pool.next_evicted(now.ms)).collect();
            self.end_frames(&evicted, FrameTimeoutReason::Slow);
            self.serve_pool(is_unauthenticated, now);
        }
    }

    fn serve_pool(&mut self, is_unauthenticated: bool, now: Now) {
        while let Some((key, lane)) =
            (self.memory.pool_mut(is_unauthenticated)).next_admitted(now.ms)
        {
            if let Some(conn) = self.conns.get_mut(key)
                && let Some(frame) = &mut conn.inbound.frame
            {
                frame.claim = FrameClaim::Admitted(lane);
            }
            self.wake(key);
        }
    }

    /// Releases all inbound memory that a closed connection holds or is waiting for.
    pub(super) fn release_inbound(&mut self, key: usize) {
        let now = MonotonicClock::at(self.clock.us());
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        conn.drop_inbound();
        self.memory.count_paced(conn, false);
        let inbound = &mut conn.inbound;
        if std::mem::take(&mut inbound.counts) {
            self.memory.intake.count_holder(false);
        }
        if std::mem::take(&mut inbound.listed) {
            self.memory.waiting.retain(|other| *other != key);
        }
        let status = InboundStatus::Unaffected;
        self.memory.set_status(conn, &mut self.engine, status, now);
        self.release_frame(key, now);
    }

    /// Reports the engine's buffer usage at the end of a loop iteration, and shrinks the engine's caches while memory
    /// is short. The core that exceeds the buffer budget wakes the other cores, which do the same. Memory is thus
    /// released without polling, and a cache alone never keeps the memory limiter throttling.
    pub(super) fn settle_memory(&mut self) {
        let (held, outbound) = (
            self.engine.buffer_memory(),
            self.memory.watch.found.outbound,
        );
        self.memory.report(held, outbound);
        let excess = self.memory.intake.limiter.excess();
        if excess > 0 && held.cache > 0 {
            self.engine.shrink_cache(excess);
            self.memory.report(self.engine.buffer_memory(), outbound);
        }
    }

    /// Applies a change of the memory limiter's state: updates buffer accounting and pool sizes, and wakes waiting connections. Returns
    /// whether the state had changed.
    pub(super) fn follow_limiter(&mut self, now: Now) -> bool {
        if !self.memory.listener.begin() {
            return false;
        }
        let policy = self.memory.intake.limiter.state();
        let counting = policy.mode != Mode::Disabled;
        if counting != self.memory.accounting.is_some() {
            self.memory.accounting = counting.then(|| Arc::clone(&self.memory.counted));
            self.cumulation
                .set_accounting(self.memory.accounting.clone());
        }
        self.memory.size_pools(policy);
        self.serve_pools(now);
        self.wake_throttled();
        true
    }

    /// Wakes the connections that wait for the memory limiter, if it lets them be read.
    fn wake_throttled(&mut self) {
        if !self.memory.intake.is_throttled() {
            for key in std::mem::take(&mut self.memory.waiting) {
                if let Some(conn) = self.conns.get_mut(key) {
                    conn.inbound.listed = false;
                }
                self.wake(key);
            }
        }
    }
}

impl PerCoreInboundMemory {
    /// Returns the maximum number of bytes to read at once into the core's shared receive buffer.
    fn buffer_limit(&self, conn: &Conn, free: usize) -> usize {
        // When memory is short, read only half of what a partly received frame may use without
        // reserving memory, because its buffer can be twice the size of the received bytes.
        let has_room = self.pool.has_room(conn.inbound.speed, SMALL_FRAME as u64);
        if conn.unauthenticated.is_none() && has_room {
            usize::MAX
        } else {
            free / 2
        }
    }
}
