//! Starts and stops the core threads of one broker process.

use super::clock::MonotonicClock;
use super::contract::{CoreId, PerCoreBrokerEngine, PerCoreMetrics, PerCoreStorageIo};
use super::core::CpuCoreStartParams;
use super::error::StartError;
use super::memory::SharedInboundMemoryState;
use super::post::CpuCoreMailboxes;
use super::reactor::ReactorKind;
use super::threads;
use super::watchdog;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How long a shutdown waits for the core threads before giving up.
pub(super) const STOP_LIMIT: Duration = Duration::from_secs(10);

/// The configuration that all cores share.
pub(super) struct CpuCoresConfig {
    /// One entry per core: the CPU that the core is pinned to, if any.
    pub(super) cpus: Vec<Option<usize>>,
    pub(super) reactor: ReactorKind,
    pub(super) tick_us: Option<u64>,
    pub(super) clock: MonotonicClock,
    pub(super) intake: Arc<SharedInboundMemoryState>,
}

impl CpuCoresConfig {
    /// Creates the configuration, and starts the clock that all cores share.
    pub(super) fn new(
        cpus: Vec<Option<usize>>,
        reactor: ReactorKind,
        tick_us: Option<u64>,
        intake: &Arc<SharedInboundMemoryState>,
    ) -> Self {
        Self {
            cpus,
            reactor,
            tick_us,
            clock: MonotonicClock::start(),
            intake: Arc::clone(intake),
        }
    }
}

/// The running core threads.
pub(super) struct CpuCoreThreads<M> {
    pub(super) post: Arc<CpuCoreMailboxes<M>>,
    pub(super) metrics: Vec<Arc<Mutex<PerCoreMetrics>>>,
    threads: Vec<JoinHandle<()>>,
    /// The watchdog thread exits when this sender is dropped.
    _watched: Sender<()>,
}

impl<M: Send + 'static> CpuCoreThreads<M> {
    /// Starts one core per entry of `cpus`. Each closure in `parts` builds a core's engine and
    /// storage on that core's thread.
    ///
    /// # Errors
    /// Fails if a core cannot be started, and stops the other cores.
    pub(super) fn start<E, S, F>(
        config: &CpuCoresConfig,
        post: Arc<CpuCoreMailboxes<M>>,
        parts: Vec<F>,
    ) -> Result<Self, StartError>
    where
        E: PerCoreBrokerEngine<Message = M>,
        S: PerCoreStorageIo<E>,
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
        for ((id, cpu), parts) in (0..).zip(&config.cpus).zip(parts) {
            let metrics = Arc::new(Mutex::new(PerCoreMetrics::default()));
            cores.metrics.push(Arc::clone(&metrics));
            let setup = CpuCoreStartParams {
                id,
                clock: config.clock,
                tick_us: config.tick_us,
                intake: Arc::clone(&config.intake),
                metrics,
            };
            let post = Arc::clone(&cores.post);
            match threads::spawn(setup, parts, *cpu, config.reactor, post, ready.clone()) {
                Ok(thread) => cores.threads.push(thread),
                Err(cause) => {
                    // Do not wait for the other cores, because their shutdown would wait for the
                    // failed core forever.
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

    /// Stops all cores, after they finish in-flight work and close their logs. Returns false if a
    /// core did not stop in time.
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
