//! How one core enforces the limits on the memory of inbound frames.
//!
//! * While too much is retained ([`MemoryLimiter`]) no socket is read. Before that point, a connection that retains
//!   more than its fair share is not read. Frames that have been read still go to the engine, and an unfinished frame
//!   is read to its end, never beyond, because both release memory. Only a frame that has hardly begun, and would wait
//!   for a rate anyway, is postponed (`paced`).
//! * An announced size allocates nothing. A frame's root grows as bytes arrive, and beyond a small allowance only as
//!   the core's pool admits it: a first part, then the whole frame. A connection that waits for admission is not read.
//! * A frame that makes no progress closes its connection: after `frameTimeout`, or, while other connections wait for
//!   its memory, when it arrives too slowly to be complete within that time.
//!
//! A waiting connection is woken by the event that ends the wait: a change of the limiter's state, or a release to the
//! pool. Only the scan for stalled frames (`watch`) uses the clock.

mod intake;
mod paced;
mod small_limit;
#[cfg(test)]
mod tests;
mod watch;

pub(super) use self::intake::Intake;
use self::paced::Paced;
pub(super) use self::small_limit::small_limit;
use self::watch::Watch;
use super::conn::Conn;
use super::contract::{Buffers, CoreEngine, CoreId, Now, ReadRule, Storage};
use super::core::Core;
use super::post::Post;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use vela_base::invariant::broken;
use vela_codec::{Accounting, IN_PLACE_MIN, PARTIAL_MIN, Sizes};
use vela_limiter::{
    Admission, Budget, Holder, Listener, MemoryLimiter, Mode, Owner, over_share,
    policy::State as Policy,
};

/// Memory that an unfinished frame may use without admission, in bytes: what a pipelining client of small messages
/// needs. It is less if all connections together would get more than a quarter of the pools.
const FREE: usize = 8 * 1024;
/// Bytes that a frame is admitted with first, so that frames which only begin do not take the room of those that
/// arrive.
const FIRST_PART: usize = 128 * 1024;
/// Frames up to these sizes have pools of their own, so that they never wait for larger ones. The second number is the
/// pool's share in eighths. The largest frames have the rest.
const CLASSES: [(usize, u64); 2] = [(128 * 1024, 1), (1088 * 1024, 3)];
/// The pool of unauthenticated connections, so that no other connection waits for their frames. It has one more eighth.
const UNAUTHENTICATED_POOL: usize = CLASSES.len() + 1;
/// The share of a core where nothing bounds unfinished frames.
const UNBOUNDED: u64 = u64::MAX;

/// Counts roots into the limiter.
struct Counted(Arc<MemoryLimiter>);

impl Accounting for Counted {
    fn allocated(&self, bytes: usize) {
        self.0.allocated(bytes);
    }

    fn released(&self, bytes: usize) {
        self.0.released(bytes);
    }
}

/// Where the next bytes of a connection go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    /// To the unfinished frame, and no further than its end.
    Frame,
    /// To the core's buffer, so many at most.
    Buffer(usize),
}

impl Source {
    /// The same source, limited to `bytes` if it is the buffer.
    pub(super) fn at_most(self, bytes: usize) -> Self {
        match self {
            Self::Frame => Self::Frame,
            Self::Buffer(limit) => Self::Buffer(limit.min(bytes)),
        }
    }
}

/// The inbound memory state of one connection.
#[derive(Debug, Default)]
pub(super) struct Inbound {
    /// The request to a pool for the unfinished frame.
    claim: Option<Claim>,
    /// The connection is in `Memory::waiting`.
    listed: bool,
    /// The connection is counted as retaining bytes.
    counts: bool,
    /// The connection is counted as held for lack of memory.
    held: bool,
    /// Bytes of the unfinished frame at the last check.
    arrived: usize,
    /// When a byte last arrived, or reading was last impossible, in milliseconds.
    moved_ms: u64,
    /// At the last check the connection was held, and its peer had closed its side.
    pub(super) left: bool,
    /// The connection is queued to be dropped.
    pub(super) closing: bool,
    /// When the measurement of the frame's rate began, and the frame's bytes at that time.
    pace: Option<Box<(u64, usize)>>,
    /// The connection is in the list of the periodic scan.
    pub(super) watched: bool,
    paced: Paced,
}

impl Inbound {
    /// Whether the core neither lends the connection memory, nor makes it wait for some, nor is about to drop it.
    pub(super) fn may_move(&self) -> bool {
        self.claim.is_none() && !self.listed && !self.held && !self.closing && self.paced.is_empty()
    }

    /// Bytes have arrived. Each byte restarts the frame timeout, the first of a new frame included.
    pub(super) fn moved(&mut self, now: Now) {
        self.moved_ms = now.ms;
    }
}

/// A request to a pool.
#[derive(Debug, Clone, Copy)]
struct Claim {
    pool: u8,
    /// The announced size of the frame.
    total: u32,
    bytes: usize,
    granted: bool,
}

/// The inbound memory state of one core.
pub(super) struct Memory {
    pub(super) intake: Arc<Intake>,
    cores: u16,
    listener: Listener,
    /// What new roots are counted in; none in `disabled`.
    accounting: Option<Arc<dyn Accounting>>,
    counted: Arc<dyn Accounting>,
    /// Connections that wait for the limiter.
    waiting: Vec<usize>,
    /// Memory of unfinished frames by size (small, medium, large), and of frames before authentication.
    pools: [Budget<usize>; UNAUTHENTICATED_POOL + 1],
    /// A frame has requested memory since the pools were last served, which can make it another frame's turn.
    has_new_request: bool,
    /// Bytes of all pools together.
    share: u64,
    /// Bytes of the frames that wait for publish rates.
    paced: u64,
    /// The engine's buffers as last reported to the limiter.
    reported: Buffers,
    /// The bytes queued to sockets as last reported.
    outbound: usize,
    watch: Watch,
}

impl Memory {
    pub(super) fn new<M: Send + 'static>(
        intake: Arc<Intake>,
        id: CoreId,
        post: &Arc<Post<M>>,
    ) -> Self {
        let waker = Arc::clone(post);
        let listener = intake.limiter.register(move || waker.wake(id));
        let counted: Arc<dyn Accounting> = Arc::new(Counted(Arc::clone(&intake.limiter)));
        let accounting = intake.limiter.counts().then(|| Arc::clone(&counted));
        let mut memory = Self {
            cores: post.cores(),
            listener,
            accounting,
            counted,
            waiting: Vec::new(),
            pools: std::array::from_fn(|_| Budget::new(0)),
            has_new_request: false,
            share: UNBOUNDED,
            paced: 0,
            reported: Buffers::default(),
            outbound: 0,
            watch: Watch::default(),
            intake,
        };
        memory.size_pools(memory.intake.limiter.state());
        memory
    }

    pub(super) fn sizes(&self) -> Sizes {
        self.intake.sizes
    }

    /// A frame began to trickle.
    pub(super) fn note_trickle(&self) {
        self.intake.trickles.fetch_add(1, Ordering::Relaxed);
    }

    /// What new roots are counted in.
    pub(super) fn accounting(&self) -> Option<&Arc<dyn Accounting>> {
        self.accounting.as_ref()
    }

    /// Unfinished frames of all cores get half of the limit, or, without one, a quarter of the budget. Each pool has
    /// room for two first parts at least. A frame that is larger than its pool is admitted alone, and overdraws it: see
    /// [`small_limit()`].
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
        let rest = 8 - CLASSES.iter().map(|(_, part)| part).sum::<u64>();
        let parts = CLASSES.iter().map(|(_, part)| *part).chain([rest, 1]);
        for (pool, part) in self.pools.iter_mut().zip(parts) {
            pool.set_limit((share / 8 * part).max(2 * FIRST_PART as u64));
        }
    }

    /// The allowance of each of so many connections.
    fn free(&self, connections: usize) -> usize {
        let each = self.share / 4 / (connections.max(1) as u64);
        usize::try_from(each)
            .unwrap_or(usize::MAX)
            .clamp(PARTIAL_MIN, FREE)
    }

    /// Whether all retained memory stays within the size of the pools with so many more bytes. Bytes that have not
    /// arrived must not keep the limiter from clearing.
    fn has_room_for(&self, bytes: usize) -> bool {
        let after = self.intake.limiter.retained().saturating_add(bytes as u64);
        self.share != UNBOUNDED && after <= self.share.saturating_mul(self.cores.into())
    }

    /// Whether any next frame would be admitted at once.
    fn is_roomy(&self) -> bool {
        self.pools.iter().take(UNAUTHENTICATED_POOL).all(|pool| {
            pool.waiting() == 0 && pool.used().saturating_add(FIRST_PART as u64) <= pool.limit()
        })
    }

    /// Whether a connection that retains `bytes` has to leave room to others.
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

    /// The connections that the pools admit after memory was released.
    fn granted(&mut self) -> Vec<usize> {
        self.has_new_request = false;
        let pools = self.pools.iter_mut();
        pools
            .flat_map(|pool| std::iter::from_fn(|| pool.next_granted()))
            .collect()
    }

    /// Requests memory so that the root of a frame of `total` bytes may grow to `capacity`. True if it is granted.
    ///
    /// A frame is admitted in two parts, the second of which is all the rest. A frame that has both never waits again,
    /// and while all others wait a pool is overdrawn by no more than one frame.
    fn admit(
        &mut self,
        engine: &mut impl CoreEngine,
        key: usize,
        conn: &mut Conn,
        total: usize,
        capacity: usize,
    ) -> bool {
        let wanted = match capacity {
            first if first <= FIRST_PART => FIRST_PART.min(total),
            _ => total,
        };
        let mut claim = conn.inbound.claim.unwrap_or_else(|| Claim {
            pool: match conn.unauthenticated {
                Some(_) => UNAUTHENTICATED_POOL,
                None => CLASSES.partition_point(|(largest, _)| *largest < total),
            } as u8,
            total: total as u32,
            bytes: 0,
            granted: true,
        });
        if claim.bytes < wanted {
            let more = (wanted - claim.bytes) as u64;
            let tenant = conn
                .id
                .map_or(Owner::BROKER, |id| engine.publishing_tenant(id));
            match self.pools.get_mut(usize::from(claim.pool)) {
                Some(pool) => {
                    let admission = match wanted < total {
                        true => pool.begin_for(tenant, key, more),
                        false => pool.grow_for(tenant, key, more),
                    };
                    claim.granted = admission == Admission::Granted;
                }
                None => broken!("a frame of {total} bytes has no pool"),
            }
            (claim.bytes, self.has_new_request) = (wanted, true);
        }
        conn.inbound.claim = Some(claim);
        claim.granted
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        self.report(Buffers::default(), 0);
    }
}

impl Memory {
    /// Updates the shared counters with what this core holds now.
    fn report(&mut self, held: Buffers, outbound: usize) {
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

impl Conn {
    /// Bytes of inbound memory that this connection keeps alive.
    fn retained(&self) -> usize {
        self.decoder.retained() + self.queued_roots
    }

    /// The broker is not reading, so the silence does not count against the peer.
    fn excuse(&mut self, now: Now) {
        self.inbound.moved_ms = now.ms;
        self.inbound.pace = None;
    }
}

impl<E: CoreEngine, S: Storage<E>> Core<E, S> {
    /// Where to read this connection's next bytes to. `None`: it may not be read now, and is woken when it may.
    pub(super) fn source(&mut self, key: usize, now: Now) -> Option<Source> {
        let source = self.find_source(key, now);
        if let Some(conn) = self.conns.get_mut(key) {
            if source.is_none() {
                conn.excuse(now);
            } else if conn.inbound.held {
                conn.inbound.held = false;
                self.memory.intake.release();
                if let Some(id) = conn.id {
                    self.engine.held_by_memory(id, false, now);
                }
            }
        }
        source
    }

    fn find_source(&mut self, key: usize, now: Now) -> Option<Source> {
        if self.reads_held() {
            self.queues.mail_blocked.push(key);
            return None;
        }
        let free = self.memory.free(self.conns.len());
        let conn = self.conns.get_mut(key)?;
        let id = conn.id?;
        let rule = self.engine.read_rule(id);
        let (wanted, ends_frame) = match rule {
            ReadRule::Read => (conn.queue.is_empty() && self.engine.wants_frames(id), false),
            ReadRule::Ahead if self.memory.reads_ahead(conn) => (true, false),
            // A frame that has memory of a pool must not keep it for as long as the rate likes.
            ReadRule::Ahead => (
                conn.decoder.missing().is_some()
                    && (conn.inbound.claim.is_some() || conn.decoder.retained() > free),
                true,
            ),
            ReadRule::Stop => (false, false),
        };
        if !wanted {
            return None;
        }
        let throttled = self.memory.intake.limiter.is_throttled();
        let tight = ends_frame || throttled || self.memory.is_over_share(conn.retained());
        // What is read now is likely to become debt again.
        let limit = match rule == ReadRule::Read && conn.inbound.paced.release() {
            true => free / 2,
            false => self.memory.buffer_limit(conn, free),
        };
        if let (Some(capacity), Some(missing), Some(total)) = (
            conn.decoder.next_capacity(),
            conn.decoder.missing(),
            conn.decoder.announced(),
        ) {
            // Read through the buffer, the frame's end arrives with the following frames, and its root gets its final
            // size.
            let (capacity, source) = if tight || missing >= IN_PLACE_MIN {
                (capacity, Source::Frame)
            } else {
                (total, Source::Buffer(limit))
            };
            let engine = &mut self.engine;
            if capacity <= free || self.memory.admit(engine, key, conn, total, capacity) {
                // The pool has reserved the whole frame. Growing in steps would copy megabytes in one turn.
                if capacity > FIRST_PART
                    && rule == ReadRule::Read
                    && self.memory.has_room_for(total)
                {
                    conn.decoder.reserve_frame();
                }
                return Some(source);
            }
            // With one more waiter all frames of a pool may be waiting, and then the pool admits the first.
            self.serve_pools();
        } else if tight {
            if !std::mem::replace(&mut conn.inbound.listed, true) {
                self.memory.waiting.push(key);
            }
            self.release_claim(key);
        } else {
            return Some(Source::Buffer(limit));
        }
        let conn = self.conns.get_mut(key)?;
        if !std::mem::replace(&mut conn.inbound.held, true) {
            self.memory.intake.hold();
            self.engine.held_by_memory(id, true, now);
        }
        None
    }

    /// Accounts for what a connection still holds after its frames were handed to the engine.
    pub(super) fn note_inbound(&mut self, key: usize, now: Now) {
        let free = self.memory.free(self.conns.len());
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        let arrived = conn.decoder.arrived().unwrap_or(0);
        let claim = conn.inbound.claim;
        if arrived < std::mem::replace(&mut conn.inbound.arrived, arrived)
            || claim.is_some_and(|it| conn.decoder.announced() != Some(it.total as usize))
        {
            conn.inbound.pace = None;
            if let Some(claim) = claim {
                self.memory.watch.note_completed(claim.pool);
                // This is the next frame. With the claim of the last one, a busy producer would never let another have the pool.
                self.release_claim(key);
                return self.note_inbound(key, now);
            }
        }
        let unfinished = !conn.decoder.is_between_frames() || !conn.queue.is_empty();
        let counts = conn.retained() > 0;
        if std::mem::replace(&mut conn.inbound.counts, counts) != counts {
            self.memory.intake.count_holder(counts);
        }
        let capacity = conn.decoder.retained();
        match (conn.decoder.announced(), conn.decoder.next_capacity()) {
            (Some(total), Some(_)) if capacity > free => {
                // These bytes have already arrived. If the pool is exhausted, no more are read until it has room.
                self.memory
                    .admit(&mut self.engine, key, conn, total, capacity);
                if self.memory.has_new_request {
                    self.serve_pools();
                }
            }
            (_, None) => self.release_claim(key),
            _ => {}
        }
        if unfinished {
            self.watch(key, now);
        }
    }

    /// Releases the pool memory of a frame that is complete or dropped.
    fn release_claim(&mut self, key: usize) {
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        if let Some(claim) = conn.inbound.claim.take() {
            if let Some(pool) = self.memory.pools.get_mut(usize::from(claim.pool)) {
                pool.release(key);
            }
            self.serve_pools();
        }
    }

    /// Wakes the connections whose frames were admitted.
    fn serve_pools(&mut self) {
        for key in self.memory.granted() {
            let inbound = self.conns.get_mut(key).map(|conn| &mut conn.inbound);
            if let Some(claim) = inbound.and_then(|inbound| inbound.claim.as_mut()) {
                claim.granted = true;
            }
            self.wake(key);
        }
    }

    /// Releases all that a closed connection holds or waits for.
    pub(super) fn release_inbound(&mut self, key: usize) {
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        conn.drop_inbound();
        self.memory.count_paced(conn, false);
        let inbound = &mut conn.inbound;
        if std::mem::take(&mut inbound.counts) {
            self.memory.intake.count_holder(false);
        }
        if std::mem::take(&mut inbound.held) {
            self.memory.intake.release();
        }
        if std::mem::take(&mut inbound.listed) {
            self.memory.waiting.retain(|other| *other != key);
        }
        self.release_claim(key);
    }

    /// Reports the engine's buffers at the end of a turn, and shrinks its caches while memory is short. The core that
    /// exceeds the budget wakes the others, which do the same. So memory is released by events, and a cache alone never
    /// keeps the limiter active.
    pub(super) fn settle_memory(&mut self) {
        let (held, outbound) = (self.engine.buffer_memory(), self.memory.watch.outbound);
        self.memory.report(held, outbound);
        let excess = self.memory.intake.limiter.excess();
        if excess > 0 && held.cache > 0 {
            self.engine.shrink_cache(excess);
            self.memory.report(self.engine.buffer_memory(), outbound);
        }
    }

    /// Applies a changed state of the limiter: whether new roots are counted, the sizes of the pools, and waking the
    /// connections that waited.
    pub(super) fn follow_limiter(&mut self) -> bool {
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
        self.serve_pools();
        if !policy.throttled {
            for key in std::mem::take(&mut self.memory.waiting) {
                if let Some(conn) = self.conns.get_mut(key) {
                    conn.inbound.listed = false;
                }
                self.wake(key);
            }
        }
        true
    }
}

impl Memory {
    /// Bytes to read at once into the core's buffer.
    fn buffer_limit(&self, conn: &Conn, free: usize) -> usize {
        // Half, because the root of an unfinished frame is up to twice as large as the bytes that have arrived.
        if conn.unauthenticated.is_none() && self.is_roomy() {
            usize::MAX
        } else {
            free / 2
        }
    }
}
