//! What each core offers to the logs of its shards, and the way of a shard from one core to another.

use super::post::Post;
use super::reactor::Kind;
use super::read_window::PublishCount;
use super::wal::AnyWal;
use super::write_meter::WriteMeter;
use crossbeam_channel::{Receiver, Sender, bounded};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use vela_base::format::Format;
use vela_base::invariant::broken;
use vela_cluster::Outbox;
use vela_driver::{Logs, MovingShard, ShardSet};
use vela_engine::cluster::{BrokerId, ClusterMap};
use vela_engine::{CoreId, Message, RoutingTable};
use vela_log::wal::{Wake, WalError};
use vela_log_io::file::DiskThreads;

type Shard = MovingShard<AnyWal, WriteMeter>;

/// What the node of a cluster, or `vela upgrade`, wants of a core.
#[derive(Default)]
pub(super) struct Orders {
    /// The format of the data directory.
    pub(super) format: Option<Format>,
    /// The newest map.
    pub(super) map: Option<Arc<ClusterMap>>,
    /// The new beat of the journal.
    pub(super) beat_ms: Option<u64>,
    /// Whether the journal is full, if that has changed.
    pub(super) is_journal_full: Option<bool>,
    /// Shards to release, each with its next owner.
    pub(super) releases: BTreeMap<u32, Option<BrokerId>>,
}

/// One core as the host of logs.
pub(super) struct Host {
    pub(super) core: CoreId,
    shards: u32,
    post: Arc<Post<Message>>,
    /// A broker of a cluster has none.
    pub(super) threads: Option<Arc<DiskThreads>>,
    pub(super) published: PublishCount,
    orders: Mutex<Orders>,
    has_orders: AtomicBool,
    /// The logs that have something to report.
    ready: Arc<ShardSet>,
    /// The shards that have left another core for this one. The queue has room for all shards, so it is never full.
    sender: Sender<Box<Shard>>,
    arrivals: Receiver<Box<Shard>>,
}

impl Host {
    /// Makes the host of every core, with disk threads if `disks` says how they do IO. Returns the hosts by core.
    pub(super) fn start_all(
        post: &Arc<Post<Message>>,
        routing: &RoutingTable,
        disks: Option<Kind>,
    ) -> Result<Vec<Arc<Self>>, WalError> {
        let shards = routing.shards();
        let published = PublishCount::default();
        let mut last: Option<Arc<DiskThreads>> = None;
        let mut threads = |core, reactor| {
            let background = super::background::start(core, reactor, published.clone());
            let background = background
                .map_err(|e| WalError::Unavailable(format!("starting a helper thread: {e}")))?;
            let threads = match &last {
                Some(other) => other.for_another_core(background),
                None => DiskThreads::start(super::threads::go_before_cores, background)?,
            };
            Ok::<_, WalError>(Arc::clone(last.insert(threads)))
        };
        let start = |core| {
            let (sender, arrivals) = bounded(shards as usize);
            Ok(Arc::new(Self {
                core,
                published: published.clone(),
                shards,
                post: Arc::clone(post),
                threads: disks.map(|reactor| threads(core, reactor)).transpose()?,
                orders: Mutex::default(),
                has_orders: AtomicBool::new(false),
                ready: Arc::new(ShardSet::new(shards)),
                sender,
                arrivals,
            }))
        };
        (0..routing.cores()).map(start).collect()
    }

    /// The waker for the log of a shard on this core.
    pub(super) fn waker(&self, shard: u32) -> Wake {
        let (core, post, ready) = (self.core, Arc::clone(&self.post), Arc::clone(&self.ready));
        Arc::new(move || {
            ready.insert(shard);
            post.wake(core);
        })
    }

    /// The core's table of logs, still empty.
    pub(super) fn logs(&self) -> Logs<AnyWal, WriteMeter> {
        Logs::new(self.shards, Arc::clone(&self.ready))
    }

    /// Hands a shard to this core. Called by the core that the shard has left, or by the node that has loaded it.
    pub(super) fn send(&self, shard: Shard) {
        if self.sender.try_send(Box::new(shard)).is_err() {
            broken!(
                "more than {} shards wait for core {}",
                self.shards,
                self.core
            );
        }
        self.post.wake(self.core);
    }

    pub(super) fn order(&self, add: impl FnOnce(&mut Orders)) {
        add(&mut self.orders.lock().unwrap_or_else(PoisonError::into_inner));
        self.has_orders.store(true, Ordering::SeqCst);
        self.post.wake(self.core);
    }

    #[inline]
    pub(super) fn take_orders(&self) -> Option<Orders> {
        let any =
            self.has_orders.load(Ordering::SeqCst) && self.has_orders.swap(false, Ordering::SeqCst);
        any.then(|| {
            std::mem::take(&mut *self.orders.lock().unwrap_or_else(PoisonError::into_inner))
        })
    }

    /// Whether the watchdog has found the core standing still.
    pub(super) fn is_stalled(&self) -> bool {
        self.post.is_stalled(self.core)
    }

    pub(super) fn has_arrivals(&self) -> bool {
        !self.arrivals.is_empty()
    }

    /// The next shard that has arrived. From now on its log uses this core's threads, waker and outbox.
    pub(super) fn receive(&self, outbox: &mut Outbox) -> Option<Shard> {
        let mut shard = self.arrivals.try_recv().ok()?;
        if let Some(log) = &mut shard.log {
            let waker = self.waker(shard.parts.number());
            match (&mut log.wal, &self.threads) {
                (AnyWal::File(wal), Some(threads)) => wal.move_to(Arc::clone(threads), waker),
                (AnyWal::File(_), None) => broken!("core {} has no disk threads", self.core),
                (AnyWal::Bucket(wal), _) => {
                    wal.set_waker(waker);
                    outbox.adopt(wal);
                }
            }
        }
        Some(*shard)
    }
}

/// Closes the logs of shards that arrived after their new core had stopped. Every core keeps all hosts, so this runs
/// when no core can send any more.
impl Drop for Host {
    fn drop(&mut self) {
        for mut log in self.arrivals.try_iter().filter_map(|shard| shard.log) {
            log.close();
        }
    }
}
