//! Provides a simulated broker process's metadata store and shards to its control plane, which
//! executes admin calls.

use std::rc::{Rc, Weak};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use futures_util::lock::Mutex;
use send_wrapper::SendWrapper;
use vela_backup::Clock;
use vela_cluster::{MetadataError, MetadataReply, MetadataRequest};
use vela_config::Settings;
use vela_control::forward::{self, ForwardedShardRequest, ListShardTopicsRequest};
use vela_control::host::{
    AdminCallDeadlineAndQuotaOwner, AdminMemoryReservation, MetadataStore, OpaqueLockGuard,
    PeerBrokerCallError, ShardRequestTransport, VersionedBytes,
};
use vela_control::jobs::BackgroundJobReport;
use vela_control::{
    AdminRejectionReason, ControlPlane, ControlPlaneEnvironment, ControlPlaneErrorKind, Result,
    engine_calls,
};
use vela_engine::CoreId;
use vela_engine::admin::{AdminRequest, AdminResponse, ShardTopicList, TopicRequest};
use vela_engine::cluster::{BrokerId, ClusterTopologySnapshot};
use vela_limiter::Owner;
use vela_log::{Format, Position};
use vela_metadata::Table;

use super::web::TIMEOUT_MS;
use super::{InjectedClusterFault, SimulatedProcess};
use crate::isolated::{SingleClusterControlPlaneEnv, UnlimitedMemoryReservation};

pub(super) type SimulatedHost = SingleClusterControlPlaneEnv<SimControlPlaneProcessHandle>;

/// The parts of a simulated process that its control plane uses. The control plane needs `Send`
/// futures, so the single-threaded process is held in a `SendWrapper`.
pub(super) struct SimControlPlaneProcessHandle {
    process: SendWrapper<Weak<SimulatedProcess>>,
    settings: Arc<Settings>,
    planted: InjectedClusterFault,
    lock: Arc<Mutex<()>>,
    topic_locks: Vec<Arc<Mutex<()>>>,
}

impl SimulatedHost {
    pub(super) fn new(process: &Rc<SimulatedProcess>) -> Self {
        Self(SimControlPlaneProcessHandle {
            process: SendWrapper::new(Rc::downgrade(process)),
            settings: process.config.jobs.clone().unwrap_or_default(),
            planted: process.config.planted,
            lock: Arc::default(),
            topic_locks: (0..vela_control::host::TOPIC_LOCKS)
                .map(|_| Arc::default())
                .collect(),
        })
    }

    fn process(&self) -> Rc<SimulatedProcess> {
        self.0.process.upgrade().expect("its tasks end with it")
    }

    fn on<'a, T, F: Future<Output = T> + 'a>(
        &self,
        work: impl FnOnce(Rc<SimulatedProcess>) -> F,
    ) -> SendWrapper<LocalBoxFuture<'a, T>> {
        SendWrapper::new(Box::pin(work(self.process())))
    }

    /// Sends a request to the metadata store. Returns `Ok(None)` on a version conflict.
    async fn metadata(&self, request: MetadataRequest) -> Result<Option<MetadataReply>> {
        let ((sender, reply), deadline_ms) = (oneshot::channel(), self.now_ms() + TIMEOUT_MS);
        self.process()
            .handle()
            .metadata(request, |reply| drop(sender.send(reply)));
        match self
            .on(|it| async move { it.by(deadline_ms, reply).await?.ok() })
            .await
        {
            Some(Ok(reply)) => Ok(Some(reply)),
            Some(Err(MetadataError::Conflict(_))) => Ok(None),
            Some(Err(MetadataError::TooLarge(_))) => {
                Err(AdminRejectionReason::TooLarge.with("too large"))
            }
            other => Err(ControlPlaneErrorKind::OutcomeUnknown.with(&format!("{other:?}"))),
        }
    }

    async fn read(&self, request: MetadataRequest) -> Result<Vec<(String, VersionedBytes)>> {
        let Some(MetadataReply::Found(all)) = self.metadata(request).await? else {
            panic!("a read has changed something");
        };
        Ok(all
            .into_iter()
            .map(|(key, value, version)| (key, VersionedBytes { value, version }))
            .collect())
    }

    async fn change(
        &self,
        key: String,
        value: Option<Bytes>,
        expected: Option<u64>,
    ) -> Result<Option<u64>> {
        match self
            .metadata(MetadataRequest::Change {
                key,
                value,
                expected,
            })
            .await?
        {
            Some(MetadataReply::Changed(version)) => Ok(Some(version)),
            _ => Ok(None),
        }
    }
}

#[async_trait]
impl MetadataStore for SimulatedHost {
    async fn get(&self, key: String) -> Result<Option<VersionedBytes>> {
        Ok(self
            .read(MetadataRequest::Get(key))
            .await?
            .pop()
            .map(|it| it.1))
    }

    async fn list(&self, prefix: String, _: bool) -> Result<Vec<(String, VersionedBytes)>> {
        self.read(MetadataRequest::List(prefix)).await
    }

    async fn put(&self, key: String, value: Bytes, expected: Option<u64>) -> Result<Option<u64>> {
        self.change(key, Some(value), expected).await
    }

    async fn delete(&self, key: String) -> Result<bool> {
        let is_left = self.0.planted == InjectedClusterFault::KeyLeftByDeletion
            && Table::ScalableSubscription.has(&key);
        Ok(is_left || self.change(key, None, None).await?.is_some())
    }

    async fn lock(&self) -> Result<OpaqueLockGuard> {
        if self.0.planted == InjectedClusterFault::NoLock {
            return Ok(Box::new(()));
        }
        let local = Arc::clone(&self.0.lock).lock_owned().await;
        let lock = self.on(|it| async move { it.handle().lock().await }).await;
        Ok(Box::new((
            lock.map_err(|why| ControlPlaneErrorKind::Unavailable.with(&why))?,
            local,
        )))
    }

    async fn lock_topic(&self, number: usize) -> OpaqueLockGuard {
        match self.0.topic_locks.get(number) {
            Some(lock) if self.0.planted != InjectedClusterFault::NoLock => {
                Box::new(Arc::clone(lock).lock_owned().await)
            }
            _ => Box::new(()),
        }
    }

    async fn upgrade(&self) -> Result<(), String> {
        self.on(|it| async move { it.handle().upgrade().await })
            .await
    }
}

#[async_trait]
impl ShardRequestTransport for SimulatedHost {
    fn map(&self) -> Option<Arc<ClusterTopologySnapshot>> {
        Some(self.process().web.map())
    }

    async fn map_changed(&self, from: &Arc<ClusterTopologySnapshot>) {
        self.on(|it| async move { it.web.map_changed(from).await })
            .await;
    }

    async fn ask_core(
        &self,
        core: CoreId,
        request: AdminRequest,
        limits: AdminCallDeadlineAndQuotaOwner,
    ) -> Result<AdminResponse> {
        if self.0.planted == InjectedClusterFault::RecordBeforeSeal
            && let AdminRequest::Fenced { request, .. } = &request
            && let AdminRequest::Topic {
                request: TopicRequest::Terminate,
                ..
            } = **request
        {
            return Ok(AdminResponse::Id {
                position: Position::EARLIEST,
                batch: None,
            });
        }
        let answer =
            self.on(|it| async move { it.by(limits.deadline_ms, it.request(core, request)).await });
        answer
            .await
            .flatten()
            .ok_or_else(|| ControlPlaneErrorKind::OutcomeUnknown.with("The core did not answer"))
    }

    async fn tell_core(&self, core: CoreId, request: AdminRequest) -> Option<AdminResponse> {
        self.on(|it| async move { it.request(core, request).await })
            .await
    }

    async fn call_shard(
        &self,
        to: BrokerId,
        call: &ForwardedShardRequest,
        limits: AdminCallDeadlineAndQuotaOwner,
    ) -> Result<AdminResponse, PeerBrokerCallError> {
        let mut call = call.clone();
        call.fence
            .take_if(|_| self.0.planted == InjectedClusterFault::UnfencedStep);
        let answer = async |peer: &ControlPlane| forward::answer(&peer.cores, call).await;
        self.on(|it| async move { it.call(to, limits.deadline_ms, answer).await })
            .await
    }

    async fn call_inventory(
        &self,
        to: BrokerId,
        wanted: &ListShardTopicsRequest,
        limits: AdminCallDeadlineAndQuotaOwner,
    ) -> Result<Vec<ShardTopicList>, PeerBrokerCallError> {
        self.process().link.servers.count("calls for topic lists");
        let wanted = wanted.clone();
        let answer = async |peer: &ControlPlane| forward::own_inventory(&peer.cores, wanted).await;
        self.on(|it| async move { it.call(to, limits.deadline_ms, answer).await })
            .await
    }

    async fn call_tallies(
        &self,
        to: BrokerId,
        namespaces: &[String],
        limits: AdminCallDeadlineAndQuotaOwner,
    ) -> Result<Vec<(u32, u32)>, PeerBrokerCallError> {
        self.process().link.servers.count("calls for topic counts");
        let namespaces = namespaces.to_vec();
        let answer = async |peer: &ControlPlane| engine_calls::own_tallies(peer, namespaces).await;
        self.on(|it| async move { it.call(to, limits.deadline_ms, answer).await })
            .await
    }

    async fn stuck_without(&self, namespace: String) -> Result<Vec<u32>, String> {
        self.on(|it| async move { it.handle().unloadable_shards_without(namespace).await })
            .await
    }
}

#[async_trait]
impl ControlPlaneEnvironment for SimulatedHost {
    fn now_ms(&self) -> u64 {
        self.process().link.servers.now()
    }

    fn wall_ms(&self) -> u64 {
        self.process().link.wall_ms()
    }

    async fn sleep(&self, ms: u64) {
        self.on(|it| async move { it.link.sleep(ms).await }).await;
    }

    async fn give_way(&self) {}

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.process().web.spawn(task);
    }

    fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.0.settings)
    }

    fn format(&self) -> Format {
        self.process().web.map().format
    }

    async fn lease(&self, _: Owner, _: u64) -> Box<dyn AdminMemoryReservation> {
        Box::new(UnlimitedMemoryReservation)
    }

    async fn list_place(&self, _: Owner) -> OpaqueLockGuard {
        Box::new(())
    }

    fn report(&self, _: BackgroundJobReport) {}
}
