//! The thread `vela-replicate`, which performs the I/O for the geo-replication state machine
//! (pump). It is started by the first core thread that has entries to replicate.

mod cores;
mod driver;
mod link;
mod metadata;

use self::driver::ReplicationDriver;
use bytes::Bytes;
use std::io;
use std::net::TcpStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::LocalSet;
use vela_config::Settings;
use vela_engine::admin::replication::ReplicatorAwaitingCursorRead;
use vela_engine::admin::{AdminRequest, AdminResponder, AdminResponse};
use vela_engine::message::CoreId;
use vela_engine::{Now, ShardToCoreMap};
use vela_limiter::Account;

/// Delay before retrying a core whose mailbox is full.
const MAILBOX_PAUSE: Duration = Duration::from_millis(5);
/// Delay before retrying after an operating system or metadata store error.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// A callback that receives the result of a metadata read. It may be called on any thread.
pub type MetadataReadCallback<T> = Box<dyn FnOnce(Result<T, String>) + Send>;

/// The broker services that geo-replication needs. No method may block.
pub trait GeoReplicationEnvironment: Send + Sync + 'static {
    /// Returns the current settings.
    fn settings(&self) -> Arc<Settings>;
    /// Returns the broker's memory account.
    fn account(&self) -> Account;
    /// Returns the table that maps shards to cores.
    fn routing(&self) -> &ShardToCoreMap;
    /// Returns the current time.
    fn now(&self) -> Now;
    /// Resets the CPU affinity and time slice that the calling thread inherited from the core that
    /// started it.
    fn leave_core(&self);
    /// Sends a request to a core. If the core stops, it drops the responder.
    ///
    /// # Errors
    /// Returns the request if the core's mailbox is full.
    fn ask(
        &self,
        core: CoreId,
        responder: AdminResponder,
        request: Box<AdminRequest>,
    ) -> Result<(), (AdminResponder, Box<AdminRequest>)>;
    /// Opens a non-blocking socket to a core thread of this broker. The core serves it as the
    /// privileged connection on which replicators read their cursors.
    ///
    /// # Errors
    /// Fails if the broker is stopping or the system is out of resources.
    fn open_session(&self) -> io::Result<TcpStream>;
    /// Reads one metadata key.
    fn metadata(&self, key: String, done: MetadataReadCallback<Option<Bytes>>);
    /// Reads the names and records of all clusters.
    fn clusters(&self, done: MetadataReadCallback<Vec<(String, Bytes)>>);
    /// Returns a `Notify` that is signaled after each change of a cluster record.
    fn clusters_changed(&self) -> &Notify;
}

/// The handle to a broker's geo-replication, which starts its thread on demand.
pub struct GeoReplicationService(Arc<ReplicationSharedState>);

/// State shared by the replication thread, the core threads and [`GeoReplicationService::stop`].
struct ReplicationSharedState {
    host: Box<dyn GeoReplicationEnvironment>,
    state: Mutex<ReplicationThreadState>,
    /// Notified when work was queued for the replication thread, or the thread is asked to stop.
    changed: Notify,
}

#[derive(Default)]
struct ReplicationThreadState {
    thread: Option<JoinHandle<()>>,
    /// The replicators with a backlog that each core thread reported in response to the initial
    /// request for work. The replication thread requests all later work itself.
    first_wanted: Vec<ReplicatorAwaitingCursorRead>,
    is_stopping: bool,
}

impl GeoReplicationService {
    /// Sends each core a standing request for replication work. No thread is started until a core
    /// responds.
    #[must_use]
    pub fn start(host: impl GeoReplicationEnvironment) -> Self {
        let shared = Arc::new(ReplicationSharedState {
            host: Box::new(host),
            state: Mutex::default(),
            changed: Notify::new(),
        });
        for core in 0..shared.host.routing().cores() {
            while !shared.await_work(core) {
                std::thread::sleep(MAILBOX_PAUSE);
            }
        }
        Self(shared)
    }

    /// Stops the replication thread. Call this while the cores are still running, so that they
    /// receive the acknowledgments for confirmed entries. Returns false if the thread has panicked.
    #[must_use]
    pub fn stop(self) -> bool {
        let thread = {
            let mut state = self.0.state();
            state.is_stopping = true;
            state.thread.take()
        };
        self.0.changed.notify_one();
        thread.is_none_or(|thread| thread.join().is_ok())
    }
}

impl ReplicationSharedState {
    fn state(&self) -> MutexGuard<'_, ReplicationThreadState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends `core` a request for replication work. Returns false if the core's mailbox is full.
    fn await_work(self: &Arc<Self>, core: CoreId) -> bool {
        let shared = Arc::downgrade(self);
        let responder = AdminResponder::new(move |answer| {
            let (Some(shared), AdminResponse::Wanted(wanted)) = (shared.upgrade(), answer) else {
                return;
            };
            if let Err(error) = shared.hand_over(wanted) {
                // Ask the core thread for replication work again. It offers the same replicators
                // again after a few seconds.
                let will_retry = shared.await_work(core);
                tracing::error!(
                    will_retry,
                    "cannot start the thread of geo-replication: {error}"
                );
            }
        });
        self.host
            .ask(core, responder, Box::new(AdminRequest::NextWanted))
            .is_ok()
    }

    /// Queues work for the replication thread, and starts the thread if needed. Runs on a core's
    /// thread.
    fn hand_over(self: &Arc<Self>, wanted: Vec<ReplicatorAwaitingCursorRead>) -> io::Result<()> {
        let mut state = self.state();
        if state.thread.is_none() && !state.is_stopping {
            let shared = Arc::clone(self);
            let builder = std::thread::Builder::new().name("vela-replicate".to_owned());
            state.thread = Some(builder.spawn(move || shared.run())?);
        }
        state.first_wanted.extend(wanted);
        self.changed.notify_one();
        Ok(())
    }

    fn run(self: Arc<Self>) {
        self.host.leave_core();
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().thread_name("vela-oauth2");
        while !self.state().is_stopping {
            match builder.build() {
                Ok(runtime) => {
                    runtime.spawn(vela_system::stalls::heartbeat());
                    LocalSet::new().block_on(&runtime, ReplicationDriver::run(Arc::clone(&self)));
                    // Do not wait for blocking tasks, because a pending token request must not
                    // delay the shutdown.
                    runtime.shutdown_background();
                }
                Err(error) => {
                    tracing::error!("cannot start the event loop of geo-replication: {error}");
                    std::thread::sleep(FAILURE_PAUSE);
                }
            }
        }
    }
}
