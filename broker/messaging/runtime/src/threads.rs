//! Starts a core's thread, and sets its CPU affinity and scheduler time slice.

use super::contract::{PerCoreBrokerEngine, PerCoreStorageIo};
use super::core::{CpuCoreStartParams, PerCoreEventLoop};
use super::error::StartError;
use super::post::CpuCoreMailboxes;
use super::reactor::{Reactor, ReactorKind};
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::thread::JoinHandle;

/// A core's time slice, in nanoseconds. A thread that wakes with a shorter slice than the running one preempts it.
/// Otherwise a core may wait milliseconds for the scheduler's next tick, even for a thread of lower priority.
const TIME_SLICE_NS: u64 = 300_000;

/// The scheduler time slice in nanoseconds of a thread that writes a log to disk. It needs the CPU
/// for microseconds several times in each write.
const WRITER_SLICE_NS: u64 = 100_000;

/// Starts the thread of a core, pinned to `cpu` if there is one. `parts` builds the engine and storage on that thread,
/// and `ready` receives the result of the start.
///
/// # Errors
/// If the thread cannot be created. Other errors are sent to `ready`.
pub(super) fn spawn<E, S, F>(
    setup: CpuCoreStartParams,
    parts: F,
    cpu: Option<usize>,
    reactor: ReactorKind,
    post: Arc<CpuCoreMailboxes<E::Message>>,
    ready: Sender<Result<(), StartError>>,
) -> std::io::Result<JoinHandle<()>>
where
    E: PerCoreBrokerEngine,
    S: PerCoreStorageIo<E>,
    F: FnOnce() -> (E, S) + Send + 'static,
{
    let id = setup.id;
    std::thread::Builder::new()
        .name(format!("vela-core-{id}"))
        .spawn(move || {
            if let Some(cpu) = cpu
                && let Err(error) = pin(cpu)
            {
                // Pinning is optional: an unpinned core still works, only more slowly.
                tracing::warn!(core = id, cpu, "cannot pin the core to its CPU: {error}");
            }
            if let Err(error) = super::raw::set_time_slice(TIME_SLICE_NS) {
                tracing::debug!(
                    core = id,
                    "cannot change the scheduler time slice of a core: {error}"
                );
            }
            let reactor = match Reactor::new(reactor) {
                Ok(reactor) => reactor,
                Err(error) => {
                    let error = StartError::Executor {
                        core: id,
                        cause: error.to_string(),
                    };
                    // The receiver is dropped only if another core has failed first.
                    let _ = ready.send(Err(error));
                    return;
                }
            };
            let (engine, storage) = parts();
            let core = PerCoreEventLoop::new(setup, post, reactor, engine, storage);
            let _ = ready.send(Ok(()));
            core.run();
        })
}

fn pin(cpu: usize) -> rustix::io::Result<()> {
    let mut set = rustix::thread::CpuSet::new();
    set.set(cpu);
    rustix::thread::sched_setaffinity(None, &set)
}

/// Shortens the calling thread's time slice, so that it preempts a core thread when it wakes.
pub(super) fn preempt_core_threads() {
    if let Err(error) = super::raw::set_time_slice(WRITER_SLICE_NS) {
        tracing::debug!("cannot change the scheduler time slice of a writer thread: {error}");
    }
}
