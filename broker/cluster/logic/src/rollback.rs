//! Notices an etcd that has lost changes, as after a restore from a snapshot.
//!
//! etcd's own revision does not tell for long: it catches up when leases end or others write, and a restore can raise
//! it. So each transaction of a broker that changes a lasting key also sets the key `stamp`, after it has checked that
//! key. The *stamp* is that key's revision. Each journal object states the highest one that its writer knew.
//!
//! Only linearizable reads are judged, and only by what was known before they began. A member that lags raises no alarm.

mod failover;

use std::cell::{Cell, OnceCell};
use std::convert::Infallible;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::join;
use futures_util::{StreamExt, TryStreamExt, stream};
use vela_object_store::{Bucket, Client, Error};

use self::failover::Binding;
pub(crate) use self::failover::{anchor, connect};
use crate::BrokerId;
use crate::format::{ClusterRecord, JOURNALS, JournalObject, JournalRecord, Kind, META, STAMP};
use crate::generation::ended_key;
use crate::host::Host;
use crate::join::{etcd_error, read_key, read_record, read_starts};
use crate::journal::detour;
use crate::node::{End, Node};
use crate::reader::{self, Buckets};
use crate::replica::record;
use crate::store::{Check, CoordinationStore, Entry, Lease, Op, StoreError};
use crate::tasks::{Signal, within};

/// Journals whose last objects a start reads at once.
const JOURNALS_AT_ONCE: usize = 4;
/// Objects of one journal that it tries, if they cannot be read.
const TRIES: usize = 3;
/// How long it waits for the store of a detour, milliseconds. Brokers start without that.
const DETOUR_MS: u64 = 1000;
/// How long a broker that has to end tries to upload what it has written there, milliseconds.
const UPLOAD_MS: u64 = 60_000;

/// How long it tries to tell the other brokers, milliseconds.
const MARK_MS: u64 = 30_000;

/// What the operator is told.
pub(crate) fn too_old(evidence: &str) -> String {
    format!(
        "the metadata store is older than the bucket, as after a restore from a snapshot or the \
         promotion of a standby that lagged: {evidence}. Its records would lose acknowledged \
         messages. When all brokers have stopped, refill it with `vela restore` and --force"
    )
}

pub(crate) fn stamp_in(entries: &[Entry]) -> u64 {
    let stamp = entries.iter().rfind(|it| it.key == STAMP);
    stamp.map_or(0, |it| it.revision)
}

async fn last_object(
    store: &Client<impl Bucket>,
    id: BrokerId,
    first: u64,
) -> Result<JournalObject, Error> {
    let last = reader::list(store, id, first)
        .await?
        .into_iter()
        .rev()
        .take(TRIES);
    Ok(reader::find(store, id, last, |it| it.kind() == Kind::Data)
        .await?
        .unwrap_or_default())
}

/// The stamp in the last object or row of the journal with this record.
async fn last_stamp(buckets: &Buckets<'_, impl Bucket>, entry: &Entry) -> Result<u64, Error> {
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
    let row =
        async { last_object(&Client(bucket.0.open(&detour.url)?), id, detour.committed).await };
    let error = match within(&bucket.0, DETOUR_MS, Box::pin(row)).await {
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

/// Compares etcd with the journals. They are read first: whatever they know, etcd had before. `bucket` is any store of the
/// cluster.
///
/// # Errors
/// `Refused` if etcd is older; otherwise those of the requests.
pub(crate) async fn check_journals(
    etcd: &impl CoordinationStore,
    bucket: &Client<impl Bucket>,
) -> Result<(), Error> {
    let refuse = |evidence: String| Err(Error::Refused(too_old(&evidence)));
    let (cluster, open) = (read_record(etcd).await?, |url: &str| {
        bucket.0.open(url).map(Client)
    });
    if let Some(reason) = read_key(etcd, &ended_key(cluster.generation)).await? {
        return Err(Error::Refused(String::from_utf8_lossy(&reason).into()));
    }
    let (storage, founding) = (open("")?, open(&cluster.journal_url)?);
    let buckets = Buckets::new(&cluster, &storage, &founding);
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

/// [`check_journals`] for a broker that starts with the journal bucket `own_url`. If the cluster still names another, that
/// may be gone. A take-over that needs it says so.
pub(crate) async fn check_start(
    etcd: &impl CoordinationStore,
    bucket: &Client<impl Bucket>,
    cluster: &ClusterRecord,
    own_url: &str,
) -> Result<(), Error> {
    let url = cluster.journal_url.as_str();
    match check_journals(etcd, bucket).await {
        Err(error) if error.is_failed_request() && !url.is_empty() && url != own_url => {
            tracing::warn!(url, %error, "the metadata store is not compared with the former journalUrl");
            Ok(())
        }
        outcome => outcome,
    }
}

/// The etcd of a running broker. Once that has gone back, nothing is read from it or committed to it any more.
pub(crate) struct Guard<E> {
    etcd: E,
    /// The highest revision and the highest stamp that etcd has shown.
    revision: Cell<u64>,
    stamp: Cell<u64>,
    /// That of the cluster when the broker has registered.
    pub(crate) generation: Cell<u64>,
    binding: Binding,
    refusal: OnceCell<String>,
    has_refused: Signal,
}

impl<E: CoordinationStore> Guard<E> {
    pub(crate) fn new(etcd: E) -> Self {
        Self {
            etcd,
            revision: Cell::new(0),
            stamp: Cell::new(0),
            generation: Cell::new(0),
            binding: Binding::default(),
            refusal: OnceCell::new(),
            has_refused: Signal::default(),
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
        self.stop(too_old(evidence));
    }

    /// Stops if another broker has found that the store has lost changes.
    fn obey(&self, entries: &[Entry]) {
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

    fn verdict(&self) -> Result<(), StoreError> {
        let refusal = self.refusal.get().cloned();
        refusal.map_or(Ok(()), |text| Err(StoreError::Refused(text)))
    }
}

/// Whether a change is of a key that has no lease.
fn is_lasting(op: &Op) -> bool {
    match op {
        Op::Put(_, _, lease) => lease.is_none(),
        Op::Delete(key) => key.starts_with(META) || key.starts_with(JOURNALS),
    }
}

impl<E: CoordinationStore> CoordinationStore for Guard<E> {
    fn transaction_ops_max(&self) -> usize {
        self.etcd.transaction_ops_max()
    }

    async fn read(&self, prefix: &str) -> Result<(Vec<Entry>, u64), StoreError> {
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

    async fn commit(&self, checks: &[Check], ops: &[Op]) -> Result<Option<u64>, StoreError> {
        self.verdict()?;
        let is_current = Check::Revision(ended_key(self.generation.get()), 0);
        let checks = &[checks, &[is_current]].concat();
        if !ops.iter().any(is_lasting) {
            let outcome = self.binding.request(self.etcd.commit(checks, ops)).await?;
            return Ok(outcome.inspect(|revision| self.note(*revision, 0)));
        }
        // A new stamp in an old etcd would hide its age from everybody. A bound server refuses the commit itself.
        if self.stamp.get() > 0 && !self.binding.has_server() {
            self.read(STAMP).await?;
        }
        let ops = [ops, &[Op::Put(STAMP.into(), Bytes::new(), None)]].concat();
        let outcome = self.binding.request(self.etcd.commit(checks, &ops)).await?;
        Ok(outcome.inspect(|revision| self.note(*revision, *revision)))
    }

    async fn watch(&self, from: u64, apply: &mut dyn FnMut(Vec<Entry>)) -> StoreError {
        let term = self.binding.term();
        let mut apply = |entries: Vec<Entry>| {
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

    async fn grant(&self, seconds: u64) -> Result<Lease, StoreError> {
        self.etcd.grant(seconds).await
    }

    async fn renew(&self, lease: Lease) -> Result<bool, StoreError> {
        self.etcd.renew(lease).await
    }

    async fn revoke(&self, lease: Lease) -> Result<(), StoreError> {
        self.etcd.revoke(lease).await
    }
}

/// Ends the node when etcd has gone back. It also looks once in each lease, since a watch behind a proxy may not break.
pub(crate) async fn watch<H: Host>(node: Rc<Node<H>>) {
    node.spawn(async |node| {
        loop {
            node.sleep(node.config.lease_ms).await;
            // The lease's task reports that etcd is away.
            drop(node.etcd.guard().read(STAMP).await);
        }
    });
    node.spawn(failover::follow);
    let guard = node.etcd.guard();
    let refusal = || guard.refusal.get().cloned();
    guard.has_refused.until(|| refusal().is_some()).await;
    let tell_others = within(node.clock(), MARK_MS, failover::stop_all(&node));
    // A database that has lost metadata may have lost rows too, whose blocks are then only in memory.
    let upload = within(node.clock(), UPLOAD_MS, detour::until_ended(&node));
    if join(upload, tell_others).await.0.is_none() {
        tracing::error!(
            "the journal still needs its rows, since the bucket has not taken their blocks"
        );
    }
    node.end(End::Fenced(refusal().unwrap_or_default()));
}
