//! Taking over from a broker whose lease has ended: fence its journal, upload what only that has, and free its shards.
//!
//! Any number of brokers may do this at once, and the old one may still be running. They all find the same end, and
//! compare-and-set picks one outcome. Nothing of the journal is deleted before its record in etcd is.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;
use vela_base::invariant;
use vela_log::block::BlockHeader;
use vela_objects::{Bucket, Client, Error};

use crate::BrokerId;
use crate::etcd::{Check, Entry, Etcd, EtcdError, Op};
use crate::files::Files;
use crate::format::{
    BROKERS, JOURNAL, JOURNALS, JournalObject, JournalRecord, Kind, Manifest, SHARDS, ShardRecord,
    journal_folder, journal_name, key, parse_journal_name,
};
use crate::journal::{OBJECT_BYTES_MAX, WINDOW};
use crate::leader::commit_records;
use crate::lease::RECOVERY_MS;
use crate::node::{Host, Node};
use crate::replica::{Stored, record};

/// Objects of a journal that are read at once, if they are small. The first ones tell.
const READS_MAX: u64 = 64;
/// Until a take-over that has failed is tried again, milliseconds.
const RETRY_MS: u64 = 500;

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Bucket(#[from] Error),
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    #[error(
        "the journal lacks {0}: an object was lost, or etcd was restored from an older snapshot"
    )]
    Gap(String),
    #[error(
        "the journal is kept, because the record of shard {0} in etcd is damaged or older than it"
    )]
    Unrecorded(u32),
    #[error("an invariant is broken, which the log names")]
    Broken,
    /// Somebody else was first, or the replica lags.
    #[error("etcd has changed meanwhile")]
    Conflict,
}

/// What a journal has of one epoch of a shard.
#[derive(Default)]
struct Found {
    manifest: Option<Manifest>,
    /// The blocks that no manifest covers, with their numbers: no more than their broker had in memory.
    blocks: VecDeque<(u64, Bytes)>,
}

impl Found {
    /// The last block that was committed.
    fn last(&self) -> u64 {
        let uploaded = self.manifest.as_ref().map_or(0, |it| it.last);
        uploaded.max(self.blocks.back().map_or(0, |(seq, _)| *seq))
    }
}

/// One attempt. After a failure it has waited.
pub(crate) async fn attempt<H: Host>(node: &Node<H>, dead: BrokerId, name: &str) {
    let began = node.now();
    let mut outcome = take_over(node, dead).await;
    // Whoever has finished first deletes the objects, which looks like a loss.
    let has_record = [Check::Exists(key(JOURNALS, dead))];
    if matches!(
        outcome,
        Err(Failure::Gap(_) | Failure::Unrecorded(_) | Failure::Bucket(Error::Absent(_)))
    ) && node.etcd.commit(&has_record, &[]).await == Ok(None)
    {
        outcome = Err(Failure::Conflict);
    }
    {
        let mut status = node.status.borrow_mut();
        let has_failed = status
            .take_over_errors
            .extract_if(.., |(of, _)| of == name)
            .count()
            > 0;
        match &outcome {
            Ok(shards) => {
                tracing::info!(
                    broker = name,
                    shards,
                    ms = node.now() - began,
                    "took over from a broker that has gone"
                );
                status.take_overs += 1;
            }
            Err(Failure::Conflict) => {}
            Err(error) => {
                if !has_failed {
                    tracing::error!(
                        broker = name,
                        "cannot take over from a broker, which is tried again: {error}"
                    );
                }
                status
                    .take_over_errors
                    .push((name.to_owned(), error.to_string()));
                // If it cannot reach the bucket, this write costs it the lease, and the next broker leads.
                node.journal.probe(node.now());
            }
        }
    }
    if node
        .until_within(RETRY_MS, |replica| !replica.journals.contains_key(&dead))
        .await
    {
        node.status
            .borrow_mut()
            .take_over_errors
            .retain(|(of, _)| of != name);
    }
}

/// Returns when this broker has written to the bucket, and the other one has had time to do the same. False if that one
/// is to be left alone: it may have let its lease end only because the bucket was away for all.
async fn is_gone<H: Host>(node: &Node<H>, name: &str) -> bool {
    let (journal, began) = (&node.journal, node.now());
    let before = journal.cut().number;
    journal.note_manifests([]);
    journal
        .progress
        .until(|| journal.cut().number > before)
        .await;
    let grace = RECOVERY_MS.min(2 * (node.now() - began));
    let is_back = node.until_within(grace, |it| it.has_broker(name)).await;
    !is_back && !node.lease.is_cautious(node.now())
}

/// Marks a journal as taken, which ends its broker. Returns its first object, and the revision of its record.
async fn mark<H: Host>(node: &Node<H>, dead: BrokerId) -> Result<(u64, u64), Failure> {
    require(invariant!(
        dead != node.me.get(),
        "broker {dead} takes itself over"
    ))?;
    let journal_key = key(JOURNALS, dead);
    let stored = node.replica.borrow().journals.get(&dead).cloned();
    let (journal, mut revision) = stored.ok_or(Failure::Conflict)?;
    let first = journal.first;
    if !journal.taken {
        let has_successor = node.replica.borrow().has_broker(&journal.name);
        if !has_successor && !is_gone(node, &journal.name).await {
            return Err(Failure::Conflict);
        }
        let checks = [
            Check::Revision(journal_key.clone(), revision),
            Check::Revision(key(BROKERS, dead), 0),
        ];
        let taken = JournalRecord {
            taken: true,
            ..journal
        }
        .encode_to_vec()
        .into();
        let outcome = node
            .etcd
            .commit(&checks, &[Op::Put(journal_key.clone(), taken, None)])
            .await?;
        revision = outcome.ok_or(Failure::Conflict)?;
    }
    Ok((first, revision))
}

fn require(holds: bool) -> Result<(), Failure> {
    holds.then_some(()).ok_or(Failure::Broken)
}

/// Checks that etcd has all that a journal has of the shards that its broker no longer owns.
fn check_handed_over(rest: &BTreeMap<(u32, u64), Found>, entries: &[Entry]) -> Result<(), Failure> {
    let records = entries.iter().filter_map(record::<ShardRecord>);
    let recorded = BTreeMap::from_iter(records.map(|it| (it.manifest.shard, it.manifest.last)));
    let lacks = |shard, found: &Found| recorded.get(shard).is_none_or(|last| *last < found.last());
    match rest.iter().find(|((shard, _), found)| lacks(shard, found)) {
        Some(((shard, _), _)) => Err(Failure::Unrecorded(*shard)),
        None => Ok(()),
    }
}

/// Returns the number of shards that it has freed.
async fn take_over<H: Host>(node: &Node<H>, dead: BrokerId) -> Result<usize, Failure> {
    let journal_key = key(JOURNALS, dead);
    let (first, revision) = mark(node, dead).await?;
    let (fence, mut objects) = put_fence(&node.bucket, dead, first).await?;
    let (end, mut found) = read(node, dead, first..fence).await?;
    for number in objects.range(end + WINDOW..) {
        if get(&node.bucket, dead, *number).await?.kind() == Kind::Data {
            return Err(Failure::Gap(journal_name(dead, end)));
        }
    }

    // Read after the fence, so that it has every shard of which the broker can have committed anything.
    let (entries, _) = node.etcd.read(SHARDS).await?;
    let records = entries
        .iter()
        .filter_map(|it| Some((record::<ShardRecord>(it)?, it.revision)));
    let free = records
        .filter(|(record, _)| record.owner == dead)
        .map(|stored| {
            let manifest = &stored.0.manifest;
            let found = found
                .remove(&(manifest.shard, manifest.epoch))
                .unwrap_or_default();
            free(node, stored, found)
        });
    let records = try_join_all(free).await?;
    commit_records(&node.etcd, &records)
        .await?
        .ok_or(Failure::Conflict)?;
    check_handed_over(&found, &entries)?;
    require(invariant!(
        (first..=fence).contains(&end) && objects.contains(&end),
        "journal {dead} from {first} to its fence {fence} ends at {end}"
    ))?;
    let (check, delete) = (
        Check::Revision(journal_key.clone(), revision),
        Op::Delete(journal_key),
    );
    node.etcd
        .commit(&[check], &[delete])
        .await?
        .ok_or(Failure::Conflict)?;

    // The fence at the end stays for ever: the broker may wake up at any time.
    objects.remove(&end);
    delete_objects(&node.bucket, dead, objects).await;
    Ok(records.len())
}

/// The numbers of the objects of a journal from `first` on, and perhaps earlier ones.
pub(crate) async fn list(
    bucket: &Client<impl Bucket>,
    broker: BrokerId,
    first: u64,
) -> Result<BTreeSet<u64>, Error> {
    let (folder, mut numbers) = (journal_folder(broker), BTreeSet::new());
    let mut found = |name: &str| numbers.extend(parse_journal_name(name).map(|(_, number)| number));
    let after = match first.checked_sub(1) {
        Some(before) => journal_name(broker, before),
        None => format!("{folder}/0"),
    };
    bucket
        .retry(async || bucket.0.list_after(&folder, &after, &mut found).await)
        .await?;
    Ok(numbers)
}

/// Creates a fence. False if the number is taken, perhaps by an earlier attempt.
pub(crate) async fn create_fence(
    bucket: &Client<impl Bucket>,
    broker: BrokerId,
    number: u64,
) -> Result<bool, Error> {
    let name = journal_name(broker, number);
    match bucket
        .retry(async || bucket.0.put(&name, JournalObject::fence(&name), true).await)
        .await
    {
        Err(Error::Exists(_)) => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

/// Puts a fence that has no free number between `first` and itself. Returns its number, and all numbers that are taken.
///
/// A writer that is still running takes numbers as fast as they are tried. So a whole window is tried at once, and a
/// further fence is put ever farther ahead, where the writer has to stop.
async fn put_fence(
    bucket: &Client<impl Bucket>,
    broker: BrokerId,
    first: u64,
) -> Result<(u64, BTreeSet<u64>), Error> {
    let (mut taken, mut ahead) = (BTreeSet::new(), WINDOW + 1);
    loop {
        taken.extend(list(bucket, broker, first).await?);
        let free = (first..u64::MAX)
            .find(|number| !taken.contains(number))
            .unwrap_or(first);
        let numbers = (free..=free + WINDOW).chain([free + ahead]);
        let created = try_join_all(
            numbers
                .clone()
                .map(|number| create_fence(bucket, broker, number)),
        )
        .await?;
        taken.extend(numbers);
        if let Some((fence, _)) = (free..=free + WINDOW)
            .zip(created)
            .find(|(_, created)| *created)
        {
            return Ok((fence, taken));
        }
        ahead = ahead.saturating_mul(2).min(1 << 20);
    }
}

async fn get(
    bucket: &Client<impl Bucket>,
    broker: BrokerId,
    number: u64,
) -> Result<JournalObject, Error> {
    let name = journal_name(broker, number);
    let get =
        async || JournalObject::read(&name, &bucket.get(&name, Some(0..OBJECT_BYTES_MAX)).await?);
    bucket.retry(get).await
}

/// Reads objects up to the first fence, which is at the end of `numbers` at the latest. Returns its number, and what
/// they have by shard and epoch.
async fn read<H: Host>(
    node: &Node<H>,
    broker: BrokerId,
    numbers: std::ops::Range<u64>,
) -> Result<(u64, BTreeMap<(u32, u64), Found>), Failure> {
    let mut found = BTreeMap::<_, Found>::new();
    let (mut number, mut at_once, mut largest) = (numbers.start, WINDOW, 1);
    while number < numbers.end {
        // Far enough that few pauses are left, and near enough to follow a change of the sizes.
        let batch = stream::iter(number..numbers.end.min(number + 4 * at_once));
        let mut objects = batch
            .map(|number| get(&node.bucket, broker, number))
            .buffered(at_once as usize);
        while let Some(object) = objects.try_next().await? {
            if object.kind() == Kind::Fence {
                return Ok((number, found));
            }
            largest = largest.max(object.encoded_len() as u64);
            for manifest in object.manifests {
                let found = found.entry((manifest.shard, manifest.epoch)).or_default();
                while found
                    .blocks
                    .pop_front_if(|(seq, _)| *seq <= manifest.last)
                    .is_some()
                {}
                found.manifest = Some(manifest);
            }
            for block in object.blocks {
                let header = BlockHeader::decode(&block)
                    .map_err(|_| Error::Damaged(journal_name(broker, number)))?;
                found
                    .entry((header.shard, header.epoch))
                    .or_default()
                    .blocks
                    .push_back((header.seq, block));
            }
            number += 1;
        }
        at_once = (node.config.held_bytes / 2 / largest).clamp(WINDOW / 2, READS_MAX);
    }
    Ok((numbers.end, found))
}

/// Uploads the blocks of a shard that only the journal has, and returns the record that frees it.
async fn free<H: Host>(
    node: &Node<H>,
    (mut record, revision): Stored<ShardRecord>,
    found: Found,
) -> Result<Stored<ShardRecord>, Failure> {
    let committed = found.last().max(record.manifest.last);
    let mut manifest = found.manifest.unwrap_or(record.manifest);
    let (shard, first, segment_bytes) =
        (manifest.shard, manifest.last + 1, node.config.segment_bytes);
    let mut blocks = Vec::new();
    for (wanted, (seq, block)) in
        (first..).zip(found.blocks.into_iter().filter(|(seq, _)| *seq >= first))
    {
        if seq != wanted {
            return Err(Failure::Gap(format!("block {wanted} of shard {shard}")));
        }
        manifest.last = seq;
        blocks.push(block);
    }
    let put = async move |files: Rc<Files<_>>| {
        files
            .put_segments(shard, first, &blocks, segment_bytes)
            .await
    };
    let segments = node.writes.run(put).await?;
    let next = segments
        .iter()
        .try_fold(first, |next, it| (it.first == next).then_some(it.last + 1));
    require(invariant!(
        next == Some(committed + 1) && manifest.last == committed,
        "blocks {first} to {committed} of shard {shard} are uploaded as {segments:?}"
    ))?;
    manifest.segments.extend(segments);
    record.manifest = manifest;
    Ok((record.given_to(None), revision))
}

pub(crate) async fn delete_objects(
    bucket: &Client<impl Bucket>,
    broker: BrokerId,
    numbers: BTreeSet<u64>,
) {
    let names: Vec<_> = numbers
        .into_iter()
        .map(|number| journal_name(broker, number))
        .collect();
    if !names.is_empty()
        && let Err(error) = bucket.retry(async || bucket.0.delete(&names).await).await
    {
        tracing::warn!(%error, "{} objects of a journal stay until the next sweep", names.len());
    }
}

/// Deletes what is left of the journals that have no record any more, other than fences.
pub(crate) async fn sweep_journals<H: Host>(node: Rc<Node<H>>) {
    let bucket = &node.bucket;
    // A broker that has registered since has a higher id.
    let starts = node.replica.borrow().starts;
    let known: BTreeSet<_> = node.replica.borrow().journals.keys().copied().collect();
    let has_ended = |id| !known.contains(&id) && id <= starts;
    let sweep = async {
        let mut journals = BTreeMap::<_, BTreeSet<_>>::new();
        let mut found = |name: &str| {
            if let Some((id, number)) = parse_journal_name(name).filter(|(id, _)| has_ended(*id)) {
                journals.entry(id).or_default().insert(number);
            }
        };
        bucket
            .retry(async || bucket.0.list(JOURNAL, &mut found).await)
            .await?;
        // A single object is the fence.
        for (id, numbers) in journals
            .into_iter()
            .filter(|(_, numbers)| numbers.len() > 1)
        {
            let mut data = BTreeSet::new();
            for number in numbers {
                data.extend(
                    (get(bucket, id, number).await?.kind() == Kind::Data).then_some(number),
                );
            }
            let is_needed = node.replica.borrow().journals.contains_key(&id);
            if invariant!(!is_needed, "journal {id} is swept, and has a record") {
                delete_objects(bucket, id, data).await;
            }
        }
        Ok::<_, Error>(())
    };
    if let Err(error) = sweep.await {
        tracing::warn!(%error, "cannot look for objects that are left over from journals");
    }
}
