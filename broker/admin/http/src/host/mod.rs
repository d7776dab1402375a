//! Implements the control plane's `Host` traits on the HTTP thread.

mod copy;
mod cores;
mod lock;
mod remote;
mod store;

use self::cores::CoreMail;
use self::lock::Changes;
use crate::Broker;
use crate::cluster::peers::{FENCED_SHARD, INVENTORY, Peers, SHARD, TALLIES};
use crate::gateway::Gateway;
use crate::job_status::JobStatus;
use crate::pool::{MemoryPool, Pool};
use async_trait::async_trait;
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use vela_base::format::Format;
use vela_config::Settings;
use vela_control::forward::{InventoryCall, ShardCall};
use vela_control::host::{CallError, CallLimits, Guard, MemoryLease, ShardLinks};
use vela_control::jobs::JobReport;
use vela_control::{ControlError, ErrorKind, Host, Result};
use vela_engine::admin::{Answer, Request, ShardInventory};
use vela_engine::cluster::{BrokerId, ClusterMap};
use vela_engine::message::CoreId;
use vela_limiter::Owner;

/// Timeout of a request to a core. Tests use other values.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of topic lists collected concurrently for cores. Further requests wait until
/// their deadline.
const LISTS: u64 = 16;
/// Maximum number of topics being created concurrently on remote clusters. Further topics are left
/// for their replicators to create.
const CALLS: u64 = 32;

pub(super) struct WebHost {
    broker: Arc<dyn Broker>,
    pub(super) peers: Option<Arc<Peers>>,
    pub(super) gateway: Arc<Gateway>,
    pub(super) answers: MemoryPool,
    pub(super) jobs: JobStatus,
    cores: CoreMail,
    changes: Changes,
    lists: Pool,
    remote_calls: Pool,
    start: Instant,
}

/// Returns the error for a failed call to a remote cluster.
fn unreached(text: String) -> ControlError {
    ErrorKind::Unavailable.with(&text)
}

impl WebHost {
    pub(super) fn new(broker: Arc<dyn Broker>, timeout: Duration) -> Self {
        let peers = broker
            .cluster()
            .map(|cluster| Arc::new(Peers::new(cluster, Arc::clone(&broker))));
        Self {
            gateway: Arc::new(Gateway::new(&*broker, peers.clone())),
            answers: MemoryPool::new(&broker.account()),
            jobs: JobStatus::default(),
            cores: CoreMail::new(Arc::clone(&broker), timeout),
            changes: Changes::new(peers.as_ref().map(|it| it.cluster.node.clone())),
            lists: Pool::new(LISTS),
            remote_calls: Pool::within(CALLS),
            start: Instant::now(),
            broker,
            peers,
        }
    }

    fn deadline(&self, limits: CallLimits) -> Instant {
        self.start + Duration::from_millis(limits.deadline_ms)
    }

    async fn call<A: DeserializeOwned>(
        &self,
        to: BrokerId,
        name: &str,
        request: &impl Serialize,
        limits: CallLimits,
    ) -> Result<A, CallError> {
        let alone = || CallError::NotSent("The broker is not part of a cluster".into());
        let peers = self.peers.as_ref().ok_or_else(alone)?;
        peers
            .call_for(limits.owner, to, name, request, self.deadline(limits))
            .await
    }
}

#[async_trait]
impl ShardLinks for WebHost {
    fn map(&self) -> Option<Arc<ClusterMap>> {
        self.peers.as_ref().map(|it| it.cluster.now())
    }

    async fn map_changed(&self, from: &Arc<ClusterMap>) {
        match &self.peers {
            Some(peers) => peers.cluster.until(|map| !std::ptr::eq(map, &**from)).await,
            None => std::future::pending().await,
        }
    }

    async fn ask_core(&self, core: CoreId, request: Request, limits: CallLimits) -> Result<Answer> {
        self.cores
            .ask(core, request, limits.owner, self.deadline(limits))
            .await
    }

    async fn tell_core(&self, core: CoreId, request: Request) -> Option<Answer> {
        self.cores.tell(core, request).await
    }

    async fn call_shard(
        &self,
        to: BrokerId,
        call: &ShardCall,
        limits: CallLimits,
    ) -> Result<Answer, CallError> {
        if call.fence.is_some() {
            match self.call(to, FENCED_SHARD, call, limits).await {
                // Fall back to an unfenced call: brokers of earlier versions do not support fencing
                // tokens.
                Err(CallError::Answered(error)) if error.kind() == ErrorKind::Unsupported => {}
                outcome => return outcome,
            }
        }
        self.call(to, SHARD, &call.request, limits).await
    }

    async fn call_inventory(
        &self,
        to: BrokerId,
        wanted: &InventoryCall,
        limits: CallLimits,
    ) -> Result<Vec<ShardInventory>, CallError> {
        self.call(to, INVENTORY, wanted, limits).await
    }

    async fn call_tallies(
        &self,
        to: BrokerId,
        namespaces: &[String],
        limits: CallLimits,
    ) -> Result<Vec<(u32, u32)>, CallError> {
        self.call(to, TALLIES, &namespaces, limits).await
    }

    async fn stuck_without(&self, namespace: String) -> Result<Vec<u32>, String> {
        match &self.peers {
            Some(peers) => peers.cluster.node.stuck_without(namespace).await,
            None => Ok(Vec::new()),
        }
    }
}

#[async_trait]
impl Host for WebHost {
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
            Some(peers) => peers.cluster.now().format,
            None => (self.broker.directory().map(|it| it.format())).unwrap_or_default(),
        }
    }

    async fn lease(&self, owner: Owner, bytes: u64) -> Box<dyn MemoryLease> {
        Box::new(self.answers.wait(owner, bytes).await)
    }

    async fn list_place(&self, owner: Owner) -> Guard {
        Box::new(self.lists.take(owner).await)
    }

    fn report(&self, report: JobReport) {
        self.jobs.note(report);
    }
}
