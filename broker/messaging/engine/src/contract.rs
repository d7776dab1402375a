//! The interface between the runtime and an engine. The broker's engine is one implementation; the runtime's tests have
//! others.

use std::collections::{BTreeSet, VecDeque};
use std::io::IoSlice;
use std::net::SocketAddr;
use std::sync::Arc;

use vela_codec::{Accounting, Frame};
use vela_limiter::Owner;

use super::context::{ConnId, Counters};
use super::message::{CoreId, Parcel};
use super::principal::PeerCertificate;
use super::time::Now;

/// Bytes that wait to be sent on one connection.
pub trait Output {
    /// Fills `into` with the first pending pieces and returns their number.
    fn io_slices<'a>(&'a self, into: &mut [IoSlice<'a>]) -> usize;
    /// The first `n` waiting bytes were sent.
    fn consume(&mut self, n: usize);
    /// Bytes that wait.
    fn queued(&self) -> usize;
    /// Bytes that wait, without payloads that are shared with an output that was counted before. The set identifies those payloads,
    /// and gets the ones of this output.
    fn memory(&self, _counted: &mut BTreeSet<usize>) -> usize {
        self.queued()
    }
}

/// An engine's effects on sockets and mailboxes.
#[derive(Debug)]
pub struct NetworkEffects<M> {
    /// Connections that have output, each at most once.
    pub dirty: Vec<ConnId>,
    /// Connections whose frames are wanted again.
    pub resumed: Vec<ConnId>,
    /// Connections to close after what they have to send.
    pub close: Vec<ConnId>,
    /// Connections whose traffic has lately gone mostly to one core, with that core. It may be this one.
    pub traffic: Vec<(ConnId, CoreId)>,
    /// Connections that have moved here, each with its socket. The other lists may name them already.
    pub arrived: Vec<(ConnId, Parcel)>,
    /// Messages to other cores, by core.
    pub mail: Vec<Vec<M>>,
}

impl<M> Default for NetworkEffects<M> {
    fn default() -> Self {
        Self {
            dirty: Vec::new(),
            resumed: Vec::new(),
            close: Vec::new(),
            traffic: Vec::new(),
            arrived: Vec::new(),
            mail: Vec::new(),
        }
    }
}

impl<M> NetworkEffects<M> {
    /// Whether there are no effects.
    pub fn is_empty(&self) -> bool {
        self.dirty.is_empty()
            && self.resumed.is_empty()
            && self.close.is_empty()
            && self.traffic.is_empty()
            && self.arrived.is_empty()
            && self.mail.iter().all(Vec::is_empty)
    }
}

/// Memory of buffers that an engine keeps, bytes.
#[derive(Default, Copy, Clone, Eq, PartialEq, Debug)]
pub struct Buffers {
    /// Log blocks that are not committed, the open ones included.
    pub log: usize,
    /// Memory that only serves speed: committed blocks for reads, and idle blocks for reuse.
    pub cache: usize,
}

/// Whether a connection's socket is to be read.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum ReadRule {
    /// Yes.
    Read,
    /// A publish rate holds the connection: read ahead far enough to find PING, FLOW, ACK and CLOSE among the SENDs.
    Ahead,
    /// No.
    Stop,
}

/// An engine's current gauges and its counters since the start, for metrics.
#[derive(Default, Clone, Debug)]
pub struct EngineStats {
    /// Connections.
    pub connections: u64,
    /// Sessions of any core whose place this core knows because they have moved.
    pub moved_sessions: u64,
    /// Topics.
    pub topics: u64,
    /// Subscriptions.
    pub subscriptions: u64,
    /// Connected producers.
    pub producers: u64,
    /// Connected consumers.
    pub consumers: u64,
    /// Bytes in the pool of output, and its size.
    pub output: (u64, u64),
    /// Consumers that wait for that pool.
    pub consumers_awaiting_output: u64,
    /// Snapshots for replicated subscriptions that wait for answers.
    pub pending_snapshots: u64,
    /// How long each check of the backlog quotas took, milliseconds.
    pub quota_checks: vela_base::histogram::Histogram,
    /// Counters since the start.
    pub counters: Counters,
    /// The shards of this core.
    pub shards: Vec<super::ShardStats>,
}

/// The room for unanswered SENDs that the floods of a core share.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub struct Window {
    /// No flood is to be read.
    pub is_full: bool,
    /// A connection floods if it sends so many bytes at once.
    pub burst: usize,
}

/// One core's broker logic: single-threaded, without IO, driven by events and the time.
pub trait CoreEngine: 'static {
    /// What cores send each other.
    type Message: Send + 'static;
    /// Output of one connection.
    type Out: Output;

    /// Sets the accounting that copies of receive memory are counted in.
    fn count_in(&mut self, _accounting: Option<&Arc<dyn Accounting>>) {}
    /// The work since the last call: one unit for each internal message, and for each entry or KiB that was examined.
    fn take_work(&mut self) -> usize {
        0
    }
    /// A connection was accepted.
    fn accept(&mut self, peer: SocketAddr, local: SocketAddr, now: Now) -> ConnId;
    /// The peer showed this certificate in its TLS handshake. Called before the connection's first frame.
    fn peer_certificate(&mut self, _conn: ConnId, _certificate: PeerCertificate) {}
    /// Whether the connection is past authentication. Always true where authentication is off.
    fn is_authenticated(&mut self, _conn: ConnId) -> bool {
        true
    }
    /// Largest frame accepted, its size field included, in bytes.
    fn max_frame(&self) -> usize;
    /// Whether the next frame of this connection may be handed over.
    fn wants_frames(&mut self, conn: ConnId) -> bool;
    /// While no frames are wanted: the index of a waiting frame that may be handled nevertheless.
    fn passing(&mut self, _conn: ConnId, _frames: &VecDeque<Frame>) -> Option<usize> {
        None
    }
    /// Whether the socket is to be read.
    fn read_rule(&mut self, conn: ConnId) -> ReadRule {
        if self.wants_frames(conn) {
            ReadRule::Read
        } else {
            ReadRule::Stop
        }
    }
    /// Whether several connections keep the core busy, so that none is to be served long before the others.
    fn serves_in_small_parts(&self) -> bool {
        false
    }
    /// Bytes of unanswered SENDs from which a connection waits for the others.
    fn publish_share(&self) -> usize {
        usize::MAX
    }
    /// The window for floods, if there is one.
    fn window(&self) -> Option<Window> {
        None
    }
    /// A connection is to wait for the window, or waits no more. Returns whether it does: one without producers never has to.
    fn await_window(&mut self, _conn: ConnId, _waits: bool, _now: Now) -> bool {
        false
    }
    /// Excuses the peer's silence: part of a frame has arrived, or the socket is not read far enough to see a sign of
    /// life.
    fn excused(&mut self, _conn: ConnId, _now: Now) {}
    /// The tenant in whose turn a connection's unfinished frames get memory: that of its first producer.
    fn publishing_tenant(&mut self, _conn: ConnId) -> Owner {
        Owner::BROKER
    }
    /// Whether the peer is not read because it does not read its own output.
    fn is_choked(&mut self, _conn: ConnId) -> bool {
        false
    }
    /// The socket is no longer read for lack of memory, or is read again. Only for diagnosis.
    fn held_by_memory(&mut self, _conn: ConnId, _held: bool, _now: Now) {}
    /// Whether a sign of life may be among the waiting frames of a connection, none of which may be handled.
    fn may_hide_life(&self, _frames: &VecDeque<Frame>) -> bool {
        false
    }
    /// One frame of a connection whose frames are wanted.
    fn frame(&mut self, conn: ConnId, frame: Frame, now: Now);
    /// All frames of one read were handed over. An engine that processes them now finds their bytes in the CPU cache,
    /// and frees the receive buffer for the next read, which otherwise has to allocate and zero another.
    fn end_of_read(&mut self, _now: Now) {}
    /// The connection is closed.
    fn closed(&mut self, conn: ConnId, now: Now);
    /// Whether the connection can move to another core now.
    fn may_move(&mut self, _conn: ConnId) -> bool {
        false
    }
    /// Begins to move a connection that [may](Self::may_move). Its id is no longer valid. The `socket` comes out in
    /// [`NetworkEffects::arrived`] of core `to`.
    fn depart(&mut self, _conn: ConnId, _to: CoreId, _socket: Parcel) {}
    /// The pending output; `None` for a closed connection.
    fn output(&mut self, conn: ConnId) -> Option<&mut Self::Out>;
    /// Some of the output was sent.
    fn sent(&mut self, conn: ConnId, now: Now);
    /// The socket took nothing more of the output, or not all of it.
    fn blocked(&mut self, _: ConnId, _: Now) {}
    /// Messages of another core, in the order in which it sent them.
    fn mail(&mut self, from: CoreId, batch: Vec<Self::Message>, now: Now);

    /// Something that [`CoreEngine::next_wakeup`] named is due.
    fn run_timers(&mut self, now: Now);
    /// When [`CoreEngine::run_timers`] is due next, in milliseconds of [`Now::ms`].
    fn next_wakeup(&self) -> Option<u64>;
    /// All events of this turn were delivered: dispatch, and seal the blocks to write. True if work is left for the
    /// next turn, which must not wait for an event.
    fn end_of_turn(&mut self, now: Now) -> bool;
    /// Whether the blocks go to a journal without a beat, so that each turn with messages may cost a transaction.
    fn follows_commits(&self) -> bool {
        false
    }
    /// Clean stop, first part: take nothing new, finish what is in flight.
    fn shutdown(&mut self);
    /// Whether everything appended to the log is committed and answered.
    fn is_quiet(&self) -> bool;
    /// Clean stop, last part, when all cores are quiet: write the checkpoints that make the next start quick.
    fn checkpoint(&mut self);

    /// Moves the effects on sockets and mailboxes into `into`, whose lists are empty.
    fn take_network(&mut self, into: &mut NetworkEffects<Self::Message>);
    /// The engine's buffers, except the output of connections, which the runtime adds up. Called at the end of each
    /// turn.
    fn buffer_memory(&self) -> Buffers {
        Buffers::default()
    }
    /// Memory is short: release this many bytes of the cache, or all of it.
    fn shrink_cache(&mut self, _bytes: u64) {}
    /// Gauges and counters for `/metrics`.
    fn stats(&self) -> EngineStats;
}
