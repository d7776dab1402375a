//! The event loop that drives the pump, the I/O-free state machine that runs all replicators. Tasks
//! pass I/O events to the pump, and each of the pump's actions starts a task or is forwarded to a
//! task.

use super::cores::{self, PendingReplicatorReports};
use super::link::{self, ReplicationConnection};
use super::metadata::{self, ClusterRecordCache};
use super::{FAILURE_PAUSE, GeoReplicationEnvironment, ReplicationSharedState};
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};
use vela_engine::Now;
use vela_engine::admin::replication::ReplicatorAwaitingCursorRead;
use vela_engine::name::TopicName;
use vela_replication::{
    ReplicationConnId, ReplicationIoAction, ReplicationSenderConfig, ReplicationStateMachine,
};

/// How long a shutdown waits for outstanding receipts. Entries without a receipt by then are sent
/// again after the next startup.
const DRAIN: Duration = Duration::from_secs(2);

/// A task that is aborted when this handle is dropped.
struct AbortOnDropTask(JoinHandle<()>);

impl Drop for AbortOnDropTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The replication event loop's handle to an open connection ([`ReplicationConnection`]).
struct ReplicationConnHandle {
    output: UnboundedSender<Bytes>,
    _socket: AbortOnDropTask,
    /// The task that fetches credentials for the latest authentication challenge.
    login: Option<AbortOnDropTask>,
}

pub(super) struct ReplicationDriver {
    shared: Arc<ReplicationSharedState>,
    pump: RefCell<ReplicationStateMachine>,
    /// Notified when the replication state machine (pump) has received an event.
    told: Notify,
    links: RefCell<BTreeMap<ReplicationConnId, ReplicationConnHandle>>,
    records: ClusterRecordCache,
    reports: PendingReplicatorReports,
}

impl ReplicationDriver {
    /// Runs the replication event loop until the broker stops.
    pub(super) async fn run(shared: Arc<ReplicationSharedState>) {
        let config = ReplicationSenderConfig {
            cluster: shared.host.settings().cluster_name.clone(),
            account: shared.host.account(),
        };
        let driver = Rc::new(Self {
            shared,
            pump: RefCell::new(ReplicationStateMachine::new(config)),
            told: Notify::new(),
            links: RefCell::default(),
            records: ClusterRecordCache::default(),
            reports: PendingReplicatorReports::default(),
        });
        let knows_records = driver.read_records().await;
        driver.spawn(async move |driver| driver.follow_records(knows_records).await);
        driver.spawn(async |driver| driver.reports.deliver(driver.host()).await);
        for core in 0..driver.host().routing().cores() {
            spawn_local(cores::feed(Rc::clone(&driver), core));
        }
        let turns =
            AbortOnDropTask(driver.spawn(async |driver| driver.turn_until(|_| false).await));
        while !driver.shared.state().is_stopping {
            driver.shared.changed.notified().await;
            let wanted = std::mem::take(&mut driver.shared.state().first_wanted);
            driver.want(wanted);
        }
        drop(turns);
        driver.tell(|pump, _| pump.drain());
        if timeout(
            DRAIN,
            driver.turn_until(ReplicationStateMachine::is_drained),
        )
        .await
        .is_err()
        {
            tracing::info!(
                "geo-replication stops without some receipts; those entries will be sent again"
            );
        }
    }

    pub(super) fn host(&self) -> &dyn GeoReplicationEnvironment {
        &*self.shared.host
    }

    /// Passes an event to the replication state machine (pump). The resulting actions are executed
    /// after the other ready tasks have run.
    pub(super) fn tell(&self, event: impl FnOnce(&mut ReplicationStateMachine, Now)) {
        event(&mut self.pump.borrow_mut(), self.host().now());
        self.told.notify_one();
    }

    pub(super) fn want(&self, wanted: Vec<ReplicatorAwaitingCursorRead>) {
        self.tell(|pump, now| {
            wanted
                .into_iter()
                .for_each(|it| pump.start_replicator(it.topic, &it.cluster, now))
        });
    }

    fn spawn(self: &Rc<Self>, task: impl AsyncFnOnce(Rc<Self>) + 'static) -> JoinHandle<()> {
        let driver = Rc::clone(self);
        spawn_local(async move { task(driver).await })
    }

    async fn turn_until(self: &Rc<Self>, is_done: fn(&ReplicationStateMachine) -> bool) {
        loop {
            let now = self.host().now();
            let actions = self.pump.borrow_mut().poll(now);
            actions
                .into_iter()
                .for_each(|action| self.carry_out(action));
            if is_done(&self.pump.borrow()) {
                return;
            }
            let deadline = self.pump.borrow().deadline();
            let pause = deadline.map_or(Duration::MAX, |at| {
                Duration::from_millis(at.saturating_sub(now.ms))
            });
            tokio::select! {
                () = self.told.notified() => {}
                () = sleep(pause) => {}
            }
        }
    }

    fn carry_out(self: &Rc<Self>, action: ReplicationIoAction) {
        match action {
            ReplicationIoAction::OpenLocal { link } => {
                self.open(link, ReplicationConnection::run_local)
            }
            ReplicationIoAction::Dial { link, cluster, url } => {
                let destination = self.records.get(&cluster);
                self.open(link, async move |link| {
                    link.run_remote(&*destination?, &url).await
                });
            }
            ReplicationIoAction::Authenticate {
                link,
                cluster,
                challenge,
            } => {
                let task = AbortOnDropTask(self.spawn(async move |driver| {
                    if let Err(why) = driver.authenticate(link, &cluster, challenge).await {
                        driver.lose(link, &why);
                    }
                }));
                if let Some(open) = self.links.borrow_mut().get_mut(&link) {
                    open.login.replace(task);
                }
            }
            ReplicationIoAction::Refused { cluster } => {
                if let Ok(destination) = self.records.get(&cluster)
                    && let Some(login) = &destination.cluster.login
                {
                    login.refused();
                }
            }
            ReplicationIoAction::Write { link, bytes } => {
                // If the connection has closed in the meantime, the replication state machine has
                // already been notified, so drop the bytes.
                if let Some(open) = self.links.borrow().get(&link) {
                    drop(open.output.send(bytes));
                }
            }
            ReplicationIoAction::Close { link } => drop(self.links.borrow_mut().remove(&link)),
            ReplicationIoAction::CheckTopic {
                check,
                cluster,
                topic,
            } => {
                self.spawn(async move |driver| {
                    let result = driver.check_topic(&cluster, &topic).await;
                    driver.tell(|pump, now| pump.checked(check, result, now));
                });
            }
            ReplicationIoAction::Report(report) => self.reports.add(report),
        }
    }

    fn open(
        self: &Rc<Self>,
        id: ReplicationConnId,
        run: impl AsyncFnOnce(ReplicationConnection) -> Result<(), String> + 'static,
    ) {
        let (sender, output) = unbounded_channel();
        let link = ReplicationConnection {
            id,
            driver: Rc::clone(self),
            output,
        };
        let task = self.spawn(async move |driver| match run(link).await {
            Ok(()) => driver.lose(id, "the other side has closed the connection"),
            Err(why) => driver.lose(id, &why),
        });
        let open = ReplicationConnHandle {
            output: sender,
            _socket: AbortOnDropTask(task),
            login: None,
        };
        self.links.borrow_mut().insert(id, open);
    }

    fn lose(&self, link: ReplicationConnId, why: &str) {
        self.links.borrow_mut().remove(&link);
        self.tell(|pump, now| pump.closed(link, why, now));
    }

    async fn authenticate(
        &self,
        link: ReplicationConnId,
        cluster: &str,
        challenge: Bytes,
    ) -> Result<(), String> {
        let destination = self.records.get(cluster)?;
        let credentials = link::credentials(&destination.cluster, Some(challenge)).await?;
        self.tell(|pump, _| pump.authenticated(link, credentials));
        Ok(())
    }

    async fn check_topic(&self, cluster: &str, topic: &TopicName) -> Result<(), String> {
        let destination = self.records.get(cluster)?;
        metadata::check_topic(self.host(), &destination.cluster, topic).await
    }

    async fn follow_records(&self, mut is_current: bool) {
        loop {
            match is_current {
                true => self.host().clusters_changed().notified().await,
                false => sleep(FAILURE_PAUSE).await,
            }
            is_current = self.read_records().await;
        }
    }

    async fn read_records(&self) -> bool {
        let changed = |name: &str, target: Result<_, &str>| {
            self.tell(|pump, now| match target {
                Ok(target) => pump.set_target(name, target, now),
                Err(why) => pump.reject_target(name, why, now),
            })
        };
        let read = self.records.refresh(self.host(), changed).await;
        read.inspect_err(|why| {
            tracing::warn!("geo-replication cannot read the cluster configurations: {why}")
        })
        .is_ok()
    }
}
