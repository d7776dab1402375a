//! Runs a broker as a cluster member. It has no data directory, and gets its shards and metadata
//! from its cluster node, the component that manages its lease, journal and shard ownership.

mod address;
mod exec;
mod host;

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use vela_cluster::format::ClusterRecord;
use vela_cluster::{ClusterNodeConfig, ClusterNodeExitReason, ClusterNodeHandle};
use vela_cluster_io::ReadCacheSizes;
use vela_config::endpoints::authority;
use vela_config::record::Profile;
use vela_config::{ClusterSettings, Settings};
use vela_engine::metadata::grace::GRACE_OVER;
use vela_http::BrokerLookupInfo;
use vela_limiter::{Account, MemoryLimiter};
use vela_log::ShardLogConfig;
use vela_log_io::file::random_nonce;
use vela_log_io::lock::DataDir;
use vela_metadata::Table;
use vela_object_store_io::BucketStatusHandle;

use self::host::{BrokerClusterNodeEnv, ClusterTopologyNotifier};
use super::bootstrap::first_keys;
use super::dynamic::read_cache;
use super::error::StartError;
use super::hosts::PerCoreShardLogResources;
use super::metadata::MetadataChangeSubscribers;
use super::shards::{idle_blocks, shard_config, share};
use super::start::to_usize;

/// The environment variable that is set when a broker restarts itself because other brokers have
/// taken over its shards. The new process waits indefinitely for the metadata store and the object
/// store.
const REJOINING: &str = "_VELA_REJOINING";
/// How long a normal startup waits for the metadata store and the object store.
const PATIENCE: Duration = Duration::from_secs(20);
/// How often a waiting startup checks for a stop signal.
const SIGNAL_CHECK: Duration = Duration::from_millis(50);
/// Maximum time in milliseconds until log blocks committed to the broker's journal are uploaded to
/// the object store as log segments.
const ROUND_MS: u64 = 30_000;
/// Maximum memory of the broker's journal (the write-ahead log that its shards share), in bytes. A
/// broker that takes over the shards must read up to this amount.
const HELD_MAX: u64 = 256 << 20;
/// Maximum size of a log segment in the object store, in bytes.
const SEGMENT_MAX: u64 = 4 << 20;
/// Maximum size in bytes of the cache for consumers' reads from the object store. The cache for
/// background sort jobs and table merges has a quarter of this size.
const FILE_CACHE_MAX: u64 = 64 << 20;
/// Maximum size in bytes of a shard's in-memory index of entries, which is stored in every
/// checkpoint of the shard.
const INDEX_MAX: usize = 1 << 20;
/// Maximum number of a shard's log blocks that are submitted to the broker's write-ahead journal
/// but not yet committed.
const IN_FLIGHT: usize = 32;

/// The configured cluster, as found or created at startup.
pub(super) struct ClusterBootstrapInfo {
    settings: ClusterSettings,
    pub(super) record: ClusterRecord,
    pub(super) report: BucketStatusHandle,
}

/// This broker's running cluster node, which manages its lease, journal and shard ownership.
pub(super) struct LocalClusterNodeHandle {
    pub(super) http: vela_http::HttpServerClusterView,
    joined: Receiver<Result<(), String>>,
}

fn is_asked_to_stop(stop: &UnixStream) -> bool {
    poll(
        &mut [PollFd::new(stop, PollFlags::IN)],
        Some(&Timespec::default()),
    )
    .is_ok_and(|ready| ready > 0)
}

/// Returns a predicate that decides, from the time waited so far, whether the startup should keep
/// waiting.
fn waits(stop: &UnixStream) -> impl Fn(Duration) -> bool {
    let is_rejoining = std::env::var_os(REJOINING).is_some();
    move |time| (is_rejoining || time < PATIENCE) && !is_asked_to_stop(stop)
}

/// Rejects a broker whose settings would expose or delete the cluster's data.
pub(super) fn admit(
    settings: &Settings,
    profile: &Profile,
    stop: &UnixStream,
) -> Result<(), StartError> {
    vela_cluster_io::admit(settings, profile, &waits(stop)).map_err(StartError::Cluster)
}

/// Reads the cluster's record from the metadata store, and creates the cluster if it does not
/// exist.
pub(super) fn find(
    settings: &Settings,
    cluster: ClusterSettings,
    stop: &UnixStream,
) -> Result<ClusterBootstrapInfo, StartError> {
    if DataDir::exists(Path::new(&settings.data_dir)) {
        tracing::warn!(
            "a broker of a cluster does not use the data directory {}; `vela migrate` copies it into a new cluster",
            settings.data_dir
        );
    }
    let mut keys = first_keys(&settings.cluster_name);
    keys.push((Table::Grace.all().to_owned(), GRACE_OVER.into()));
    let read = vela_cluster_io::read_cluster(settings, keys, &waits(stop));
    let (record, report) = read.map_err(StartError::Cluster)?;
    Ok(ClusterBootstrapInfo {
        settings: cluster,
        record,
        report,
    })
}

/// Returns the size limits for each shard. The number of shards per core varies, so each shard may
/// use much of its core's cache, which has its own limit.
fn sizes(settings: &Settings, found: &ClusterBootstrapInfo, cores: u16) -> ShardLogConfig {
    let (alone, cache) = (
        shard_config(settings, found.record.shards),
        to_usize(read_cache(settings, cores)) / usize::from(cores),
    );
    ShardLogConfig {
        segment_bytes: share(settings, 128, 1, 1 << 20, SEGMENT_MAX),
        cache_bytes: cache / 2,
        cold_bytes: cache / 2,
        extents: alone
            .extents
            .min(INDEX_MAX / size_of::<vela_log::EntryRangeInBlock>()),
        sort_bytes: share(settings, 64, 1, 1 << 20, 16 << 20),
        pool_bytes: idle_blocks(settings, cores),
        in_flight: IN_FLIGHT,
        beat_ms: settings.bucket_interval_ms(),
        ..alone
    }
}

/// Returns the maximum bytes that the shards of one core keep for reads, including the core's idle
/// buffers.
pub(super) fn cache_max(settings: &Settings, cores: u16) -> u64 {
    read_cache(settings, cores) * 3 / 2 / u64::from(cores) + idle_blocks(settings, cores) as u64
}

/// Sizes the caches and worker threads for reads from the object store: one thread of each kind per
/// core, as long as the memory budget gives each thread a full cache.
fn caches(settings: &Settings, cores: u16) -> ReadCacheSizes {
    let all = share(settings, 16, 1, 4 << 20, FILE_CACHE_MAX * u64::from(cores));
    let reads = all.min(to_usize(FILE_CACHE_MAX));
    ReadCacheSizes {
        reads,
        jobs: (reads / 4).max(4 << 20),
        threads: all / reads,
    }
}

fn node_config(
    settings: &Settings,
    found: &ClusterBootstrapInfo,
    topology: &BrokerLookupInfo,
    shard: &ShardLogConfig,
) -> ClusterNodeConfig {
    let cluster = &found.settings;
    let web_port = Some(topology.web_port)
        .filter(|port| *port != 0)
        .unwrap_or(topology.web_port_tls);
    ClusterNodeConfig {
        name: authority(&cluster.advertised_address, web_port),
        address: address::encode(topology),
        shards: found.record.shards,
        lease_ms: cluster.lease_ms,
        beat_ms: shard.beat_ms,
        // A backup restore point lacks the log blocks written since the last upload of log
        // segments, so a short backup interval also shortens the interval between those uploads.
        round_ms: ROUND_MS.min(3000 * settings.backup_interval_seconds),
        held_bytes: share(settings, 4, 1, 4 << 20, HELD_MAX) as u64,
        segment_bytes: shard.segment_bytes as u64,
        balances: cluster.balancing,
        pin_ms: cluster.grace_ms,
        ledger_floor: crate::shards::first_ledger(&settings.cluster_name),
        salt: random_nonce() as u32,
    }
}

impl LocalClusterNodeHandle {
    /// Starts this broker's cluster node (its lease, journal and shard ownership), which finishes
    /// joining the cluster once the cores are running.
    pub(super) fn start(
        settings: &Settings,
        found: &ClusterBootstrapInfo,
        topology: &BrokerLookupInfo,
        hosts: &[Arc<PerCoreShardLogResources>],
        subscribers: Arc<MetadataChangeSubscribers>,
        limiter: Arc<MemoryLimiter>,
        account: Account,
    ) -> Result<Self, StartError> {
        let shard = sizes(settings, found, topology.routing.cores());
        let config = node_config(settings, found, topology, &shard);
        let caches = caches(settings, topology.routing.cores());
        let (sender, joined) = sync_channel(2);
        let (maps, map) = ClusterTopologyNotifier::new(hosts.to_vec());
        let host = BrokerClusterNodeEnv::new(
            Arc::clone(&maps),
            Arc::clone(&topology.routing),
            shard,
            subscribers,
            limiter,
            account,
            sender.clone(),
        );
        let ended = move |end| match end {
            ClusterNodeExitReason::Left => {}
            ClusterNodeExitReason::Refused(text) => drop(sender.try_send(Err(text))),
            ClusterNodeExitReason::Fenced(cause) => begin_again(&cause),
            ClusterNodeExitReason::Replaced => give_way(),
        };
        let known = (&found.record, &found.report);
        let running = vela_cluster_io::start(
            settings,
            (config, caches),
            known,
            Box::new(host),
            Box::new(ended),
        );
        let (node, secret) = (
            running.map_err(StartError::Cluster)?.handle,
            found.record.secret[..].into(),
        );
        maps.node.get_or_init(|| node.clone());
        Ok(Self {
            http: vela_http::HttpServerClusterView { map, node, secret },
            joined,
        })
    }

    pub(super) fn handle(&self) -> ClusterNodeHandle {
        self.http.node.clone()
    }

    /// Waits until the cores have the metadata and know the shard owners.
    pub(super) fn wait_until_joined(&self, stop: &UnixStream) -> Result<(), StartError> {
        let text = loop {
            match self.joined.recv_timeout(SIGNAL_CHECK) {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(text)) => break text,
                Err(RecvTimeoutError::Timeout) if !is_asked_to_stop(stop) => {}
                Err(_) => {
                    break "the broker was stopped before it had joined the cluster".to_owned();
                }
            }
        };
        Err(StartError::Cluster(text))
    }

    /// Hands all shards over to other brokers. Returns false if that failed for some shards, which
    /// are then taken over after the lease expires.
    pub(super) fn leave(&self) -> bool {
        IS_LEAVING.store(true, Ordering::Relaxed);
        let outcome = futures_executor::block_on(self.http.node.leave());
        let complain =
            |error: &String| tracing::error!("{error}. Nothing is lost: the journal has the rest");
        outcome.inspect_err(complain).is_ok()
    }
}

/// Set when the process has been asked to stop, so that it does not restart itself if other brokers
/// take over its shards.
static IS_LEAVING: AtomicBool = AtomicBool::new(false);

fn give_way() -> ! {
    tracing::error!(
        "another broker has joined with the same advertisedAddress and web port, and has replaced this one: give each \
         broker its own"
    );
    std::process::exit(1)
}

/// Restarts the broker by replacing its process. This closes all connections at once, and discards
/// all state of the shards that other brokers now serve.
fn begin_again(cause: &str) -> ! {
    if IS_LEAVING.load(Ordering::Relaxed) {
        tracing::error!("this broker has lost its shards while it was stopping: {cause}");
        std::process::exit(1)
    }
    tracing::error!("this broker has lost its shards: {cause}. It starts again");
    // Prefer the executable's real path if it still exists, because that preserves the process
    // name.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let program = program.unwrap_or_else(|| PathBuf::from("/proc/self/exe"));
    let Err(error) = exec::exec(&program, std::env::args_os(), REJOINING);
    tracing::error!("cannot start again: {error}");
    std::process::abort()
}
