//! The metadata lock, which serializes admin changes so that changes to several keys do not
//! interleave.

use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard};
use vela_cluster::{Handle, Lock};
use vela_control::{ErrorKind, Result};

/// Seconds that a change waits for the cluster-wide lock. After that, the response is 503.
const LOCK_SECONDS: u64 = 20;

/// The metadata lock: a local mutex and, in a cluster, a lock in the metadata store.
#[derive(Clone)]
pub(super) struct Changes {
    local: Arc<Mutex<()>>,
    node: Option<Handle>,
}

/// Guard of the metadata lock. Dropping it releases the cluster-wide lock first, then the local
/// mutex.
pub(super) struct Changing {
    _cluster: Option<Lock>,
    _local: OwnedMutexGuard<()>,
}

impl Changes {
    pub(super) fn new(node: Option<Handle>) -> Self {
        Self {
            local: Arc::default(),
            node,
        }
    }

    /// Acquires the metadata lock. Fails if the cluster-wide lock is unavailable. Always succeeds
    /// on a single broker.
    pub(super) async fn lock(&self) -> Result<Changing> {
        let local = Arc::clone(&self.local).lock_owned();
        let Some(node) = self.node.clone() else {
            return Ok(Changing {
                _cluster: None,
                _local: local.await,
            });
        };
        let both = async {
            let local = local.await;
            // A separate task keeps the local lock even if the request is canceled, because the
            // cluster node must not get two lock requests at once.
            let task = tokio::spawn(async move {
                Ok(Changing {
                    _cluster: Some(node.lock().await?),
                    _local: local,
                })
            });
            task.await.unwrap_or_else(|error| Err(error.to_string()))
        };
        let taken = tokio::time::timeout(Duration::from_secs(LOCK_SECONDS), both).await;
        let late = |_| Err(format!("it was not free within {LOCK_SECONDS} s"));
        taken.unwrap_or_else(late).map_err(|why| {
            ErrorKind::Unavailable.with(&format!(
                "Nothing was changed, because the cluster's lock in the metadata store cannot be taken: {why}"
            ))
        })
    }
}
