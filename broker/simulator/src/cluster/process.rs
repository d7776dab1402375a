//! One simulated broker process: its cluster node, its file I/O threads, and its cores.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use vela_backup::{Bucket, BucketClient, Clock, ObjectStoreError};
use vela_cluster::files::{BucketFileService, ShardFileTaskSender};
use vela_cluster::format::{CLUSTER, ClusterRecord};
use vela_cluster::{
    BrokerId, ClusterMember, ClusterMembershipView, ClusterNode, ClusterNodeEnvironment,
    ClusterNodeExitReason, ClusterNodeHandle, LowLatencyStoreConfig, NewClusterParams,
    NodeStorageClients, PendingMetadataChangeGuard, RecoveredTopicShard, create_or_read_cluster,
};
use vela_engine::cluster::{ClusterBroker, ClusterTopologySnapshot, ShardOwnerInfo};
use vela_engine::{CoreId, ShardToCoreMap};
use vela_log::wal::Wal;
use vela_system::RateLimiterRegistry;

use super::core::{SimClusterCpuCore, SimCpuCoreCommand};
use super::threads::{SimulatedThread, ThreadScheduler};
use super::web::SimulatedHttpThread;
use super::{
    ClientSocketEnd, DATABASE, SimClusterConfig, SimulatedMachine, SimulatedServerConnection,
};

/// The possible sizes of each thread's file cache, in bytes.
const CACHE_BYTES: [usize; 2] = [16 << 10, 4 << 20];
/// A core thread that is paused for longer than this many milliseconds makes its broker unhealthy.
const STALL_MS: u64 = 2000;

/// The state of a simulated core that other threads can access.
#[derive(Default)]
pub struct SimCpuCoreSharedState {
    pub thread: Arc<SimulatedThread>,
    pub(super) orders: RefCell<Vec<SimCpuCoreCommand>>,
    /// The metadata that the core's engine has applied.
    pub metadata: RefCell<BTreeMap<String, Option<Bytes>>>,
}

pub struct SimulatedProcess {
    pub name: String,
    pub link: SimulatedServerConnection,
    /// The broker's id; 0 until it has received a view of the cluster.
    pub id: Cell<BrokerId>,
    pub has_joined: Cell<bool>,
    pub routing: Arc<ShardToCoreMap>,
    pub cores: Vec<SimCpuCoreSharedState>,
    /// The threads of the process: for its cluster node, its files, its cores and its web port.
    pub threads: Vec<Arc<SimulatedThread>>,
    pub end: RefCell<Option<ClusterNodeExitReason>>,
    /// A core moves a random connection to another core after one in this many event loop
    /// iterations with client traffic; 0 disables the moves.
    pub connection_move_one_in: Cell<u64>,
    /// Whether the next metadata write of a core fails without reaching the metadata store.
    pub fails_next_metadata_write: Cell<bool>,
    /// The brokers that appear dead to this one although their leases have not expired.
    suspects: RefCell<BTreeSet<BrokerId>>,
    pub(super) config: Rc<SimClusterConfig>,
    pub(super) rates: Arc<RateLimiterRegistry>,
    pub(super) web: SimulatedHttpThread,
    handle: OnceCell<ClusterNodeHandle>,
}

/// Creates a channel for work on the shards' files, with one receiver per core. `thread` serves all
/// receivers.
fn lane(
    link: &SimulatedServerConnection,
    cores: u16,
    all: &ThreadScheduler,
    thread: &Arc<SimulatedThread>,
) -> ShardFileTaskSender<SimulatedServerConnection> {
    let mut ends = Vec::new();
    let mut narrow = || {
        let (lane, end) = ShardFileTaskSender::new();
        let files =
            BucketFileService::new(link.clone(), CACHE_BYTES[link.servers.below(2) as usize]);
        ends.push(files.serve(end));
        lane
    };
    let mut lane = narrow();
    (1..cores).for_each(|_| lane.widen(narrow()));
    all.spawn(thread, async {
        drop(futures_util::future::join_all(ends).await)
    });
    lane
}

impl SimulatedProcess {
    pub(super) fn start(
        machine: &SimulatedMachine,
        link: SimulatedServerConnection,
        config: &Rc<SimClusterConfig>,
        all: &ThreadScheduler,
    ) -> Rc<Self> {
        let (name, url) = (machine.name.clone(), machine.journal_url.borrow().clone());
        let cores = Vec::from_iter((0..config.cores).map(|_| SimCpuCoreSharedState::default()));
        let own: [Arc<SimulatedThread>; 3] = Default::default();
        let web = SimulatedHttpThread::default();
        let threads = own.iter().chain(cores.iter().map(|it| &it.thread));
        let process = Rc::new(Self {
            name: name.clone(),
            link: link.clone(),
            id: Cell::new(0),
            has_joined: Cell::new(false),
            routing: Arc::new(ShardToCoreMap::of_cluster(config.node.shards, config.cores)),
            threads: threads.chain([&web.thread]).cloned().collect(),
            cores,
            end: RefCell::default(),
            connection_move_one_in: Cell::new(0),
            fails_next_metadata_write: Cell::new(false),
            suspects: RefCell::default(),
            config: Rc::clone(config),
            rates: Arc::default(),
            web,
            handle: OnceCell::new(),
        });
        let bucket_url = if url.starts_with(DATABASE) {
            String::new()
        } else {
            url.clone()
        };
        let cluster = link.servers.etcd.borrow().record::<ClusterRecord>(CLUSTER);
        let is_founding = cluster.is_none_or(|it| it.journal_url == url);
        let journal_url = if is_founding { &*bucket_url } else { "" };
        let stores = NodeStorageClients {
            etcd: link.clone(),
            journal: link.open(journal_url).unwrap(),
            reads: lane(&link, config.cores, all, &own[1]),
            writes: lane(&link, config.cores, all, &own[2]),
        };
        let node = vela_cluster::ClusterNodeConfig {
            name,
            ..config.node.clone()
        };
        let node = ClusterNode::new(node, stores, SimulatedNodeEnvironment(Rc::clone(&process)));
        node.set_schedule(config.points);
        node.set_journal_url(journal_url);
        if let Some(detour) = config.detour.clone().filter(|_| url != journal_url) {
            node.set_detour(LowLatencyStoreConfig { url, ..detour });
        }
        process.handle.get_or_init(|| node.handle());
        for (number, post) in (0..).zip(&process.cores) {
            all.spawn(
                &post.thread,
                SimClusterCpuCore::new(number, Rc::clone(&process)).run(),
            );
        }
        let this = Rc::clone(&process);
        all.spawn(&own[0], async move {
            this.find_cluster(bucket_url).await;
            let end = node.run().await;
            this.end.replace(Some(end));
            this.kill();
        });
        process
    }

    async fn find_cluster(&self, journal_url: String) {
        let journal = BucketClient(self.link.open(&journal_url).unwrap());
        let record = ClusterRecord {
            format: self.config.format.number(),
            id: self.link.servers.below(u64::MAX),
            shards: self.config.node.shards,
            journal_url,
            ..ClusterRecord::default()
        };
        let metadata = vec![("namespace/public/default".into(), "{}".into())];
        let (founding, bucket) = (
            NewClusterParams { record, metadata },
            BucketClient(self.link.clone()),
        );
        while let Err(error) =
            create_or_read_cluster(&self.link, &bucket, &journal, &founding).await
        {
            if let ObjectStoreError::Refused(text) = error {
                assert!(self.link.servers.is_due_to_restore(&text), "{text}");
            }
            self.link.sleep(250).await;
        }
    }

    pub fn handle(&self) -> ClusterNodeHandle {
        self.handle.get().unwrap().clone()
    }

    pub fn is_dead(&self) -> bool {
        self.threads[0].is_dead()
    }

    pub fn kill(&self) {
        self.threads.iter().for_each(|thread| thread.kill());
        self.cores.iter().for_each(|core| drop(core.orders.take()));
    }

    /// Pauses the thread that reads the shards' files for `ms`, so that no shard is loaded. 0
    /// resumes the thread.
    pub fn pause_shard_loads(&self, ms: u64) {
        self.threads[1].pause(&self.link.servers, ms);
    }

    /// Pauses the HTTP thread for `ms`, so that the cores' queries to other brokers get no result.
    pub fn pause_http_thread(&self, ms: u64) {
        self.web.thread.pause(&self.link.servers, ms);
    }

    /// Marks another broker as suspect, as the runtime does when that broker's port first refuses a
    /// connection. The cluster node is not told, so it does not revoke the broker's lease.
    pub fn suspect(&self, broker: BrokerId) {
        self.suspects.borrow_mut().insert(broker);
        self.publish_map(ClusterTopologySnapshot::clone(&self.web.map()));
    }

    fn publish_map(&self, mut map: ClusterTopologySnapshot) {
        for peer in &mut map.brokers {
            peer.suspect = self.suspects.borrow().contains(&peer.id);
        }
        let map = Arc::new(map);
        self.web.set_map(&map);
        self.order_all(|| SimCpuCoreCommand::Map(Arc::clone(&map)));
    }

    pub(super) fn order(&self, core: CoreId, order: SimCpuCoreCommand) {
        let post = &self.cores[usize::from(core)];
        post.orders.borrow_mut().push(order);
        post.thread.waker().wake();
    }

    /// Connects a client to a random core. Returns `None` if the broker is not accepting
    /// connections.
    pub fn connect(&self) -> Option<ClientSocketEnd> {
        self.connect_to(self.link.servers.below(self.cores.len() as u64) as CoreId)
    }

    /// Like [`Self::connect`], to the given core.
    pub fn connect_to(&self, core: CoreId) -> Option<ClientSocketEnd> {
        let servers = &self.link.servers;
        let waker = self.cores[usize::from(core)].thread.waker();
        (self.has_joined.get() && !self.is_dead()).then(|| {
            let (connection, accepted) = ClientSocketEnd::new(servers, self.id.get(), waker);
            self.order(core, SimCpuCoreCommand::Accept(accepted));
            connection
        })
    }

    fn order_all(&self, order: impl Fn() -> SimCpuCoreCommand) {
        (0..self.config.cores).for_each(|core| self.order(core, order()));
    }
}

/// Implements the callbacks through which the cluster node calls the rest of a simulated broker
/// process.
struct SimulatedNodeEnvironment(Rc<SimulatedProcess>);

impl ClusterNodeEnvironment for SimulatedNodeEnvironment {
    type Bucket = SimulatedServerConnection;
    type CoordinationStore = SimulatedServerConnection;

    fn memory(&self) -> u64 {
        // Report so little memory that every topic is kept in compact, unloaded form when its shard
        // is loaded.
        match self.0.config.settings.catalog_topics_min {
            1 => 8 << 10,
            _ => u64::MAX,
        }
    }

    fn is_healthy(&self) -> bool {
        let now = self.0.link.now_ms();
        self.0
            .cores
            .iter()
            .all(|it| it.thread.paused_ms(now) <= STALL_MS)
    }

    fn has_reached(&self, broker: BrokerId) -> bool {
        let SimulatedServerConnection { servers, cuts, .. } = &self.0.link;
        let journal = servers.journal_record(broker);
        journal.is_none_or(|it| !cuts.unreachable.borrow().contains(&it.name))
    }

    fn view_changed(&self, view: ClusterMembershipView) {
        self.0.id.set(view.me);
        let peer = |member: ClusterMember| ClusterBroker {
            id: member.id,
            service: self.0.config.service_of(&member.name),
            name: member.name,
            leaving: member.leaving,
            ..ClusterBroker::default()
        };
        let placement = |vela_cluster::ShardOwnershipState { owner, next, epoch }| ShardOwnerInfo {
            owner,
            next,
            epoch,
        };
        self.0.publish_map(ClusterTopologySnapshot {
            me: view.me,
            format: view.format,
            brokers: view.members.into_iter().map(peer).collect(),
            shards: view.shards.into_iter().map(placement).collect(),
        });
    }

    fn stuck_changed(&self, shards: &[u32]) {
        self.0.routing.set_stuck(shards);
    }

    fn metadata_changed(
        &self,
        key: &str,
        value: Option<&Bytes>,
        applied: PendingMetadataChangeGuard,
    ) {
        self.0
            .order_all(|| SimCpuCoreCommand::Metadata(key.into(), value.cloned(), applied.clone()));
    }

    fn joined(&self) {
        assert!(!self.0.has_joined.replace(true));
    }

    fn attach(&self, loaded: RecoveredTopicShard) {
        let (process, shard) = (&self.0, loaded.wal.shard());
        assert!(
            !process.routing.is_here(shard),
            "shard {shard} is attached twice"
        );
        let core = process.link.servers.below(process.cores.len() as u64) as CoreId;
        process.routing.admit(shard, core);
        process.order(core, SimCpuCoreCommand::Attach(Box::new(loaded)));
    }

    fn release(&self, shard: u32, to: Option<BrokerId>) {
        self.0.order(
            self.0.routing.owner(shard),
            SimCpuCoreCommand::Release(shard, to),
        );
    }

    fn beat_changed(&self, beat_ms: u64) {
        self.0.order_all(|| SimCpuCoreCommand::Beat(beat_ms));
    }

    fn holds(&self, bytes: u64) {
        let config = &self.0.config;
        let most = config.node.held_bytes * 10 / 8 + (config.shard.block_len_max() as u64);
        assert!(bytes <= most, "the journal holds {bytes} bytes");
        if bytes >= config.node.held_bytes {
            self.0.link.servers.count("full journals");
        }
    }
}
