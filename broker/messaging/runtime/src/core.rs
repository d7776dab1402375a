//! A core: one thread with its engine, connections and storage, and the event loop that drives them.
//!
//! Each loop iteration is called a *turn*. A turn collects the new input (messages from other cores, accepted sockets, storage results, due
//! timers, received bytes), lets the engine process it, and executes the engine's effects: log writes, one send per connection with output,
//! messages to other cores, and closes. Every step is bounded and non-blocking. The core then sleeps until an event arrives or a deadline
//! is due.

mod shutdown;

use self::shutdown::advance_stage;
use super::clock::MonotonicClock;
use super::conn::{Conn, NextSocketReadTrigger};
use super::contract::{
    BlockFileWriteRequest, ConnId, CoreId, NetworkIoRequests, Now, PerCoreBrokerEngine,
    PerCoreMetrics, PerCoreStorageIo,
};
use super::longest_turn::{LongestEventLoopIterationTracker, thread_cpu_us};
use super::memory::{PerCoreInboundMemory, SharedInboundMemoryState};
use super::pace::{SocketReadBatcher, SocketReadCounts};
use super::placement::ConnectionToCoreBalancer;
use super::post::{AcceptedSocket, CpuCoreMailboxes};
use super::queues::{ConnWorkQueues, STRETCH_US};
use super::reactor::{Reactor, ReactorEvent, SocketCallBatch, SocketToken};
use super::trickle::SlowSenderCheckQueue;
use rustix::net::Shutdown;
use slab::Slab;
use std::mem;
use std::sync::Arc;
use std::sync::Mutex;
use std::task::Waker;
use std::time::Duration;
use vela_base::invariant::{broken, invariant};
use vela_codec::Cumulation;
use vela_http::EventLoopHistograms;
use vela_security::tls::TlsScratchBuffer;

/// Maximum number of sockets accepted per event loop iteration (turn).
const SOCKETS_PER_TURN: usize = 64;
/// Maximum number of times per event loop iteration that the core runs the engine and then performs
/// the IO that the engine has requested.
const ROUNDS: usize = 4;
/// Once an event loop iteration has run for this many microseconds, further work that the engine's
/// IO has caused waits for the next iteration.
const ROUNDS_US: u64 = 1000;
/// The minimum sleep before a deadline, in microseconds. The previous iteration has already handled everything that was due.
const PAUSE_LEAST_US: u64 = 100;
/// Housekeeping samples the metrics and frees idle buffers. It runs `HOUSEKEEPING_US` microseconds after a loop iteration, or later if
/// needed to use at most `1 / HOUSEKEEPING_PART` of the core's time.
const HOUSEKEEPING_US: u64 = 25_000;
const HOUSEKEEPING_PART: u64 = 200;
/// Minimum interval between checks of frames that arrive a few bytes at a time, in microseconds.
const TRICKLE_CHECK_US: u64 = 2000;
/// How long a shutdown waits for the engine and the logs in milliseconds, and its polling interval in microseconds.
const STOP_MS: u64 = 6_000;
const STOP_CHECK_US: u64 = 10_000;
/// How long a closed connection's peer may take to close its side, in milliseconds.
const LINGER_MS: u64 = 2000;
/// How long a peer may take to close its side when the broker stops, in milliseconds.
const GOODBYE_MS: u64 = 300;

/// The lifecycle stage of a core.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CpuCoreLifecycleStage {
    Running,
    /// The engine is finishing in-flight work. The value is the time at which the shutdown began, in milliseconds.
    Finishing(u64),
    /// All cores have finished their work, and the engine is writing checkpoints of its shards' state. The value is the time at which the
    /// shutdown began.
    Checkpointing(u64),
    /// The logs are closed, and the core is waiting for peers to disconnect.
    Leaving,
    Ended,
}

/// The parameters for starting a core.
pub(super) struct CpuCoreStartParams {
    pub(super) id: CoreId,
    pub(super) clock: MonotonicClock,
    pub(super) tick_us: Option<u64>,
    pub(super) intake: Arc<SharedInboundMemoryState>,
    pub(super) metrics: Arc<Mutex<PerCoreMetrics>>,
}

pub(super) struct PerCoreEventLoop<E: PerCoreBrokerEngine, S> {
    id: CoreId,
    pub(super) post: Arc<CpuCoreMailboxes<E::Message>>,
    pub(super) clock: MonotonicClock,
    pub(super) engine: E,
    pub(super) storage: S,
    /// A buffer for the log writes that are being passed from the core's storage to its io_uring reactor.
    writes: Vec<(u32, BlockFileWriteRequest)>,
    pub(super) memory: PerCoreInboundMemory,
    pub(super) cumulation: Cumulation,
    pub(super) tls_scratch: TlsScratchBuffer,
    /// The core's connections. The work queues may still refer to closed connections, which are skipped.
    pub(super) conns: Slab<Conn>,
    /// The number of connections accepted so far.
    incarnations: u32,
    /// Maps the slot number in the engine's connection id to the connection's key in `conns`.
    by_slot: Vec<Option<u32>>,
    network: NetworkIoRequests<E::Message>,
    /// Messages for other cores whose mailbox was full, indexed by target core.
    outbox: Vec<Vec<E::Message>>,
    /// Whether messages are waiting because another core's mailbox is full. No sockets are read
    /// meanwhile.
    held: bool,
    pub(super) reactor: Reactor,
    pub(super) calls: SocketCallBatch,
    /// The reactor's events for the next loop iteration.
    pub(super) ready: Vec<ReactorEvent>,
    pub(super) queues: ConnWorkQueues,
    pub(super) pace: SocketReadBatcher,
    pub(super) placement: ConnectionToCoreBalancer,
    pub(super) read_counts: SocketReadCounts,
    pub(super) trickle_checks: SlowSenderCheckQueue,
    trickles_checked_us: u64,
    /// Whether work remains for which no event will wake the core.
    more: bool,
    stage: CpuCoreLifecycleStage,
    metrics: Arc<Mutex<PerCoreMetrics>>,
    turns: EventLoopHistograms,
    longest_turn: LongestEventLoopIterationTracker,
    /// The time in microseconds at which the metrics are next sampled and idle buffers freed
    /// (housekeeping), and the earliest time at which that may happen.
    housekeeping_us: Option<u64>,
    housekeeping_from_us: u64,
}

impl<E: PerCoreBrokerEngine, S: PerCoreStorageIo<E>> PerCoreEventLoop<E, S> {
    pub(super) fn new(
        setup: CpuCoreStartParams,
        post: Arc<CpuCoreMailboxes<E::Message>>,
        reactor: Reactor,
        mut engine: E,
        storage: S,
    ) -> Self {
        let cores = usize::from(post.cores());
        let trickle_checks = SlowSenderCheckQueue::new(setup.intake.frame_timeout_ms);
        let memory = PerCoreInboundMemory::new(setup.intake, setup.id, &post);
        engine.count_in(memory.accounting());
        post.set_waker(setup.id, &Waker::from(reactor.bell()));
        Self {
            id: setup.id,
            placement: ConnectionToCoreBalancer::new(setup.id, post.cores(), setup.clock.us()),
            post,
            clock: setup.clock,
            engine,
            storage,
            writes: Vec::new(),
            cumulation: Cumulation::new(memory.sizes(), memory.accounting().cloned()),
            tls_scratch: TlsScratchBuffer::default(),
            memory,
            conns: Slab::new(),
            incarnations: 0,
            by_slot: Vec::new(),
            network: NetworkIoRequests::default(),
            outbox: (0..cores).map(|_| Vec::new()).collect(),
            held: false,
            reactor,
            calls: SocketCallBatch::default(),
            ready: Vec::new(),
            queues: ConnWorkQueues::default(),
            pace: SocketReadBatcher::new(setup.tick_us),
            read_counts: SocketReadCounts::default(),
            trickle_checks,
            trickles_checked_us: 0,
            more: true,
            stage: CpuCoreLifecycleStage::Running,
            metrics: setup.metrics,
            turns: EventLoopHistograms::default(),
            longest_turn: LongestEventLoopIterationTracker::new(thread_cpu_us()),
            // Publish metrics at once, so that health checks see a shard that failed at startup.
            housekeeping_us: Some(0),
            housekeeping_from_us: 0,
        }
    }

    /// This core's number.
    pub(super) fn number(&self) -> CoreId {
        self.id
    }

    /// Returns whether the core is running normally, that is, the shutdown has not begun.
    pub(super) fn is_running(&self) -> bool {
        self.stage == CpuCoreLifecycleStage::Running
    }

    /// Returns whether socket reads are paused because another core's mailbox is full.
    pub(super) fn reads_held(&self) -> bool {
        self.held
    }

    /// Runs the event loop until the broker stops.
    pub(super) fn run(mut self) {
        while self.turn() {
            self.sleep();
        }
    }

    /// Sleeps for at most `time`, and then runs one event loop iteration.
    #[cfg(test)]
    pub(super) fn turn_after(&mut self, time: Duration) {
        self.reactor.wait(Some(time), &mut self.ready);
        self.turn();
    }

    /// Runs one event loop iteration. Returns false when the core has stopped.
    pub(super) fn turn(&mut self) -> bool {
        self.post.begin(self.id);
        let began_us = self.clock.us();
        let now = MonotonicClock::at(began_us);
        let mut worked = mem::take(&mut self.more) || !self.ready.is_empty();
        self.handle_reactor_events();
        worked |= self.take_sockets(now);
        worked |= self.follow_limiter(now);
        let mail = self.take_mail(now);
        worked |= mail;
        worked |= self.poll_storage(now);
        if self.engine.next_wakeup().is_some_and(|due| due <= now.ms) {
            self.engine.run_timers(now);
            worked = true;
        }
        let is_tick = self.pace.ticks() && self.pace.begin(self.clock.us());
        if is_tick {
            self.take_ticked();
        }
        self.read_due(now);
        if (mail || self.read_counts.frames > 0) && self.queues.has_long_steps() {
            self.flush_mid_turn(now);
        }
        let bulk_us = self.read_bulk(now);
        self.read_floods(now);
        self.run_periodic_tasks(now);
        worked |= self.run_rounds(now, began_us);
        self.settle_memory();
        let us = self.clock.us();
        let input @ SocketReadCounts { frames, bytes, .. } = mem::take(&mut self.read_counts);
        let work = self.engine.take_work() + frames + (bytes >> 10);
        self.turns.largest_work = self.turns.largest_work.max(work as u64);
        self.turns.micros.record(us - began_us);
        self.queues.other_us = us - began_us - bulk_us;
        self.longest_turn.record(us - began_us, thread_cpu_us);
        self.post.worked(self.id, us - began_us);
        if bytes > 0 {
            self.turns.frames.record(frames as u64);
            self.turns.bytes.record(bytes as u64);
        }
        if bytes > 0 || is_tick {
            self.pace.record(input, self.engine.follows_commits(), us);
            if !self.pace.ticks() {
                self.take_ticked();
            }
        }
        if self.housekeeping_us.is_some_and(|due| due <= us) {
            self.housekeeping_us = None;
            self.housekeeping(us);
        } else if worked && self.housekeeping_us.is_none() {
            self.housekeeping_us = Some(self.housekeeping_from_us.max(us + HOUSEKEEPING_US));
        }
        self.stage != CpuCoreLifecycleStage::Ended
    }

    /// Lets the engine finish the event loop iteration and performs the IO that it requests, in up to `ROUNDS` rounds. Returns whether
    /// there was any work.
    fn run_rounds(&mut self, now: Now, began_us: u64) -> bool {
        for round in 0..ROUNDS {
            if !(self.engine.end_of_turn(now) | self.execute_effects(now)) {
                return round > 0;
            }
            if self.clock.us() >= began_us + ROUNDS_US {
                break;
            }
        }
        self.more = true;
        true
    }

    /// Passes storage results to the engine. The resulting send receipts are sent before any high-volume connection is read.
    fn poll_storage(&mut self, now: Now) -> bool {
        let any = self.storage.poll(&mut self.engine, now);
        let floods = |key: &usize| self.conns.get(*key).is_some_and(|conn| conn.large_reads);
        if any && (self.queues.has_long_steps() || self.queues.due.iter().any(floods)) {
            self.flush_mid_turn(now);
        }
        any
    }

    /// Starts the log writes and sends the responses produced so far in this loop iteration. The end of the iteration handles the rest.
    fn flush_mid_turn(&mut self, now: Now) {
        self.engine.end_of_turn(now);
        self.execute_effects(now);
        self.reactor.submit();
    }

    /// Runs the tasks that are triggered only by time.
    fn run_periodic_tasks(&mut self, now: Now) {
        let us = self.clock.us();
        if us >= self.trickles_checked_us + TRICKLE_CHECK_US {
            self.trickles_checked_us = us;
            self.check_trickles(now);
        }
        self.drop_closing(now);
        self.watch_memory(now);
        self.end_lingering(now);
        advance_stage(self, now);
    }

    /// Sleeps until an event arrives or a deadline is due.
    fn sleep(&mut self) {
        let busy = self.more || self.queues.has_work() || self.may_read_floods();
        if busy || !self.post.try_sleep(self.id) {
            return self.reactor.wait(Some(Duration::ZERO), &mut self.ready);
        }
        if !self.engine.has_paced_work() {
            let time = self.pause_us().map(Duration::from_micros);
            return self.reactor.wait(time, &mut self.ready);
        }
        self.reactor.wait(Some(Duration::ZERO), &mut self.ready);
        if self.ready.is_empty() {
            self.engine.hasten_paced_work();
        }
    }

    /// Returns the microseconds until the next deadline, if there is one.
    fn pause_us(&self) -> Option<u64> {
        let trickle_checks = self.trickle_checks.next().map(|due| due * 1000);
        let lingering = self.queues.lingering.front().map(|(until, _)| until * 1000);
        let now = self.clock.us();
        let next = [
            self.engine.next_wakeup().map(|due| due * 1000),
            self.pace
                .next_us()
                .filter(|_| !self.queues.ticked.is_empty()),
            trickle_checks.map(|due| due.max(self.trickles_checked_us + TRICKLE_CHECK_US)),
            self.memory.watch_due_ms(now / 1000).map(|due| due * 1000),
            self.queues.floods.due_ms().map(|due| due * 1000),
            lingering,
            self.housekeeping_us,
            (self.stage != CpuCoreLifecycleStage::Running).then_some(now + STOP_CHECK_US),
        ];
        let next = next.into_iter().flatten().min()?;
        Some(next.saturating_sub(now).max(PAUSE_LEAST_US))
    }

    fn take_sockets(&mut self, now: Now) -> bool {
        let mut taken = 0;
        while taken < SOCKETS_PER_TURN
            && let Some(accepted) = self.post.take_socket(self.id)
        {
            taken += 1;
            if self.stage == CpuCoreLifecycleStage::Running {
                self.accept(accepted, now);
            } else {
                self.post.connection_closed(self.id);
            }
        }
        self.more |= taken == SOCKETS_PER_TURN;
        taken > 0
    }

    fn accept(&mut self, mut accepted: AcceptedSocket, now: Now) {
        let id = self.engine.accept(accepted.peer, accepted.local, now);
        if let Some(certificate) = accepted.tls.as_ref().and_then(|tls| tls.peer_certificate()) {
            self.engine.peer_certificate(id, certificate);
        }
        accepted
            .pending
            .take_if(|_| self.engine.is_authenticated(id));
        let max_frame = self.engine.max_frame();
        let share = self.memory.intake.sockets.register(accepted.socket.clone());
        self.register_conn(id, |token| Conn::new(id, token, accepted, share, max_frame));
    }

    /// Registers a connection under the engine's `id`, and queues it for reading. Returns its key in `conns`.
    pub(super) fn register_conn(
        &mut self,
        id: ConnId,
        build: impl FnOnce(SocketToken) -> Conn,
    ) -> usize {
        self.incarnations = self.incarnations.wrapping_add(1);
        let entry = self.conns.vacant_entry();
        let key = entry.key();
        let token = SocketToken::new(key, self.incarnations);
        entry.insert(build(token));
        let slot = id.slot as usize;
        if self.by_slot.len() <= slot {
            self.by_slot.resize(slot + 1, None);
        }
        if let Some(entry) = self.by_slot.get_mut(slot) {
            let before = entry.replace(token.key);
            invariant!(
                before.is_none(),
                "{id:?} has the slot of connection {before:?}"
            );
        }
        self.queues.due.push(key);
        key
    }

    fn take_mail(&mut self, now: Now) -> bool {
        let mut until_us = None;
        while let Some((from, batch)) = self.post.take(self.id) {
            let until_us = *until_us.get_or_insert_with(|| self.clock.us() + STRETCH_US);
            self.engine.mail(from, batch, now);
            self.engine.end_of_read(now);
            if self.clock.us() >= until_us {
                self.more = true;
                break;
            }
        }
        if until_us.is_some() {
            self.post.wake_blocked_senders(self.id);
        }
        until_us.is_some()
    }

    /// Returns the key in `conns` for the engine's connection id, or `None` if the connection has been closed.
    pub(super) fn key_of(&self, id: ConnId) -> Option<usize> {
        let key = (*self.by_slot.get(id.slot as usize)?)? as usize;
        (self.conns.get(key)?.id == Some(id)).then_some(key)
    }

    /// Performs the storage and network IO that the engine has requested (its effects). Returns false if there was none.
    fn execute_effects(&mut self, now: Now) -> bool {
        let mut any = self.storage.carry_out(&mut self.engine, now);
        self.storage.take_writes(&mut self.writes);
        for (shard, write) in self.writes.drain(..) {
            self.reactor.write(shard, write);
        }
        let mut network = mem::take(&mut self.network);
        self.engine.take_network(&mut network);
        any |= !network.is_empty();
        self.post_mail(&mut network.mail);
        for (id, socket) in network.arrived.drain(..) {
            self.adopt_moved_conn(id, socket, now);
        }
        any |= self.resume(&mut network.resumed, now);
        // Unflushed output is retried only once per loop iteration, so that a fast reader does not delay other connections.
        let unflushed = mem::take(&mut self.queues.unflushed);
        // Sending output lets consumers receive more, so the engine needs another loop iteration to dispatch to them.
        self.more |= !unflushed.is_empty();
        self.flush_all(unflushed.into_iter().chain(network.dirty.drain(..)), now);
        for id in network.close.drain(..) {
            self.close(id, now);
        }
        for (id, topics) in network.traffic.drain(..) {
            self.move_conn_if_better(id, topics, now);
        }
        self.network = network;
        any
    }

    fn post_mail(&mut self, mail: &mut [Vec<E::Message>]) {
        if mail.len() > self.outbox.len() {
            broken!("mail for {} cores of {}", mail.len(), self.outbox.len());
        }
        for (kept, new) in self.outbox.iter_mut().zip(mail.iter_mut()) {
            kept.append(new);
        }
        let mut stuck = false;
        for (to, kept) in (0..).zip(self.outbox.iter_mut()) {
            if !kept.is_empty()
                && let Err(batch) = self.post.send(self.id, to, mem::take(kept))
            {
                *kept = batch;
                stuck = true;
            }
        }
        if mem::replace(&mut self.held, stuck) && !stuck {
            for key in mem::take(&mut self.queues.mail_blocked) {
                self.wake(key);
            }
        }
    }

    /// Closes a connection at the engine's request, after sending as much of its output as the kernel accepts.
    pub(super) fn close(&mut self, id: ConnId, now: Now) {
        if let Some(key) = self.key_of(id) {
            self.flush(key, now);
        }
        if let Some(key) = self.key_of(id) {
            self.engine.closed(id, now);
            self.unlink(key);
            self.linger(key, now.ms + LINGER_MS);
        }
    }

    /// Handles a socket that has closed or failed: notifies the engine and drops the connection.
    pub(super) fn drop_conn(&mut self, key: usize, now: Now) {
        if let Some(id) = self.conns.get(key).and_then(|conn| conn.id) {
            self.engine.closed(id, now);
            self.unlink(key);
        }
        self.remove_conn(key);
    }

    /// Releases a connection's inbound memory, and detaches the connection from the engine.
    fn unlink(&mut self, key: usize) {
        self.release_inbound(key);
        self.unlink_slot(key);
    }

    /// Removes the mapping from the engine's id to this connection.
    pub(super) fn unlink_slot(&mut self, key: usize) {
        let Some(id) = self.conns.get_mut(key).and_then(|conn| conn.id.take()) else {
            return;
        };
        let entry = self.by_slot.get_mut(id.slot as usize);
        let before = entry.and_then(Option::take).map(|key| key as usize);
        invariant!(
            before == Some(key),
            "{id:?} led to {before:?}, not to {key}"
        );
    }

    /// Drops a connection that has already been detached from the engine.
    pub(super) fn remove_conn(&mut self, key: usize) {
        self.release_inbound(key);
        if let Some(conn) = self.conns.try_remove(key) {
            // Shut the socket down, because a pending readiness poll in the kernel keeps the socket alive until it has an event.
            let armed = conn.reading == NextSocketReadTrigger::Armed || conn.write_blocked;
            if armed || conn.polled_elsewhere || conn.tls.is_some() {
                conn.shutdown(Shutdown::Both);
            }
            self.post.connection_closed(self.id);
            self.more = true;
        }
    }

    /// Frees idle receive buffers, publishes the metrics, and adapts the write limits to the disk.
    fn housekeeping(&mut self, began_us: u64) {
        self.cumulation.release_idle();
        let stats = self.engine.stats();
        if let Ok(mut shown) = self.metrics.lock() {
            shown.stats = stats;
            shown.turn_sample = self.turns;
            shown.turn_sample.longest_cpu_micros = self.longest_turn.micros();
            (self.storage).review_writes(&mut self.engine, &mut shown, began_us);
        }
        let cost = self.clock.us().saturating_sub(began_us);
        self.longest_turn.record(cost, thread_cpu_us);
        self.housekeeping_from_us = began_us + cost * HOUSEKEEPING_PART;
    }
}
