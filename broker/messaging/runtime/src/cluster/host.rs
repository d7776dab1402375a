//! The broker's implementation of the callbacks of its cluster node, the component that manages its
//! lease, journal and shard ownership. All code here runs on the node's thread.

use std::cell::Cell;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::sync::watch;
use vela_cluster::{
    BrokerId, ClusterMembershipView, ClusterNodeHandle, PendingMetadataChangeGuard,
    RecoveredTopicShard,
};
use vela_cluster_io::{MetadataStore, PeerLivenessMonitor, PeerProbeResult};
use vela_driver::{CrossCoreShardTransfer, MeteredShardLog};
use vela_engine::cluster::{ClusterTopologySnapshot, ShardOwnerInfo};
use vela_engine::{ShardParts, ShardToCoreMap};
use vela_limiter::{Account, Holder, MemoryLimiter};
use vela_log::wal::Wal;
use vela_log::{ShardLog, ShardLogConfig};
use vela_log_io::file::random_nonce;

use super::address;
use crate::hosts::PerCoreShardLogResources;
use crate::metadata::MetadataChangeSubscribers;
use crate::wal::WalBackend;

/// Publishes the cluster map (members and shard owners) to the cores and the HTTP thread.
pub(super) struct ClusterTopologyNotifier {
    current: watch::Sender<Arc<ClusterTopologySnapshot>>,
    hosts: Vec<Arc<PerCoreShardLogResources>>,
    /// This broker's cluster membership component (node), which is notified of other brokers that
    /// refuse connections.
    pub(super) node: OnceLock<ClusterNodeHandle>,
}

impl ClusterTopologyNotifier {
    pub(super) fn new(
        hosts: Vec<Arc<PerCoreShardLogResources>>,
    ) -> (Arc<Self>, watch::Receiver<Arc<ClusterTopologySnapshot>>) {
        let (current, receiver) = watch::channel(Arc::default());
        (
            Arc::new(Self {
                current,
                hosts,
                node: OnceLock::new(),
            }),
            receiver,
        )
    }

    fn now(&self) -> Arc<ClusterTopologySnapshot> {
        Arc::clone(&self.current.borrow())
    }

    fn publish(&self, map: ClusterTopologySnapshot) {
        let map = Arc::new(map);
        self.hosts
            .iter()
            .for_each(|host| host.order(|orders| orders.map = Some(Arc::clone(&map))));
        self.current.send_replace(map);
    }

    fn set_beat(&self, beat_ms: u64) {
        for host in &self.hosts {
            host.order(|orders| orders.beat_ms = Some(beat_ms));
        }
    }

    fn suspect(&self, id: BrokerId, reach: PeerProbeResult) {
        if let Some(node) = self.node.get() {
            node.note_refusal(id, reach == PeerProbeResult::Refusing);
        }
        let mut map = ClusterTopologySnapshot::clone(&self.now());
        map.brokers
            .iter_mut()
            .filter(|peer| peer.id == id)
            .for_each(|peer| peer.suspect = reach != PeerProbeResult::Unsuspected);
        self.publish(map);
    }
}

pub(super) struct BrokerClusterNodeEnv {
    maps: Arc<ClusterTopologyNotifier>,
    probes: PeerLivenessMonitor,
    routing: Arc<ShardToCoreMap>,
    sizes: ShardLogConfig,
    subscribers: Arc<MetadataChangeSubscribers>,
    limiter: Arc<MemoryLimiter>,
    account: Account,
    /// The bytes held by the broker's write-ahead journal, as last reported to the memory limiter.
    held: Cell<u64>,
    joined: SyncSender<Result<(), String>>,
}

impl BrokerClusterNodeEnv {
    pub(super) fn new(
        maps: Arc<ClusterTopologyNotifier>,
        routing: Arc<ShardToCoreMap>,
        sizes: ShardLogConfig,
        subscribers: Arc<MetadataChangeSubscribers>,
        limiter: Arc<MemoryLimiter>,
        account: Account,
        joined: SyncSender<Result<(), String>>,
    ) -> Self {
        maps.set_beat(sizes.beat_ms);
        let of_probes = Arc::clone(&maps);
        let probes = PeerLivenessMonitor::new(move |id, reach| of_probes.suspect(id, reach));
        Self {
            maps,
            probes,
            routing,
            sizes,
            subscribers,
            limiter,
            account,
            held: Cell::new(0),
            joined,
        }
    }

    /// Returns the `PerCoreShardLogResources` of the core with the fewest shards, which should get the
    /// next shard.
    fn emptiest(&self) -> Option<&Arc<PerCoreShardLogResources>> {
        let routing = &self.routing;
        let is_on = |host: &PerCoreShardLogResources, shard| {
            routing.is_here(shard) && routing.owner(shard) == host.core
        };
        (self.maps.hosts.iter()).min_by_key(|host| {
            (0..routing.shards())
                .filter(|shard| is_on(host, *shard))
                .count()
        })
    }
}

impl vela_cluster::ClusterNodeEnvironment for BrokerClusterNodeEnv {
    type Bucket = vela_cluster_io::BucketOrDatabaseClient;
    type CoordinationStore = MetadataStore;

    fn is_healthy(&self) -> bool {
        self.maps.hosts.iter().all(|host| !host.is_stalled())
    }

    fn called(&self, broker: BrokerId) {
        self.probes.note_called(broker);
    }

    fn has_reached(&self, broker: BrokerId) -> bool {
        self.probes.has_reached(broker)
    }

    fn view_changed(&self, view: ClusterMembershipView) {
        let (me, before) = (view.me, self.maps.now());
        let mut brokers: Vec<_> = view.members.iter().map(address::decode).collect();
        for peer in &mut brokers {
            peer.suspect = before.peer(peer.id).is_some_and(|it| it.suspect);
        }
        let others = brokers.iter().filter(|peer| peer.id != me);
        self.probes
            .watch(others.map(|peer| (peer.id, peer.call_address())).collect());
        let placement = |it: vela_cluster::ShardOwnershipState| ShardOwnerInfo {
            owner: it.owner,
            next: it.next,
            epoch: it.epoch,
        };
        let shards = view.shards.into_iter().map(placement).collect();
        self.maps.publish(ClusterTopologySnapshot {
            me,
            brokers,
            shards,
            format: view.format,
        });
    }

    fn stuck_changed(&self, shards: &[u32]) {
        self.routing.set_stuck(shards);
        // Republish the unchanged cluster map (brokers and shard owners) to wake all requests that
        // are waiting for a shard.
        self.maps
            .publish(ClusterTopologySnapshot::clone(&self.maps.now()));
    }

    fn metadata_changed(
        &self,
        key: &str,
        value: Option<&Bytes>,
        applied: PendingMetadataChangeGuard,
    ) {
        self.subscribers.notify(key, value, Some(Arc::new(applied)));
    }

    fn joined(&self) {
        // Sending fails only if the startup has already failed and is no longer waiting.
        drop(self.joined.try_send(Ok(())));
    }

    fn attach(&self, shard: RecoveredTopicShard) {
        let (number, wal) = (shard.wal.shard(), shard.wal);
        let mut log = ShardLog::new(number, wal.epoch(), wal.next_seq(), self.sizes)
            .with_nonce(random_nonce());
        log.ids = shard.ids;
        log.set_format(wal.format());
        let parts = ShardParts::new(number, log, shard.state);
        if let Some(host) = self.emptiest() {
            self.routing.admit(number, host.core);
            host.send(CrossCoreShardTransfer {
                parts,
                log: Some(MeteredShardLog::new(WalBackend::Bucket(wal))),
            });
        }
    }

    fn release(&self, shard: u32, to: Option<BrokerId>) {
        if let Some(host) = self.maps.hosts.get(usize::from(self.routing.owner(shard))) {
            host.order(|orders| orders.releases.extend([(shard, to)]));
        }
    }

    fn memory(&self) -> u64 {
        self.account.working_size()
    }

    fn beat_changed(&self, beat_ms: u64) {
        self.maps.set_beat(beat_ms);
    }

    fn journal_filled(&self, is_full: bool) {
        for host in &self.maps.hosts {
            host.order(|orders| orders.is_journal_full = Some(is_full));
        }
    }

    fn holds(&self, bytes: u64) {
        let (memory, before) = (self.limiter.memory(), self.held.replace(bytes));
        memory.allocated(Holder::Log, bytes.saturating_sub(before) as usize);
        memory.released(Holder::Log, before.saturating_sub(bytes) as usize);
        self.limiter.reconsider();
    }
}
