//! Detects reads, writes, jobs and threads that make no progress.
//!
//! Running work holds a [`StallDetectorHeartbeat`] and counts its steps there. A separate thread calls
//! [`StallDetector::check`], so the work itself never reads a clock.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use slab::Slab;

/// The time without progress after which work counts as stalled.
pub const STALL_TIME: Duration = Duration::from_secs(60);
/// The interval at which an event loop reports that it is still running.
pub const HEARTBEAT: Duration = Duration::from_secs(10);

/// The process-wide registry of work that is monitored for stalls.
pub static STALLS: StallDetector = StallDetector::new();

/// The thread or operation that is monitored for stalls.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MonitoredTaskKind {
    /// The thread with this name. Restarting the process fixes such a stall.
    Thread(Arc<str>),
    /// An operation for the shard with this number, with a description such as "A read". The
    /// operation may be waiting for a disk or a bucket.
    Shard(u32, &'static str),
}

impl MonitoredTaskKind {
    /// Returns the value that identifies the calling thread in stall reports.
    pub fn this_thread() -> Self {
        Self::Thread(std::thread::current().name().unwrap_or("unnamed").into())
    }
}

impl std::fmt::Display for MonitoredTaskKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Thread(name) => write!(f, "The thread {name}"),
            Self::Shard(shard, work) => write!(f, "{work} of shard {shard}"),
        }
    }
}

/// Work that has made no progress for at least [`STALL_TIME`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DetectedStall {
    /// The stalled thread or operation.
    pub subject: MonitoredTaskKind,
    /// The time since the last progress, in seconds.
    pub seconds: u64,
}

impl DetectedStall {
    /// Whether a whole thread is stalled.
    pub fn is_of_thread(&self) -> bool {
        matches!(self.subject, MonitoredTaskKind::Thread(_))
    }
}

impl std::fmt::Display for DetectedStall {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} has made no progress for {} s",
            self.subject, self.seconds
        )
    }
}

struct MonitoredTaskProgress {
    subject: MonitoredTaskKind,
    steps: Arc<AtomicU64>,
    /// The work's progress counter at the last check for stalls, and how long it has been
    /// unchanged.
    seen: u64,
    still: Duration,
}

impl MonitoredTaskProgress {
    fn stall(&self) -> Option<DetectedStall> {
        (self.still >= STALL_TIME).then(|| DetectedStall {
            subject: self.subject.clone(),
            seconds: self.still.as_secs(),
        })
    }
}

/// Keeps only the longest stall of each thread or operation.
fn distinct(mut stalls: Vec<DetectedStall>) -> Vec<DetectedStall> {
    stalls.sort_by_key(|it| (it.subject.clone(), std::cmp::Reverse(it.seconds)));
    stalls.dedup_by(|a, b| a.subject == b.subject);
    stalls
}

fn log_end(stall: DetectedStall) {
    tracing::warn!(
        "{} is no longer stalled, after {} s",
        stall.subject,
        stall.seconds
    );
}

struct StallDetectorState {
    watched: Slab<MonitoredTaskProgress>,
    checked_at: Option<Instant>,
}

/// A registry of activities that are monitored for stalls.
pub struct StallDetector(Mutex<StallDetectorState>);

impl StallDetector {
    const fn new() -> Self {
        Self(Mutex::new(StallDetectorState {
            watched: Slab::new(),
            checked_at: None,
        }))
    }

    fn lock(&self) -> MutexGuard<'_, StallDetectorState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Monitors `subject` for stalls until the returned value is dropped.
    pub fn watch(&'static self, subject: MonitoredTaskKind) -> StallDetectorHeartbeat {
        self.watch_counter(subject, Arc::new(AtomicU64::new(1)))
    }

    /// Like [`Self::watch`], for work that counts its progress in `steps`. A value of 0 means that
    /// no work is in progress.
    pub fn watch_counter(
        &'static self,
        subject: MonitoredTaskKind,
        steps: Arc<AtomicU64>,
    ) -> StallDetectorHeartbeat {
        let watched = MonitoredTaskProgress {
            subject,
            seen: steps.load(Relaxed),
            steps: Arc::clone(&steps),
            still: Duration::ZERO,
        };
        let key = self.lock().watched.insert(watched);
        StallDetectorHeartbeat {
            all: self,
            key,
            steps,
        }
    }

    /// Logs the stalls that have begun or ended. Must be called more often than every
    /// [`HEARTBEAT`].
    pub fn check(&self, now: Instant) {
        let (mut registry, mut begun, mut ended) = (self.lock(), Vec::new(), Vec::new());
        // Cap the elapsed time, because a longer gap between checks means that the whole process
        // was paused.
        let passed = (now - registry.checked_at.replace(now).unwrap_or(now)).min(HEARTBEAT);
        for (_, it) in &mut registry.watched {
            let (steps, before) = (it.steps.load(Relaxed), it.stall());
            if std::mem::replace(&mut it.seen, steps) == steps && steps > 0 {
                it.still += passed;
                begun.extend(it.stall().filter(|_| before.is_none()));
            } else {
                it.still = Duration::ZERO;
                ended.extend(before);
            }
        }
        drop(registry);
        distinct(begun)
            .iter()
            .for_each(|stall| tracing::error!("{stall}"));
        ended.into_iter().for_each(log_end);
    }

    /// Returns the stalls as of the last check.
    pub fn current(&self) -> Vec<DetectedStall> {
        distinct(
            self.lock()
                .watched
                .iter()
                .filter_map(|(_, it)| it.stall())
                .collect(),
        )
    }
}

/// A handle for reporting the progress of running work. Monitoring ends when the handle is dropped.
pub struct StallDetectorHeartbeat {
    all: &'static StallDetector,
    key: usize,
    steps: Arc<AtomicU64>,
}

impl StallDetectorHeartbeat {
    /// Sets the id of the step in progress, or 0 if the work is idle.
    #[inline]
    pub fn set(&self, step: u64) {
        self.steps.store(step, Relaxed);
    }

    /// Records one step of progress.
    pub fn step(&self) {
        self.steps.fetch_add(1, Relaxed);
    }
}

impl Drop for StallDetectorHeartbeat {
    fn drop(&mut self) {
        let watched = self.all.lock().watched.remove(self.key);
        watched.stall().into_iter().for_each(log_end);
    }
}

/// Monitors the Tokio event loop that runs this future for stalls. Never returns.
pub async fn heartbeat() {
    let activity = STALLS.watch(MonitoredTaskKind::this_thread());
    loop {
        tokio::time::sleep(HEARTBEAT).await;
        activity.step();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_work_without_a_step_for_a_minute_is_stalled() {
        static ALL: StallDetector = StallDetector::new();
        let [slow, stuck] =
            [1, 2].map(|shard| ALL.watch(MonitoredTaskKind::Shard(shard, "A sort")));
        let mut now = Instant::now();
        let mut after = |seconds| {
            now += Duration::from_secs(seconds);
            ALL.check(now);
            Vec::from_iter(ALL.current().iter().map(DetectedStall::to_string))
        };
        // The gap of 3600 s simulates a process that is paused for an hour.
        assert!(
            [0, 10, 3600, 10, 10, 10]
                .map(&mut after)
                .concat()
                .is_empty()
        );
        slow.step();
        assert_eq!(
            after(10),
            ["A sort of shard 2 has made no progress for 60 s"]
        );
        stuck.step();
        assert!(after(1).is_empty());
        drop(slow);
        stuck.set(0);
        assert!([10; 7].map(&mut after).concat().is_empty());
    }
}
