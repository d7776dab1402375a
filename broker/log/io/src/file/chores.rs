//! Schedules a log's file maintenance (its housekeeper) on the threads for blocking disk IO.
//!
//! The maintenance runs in short steps, on one thread at a time, and is requeued after each step.
//! No log can starve another, and an idle log has neither a queued job nor a timer.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use super::housekeeper::{HousekeepingTask, LogFileHousekeeper, OpenSegmentRequest};
use super::shared::FileWalSharedState;
use super::threads::DiskThreadJob;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HousekeepingPriority {
    /// Opening a new log segment file. Block writes wait for this, so it has its own queue.
    Opening,
    Background,
}

#[derive(Default)]
struct HousekeepingQueue {
    /// The object that performs the log's file maintenance, or `None` while a thread is running it.
    keeper: Option<LogFileHousekeeper>,
    opening: Option<OpenSegmentRequest>,
    /// Queued file maintenance requests. The log bounds them to one deletion per log segment, one
    /// checkpoint, and a few requests per filled segment.
    chores: VecDeque<HousekeepingTask>,
    /// For each priority, whether a file maintenance step is already queued on the disk threads.
    queued: [bool; 2],
    /// Deadline of the current file maintenance timer. A timer that fires with any other deadline
    /// is stale.
    timer: Option<Instant>,
}

impl HousekeepingQueue {
    fn queued(&mut self, priority: HousekeepingPriority) -> &mut bool {
        let [opening, background] = &mut self.queued;
        match priority {
            HousekeepingPriority::Opening => opening,
            HousekeepingPriority::Background => background,
        }
    }

    /// Takes the requests for one file maintenance step: a single request, or consecutive deletions
    /// of log segments, which share one write of the shard's manifest file.
    fn take_chores(&mut self) -> Vec<HousekeepingTask> {
        let drops = self
            .chores
            .iter()
            .take_while(|chore| matches!(chore, HousekeepingTask::Drop(_)));
        let count = drops.count().max(1).min(self.chores.len());
        self.chores.drain(..count).collect()
    }
}

/// Schedules a log's file maintenance. Owns the object that performs it and the queue of requests.
pub(super) struct HousekeepingScheduler {
    shared: Arc<FileWalSharedState>,
    schedule: Mutex<HousekeepingQueue>,
}

impl HousekeepingScheduler {
    /// Creates the scheduler and queues the log's first file maintenance step.
    pub(super) fn start(shared: Arc<FileWalSharedState>, keeper: LogFileHousekeeper) -> Arc<Self> {
        let schedule = Mutex::new(HousekeepingQueue {
            keeper: Some(keeper),
            ..HousekeepingQueue::default()
        });
        let chores = Arc::new(Self { shared, schedule });
        chores.restart();
        chores
    }

    fn lock(&self) -> MutexGuard<'_, HousekeepingQueue> {
        self.schedule.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a file maintenance step, which resets the maintenance timer. Required after the log
    /// moves to other disk threads, because the old ones may exit.
    pub(super) fn restart(self: &Arc<Self>) {
        let mut schedule = self.lock();
        schedule.timer = None;
        self.enqueue(schedule, HousekeepingPriority::Background);
    }

    pub(super) fn open_segment(self: &Arc<Self>, next: OpenSegmentRequest) {
        let mut schedule = self.lock();
        schedule.opening = Some(next);
        self.enqueue(schedule, HousekeepingPriority::Opening);
    }

    pub(super) fn push(self: &Arc<Self>, chore: HousekeepingTask) {
        let mut schedule = self.lock();
        schedule.chores.push_back(chore);
        self.enqueue(schedule, HousekeepingPriority::Background);
    }

    pub(super) fn on_timer(self: &Arc<Self>, at: Instant) {
        let mut schedule = self.lock();
        if schedule.timer.take_if(|due| *due == at).is_some() {
            self.enqueue(schedule, HousekeepingPriority::Background);
        }
    }

    fn enqueue(
        self: &Arc<Self>,
        mut schedule: MutexGuard<'_, HousekeepingQueue>,
        priority: HousekeepingPriority,
    ) {
        let queued = std::mem::replace(schedule.queued(priority), true);
        drop(schedule);
        if !queued {
            self.shared
                .send(DiskThreadJob::Housekeep(Arc::clone(self), priority));
        }
    }

    /// Runs one step of the log's file maintenance on the calling thread, and schedules the next
    /// one.
    pub(super) fn take_turn(self: &Arc<Self>, priority: HousekeepingPriority) {
        let mut schedule = self.lock();
        *schedule.queued(priority) = false;
        // If another thread is running the log's file maintenance, that thread schedules the
        // pending work when it finishes.
        let wanted = priority == HousekeepingPriority::Background || schedule.opening.is_some();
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
            self.enqueue(schedule, HousekeepingPriority::Opening);
        } else if !schedule.chores.is_empty() || due.is_some_and(|at| at <= Instant::now()) {
            self.enqueue(schedule, HousekeepingPriority::Background);
        } else if let Some(at) = due.filter(|at| schedule.timer.is_none_or(|set| *at < set)) {
            schedule.timer = Some(at);
            self.shared
                .send_at(at, DiskThreadJob::Timer(Arc::downgrade(self), at));
        }
    }
}
