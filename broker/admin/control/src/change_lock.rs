//! The change lock, which serializes admin changes. Changes of different topics may share it.
//!
//! The host's lock has one holder, in a cluster across all brokers. A *group* of this broker's calls
//! can be that holder together, while each has a local lock on its topic. The waits here are those
//! of tasks, so the simulator schedules them like any other.

use crate::host::OpaqueLockGuard;
use crate::intents::AdminOperationScope;
use crate::signal::run_until;
use crate::{ControlPlaneEnvironment, Result, error};
use futures_util::lock::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

/// Number of locks that the topics' names are hashed to, and so the most calls in a group. Further
/// calls wait for their lock.
const TOPIC_LOCKS: usize = 128;
/// How long a group accepts further calls, in milliseconds. Other brokers may be waiting.
const JOIN_MS: u64 = 500;
/// How long a call waits for its group in a cluster, in milliseconds.
const WAIT_MS: u64 = 20_000;

pub(crate) struct ChangeLock {
    host: Arc<dyn ControlPlaneEnvironment>,
    topics: Vec<Arc<Mutex<()>>>,
    /// The host's lock as the latest group holds it, and the time until which calls may join.
    group: Mutex<(Weak<OpaqueLockGuard>, u64)>,
    is_open: AtomicBool,
}

impl ChangeLock {
    pub(crate) fn new(host: Arc<dyn ControlPlaneEnvironment>) -> Self {
        Self {
            host,
            topics: (0..TOPIC_LOCKS).map(|_| Arc::default()).collect(),
            group: Mutex::default(),
            is_open: AtomicBool::new(false),
        }
    }

    /// Excludes all other changes.
    pub(crate) async fn exclusive(&self) -> Result<OpaqueLockGuard> {
        self.close_group();
        self.host.lock().await
    }

    /// Excludes all changes except those of other topics that are made with this method.
    pub(crate) async fn shared(&self, topic: &AdminOperationScope) -> Result<OpaqueLockGuard> {
        let hash = crc32fast::hash(topic.key().as_bytes()) as usize;
        let Some(lock) = self.topics.get(hash % TOPIC_LOCKS) else {
            return self.exclusive().await;
        };
        let both = async {
            let own = Arc::clone(lock).lock_owned().await;
            Ok(Box::new((self.join().await?, own)) as OpaqueLockGuard)
        };
        if self.host.map().is_none() {
            return both.await;
        }
        let late = || {
            Err(error::unavailable(&format!(
                "Nothing was changed, because the cluster's lock in the metadata store was not free within {} s",
                WAIT_MS / 1000
            )))
        };
        let taken = run_until(self.host.sleep(WAIT_MS), both).await;
        taken.unwrap_or_else(late)
    }

    /// Makes the next call take the host's lock again, after the current group has released it.
    pub(crate) fn close_group(&self) {
        self.is_open.store(false, Ordering::Release);
    }

    async fn join(&self) -> Result<Arc<OpaqueLockGuard>> {
        let mut group = self.group.lock().await;
        if self.is_open.load(Ordering::Acquire)
            && self.host.now_ms() < group.1
            && let Some(held) = group.0.upgrade()
        {
            return Ok(held);
        }
        // Opened before the wait, so that a call that needs the lock alone can close it meanwhile.
        *group = Default::default();
        self.is_open.store(true, Ordering::Release);
        let held = Arc::new(self.host.lock().await?);
        *group = (Arc::downgrade(&held), self.host.now_ms() + JOIN_MS);
        Ok(held)
    }
}
