//! The HTTP thread of a simulated process: runs its control plane's tasks, and routes their
//! requests to cores and other brokers.

use std::cell::{OnceCell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use futures_channel::{mpsc, oneshot};
use futures_util::StreamExt;
use futures_util::future::{Either, LocalBoxFuture, poll_fn, select};
use futures_util::stream::FuturesUnordered;
use vela_control::host::PeerBrokerCallError;
use vela_control::{ControlPlane, ControlPlaneErrorKind, Result};
use vela_engine::admin::{AdminRequest, AdminResponder, AdminResponse, TopicRequest};
use vela_engine::cluster::{BrokerId, ClusterTopologySnapshot};
use vela_engine::name::TopicName;
use vela_engine::{CoreId, CpuCoreMessage};

use super::core::SimCpuCoreCommand;
use super::host::SimulatedHost;
use super::threads::SimulatedThread;
use super::{SimulatedCluster, SimulatedProcess};

/// Timeout of a request to a shard or to the metadata store, in milliseconds.
pub(super) const TIMEOUT_MS: u64 = 10_000;

type SimulatedHttpTask = LocalBoxFuture<'static, ()>;

#[derive(Default)]
pub(super) struct SimulatedHttpThread {
    pub(super) thread: Arc<SimulatedThread>,
    map: RefCell<Arc<ClusterTopologySnapshot>>,
    map_watchers: RefCell<Vec<Waker>>,
    /// The control plane and its task queue, set once the broker has joined the cluster.
    started: OnceCell<(ControlPlane, mpsc::UnboundedSender<SimulatedHttpTask>)>,
}

impl SimulatedHttpThread {
    /// Starts the control plane of a process that has joined, unless it runs already.
    pub(super) fn start(cluster: &SimulatedCluster, process: &Rc<SimulatedProcess>) {
        let web = &process.web;
        if web.started.get().is_some() {
            return;
        }
        let (host, routing) = (SimulatedHost::new(process), Arc::clone(&process.routing));
        let control = ControlPlane::new(
            Arc::new(host),
            routing,
            Default::default(),
            Duration::from_millis(TIMEOUT_MS),
        );
        let ((sender, mut added), mut tasks) = (mpsc::unbounded(), FuturesUnordered::new());
        let (control, _) = web.started.get_or_init(|| (control, sender));
        let run = poll_fn(move |cx| {
            while let Poll::Ready(Some(task)) = added.poll_next_unpin(cx) {
                tasks.push(task);
            }
            while tasks.poll_next_unpin(cx) == Poll::Ready(Some(())) {}
            Poll::Pending
        });
        cluster.threads.spawn(&web.thread, run);
        (cluster.servers.listeners.borrow_mut()).insert(process.id.get(), Rc::downgrade(process));
        match cluster.config.jobs {
            Some(_) => vela_control::jobs::start(control, |job| job),
            None => vela_control::engine_calls::serve_cores(control),
        }
    }

    /// Spawns a task on the HTTP thread. The task is dropped if the process has exited or has not
    /// joined the cluster yet.
    pub(super) fn spawn(&self, task: SimulatedHttpTask) {
        drop(
            self.started
                .get()
                .map(|(_, tasks)| tasks.unbounded_send(task)),
        );
    }

    pub(super) fn map(&self) -> Arc<ClusterTopologySnapshot> {
        Arc::clone(&self.map.borrow())
    }

    pub(super) fn set_map(&self, map: &Arc<ClusterTopologySnapshot>) {
        self.map.replace(Arc::clone(map));
        self.map_watchers.take().into_iter().for_each(Waker::wake);
    }

    pub(super) async fn map_changed(&self, from: &Arc<ClusterTopologySnapshot>) {
        let changed = poll_fn(|cx| {
            if !Arc::ptr_eq(from, &self.map()) {
                return Poll::Ready(());
            }
            self.map_watchers.borrow_mut().push(cx.waker().clone());
            Poll::Pending
        });
        changed.await;
    }
}

impl SimulatedProcess {
    /// Runs an admin call on this process's control plane, as a request to its web port would. The
    /// call starts immediately.
    pub fn admin<T: 'static, F>(&self, call: F) -> impl Future<Output = Result<T>> + use<T, F>
    where
        F: AsyncFnOnce(&ControlPlane) -> Result<T> + 'static,
    {
        let (sender, outcome) = oneshot::channel();
        if let Some(control) = self.web.started.get().map(|it| it.0.clone()) {
            self.web.spawn(Box::pin(
                async move { drop(sender.send(call(&control).await)) },
            ));
        }
        async {
            outcome
                .await
                .map_err(|_| ControlPlaneErrorKind::OutcomeUnknown.with("The broker is gone"))?
        }
    }

    /// Returns the result of `work`, or `None` if it does not finish by the deadline.
    pub(super) async fn by<T>(&self, deadline_ms: u64, work: impl Future<Output = T>) -> Option<T> {
        let servers = &self.link.servers;
        match select(
            pin!(work),
            pin!(servers.sleep(deadline_ms.saturating_sub(servers.now()))),
        )
        .await
        {
            Either::Left((outcome, _)) => Some(outcome),
            Either::Right(_) => None,
        }
    }

    /// Calls another broker. The request or the response may be lost, or the request may arrive
    /// long after the caller has timed out.
    pub(super) async fn call<T: 'static>(
        &self,
        to: BrokerId,
        deadline_ms: u64,
        call: impl AsyncFnOnce(&ControlPlane) -> Result<T> + 'static,
    ) -> Result<T, PeerBrokerCallError> {
        let peer = self
            .link
            .servers
            .listeners
            .borrow()
            .get(&to)
            .cloned()
            .unwrap_or_default();
        if peer.upgrade().is_none_or(|it| it.is_dead()) {
            return Err(PeerBrokerCallError::NotSent(format!(
                "Broker {to} does not listen"
            )));
        }
        let deliver = move |_: &Rc<_>| {
            peer.upgrade()
                .map(|it| it.admin(async |it| Ok(call(it).await)))
        };
        let answer = async { self.link.request(|| 0, deliver).await??.await.ok() };
        let answer = self.by(deadline_ms, answer).await.flatten();
        let answer = answer
            .ok_or_else(|| PeerBrokerCallError::Lost(format!("Broker {to} did not answer")))?;
        self.link.servers.count("calls between brokers");
        answer.map_err(PeerBrokerCallError::Answered)
    }

    /// Sends a request to a core and returns its response, or `None` if the process exits first.
    pub(super) async fn request(
        &self,
        core: CoreId,
        request: AdminRequest,
    ) -> Option<AdminResponse> {
        if self.is_dead() {
            return None;
        }
        let (sender, answer) = oneshot::channel();
        let responder = AdminResponder::new(move |answer| drop(sender.send(answer)));
        let request = Box::new(request);
        let message = CpuCoreMessage::Admin { responder, request };
        self.order(core, SimCpuCoreCommand::Mail(core, vec![message.into()]));
        answer.await.ok()
    }

    /// Sends a request to a topic on this broker, without forwarding. Returns `None` if the process
    /// exits first.
    pub async fn ask(&self, name: &TopicName, request: TopicRequest) -> Option<AdminResponse> {
        let (core, name) = (self.routing.route(name).core, name.clone());
        self.request(core, AdminRequest::Topic { name, request })
            .await
    }
}

impl SimulatedCluster {
    /// Runs an admin call on a random broker.
    pub async fn admin<T: 'static>(
        &self,
        call: impl AsyncFnOnce(&ControlPlane) -> Result<T> + 'static,
    ) -> Result<T> {
        self.servers.sleep(1 + self.servers.below(5)).await;
        let down = || ControlPlaneErrorKind::Unavailable.with("The broker is down");
        self.any_machine()
            .process()
            .ok_or_else(down)?
            .admin(call)
            .await
    }

    /// Sends a request to a topic through a random broker. Returns `None` on failure.
    pub async fn ask(&self, name: &TopicName, request: TopicRequest) -> Option<AdminResponse> {
        let name = name.clone();
        self.admin(async move |it| it.cores.ask(&name, request).await)
            .await
            .ok()
    }
}
