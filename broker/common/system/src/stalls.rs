//! Finds reads, writes, jobs and threads that make no progress.
//!
//! Work holds an [`Activity`] while it is under way, and counts its steps there. One thread calls [`Stalls::check`], so the
//! work itself never reads a clock.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use slab::Slab;

/// The time without progress after which work counts as stalled.
pub const STALL_TIME: Duration = Duration::from_secs(60);
/// How often an event loop shows that it runs.
pub const HEARTBEAT: Duration = Duration::from_secs(10);

/// The work of this process.
pub static STALLS: Stalls = Stalls::new();

/// What may stall.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The thread of this name. A restart cures its stall.
    Thread(Arc<str>),
    /// Work for the shard with this number, such as "A read". It may wait for a disk or a bucket.
    Shard(u32, &'static str),
}

impl Subject {
    /// The calling thread.
    pub fn this_thread() -> Self {
        Self::Thread(std::thread::current().name().unwrap_or("unnamed").into())
    }
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Thread(name) => write!(f, "The thread {name}"),
            Self::Shard(shard, work) => write!(f, "{work} of shard {shard}"),
        }
    }
}

/// Work that has made no progress for at least [`STALL_TIME`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stall {
    /// The work.
    pub subject: Subject,
    /// The time since its last step.
    pub seconds: u64,
}

impl Stall {
    /// Whether a whole thread is stalled.
    pub fn is_of_thread(&self) -> bool {
        matches!(self.subject, Subject::Thread(_))
    }
}

impl std::fmt::Display for Stall {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} has made no progress for {} s",
            self.subject, self.seconds
        )
    }
}

struct Watched {
    subject: Subject,
    steps: Arc<AtomicU64>,
    /// The steps at the last check, and for how long they have stayed at that.
    seen: u64,
    still: Duration,
}

impl Watched {
    fn stall(&self) -> Option<Stall> {
        (self.still >= STALL_TIME).then(|| Stall {
            subject: self.subject.clone(),
            seconds: self.still.as_secs(),
        })
    }
}

/// Keeps the longest stall of each subject.
fn distinct(mut stalls: Vec<Stall>) -> Vec<Stall> {
    stalls.sort_by_key(|it| (it.subject.clone(), std::cmp::Reverse(it.seconds)));
    stalls.dedup_by(|a, b| a.subject == b.subject);
    stalls
}

fn log_end(stall: Stall) {
    tracing::warn!(
        "{} is no longer stalled, after {} s",
        stall.subject,
        stall.seconds
    );
}

struct Registry {
    watched: Slab<Watched>,
    checked_at: Option<Instant>,
}

/// A set of activities.
pub struct Stalls(Mutex<Registry>);

impl Stalls {
    const fn new() -> Self {
        Self(Mutex::new(Registry {
            watched: Slab::new(),
            checked_at: None,
        }))
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Watches work until the returned value is dropped.
    pub fn watch(&'static self, subject: Subject) -> Activity {
        self.watch_counter(subject, Arc::new(AtomicU64::new(1)))
    }

    /// The same for work that counts its steps in `steps`. While that is 0, nothing is under way.
    pub fn watch_counter(&'static self, subject: Subject, steps: Arc<AtomicU64>) -> Activity {
        let watched = Watched {
            subject,
            seen: steps.load(Relaxed),
            steps: Arc::clone(&steps),
            still: Duration::ZERO,
        };
        let key = self.lock().watched.insert(watched);
        Activity {
            all: self,
            key,
            steps,
        }
    }

    /// Logs the stalls that have begun or ended. To be called more often than every [`HEARTBEAT`].
    pub fn check(&self, now: Instant) {
        let (mut registry, mut begun, mut ended) = (self.lock(), Vec::new(), Vec::new());
        // A longer gap means that the whole process was paused.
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

    /// The stalls as of the last check.
    pub fn current(&self) -> Vec<Stall> {
        distinct(
            self.lock()
                .watched
                .iter()
                .filter_map(|(_, it)| it.stall())
                .collect(),
        )
    }
}

/// Work that is under way.
pub struct Activity {
    all: &'static Stalls,
    key: usize,
    steps: Arc<AtomicU64>,
}

impl Activity {
    /// Names the step that is under way; 0 if none is.
    #[inline]
    pub fn set(&self, step: u64) {
        self.steps.store(step, Relaxed);
    }

    /// Counts progress.
    pub fn step(&self) {
        self.steps.fetch_add(1, Relaxed);
    }
}

impl Drop for Activity {
    fn drop(&mut self) {
        let watched = self.all.lock().watched.remove(self.key);
        watched.stall().into_iter().for_each(log_end);
    }
}

/// Watches the tokio event loop that runs this future. It never ends.
pub async fn heartbeat() {
    let activity = STALLS.watch(Subject::this_thread());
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
        static ALL: Stalls = Stalls::new();
        let [slow, stuck] = [1, 2].map(|shard| ALL.watch(Subject::Shard(shard, "A sort")));
        let mut now = Instant::now();
        let mut after = |seconds| {
            now += Duration::from_secs(seconds);
            ALL.check(now);
            Vec::from_iter(ALL.current().iter().map(Stall::to_string))
        };
        // The process is paused for an hour once.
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
