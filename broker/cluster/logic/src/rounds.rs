//! Upload rounds. Each round uploads the committed log blocks of the broker's write-ahead journal
//! as per-shard log segments, which makes the start of the journal obsolete. It then publishes the
//! shards' manifests to the metadata store.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::join_all;
use prost::Message;

use crate::format::{JOURNALS, JournalRecord, ShardStorageManifest, key};
use crate::host::ClusterNodeEnvironment;
use crate::journal::PROBE_MS;
use crate::node::{ClusterNode, RETRY_MS, record_retry_outcome};
use crate::shard;
use crate::store::{CoordinationStore, MetadataTxnCheck, MetadataTxnOp};
use crate::tasks::with_timeout_ms;

/// Number of objects in the broker's write-ahead journal at which their log blocks are uploaded as
/// log segments regardless of size, because a takeover must read all these objects. That upload
/// costs one bucket request per busy shard, so this limit is above the number of objects that the
/// default write interval produces between two uploads.
///
/// Rows in a low-latency store are not counted. Nor are the objects of a journal without a write
/// interval while it holds log blocks, because the age of those blocks triggers the upload.
const OBJECTS_MAX: u64 = 2048;
/// Maximum rate in bytes per second at which a broker adds to etcd's history by publishing its
/// shard manifests after each upload of log segments. Above this rate, it publishes only after some
/// uploads.
const RECORD_RATE: u64 = 8000;
/// Minimum number of times per upload interval (`round_ms`) that a broker may publish its shard
/// manifests in the metadata store, regardless of the rate limit `RECORD_RATE`. A takeover must
/// read everything that the broker has written to its write-ahead journal since the last
/// publication.
const RECORDS_MIN: u64 = 6;

/// The result of a successful upload of the shards' log blocks as log segments. See
/// [`JournalRecord`] for the fields.
#[derive(Clone, Default)]
struct SegmentUploadResult {
    number: u64,
    first: u64,
    committed: u64,
    manifests: Vec<ShardStorageManifest>,
}

#[derive(Default)]
pub(crate) struct SegmentUploadState {
    /// The number of the last started upload round (upload of journaled blocks as log segments).
    begun: Cell<u64>,
    /// The deadline by which the next upload of log segments (upload round) was requested to start.
    asked_ms: Cell<Option<u64>>,
    /// The number of the last upload of log segments (upload round) that some task is waiting for.
    awaited: Cell<u64>,
    last: RefCell<SegmentUploadResult>,
    /// The number of the last upload of log segments whose shard manifests are visible in the local
    /// copy of the cluster metadata, and their revision.
    published: Cell<(u64, u64)>,
}

/// Requests an upload round, which stores journaled blocks as log segments, within `within_ms`
/// milliseconds, even if there is nothing to upload.
pub(crate) fn request_upload_round<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    within_ms: u64,
) {
    let due = node.now().saturating_add(within_ms);
    (node.journal.rounds.asked_ms).update(|asked| Some(asked.map_or(due, |it| it.min(due))));
    node.journal.progress.notify();
}

/// Requests an upload of the journaled blocks as log segments, waits until its result is visible in
/// the local copy of the cluster metadata, and returns the revision of that result. Afterwards, no
/// takeover needs any journal object that was committed before this call.
pub(crate) async fn wait_for_published_round<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    within_ms: u64,
) -> u64 {
    let (rounds, progress) = (&node.journal.rounds, &node.journal.progress);
    let before = rounds.begun.get();
    rounds.awaited.set(before + 1);
    request_upload_round(node, within_ms);
    progress.until(|| rounds.published.get().0 > before).await;
    rounds.published.get().1
}

/// Waits until the write-ahead journal's log blocks are large or old enough to be uploaded as log
/// segments, or a requested upload is due.
async fn until_due<H: ClusterNodeEnvironment>(node: &ClusterNode<H>) {
    let (journal, config) = (&node.journal, &node.config);
    let is_large = || {
        let counts = config.beat_ms > 0 || journal.held_since_ms().is_none();
        journal.needs_upload_round(config)
            || (counts && journal.cut().number - journal.first() >= OBJECTS_MAX)
    };
    let due = || {
        let by_age = journal.held_since_ms().map(|it| it + config.round_ms);
        by_age
            .into_iter()
            .chain(journal.rounds.asked_ms.get())
            .min()
    };
    while !is_large() {
        let known = due();
        let change = journal.progress.until(|| is_large() || due() != known);
        match known.map(|due| due.saturating_sub(node.now())) {
            None => change.await,
            Some(0) => return,
            Some(wait) => drop(with_timeout_ms(node.clock(), wait, change).await),
        }
    }
}

/// Runs the task that uploads the committed log blocks of all shards as log segments whenever an
/// upload is due.
pub(crate) async fn upload<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let (journal, rounds, config) = (&node.journal, &node.journal.rounds, &node.config);
    // Start with an immediate upload. It records in the metadata store that the write-ahead journal
    // has objects, so that losing all of them is detected.
    rounds.asked_ms.set(Some(0));
    loop {
        until_due(&node).await;
        rounds.asked_ms.set(None);
        rounds.begun.update(|it| it + 1);
        let (cut, began_ms) = (journal.cut(), node.now());
        let shards: Vec<_> = node.shards.borrow().values().cloned().collect();
        let mut uploads = pin!(join_all(shards.iter().map(|it| shard::upload(&node, it))));
        let outcomes = loop {
            match with_timeout_ms(node.clock(), PROBE_MS, &mut uploads).await {
                Some(outcomes) => break outcomes,
                // No log blocks are written while memory is full, so test the bucket instead.
                None if journal.bytes_in_memory() >= config.held_bytes => journal.probe(node.now()),
                None => {}
            }
        };
        let error = outcomes
            .into_iter()
            .find_map(Result::err)
            .map(|error| error.to_string());
        record_retry_outcome(
            &mut node.status.borrow_mut().upload_error,
            "upload segments",
            error.clone(),
        );
        if error.is_some() {
            node.sleep(RETRY_MS).await;
            journal.note_failed_round(began_ms, node.now());
            rounds.asked_ms.set(Some(began_ms));
            continue;
        }
        // Also write the manifests of unchanged shards, because their last manifest may be in the
        // part of the journal that is being released.
        let all: Vec<_> = node.shards.borrow().keys().copied().collect();
        journal.commit_manifests(all).await;
        journal.release_rows(cut).await;
        let (committed, manifests) =
            journal.committed_manifests(|shard| node.shards.borrow().contains_key(&shard));
        rounds.last.replace(SegmentUploadResult {
            number: rounds.begun.get(),
            first: cut.number,
            committed,
            manifests,
        });
        journal.release_before(cut, began_ms);
        node.host.holds(journal.bytes_in_memory());
        journal.report_journal_full(&node);
        node.status.borrow_mut().rounds += 1;
    }
}

/// After each upload of log segments, publishes the shard manifests in the broker's `JournalRecord`
/// in the metadata store. The update is rejected once a takeover has begun, so the part of the
/// write-ahead journal that the takeover reads is not deleted. While the metadata store is
/// unavailable, the only effect is that the journal grows.
pub(crate) async fn publish<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let (me, rounds, progress) = (node.me.get(), &node.journal.rounds, &node.journal.progress);
    let stored = || node.replica.borrow().journals.get(&me).cloned();
    loop {
        let is_behind = || rounds.published.get().0 < rounds.last.borrow().number;
        progress.until(is_behind).await;
        let is_open = !node.lease.has_closed.get();
        let Some((record, revision)) = stored().filter(|(it, _)| is_open && !it.taken) else {
            return;
        };
        let (seen, round) = (node.replica.borrow().revision, rounds.last.borrow().clone());
        let record = JournalRecord {
            first: round.first,
            committed: round.committed,
            manifests: round.manifests,
            ..record
        };
        let check = MetadataTxnCheck::Revision(key(JOURNALS, me), revision);
        let put = MetadataTxnOp::Put(key(JOURNALS, me), record.encode_to_vec().into(), None);
        let outcome = node.etcd.commit(&[check], &[put]).await;
        node.wait_after_commit(seen, &outcome).await;
        if let Some((_, revision)) = stored().filter(|(it, _)| it.committed >= round.committed) {
            rounds.published.set((round.number, revision));
            progress.notify();
            pace(&node, record.encoded_len() as u64).await;
        }
    }
}

/// Rate-limits the publication of shard manifests in the metadata store: sleeps in proportion to
/// the `bytes` last published, unless a task is waiting for the next upload of log segments.
async fn pace<H: ClusterNodeEnvironment>(node: &ClusterNode<H>, bytes: u64) {
    let (rounds, progress) = (&node.journal.rounds, &node.journal.progress);
    let pause_ms = (1000 * bytes / RECORD_RATE).min(node.config.round_ms / RECORDS_MIN);
    let is_awaited = || rounds.awaited.get() > rounds.published.get().0;
    with_timeout_ms(node.clock(), pause_ms, progress.until(is_awaited)).await;
}
