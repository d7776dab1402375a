//! The thread `vela-replicate`, which carries out what the pump decides. The first core that has something to
//! replicate starts it.

mod cores;
mod driver;
mod link;
mod metadata;

use self::driver::Driver;
use bytes::Bytes;
use std::io;
use std::net::TcpStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::LocalSet;
use vela_config::Settings;
use vela_engine::admin::replication::Wanted;
use vela_engine::admin::{Answer, Request, Responder};
use vela_engine::message::CoreId;
use vela_engine::{Now, RoutingTable};
use vela_limiter::Account;

/// The pause before a core's full mailbox is tried again.
const MAILBOX_PAUSE: Duration = Duration::from_millis(5);
/// The pause after the system or the metadata store has failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// Takes the result of a read of metadata, on any thread.
pub type Done<T> = Box<dyn FnOnce(Result<T, String>) + Send>;

/// What replication needs from the broker. No method may block.
pub trait Host: Send + Sync + 'static {
    /// The current settings.
    fn settings(&self) -> Arc<Settings>;
    /// The account of all memory.
    fn account(&self) -> Account;
    /// Which core owns which shard.
    fn routing(&self) -> &RoutingTable;
    /// The time.
    fn now(&self) -> Now;
    /// Frees the calling thread from the CPU and the time slice of the core that has started it.
    fn leave_core(&self);
    /// Sends a request to a core. A core that stops drops the responder.
    ///
    /// # Errors
    /// Returns the request if the core's mailbox is full.
    fn ask(
        &self,
        core: CoreId,
        responder: Responder,
        request: Box<Request>,
    ) -> Result<(), (Responder, Box<Request>)>;
    /// A non-blocking socket whose other end is a core's session for replicators.
    ///
    /// # Errors
    /// If the broker stops, or the system has no resources.
    fn open_session(&self) -> io::Result<TcpStream>;
    /// Reads one key of the metadata.
    fn metadata(&self, key: String, done: Done<Option<Bytes>>);
    /// Reads the names and records of all clusters.
    fn clusters(&self, done: Done<Vec<(String, Bytes)>>);
    /// Gets a permit after each change of a cluster's record.
    fn clusters_changed(&self) -> &Notify;
}

/// A broker's geo-replication.
pub struct Replication(Arc<Shared>);

/// State shared by the thread, the cores and [`Replication::stop`].
struct Shared {
    host: Box<dyn Host>,
    state: Mutex<State>,
    /// Notified when the state has changed.
    changed: Notify,
}

#[derive(Default)]
struct State {
    thread: Option<JoinHandle<()>>,
    /// At most one answer of each core. The thread asks for the later ones itself.
    first_wanted: Vec<Wanted>,
    is_stopping: bool,
}

impl Replication {
    /// Leaves a request for work with each core. That is all it costs until a core answers.
    #[must_use]
    pub fn start(host: impl Host) -> Self {
        let shared = Arc::new(Shared {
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

    /// Ends the thread. Call it while the cores run, so that they learn what the targets have confirmed. False if
    /// the thread has panicked.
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

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// False if the core's mailbox is full.
    fn await_work(self: &Arc<Self>, core: CoreId) -> bool {
        let shared = Arc::downgrade(self);
        let responder = Responder::new(move |answer| {
            let (Some(shared), Answer::Wanted(wanted)) = (shared.upgrade(), answer) else {
                return;
            };
            if let Err(error) = shared.hand_over(wanted) {
                // The core offers the work again after a few seconds.
                let will_retry = shared.await_work(core);
                tracing::error!(
                    will_retry,
                    "cannot start the thread of geo-replication: {error}"
                );
            }
        });
        self.host
            .ask(core, responder, Box::new(Request::NextWanted))
            .is_ok()
    }

    /// Runs on a core's thread.
    fn hand_over(self: &Arc<Self>, wanted: Vec<Wanted>) -> io::Result<()> {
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
                    LocalSet::new().block_on(&runtime, Driver::run(Arc::clone(&self)));
                    // A request for a token must not delay the stop.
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
