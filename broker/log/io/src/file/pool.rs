//! Threads for calls that block. They begin as they are needed, and end when they no longer are.
//!
//! A thread that takes a call first starts another if none is left waiting. So a core never starts one, which would
//! take its time and inherit its CPU.
//!
//! The queue is not a channel, because the threads share a CPU with the core that feeds them. A channel yields the CPU
//! a few times before it sleeps, which costs a time slice each beside a busy core, and it wakes a receiver under a lock
//! that the receiver then needs.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use vela_system::stalls::{STALLS, Subject};

/// Threads that stay without work.
const IDLE_MAX: usize = 2;
/// Further ones stay for so long after the last was started.
const LINGER: Duration = Duration::from_secs(10);

type Call = Box<dyn FnOnce() + Send>;

#[derive(Copy, Clone, Debug)]
struct LaneId(usize);

struct Queue {
    free: usize,
    waiting: VecDeque<Call>,
}

#[derive(Default)]
struct State {
    lanes: Vec<Queue>,
    /// Calls that have a place in their lanes.
    ready: VecDeque<(LaneId, Call)>,
    /// By due time and a serial number.
    timed: BTreeMap<(Instant, u64), (LaneId, Call)>,
    serial: u64,
    /// Threads without a call, with those that are starting.
    idle: usize,
    lingers_until: Option<Instant>,
    /// The last attempt to start a thread has failed, and that was logged.
    is_refused: bool,
    is_closed: bool,
}

impl State {
    /// Adds a call to a lane, or with `None` gives a place back. True if a call has become ready.
    fn advance(&mut self, id: LaneId, call: Option<Call>) -> bool {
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

struct Threads {
    state: Mutex<State>,
    changed: Condvar,
    name: &'static str,
    prepare: fn(),
}

impl Threads {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a thread if none is idle.
    fn keep_one_idle(self: &Arc<Self>, mut state: MutexGuard<'_, State>) -> io::Result<()> {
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
            STALLS.watch_counter(Subject::this_thread(), Arc::default()),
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

    /// Sleeps until a call is due. `None` if the thread is to end.
    fn next(self: &Arc<Self>, mut state: MutexGuard<'_, State>) -> Option<(LaneId, Call)> {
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

/// See the module. When it is dropped, the threads finish the calls that are due, and end.
pub(super) struct Pool(Arc<Threads>);

impl Pool {
    /// Each thread calls `prepare` first, and inherits the CPUs of this function's caller.
    pub(super) fn start(name: &'static str, prepare: fn()) -> io::Result<Arc<Self>> {
        let threads = Arc::new(Threads {
            state: Mutex::default(),
            changed: Condvar::new(),
            name,
            prepare,
        });
        threads.keep_one_idle(threads.lock())?;
        Ok(Arc::new(Self(threads)))
    }

    /// A new lane for so many calls at a time.
    pub(super) fn lane(self: &Arc<Self>, free: usize) -> Lane {
        let (lanes, waiting) = (&mut self.0.lock().lanes, VecDeque::new());
        lanes.push(Queue { free, waiting });
        Lane {
            pool: Arc::clone(self),
            id: LaneId(lanes.len() - 1),
        }
    }
}

/// Calls that begin in order, a bounded number at a time. They wait for those of no other lane.
pub(super) struct Lane {
    pool: Arc<Pool>,
    id: LaneId,
}

impl Lane {
    pub(super) fn pool(&self) -> &Arc<Pool> {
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
            // Any of them may be the one that stays idle.
            self.pool.0.changed.notify_all();
        }
    }
}

impl Drop for Pool {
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
        let pool = Pool::start("test", || {}).unwrap();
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
