//! Opens the storage and metadata services that the cores use, for a standalone broker or a cluster
//! member.

use std::collections::BTreeMap;
use std::sync::Arc;

use vela_backup_io::{BackupService, BucketStatusHandle};
use vela_codec::Sizes;
use vela_config::record::Profile;
use vela_config::{Settings, Switch};
use vela_engine::{EngineMessage, PerCoreMetadataCache, ShardToCoreMap};
use vela_limiter::{BufferMemory, MemoryLimiter};
use vela_log_io::lock::DataDir;

use super::cluster::{ClusterBootstrapInfo, LocalClusterNodeHandle};
use super::dynamic::{
    DynamicSettingsStore, RuntimeSettingsListener, buffer_budget, publish_buffer,
};
use super::error::StartError;
use super::gauge::{BufferMemoryLimitController, MemoryMonitorThread};
use super::hosts::PerCoreShardLogResources;
use super::memory::SharedInboundMemoryState;
use super::meta_store::MetadataBackend;
use super::metadata::{MetadataChangeSubscribers, PerCoreMetadataChannel, SharedMetadataStore};
use super::ports::BoundListenSockets;
use super::post::CpuCoreMailboxes;
use super::reactor::ReactorKind;
use super::shards::RecoveredShardState;
use super::start::to_usize;
use super::upgrade::DataDirFormatState;
use super::{allocator, bootstrap, bucket};

/// The storage and metadata services that the cores use, for a standalone broker or a cluster
/// member.
pub(super) struct BrokerStorageBackend {
    pub(super) dynamic: Arc<DynamicSettingsStore>,
    pub(super) intake: Arc<SharedInboundMemoryState>,
    pub(super) gauge: MemoryMonitorThread,
    pub(super) routing: Arc<ShardToCoreMap>,
    /// The resources that each core provides to its shards' logs. Like `channels`, this is indexed
    /// by core.
    pub(super) hosts: Vec<Arc<PerCoreShardLogResources>>,
    pub(super) channels: Vec<PerCoreMetadataChannel>,
    pub(super) store: Arc<SharedMetadataStore>,
    /// The shards that the cores start with. Empty in a cluster, where shards are assigned later.
    pub(super) shards: Vec<RecoveredShardState>,
    pub(super) metadata: PerCoreMetadataCache,
    /// The first log epoch (a number that increases each time a shard's log is opened) that this
    /// startup has allocated in the data directory.
    pub(super) epoch: Option<u64>,
    pub(super) format: Option<Arc<DataDirFormatState>>,
    /// The service that backs up the data directory to object storage.
    pub(super) bucket: Option<BackupService>,
    pub(super) report: Option<BucketStatusHandle>,
    pub(super) member: Option<LocalClusterNodeHandle>,
}

fn start_hosts(
    post: &Arc<CpuCoreMailboxes<EngineMessage>>,
    routing: &ShardToCoreMap,
    disks: Option<ReactorKind>,
) -> Result<Vec<Arc<PerCoreShardLogResources>>, StartError> {
    PerCoreShardLogResources::start_all(post, routing, disks).map_err(|cause| StartError::System {
        what: "cannot start the disk threads",
        cause: std::io::Error::other(cause),
    })
}

impl BrokerStorageBackend {
    /// Opens the backend of a standalone broker, recovering the shards of its data directory.
    pub(super) fn of_directory(
        settings: &Settings,
        profile: &Profile,
        data: &DataDir,
        post: &Arc<CpuCoreMailboxes<EngineMessage>>,
        reactor: ReactorKind,
    ) -> Result<Self, StartError> {
        let (opened, overrides) = bootstrap::open_metadata(data, settings, profile)?;
        let epoch = Some(opened.meta.epoch() + 1);
        let mut bucket = bucket::start(settings, data)?;
        let dynamic = Arc::new(DynamicSettingsStore::new(settings.clone(), overrides));
        allocator::tune(dynamic.account.working_size());
        let subscribers = MetadataChangeSubscribers::new(Arc::clone(&dynamic), &post.wakers());
        let charged = subscribers.0.charges.load(&opened.meta);
        charged.map_err(|cause| StartError::metadata(data.path(), &cause))?;
        let routing = Arc::new(ShardToCoreMap::new(data.shards(), post.cores()));
        let hosts = start_hosts(post, &routing, Some(reactor))?;
        let mirrors = bucket.as_ref().map_or(&[][..], BackupService::mirrors);
        let (shards, metadata, service) =
            opened.recover(&dynamic, data, reactor, &hosts, &routing, mirrors)?;
        let (intake, gauge) = intake(&dynamic, post.cores())?;
        let service = Arc::new(service);
        if let Some(bucket) = &mut bucket {
            bucket
                .begin(Arc::clone(&service))
                .map_err(bucket::refusal)?;
        }
        let (store, channels) =
            SharedMetadataStore::share(MetadataBackend::Local(service), subscribers);
        let (report, member) = (bucket.as_ref().map(BackupService::report), None);
        Ok(Self {
            format: Some(DataDirFormatState::share(data, &hosts)),
            dynamic,
            intake,
            gauge,
            routing,
            hosts,
            channels,
            store,
            shards,
            metadata,
            epoch,
            bucket,
            report,
            member,
        })
    }

    /// Opens the storage backend of a cluster member, and starts its cluster node, which holds the
    /// broker's lease, journal and shard ownership.
    pub(super) fn of_cluster(
        settings: &Settings,
        found: &ClusterBootstrapInfo,
        post: &Arc<CpuCoreMailboxes<EngineMessage>>,
        ports: &BoundListenSockets,
    ) -> Result<Self, StartError> {
        let dynamic = Arc::new(DynamicSettingsStore::new(settings.clone(), BTreeMap::new()));
        allocator::tune(dynamic.account.working_size());
        let routing = Arc::new(ShardToCoreMap::of_cluster(
            found.record.shards,
            post.cores(),
        ));
        let hosts = start_hosts(post, &routing, None)?;
        let (intake, gauge) = intake(&dynamic, post.cores())?;
        let (subscribers, changes) =
            MetadataChangeSubscribers::new(Arc::clone(&dynamic), &post.wakers());
        let ((_, topology), limiter) = (ports.lookups(&routing), Arc::clone(&intake.limiter));
        let member = LocalClusterNodeHandle::start(
            settings,
            found,
            &topology,
            &hosts,
            Arc::clone(&subscribers),
            limiter,
            dynamic.account.clone(),
        )?;
        let (store, channels) = SharedMetadataStore::share(
            MetadataBackend::Cluster(member.handle()),
            (subscribers, changes),
        );
        Ok(Self {
            dynamic,
            intake,
            gauge,
            routing,
            hosts,
            channels,
            store,
            shards: Vec::new(),
            metadata: PerCoreMetadataCache::default(),
            epoch: None,
            format: None,
            bucket: None,
            report: Some(found.report.clone()),
            member: Some(member),
        })
    }
}

/// Creates the limiter and the settings for the memory of received frames. Both follow the dynamic
/// settings and the measured memory of the process.
fn intake(
    dynamic: &DynamicSettingsStore,
    cores: u16,
) -> Result<(Arc<SharedInboundMemoryState>, MemoryMonitorThread), StartError> {
    let settings = &*dynamic.settings();
    let memory = Arc::new(BufferMemory::new(buffer_budget(settings)));
    let limiter = MemoryLimiter::new(
        settings.in_progress_request_frame_memory_limit_enabled,
        publish_buffer(settings),
        memory,
    );
    let limiter = Arc::new(limiter);
    let limits = Arc::new(BufferMemoryLimitController::new(
        Arc::clone(&limiter),
        dynamic.account.clone(),
        settings,
    ));
    dynamic.follow(Box::new(RuntimeSettingsListener::new(
        Arc::clone(&limits),
        cores,
        settings,
    )));
    let intake = SharedInboundMemoryState::new(
        limiter,
        dynamic.account.clone(),
        Sizes {
            min: to_usize(settings.broker_adaptive_recv_byte_buf_allocator_minimum_size),
            initial: to_usize(settings.broker_adaptive_recv_byte_buf_allocator_initial_size),
            max: to_usize(settings.broker_adaptive_recv_byte_buf_allocator_maximum_size),
        },
        settings.memory_fairness == Switch::On,
        settings.frame_timeout.saturating_mul(1000),
    );
    let gauge =
        MemoryMonitorThread::start(limits, Arc::clone(&intake.sockets)).map_err(|cause| {
            StartError::System {
                what: "cannot start the thread that measures memory",
                cause,
            }
        })?;
    Ok((Arc::new(intake), gauge))
}
