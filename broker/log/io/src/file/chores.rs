//! Schedules the housekeeper of a log on the disk threads of its core.
//!
//! A housekeeper works in short turns, on one thread at a time, and goes to the end of the queue after each. So no log
//! starves another, and a log with nothing to do has neither a job nor a timer.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use super::housekeeper::{Chore, Housekeeper, NextSegment};
use super::shared::Shared;
use super::threads::Job;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Priority {
    /// Opening a segment, for which blocks wait. It has a lane of its own.
    Opening,
    Background,
}

#[derive(Default)]
struct Schedule {
    /// `None` during a turn.
    keeper: Option<Housekeeper>,
    opening: Option<NextSegment>,
    /// Bounded by the log: one drop per segment, one checkpoint, and a few chores for each segment that it fills.
    chores: VecDeque<Chore>,
    /// By priority: whether a job is in the queue.
    queued: [bool; 2],
    /// When the timer is due. A timer job for any other time is stale.
    timer: Option<Instant>,
}

impl Schedule {
    fn queued(&mut self, priority: Priority) -> &mut bool {
        let [opening, background] = &mut self.queued;
        match priority {
            Priority::Opening => opening,
            Priority::Background => background,
        }
    }

    /// The chores of one turn: one, or consecutive drops, which share a manifest.
    fn take_chores(&mut self) -> Vec<Chore> {
        let drops = self
            .chores
            .iter()
            .take_while(|chore| matches!(chore, Chore::Drop(_)));
        let count = drops.count().max(1).min(self.chores.len());
        self.chores.drain(..count).collect()
    }
}

/// The housekeeper of a log and the work that waits for it.
pub(super) struct Chores {
    shared: Arc<Shared>,
    schedule: Mutex<Schedule>,
}

impl Chores {
    /// Gives the housekeeper its first turn.
    pub(super) fn start(shared: Arc<Shared>, keeper: Housekeeper) -> Arc<Self> {
        let schedule = Mutex::new(Schedule {
            keeper: Some(keeper),
            ..Schedule::default()
        });
        let chores = Arc::new(Self { shared, schedule });
        chores.restart();
        chores
    }

    fn lock(&self) -> MutexGuard<'_, Schedule> {
        self.schedule.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks for a turn, which sets the timer anew. Needed after a change of threads: the old ones may end.
    pub(super) fn restart(self: &Arc<Self>) {
        let mut schedule = self.lock();
        schedule.timer = None;
        self.enqueue(schedule, Priority::Background);
    }

    pub(super) fn open_segment(self: &Arc<Self>, next: NextSegment) {
        let mut schedule = self.lock();
        schedule.opening = Some(next);
        self.enqueue(schedule, Priority::Opening);
    }

    pub(super) fn push(self: &Arc<Self>, chore: Chore) {
        let mut schedule = self.lock();
        schedule.chores.push_back(chore);
        self.enqueue(schedule, Priority::Background);
    }

    pub(super) fn on_timer(self: &Arc<Self>, at: Instant) {
        let mut schedule = self.lock();
        if schedule.timer.take_if(|due| *due == at).is_some() {
            self.enqueue(schedule, Priority::Background);
        }
    }

    fn enqueue(self: &Arc<Self>, mut schedule: MutexGuard<'_, Schedule>, priority: Priority) {
        let queued = std::mem::replace(schedule.queued(priority), true);
        drop(schedule);
        if !queued {
            self.shared.send(Job::Housekeep(Arc::clone(self), priority));
        }
    }

    /// Gives the housekeeper a turn on the calling thread, and schedules the next one.
    pub(super) fn take_turn(self: &Arc<Self>, priority: Priority) {
        let mut schedule = self.lock();
        *schedule.queued(priority) = false;
        // If another thread has the housekeeper, that thread schedules whatever waits when its turn ends.
        let wanted = priority == Priority::Background || schedule.opening.is_some();
        let Some(mut keeper) = schedule.keeper.take_if(|_| wanted) else {
            return;
        };
        let due = if let Some(next) = schedule.opening.take() {
            drop(schedule);
            keeper.open(next);
            Some(Instant::now())
        } else {
            let chores = schedule.take_chores();
            drop(schedule);
            keeper.work(chores)
        };
        let mut schedule = self.lock();
        schedule.keeper = Some(keeper);
        if schedule.opening.is_some() {
            self.enqueue(schedule, Priority::Opening);
        } else if !schedule.chores.is_empty() || due.is_some_and(|at| at <= Instant::now()) {
            self.enqueue(schedule, Priority::Background);
        } else if let Some(at) = due.filter(|at| schedule.timer.is_none_or(|set| *at < set)) {
            schedule.timer = Some(at);
            self.shared
                .send_at(at, Job::Timer(Arc::downgrade(self), at));
        }
    }
}
