//! Detects a metadata store that has lost changes, for example after etcd was restored from a
//! snapshot.
//!
//! etcd's global revision reveals a rollback only briefly: it catches up as leases expire or other
//! clients write, and a restore can raise it. So whenever a broker's transaction changes a key
//! without a lease, the broker checks and then rewrites the key `stamp`. The *stamp* is the
//! revision of that key. Each journal object records the highest stamp that its writer has seen.
//!
//! Only linearizable reads are checked, and only against values known before the read began. A
//! lagging etcd member therefore causes no false alarm.

mod failover;

use std::cell::{Cell, OnceCell};
use std::convert::Infallible;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::join;
use futures_util::{StreamExt, TryStreamExt, stream};
use vela_object_store::{Bucket, BucketClient, ObjectStoreError};

use self::failover::MetadataFailoverTracker;
pub(crate) use self::failover::{anchor, connect};
use crate::BrokerId;
use crate::format::{
    ClusterRecord, JOURNALS, JournalObject, JournalObjectKind, JournalRecord, META, STAMP,
};
use crate::generation::ended_key;
use crate::host::ClusterNodeEnvironment;
use crate::join::{etcd_error, read_key, read_record, read_starts};
use crate::journal::detour;
use crate::node::{ClusterNode, ClusterNodeExitReason};
use crate::reader::{self, JournalBuckets};
use crate::replica::record;
use crate::store::{
    CoordinationStore, CoordinationStoreError, KeyValueEntry, LeaseId, MetadataTxnCheck,
    MetadataTxnOp,
};
use crate::tasks::{LocalTaskNotifier, with_timeout_ms};

/// Number of journals whose last objects a starting broker reads concurrently.
const JOURNALS_AT_ONCE: usize = 4;
/// Number of trailing objects per journal to try if the last object is unreadable.
const TRIES: usize = 3;
/// How long the startup check for a metadata store rollback waits for a low-latency journal store
/// (such as PostgreSQL), in milliseconds. Brokers must be able to start without that store.
const DETOUR_MS: u64 = 1000;
/// How long a broker that must stop tries to upload to the bucket the log blocks that it has
/// written to the journal's fast store, in milliseconds.
const UPLOAD_MS: u64 = 60_000;

/// How long a broker tries to notify the other brokers that the metadata store was rolled back, in
/// milliseconds.
const MARK_MS: u64 = 30_000;

/// The failure of a check for a rollback.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RollbackCheckError {
    /// The metadata store has lost changes. The message gives the evidence and the remedy.
    #[error("{0}")]
    RolledBack(String),
    /// The check has no result. Even a refusal, such as a rejected login, may be temporary.
    #[error(transparent)]
    Undecided(#[from] ObjectStoreError),
}

impl From<RollbackCheckError> for ObjectStoreError {
    fn from(error: RollbackCheckError) -> Self {
        match error {
            RollbackCheckError::RolledBack(message) => Self::Refused(message),
            RollbackCheckError::Undecided(error) => error,
        }
    }
}

/// Returns the operator-facing error message for a metadata store that was rolled back.
pub(crate) fn stale_store_message(evidence: &str) -> String {
    format!(
        "the metadata store is older than the bucket, as after a restore from a snapshot or the \
         promotion of a standby that lagged: {evidence}. Its records would lose acknowledged \
         messages. When all brokers have stopped, refill it with `vela restore` and --force"
    )
}

pub(crate) fn stamp_in(entries: &[KeyValueEntry]) -> u64 {
    let stamp = entries.iter().rfind(|it| it.key == STAMP);
    stamp.map_or(0, |it| it.revision)
}

async fn last_object(
    store: &BucketClient<impl Bucket>,
    id: BrokerId,
    first: u64,
) -> Result<JournalObject, ObjectStoreError> {
    let last = reader::list(store, id, first)
        .await?
        .into_iter()
        .rev()
        .take(TRIES);
    Ok(
        reader::find(store, id, last, |it| it.kind() == JournalObjectKind::Data)
            .await?
            .unwrap_or_default(),
    )
}

/// Returns the revision of the rollback-detection key `stamp` that a broker last wrote to its
/// write-ahead journal. `entry` holds that broker's `JournalRecord`.
async fn last_stamp(
    buckets: &JournalBuckets<'_, impl Bucket>,
    entry: &KeyValueEntry,
) -> Result<u64, ObjectStoreError> {
    let id = entry.key.strip_prefix(JOURNALS);
    let id = id.and_then(|it| it.parse().ok());
    let Some((id, record)) = id.zip(record::<JournalRecord>(entry).filter(|it| !it.restored))
    else {
        return Ok(0);
    };
    let bucket = buckets.of(record.in_storage);
    let object = last_object(bucket, id, record.first).await?;
    let Some(detour) = object.detour.filter(|it| it.is_open) else {
        return Ok(object.stamp);
    };
    let row = async {
        last_object(
            &BucketClient(bucket.0.open(&detour.url)?),
            id,
            detour.committed,
        )
        .await
    };
    let error = match with_timeout_ms(&bucket.0, DETOUR_MS, Box::pin(row)).await {
        Some(Ok(row)) => return Ok(object.stamp.max(row.stamp)),
        Some(Err(error)) => error.to_string(),
        None => "it does not answer".into(),
    };
    tracing::warn!(
        error,
        "the metadata store is not compared with the last second of journal {id}, which is in {}",
        detour.url
    );
    Ok(object.stamp)
}

/// Checks that the metadata store is not older than the journals. The journals are read first,
/// because the store had every revision before any journal recorded it. `bucket` can be any store
/// of the cluster.
///
/// # Errors
/// Returns `RolledBack` if the metadata store is older, or the error of a failed request.
pub(crate) async fn check_journals(
    etcd: &impl CoordinationStore,
    bucket: &BucketClient<impl Bucket>,
) -> Result<(), RollbackCheckError> {
    let refuse = |evidence: String| {
        Err(RollbackCheckError::RolledBack(stale_store_message(
            &evidence,
        )))
    };
    let (cluster, open) = (read_record(etcd).await?, |url: &str| {
        bucket.0.open(url).map(BucketClient)
    });
    if let Some(reason) = read_key(etcd, &ended_key(cluster.generation)).await? {
        // A broker that finds a rollback stores its message in the key. A restore stores no value.
        let message = String::from_utf8_lossy(&reason).into_owned();
        return match message.is_empty() {
            true => refuse("a restore has ended its generation".into()),
            false => Err(RollbackCheckError::RolledBack(message)),
        };
    }
    let (storage, founding) = (open("")?, open(&cluster.journal_url)?);
    let buckets = JournalBuckets::new(&cluster, &storage, &founding);
    let later = buckets.after(read_starts(etcd).await?).await?;
    if let Some((last, _)) = later.last_key_value()
        && *last > read_starts(etcd).await?
    {
        return refuse(format!("it does not know journal {last}"));
    }
    let (journals, _) = etcd.read(JOURNALS).await.map_err(etcd_error)?;
    let stamps = stream::iter(&journals).map(|it| last_stamp(&buckets, it));
    let stamps: Vec<_> = stamps.buffered(JOURNALS_AT_ONCE).try_collect().await?;
    let stated = stamps.into_iter().max().unwrap_or(0);
    if stated > 0 && stamp_in(&etcd.read(STAMP).await.map_err(etcd_error)?.0) < stated {
        return refuse(format!(
            "it lacks the change of revision {stated}, which a journal names"
        ));
    }
    Ok(())
}

/// Runs [`check_journals`] for a broker that starts with the journal bucket `own_url`. If the
/// cluster still names a different bucket, failing to reach that bucket is tolerated. A takeover
/// that needs the bucket reports the error.
pub(crate) async fn check_start(
    etcd: &impl CoordinationStore,
    bucket: &BucketClient<impl Bucket>,
    cluster: &ClusterRecord,
    own_url: &str,
) -> Result<(), RollbackCheckError> {
    let url = cluster.journal_url.as_str();
    match check_journals(etcd, bucket).await {
        Err(RollbackCheckError::Undecided(error))
            if error.is_failed_request() && !url.is_empty() && url != own_url =>
        {
            tracing::warn!(url, %error, "the metadata store is not compared with the former journalUrl");
            Ok(())
        }
        outcome => outcome,
    }
}

/// Wraps the metadata store of a running broker. After a rollback is detected, all further reads
/// and commits are rejected.
pub(crate) struct RollbackDetectingMetadataStore<E> {
    etcd: E,
    /// The highest global revision, and the highest revision of the rollback-detection key `stamp`,
    /// that the metadata store has returned.
    revision: Cell<u64>,
    stamp: Cell<u64>,
    /// The cluster's restore generation (a counter of in-place restores) at the time when the
    /// broker registered.
    pub(crate) generation: Cell<u64>,
    binding: MetadataFailoverTracker,
    refusal: OnceCell<String>,
    has_refused: LocalTaskNotifier,
}

impl<E: CoordinationStore> RollbackDetectingMetadataStore<E> {
    pub(crate) fn new(etcd: E) -> Self {
        Self {
            etcd,
            revision: Cell::new(0),
            stamp: Cell::new(0),
            generation: Cell::new(0),
            binding: MetadataFailoverTracker::default(),
            refusal: OnceCell::new(),
            has_refused: LocalTaskNotifier::default(),
        }
    }

    pub(crate) fn stamp(&self) -> u64 {
        self.stamp.get()
    }

    fn note(&self, revision: u64, stamp: u64) {
        self.revision.update(|it| it.max(revision));
        self.stamp.update(|it| it.max(stamp));
    }

    pub(crate) fn refuse(&self, evidence: &str) {
        self.stop(stale_store_message(evidence));
    }

    /// Stops using the metadata store if `entries` show that another broker has detected lost
    /// changes.
    fn obey(&self, entries: &[KeyValueEntry]) {
        let key = ended_key(self.generation.get());
        let reason = entries
            .iter()
            .find(|it| it.key == key)
            .and_then(|it| it.value.as_ref());
        if let Some(reason) = reason.filter(|it| !it.is_empty()) {
            self.stop(String::from_utf8_lossy(reason).into());
        }
    }

    pub(crate) fn term(&self) -> u64 {
        self.binding.term()
    }

    fn stop(&self, reason: String) {
        self.refusal.get_or_init(|| reason);
        self.has_refused.notify();
    }

    pub(crate) fn has_gone_back(&self) -> bool {
        self.refusal.get().is_some()
    }

    fn verdict(&self) -> Result<(), CoordinationStoreError> {
        let refusal = self.refusal.get().cloned();
        refusal.map_or(Ok(()), |text| Err(CoordinationStoreError::Refused(text)))
    }
}

/// Returns whether `op` changes a persistent key, that is, a key without a lease.
fn is_lasting(op: &MetadataTxnOp) -> bool {
    match op {
        MetadataTxnOp::Put(_, _, lease) => lease.is_none(),
        MetadataTxnOp::Delete(key) => key.starts_with(META) || key.starts_with(JOURNALS),
    }
}

impl<E: CoordinationStore> CoordinationStore for RollbackDetectingMetadataStore<E> {
    fn transaction_ops_max(&self) -> usize {
        self.etcd.transaction_ops_max()
    }

    async fn read(
        &self,
        prefix: &str,
    ) -> Result<(Vec<KeyValueEntry>, u64), CoordinationStoreError> {
        let (known, stamp) = (self.revision.get(), self.stamp.get());
        let (entries, revision) = self.binding.request(self.etcd.read(prefix)).await?;
        self.obey(&entries);
        let found = stamp_in(&entries);
        if revision < known {
            self.refuse(&format!(
                "its revision has fallen from {known} to {revision}"
            ));
        } else if STAMP.starts_with(prefix) && found < stamp {
            self.refuse(&format!("it has lost the change of revision {stamp}"));
        }
        self.verdict()?;
        self.note(revision, found);
        Ok((entries, revision))
    }

    async fn commit(
        &self,
        checks: &[MetadataTxnCheck],
        ops: &[MetadataTxnOp],
    ) -> Result<Option<u64>, CoordinationStoreError> {
        self.verdict()?;
        let is_current = MetadataTxnCheck::Revision(ended_key(self.generation.get()), 0);
        let checks = &[checks, &[is_current]].concat();
        if !ops.iter().any(is_lasting) {
            let outcome = self.binding.request(self.etcd.commit(checks, ops)).await?;
            return Ok(outcome.inspect(|revision| self.note(*revision, 0)));
        }
        // Check the revision of the rollback-detection key `stamp` first, because rewriting the key
        // in a rolled-back etcd would hide the rollback from all brokers. A verified PostgreSQL
        // server rejects the commit itself.
        if self.stamp.get() > 0 && !self.binding.has_server() {
            self.read(STAMP).await?;
        }
        let ops = [ops, &[MetadataTxnOp::Put(STAMP.into(), Bytes::new(), None)]].concat();
        let outcome = self.binding.request(self.etcd.commit(checks, &ops)).await?;
        Ok(outcome.inspect(|revision| self.note(*revision, *revision)))
    }

    async fn watch(
        &self,
        from: u64,
        apply: &mut dyn FnMut(Vec<KeyValueEntry>),
    ) -> CoordinationStoreError {
        let term = self.binding.term();
        let mut apply = |entries: Vec<KeyValueEntry>| {
            if self.binding.term() != term {
                return;
            }
            self.obey(&entries);
            let revision = entries.last().map_or(0, |it| it.revision);
            self.note(revision, stamp_in(&entries));
            if !self.has_gone_back() {
                apply(entries);
            }
        };
        let watch = async { Err::<Infallible, _>(self.etcd.watch(from, &mut apply).await) };
        let Err(error) = self.binding.request(watch).await;
        error
    }

    async fn grant(&self, seconds: u64) -> Result<LeaseId, CoordinationStoreError> {
        self.etcd.grant(seconds).await
    }

    async fn renew(&self, lease: LeaseId) -> Result<bool, CoordinationStoreError> {
        self.etcd.renew(lease).await
    }

    async fn revoke(&self, lease: LeaseId) -> Result<(), CoordinationStoreError> {
        self.etcd.revoke(lease).await
    }
}

/// Stops the node when the metadata store has been rolled back. Also polls once per lease period,
/// because a watch behind a proxy may not break.
pub(crate) async fn watch<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    node.spawn(async |node| {
        loop {
            node.sleep(node.config.lease_ms).await;
            // Ignore errors, because the lease renewal task reports an unavailable metadata store.
            drop(node.etcd.guard().read(STAMP).await);
        }
    });
    node.spawn(failover::follow);
    let guard = node.etcd.guard();
    let refusal = || guard.refusal.get().cloned();
    guard.has_refused.until(|| refusal().is_some()).await;
    let tell_others = with_timeout_ms(node.clock(), MARK_MS, failover::stop_all(&node));
    // A database that has lost metadata may have lost rows of the write-ahead journal too. Their
    // log blocks then exist only in memory, so upload them before stopping.
    let upload = with_timeout_ms(node.clock(), UPLOAD_MS, detour::until_ended(&node));
    if join(upload, tell_others).await.0.is_none() {
        tracing::error!(
            "the journal still needs its rows, since the bucket has not taken their blocks"
        );
    }
    node.end(ClusterNodeExitReason::Fenced(refusal().unwrap_or_default()));
}
