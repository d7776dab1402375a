//! Runs the real control plane, which executes admin calls, on a single simulated broker
//! ([`World`]).

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::BoxFuture;
use vela_config::Settings;
use vela_control::forward::{ForwardedShardRequest, ListShardTopicsRequest};
use vela_control::host::{
    AdminCallDeadlineAndQuotaOwner, AdminMemoryReservation, MetadataStore, OpaqueLockGuard,
    PeerBrokerCallError, ShardRequestTransport, VersionedBytes,
};
use vela_control::jobs::BackgroundJobReport;
use vela_control::{ControlPlane, ControlPlaneEnvironment, ControlPlaneErrorKind, Result};
use vela_engine::admin::{AdminRequest, AdminResponse, ShardTopicList};
use vela_engine::cluster::{BrokerId, ClusterTopologySnapshot};
use vela_engine::{CoreId, Now};
use vela_limiter::Owner;
use vela_log::Format;

use crate::World;
use crate::isolated::{SingleClusterControlPlaneEnv, UnlimitedMemoryReservation};

type QueuedSimulationStep = Box<dyn FnOnce(&mut World) + Send>;

struct SimControlPlaneQueues {
    now: Mutex<Now>,
    format: Format,
    steps: Mutex<VecDeque<QueuedSimulationStep>>,
    spawned: Mutex<Vec<BoxFuture<'static, ()>>>,
}

type SimControlPlaneEnv = SingleClusterControlPlaneEnv<SimControlPlaneQueues>;

/// Runs an admin call. `goes_on` is called before each of its steps; if it returns `false`, the
/// call is dropped as in a crash.
pub fn call<T>(
    world: &mut World,
    work: impl AsyncFnOnce(&ControlPlane) -> T,
    mut goes_on: impl FnMut(&mut World) -> bool,
) -> Option<T> {
    let host = Arc::new(SingleClusterControlPlaneEnv(SimControlPlaneQueues {
        now: Mutex::new(world.now),
        format: world.config.format.unwrap_or_default(),
        steps: Mutex::default(),
        spawned: Mutex::default(),
    }));
    let control = ControlPlane::new(
        host.clone(),
        world.routing.clone(),
        world.account(),
        Duration::from_secs(10),
    );
    let (mut work, mut tasks) = (Box::pin(work(&control)), Vec::new());
    let cx = &mut Context::from_waker(Waker::noop());
    for _ in 0..100_000 {
        if let std::task::Poll::Ready(outcome) = work.as_mut().poll(cx) {
            return Some(outcome);
        }
        tasks.append(&mut host.0.spawned.lock().unwrap());
        tasks.retain_mut(|task| task.as_mut().poll(cx).is_pending());
        let step = host.0.steps.lock().unwrap().pop_front();
        match step {
            Some(_) if !goes_on(world) => return None,
            Some(step) => step(world),
            None => world.advance(1),
        }
        world.run_until_idle();
        *host.0.now.lock().unwrap() = world.now;
    }
    panic!("an admin call does not end");
}

impl SimControlPlaneEnv {
    async fn step<T: Send + 'static>(
        &self,
        step: impl FnOnce(&mut World) -> T + Send + 'static,
    ) -> T {
        let (sender, outcome) = oneshot::channel();
        let step: QueuedSimulationStep = Box::new(|world| drop(sender.send(step(world))));
        self.0.steps.lock().unwrap().push_back(step);
        outcome.await.unwrap()
    }
}

fn stored(world: &World, key: &str) -> Option<VersionedBytes> {
    let (value, version) = world.versioned_metadata().get(key)?.clone();
    Some(VersionedBytes { value, version })
}

#[async_trait]
impl MetadataStore for SimControlPlaneEnv {
    async fn get(&self, key: String) -> Result<Option<VersionedBytes>> {
        Ok(self.step(move |world| stored(world, &key)).await)
    }

    async fn list(&self, prefix: String, _: bool) -> Result<Vec<(String, VersionedBytes)>> {
        let list = move |world: &mut World| {
            let keys = world
                .versioned_metadata()
                .keys()
                .filter(|it| it.starts_with(&prefix));
            Vec::from_iter(keys.map(|key| (key.clone(), stored(world, key).unwrap())))
        };
        Ok(self.step(list).await)
    }

    async fn put(&self, key: String, value: Bytes, expected: Option<u64>) -> Result<Option<u64>> {
        let put = move |world: &mut World| {
            let version = |world: &World| stored(world, &key).map_or(0, |it| it.version);
            expected.is_none_or(|it| it == version(world)).then(|| {
                world.put_metadata(&key, &value);
                version(world)
            })
        };
        Ok(self.step(put).await)
    }

    async fn delete(&self, key: String) -> Result<bool> {
        let delete =
            move |world: &mut World| stored(world, &key).map(|_| world.delete_metadata(&key));
        Ok(self.step(delete).await.is_some())
    }

    /// Does nothing, because only one admin call runs at a time.
    async fn lock(&self) -> Result<OpaqueLockGuard> {
        Ok(Box::new(()))
    }

    async fn lock_topic(&self, _: usize) -> OpaqueLockGuard {
        Box::new(())
    }

    async fn upgrade(&self) -> Result<(), String> {
        Err("the format of a world is in its configuration".into())
    }
}

#[async_trait]
impl ShardRequestTransport for SimControlPlaneEnv {
    fn map(&self) -> Option<Arc<ClusterTopologySnapshot>> {
        None
    }

    async fn map_changed(&self, _: &Arc<ClusterTopologySnapshot>) {
        std::future::pending().await
    }

    async fn ask_core(
        &self,
        core: CoreId,
        request: AdminRequest,
        _: AdminCallDeadlineAndQuotaOwner,
    ) -> Result<AdminResponse> {
        let answer = self.tell_core(core, request).await;
        answer.ok_or_else(|| ControlPlaneErrorKind::OutcomeUnknown.with("The core did not answer"))
    }

    async fn tell_core(&self, core: CoreId, request: AdminRequest) -> Option<AdminResponse> {
        self.step(move |world| world.request(core, request))
            .await
            .try_recv()
            .ok()
    }

    async fn call_shard(
        &self,
        _: BrokerId,
        _: &ForwardedShardRequest,
        _: AdminCallDeadlineAndQuotaOwner,
    ) -> Result<AdminResponse, PeerBrokerCallError> {
        panic!("a single broker calls another")
    }

    async fn call_inventory(
        &self,
        _: BrokerId,
        _: &ListShardTopicsRequest,
        _: AdminCallDeadlineAndQuotaOwner,
    ) -> Result<Vec<ShardTopicList>, PeerBrokerCallError> {
        panic!("a single broker calls another")
    }

    async fn call_tallies(
        &self,
        _: BrokerId,
        _: &[String],
        _: AdminCallDeadlineAndQuotaOwner,
    ) -> Result<Vec<(u32, u32)>, PeerBrokerCallError> {
        panic!("a single broker calls another")
    }

    async fn stuck_without(&self, _: String) -> Result<Vec<u32>, String> {
        Ok(Vec::new())
    }
}

#[async_trait]
impl ControlPlaneEnvironment for SimControlPlaneEnv {
    fn now_ms(&self) -> u64 {
        self.0.now.lock().unwrap().ms
    }

    fn wall_ms(&self) -> u64 {
        self.0.now.lock().unwrap().wall_ms
    }

    async fn sleep(&self, ms: u64) {
        let end = self.now_ms().saturating_add(ms);
        let poll = |cx: &mut Context<'_>| {
            cx.waker().wake_by_ref();
            match self.now_ms() < end {
                true => std::task::Poll::Pending,
                false => std::task::Poll::Ready(()),
            }
        };
        std::future::poll_fn(poll).await;
    }

    async fn give_way(&self) {}

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.0.spawned.lock().unwrap().push(task);
    }

    fn settings(&self) -> Arc<Settings> {
        Arc::default()
    }

    fn format(&self) -> Format {
        self.0.format
    }

    async fn lease(&self, _: Owner, _: u64) -> Box<dyn AdminMemoryReservation> {
        Box::new(UnlimitedMemoryReservation)
    }

    async fn list_place(&self, _: Owner) -> OpaqueLockGuard {
        Box::new(())
    }

    fn report(&self, _: BackgroundJobReport) {}
}
