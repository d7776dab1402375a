//! The cluster node, which is one broker's membership in a cluster: its state, and the tasks that
//! share that state.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use futures_channel::mpsc;
use futures_util::StreamExt;
use futures_util::future::select;
use vela_log::{LedgerIdAllocator, ShardState};
use vela_object_store::{Bucket, BucketClient, Clock, ObjectStoreError};

use crate::files::ShardFileTaskSender;
use crate::format::JournalRecord;
use crate::handle::ClusterNodeCommand;
use crate::journal::{self, JournalWriter, LowLatencyStoreConfig};
use crate::lease::{self, BrokerLeaseState};
use crate::metadata::{self, NodeMetadataState};
use crate::monitor::MonitoredMetadataStore;
use crate::points::{self, RestorePointManager, RestorePointSchedule};
use crate::replica::{self, MetadataMirror};
use crate::shard::{self, OwnedTopicShard};
use crate::stuck::{self, DamagedShardTracker};
use crate::suspects::{self, BrokerFailureDetector};
use crate::tasks::{LocalSemaphore, LocalTaskNotifier, LocalTaskSpawner, with_timeout_ms};
use crate::wal::BucketWalRequest;
use crate::{
    BrokerId, BucketWal, ClusterNodeEnvironment, ClusterNodeHandle, ClusterNodeStatus,
    JournalFallbackReason, LowLatencyStoreStatus, generation, leader, moves, owner, rollback,
    rounds, upgrade,
};

/// Delay before a failed operation is retried, in milliseconds.
pub(crate) const RETRY_MS: u64 = 250;

/// The settings of a cluster node. All times are in milliseconds.
#[derive(Clone, Debug)]
pub struct ClusterNodeConfig {
    /// The broker's name. See [`ClusterMember::name`](crate::ClusterMember::name).
    pub name: String,
    /// The broker's address. See [`ClusterMember::address`](crate::ClusterMember::address).
    pub address: Bytes,
    /// The number of shards of the cluster.
    pub shards: u32,
    /// The duration of the broker's lease, which is rounded up to whole seconds.
    pub lease_ms: u64,
    /// The interval between writes to the broker's write-ahead journal. Writes happen at multiples
    /// of this interval on the wall clock, just after the core threads have completed their log
    /// blocks. With 0, the next write starts as soon as the previous one completes.
    pub beat_ms: u64,
    /// Log blocks that are committed in the broker's write-ahead journal are uploaded as per-shard
    /// log segments within this time.
    pub round_ms: u64,
    /// The memory limit in bytes for log blocks that are not yet uploaded as log segments. The
    /// upload starts at half this limit, and at the limit further log blocks wait.
    pub held_bytes: u64,
    /// The approximate size in bytes of a log segment and of a sorted table's data file.
    pub segment_bytes: u64,
    /// Whether this node, when it is the leader, moves shards to even out their number and load.
    pub balances: bool,
    /// How long load balancing leaves a shard in place after a requested move.
    pub pin_ms: u64,
    /// The lower bound for newly assigned ledger ids.
    pub ledger_floor: i64,
    /// A salt that is kept secret from clients.
    pub salt: u32,
}

/// A shard that has been recovered from the bucket and is ready to be assigned to a core.
pub struct RecoveredTopicShard {
    /// The shard's topics and sorted tables.
    pub state: ShardState,
    /// The shard's ledger id allocator.
    pub ids: LedgerIdAllocator,
    /// The shard's write-ahead log.
    pub wal: BucketWal,
}

/// The store clients that a cluster node uses.
pub struct NodeStorageClients<H: ClusterNodeEnvironment> {
    /// The metadata store (etcd or PostgreSQL).
    pub etcd: H::CoordinationStore,
    /// The bucket that stores the brokers' write-ahead journals.
    pub journal: H::Bucket,
    /// The worker threads for reading and recovering the shards' files.
    pub reads: ShardFileTaskSender<H::Bucket>,
    /// The worker threads for uploading, sorting and merging the shards' files.
    pub writes: ShardFileTaskSender<H::Bucket>,
}

/// The reason why a cluster node has stopped.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ClusterNodeExitReason {
    /// The node has left the cluster on request.
    Left,
    /// Other brokers have taken over the node's shards, or may have. The broker must stop serving
    /// immediately.
    Fenced(String),
    /// The node's shards were taken over, and a newer broker has the same name. Restarting would in
    /// turn revoke the newer broker's lease.
    Replaced,
    /// The metadata store rejected the node's registration.
    Refused(String),
}

/// One broker's membership in a cluster: its lease, journal, local copy of the metadata and owned
/// shards.
pub struct ClusterNode<H: ClusterNodeEnvironment> {
    pub(crate) config: ClusterNodeConfig,
    pub(crate) host: H,
    pub(crate) etcd: MonitoredMetadataStore<H::CoordinationStore>,
    pub(crate) bucket: BucketClient<H::Bucket>,
    /// The URL of the journal's bucket. If unset,
    /// [`ClusterRecord::journal_url`](crate::format::ClusterRecord::journal_url) applies.
    pub(crate) journal_url: OnceCell<String>,
    pub(crate) detour: OnceCell<LowLatencyStoreConfig>,
    pub(crate) reads: ShardFileTaskSender<H::Bucket>,
    pub(crate) writes: ShardFileTaskSender<H::Bucket>,
    pub(crate) handle: ClusterNodeHandle,
    commands: Cell<Option<mpsc::UnboundedReceiver<ClusterNodeCommand>>>,
    pub(crate) tasks: LocalTaskSpawner,
    /// This broker's id, or 0 until it has registered.
    pub(crate) me: Cell<BrokerId>,
    pub(crate) lease: BrokerLeaseState,
    pub(crate) replica: RefCell<MetadataMirror>,
    /// Notified when the local copy of the metadata changes, the node releases a shard, or the node
    /// begins to leave the cluster.
    pub(crate) changed: LocalTaskNotifier,
    pub(crate) metadata: NodeMetadataState,
    pub(crate) journal: JournalWriter,
    pub(crate) points: RestorePointManager,
    /// The shards that this broker owns. Its write-ahead journal must always contain their
    /// manifests.
    pub(crate) shards: RefCell<BTreeMap<u32, Rc<OwnedTopicShard>>>,
    pub(crate) stuck: DamagedShardTracker,
    pub(crate) suspects: BrokerFailureDetector,
    pub(crate) loads: LocalSemaphore,
    pub(crate) sorts: LocalSemaphore,
    pub(crate) merges: LocalSemaphore,
    pub(crate) status: RefCell<ClusterNodeStatus>,
    end: RefCell<Option<ClusterNodeExitReason>>,
    ended: LocalTaskNotifier,
}

impl<H: ClusterNodeEnvironment> ClusterNode<H> {
    /// Creates a node that has not joined its cluster yet.
    pub fn new(config: ClusterNodeConfig, stores: NodeStorageClients<H>, host: H) -> Rc<Self> {
        let (sender, commands) = mpsc::unbounded();
        Rc::new(Self {
            replica: RefCell::new(MetadataMirror::new(config.shards)),
            config,
            host,
            etcd: MonitoredMetadataStore::new(stores.etcd),
            bucket: BucketClient(stores.journal),
            journal_url: OnceCell::new(),
            detour: OnceCell::new(),
            reads: stores.reads,
            writes: stores.writes,
            handle: ClusterNodeHandle(sender),
            commands: Cell::new(Some(commands)),
            tasks: LocalTaskSpawner::default(),
            me: Cell::new(0),
            lease: BrokerLeaseState::default(),
            changed: LocalTaskNotifier::default(),
            metadata: NodeMetadataState::default(),
            journal: JournalWriter::default(),
            points: RestorePointManager::default(),
            shards: RefCell::default(),
            stuck: DamagedShardTracker::default(),
            suspects: BrokerFailureDetector::default(),
            loads: LocalSemaphore::default(),
            sorts: LocalSemaphore::default(),
            merges: LocalSemaphore::default(),
            status: RefCell::default(),
            end: RefCell::default(),
            ended: LocalTaskNotifier::default(),
        })
    }

    /// Sets how often the node stores restore points as the leader, and how long it keeps them.
    /// Must be called before the node runs.
    pub fn set_schedule(&self, schedule: RestorePointSchedule) {
        self.points.schedule.set(schedule);
    }

    /// Sets the URL of [`NodeStorageClients::journal`]: the cluster's journal bucket, or an empty string for
    /// the storage bucket. Must be called at most once, before the node runs.
    pub fn set_journal_url(&self, url: impl Into<String>) {
        self.journal_url.get_or_init(|| url.into());
    }

    /// Configures a faster store for the journal. [`NodeStorageClients::journal`] must be the storage bucket.
    /// Must be called at most once, before the node runs.
    pub fn set_detour(&self, config: LowLatencyStoreConfig) {
        self.status.borrow_mut().detour = Some(LowLatencyStoreStatus {
            url: self.detour.get_or_init(|| config).url.clone(),
            avoided: Some(JournalFallbackReason::Starting),
            ..LowLatencyStoreStatus::default()
        });
    }

    pub(crate) fn detour_url(&self) -> Option<String> {
        self.detour.get().map(|it| it.url.clone())
    }

    pub(crate) fn open(&self, url: &str) -> Result<BucketClient<H::Bucket>, ObjectStoreError> {
        self.bucket.0.open(url).map(BucketClient)
    }

    /// Opens the bucket that stores `journal`. Returns `None` if this broker's own journal is in
    /// the same bucket.
    pub(crate) fn bucket_of(
        &self,
        journal: &JournalRecord,
    ) -> Result<Option<BucketClient<H::Bucket>>, ObjectStoreError> {
        let cluster = &self.replica.borrow().cluster.0;
        let (url, own) = (
            journal.bucket_url(cluster),
            self.journal_url.get().unwrap_or(&cluster.journal_url),
        );
        (url != own).then(|| self.open(url)).transpose()
    }

    /// Returns a handle for sending commands to this node from any thread.
    pub fn handle(&self) -> ClusterNodeHandle {
        self.handle.clone()
    }

    /// Joins the cluster and runs the node's tasks until the node stops. Dropping the future is
    /// equivalent to killing the process.
    pub async fn run(self: Rc<Self>) -> ClusterNodeExitReason {
        self.bucket.0.change_status(|it| it.is_passive = true);
        self.spawn(async |node| match lease::register(&node).await {
            Ok(()) => node.begin().await,
            Err(text) => node.end(ClusterNodeExitReason::Refused(text)),
        });
        self.spawn(async |node| node.serve().await);
        self.spawn(metadata::write_changes);
        self.spawn(metadata::synchronize);
        let ended = self.ended.until(|| self.end.borrow().is_some());
        select(Box::pin(ended), Box::pin(self.tasks.run())).await;
        let replica = self.replica.borrow();
        let mut later = replica.brokers.range(self.me.get() + 1..);
        match self.end.borrow().clone() {
            Some(ClusterNodeExitReason::Fenced(_))
                if later.any(|(_, it)| it.name == self.config.name) =>
            {
                ClusterNodeExitReason::Replaced
            }
            end => end.unwrap_or(ClusterNodeExitReason::Left),
        }
    }

    async fn begin(self: &Rc<Self>) {
        self.spawn(replica::follow);
        self.spawn(rollback::watch);
        self.spawn(lease::keep);
        self.spawn(journal::write);
        if !generation::confirm(self).await {
            return;
        }
        self.spawn(metadata::report_applied);
        // Other brokers assign shards only to a broker that has published its applied metadata
        // revision.
        self.until(|replica| replica.applied.contains_key(&self.me.get()))
            .await;
        points::store_first(self).await;
        self.host.joined();
        self.spawn(lease::end_predecessors);
        self.spawn(rounds::upload);
        self.spawn(rounds::publish);
        self.spawn(journal::detour::run);
        self.spawn(upgrade::run);
        self.spawn(upgrade::complete);
        self.spawn(upgrade::follow);
        self.spawn(owner::own_all);
        self.spawn(crate::repair::assist);
        self.spawn(owner::report_load);
        self.spawn(stuck::report);
        self.spawn(stuck::follow);
        self.spawn(leader::lead);
        self.spawn(leader::take_over_all);
        self.spawn(suspects::end_leases);
        self.spawn(crate::strays::collect);
        self.spawn(points::keep);
        self.spawn(points::audit);
    }

    async fn serve(self: &Rc<Self>) {
        let Some(mut commands) = self.commands.take() else {
            return;
        };
        // Sending a reply fails only if the requester is no longer waiting, so those errors are
        // ignored.
        while let Some(command) = commands.next().await {
            match command {
                ClusterNodeCommand::Log(number, call) => shard::call(self, number, call),
                ClusterNodeCommand::Blocks(blocks) => {
                    for block in blocks {
                        shard::call(self, block.header().shard, BucketWalRequest::Write(block));
                    }
                }
                ClusterNodeCommand::Metadata(request, done) => {
                    metadata::request(self, request, done)
                }
                ClusterNodeCommand::Status(reply) => drop(reply.send(Ok(self.current_status()))),
                ClusterNodeCommand::StuckWithout(name, reply) => {
                    drop(reply.send(Ok(self.stuck.without(&name))))
                }
                ClusterNodeCommand::Refusal(broker, refuses) => {
                    suspects::note(self, broker, refuses)
                }
                ClusterNodeCommand::Called(broker) => self.host.called(broker),
                ClusterNodeCommand::Lock(reply) => self.spawn(|node| metadata::lock(node, reply)),
                ClusterNodeCommand::Upgrade(reply) => {
                    self.spawn(|node| upgrade::on_request(node, reply))
                }
                ClusterNodeCommand::Move(shard, to, reply) => {
                    self.spawn(async move |node| {
                        drop(reply.send(moves::on_request(&node, shard, to).await))
                    });
                }
                ClusterNodeCommand::Leave(reply) => self.spawn(async |node| {
                    let outcome = moves::leave(&node).await;
                    let has_left = outcome.is_ok();
                    drop(reply.send(outcome));
                    if has_left {
                        node.end(ClusterNodeExitReason::Left);
                    }
                }),
            }
        }
    }

    fn current_status(&self) -> ClusterNodeStatus {
        let replica = self.replica.borrow();
        ClusterNodeStatus {
            is_leader: replica.leader() == Some(self.me.get()),
            format: replica.cluster.0.format(),
            upgrade_obstacle: upgrade::obstacle(&replica),
            etcd_error: self.etcd_error(),
            journal_wait_ms: self.journal.wait_ms(self.now()),
            journal_stalled_ms: self.journal.stalled_ms(self.now()),
            held_bytes: self.journal.bytes_in_memory(),
            held_bytes_max: self.config.held_bytes,
            metadata_keys: replica.metadata.len() as u64,
            metadata_bytes: replica.metadata_bytes,
            shard_rates: replica.rates.clone(),
            ..self.status.borrow().clone()
        }
    }

    pub(crate) fn etcd_error(&self) -> Option<String> {
        let of_lease = self.status.borrow().etcd_error.clone();
        of_lease.or_else(|| self.etcd.error())
    }

    pub(crate) fn spawn<F: Future<Output = ()> + 'static>(
        self: &Rc<Self>,
        task: impl FnOnce(Rc<Self>) -> F,
    ) {
        self.tasks.spawn(task(Rc::clone(self)));
    }

    pub(crate) fn end(&self, end: ClusterNodeExitReason) {
        self.end.borrow_mut().get_or_insert(end);
        self.ended.notify();
    }

    pub(crate) fn clock(&self) -> &H::Bucket {
        &self.bucket.0
    }

    pub(crate) fn now(&self) -> u64 {
        self.clock().now_ms()
    }

    pub(crate) async fn sleep(&self, ms: u64) {
        self.clock().sleep(ms).await;
    }

    /// Waits until the predicate `holds` is true for the local copy of the cluster metadata.
    pub(crate) async fn until(&self, mut holds: impl FnMut(&MetadataMirror) -> bool) {
        self.changed.until(|| holds(&self.replica.borrow())).await;
    }

    /// Waits at most `ms` milliseconds until `holds` is true for the local copy of the cluster
    /// metadata. Returns false on timeout.
    pub(crate) async fn until_within(
        &self,
        ms: u64,
        holds: impl FnMut(&MetadataMirror) -> bool,
    ) -> bool {
        with_timeout_ms(self.clock(), ms, self.until(holds))
            .await
            .is_some()
    }

    /// Waits after a metadata store transaction that was based on revision `seen` of the local
    /// metadata copy. After a success, waits until the local copy contains the result. After a
    /// conflict, waits for newer data to retry with. After an error, which
    /// [`MonitoredMetadataStore`] has already reported, waits for the retry delay.
    pub(crate) async fn wait_after_commit<E>(&self, seen: u64, outcome: &Result<Option<u64>, E>) {
        match outcome {
            Ok(Some(revision)) => self.until(|replica| replica.revision >= *revision).await,
            Ok(None) => drop(
                self.until_within(RETRY_MS, |replica| replica.revision > seen)
                    .await,
            ),
            Err(_) => self.sleep(RETRY_MS).await,
        }
    }
}

/// Records the outcome of a repeated operation in `slot`, and logs when the operation starts
/// failing and when it recovers.
pub(crate) fn record_retry_outcome(slot: &mut Option<String>, what: &str, error: Option<String>) {
    match (&*slot, &error) {
        (None, Some(error)) => tracing::warn!("cannot {what}, will retry: {error}"),
        (Some(_), None) => tracing::info!("can {what} again"),
        _ => {}
    }
    *slot = error;
}
