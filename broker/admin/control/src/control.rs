//! [`ControlPlane`], the control plane handle that every admin call uses.

use crate::change_lock::ChangeLock;
use crate::cores::CpuCoreAdminRequestSender;
use crate::host::{AdminMemoryReservation, OpaqueLockGuard};
use crate::signal::JobWakeupSignal;
use crate::store::MetadataStoreClient;
use crate::{ControlPlaneEnvironment, Result, error};
use futures_channel::oneshot;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use vela_base::format::Format;
use vela_config::Settings;
use vela_engine::ShardToCoreMap;
use vela_engine::cluster::ClusterTopologySnapshot;
use vela_limiter::{Account, Owner};

/// Handle to one broker's control plane. Clones share the same state.
#[derive(Clone)]
pub struct ControlPlane {
    /// Client for requests to the cores (engine threads) of this and other brokers.
    pub cores: CpuCoreAdminRequestSender,
    /// Client of the metadata store.
    pub store: MetadataStoreClient,
    /// The broker-wide accounting of memory use against the memory limit.
    pub account: Account,
    /// The name of the cluster.
    pub cluster: Arc<str>,
    pub(crate) host: Arc<dyn ControlPlaneEnvironment>,
    pub(crate) change_lock: Arc<ChangeLock>,
    /// Signaled when an admin call has failed and may have left an unfinished operation (intent) in
    /// the metadata store.
    pub(crate) interrupted: Arc<JobWakeupSignal>,
    /// Signaled when an admin call has requested or canceled a migration to another cluster.
    pub(crate) migration_changed: Arc<JobWakeupSignal>,
}

impl ControlPlane {
    /// Creates the control plane handle. `timeout` limits each request to a shard (a subset of the
    /// topics).
    pub fn new(
        host: Arc<dyn ControlPlaneEnvironment>,
        routing: Arc<ShardToCoreMap>,
        account: Account,
        timeout: Duration,
    ) -> Self {
        let change_lock = Arc::new(ChangeLock::new(Arc::clone(&host)));
        Self {
            cores: CpuCoreAdminRequestSender::new(Arc::clone(&host), routing, timeout),
            store: MetadataStoreClient::new(
                Arc::clone(&host),
                account.clone(),
                Arc::clone(&change_lock),
            ),
            cluster: host.settings().cluster_name.as_str().into(),
            account,
            change_lock,
            host,
            interrupted: Arc::default(),
            migration_changed: Arc::default(),
        }
    }

    /// Returns the tenant or role whose share of the broker's memory and concurrency limits is
    /// charged for calls through this handle.
    pub fn owner(&self) -> Owner {
        self.cores.owner
    }

    /// Returns the settings currently in effect.
    pub fn settings(&self) -> Arc<Settings> {
        self.host.settings()
    }

    /// Returns the storage format version, which determines the features that may be written.
    pub fn format(&self) -> Format {
        self.host.format()
    }

    /// Returns whether this broker is the leader, which runs the cluster's singleton jobs. Two
    /// brokers may briefly both return true.
    pub fn is_leader(&self) -> bool {
        let is_oldest = |map: Arc<ClusterTopologySnapshot>| {
            map.brokers.first().is_some_and(|it| it.id == map.me)
        };
        self.host.map().is_none_or(is_oldest)
    }

    pub(crate) fn wall_ms(&self) -> u64 {
        self.host.wall_ms()
    }

    pub(crate) async fn sleep(&self, time: Duration) {
        self.host
            .sleep(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
            .await;
    }

    pub(crate) async fn lock(&self) -> Result<OpaqueLockGuard> {
        self.change_lock.exclusive().await
    }

    pub(crate) async fn empty_lease(&self) -> Box<dyn AdminMemoryReservation> {
        self.host.lease(self.owner(), 0).await
    }

    /// Runs `work` to completion in its own task, even if the caller is canceled.
    pub(crate) async fn detach<T: Send + 'static>(
        &self,
        work: BoxFuture<'static, Result<T>>,
    ) -> Result<T> {
        let (sender, outcome) = oneshot::channel();
        self.host
            .spawn(Box::pin(async { drop(sender.send(work.await)) }));
        outcome
            .await
            .map_err(|_| error::unavailable("The broker is stopping"))?
    }
}
