//! The per-core resources that the shards' logs use, and the transfer of shards between cores.

use super::post::CpuCoreMailboxes;
use super::reactor::ReactorKind;
use super::read_window::BrokerPublishedMessageCounter;
use super::wal::WalBackend;
use super::write_meter::WriteMeter;
use crossbeam_channel::{Receiver, Sender, bounded};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use vela_base::format::Format;
use vela_base::invariant::broken;
use vela_cluster::WalBlockBatcher;
use vela_driver::{CrossCoreShardTransfer, ShardIdBitSet, ShardLogMap};
use vela_engine::cluster::{BrokerId, ClusterTopologySnapshot};
use vela_engine::{CoreId, EngineMessage, ShardToCoreMap};
use vela_log::wal::{WalError, WalWaker};
use vela_log_io::file::DiskThreads;

type ShardInTransit = CrossCoreShardTransfer<WalBackend, WriteMeter>;

/// The pending commands for a core from the broker's cluster component or from `vela upgrade`.
#[derive(Default)]
pub(super) struct PendingCpuCoreCommands {
    /// The new storage format of the data directory.
    pub(super) format: Option<Format>,
    /// The newest view of the cluster's brokers and shard owners.
    pub(super) map: Option<Arc<ClusterTopologySnapshot>>,
    /// The new write interval of the broker's journal (the write-ahead log that its shards share in
    /// a cluster), in milliseconds.
    pub(super) beat_ms: Option<u64>,
    /// Whether the broker's write-ahead journal in a cluster is full, if that has changed.
    pub(super) is_journal_full: Option<bool>,
    /// Shards to hand over to other brokers, each with its next owner.
    pub(super) releases: BTreeMap<u32, Option<BrokerId>>,
}

/// The resources that one core provides to its shards' logs: disk threads, wakers, and an inbox for
/// moved shards.
pub(super) struct PerCoreShardLogResources {
    pub(super) core: CoreId,
    shards: u32,
    post: Arc<CpuCoreMailboxes<EngineMessage>>,
    /// The core's disk threads, or `None` in a cluster.
    pub(super) threads: Option<Arc<DiskThreads>>,
    pub(super) published: BrokerPublishedMessageCounter,
    orders: Mutex<PendingCpuCoreCommands>,
    has_orders: AtomicBool,
    /// The shards whose logs have events to report.
    ready: Arc<ShardIdBitSet>,
    /// The channel for shards that are moving to this core. Its capacity is the total number of
    /// shards, so it is never full.
    sender: Sender<Box<ShardInTransit>>,
    arrivals: Receiver<Box<ShardInTransit>>,
}

impl PerCoreShardLogResources {
    /// Creates the log resources of every core, and returns them indexed by core. Also starts disk
    /// threads if `disks` specifies their I/O backend.
    pub(super) fn start_all(
        post: &Arc<CpuCoreMailboxes<EngineMessage>>,
        routing: &ShardToCoreMap,
        disks: Option<ReactorKind>,
    ) -> Result<Vec<Arc<Self>>, WalError> {
        let shards = routing.shards();
        let published = BrokerPublishedMessageCounter::default();
        let mut last: Option<Arc<DiskThreads>> = None;
        let mut threads = |core, reactor| {
            let background = super::background::start(core, reactor, published.clone());
            let background = background
                .map_err(|e| WalError::Unavailable(format!("starting a helper thread: {e}")))?;
            let threads = match &last {
                Some(other) => other.for_another_core(background),
                None => DiskThreads::start(super::threads::preempt_core_threads, background)?,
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
                ready: Arc::new(ShardIdBitSet::new(shards)),
                sender,
                arrivals,
            }))
        };
        (0..routing.cores()).map(start).collect()
    }

    /// Returns the waker for the log of a shard on this core.
    pub(super) fn waker(&self, shard: u32) -> WalWaker {
        let (core, post, ready) = (self.core, Arc::clone(&self.post), Arc::clone(&self.ready));
        Arc::new(move || {
            ready.insert(shard);
            post.wake(core);
        })
    }

    /// Creates the core's empty map from shard number to write-ahead log.
    pub(super) fn logs(&self) -> ShardLogMap<WalBackend, WriteMeter> {
        ShardLogMap::new(self.shards, Arc::clone(&self.ready))
    }

    /// Hands a shard to this core. Called by the core that the shard has left, or by the cluster
    /// component that has loaded it.
    pub(super) fn send(&self, shard: ShardInTransit) {
        if self.sender.try_send(Box::new(shard)).is_err() {
            broken!(
                "more than {} shards wait for core {}",
                self.shards,
                self.core
            );
        }
        self.post.wake(self.core);
    }

    pub(super) fn order(&self, add: impl FnOnce(&mut PendingCpuCoreCommands)) {
        add(&mut self.orders.lock().unwrap_or_else(PoisonError::into_inner));
        self.has_orders.store(true, Ordering::SeqCst);
        self.post.wake(self.core);
    }

    #[inline]
    pub(super) fn take_orders(&self) -> Option<PendingCpuCoreCommands> {
        let any =
            self.has_orders.load(Ordering::SeqCst) && self.has_orders.swap(false, Ordering::SeqCst);
        any.then(|| {
            std::mem::take(&mut *self.orders.lock().unwrap_or_else(PoisonError::into_inner))
        })
    }

    /// Returns whether the watchdog has found this core stalled.
    pub(super) fn is_stalled(&self) -> bool {
        self.post.is_stalled(self.core)
    }

    pub(super) fn has_arrivals(&self) -> bool {
        !self.arrivals.is_empty()
    }

    /// Takes the next shard that has moved to this core, and connects its log to this core's disk
    /// threads, waker and queue of block writes (`outbox`).
    pub(super) fn receive(&self, outbox: &mut WalBlockBatcher) -> Option<ShardInTransit> {
        let mut shard = self.arrivals.try_recv().ok()?;
        if let Some(log) = &mut shard.log {
            let waker = self.waker(shard.parts.number());
            match (&mut log.wal, &self.threads) {
                (WalBackend::File(wal), Some(threads)) => wal.move_to(Arc::clone(threads), waker),
                (WalBackend::File(_), None) => broken!("core {} has no disk threads", self.core),
                (WalBackend::Bucket(wal), _) => {
                    wal.set_waker(waker);
                    outbox.adopt(wal);
                }
            }
        }
        Some(*shard)
    }
}

/// Closes the logs of shards that arrived after their new core had stopped. Every core holds
/// references to the `PerCoreShardLogResources` of all cores, so this runs only when no core can send a shard
/// any more.
impl Drop for PerCoreShardLogResources {
    fn drop(&mut self) {
        for mut log in self.arrivals.try_iter().filter_map(|shard| shard.log) {
            log.close();
        }
    }
}
