//! The metadata lock, which serializes admin changes so that changes to several keys do not
//! interleave.

use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard};
use vela_cluster::{ClusterLockGuard, ClusterNodeHandle};
use vela_control::host::TOPIC_LOCKS;
use vela_control::{ControlPlaneErrorKind, Result};

/// Seconds that a change waits for the cluster-wide lock. After that, the response is 503.
const LOCK_SECONDS: u64 = 20;

/// The metadata lock: a local mutex and, in a cluster, a lock in the metadata store.
#[derive(Clone)]
pub(super) struct MetadataChangeLock {
    local: Arc<Mutex<()>>,
    topics: Arc<[Arc<Mutex<()>>]>,
    node: Option<ClusterNodeHandle>,
}

/// Guard of the metadata lock. Dropping it releases the cluster-wide lock first, then the local
/// mutex.
pub(super) struct MetadataChangeGuard {
    _cluster: Option<ClusterLockGuard>,
    _local: OwnedMutexGuard<()>,
}

impl MetadataChangeLock {
    pub(super) fn new(node: Option<ClusterNodeHandle>) -> Self {
        Self {
            local: Arc::default(),
            topics: (0..TOPIC_LOCKS).map(|_| Arc::default()).collect(),
            node,
        }
    }

    /// Acquires one of the local locks for topics.
    pub(super) async fn lock_topic(&self, number: usize) -> Option<OwnedMutexGuard<()>> {
        Some(Arc::clone(self.topics.get(number)?).lock_owned().await)
    }

    /// Acquires the metadata lock. Fails if the cluster-wide lock is unavailable. Always succeeds
    /// on a single broker.
    pub(super) async fn lock(&self) -> Result<MetadataChangeGuard> {
        let local = Arc::clone(&self.local).lock_owned();
        let Some(node) = self.node.clone() else {
            return Ok(MetadataChangeGuard {
                _cluster: None,
                _local: local.await,
            });
        };
        let both = async {
            let local = local.await;
            // A separate task keeps the local mutex even if the request is canceled, because this
            // broker must not request the cluster-wide lock twice at once.
            let task = tokio::spawn(async move {
                Ok(MetadataChangeGuard {
                    _cluster: Some(node.lock().await?),
                    _local: local,
                })
            });
            task.await.unwrap_or_else(|error| Err(error.to_string()))
        };
        let taken = tokio::time::timeout(Duration::from_secs(LOCK_SECONDS), both).await;
        let late = |_| Err(format!("it was not free within {LOCK_SECONDS} s"));
        taken.unwrap_or_else(late).map_err(|why| {
            ControlPlaneErrorKind::Unavailable.with(&format!(
                "Nothing was changed, because the cluster's lock in the metadata store cannot be taken: {why}"
            ))
        })
    }
}
