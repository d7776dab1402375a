//! Brings this broker's local copy of the metadata up to date on demand, so that a request is not
//! rejected because of stale metadata.
//!
//! Concurrent requests share one read of the metadata store, so clients cannot overload the store
//! with requests for names that do not exist.

use std::cell::RefCell;
use std::rc::Rc;

use super::{CATCH_UP_MS, MetadataCallback, MetadataError, MetadataReply};
use crate::format::STAMP;
use crate::host::ClusterNodeEnvironment;
use crate::node::ClusterNode;
use crate::rollback::stamp_in;
use crate::store::CoordinationStore;
use crate::tasks::{LocalTaskNotifier, with_timeout_ms};

/// Minimum average interval between reads of the metadata store, in milliseconds.
const INTERVAL_MS: u64 = 2;
/// Number of reads that may follow each other without that interval after a quiet period.
const BURST: u64 = 500;

/// The pending requests to bring the local copy of the metadata up to date. Each core thread and
/// each HTTP request has at most one entry.
#[derive(Default)]
pub(super) struct MetadataSyncQueue {
    waiting: RefCell<Vec<MetadataCallback>>,
    has_work: LocalTaskNotifier,
}

impl MetadataSyncQueue {
    pub(super) fn push(&self, done: MetadataCallback) {
        self.waiting.borrow_mut().push(done);
        self.has_work.notify();
    }
}

pub(crate) async fn synchronize<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let (queue, mut paid_until) = (&node.metadata.syncs, 0);
    loop {
        (queue.has_work)
            .until(|| !queue.waiting.borrow().is_empty())
            .await;
        let now = node.now();
        paid_until = paid_until.max(now) + INTERVAL_MS;
        if let early @ 1.. = paid_until.saturating_sub(now + BURST * INTERVAL_MS) {
            node.sleep(early).await;
        }
        let waiting = queue.waiting.take();
        let outcome = with_timeout_ms(node.clock(), CATCH_UP_MS, catch_up(&node))
            .await
            .unwrap_or_else(|| Err(format!("it takes longer than {CATCH_UP_MS} ms")))
            .inspect_err(|error| tracing::debug!(error, "cannot catch up with the metadata store"))
            .map(|()| MetadataReply::Found(Vec::new()))
            .map_err(MetadataError::Unavailable);
        for mut done in waiting {
            done.call(outcome.clone());
        }
    }
}

async fn catch_up<H: ClusterNodeEnvironment>(node: &ClusterNode<H>) -> Result<(), String> {
    // Fail fast while the lease cannot be renewed, because waiting for the metadata store would
    // only delay each rejection of a client's request.
    let outage = node.status.borrow().etcd_error.clone();
    outage.map_or(Ok(()), Err)?;
    // Every metadata change updates the `stamp` key. etcd's global revision is unsuitable, because
    // it also counts keys that this broker does not watch.
    let (entries, _) = node.etcd.read(STAMP).await.map_err(|it| it.to_string())?;
    let stamp = stamp_in(&entries);
    node.until(|replica| replica.revision >= stamp).await;
    let announced = node.metadata.last_announced.get();
    node.until(|_| node.metadata.applied.get() >= announced)
        .await;
    Ok(())
}
