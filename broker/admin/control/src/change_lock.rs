//! The change lock, which serializes admin changes. Changes of different topics may share it.
//!
//! The host's lock has one holder, in a cluster across all brokers. A *group* of this broker's calls
//! can be that holder together, while each has a local lock on its topic. All calls that arrive
//! while a group waits for its turn belong to it, so they wait no longer than they would alone.

use crate::host::{OpaqueLockGuard, TOPIC_LOCKS};
use crate::intents::AdminOperationScope;
use crate::signal::run_until;
use crate::{ControlPlaneEnvironment, Result, error};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use futures_util::lock::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// How long a group that has the lock accepts further calls, in milliseconds. Other brokers may be
/// waiting.
const JOIN_MS: u64 = 500;
/// How long a call waits for its topic and its group in a cluster, in milliseconds.
const WAIT_MS: u64 = 20_000;

/// Takes the host's lock, and yields it with the time until which calls may join. The lock is
/// released when the last member of the group drops its handle.
type Group = BoxFuture<'static, Result<(Arc<OpaqueLockGuard>, u64)>>;

pub(crate) struct ChangeLock {
    host: Arc<dyn ControlPlaneEnvironment>,
    /// The latest group. This mutex is never held across a wait.
    group: Mutex<Option<WeakShared<Group>>>,
    is_open: AtomicBool,
}

impl ChangeLock {
    pub(crate) fn new(host: Arc<dyn ControlPlaneEnvironment>) -> Self {
        Self {
            host,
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
        let number = crc32fast::hash(topic.key().as_bytes()) as usize % TOPIC_LOCKS;
        let both = async {
            let own = self.host.lock_topic(number).await;
            let group = self.join().await;
            group.clone().await?;
            Ok(Box::new((group, own)) as OpaqueLockGuard)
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

    /// Lets no further call join a group that has the lock.
    pub(crate) fn close_group(&self) {
        self.is_open.store(false, Ordering::Release);
    }

    async fn join(&self) -> Shared<Group> {
        let mut latest = self.group.lock().await;
        let accepts = |group: &Shared<Group>| match group.peek() {
            None => true,
            Some(Ok((_, until))) => {
                self.is_open.load(Ordering::Acquire) && self.host.now_ms() < *until
            }
            Some(Err(_)) => false,
        };
        if let Some(group) = latest
            .as_ref()
            .and_then(WeakShared::upgrade)
            .filter(accepts)
        {
            return group;
        }
        self.is_open.store(true, Ordering::Release);
        let host = Arc::clone(&self.host);
        let take = async move { Ok((Arc::new(host.lock().await?), host.now_ms() + JOIN_MS)) };
        let group = take.boxed().shared();
        *latest = group.downgrade();
        group
    }
}
