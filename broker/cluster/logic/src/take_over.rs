//! Takeover from a broker whose lease has expired: ends its write-ahead journal with a marker
//! (fence) that blocks further writes, uploads the log blocks that exist only in the journal, and
//! frees its shards.
//!
//! Any number of brokers may run a takeover concurrently, and the old owner may still be running.
//! All find the same end of the journal, and compare-and-set selects one result. No journal object
//! is deleted before the journal's record in the metadata store.
//!
//! A journal that has a gap, or is newer than the metadata store, is neither fenced nor deleted.
//! Its shards stay unavailable.

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use prost::Message;
use vela_base::invariant;
use vela_object_store::ObjectStoreError;

use crate::BrokerId;
use crate::files::BucketFileService;
use crate::format::{
    BROKERS, JOURNALS, JournalObject, JournalObjectKind, JournalRecord, SHARDS, ShardRecord, key,
};
use crate::host::ClusterNodeEnvironment;
use crate::leader::commit_records;
use crate::lease::RECOVERY_MS;
use crate::node::ClusterNode;
use crate::reader::{JournalReader, LostJournalRange, ShardDataInJournal, get};
use crate::replica::{MetadataMirror, RecordWithRevision, record};
use crate::rollback::stale_store_message;
use crate::store::{CoordinationStore, CoordinationStoreError, MetadataTxnCheck, MetadataTxnOp};

/// Delay before retrying a failed takeover, in milliseconds.
const RETRY_MS: u64 = 500;
/// Retry delay in milliseconds after a failure that only an operator can fix. The wait ends early
/// if the lost object reappears or a repair discards it.
const BLOCKED_MS: u64 = 30_000;
/// Interval for checking whether a lost journal object has reappeared, in milliseconds.
const LOOK_MS: u64 = 1000;

/// All shard records in the metadata store, keyed by shard number.
type ShardOwnershipRecords = BTreeMap<u32, RecordWithRevision<ShardRecord>>;

#[derive(Debug, thiserror::Error)]
enum BrokerTakeoverError {
    #[error(transparent)]
    Bucket(#[from] ObjectStoreError),
    #[error(transparent)]
    Etcd(#[from] CoordinationStoreError),
    #[error(
        "its journal has a gap: {0}. Restore the missing objects, or give it up with `vela repair`"
    )]
    Gap(LostJournalRange),
    #[error("its journal lacks block {1} of shard {0}. Give that up with `vela repair`")]
    MissingBlock(u32, u64),
    #[error("{}", stale_store_message(&format!("the journal has a later state of shard {}", .0)))]
    Outdated(u32),
    #[error(
        "the journal is kept, because the record of shard {0} in the metadata store is missing or damaged. Replace it with `vela repair`"
    )]
    Unrecorded(u32),
    #[error("an invariant is broken; see the broker's log")]
    Broken,
    /// Another broker changed the records first, or the local copy of the cluster metadata is
    /// lagging.
    #[error("the metadata store has changed meanwhile")]
    Conflict,
}

/// The progress of a takeover, which is kept across attempts.
///
/// A journal can have thousands of objects, so with a throttling bucket nearly every full read has
/// a failed request. The next attempt therefore resumes where the failed attempt stopped.
pub(crate) struct BrokerTakeoverProgress {
    began_ms: u64,
    /// The reader that has read part of the dead broker's write-ahead journal, and the revision of
    /// that broker's `JournalRecord` when reading began.
    read: Option<(JournalReader, u64)>,
}

/// Makes one takeover attempt, and backs off after a failure. Returns the progress if the next
/// attempt can resume from it.
pub(crate) async fn attempt<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    dead: BrokerId,
    name: &str,
    earlier: Option<BrokerTakeoverProgress>,
) -> Option<BrokerTakeoverProgress> {
    let mut progress = earlier.unwrap_or_else(|| BrokerTakeoverProgress {
        began_ms: node.now(),
        read: None,
    });
    let mut outcome = take_over(node, dead, &mut progress).await;
    // The broker that finishes the takeover first deletes the journal's objects, which looks like a
    // loss. Check that the record still exists.
    let has_record = [MetadataTxnCheck::Exists(key(JOURNALS, dead))];
    if matches!(
        outcome,
        Err(BrokerTakeoverError::Gap(_)
            | BrokerTakeoverError::MissingBlock(..)
            | BrokerTakeoverError::Unrecorded(_))
    ) && node.etcd.commit(&has_record, &[]).await == Ok(None)
    {
        outcome = Err(BrokerTakeoverError::Conflict);
    }
    report(node, name, progress.began_ms, &outcome);
    let progress = matches!(
        outcome,
        Err(BrokerTakeoverError::Bucket(ObjectStoreError::Failed(_)))
    )
    .then_some(progress);
    let is_stuck = matches!(
        outcome,
        Err(BrokerTakeoverError::Gap(_)
            | BrokerTakeoverError::MissingBlock(..)
            | BrokerTakeoverError::Outdated(_))
    );
    crate::stuck::note_take_over(node, dead, is_stuck);
    match &outcome {
        Err(BrokerTakeoverError::Gap(loss)) => await_remedy(node, dead, Some(loss)).await,
        Err(BrokerTakeoverError::MissingBlock(..) | BrokerTakeoverError::Outdated(_)) => {
            await_remedy(node, dead, None).await
        }
        _ => {}
    }
    let is_over = |replica: &MetadataMirror| !replica.journals.contains_key(&dead);
    if node.until_within(RETRY_MS, is_over).await {
        node.status
            .borrow_mut()
            .take_over_errors
            .retain(|(of, _)| of != name);
    }
    progress
}

fn report<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    name: &str,
    began: u64,
    outcome: &Result<usize, BrokerTakeoverError>,
) {
    let mut status = node.status.borrow_mut();
    let errors = &mut status.take_over_errors;
    let before = errors.extract_if(.., |(of, _)| of == name).last();
    match outcome {
        Ok(shards) => {
            tracing::info!(
                broker = name,
                shards,
                ms = node.now() - began,
                "took over from a failed broker"
            );
            status.take_overs += 1;
        }
        Err(BrokerTakeoverError::Conflict) => {}
        Err(error) => {
            let is_passing = matches!(
                error,
                BrokerTakeoverError::Bucket(_) | BrokerTakeoverError::Etcd(_)
            );
            if before.is_none_or(|(_, text)| !is_passing && text != error.to_string()) {
                tracing::error!(
                    broker = name,
                    "cannot take over from a broker, will retry: {error}"
                );
            }
            status
                .take_over_errors
                .push((name.to_owned(), error.to_string()));
            // Test the bucket with a write: if the write stalls, the broker gives up its lease, and
            // the next broker becomes the leader.
            node.journal.probe(node.now());
        }
    }
}

/// Reads the first object of a range of lost journal objects, to check whether it has reappeared.
async fn get_lost<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    loss: &LostJournalRange,
) -> Result<JournalObject, ObjectStoreError> {
    let stored = node.replica.borrow().journals.get(&loss.broker).cloned();
    let store = loss
        .store(&node.bucket)?
        .or(node.bucket_of(&stored.unwrap_or_default().0)?);
    get(
        store.as_ref().unwrap_or(&node.bucket),
        loss.broker,
        loss.numbers.start,
    )
    .await
}

/// Waits until the damage may be fixed or `BLOCKED_MS` has passed, so that reading the whole
/// journal again is worthwhile.
async fn await_remedy<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    dead: BrokerId,
    loss: Option<&LostJournalRange>,
) {
    let is_repaired = |replica: &MetadataMirror| {
        let is_needless = loss.is_some() && replica.records().all(|(it, _)| it.owner != dead);
        is_needless || !replica.journals.contains_key(&dead)
    };
    let until_ms = node.now() + BLOCKED_MS;
    while node.now() < until_ms && !node.until_within(LOOK_MS, is_repaired).await {
        if let Some(loss) = loss
            && let Ok(object) = get_lost(node, loss).await
            && (object.kind() == JournalObjectKind::Data || loss.is_damaged)
        {
            return;
        }
    }
}

/// Writes to the bucket, and then gives broker `name` time to do the same. Returns false if that
/// broker must not be taken over, because its lease may have expired only due to a bucket outage
/// that affected all brokers.
async fn is_gone<H: ClusterNodeEnvironment>(node: &ClusterNode<H>, name: &str) -> bool {
    let (journal, began) = (&node.journal, node.now());
    let before = journal.cut().number;
    journal.want_object();
    journal
        .progress
        .until(|| journal.cut().number > before)
        .await;
    let grace = RECOVERY_MS.min(2 * (node.now() - began));
    let is_back = node.until_within(grace, |it| it.has_broker(name)).await;
    !is_back && !node.lease.is_cautious(node.now())
}

/// Marks a dead broker's `JournalRecord` as taken over, which stops that broker from registering
/// again. Returns the record.
async fn mark<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    dead: BrokerId,
) -> Result<RecordWithRevision<JournalRecord>, BrokerTakeoverError> {
    require(invariant!(
        dead != node.me.get(),
        "broker {dead} takes itself over"
    ))?;
    let journal_key = key(JOURNALS, dead);
    let stored = node.replica.borrow().journals.get(&dead).cloned();
    let (journal, mut revision) = stored.ok_or(BrokerTakeoverError::Conflict)?;
    if !journal.taken {
        let has_successor = node.replica.borrow().has_broker(&journal.name);
        if !has_successor && !node.suspects.has(dead) && !is_gone(node, &journal.name).await {
            return Err(BrokerTakeoverError::Conflict);
        }
        let checks = [
            MetadataTxnCheck::Revision(journal_key.clone(), revision),
            MetadataTxnCheck::Revision(key(BROKERS, dead), 0),
        ];
        let taken = JournalRecord {
            taken: true,
            ..journal.clone()
        }
        .encode_to_vec()
        .into();
        let outcome = node
            .etcd
            .commit(
                &checks,
                &[MetadataTxnOp::Put(journal_key.clone(), taken, None)],
            )
            .await?;
        revision = outcome.ok_or(BrokerTakeoverError::Conflict)?;
    }
    Ok((journal, revision))
}

fn require(holds: bool) -> Result<(), BrokerTakeoverError> {
    holds.then_some(()).ok_or(BrokerTakeoverError::Broken)
}

/// Reads the shard records, and checks that the journal read so far is complete and consistent with
/// them. The records are read after the journal, so they include every epoch in which its broker
/// committed data.
async fn check<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    dead: BrokerId,
    reader: &JournalReader,
) -> Result<ShardOwnershipRecords, BrokerTakeoverError> {
    let (entries, _) = node.etcd.read(SHARDS).await?;
    let records = entries
        .iter()
        .filter_map(|it| Some((record::<ShardRecord>(it)?, it.revision)));
    let records = ShardOwnershipRecords::from_iter(records.map(|it| (it.0.manifest.shard, it)));
    let mut missing = None;
    for (shard, found) in &reader.contents().shards {
        let Some((
            ShardRecord {
                owner, manifest, ..
            },
            _,
        )) = records.get(shard)
        else {
            continue;
        };
        if (*owner, manifest.epoch) == (dead, found.epoch) {
            let block = found.missing_block(manifest);
            missing = missing.or(block.map(|it| BrokerTakeoverError::MissingBlock(*shard, it)));
        } else if manifest.epoch < found.epoch || manifest.last < found.last() {
            if manifest.epoch < found.epoch && node.etcd.guard().term() > 0 {
                // The journal has a later ownership epoch of the shard than the metadata store, so
                // treat the store as rolled back now. Otherwise another owner would eventually
                // reach that epoch, and the check would pass.
                node.etcd.guard().refuse(&format!(
                    "journal {dead} has a later epoch of shard {shard}"
                ));
            }
            return Err(BrokerTakeoverError::Outdated(*shard));
        }
    }
    // A gap in the journal does not matter once all shards of the dead broker are handed over or
    // repaired.
    let is_needed = records.values().any(|(it, _)| it.owner == dead);
    let gap = reader.gaps().next().filter(|_| is_needed).cloned();
    gap.map(BrokerTakeoverError::Gap)
        .or(missing)
        .map_or(Ok(records), Err)
}

/// Runs the takeover of broker `dead`, and returns the number of freed shards.
async fn take_over<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    dead: BrokerId,
    progress: &mut BrokerTakeoverProgress,
) -> Result<usize, BrokerTakeoverError> {
    let (journal, revision) = mark(node, dead).await?;
    progress.read.take_if(|(_, begun_at)| *begun_at != revision);
    let begin = || {
        (
            JournalReader::new(dead, &journal, node.config.held_bytes),
            revision,
        )
    };
    let (reader, _) = progress.read.get_or_insert_with(begin);
    let other = node.bucket_of(&journal)?;
    let bucket = other.as_ref().unwrap_or(&node.bucket);
    reader.read(bucket).await?;
    if !reader.is_fenced() {
        check(node, dead, reader).await?;
        reader.fence_at_end(bucket).await?;
    }
    let records = check(node, dead, reader).await?;
    let found = &reader.contents().shards;
    let unrecorded = found.keys().find(|it| !records.contains_key(it)).copied();
    let freed = free_all(node, dead, records, found).await?;
    progress.read = None;
    if let Some(shard) = unrecorded {
        return Err(BrokerTakeoverError::Unrecorded(shard));
    }
    let unchanged = MetadataTxnCheck::Revision(key(JOURNALS, dead), revision);
    let delete = MetadataTxnOp::Delete(key(JOURNALS, dead));
    let outcome = node.etcd.commit(&[unchanged], &[delete]).await?;
    let ended = outcome.ok_or(BrokerTakeoverError::Conflict)?;

    node.until(|replica| replica.revision >= ended).await;
    Ok(freed)
}

/// Frees the shards of a dead broker, and returns how many were freed. If an upload fails, the
/// shards whose uploads had completed are still freed.
async fn free_all<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    dead: BrokerId,
    records: ShardOwnershipRecords,
    found: &BTreeMap<u32, ShardDataInJournal>,
) -> Result<usize, BrokerTakeoverError> {
    let own = records.into_iter().filter(|(_, it)| it.0.owner == dead);
    let mut uploads = FuturesUnordered::from_iter(own.map(|(shard, stored)| {
        let found = found
            .get(&shard)
            .filter(|it| it.epoch == stored.0.manifest.epoch);
        free(node, stored, found.cloned().unwrap_or_default())
    }));
    let (mut freed, mut outcome) = (Vec::new(), Ok(()));
    while outcome.is_ok()
        && let Some(upload) = uploads.next().await
    {
        outcome = upload.map(|record| freed.push(record));
    }
    drop(uploads);
    commit_records(&node.etcd, &freed)
        .await?
        .ok_or(BrokerTakeoverError::Conflict)?;
    outcome.map(|()| freed.len())
}

/// Uploads a shard's log blocks that exist only in the dead broker's write-ahead journal, and
/// returns the updated record that marks the shard as unassigned.
async fn free<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    (mut record, revision): RecordWithRevision<ShardRecord>,
    found: ShardDataInJournal,
) -> Result<RecordWithRevision<ShardRecord>, BrokerTakeoverError> {
    let (recorded, segment_bytes) = (record.manifest, node.config.segment_bytes);
    let committed = found.last().max(recorded.last);
    let upload = async move |files: Rc<BucketFileService<_>>| {
        found.upload(&files, &recorded, segment_bytes).await
    };
    record.manifest = node.writes.run(upload).await?;
    require(invariant!(
        record.manifest.last == committed,
        "block {committed} is committed, and a takeover hands on {record:?}"
    ))?;
    Ok((record.given_to(None), revision))
}
