//! The interface between the runtime and an engine. The broker's engine is one implementation; the runtime's tests have
//! others.

use std::collections::{BTreeSet, VecDeque};
use std::io::IoSlice;
use std::net::SocketAddr;
use std::sync::Arc;

use vela_codec::{Accounting, Frame};
use vela_limiter::Owner;

use super::context::{ConnId, EngineCounters};
use super::message::{CoreId, SessionHandoffPayload};
use crate::base::principal::PeerCertificate;
use crate::base::time::Now;

/// Bytes that wait to be sent on one connection.
pub trait ConnectionOutput {
    /// Fills `into` with the first pending buffers, and returns how many were filled in.
    fn io_slices<'a>(&'a self, into: &mut [IoSlice<'a>]) -> usize;
    /// Removes the first `n` pending bytes after they were sent.
    fn consume(&mut self, n: usize);
    /// Returns the number of bytes waiting to be sent.
    fn queued(&self) -> usize;
    /// Returns the bytes waiting to be sent, excluding payloads that another connection's output
    /// shares and has already counted. The set identifies the counted payloads, and this output's
    /// payloads are added to it.
    fn memory(&self, _counted: &mut BTreeSet<usize>) -> usize {
        self.queued()
    }
}

/// The IO that an engine asks the runtime to perform on sockets and on the mailboxes of other
/// cores.
#[derive(Debug)]
pub struct NetworkIoRequests<M> {
    /// Connections that have output, each at most once.
    pub dirty: Vec<ConnId>,
    /// Connections that accept frames again after being throttled.
    pub resumed: Vec<ConnId>,
    /// Connections to close after sending their remaining output.
    pub close: Vec<ConnId>,
    /// Connections whose recent traffic was mostly for the topics of one core, each with that core,
    /// which may be the current core.
    pub traffic: Vec<(ConnId, CoreId)>,
    /// Connections that have moved to this core, each with its socket. The other lists may already
    /// refer to them.
    pub arrived: Vec<(ConnId, SessionHandoffPayload)>,
    /// Messages to other cores, by core.
    pub mail: Vec<Vec<M>>,
}

impl<M> Default for NetworkIoRequests<M> {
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

impl<M> NetworkIoRequests<M> {
    /// Returns whether the engine has requested no socket or mailbox IO.
    pub fn is_empty(&self) -> bool {
        self.dirty.is_empty()
            && self.resumed.is_empty()
            && self.close.is_empty()
            && self.traffic.is_empty()
            && self.arrived.is_empty()
            && self.mail.iter().all(Vec::is_empty)
    }
}

/// The memory of an engine's log buffers and log cache, in bytes.
#[derive(Default, Copy, Clone, Eq, PartialEq, Debug)]
pub struct EngineBufferUsage {
    /// Log blocks that are not committed yet, including those still being filled.
    pub log: usize,
    /// Memory that can be freed at the cost of speed: committed log blocks cached for reads, and
    /// idle block buffers kept for reuse.
    pub cache: usize,
}

/// Whether a connection's socket is to be read.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum SocketReadMode {
    /// Read the socket normally.
    Read,
    /// A publish rate limit throttles the connection: read ahead only far enough to find PING,
    /// FLOW, ACK and CLOSE among the SENDs.
    Ahead,
    /// Do not read the socket.
    Stop,
}

/// An engine's current gauges and its counters since the start, for metrics.
#[derive(Default, Clone, Debug)]
pub struct EngineStats {
    /// Number of open connections.
    pub connections: u64,
    /// Number of sessions, from any core, that have moved and whose current core this core tracks.
    pub moved_sessions: u64,
    /// Number of topics.
    pub topics: u64,
    /// Number of subscriptions.
    pub subscriptions: u64,
    /// Connected producers.
    pub producers: u64,
    /// Connected consumers.
    pub consumers: u64,
    /// The used bytes and the capacity of the memory pool for deliveries that wait to be sent.
    pub output: (u64, u64),
    /// Number of consumers that wait for memory in which to buffer their deliveries.
    pub consumers_awaiting_output: u64,
    /// Snapshots for replicated subscriptions that wait for answers.
    pub pending_snapshots: u64,
    /// How long each check of the backlog quotas took, milliseconds.
    pub quota_checks: vela_base::histogram::Histogram,
    /// Counters since the start.
    pub counters: EngineCounters,
    /// The shards of this core.
    pub shards: Vec<super::ShardStats>,
}

/// The state of a core's limit on unanswered SEND bytes, which the core's high-volume connections
/// share.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub struct InFlightPublishStats {
    /// The bytes that are left below the limit. At 0, no high-volume connection should be read.
    pub room: usize,
    /// The bytes that connections which have been at rest may send beyond the limit.
    pub passing: usize,
    /// A connection counts as a high-volume publisher, and shares the limit on unanswered SENDs, if
    /// it sends this many bytes at once.
    pub burst: usize,
}

/// How the memory for incoming frames concerns a connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum InboundStatus {
    /// The connection neither waits for memory nor keeps others waiting.
    #[default]
    Unaffected,
    /// The connection is not read, because received frames take too much memory.
    Throttled,
    /// The connection is not read, because its incomplete frame waits for admission.
    Waiting,
    /// The connection's frame is slow or silent, and holds memory that others wait for.
    Blocking,
}

/// One core's broker logic: single-threaded, without IO, driven by events and the time.
pub trait PerCoreBrokerEngine: 'static {
    /// The type of messages that cores send to each other.
    type Message: Send + 'static;
    /// Output of one connection.
    type Out: ConnectionOutput;

    /// Sets the receive buffer accounting, to which copies of received data are charged.
    fn count_in(&mut self, _accounting: Option<&Arc<dyn Accounting>>) {}
    /// Returns the work units done since the last call: one for each internal message handled, and
    /// for each entry or KiB that dispatch examined.
    fn take_work(&mut self) -> usize {
        0
    }
    /// Registers a newly accepted connection, and returns its id.
    fn accept(&mut self, peer: SocketAddr, local: SocketAddr, now: Now) -> ConnId;
    /// The peer showed this certificate in its TLS handshake. Called before the connection's first frame.
    fn peer_certificate(&mut self, _conn: ConnId, _certificate: PeerCertificate) {}
    /// Whether the connection is past authentication. Always true where authentication is off.
    fn is_authenticated(&mut self, _conn: ConnId) -> bool {
        true
    }
    /// Largest frame accepted, its size field included, in bytes.
    fn max_frame(&self) -> usize;
    /// Returns whether the engine accepts the next frame of this connection.
    fn wants_frames(&mut self, conn: ConnId) -> bool;
    /// For a throttled connection, returns the index in its queue of a received frame that may be
    /// handled ahead of the others.
    fn passing(&mut self, _conn: ConnId, _frames: &VecDeque<Frame>) -> Option<usize> {
        None
    }
    /// Whether the socket is to be read.
    fn read_rule(&mut self, conn: ConnId) -> SocketReadMode {
        if self.wants_frames(conn) {
            SocketReadMode::Read
        } else {
            SocketReadMode::Stop
        }
    }
    /// Returns whether several connections keep the core busy, so that the runtime should serve
    /// them in small slices for fairness.
    fn serves_in_small_parts(&self) -> bool {
        false
    }
    /// Returns the bytes of unanswered SENDs at which a connection must yield to other connections.
    fn publish_share(&self) -> usize {
        usize::MAX
    }
    /// Returns the state of the publish window, the limit on unanswered SEND bytes that high-volume
    /// connections share, if there is one.
    fn window(&self) -> Option<InFlightPublishStats> {
        None
    }
    /// Starts or ends a connection's wait for room under the core's limit on unanswered SEND bytes.
    /// Returns whether the connection waits; a connection without producers never does.
    fn await_window(&mut self, _conn: ConnId, _waits: bool, _now: Now) -> bool {
        false
    }
    /// Prevents a keep-alive timeout for the connection, because part of a frame has arrived, or
    /// the socket is not read far enough to see activity.
    fn excused(&mut self, _conn: ConnId, _now: Now) {}
    /// Returns the tenant whose share of memory a connection's incomplete frames use: the tenant of
    /// the connection's first producer.
    fn publishing_tenant(&mut self, _conn: ConnId) -> Owner {
        Owner::BROKER
    }
    /// Returns whether reading from the connection is paused because the client does not read its
    /// output.
    fn is_choked(&mut self, _conn: ConnId) -> bool {
        false
    }
    /// Reports a change in how the memory for incoming frames concerns a connection. Used only for
    /// diagnosis.
    fn set_inbound_status(&mut self, _conn: ConnId, _status: InboundStatus, _now: Now) {}
    /// Returns whether a throttled connection's queued frames may contain a keep-alive signal that
    /// cannot be handled yet.
    fn may_hide_life(&self, _frames: &VecDeque<Frame>) -> bool {
        false
    }
    /// Handles one frame of a connection that is accepting frames.
    fn frame(&mut self, conn: ConnId, frame: Frame, now: Now);
    /// Called after all frames of one socket read were passed to the engine. Processing them now
    /// finds their bytes in the CPU cache, and frees the receive buffer so that the next read need
    /// not allocate and zero another.
    fn end_of_read(&mut self, _now: Now) {}
    /// Called when a connection has closed.
    fn closed(&mut self, conn: ConnId, now: Now);
    /// Whether the connection can move to another core now.
    fn may_move(&mut self, _conn: ConnId) -> bool {
        false
    }
    /// Starts moving a connection to core `to`, if [`Self::may_move`] allows it. The connection's
    /// id becomes invalid. The `socket` reappears in [`NetworkIoRequests::arrived`] of the destination
    /// core.
    fn depart(&mut self, _conn: ConnId, _to: CoreId, _socket: SessionHandoffPayload) {}
    /// The pending output; `None` for a closed connection.
    fn output(&mut self, conn: ConnId) -> Option<&mut Self::Out>;
    /// Called after some of a connection's output was sent.
    fn sent(&mut self, conn: ConnId, now: Now);
    /// Called when the socket could not accept all of the connection's pending output.
    fn blocked(&mut self, _: ConnId, _: Now) {}
    /// Handles a batch of messages from another core, in the order in which they were sent.
    fn mail(&mut self, from: CoreId, batch: Vec<Self::Message>, now: Now);

    /// Runs the timers that are due, as announced by [`PerCoreBrokerEngine::next_wakeup`].
    fn run_timers(&mut self, now: Now);
    /// When [`PerCoreBrokerEngine::run_timers`] is due next, in milliseconds of [`Now::ms`].
    fn next_wakeup(&self) -> Option<u64>;
    /// Finishes an event loop iteration: dispatches messages and seals the blocks to write. Returns
    /// `true` if work remains, in which case the next iteration must not wait for an event.
    fn end_of_turn(&mut self, now: Now) -> bool;
    /// Returns whether log blocks go to a cluster's write-ahead log that is written without a fixed
    /// interval, so that every event loop iteration with messages may cost a database transaction.
    fn follows_commits(&self) -> bool {
        false
    }

    /// Returns whether background work is pausing only to leave the core to clients.
    fn has_paced_work(&self) -> bool {
        false
    }

    /// Lets that work continue in the next event loop iteration, because the core has no other.
    fn hasten_paced_work(&mut self) {}
    /// Starts a graceful shutdown: accepts no new work, and finishes the work in flight.
    fn shutdown(&mut self);
    /// Whether everything appended to the log is committed and answered.
    fn is_quiet(&self) -> bool;
    /// Completes a graceful shutdown once all cores are idle, by writing the checkpoints that speed
    /// up the next startup.
    fn checkpoint(&mut self);

    /// Moves the engine's pending socket and mailbox IO requests into `into`, whose lists are
    /// empty.
    fn take_network(&mut self, into: &mut NetworkIoRequests<Self::Message>);
    /// Returns the memory of the engine's buffers, excluding connection output, which the runtime
    /// counts itself. Called at the end of each event loop iteration.
    fn buffer_memory(&self) -> EngineBufferUsage {
        EngineBufferUsage::default()
    }
    /// Frees this many bytes of the log block cache, or all of it, because memory is short.
    fn shrink_cache(&mut self, _bytes: u64) {}
    /// Gauges and counters for `/metrics`.
    fn stats(&self) -> EngineStats;
}
