//! The handle through which every call works.

use crate::cores::CoreClient;
use crate::host::{Guard, MemoryLease};
use crate::signal::Signal;
use crate::store::StoreClient;
use crate::{Host, Result, error};
use futures_channel::oneshot;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use vela_base::format::Format;
use vela_config::Settings;
use vela_engine::RoutingTable;
use vela_engine::cluster::ClusterMap;
use vela_limiter::{Account, Owner};

/// The control plane of one broker. Clones share it.
#[derive(Clone)]
pub struct Control {
    /// The cores of all brokers.
    pub cores: CoreClient,
    /// The metadata.
    pub store: StoreClient,
    /// The account of all memory.
    pub account: Account,
    /// The name of the cluster.
    pub cluster: Arc<str>,
    pub(crate) host: Arc<dyn Host>,
    /// Raised when a call has failed and may have left its intent.
    pub(crate) interrupted: Arc<Signal>,
    /// Raised when a call has asked for a migration, or taken one back.
    pub(crate) migration_changed: Arc<Signal>,
}

impl Control {
    /// `timeout` is the time that a request to a shard may take.
    pub fn new(
        host: Arc<dyn Host>,
        routing: Arc<RoutingTable>,
        account: Account,
        timeout: Duration,
    ) -> Self {
        Self {
            cores: CoreClient::new(Arc::clone(&host), routing, timeout),
            store: StoreClient::new(Arc::clone(&host), account.clone()),
            cluster: host.settings().cluster_name.as_str().into(),
            account,
            host,
            interrupted: Arc::default(),
            migration_changed: Arc::default(),
        }
    }

    /// Whose shares of the common pools its calls take.
    pub fn owner(&self) -> Owner {
        self.cores.owner
    }

    /// The settings in effect.
    pub fn settings(&self) -> Arc<Settings> {
        self.host.settings()
    }

    /// What may be written.
    pub fn format(&self) -> Format {
        self.host.format()
    }

    /// Whether this broker runs the jobs that run only once in a cluster. For a while two may think so.
    pub fn is_leader(&self) -> bool {
        let is_oldest =
            |map: Arc<ClusterMap>| map.brokers.first().is_some_and(|it| it.id == map.me);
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

    pub(crate) async fn lock(&self) -> Result<Guard> {
        self.host.lock().await
    }

    pub(crate) async fn empty_lease(&self) -> Box<dyn MemoryLease> {
        self.host.lease(self.owner(), 0).await
    }

    /// Runs work to its end, even if the caller goes.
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
