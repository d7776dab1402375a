//! A thread pool for blocking calls. Threads start on demand and exit when idle.
//!
//! A thread that takes a call first starts another thread if no idle one is left. An event loop
//! thread therefore never spawns a thread, which would cost it time and pass on its CPU affinity.
//!
//! The queue is not a channel, because the threads share a CPU with the event loop that submits to
//! them. A channel yields the CPU a few times before it sleeps, which costs a time slice each time
//! next to a busy event loop, and it wakes a receiver while holding a lock that the receiver then
//! needs.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use vela_system::stalls::{MonitoredTaskKind, STALLS};

/// Number of idle threads that are kept indefinitely.
const IDLE_MAX: usize = 2;
/// Idle threads beyond [`IDLE_MAX`] are kept for this long after the most recent thread was
/// started.
const LINGER: Duration = Duration::from_secs(10);

type BlockingCall = Box<dyn FnOnce() + Send>;

#[derive(Copy, Clone, Debug)]
struct BlockingCallQueueId(usize);

struct BlockingCallQueueState {
    free: usize,
    waiting: VecDeque<BlockingCall>,
}

#[derive(Default)]
struct ThreadPoolState {
    lanes: Vec<BlockingCallQueueState>,
    /// Blocking calls that are within their queue's concurrency limit and are ready to run.
    ready: VecDeque<(BlockingCallQueueId, BlockingCall)>,
    /// Delayed calls, keyed by due time and a serial number.
    timed: BTreeMap<(Instant, u64), (BlockingCallQueueId, BlockingCall)>,
    serial: u64,
    /// Number of idle threads, including threads that are still starting.
    idle: usize,
    lingers_until: Option<Instant>,
    /// Whether the last attempt to start a thread failed and the failure has been logged.
    is_refused: bool,
    is_closed: bool,
}

impl ThreadPoolState {
    /// Adds `call` to queue `id` or, if `call` is `None`, releases one of that queue's concurrency
    /// slots. Returns true if a call became ready to run.
    fn advance(&mut self, id: BlockingCallQueueId, call: Option<BlockingCall>) -> bool {
        let Some(lane) = self.lanes.get_mut(id.0) else {
            return false;
        };
        lane.free += usize::from(call.is_none());
        lane.waiting.extend(call);
        let Some(next) = lane.waiting.pop_front_if(|_| lane.free > 0) else {
            return false;
        };
        lane.free -= 1;
        self.ready.push_back((id, next));
        true
    }
}

struct ThreadPoolSharedState {
    state: Mutex<ThreadPoolState>,
    changed: Condvar,
    name: &'static str,
    prepare: fn(),
}

impl ThreadPoolSharedState {
    fn lock(&self) -> MutexGuard<'_, ThreadPoolState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a thread if none is idle.
    fn keep_one_idle(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, ThreadPoolState>,
    ) -> io::Result<()> {
        if state.idle > 0 {
            return Ok(());
        }
        (state.idle, state.lingers_until) = (1, Some(Instant::now() + LINGER));
        drop(state);
        let (threads, thread) = (Arc::clone(self), std::thread::Builder::new());
        let started = thread.name(self.name.into()).spawn(move || threads.serve());
        let mut state = self.lock();
        state.idle -= usize::from(started.is_err());
        state.is_refused &= started.is_err();
        started.map(drop)
    }

    fn serve(self: Arc<Self>) {
        (self.prepare)();
        let (activity, mut calls) = (
            STALLS.watch_counter(MonitoredTaskKind::this_thread(), Arc::default()),
            0,
        );
        let mut state = self.lock();
        while let Some((lane, call)) = self.next(state) {
            calls += 1;
            activity.set(calls);
            call();
            activity.set(0);
            state = self.lock();
            state.idle += 1;
            state.advance(lane, None);
        }
    }

    /// Blocks until a call is ready and returns it. Returns `None` if the thread should exit.
    fn next(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, ThreadPoolState>,
    ) -> Option<(BlockingCallQueueId, BlockingCall)> {
        loop {
            let now = Instant::now();
            while let Some(due) = state.timed.first_entry().filter(|it| it.key().0 <= now) {
                let (lane, call) = due.remove();
                if state.advance(lane, Some(call)) {
                    self.changed.notify_one();
                }
            }
            if let Some(next) = state.ready.pop_front() {
                state.idle -= 1;
                if let Err(error) = self.keep_one_idle(state)
                    && !std::mem::replace(&mut self.lock().is_refused, true)
                {
                    tracing::warn!(
                        "cannot start another disk thread, so disk operations are queued: {error}"
                    );
                }
                return Some(next);
            }
            let ends_at = state.lingers_until.filter(|_| state.idle > IDLE_MAX);
            if state.is_closed || ends_at.is_some_and(|at| at <= now) {
                state.idle -= 1;
                self.changed.notify_one();
                return None;
            }
            let due = state.timed.first_key_value().map(|((at, _), _)| *at);
            state = match due.into_iter().chain(ends_at).min() {
                Some(at) => {
                    let woken = self.changed.wait_timeout(state, at - now);
                    woken.unwrap_or_else(PoisonError::into_inner).0
                }
                None => self
                    .changed
                    .wait(state)
                    .unwrap_or_else(PoisonError::into_inner),
            };
        }
    }
}

/// An on-demand thread pool for blocking calls. When the pool is dropped, its threads finish the
/// calls that are due and exit.
pub(super) struct BlockingThreadPool(Arc<ThreadPoolSharedState>);

impl BlockingThreadPool {
    /// Starts the pool. Each thread calls `prepare` first, and inherits the CPU affinity of this
    /// function's caller.
    pub(super) fn start(name: &'static str, prepare: fn()) -> io::Result<Arc<Self>> {
        let threads = Arc::new(ThreadPoolSharedState {
            state: Mutex::default(),
            changed: Condvar::new(),
            name,
            prepare,
        });
        threads.keep_one_idle(threads.lock())?;
        Ok(Arc::new(Self(threads)))
    }

    /// Creates a queue on this thread pool that runs at most `free` calls concurrently.
    pub(super) fn lane(self: &Arc<Self>, free: usize) -> BlockingCallQueue {
        let (lanes, waiting) = (&mut self.0.lock().lanes, VecDeque::new());
        lanes.push(BlockingCallQueueState { free, waiting });
        BlockingCallQueue {
            pool: Arc::clone(self),
            id: BlockingCallQueueId(lanes.len() - 1),
        }
    }
}

/// A queue of blocking calls that start in order with bounded concurrency. Its calls never wait for
/// those of another queue.
pub(super) struct BlockingCallQueue {
    pool: Arc<BlockingThreadPool>,
    id: BlockingCallQueueId,
}

impl BlockingCallQueue {
    pub(super) fn pool(&self) -> &Arc<BlockingThreadPool> {
        &self.pool
    }

    pub(super) fn run(&self, call: impl FnOnce() + Send + 'static) {
        let is_ready = self.pool.0.lock().advance(self.id, Some(Box::new(call)));
        if is_ready {
            self.pool.0.changed.notify_one();
        }
    }

    pub(super) fn run_at(&self, at: Instant, call: impl FnOnce() + Send + 'static) {
        let mut state = self.pool.0.lock();
        state.serial += 1;
        let key = (at, state.serial);
        state.timed.insert(key, (self.id, Box::new(call)));
        let is_first = state.timed.keys().next() == Some(&key);
        drop(state);
        if is_first {
            // Wake all threads, because any of them may be the one that stays idle and must watch
            // the new deadline.
            self.pool.0.changed.notify_all();
        }
    }
}

impl Drop for BlockingThreadPool {
    fn drop(&mut self) {
        self.0.lock().is_closed = true;
        self.0.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use crossbeam_channel::{bounded, unbounded};

    use super::*;

    #[test]
    fn a_full_lane_holds_up_only_its_own_calls_and_spare_threads_end() {
        let pool = BlockingThreadPool::start("test", || {}).unwrap();
        let (wide, other) = (pool.lane(5), pool.lane(1));
        let ((began, begun), (release, hold)) = (unbounded(), bounded::<()>(0));
        for number in 0..6 {
            let (began, hold) = (began.clone(), hold.clone());
            wide.run(move || {
                began.send(number).unwrap();
                hold.recv().unwrap_err();
            });
        }
        let next = || begun.recv_timeout(LINGER).unwrap();
        assert_eq!((0..5).map(|_| next()).max(), Some(4));
        let soon = Instant::now() + Duration::from_millis(20);
        other.run_at(soon, move || began.send(100).unwrap());
        assert_eq!(next(), 100);
        pool.0.lock().lingers_until = Some(soon);
        drop(release);
        assert_eq!(next(), 5);
        while Arc::strong_count(&pool.0) > 1 + IDLE_MAX {
            assert!(soon.elapsed() < 3 * LINGER, "spare threads stay");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
