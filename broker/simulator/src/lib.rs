//! A whole broker in one thread, without sockets, disks or clocks. The engines and drivers of all cores run one small
//! step at a time, in the order that the test chooses.
//!
//! [`World::steps`] lists the possible steps and [`World::apply`] performs one. [`World::run_until_idle`] performs all
//! of them, for tests that do not care about the order. Nothing here is random or reads a clock, so repeating the calls
//! repeats a run exactly.
//!
//! This crate is internal: any release may change its API.

#![allow(dead_code, unreachable_pub, missing_docs)]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing
)]

mod authentication;
pub mod bucket;
pub mod client;
pub mod cluster;
mod connection_moves;
pub mod control;
mod drive;
mod error_rules;
mod faults;
mod isolated;
mod machine;
mod metadata;
pub mod regions;
mod replay;
pub mod rng;
pub mod scenario;
mod storage;

use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, channel};
use vela_engine::PerCoreBrokerEngine as _;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::{Bytes, BytesMut};
use vela_codec::{Accounting, Cumulation, Frame, FrameDecoder, Sizes};
use vela_engine::admin::{AdminRequest, AdminResponder, AdminResponse, TopicRequest};
use vela_engine::{
    ConnId, CoreId, CpuCoreMessage, Engine, EngineMessage, Now, ServiceAddress, Settings,
};
use vela_log::idle::RecoveryMemoryLimits;
use vela_log::{Position, ShardLogConfig, ShardState};
use vela_proto::BaseCommand;
use vela_test_support::memory::{MemoryWal, MemoryWalOptions};

pub use self::faults::InjectedEngineFault;
use self::storage::SimulatedShardLog;

/// The root of the repository, for tests that read sources and documents.
pub fn repository() -> &'static std::path::Path {
    let mut folders = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    folders.nth(2).unwrap()
}

/// Counts the allocated bytes of receive buffers, at the point of allocation.
#[derive(Default, Debug)]
pub struct ReceiveMemoryCounter {
    bytes: AtomicI64,
    /// The total bytes ever allocated.
    total: AtomicI64,
}

impl ReceiveMemoryCounter {
    /// Returns the bytes that are currently allocated.
    pub fn bytes(&self) -> i64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Bytes ever allocated.
    pub fn total(&self) -> i64 {
        self.total.load(Ordering::Relaxed)
    }
}

impl Accounting for ReceiveMemoryCounter {
    fn allocated(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as i64, Ordering::Relaxed);
        self.total.fetch_add(bytes as i64, Ordering::Relaxed);
    }

    fn released(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes as i64, Ordering::Relaxed);
    }
}

/// The configuration of a simulated broker.
#[derive(Clone, Debug)]
pub struct SimulatedBrokerConfig {
    pub cores: CoreId,
    pub shards: u32,
    pub settings: Settings,
    pub service: ServiceAddress,
    /// The configuration of each shard's log. Its `budget_bytes` is also used as the engine's
    /// `log_budget`.
    pub shard: ShardLogConfig,
    /// The bytes of log writes that may be in flight, and the write interval in milliseconds, as
    /// passed to [`Engine::pace_writes`].
    pub write_pace: (usize, u64),
    pub wal: MemoryWalOptions,
    /// Selects which topics are kept in compact, unloaded form when the broker starts.
    pub packing: RecoveryMemoryLimits,
    pub sizes: Sizes,
    pub namespaces: Vec<String>,
    pub fault: InjectedEngineFault,
    /// The storage format that is passed to the engines at each start.
    pub format: Option<vela_log::Format>,
    /// Whether the engine's invariants are checked after every event loop iteration, which takes
    /// time proportional to the number of topics, and each checkpoint is compared with a replay of
    /// the log.
    pub audits: bool,
    /// Which frames clients decode and keep.
    pub keeps: fn(&Frame) -> bool,
    /// The initial monotonic and wall-clock time.
    pub now: Now,
}

impl Default for SimulatedBrokerConfig {
    fn default() -> Self {
        SimulatedBrokerConfig {
            cores: 2,
            shards: 2,
            write_pace: (0, 0),
            settings: Settings::default(),
            service: ServiceAddress {
                advertised: None,
                port: 6650,
                ..ServiceAddress::default()
            },
            shard: ShardLogConfig {
                outline_bytes: 1 << 20,
                ..ShardLogConfig::default()
            },
            wal: MemoryWalOptions::default(),
            packing: RecoveryMemoryLimits::within(u64::MAX, 1),
            sizes: Sizes::default(),
            namespaces: vec!["public/default".into()],
            fault: InjectedEngineFault::None,
            format: None,
            audits: true,
            keeps: |_| true,
            now: Now {
                ms: 1_000,
                wall_ms: 1_700_000_000_000,
            },
        }
    }
}

/// A handle to a simulated connection, valid for the lifetime of its [`World`].
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Hash, Debug)]
pub struct SimulatedConnectionHandle(pub usize);

/// One frame from the broker.
#[derive(Clone, Debug)]
pub struct IncomingFrame {
    pub command: BaseCommand,
    /// The bytes after the command: for a MESSAGE, the entry.
    pub rest: Bytes,
}

/// Both ends of a simulated connection.
pub struct SimulatedConnection {
    pub core: CoreId,
    pub id: ConnId,
    /// Bytes that the client has sent and the broker has not read.
    to_broker: BytesMut,
    decoder: FrameDecoder,
    /// Decoded frames that are queued because the engine was not accepting any from this
    /// connection.
    frames: VecDeque<Frame>,
    from_broker: FrameDecoder,
    rules: error_rules::ErrorRules,
    /// Frames that the client has received and the test has not taken.
    pub received: VecDeque<IncomingFrame>,
    /// The received bytes, for a client that decodes frames itself.
    raw: Option<BytesMut>,
    /// Whether the engine has reported pending output.
    dirty: bool,
    close_asked: bool,
    /// Whether reading from the socket is paused. As in the real runtime, this is checked again
    /// when the engine resumes the connection.
    asleep: bool,
    /// Whether decoded frames stay queued until the engine resumes the connection.
    left_over: bool,
    /// Whether the connection is registered with the engine.
    pub open: bool,
    /// Whether the client has stopped reading.
    pub stuck: bool,
}

struct SimulatedCpuCore {
    engine: Engine,
    cumulation: Cumulation,
    /// Whether anything has happened since the core's last event loop iteration.
    awake: bool,
    driver: vela_driver::StorageDriver<storage::SimulatedWal, metadata::SimulatedMetadataChannel>,
}

/// An event that can happen next in the simulation.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Debug)]
pub enum SimulationStep {
    /// The broker reads a socket.
    Read(SimulatedConnectionHandle),
    /// A connection's queued frames are handed to the engine.
    Frames(SimulatedConnectionHandle),
    /// A core finishes an event loop iteration.
    Turn(CoreId),
    /// A batch of messages from the first core arrives at the second.
    Mail(CoreId, CoreId),
    /// Output goes to a client.
    Output(SimulatedConnectionHandle),
    /// A connection is closed at the engine's request.
    Close(SimulatedConnectionHandle),
    /// The oldest pending log write of a shard completes.
    Write(u32),
    /// A later log write of a shard completes before the oldest one.
    WriteYounger(u32),
    /// The oldest pending log read of a shard completes.
    ReadBack(u32),
    /// A shard's background sort job, which builds a sorted table from the log, performs one I/O
    /// call or completes.
    Sort(u32),
    /// A shard's background job that merges sorted tables or counts their live bytes performs one
    /// I/O call or completes.
    Merge(u32),
    /// A shard's checkpoint becomes durable.
    Checkpoint(u32),
    /// The metadata store answers its oldest request.
    Metadata,
    /// A core receives a metadata change.
    Notice(CoreId),
    /// A shard that has left a core arrives at its new one.
    Arrive(u32),
}

/// A simulated broker together with its clients' connections, disks, metadata store and clock.
pub struct World {
    pub config: SimulatedBrokerConfig,
    pub retained: Arc<ReceiveMemoryCounter>,
    pub now: Now,
    pub conns: Vec<SimulatedConnection>,
    pub epoch: u64,
    pub routing: Arc<vela_engine::ShardToCoreMap>,
    account: vela_limiter::Account,
    cores: Vec<SimulatedCpuCore>,
    shards: Vec<SimulatedShardLog>,
    /// The messages in transit between cores, indexed by `from * cores + to`. Each inner vector is
    /// the batch from one event loop iteration.
    mail: Vec<VecDeque<Vec<EngineMessage>>>,
    metadata: metadata::SimulatedMetadataStore,
    leaked: Vec<Frame>,
    /// The number of events that the injected fault could have affected.
    chances: u64,
    /// The number of times the injected fault was triggered.
    pub struck: u64,
    /// While set, no disk write completes.
    pub disk_paused: bool,
    /// While set, no disk read completes.
    pub reads_paused: bool,
    /// The credentials that wait for verification, and (`verifier_paused`) whether verification is
    /// paused.
    pub authentications: Vec<vela_engine::authentication::AuthRequest>,
    pub verifier_paused: bool,
    /// The random number generator for connection moves, and `n` for their probability of one in
    /// `n`.
    random_moves: Option<(rng::Rng, u64)>,
    /// The number of connections that have moved to another core.
    pub connection_moves: u64,
    /// The engines' reports of which core owns the topics that a connection mostly uses.
    pub traffic: Vec<(SimulatedConnectionHandle, CoreId)>,
    /// The number of steps performed.
    pub step_count: u64,
    /// The number of log segments deleted.
    pub dropped_segments: u64,
    pub checkpoints_done: u64,
    /// The number of reads that went to the log because the entry was not in memory.
    pub reads_done: u64,
}

impl World {
    /// A new broker with empty shards.
    pub fn new(config: SimulatedBrokerConfig) -> World {
        let retained = Arc::new(ReceiveMemoryCounter::default());
        let mut metadata = metadata::SimulatedMetadataStore::default();
        for namespace in &config.namespaces {
            metadata.set(&format!("namespace/{namespace}"), Some("{}".into()));
        }
        let options = storage::wal_options(&config);
        let mut world = World {
            now: config.now,
            mail: Vec::new(),
            conns: Vec::new(),
            account: vela_limiter::Account::default(),
            cores: Vec::new(),
            shards: (0..config.shards)
                .map(|shard| SimulatedShardLog::new(MemoryWal::new(shard, 1, options, None)))
                .collect(),
            epoch: 1,
            retained,
            metadata,
            leaked: Vec::new(),
            chances: 0,
            struck: 0,
            disk_paused: false,
            reads_paused: false,
            authentications: Vec::new(),
            verifier_paused: false,
            random_moves: None,
            connection_moves: 0,
            traffic: Vec::new(),
            step_count: 0,
            dropped_segments: 0,
            checkpoints_done: 0,
            routing: Arc::default(),
            reads_done: 0,
            config,
        };
        let states = (0..world.config.shards)
            .map(|_| ShardState::default())
            .collect();
        world.start(states);
        world
    }

    /// Opens a client connection to a core.
    pub fn open(&mut self, core: CoreId) -> SimulatedConnectionHandle {
        let local = SocketAddr::from(([127, 0, 0, 1], self.config.service.port));
        self.open_at(core, local)
    }

    /// Opens a client connection to a core, at the broker address `local`.
    pub fn open_at(&mut self, core: CoreId, local: SocketAddr) -> SimulatedConnectionHandle {
        let peer = SocketAddr::from(([127, 0, 0, 1], 40_000 + (self.conns.len() % 20_000) as u16));
        let now = self.now;
        let engine = &mut self.cores[usize::from(core)].engine;
        let id = engine.accept(peer, local, now);
        let max = engine.max_frame();
        self.conns.push(SimulatedConnection {
            core,
            id,
            to_broker: BytesMut::new(),
            decoder: FrameDecoder::new(max),
            frames: VecDeque::new(),
            from_broker: FrameDecoder::new(64 << 20),
            rules: error_rules::ErrorRules::default(),
            received: VecDeque::new(),
            raw: None,
            dirty: false,
            close_asked: false,
            asleep: false,
            left_over: false,
            open: true,
            stuck: false,
        });
        SimulatedConnectionHandle(self.conns.len() - 1)
    }

    /// The client sends bytes; the broker reads them later.
    pub fn feed(&mut self, peer: SimulatedConnectionHandle, bytes: &[u8]) {
        if self.conns[peer.0].open {
            self.conns[peer.0].to_broker.extend_from_slice(bytes);
        }
    }

    /// The client disconnects; the bytes that the broker has not read are lost.
    pub fn cut(&mut self, peer: SimulatedConnectionHandle) {
        let conn = &mut self.conns[peer.0];
        if conn.open {
            conn.to_broker.clear();
            self.hang_up(peer);
        }
    }

    /// The broker closes a connection.
    pub fn hang_up(&mut self, peer: SimulatedConnectionHandle) {
        let now = self.now;
        let conn = &mut self.conns[peer.0];
        conn.open = false;
        conn.dirty = false;
        conn.to_broker.clear();
        conn.frames.clear();
        conn.decoder = FrameDecoder::new(1024);
        let core = &mut self.cores[usize::from(conn.core)];
        core.engine.closed(conn.id, now);
        core.awake = true;
    }

    /// Takes everything that a client has received.
    pub fn take(&mut self, peer: SimulatedConnectionHandle) -> Vec<IncomingFrame> {
        self.conns[peer.0].received.drain(..).collect()
    }

    /// Whether the broker considers the connection open.
    pub fn is_open(&self, peer: SimulatedConnectionHandle) -> bool {
        self.conns[peer.0].open
    }

    /// Bytes that the client has sent and the broker has not read.
    pub fn unread(&self, peer: SimulatedConnectionHandle) -> usize {
        self.conns[peer.0].to_broker.len()
    }

    /// Returns the number of a connection's decoded frames that the engine has not accepted yet.
    pub fn waiting_frames(&self, peer: SimulatedConnectionHandle) -> usize {
        self.conns[peer.0].frames.len()
    }

    /// Returns the bytes of a connection's output that have not been sent to the client.
    pub fn output_len(&mut self, peer: SimulatedConnectionHandle) -> usize {
        let conn = &self.conns[peer.0];
        if !conn.open {
            return 0;
        }
        self.cores[usize::from(conn.core)]
            .engine
            .output(conn.id)
            .map_or(0, |out| out.len())
    }

    pub fn wants_frames(&mut self, peer: SimulatedConnectionHandle) -> bool {
        let conn = &self.conns[peer.0];
        conn.open
            && self.cores[usize::from(conn.core)]
                .engine
                .wants_frames(conn.id)
    }

    /// Tells the keep-alive check not to count a connection's silence, as the real runtime does
    /// while the socket may hold unread data.
    pub fn excuse(&mut self, peer: SimulatedConnectionHandle) {
        let conn = &self.conns[peer.0];
        self.cores[usize::from(conn.core)]
            .engine
            .excused(conn.id, self.now);
    }

    pub fn engine(&self, core: CoreId) -> &Engine {
        &self.cores[usize::from(core)].engine
    }

    pub fn engine_mut(&mut self, core: CoreId) -> &mut Engine {
        self.cores[usize::from(core)].awake = true;
        &mut self.cores[usize::from(core)].engine
    }

    pub fn wal(&self, shard: u32) -> &MemoryWal {
        &self.shards[shard as usize].wal
    }

    /// Schedules an event loop iteration on every core.
    pub fn wake_all(&mut self) {
        for core in &mut self.cores {
            core.awake = true;
        }
    }

    /// Advances the clocks by `ms` and runs the timers that are due.
    pub fn advance(&mut self, ms: u64) {
        self.now.ms += ms;
        self.now.wall_ms += ms;
        for core in &mut self.cores {
            if core
                .engine
                .next_wakeup()
                .is_some_and(|at| at <= self.now.ms)
            {
                core.engine.run_timers(self.now);
                core.awake = true;
            }
        }
    }

    /// Advances time by `ms` in increments of `step`, running until idle after each.
    pub fn pass(&mut self, ms: u64, step: u64) {
        self.wake_all();
        self.run_until_idle();
        for _ in 0..ms.div_ceil(step) {
            self.advance(step);
            self.run_until_idle();
        }
    }

    /// Terminates a topic and runs until idle. Returns its last position, or the refusal.
    pub fn terminate(&mut self, topic: &str) -> Option<Result<Position, String>> {
        Some(match self.ask(topic, TopicRequest::Terminate)? {
            AdminResponse::Id { position, .. } => Ok(position),
            refusal => Err(format!("{refusal:?}")),
        })
    }

    /// Sends an admin request to a core, as HTTP does, without waiting.
    pub fn request(&mut self, core: CoreId, request: AdminRequest) -> Receiver<AdminResponse> {
        let (sender, receiver) = channel();
        let message = CpuCoreMessage::Admin {
            responder: AdminResponder::new(move |answer| drop(sender.send(answer))),
            request: Box::new(request),
        };
        let now = self.now;
        self.engine_mut(core).mail(core, vec![message.into()], now);
        receiver
    }

    /// Sends a request about a topic to the core that owns it.
    pub fn request_topic(&mut self, topic: &str, request: TopicRequest) -> Receiver<AdminResponse> {
        let (core, _) = self.home(topic);
        let name = vela_engine::name::TopicName::parse(topic).unwrap();
        self.request(core, AdminRequest::Topic { name, request })
    }

    /// Sends a request about a topic and runs until idle. `None` if there was no answer.
    pub fn ask(&mut self, topic: &str, request: TopicRequest) -> Option<AdminResponse> {
        let answer = self.request_topic(topic, request);
        self.run_until_idle();
        answer.try_recv().ok()
    }

    /// Bytes of output that wait for clients.
    pub fn totals_output(&mut self) -> usize {
        let conns: Vec<(CoreId, ConnId)> = self.conns.iter().map(|c| (c.core, c.id)).collect();
        let output = |(core, id): (CoreId, ConnId)| {
            let core = self.cores.get_mut(usize::from(core))?;
            core.engine.output(id).map(|output| output.len())
        };
        conns.into_iter().filter_map(output).sum()
    }

    /// Live receive memory after the idle receive buffers are released.
    pub fn retained_bytes(&mut self) -> i64 {
        for core in &mut self.cores {
            core.cumulation.release_idle();
        }
        self.retained.bytes()
    }

    /// Returns the number of a shard's log blocks that are submitted and not written.
    pub fn log_queue(&self, shard: u32) -> usize {
        self.wal(shard).pending_writes().len()
    }

    /// Returns the number of messages in transit between cores.
    pub fn mail_len(&self) -> usize {
        self.mail.iter().flatten().map(Vec::len).sum()
    }

    /// The core and shard of a topic.
    pub fn home(&self, topic: &str) -> (CoreId, u32) {
        let name = vela_engine::name::TopicName::parse(topic).unwrap();
        let route = self.routing.route(&name);
        (route.core, route.shard)
    }

    /// Returns the first of the topics `base-0`, `base-1`, … that `core` serves.
    pub fn topic_on(&self, core: CoreId, base: &str) -> String {
        (0..)
            .map(|i| format!("persistent://public/default/{base}-{i}"))
            .find(|name| self.home(name).0 == core)
            .unwrap()
    }

    /// The sums of the engines' statistics.
    pub fn totals(&self) -> vela_engine::EngineStats {
        let mut sum = vela_engine::EngineStats::default();
        for core in &self.cores {
            let stats = core.engine.stats();
            sum.connections += stats.connections;
            sum.moved_sessions += stats.moved_sessions;
            sum.topics += stats.topics;
            sum.subscriptions += stats.subscriptions;
            sum.producers += stats.producers;
            sum.consumers += stats.consumers;
            sum.counters.protocol_errors += stats.counters.protocol_errors;
            sum.counters.messages_dropped += stats.counters.messages_dropped;
            sum.counters.entries_hidden += stats.counters.entries_hidden;
            sum.counters.messages_in += stats.counters.messages_in;
            sum.counters.messages_out += stats.counters.messages_out;
        }
        sum
    }
}
