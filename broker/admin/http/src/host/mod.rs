//! Implements the control plane's `ControlPlaneEnvironment` traits on the HTTP thread.

mod copy;
mod cores;
mod lock;
mod remote;
mod store;

use self::cores::CpuCoreRequestSender;
use self::lock::MetadataChangeLock;
use crate::HttpServerBrokerFacade;
use crate::cluster::peers::{FENCED_SHARD, INVENTORY, PeerBrokerClient, SHARD, TALLIES};
use crate::gateway::WebSocketRestGateway;
use crate::job_status::BackgroundJobStatus;
use crate::pool::{FairPermitPool, HttpMemoryPool};
use async_trait::async_trait;
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use vela_base::format::Format;
use vela_config::Settings;
use vela_control::forward::{ForwardedShardRequest, ListShardTopicsRequest};
use vela_control::host::{
    AdminCallDeadlineAndQuotaOwner, AdminMemoryReservation, OpaqueLockGuard, PeerBrokerCallError,
    ShardRequestTransport,
};
use vela_control::jobs::BackgroundJobReport;
use vela_control::{ControlPlaneEnvironment, ControlPlaneError, ControlPlaneErrorKind, Result};
use vela_engine::admin::{AdminRequest, AdminResponse, ShardTopicList};
use vela_engine::cluster::{BrokerId, ClusterTopologySnapshot};
use vela_engine::message::CoreId;
use vela_limiter::Owner;

/// Timeout of a request to a core (engine thread). Tests use other values.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of namespace topic lists that are collected concurrently from all brokers on
/// behalf of the cores (engine threads). Further requests wait until their deadline.
const LISTS: u64 = 16;
/// Maximum number of topics being created concurrently on remote clusters. Further topics are left
/// for their replicators to create.
const CALLS: u64 = 32;

pub(super) struct HttpControlPlaneEnv {
    broker: Arc<dyn HttpServerBrokerFacade>,
    pub(super) peers: Option<Arc<PeerBrokerClient>>,
    pub(super) gateway: Arc<WebSocketRestGateway>,
    pub(super) answers: HttpMemoryPool,
    pub(super) jobs: BackgroundJobStatus,
    cores: CpuCoreRequestSender,
    changes: MetadataChangeLock,
    lists: FairPermitPool,
    remote_calls: FairPermitPool,
    start: Instant,
}

/// Returns the error for a failed call to a remote cluster.
fn unreached(text: String) -> ControlPlaneError {
    ControlPlaneErrorKind::Unavailable.with(&text)
}

impl HttpControlPlaneEnv {
    pub(super) fn new(broker: Arc<dyn HttpServerBrokerFacade>, timeout: Duration) -> Self {
        let peers = broker
            .cluster()
            .map(|cluster| Arc::new(PeerBrokerClient::new(cluster, Arc::clone(&broker))));
        Self {
            gateway: Arc::new(WebSocketRestGateway::new(&*broker, peers.clone())),
            answers: HttpMemoryPool::new(&broker.account()),
            jobs: BackgroundJobStatus::default(),
            cores: CpuCoreRequestSender::new(Arc::clone(&broker), timeout),
            changes: MetadataChangeLock::new(peers.as_ref().map(|it| it.cluster.node.clone())),
            lists: FairPermitPool::new(LISTS),
            remote_calls: FairPermitPool::within(CALLS),
            start: Instant::now(),
            broker,
            peers,
        }
    }

    fn deadline(&self, limits: AdminCallDeadlineAndQuotaOwner) -> Instant {
        self.start + Duration::from_millis(limits.deadline_ms)
    }

    async fn call<A: DeserializeOwned>(
        &self,
        to: BrokerId,
        name: &str,
        request: &impl Serialize,
        limits: AdminCallDeadlineAndQuotaOwner,
    ) -> Result<A, PeerBrokerCallError> {
        let alone = || PeerBrokerCallError::NotSent("The broker is not part of a cluster".into());
        let peers = self.peers.as_ref().ok_or_else(alone)?;
        peers
            .call_for(limits.owner, to, name, request, self.deadline(limits))
            .await
    }
}

#[async_trait]
impl ShardRequestTransport for HttpControlPlaneEnv {
    fn map(&self) -> Option<Arc<ClusterTopologySnapshot>> {
        self.peers.as_ref().map(|it| it.cluster.current_map())
    }

    async fn map_changed(&self, from: &Arc<ClusterTopologySnapshot>) {
        match &self.peers {
            Some(peers) => peers.cluster.until(|map| !std::ptr::eq(map, &**from)).await,
            None => std::future::pending().await,
        }
    }

    async fn ask_core(
        &self,
        core: CoreId,
        request: AdminRequest,
        limits: AdminCallDeadlineAndQuotaOwner,
    ) -> Result<AdminResponse> {
        self.cores
            .ask(core, request, limits.owner, self.deadline(limits))
            .await
    }

    async fn tell_core(&self, core: CoreId, request: AdminRequest) -> Option<AdminResponse> {
        self.cores.tell(core, request).await
    }

    async fn call_shard(
        &self,
        to: BrokerId,
        call: &ForwardedShardRequest,
        limits: AdminCallDeadlineAndQuotaOwner,
    ) -> Result<AdminResponse, PeerBrokerCallError> {
        match call.fence {
            Some(_) => self.call(to, FENCED_SHARD, call, limits).await,
            None => self.call(to, SHARD, &call.request, limits).await,
        }
    }

    async fn call_inventory(
        &self,
        to: BrokerId,
        wanted: &ListShardTopicsRequest,
        limits: AdminCallDeadlineAndQuotaOwner,
    ) -> Result<Vec<ShardTopicList>, PeerBrokerCallError> {
        self.call(to, INVENTORY, wanted, limits).await
    }

    async fn call_tallies(
        &self,
        to: BrokerId,
        namespaces: &[String],
        limits: AdminCallDeadlineAndQuotaOwner,
    ) -> Result<Vec<(u32, u32)>, PeerBrokerCallError> {
        self.call(to, TALLIES, &namespaces, limits).await
    }

    async fn stuck_without(&self, namespace: String) -> Result<Vec<u32>, String> {
        match &self.peers {
            Some(peers) => {
                peers
                    .cluster
                    .node
                    .unloadable_shards_without(namespace)
                    .await
            }
            None => Ok(Vec::new()),
        }
    }
}

#[async_trait]
impl ControlPlaneEnvironment for HttpControlPlaneEnv {
    fn now_ms(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    fn wall_ms(&self) -> u64 {
        crate::wall_ms()
    }

    async fn sleep(&self, ms: u64) {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }

    async fn give_way(&self) {
        tokio::task::coop::consume_budget().await;
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn settings(&self) -> Arc<Settings> {
        self.broker.configuration().settings
    }

    fn format(&self) -> Format {
        match &self.peers {
            Some(peers) => peers.cluster.current_map().format,
            None => (self.broker.directory().map(|it| it.format())).unwrap_or_default(),
        }
    }

    async fn lease(&self, owner: Owner, bytes: u64) -> Box<dyn AdminMemoryReservation> {
        Box::new(self.answers.wait(owner, bytes).await)
    }

    async fn list_place(&self, owner: Owner) -> OpaqueLockGuard {
        Box::new(self.lists.take(owner).await)
    }

    fn report(&self, report: BackgroundJobReport) {
        self.jobs.note(report);
    }
}
