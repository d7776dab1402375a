//! A test harness that runs the real HTTP router against a simulated broker, one step at a time.

use super::super::NoDialer;
use crate::{
    ApiState, BrokerLookupInfo, BrokerMetricsSnapshot, HttpServerBrokerFacade,
    LocalBinaryProtocolConnector, SettingsSnapshot, router,
};
use axum::Router;
use axum::body::Body;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use std::collections::VecDeque;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use vela_config::Settings;
use vela_engine::admin::{AdminRequest, AdminResponder, AdminResponse};
use vela_engine::{CoreId, ShardToCoreMap};
use vela_limiter::{BufferMemory, MemoryLimiter, Mode};
use vela_log_io::meta::{
    LocalMetadataError, LocalMetadataRequest, LocalMetadataResponse, LocalMetadataResult,
    VersionedValue,
};
use vela_simulator::rng::Rng;
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};
use vela_test_support::memory::TornWrite;

const CORES: CoreId = 2;
const SHARDS: u32 = 4;

/// An admin call: the HTTP method, the path below `/admin/v2/`, and the body.
pub(super) type Call<'a> = (&'a str, &'a str, &'a str);

enum Sent {
    Store(
        LocalMetadataRequest,
        Box<dyn FnOnce(LocalMetadataResult) + Send>,
    ),
    Core(CoreId, AdminResponder, Box<AdminRequest>),
}

/// A fake broker that only queues the requests that it receives.
struct Mailbox {
    settings: Arc<Settings>,
    sent: Mutex<VecDeque<Sent>>,
}

impl HttpServerBrokerFacade for Mailbox {
    fn sample(&self) -> BrokerMetricsSnapshot {
        BrokerMetricsSnapshot::default()
    }

    fn configuration(&self) -> SettingsSnapshot {
        SettingsSnapshot {
            settings: Arc::clone(&self.settings),
            overrides: Default::default(),
        }
    }

    fn authenticator(&self) -> Option<&vela_security::authentication::Authenticator> {
        None
    }

    fn metadata(
        &self,
        request: LocalMetadataRequest,
        done: Box<dyn FnOnce(LocalMetadataResult) + Send>,
    ) {
        self.sent
            .lock()
            .unwrap()
            .push_back(Sent::Store(request, done));
    }

    fn topology(&self) -> BrokerLookupInfo {
        BrokerLookupInfo {
            routing: Arc::new(ShardToCoreMap::new(SHARDS, CORES)),
            ..BrokerLookupInfo::default()
        }
    }

    fn limiter(&self) -> Arc<MemoryLimiter> {
        Arc::new(MemoryLimiter::new(
            Mode::Disabled,
            0,
            Arc::new(BufferMemory::new(0)),
        ))
    }

    fn dialer(&self) -> Box<dyn LocalBinaryProtocolConnector> {
        Box::new(NoDialer)
    }

    fn ask(
        &self,
        core: CoreId,
        responder: AdminResponder,
        request: Box<AdminRequest>,
    ) -> Result<(), (AdminResponder, Box<AdminRequest>)> {
        self.sent
            .lock()
            .unwrap()
            .push_back(Sent::Core(core, responder, request));
        Ok(())
    }
}

pub(super) struct Rig {
    pub(super) world: World,
    /// Number of requests from the HTTP server that changed a metadata key, or may have changed a
    /// topic.
    pub(super) changes: usize,
    runtime: Runtime,
    mailbox: Arc<Mailbox>,
    asked: Vec<(Receiver<AdminResponse>, AdminResponder)>,
    api: ApiState,
    router: Router,
    rng: Rng,
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_time().build().unwrap()
}

fn world() -> World {
    World::new(SimulatedBrokerConfig::sized(CORES, SHARDS))
}

impl Rig {
    pub(super) fn new() -> Self {
        let settings = Arc::new(Settings {
            force_delete_namespace_allowed: true,
            force_delete_tenant_allowed: true,
            // Disable time-based scaling: the HTTP server uses the real clock, which must not
            // affect the test.
            scalable_topic_auto_scale_enabled: false,
            scalable_topic_auto_scale_interval_seconds: 0,
            ..Settings::default()
        });
        let mailbox = Arc::new(Mailbox {
            settings,
            sent: Mutex::default(),
        });
        let api = ApiState::new(
            mailbox.clone(),
            Duration::from_secs(3600),
            Default::default(),
        );
        Self {
            world: world(),
            changes: 0,
            runtime: runtime(),
            mailbox,
            asked: Vec::new(),
            router: router(api.clone()),
            api,
            rng: Rng::new(0),
        }
    }

    /// Resets the harness to an empty broker.
    pub(super) fn reset(&mut self, seed: u64) {
        self.kill_server();
        (self.world, self.rng) = (world(), Rng::new(seed));
    }

    /// Sends an HTTP request. The returned task yields the status and the body.
    pub(super) fn begin(&self, (method, path, body): Call<'_>) -> JoinHandle<(u16, String)> {
        let request = axum::http::Request::builder()
            .method(method)
            .uri(format!("/admin/v2/{path}"))
            .header("content-type", "application/json")
            .body(Body::from(body.to_owned()));
        let response = TowerToHyperService::new(self.router.clone()).call(request.unwrap());
        self.runtime.spawn(async {
            let (head, body) = response.await.unwrap().into_parts();
            let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
            (
                head.status.as_u16(),
                String::from_utf8_lossy(&body).into_owned(),
            )
        })
    }

    /// Starts the recovery of interrupted operations, which a server runs at startup or when a
    /// broker has left.
    pub(super) fn begin_recovery(&self) -> JoinHandle<bool> {
        let api = self.api.clone();
        self.runtime
            .spawn(async move { vela_control::intents::complete_all(&api, false).await })
    }

    /// Starts the scaling controller's periodic check of a scalable topic.
    pub(super) fn begin_check(&self, path: &'static str) -> JoinHandle<bool> {
        let api = self.api.clone();
        self.runtime.spawn(async move {
            vela_control::scalable::controller::check(&api, path, &mut Default::default())
                .await
                .is_ok()
        })
    }

    pub(super) fn check(&mut self, path: &'static str) {
        assert!(self.finish(self.begin_check(path)), "the check has failed");
    }

    pub(super) fn recover(&mut self) {
        assert!(self.finish(self.begin_recovery()), "an intent is left");
    }

    pub(super) fn finish<T>(&mut self, task: JoinHandle<T>) -> T {
        self.run(usize::MAX);
        assert!(task.is_finished(), "the task waits for ever");
        self.runtime.block_on(task).unwrap()
    }

    pub(super) fn call(&mut self, call: Call<'_>) -> (u16, String) {
        self.finish(self.begin(call))
    }

    #[track_caller]
    pub(super) fn expect_done(&mut self, call: Call<'_>) {
        let (status, body) = self.call(call);
        assert!(status < 300, "{call:?}: {status} {body}");
    }

    /// Drops all in-flight requests, as when a shard's owner becomes unreachable.
    pub(super) fn lose_requests(&mut self) {
        self.run_tasks();
        self.mailbox.sent.lock().unwrap().clear();
        self.asked.clear();
    }

    /// Stops the HTTP server's tasks while the shards keep running, as when the broker that handles
    /// an admin call in a cluster dies.
    pub(super) fn kill_server(&mut self) {
        self.runtime = runtime();
        self.lose_requests();
    }

    pub(super) fn crash(&mut self) {
        self.kill_server();
        self.world.disk_paused = false;
        self.world.crash(|_, _| TornWrite::Nothing);
    }

    /// Runs at most `steps` steps. Returns whether that many steps were available.
    pub(super) fn run(&mut self, steps: usize) -> bool {
        (0..steps).all(|_| self.step())
    }

    /// Runs until a change reaches the metadata store or a core, or until a shard writes. The seed
    /// determines the order of the shards.
    fn step(&mut self) -> bool {
        loop {
            self.world.run_except(|step| {
                matches!(
                    step,
                    SimulationStep::Write(_)
                        | SimulationStep::WriteYounger(_)
                        | SimulationStep::Metadata
                )
            });
            for (answer, responder) in std::mem::take(&mut self.asked) {
                match answer.try_recv() {
                    Ok(answer) => responder.answer(answer),
                    Err(_) => self.asked.push((answer, responder)),
                }
            }
            self.run_tasks();
            let (sent, before) = (self.mailbox.sent.lock().unwrap().pop_front(), self.changes);
            match sent {
                Some(Sent::Store(request, done)) => done(self.store(request)),
                Some(Sent::Core(core, responder, request)) => {
                    self.changes += usize::from(match &*request {
                        AdminRequest::Topic { request, .. } => !request.only_reads(),
                        other => matches!(other, AdminRequest::Create { .. }),
                    });
                    self.asked
                        .push((self.world.request(core, *request), responder));
                }
                None => {
                    let step = self.rng.pick(&self.world.steps());
                    return step
                        .inspect(|step| self.world.apply(*step, usize::MAX))
                        .is_some();
                }
            }
            if self.changes > before {
                return true;
            }
        }
    }

    /// Runs the ready tasks, and the tasks that they wake, by yielding to the runtime.
    fn run_tasks(&self) {
        self.runtime.block_on(async {
            for _ in 0..3 {
                tokio::task::yield_now().await;
            }
        });
    }

    fn store(&mut self, request: LocalMetadataRequest) -> LocalMetadataResult {
        let all = self.world.versioned_metadata();
        let get = |key: &String| {
            all.get(key)
                .cloned()
                .map(|(value, version)| VersionedValue { value, version })
        };
        let (key, value, expected) = match request {
            LocalMetadataRequest::Get { key } => {
                return Ok(LocalMetadataResponse::Value(get(&key)));
            }
            LocalMetadataRequest::List { prefix } => {
                let keys = all.keys().filter(|key| key.starts_with(&prefix));
                return Ok(LocalMetadataResponse::List(
                    keys.map(|key| (key.clone(), get(key).unwrap())).collect(),
                ));
            }
            LocalMetadataRequest::Put {
                key,
                value,
                expected,
            } => (key, Some(value), expected),
            LocalMetadataRequest::Delete { key, expected } => (key, None, expected),
            LocalMetadataRequest::NewEpoch => unreachable!("the HTTP server needs no epoch"),
        };
        let found = get(&key).map_or(0, |stored| stored.version);
        match (value, expected) {
            (_, Some(expected)) if expected != found => {
                return Err(LocalMetadataError::Conflict {
                    key,
                    expected,
                    found,
                });
            }
            (None, _) if found == 0 => return Err(LocalMetadataError::Absent(key)),
            (None, _) => self.world.delete_metadata(&key),
            (Some(value), _) => self.world.put_metadata(&key, &value),
        }
        self.changes += 1;
        self.world
            .run_except(|step| !matches!(step, SimulationStep::Notice(_)));
        let stored = self.world.versioned_metadata().get(&key);
        Ok(
            stored.map_or(LocalMetadataResponse::Deleted, |(_, version)| {
                LocalMetadataResponse::Version(*version)
            }),
        )
    }
}
