//! Replays the brokers' write-ahead journals on top of a restore point, up to their end markers
//! (fences). For each shard, the highest ownership epoch wins.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use vela_object_store::{Bucket, BucketClient, LEDGER_MARGIN, ObjectStoreError};

use super::source::{BaseRestorePoint, LISTS_AT_ONCE};
use super::{
    ClusterRestoreOutcome, JOURNALS_AT_ONCE, READ_BYTES, RestoreJournalSources, SALVAGE,
    STARTS_MARGIN,
};
use crate::BrokerId;
use crate::files::BucketFileService;
use crate::format::{BucketFileId, JournalRecord, ShardRecord, ShardStorageManifest, shard_folder};
use crate::points::{ClusterRestorePoint, VersionedMetadataEntry};
use crate::reader::{JournalReader, MetadataReplayState, ShardDataInJournal};
use crate::replica::number;

/// Target size in bytes of the log segments that a restore uploads.
const SEGMENT_BYTES: u64 = 4 << 20;
/// Number of ownership epochs and sorted table ids that each shard skips after data was lost.
const NUMBER_MARGIN: u64 = 1024;

/// The cluster's state after replaying all committed writes on top of a restore point. Only shards
/// that need a repair have an owner.
pub(super) struct ReplayedClusterState {
    pub(super) point: ClusterRestorePoint,
    pub(super) metadata: Vec<VersionedMetadataEntry>,
    pub(super) report: ClusterRestoreOutcome,
}

/// The final state of one ownership epoch of a shard, according to the owner's journal.
struct ShardStateAtEpochEnd {
    shard: u32,
    epoch: u64,
    owner: BrokerId,
    /// The shard's manifest with all log blocks up to the first missing one, or `None` if the
    /// manifest is lost.
    manifest: Option<ShardStorageManifest>,
    is_whole: bool,
}

/// A broker's write-ahead journal that has been closed to further writes and fully read.
struct ReplayedJournal {
    broker: BrokerId,
    /// The metadata store record to keep for `vela repair`, if objects of this write-ahead journal
    /// are lost.
    broken: Option<JournalRecord>,
    tenures: Vec<ShardStateAtEpochEnd>,
    metadata: MetadataReplayState,
    losses: Vec<String>,
}

/// Uploads the log blocks of a shard that exist only in a broker's write-ahead journal. Returns
/// `None` if the restore point already has all data of that ownership epoch.
async fn conclude<B: Bucket + 'static>(
    files: &BucketFileService<B>,
    record: &ShardRecord,
    owner: BrokerId,
    found: Option<ShardDataInJournal>,
) -> Result<Option<ShardStateAtEpochEnd>, ObjectStoreError> {
    let recorded = &record.manifest;
    let found = found.filter(|it| it.epoch >= recorded.epoch);
    let epoch = found.as_ref().map_or(recorded.epoch, |it| it.epoch);
    let (manifest, is_whole) = match found {
        _ if epoch == recorded.epoch && record.owner != owner => return Ok(None),
        None => (Some(recorded.clone()), true),
        Some(found) if epoch > recorded.epoch && found.manifest.is_none() => (None, false),
        Some(found) => {
            let is_whole = found.missing_block(recorded).is_none();
            (
                Some(found.upload(files, recorded, SEGMENT_BYTES).await?),
                is_whole,
            )
        }
    };
    Ok(Some(ShardStateAtEpochEnd {
        shard: recorded.shard,
        epoch,
        owner,
        manifest,
        is_whole,
    }))
}

async fn end_journal<B: Bucket + 'static>(
    point: &ClusterRestorePoint,
    files: &BucketFileService<B>,
    sources: &RestoreJournalSources<'_, B>,
    (broker, mut record): (BrokerId, JournalRecord),
) -> Result<ReplayedJournal, ObjectStoreError> {
    // A broker gets shards only after writing a journal object, so an owner's journal must have at
    // least one object.
    let is_owner = point.shards.iter().any(|it| it.owner == broker);
    record.committed = record.committed.max(is_owner.into());
    let mut reader =
        JournalReader::new(broker, &record, READ_BYTES).with_waiver(SALVAGE, sources.salvages);
    if !record.restored {
        reader = reader.with_metadata();
    }
    reader.fence(sources.buckets.of(record.in_storage)).await?;
    let objects = reader.end().saturating_sub(record.first);
    let losses = reader.losses().iter().map(ToString::to_string).collect();
    record.committed = reader.end();
    let broken = reader.gaps().next().map(|_| record);
    let mut contents = reader.finish();
    let tenures = point.shards.iter().map(|record| {
        let found = contents.shards.remove(&record.manifest.shard);
        conclude(files, record, broker, found)
    });
    let tenures = try_join_all(tenures).await?;
    tracing::info!(broker, objects, "a journal is fenced and replayed");
    Ok(ReplayedJournal {
        broker,
        broken,
        tenures: tenures.into_iter().flatten().collect(),
        metadata: contents.metadata,
        losses,
    })
}

/// Returns the name of a log segment that is newer than the shard's `manifest`, if any. Only
/// committed log blocks are uploaded, so such a segment proves that a broker's write-ahead journal
/// has lost its end or is lost entirely.
async fn segment_beyond(
    storage: &BucketClient<impl Bucket>,
    manifest: &ShardStorageManifest,
) -> Result<Option<String>, ObjectStoreError> {
    let (shard, mut beyond) = (manifest.shard, None);
    let mut found = |name: &str| {
        if matches!(BucketFileId::parse(shard, name), Some(BucketFileId::Segment(_, last)) if last > manifest.last)
        {
            beyond = Some(name.to_owned());
        }
    };
    let from = manifest
        .segments
        .first()
        .map_or(manifest.last, |it| it.first);
    let (folder, after) = (
        shard_folder(shard),
        BucketFileId::Segment(from, 0).name(shard, 0),
    );
    (storage.retry(async || storage.0.list_after(&folder, &after, &mut found).await)).await?;
    Ok(beyond)
}

/// Advances a shard manifest's ledger ids, ownership epoch and sorted table ids past any values
/// that an owner may have used in lost journal objects.
fn skip_ids(manifest: &mut ShardStorageManifest, shards: u32) {
    let mark = number(&manifest.ledger_mark).unwrap_or(0) + LEDGER_MARGIN / u64::from(shards);
    manifest.ledger_mark = mark.to_string().into();
    manifest.epoch += NUMBER_MARGIN;
    manifest.last_table += NUMBER_MARGIN;
}

/// Gives each shard its last manifest. A shard that may lack log blocks keeps its owner, as after a
/// failed takeover, if the restore point has that broker's write-ahead journal. Otherwise it gets a
/// placeholder owner: the restore point's `starts`, an id that no broker has had.
fn settle(point: &mut ClusterRestorePoint, mut tenures: Vec<ShardStateAtEpochEnd>) {
    for record in &mut point.shards {
        (record.owner, record.next) = (0, 0);
    }
    tenures.sort_by_key(|it| it.epoch);
    for tenure in tenures {
        if let Some(record) = point.shards.get_mut(tenure.shard as usize) {
            record.manifest = tenure
                .manifest
                .unwrap_or(std::mem::take(&mut record.manifest));
            record.manifest.epoch = tenure.epoch;
            record.owner = match point.journals.contains_key(&tenure.owner) {
                true => tenure.owner,
                false if tenure.is_whole => 0,
                false => point.starts,
            };
        }
    }
}

/// Keeps shards whose journal is unknown out of service, and retains only the journal records that
/// a repair needs. Returns descriptions of the detected losses.
async fn hold_back(
    point: &mut ClusterRestorePoint,
    storage: &BucketClient<impl Bucket>,
    has_journals: bool,
) -> Result<Vec<String>, ObjectStoreError> {
    let looks = stream::iter(&point.shards).map(|it| segment_beyond(storage, &it.manifest));
    let beyond: Vec<_> = looks.buffered(LISTS_AT_ONCE).try_collect().await?;
    let mut losses =
        Vec::from_iter((!has_journals).then(|| "the store of the journals is lost".into()));
    for (record, beyond) in point.shards.iter_mut().zip(beyond) {
        if record.owner == 0 && (beyond.is_some() || !has_journals) {
            record.owner = point.starts;
            losses.extend(beyond.map(|name| format!("no journal knows of {name}")));
        }
    }
    if !point.journals.is_empty() || !losses.is_empty() {
        let free = point.shards.iter_mut().filter(|it| it.owner == 0);
        free.for_each(|it| skip_ids(&mut it.manifest, point.cluster.shards));
    }
    // This placeholder claims one committed journal object that does not exist, so that readers
    // report a loss.
    let unknown = JournalRecord {
        name: "an unknown broker".into(),
        committed: 1,
        ..JournalRecord::default()
    };
    point.journals.insert(point.starts, unknown);
    point.journals.retain(|broker, record| {
        let waiting = point.shards.iter().filter(|it| it.owner == *broker);
        record.manifests = waiting.map(|it| it.manifest.clone()).collect();
        (record.taken, record.restored, record.keeps_files) = (true, true, true);
        record.format = point.cluster.format;
        !record.manifests.is_empty()
    });
    Ok(losses)
}

/// Blocks further writes to the write-ahead journals that continue a restore point, and uploads the
/// log blocks that exist only in those journals.
pub(super) async fn replay<B: Bucket + 'static>(
    base: BaseRestorePoint,
    files: &BucketFileService<B>,
    sources: &RestoreJournalSources<'_, B>,
) -> Result<ReplayedClusterState, ObjectStoreError> {
    let (records, mut point) = (base.journals(&sources.buckets).await?, base.point);
    let (journals, starts) = (
        records.len(),
        records.keys().copied().fold(point.starts, u64::max),
    );
    tracing::info!(point = %base.id, journals, "replaying the journals after a restore point");
    let keys = base.metadata.into_iter().map(|it| (it.key, it.value));
    let mut metadata = MetadataReplayState::at(point.revision, keys);
    let (mut tenures, mut broken, mut losses) = (Vec::new(), BTreeMap::new(), Vec::new());
    let ends = stream::iter(records).map(|it| end_journal(&point, files, sources, it));
    let mut ends = ends.buffered(JOURNALS_AT_ONCE);
    while let Some(ended) = ends.try_next().await? {
        metadata.merge(ended.metadata);
        tenures.extend(ended.tenures);
        losses.extend(ended.losses);
        broken.extend(ended.broken.map(|record| (ended.broker, record)));
    }
    drop(ends);
    (point.revision, point.starts, point.journals) = (0, starts + STARTS_MARGIN, broken);
    settle(&mut point, tenures);
    losses.extend(hold_back(&mut point, &files.bucket, sources.has_journals).await?);

    let lost_revisions = metadata.missing();
    let key = |(key, value)| VersionedMetadataEntry {
        key,
        value,
        version: 1,
    };
    let metadata: Vec<_> = metadata.into_keys().into_iter().map(key).collect();
    let waiting = point.shards.iter().filter(|it| it.owner != 0);
    let report = ClusterRestoreOutcome {
        point: base.id,
        journals,
        shards: point.cluster.shards,
        keys: metadata.len(),
        skipped: base.skipped,
        losses,
        lost_revisions,
        waiting: waiting.map(|it| it.manifest.shard).collect(),
    };
    Ok(ReplayedClusterState {
        point,
        metadata,
        report,
    })
}
