//! The lock that orders changes, so that those that involve several keys do not interleave.

use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard};
use vela_cluster::{Handle, Lock};
use vela_control::{ErrorKind, Result};

/// Seconds that a change waits for the lock of a cluster. Then it gets 503.
const LOCK_SECONDS: u64 = 20;

/// The lock of this broker and, in a cluster, the one in etcd.
#[derive(Clone)]
pub(super) struct Changes {
    local: Arc<Mutex<()>>,
    node: Option<Handle>,
}

/// Dropping this releases both locks, the cluster's first.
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

    /// Fails if the cluster's lock cannot be had. The embedded broker always succeeds.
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
            // A task keeps the local lock even if the request is cancelled: the node must not be asked twice at once.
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
