//! Rounds, which make the beginning of the journal needless, and deleting it.

use std::pin::pin;
use std::rc::Rc;

use futures_util::future::join_all;
use prost::Message;
use vela_base::invariant::invariant;
use vela_objects::Bucket;

use crate::etcd::{Check, Etcd, Op};
use crate::format::{JOURNALS, JournalRecord, journal_name, key};
use crate::journal::PROBE_MS;
use crate::node::{Host, Node, RETRY_MS, note};
use crate::shard;
use crate::tasks::within;

/// Objects at which a round begins, however little they hold: a take-over reads them all.
const OBJECTS_MAX: u64 = 256;
/// Objects that one request deletes.
const DELETIONS_MAX: u64 = 1000;

/// Uploads the committed blocks of all shards as segments, whenever the journal is large or old enough.
pub(crate) async fn upload<H: Host>(node: Rc<Node<H>>) {
    let (journal, config) = (&node.journal, &node.config);
    let is_large = || {
        let cut = journal.cut();
        let is_full = cut.bytes > 0 && journal.held() >= config.held_bytes;
        is_full || cut.bytes >= config.held_bytes / 2 || cut.number - journal.first() >= OBJECTS_MAX
    };
    loop {
        (journal
            .progress
            .until(|| is_large() || journal.held_since_ms().is_some()))
        .await;
        let due = journal
            .held_since_ms()
            .map_or(0, |since| since + config.round_ms);
        within(
            node.clock(),
            due.saturating_sub(node.now()),
            journal.progress.until(is_large),
        )
        .await;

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
            continue;
        }
        // Also those that have not changed: their last manifest may be before the cut.
        let all: Vec<_> = node.shards.borrow().keys().copied().collect();
        journal.commit_manifests(all).await;
        journal.let_go(cut, began_ms);
        node.host.holds(journal.held());
        node.status.borrow_mut().rounds += 1;
    }
}

/// Deletes the needless objects of the journal, once etcd says that a take-over begins after them. That cannot be said
/// after one has begun, so it never finds a gap. While etcd is away the journal grows, and nothing else happens.
pub(crate) async fn trim<H: Host>(node: Rc<Node<H>>) {
    let (me, mut deleted) = (node.me.get(), 0);
    loop {
        node.journal
            .progress
            .until(|| node.journal.first() > deleted)
            .await;
        let (seen, stored) = {
            let replica = node.replica.borrow();
            (replica.revision, replica.journals.get(&me).cloned())
        };
        let Some((record, revision)) = stored.filter(|(record, _)| !record.taken) else {
            return;
        };
        if record.first <= deleted {
            let record = JournalRecord {
                first: node.journal.first(),
                ..record
            };
            let put = Op::Put(key(JOURNALS, me), record.encode_to_vec().into(), None);
            let outcome = node
                .etcd
                .commit(&[Check::Revision(key(JOURNALS, me), revision)], &[put])
                .await;
            node.settle(seen, &outcome).await;
            continue;
        }
        let end = record.first.min(deleted + DELETIONS_MAX);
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
            tracing::warn!(%error, "{} objects of the journal stay until the broker ends", names.len());
        }
        deleted = end;
    }
}
