//! The leader's tasks for restore points: storing new points, and deleting the objects that no
//! retained point needs.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{join4, select};
use vela_object_store::{Bucket, BucketStatus, ObjectStoreError};

use super::journals::{JournalStoreKind, JournalTrimmer};
use super::losses::LostObjectStatus;
use super::sweep::sweep;
use super::writer::{self, RestorePointWriter};
use crate::host::ClusterNodeEnvironment;
use crate::node::{ClusterNode, record_retry_outcome};
use crate::replica::MetadataMirror;

/// Minimum and maximum interval between cleanups (sweeps) of the bucket, in milliseconds.
const SWEEP_MS_MIN: u64 = 1000;
const SWEEP_MS_MAX: u64 = 3_600_000;
/// Maximum delay before the first cleanup and before retrying a failed cleanup, in milliseconds.
const SOON_MS: u64 = 30_000;
/// Maximum delay before retrying a restore point that could not be stored, in milliseconds.
const RETRY_MS: u64 = 2000;

/// How often restore points are stored, and how long they are kept. All times are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct RestorePointSchedule {
    /// The interval between restore points while the cluster's state is changing.
    pub interval_ms: u64,
    /// How long restore points are kept, which is how far back a restore can go.
    pub retention_ms: u64,
}

impl Default for RestorePointSchedule {
    fn default() -> Self {
        Self {
            interval_ms: 10_000,
            retention_ms: 86_400_000,
        }
    }
}

impl RestorePointSchedule {
    /// Returns the milliseconds until the bucket is listed again. The delay is shorter if the last
    /// listing found a problem.
    pub(super) fn pause_ms(self, is_well: bool) -> u64 {
        let most = if is_well { SWEEP_MS_MAX } else { SOON_MS };
        (self.retention_ms / 4).clamp(SWEEP_MS_MIN, most)
    }
}

/// A node's state for storing restore points and deleting expired data.
#[derive(Default)]
pub(crate) struct RestorePointManager {
    pub(crate) schedule: Cell<RestorePointSchedule>,
    pub(super) writer: RestorePointWriter,
    pub(super) losses: LostObjectStatus,
    failures: RefCell<CleanupTaskErrors>,
}

/// The last error of each task that deletes obsolete objects from the bucket.
#[derive(Default)]
pub(super) struct CleanupTaskErrors {
    journals: Option<String>,
    sweep: Option<String>,
    pub(super) audit: Option<String>,
}

pub(super) fn report<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    change: impl FnOnce(&mut BucketStatus),
) {
    node.bucket.0.change_status(change);
}

pub(super) fn report_failures<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    change: impl FnOnce(&mut CleanupTaskErrors),
) {
    let mut all = node.points.failures.borrow_mut();
    change(&mut all);
    let first = [&all.journals, &all.sweep, &all.audit]
        .into_iter()
        .flatten()
        .next();
    report(node, |status| status.sweep_failure = first.cloned());
}

pub(super) fn failure<T>(outcome: &Result<T, ObjectStoreError>) -> Option<String> {
    outcome.as_ref().err().map(ObjectStoreError::to_string)
}

/// Stores restore points and deletes expired data whenever this broker is the leader.
pub(crate) async fn keep<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let leads = |it: &MetadataMirror| it.leader() == Some(node.me.get());
    loop {
        report(&node, |it| (it.is_passive, it.failure) = (true, None));
        report_failures(&node, |it| (it.journals, it.sweep) = (None, None));
        node.points.losses.set_of_points(&node, None);
        node.until(leads).await;
        let now = node.now();
        report(&node, |it| (it.is_passive, it.backed_up_ms) = (false, now));
        let trim = |stores| Box::pin(trim_journals(&node, stores));
        let work = join4(
            store_points(&node),
            trim(JournalStoreKind::Buckets),
            trim(JournalStoreKind::Detours),
            sweeps(&node),
        );
        select(pin!(node.until(|it| !leads(it))), pin!(work)).await;
    }
}

async fn store_points<H: ClusterNodeEnvironment>(node: &ClusterNode<H>) {
    let (interval_ms, mut error) = (node.points.schedule.get().interval_ms, None);
    loop {
        let began = node.now();
        let outcome = writer::store(node).await;
        record_retry_outcome(&mut error, "store a restore point", failure(&outcome));
        // While the metadata store is unavailable, the cluster's state only appears unchanged,
        // because brokers cannot publish their new shard manifests there.
        let is_current = outcome.is_ok() && node.etcd_error().is_none();
        report(node, |status| {
            status.failure.clone_from(&error);
            if is_current {
                status.backed_up_ms = began;
            }
        });
        let pause = match outcome {
            Ok(()) => (began + interval_ms).saturating_sub(node.now()),
            Err(_) => RETRY_MS.min(interval_ms),
        };
        node.sleep(pause).await;
    }
}

/// Repeatedly deletes the journal objects that the second-newest restore point does not need.
async fn trim_journals<H: ClusterNodeEnvironment>(node: &ClusterNode<H>, stores: JournalStoreKind) {
    let (schedule, mut journals, mut due) =
        (node.points.schedule.get(), JournalTrimmer::new(stores), 0);
    let mut error = None;
    let base = || node.points.writer.last_two().map(|[before, _]| before);
    loop {
        let Some(written) = base() else {
            node.until(|_| base().is_some()).await;
            continue;
        };
        let lists = node.now() >= due;
        let outcome = journals.trim(node, &written.point, lists).await;
        match stores {
            JournalStoreKind::Buckets => report_failures(node, |it| {
                record_retry_outcome(&mut it.journals, "trim the journals", failure(&outcome))
            }),
            // Only log the error, because an unavailable journal database has its own alert.
            JournalStoreKind::Detours => record_retry_outcome(
                &mut error,
                "delete the rows of ended journals",
                failure(&outcome),
            ),
        }
        if lists || outcome.is_err() {
            due = node.now() + schedule.pause_ms(outcome.is_ok());
        }
        let has_next = |_: &MetadataMirror| base().is_some_and(|it| it.id != written.id);
        node.until_within(due.saturating_sub(node.now()), has_next)
            .await;
    }
}

async fn sweeps<H: ClusterNodeEnvironment>(node: &ClusterNode<H>) {
    let (schedule, mut is_well) = (node.points.schedule.get(), false);
    loop {
        node.sleep(schedule.pause_ms(is_well)).await;
        if let Some(own) = node.points.writer.last_two() {
            let outcome = sweep(node, own.map(|it| it.id)).await;
            is_well = outcome == Ok(true);
            report_failures(node, |it| {
                record_retry_outcome(&mut it.sweep, "sweep the bucket", failure(&outcome))
            });
        }
    }
}
