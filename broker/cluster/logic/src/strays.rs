//! Handles *stray* shards, whose owner has no journal record in the metadata store.
//!
//! Usually the leader assigned such a shard to a broker that was just stopping, and the shard can
//! simply be freed. But if the record was deleted manually or is damaged, the journal has the
//! shard's newest blocks. The record is then recreated, so that a takeover can run.

use std::rc::Rc;

use prost::Message;
use vela_object_store::ObjectStoreError;

use crate::format::{JOURNALS, JournalRecord, SHARDS, ShardRecord, key};
use crate::host::ClusterNodeEnvironment;
use crate::join::etcd_error;
use crate::leader::commit_records;
use crate::node::{ClusterNode, record_retry_outcome};
use crate::reader::JournalBuckets;
use crate::replica::{MetadataMirror, RecordWithRevision, record};
use crate::store::{CoordinationStore, MetadataTxnCheck, MetadataTxnOp};

pub(crate) fn all(
    replica: &MetadataMirror,
) -> impl Iterator<Item = &RecordWithRevision<ShardRecord>> {
    (replica.records()).filter(|(it, _)| it.owner != 0 && !replica.journals.contains_key(&it.owner))
}

/// While this broker is the leader, frees or recovers shards whose owner has no `JournalRecord` in
/// the metadata store, so that no takeover would find them.
pub(crate) async fn collect<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let mut failure = None;
    loop {
        node.until(|it| it.leader() == Some(node.me.get()) && all(it).next().is_some())
            .await;
        let (seen, strays) = {
            let replica = node.replica.borrow();
            (replica.revision, Vec::from_iter(all(&replica).cloned()))
        };
        let outcome = collect_of_first_owner(&node, &strays).await;
        let error = outcome.as_ref().err().map(ObjectStoreError::to_string);
        record_retry_outcome(&mut failure, "look for a journal without a record", error);
        if outcome.is_err() {
            // Test the bucket with a write: if the write stalls, the broker gives up its lease, and
            // the next broker becomes the leader.
            node.journal.probe(node.now());
        }
        node.wait_after_commit(seen, &outcome).await;
    }
}

async fn collect_of_first_owner<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    strays: &[RecordWithRevision<ShardRecord>],
) -> Result<Option<u64>, ObjectStoreError> {
    let Some((first, revision)) = strays.first() else {
        return Ok(None);
    };
    let cluster = node.replica.borrow().cluster.0.clone();
    let (storage, founding) = (node.open("")?, node.open(&cluster.journal_url)?);
    let buckets = JournalBuckets::new(&cluster, &storage, &founding);
    let rebuilt = buckets.rebuild_record(&cluster, first.owner).await?;
    // Read the `JournalRecord` after the bucket, because an end marker (fence) in the write-ahead
    // journal may belong to a takeover that another leader has started since.
    let name = key(JOURNALS, first.owner);
    let (entries, _) = node.etcd.read(&name).await.map_err(etcd_error)?;
    let entry = entries.iter().find(|it| it.key == name);
    let outcome = match rebuilt {
        _ if entry.and_then(record::<JournalRecord>).is_some() => Ok(None),
        None => {
            let own = strays.iter().filter(|(it, _)| it.owner == first.owner);
            let freed = Vec::from_iter(own.map(|(it, revision)| (it.given_to(None), *revision)));
            commit_records(&node.etcd, &freed).await
        }
        Some(mut journal) => {
            tracing::error!(
                "the key {name} in the metadata store is missing or damaged, and is recreated from its journal"
            );
            journal.taken = true;
            let checks = [
                MetadataTxnCheck::Revision(name.clone(), entry.map_or(0, |it| it.revision)),
                MetadataTxnCheck::Revision(key(SHARDS, first.manifest.shard), *revision),
            ];
            let put = MetadataTxnOp::Put(name, journal.encode_to_vec().into(), None);
            node.etcd.commit(&checks, &[put]).await
        }
    };
    outcome.map_err(etcd_error)
}
