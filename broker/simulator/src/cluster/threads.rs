//! The threads of all processes and clients. Each is a future, and the seed chooses which one runs next.

use std::cell::RefCell;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::{Context, Wake, Waker};

use super::SimulatedBucketAndEtcd;

/// Number of polls within one virtual millisecond after which a thread is considered to be
/// spinning.
const POLLS_MAX: u64 = 100_000;

/// The scheduling state of a simulated thread.
#[derive(Default)]
pub struct SimulatedThread {
    is_woken: AtomicBool,
    is_dead: AtomicBool,
    paused_since: AtomicU64,
    paused_until: AtomicU64,
}

impl Wake for SimulatedThread {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Relaxed);
    }
}

impl SimulatedThread {
    pub(super) fn waker(self: &Arc<Self>) -> Waker {
        Waker::from(Arc::clone(self))
    }

    pub(super) fn kill(&self) {
        self.is_dead.store(true, Relaxed);
    }

    pub(super) fn is_dead(&self) -> bool {
        self.is_dead.load(Relaxed)
    }

    /// Pauses the thread for `ms` milliseconds; 0 resumes it.
    pub fn pause(&self, servers: &SimulatedBucketAndEtcd, ms: u64) {
        self.paused_since.store(servers.now(), Relaxed);
        self.paused_until.store(servers.now() + ms, Relaxed);
        servers.store.at(servers.now() + ms, || {});
    }

    /// Returns how long the thread has been paused, or 0 if it is not paused.
    pub(super) fn paused_ms(&self, now: u64) -> u64 {
        u64::from(now < self.paused_until.load(Relaxed)) * (now - self.paused_since.load(Relaxed))
    }

    fn can_run(&self, now: u64) -> bool {
        self.is_woken.load(Relaxed) && now >= self.paused_until.load(Relaxed)
    }
}

type SimulatedTask = (Arc<SimulatedThread>, Pin<Box<dyn Future<Output = ()>>>);

#[derive(Default)]
pub(super) struct ThreadScheduler(RefCell<Vec<SimulatedTask>>);

impl ThreadScheduler {
    pub(super) fn spawn(
        &self,
        thread: &Arc<SimulatedThread>,
        work: impl Future<Output = ()> + 'static,
    ) {
        thread.waker().wake();
        self.0
            .borrow_mut()
            .push((Arc::clone(thread), Box::pin(work)));
    }

    /// Polls threads until none can run at this time.
    pub(super) fn run(&self, servers: &SimulatedBucketAndEtcd) {
        let (now, mut ready) = (servers.now(), Vec::new());
        for _ in 0..POLLS_MAX {
            let mut tasks = self.0.borrow_mut();
            tasks.retain(|(thread, _)| !thread.is_dead());
            ready.clear();
            ready.extend((0..tasks.len()).filter(|at| tasks[*at].0.can_run(now)));
            if ready.is_empty() {
                return;
            }
            let (thread, mut work) =
                tasks.swap_remove(ready[servers.below(ready.len() as u64) as usize]);
            drop(tasks);
            // Occasionally pause the thread, as if the machine were busy with something else.
            if servers.is_unlucky() && servers.below(8) == 0 {
                thread.pause(servers, servers.below(40));
            } else {
                thread.is_woken.store(false, Relaxed);
                if work
                    .as_mut()
                    .poll(&mut Context::from_waker(&thread.waker()))
                    .is_ready()
                {
                    continue;
                }
            }
            self.0.borrow_mut().push((thread, work));
        }
        panic!("a thread spins");
    }

    /// Drops all threads, and with them what they keep alive.
    pub(super) fn clear(&self) {
        drop(self.0.take());
    }
}
