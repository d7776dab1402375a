//! The cores of one broker process: starting and stopping their threads.

use super::clock::Clock;
use super::contract::{CoreEngine, CoreId, CoreMetrics, Storage};
use super::core::Setup;
use super::error::StartError;
use super::memory::Intake;
use super::post::Post;
use super::reactor::Kind;
use super::spacing::Spacing;
use super::threads;
use super::watchdog;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How long a stop may take before it is abandoned.
pub(super) const STOP_LIMIT: Duration = Duration::from_secs(10);

/// What all cores have in config.
pub(super) struct CoresConfig {
    /// One entry for each core: the CPU that it is pinned to, if it is.
    pub(super) cpus: Vec<Option<usize>>,
    pub(super) reactor: Kind,
    pub(super) tick_us: u64,
    pub(super) clock: Clock,
    pub(super) intake: Arc<Intake>,
}

impl CoresConfig {
    /// Starts the cores' clock.
    pub(super) fn new(
        cpus: Vec<Option<usize>>,
        reactor: Kind,
        tick_us: u64,
        intake: &Arc<Intake>,
    ) -> Self {
        Self {
            cpus,
            reactor,
            tick_us,
            clock: Clock::start(),
            intake: Arc::clone(intake),
        }
    }
}

/// Running cores.
pub(super) struct Cores<M> {
    pub(super) post: Arc<Post<M>>,
    pub(super) metrics: Vec<Arc<Mutex<CoreMetrics>>>,
    threads: Vec<JoinHandle<()>>,
    /// The watchdog ends when this is dropped.
    _watched: Sender<()>,
}

impl<M: Send + 'static> Cores<M> {
    /// Starts one core per entry of `cpus`, with the engine and storage that `parts` makes on that core's thread.
    ///
    /// # Errors
    /// If a core cannot be started; the others are stopped then.
    pub(super) fn start<E, S, F>(
        config: &CoresConfig,
        post: Arc<Post<M>>,
        parts: Vec<F>,
    ) -> Result<Self, StartError>
    where
        E: CoreEngine<Message = M>,
        S: Storage<E>,
        F: FnOnce() -> (E, S) + Send + 'static,
    {
        let (watched, over) = channel();
        let mut cores = Self {
            post,
            metrics: Vec::new(),
            threads: Vec::new(),
            _watched: watched,
        };
        let (ready, outcomes) = channel();
        let spacing = Spacing::new(config.tick_us).map(|it| Arc::new(Mutex::new(it)));
        for ((id, cpu), parts) in (0..).zip(&config.cpus).zip(parts) {
            let metrics = Arc::new(Mutex::new(CoreMetrics::default()));
            cores.metrics.push(Arc::clone(&metrics));
            let setup = Setup {
                id,
                clock: config.clock,
                tick_us: config.tick_us,
                spacing: spacing.clone(),
                intake: Arc::clone(&config.intake),
                metrics,
            };
            let post = Arc::clone(&cores.post);
            match threads::spawn(setup, parts, *cpu, config.reactor, post, ready.clone()) {
                Ok(thread) => cores.threads.push(thread),
                Err(cause) => {
                    // A core that failed never becomes quiet, so none is waited for.
                    cores.post.stop();
                    return Err(StartError::Executor {
                        core: id,
                        cause: cause.to_string(),
                    });
                }
            }
        }
        drop(ready);
        // A core that panics sends no result.
        for _ in 0..cores.threads.len() {
            let outcome = outcomes.recv().unwrap_or_else(|_| {
                Err(StartError::Executor {
                    core: 0,
                    cause: "a core failed during startup; see the earlier log lines".to_owned(),
                })
            });
            if let Err(error) = outcome {
                cores.post.stop();
                return Err(error);
            }
        }
        let post = Arc::clone(&cores.post);
        watchdog::spawn(post, over).map_err(|cause| {
            cores.post.stop();
            StartError::System {
                what: "cannot start the watchdog",
                cause,
            }
        })?;
        Ok(cores)
    }

    /// Stops all cores: work in flight is finished, and logs are closed. False if a core did not stop in time.
    pub(super) fn stop(self) -> bool {
        self.post.stop();
        let started = Instant::now();
        let mut late = false;
        for (core, thread) in (0 as CoreId..).zip(self.threads) {
            while !thread.is_finished() && started.elapsed() < STOP_LIMIT {
                std::thread::sleep(Duration::from_millis(2));
            }
            if !thread.is_finished() {
                tracing::error!(core, "core did not stop within {} s", STOP_LIMIT.as_secs());
                late = true;
            } else if thread.join().is_err() {
                late = true;
            }
        }
        !late
    }
}
