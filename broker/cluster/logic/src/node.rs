//! The cluster node, which is one broker's membership in a cluster: its state, and the tasks that
//! share that state.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use futures_channel::mpsc;
use futures_util::StreamExt;
use futures_util::future::select;
use vela_log::{LedgerIds, ShardState};
use vela_object_store::{Bucket, Client, Clock, Error};

use crate::files::Lane;
use crate::format::JournalRecord;
use crate::handle::Command;
use crate::journal::{self, DetourConfig, Journal};
use crate::lease::{self, Lease};
use crate::metadata::{self, Metadata};
use crate::monitor::Monitor;
use crate::points::{self, Keeper, Schedule};
use crate::replica::{self, Replica};
use crate::shard::{self, Shard};
use crate::stuck::{self, Stuck};
use crate::suspects::{self, Suspects};
use crate::tasks::{Limit, Signal, Spawner, within};
use crate::wal::Call;
use crate::{
    BrokerId, BucketWal, DetourStatus, Handle, Host, Reason, Status, generation, leader, moves,
    owner, rollback, rounds, upgrade,
};

/// Delay before a failed operation is retried, in milliseconds.
pub(crate) const RETRY_MS: u64 = 250;

/// The settings of a cluster node. All times are in milliseconds.
#[derive(Clone, Debug)]
pub struct Config {
    /// The broker's name. See [`Member::name`](crate::Member::name).
    pub name: String,
    /// The broker's address. See [`Member::address`](crate::Member::address).
    pub address: Bytes,
    /// The number of shards of the cluster.
    pub shards: u32,
    /// The duration of the broker's lease, which is rounded up to whole seconds.
    pub lease_ms: u64,
    /// The journal's write interval (beat). The journal is written at multiples of this interval on
    /// the wall clock, just after the cores have sealed their blocks. With 0, the next object is
    /// written as soon as the previous write completes.
    pub beat_ms: u64,
    /// The upload round interval: committed blocks are uploaded as segments within this time.
    pub round_ms: u64,
    /// The journal's memory limit in bytes, at which further blocks wait. An upload round starts at
    /// half this limit.
    pub held_bytes: u64,
    /// The approximate size in bytes of a segment and of a sorted file.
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
pub struct Loaded {
    /// The shard's topics and tables.
    pub state: ShardState,
    /// The shard's ledger id allocator.
    pub ids: LedgerIds,
    /// The shard's write-ahead log.
    pub wal: BucketWal,
}

/// The store clients that a cluster node uses.
pub struct Stores<H: Host> {
    /// The metadata store (etcd or PostgreSQL).
    pub etcd: H::CoordinationStore,
    /// The bucket of the journals.
    pub journal: H::Bucket,
    /// The worker threads for reading and recovering the shards' files.
    pub reads: Lane<H::Bucket>,
    /// The worker threads for uploading, sorting and merging the shards' files.
    pub writes: Lane<H::Bucket>,
}

/// The reason why a cluster node has stopped.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum End {
    /// The node has left the cluster on request.
    Left,
    /// Other brokers have taken over the node's shards, or may have. The broker must stop serving
    /// immediately.
    Fenced(String),
    /// The node is fenced, and a newer broker has the same name. Restarting would in turn revoke
    /// the newer broker's lease.
    Replaced,
    /// The metadata store rejected the node's registration.
    Refused(String),
}

/// One broker's membership in a cluster: its lease, journal, metadata replica and owned shards.
pub struct Node<H: Host> {
    pub(crate) config: Config,
    pub(crate) host: H,
    pub(crate) etcd: Monitor<H::CoordinationStore>,
    pub(crate) bucket: Client<H::Bucket>,
    /// The URL of the journal's bucket. If unset,
    /// [`ClusterRecord::journal_url`](crate::format::ClusterRecord::journal_url) applies.
    pub(crate) journal_url: OnceCell<String>,
    pub(crate) detour: OnceCell<DetourConfig>,
    pub(crate) reads: Lane<H::Bucket>,
    pub(crate) writes: Lane<H::Bucket>,
    pub(crate) handle: Handle,
    commands: Cell<Option<mpsc::UnboundedReceiver<Command>>>,
    pub(crate) tasks: Spawner,
    /// This broker's id, or 0 until it has registered.
    pub(crate) me: Cell<BrokerId>,
    pub(crate) lease: Lease,
    pub(crate) replica: RefCell<Replica>,
    /// Notified when the metadata replica changes, the node releases a shard, or the node begins to
    /// leave the cluster.
    pub(crate) changed: Signal,
    pub(crate) metadata: Metadata,
    pub(crate) journal: Journal,
    pub(crate) points: Keeper,
    /// The shards of this broker, whose manifests the journal must keep.
    pub(crate) shards: RefCell<BTreeMap<u32, Rc<Shard>>>,
    pub(crate) stuck: Stuck,
    pub(crate) suspects: Suspects,
    pub(crate) loads: Limit,
    pub(crate) sorts: Limit,
    pub(crate) merges: Limit,
    pub(crate) status: RefCell<Status>,
    end: RefCell<Option<End>>,
    ended: Signal,
}

impl<H: Host> Node<H> {
    /// Creates a node that has not joined its cluster yet.
    pub fn new(config: Config, stores: Stores<H>, host: H) -> Rc<Self> {
        let (sender, commands) = mpsc::unbounded();
        Rc::new(Self {
            replica: RefCell::new(Replica::new(config.shards)),
            config,
            host,
            etcd: Monitor::new(stores.etcd),
            bucket: Client(stores.journal),
            journal_url: OnceCell::new(),
            detour: OnceCell::new(),
            reads: stores.reads,
            writes: stores.writes,
            handle: Handle(sender),
            commands: Cell::new(Some(commands)),
            tasks: Spawner::default(),
            me: Cell::new(0),
            lease: Lease::default(),
            changed: Signal::default(),
            metadata: Metadata::default(),
            journal: Journal::default(),
            points: Keeper::default(),
            shards: RefCell::default(),
            stuck: Stuck::default(),
            suspects: Suspects::default(),
            loads: Limit::default(),
            sorts: Limit::default(),
            merges: Limit::default(),
            status: RefCell::default(),
            end: RefCell::default(),
            ended: Signal::default(),
        })
    }

    /// Sets how often the node stores restore points as the leader, and how long it keeps them.
    /// Must be called before the node runs.
    pub fn set_schedule(&self, schedule: Schedule) {
        self.points.schedule.set(schedule);
    }

    /// Sets the URL of [`Stores::journal`]: the cluster's journal bucket, or an empty string for
    /// the storage bucket. Must be called at most once, before the node runs.
    pub fn set_journal_url(&self, url: impl Into<String>) {
        self.journal_url.get_or_init(|| url.into());
    }

    /// Configures a faster store for the journal. [`Stores::journal`] must be the storage bucket.
    /// Must be called at most once, before the node runs.
    pub fn set_detour(&self, config: DetourConfig) {
        self.status.borrow_mut().detour = Some(DetourStatus {
            url: self.detour.get_or_init(|| config).url.clone(),
            avoided: Some(Reason::Starting),
            ..DetourStatus::default()
        });
    }

    pub(crate) fn detour_url(&self) -> Option<String> {
        self.detour.get().map(|it| it.url.clone())
    }

    pub(crate) fn open(&self, url: &str) -> Result<Client<H::Bucket>, Error> {
        self.bucket.0.open(url).map(Client)
    }

    /// Opens the bucket that stores `journal`. Returns `None` if this broker's own journal is in
    /// the same bucket.
    pub(crate) fn bucket_of(
        &self,
        journal: &JournalRecord,
    ) -> Result<Option<Client<H::Bucket>>, Error> {
        let cluster = &self.replica.borrow().cluster.0;
        let (url, own) = (
            journal.bucket_url(cluster),
            self.journal_url.get().unwrap_or(&cluster.journal_url),
        );
        (url != own).then(|| self.open(url)).transpose()
    }

    /// Returns a handle for sending commands to this node from any thread.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Joins the cluster and runs the node's tasks until the node stops. Dropping the future is
    /// equivalent to killing the process.
    pub async fn run(self: Rc<Self>) -> End {
        self.bucket.0.change_status(|it| it.is_passive = true);
        self.spawn(async |node| match lease::register(&node).await {
            Ok(()) => node.begin().await,
            Err(text) => node.end(End::Refused(text)),
        });
        self.spawn(async |node| node.serve().await);
        self.spawn(metadata::write_changes);
        self.spawn(metadata::synchronize);
        let ended = self.ended.until(|| self.end.borrow().is_some());
        select(Box::pin(ended), Box::pin(self.tasks.run())).await;
        let replica = self.replica.borrow();
        let mut later = replica.brokers.range(self.me.get() + 1..);
        match self.end.borrow().clone() {
            Some(End::Fenced(_)) if later.any(|(_, it)| it.name == self.config.name) => {
                End::Replaced
            }
            end => end.unwrap_or(End::Left),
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
        self.spawn(rounds::trim);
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
                Command::Log(number, call) => shard::call(self, number, call),
                Command::Blocks(blocks) => {
                    for block in blocks {
                        shard::call(self, block.header().shard, Call::Write(block));
                    }
                }
                Command::Metadata(request, done) => metadata::request(self, request, done),
                Command::Status(reply) => drop(reply.send(Ok(self.current_status()))),
                Command::StuckWithout(name, reply) => {
                    drop(reply.send(Ok(self.stuck.without(&name))))
                }
                Command::Refusal(broker, refuses) => suspects::note(self, broker, refuses),
                Command::Called(broker) => self.host.called(broker),
                Command::Lock(reply) => self.spawn(|node| metadata::lock(node, reply)),
                Command::Upgrade(reply) => self.spawn(|node| upgrade::on_request(node, reply)),
                Command::Move(shard, to, reply) => {
                    self.spawn(async move |node| {
                        drop(reply.send(moves::on_request(&node, shard, to).await))
                    });
                }
                Command::Leave(reply) => self.spawn(async |node| {
                    let outcome = moves::leave(&node).await;
                    let has_left = outcome.is_ok();
                    drop(reply.send(outcome));
                    if has_left {
                        node.end(End::Left);
                    }
                }),
            }
        }
    }

    fn current_status(&self) -> Status {
        let replica = self.replica.borrow();
        Status {
            is_leader: replica.leader() == Some(self.me.get()),
            format: replica.cluster.0.format(),
            upgrade_obstacle: upgrade::obstacle(&replica),
            etcd_error: self.etcd_error(),
            journal_wait_ms: self.journal.wait_ms(self.now()),
            journal_stalled_ms: self.journal.stalled_ms(self.now()),
            held_bytes: self.journal.held(),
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

    pub(crate) fn end(&self, end: End) {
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

    /// Waits until the predicate `holds` is true for the metadata replica.
    pub(crate) async fn until(&self, mut holds: impl FnMut(&Replica) -> bool) {
        self.changed.until(|| holds(&self.replica.borrow())).await;
    }

    /// Waits at most `ms` milliseconds until `holds` is true for the metadata replica. Returns
    /// false on timeout.
    pub(crate) async fn until_within(&self, ms: u64, holds: impl FnMut(&Replica) -> bool) -> bool {
        within(self.clock(), ms, self.until(holds)).await.is_some()
    }

    /// Waits after a transaction that was based on replica revision `seen`. After a success, waits
    /// until the replica contains the result. After a conflict, waits for newer data to retry with.
    /// After an error, which [`Monitor`] has already reported, waits for the retry delay.
    pub(crate) async fn settle<E>(&self, seen: u64, outcome: &Result<Option<u64>, E>) {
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
pub(crate) fn note(slot: &mut Option<String>, what: &str, error: Option<String>) {
    match (&*slot, &error) {
        (None, Some(error)) => tracing::warn!("cannot {what}, will retry: {error}"),
        (Some(_), None) => tracing::info!("can {what} again"),
        _ => {}
    }
    *slot = error;
}
