//! Rounds, which make the beginning of the journal needless, and tell etcd of the shards' manifests.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::join_all;
use prost::Message;
use vela_base::invariant::invariant;
use vela_object_store::Bucket;

use crate::format::{JOURNALS, JournalRecord, Manifest, journal_name, key};
use crate::host::Host;
use crate::journal::PROBE_MS;
use crate::node::{Node, RETRY_MS, note};
use crate::replica::Replica;
use crate::shard;
use crate::store::{Check, CoordinationStore, Op};
use crate::tasks::within;

/// Objects at which a round begins, however little they hold: a take-over reads them all. Each round costs a request for
/// each busy shard, so this is more than the default beat writes in the time of a round. Rows do not count, nor do the
/// objects of a journal without a beat while it has blocks, whose age brings the round.
const OBJECTS_MAX: u64 = 2048;
/// Bytes a second that a broker's rounds add to etcd's history. Beyond that, etcd gets only every few rounds.
const RECORD_RATE: u64 = 8000;
/// It still gets so many in the longest time between two rounds, since a take-over reads all that came after the last.
const RECORDS_MIN: u64 = 6;
/// Objects that one request deletes.
const DELETIONS_MAX: u64 = 1000;

/// A round that has ended well. See [`JournalRecord`].
#[derive(Clone, Default)]
struct Round {
    number: u64,
    first: u64,
    committed: u64,
    manifests: Vec<Manifest>,
    keeps_files: bool,
}

#[derive(Default)]
pub(crate) struct Rounds {
    /// The number of the last round that has begun.
    begun: Cell<u64>,
    /// The next one was asked to begin by this time.
    asked_ms: Cell<Option<u64>>,
    /// The number of the last round that somebody waits for.
    awaited: Cell<u64>,
    last: RefCell<Round>,
    /// The number of the last round that the replica has, and its revision.
    published: Cell<(u64, u64)>,
}

/// Has a round begin within this time, even if there is nothing to upload.
pub(crate) fn ask<H: Host>(node: &Node<H>, within_ms: u64) {
    let due = node.now().saturating_add(within_ms);
    (node.journal.rounds.asked_ms).update(|asked| Some(asked.map_or(due, |it| it.min(due))));
    node.journal.progress.notify();
}

/// The same, and returns when the replica has the round, with its revision. No take-over needs an object any more that
/// was committed before the call.
pub(crate) async fn published<H: Host>(node: &Node<H>, within_ms: u64) -> u64 {
    let (rounds, progress) = (&node.journal.rounds, &node.journal.progress);
    let before = rounds.begun.get();
    rounds.awaited.set(before + 1);
    ask(node, within_ms);
    progress.until(|| rounds.published.get().0 > before).await;
    rounds.published.get().1
}

/// Returns when the journal is large or old enough for a round, or one was asked for.
async fn until_due<H: Host>(node: &Node<H>) {
    let (journal, config) = (&node.journal, &node.config);
    let is_large = || {
        let counts = config.beat_ms > 0 || journal.held_since_ms().is_none();
        journal.is_large(config)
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
            Some(wait) => drop(within(node.clock(), wait, change).await),
        }
    }
}

/// Uploads the committed blocks of all shards as segments, whenever that is due.
pub(crate) async fn upload<H: Host>(node: Rc<Node<H>>) {
    let (journal, rounds, config) = (&node.journal, &node.journal.rounds, &node.config);
    // From the first round on etcd knows that the journal has objects, so the loss of all of them is noticed.
    rounds.asked_ms.set(Some(0));
    loop {
        until_due(&node).await;
        rounds.asked_ms.set(None);
        rounds.begun.update(|it| it + 1);
        let keeps_files = node.replica.borrow().has_points();
        let (cut, began_ms) = (journal.cut(), node.now());
        let shards: Vec<_> = node.shards.borrow().values().cloned().collect();
        let mut uploads = pin!(join_all(shards.iter().map(|it| shard::upload(&node, it))));
        let outcomes = loop {
            match within(node.clock(), PROBE_MS, &mut uploads).await {
                Some(outcomes) => break outcomes,
                // A full journal writes nothing, so it would not notice that the bucket has gone.
                None if journal.held() >= config.held_bytes => journal.probe(node.now()),
                None => {}
            }
        };
        let error = outcomes
            .into_iter()
            .find_map(Result::err)
            .map(|error| error.to_string());
        note(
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
        // Also those that have not changed: their last manifest may be before the cut.
        let all: Vec<_> = node.shards.borrow().keys().copied().collect();
        journal.commit_manifests(all).await;
        journal.release_rows(cut).await;
        let (committed, manifests) =
            journal.committed_manifests(|shard| node.shards.borrow().contains_key(&shard));
        rounds.last.replace(Round {
            number: rounds.begun.get(),
            first: cut.number,
            committed,
            manifests,
            keeps_files,
        });
        journal.let_go(cut, began_ms);
        node.host.holds(journal.held());
        journal.report_room(&node);
        node.status.borrow_mut().rounds += 1;
    }
}

/// Writes the last round into the journal's record. That fails once a take-over has begun, so the objects that it reads
/// stay. While etcd is away the journal grows, and nothing else happens.
pub(crate) async fn publish<H: Host>(node: Rc<Node<H>>) {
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
            keeps_files: round.keeps_files,
            ..record
        };
        let check = Check::Revision(key(JOURNALS, me), revision);
        let put = Op::Put(key(JOURNALS, me), record.encode_to_vec().into(), None);
        let outcome = node.etcd.commit(&[check], &[put]).await;
        node.settle(seen, &outcome).await;
        if let Some((_, revision)) = stored().filter(|(it, _)| it.committed >= round.committed) {
            rounds.published.set((round.number, revision));
            progress.notify();
            pace(&node, record.encoded_len() as u64).await;
        }
    }
}

/// Pauses after a record of this size, unless somebody waits for the next.
async fn pace<H: Host>(node: &Node<H>, bytes: u64) {
    let (rounds, progress) = (&node.journal.rounds, &node.journal.progress);
    let pause_ms = (1000 * bytes / RECORD_RATE).min(node.config.round_ms / RECORDS_MIN);
    let is_awaited = || rounds.awaited.get() > rounds.published.get().0;
    within(node.clock(), pause_ms, progress.until(is_awaited)).await;
}

/// In format 1, deletes the objects of the journal that etcd says are needless. In format 2 the leader does that.
pub(crate) async fn trim<H: Host>(node: Rc<Node<H>>) {
    let (me, mut deleted) = (node.me.get(), 0);
    let recorded = |replica: &Replica| replica.journals.get(&me).map_or(0, |(it, _)| it.first);
    loop {
        node.until(|replica| recorded(replica) > deleted).await;
        if node.replica.borrow().has_points() {
            return;
        }
        let end = recorded(&node.replica.borrow()).min(deleted + DELETIONS_MAX);
        let first = node.journal.first();
        if !invariant!(
            end <= first,
            "the journal is deleted up to {end}, and needed from {first}"
        ) {
            return;
        }
        let names: Vec<_> = (deleted..end)
            .map(|number| journal_name(me, number))
            .collect();
        // What stays is deleted with the rest when the broker has ended.
        if let Err(error) = node
            .bucket
            .retry(async || node.bucket.0.delete(&names).await)
            .await
        {
            tracing::warn!(%error, "{} objects of the journal stay until the broker stops", names.len());
        }
        deleted = end;
    }
}
