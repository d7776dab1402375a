//! A restore point, of a cluster or of a single broker's backup, as the source of a copy.

use std::path::Path;
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::{Either, select};
use vela_backup::LEDGER_MARGIN;
use vela_backup_io::RestorePointReader;
use vela_base::format::Format;
use vela_cluster::files::BucketFileService;
use vela_cluster::format::ShardStorageManifest;
use vela_cluster::points::{ClusterRestorePoint, RestorePointDeletionLock};
use vela_cluster::reader::brokers_after;
use vela_cluster::repair::BucketShardReader;
use vela_config::Settings;
use vela_log::stored::{self, ReadOnlyShardStorage};
use vela_log::wal::WalError;
use vela_log::{ShardRecoveryError, TopicState};
use vela_log_io::file::{FileWalOptions, random_nonce};
use vela_log_io::reshard::{
    CopyProgressCallback, MinEpochAndLedgerId, ReshardError, ReshardPlan, write_shards,
};
use vela_object_store::{BucketClient, ObjectStoreError, RestorePointId};
use vela_object_store_io::{ObjectStoreBucket, connect, connect_journal, run};

use super::DataCopyError;
use super::choice::{RestorePointQuery, RestoreTimeArg};
use super::target::{CACHE_BYTES, ClusterCopyOutcome, CopyTargetCluster};
use crate::store::journal_bucket_url;

/// Number of shard ownership epochs that a restored copy skips, because the source may have used
/// further epochs since its newest restore point.
const EPOCH_MARGIN: u64 = 256;

/// The destination to which a copy writes its shards.
pub enum ShardCopyDestination<'a> {
    /// A data directory. The fields are the arguments of [`write_shards`].
    Directory(&'a Path, Format, [u64; 2], &'a FileWalOptions),
    /// A new cluster.
    Cluster(&'a CopyTargetCluster<'a>),
}

impl ShardCopyDestination<'_> {
    async fn fill(
        self,
        plan: ReshardPlan<impl ReadOnlyShardStorage>,
        progress: CopyProgressCallback<'_>,
    ) -> Result<ClusterCopyOutcome, DataCopyError> {
        match self {
            Self::Cluster(cluster) => cluster.fill(plan, progress).await,
            Self::Directory(dir, format, epochs, options) => {
                let shards = plan.shards();
                let summary = write_shards(plan, dir, format, epochs, options, progress).await?;
                Ok(ClusterCopyOutcome { summary, shards })
            }
        }
    }
}

/// An error whose message names a lost or damaged object of the source.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct LostObjectError(String);

enum CopySourceKind {
    Cluster(ClusterRestorePoint),
    Backup(RestorePointReader),
}

/// A restore point that is open as the source of a copy. The only write to its bucket is an object
/// that keeps the restore point from expiring.
pub struct RestorePointSource {
    /// The id of the restore point.
    pub id: RestorePointId,
    /// The token for resuming an interrupted copy. It identifies the restore point and the
    /// arguments that selected it.
    pub token: Bytes,
    /// All metadata keys of the restore point, with their values.
    pub metadata: Vec<(String, Bytes)>,
    /// Lower bounds for new shard ownership epochs and ledger ids. They exceed all values that the
    /// source may have assigned, even after the restore point.
    pub floors: MinEpochAndLedgerId,
    /// The settings for accessing the source, with the source's own `journalUrl`.
    settings: Settings,
    kind: CopySourceKind,
}

impl RestorePointSource {
    /// Opens the newest restore point at `storageUrl`, or the last point not after `at`. If
    /// `earlier` starts with the resume token of an interrupted run with the same `at`, opens the
    /// point of that run.
    ///
    /// # Errors
    /// Returns a message for the operator.
    pub fn open(
        settings: &Settings,
        at: Option<&RestoreTimeArg>,
        earlier: &[u8],
    ) -> Result<Self, DataCopyError> {
        let is_cluster = crate::is_cluster_prefix(settings)?;
        let open = async {
            let bucket = connect(settings)?;
            let (url, points) = (&bucket.0.report().status().url, bucket.points().await?);
            let request = RestorePointQuery { url, at };
            let load = async |id| match is_cluster {
                true => Self::of_cluster(settings, &bucket, id, &points).await,
                false => Self::of_backup(settings, id),
            };
            let id = request.choose(&points, earlier)?;
            let mut source = load(
                points
                    .last()
                    .copied()
                    .filter(|_| at.is_none())
                    .unwrap_or(id),
            )
            .await?;
            // If the source was shut down after the interrupted copy, the operator expects all
            // data, so keep the newest restore point.
            if source.id != id && !source.is_of_a_stop() {
                source = load(id).await?;
            }
            source.token = request.token(source.id);
            Ok(source)
        };
        run(open).map_err(|error| explain(error.into(), is_cluster))
    }

    async fn of_cluster(
        settings: &Settings,
        bucket: &BucketClient<ObjectStoreBucket>,
        id: RestorePointId,
        points: &[RestorePointId],
    ) -> Result<Self, ObjectStoreError> {
        let (point, mut newest) = (
            ClusterRestorePoint::load(bucket, id).await?,
            ClusterRestorePoint::default(),
        );
        for later in points.iter().rev().take_while(|it| **it > id) {
            newest = match ClusterRestorePoint::load(bucket, *later).await {
                // Damage in a newer restore point may be the reason why an older point was
                // requested.
                Err(ObjectStoreError::Absent(_) | ObjectStoreError::Damaged(_)) => continue,
                outcome => outcome?,
            };
            break;
        }
        let manifests = point
            .shards
            .iter()
            .chain(&newest.shards)
            .map(|it| &it.manifest);
        let mark =
            |it: &ShardStorageManifest| str::from_utf8(&it.ledger_mark).ok()?.parse::<u64>().ok();
        let reserved = manifests.clone().filter_map(mark).max().unwrap_or(0);
        let ledger_end = reserved.saturating_mul(point.cluster.shards.into());
        let keys = point.metadata(bucket).await?.into_iter();
        Ok(Self {
            id,
            token: Bytes::new(),
            metadata: keys.map(|it| (it.key, it.value)).collect(),
            floors: floors(
                manifests.map(|it| it.epoch),
                ledger_end.saturating_add(LEDGER_MARGIN),
            ),
            settings: Settings {
                journal_url: Some(point.cluster.journal_url.clone()).filter(|it| !it.is_empty()),
                ..settings.clone()
            },
            kind: CopySourceKind::Cluster(point),
        })
    }

    fn of_backup(settings: &Settings, id: RestorePointId) -> Result<Self, ObjectStoreError> {
        let point = RestorePointReader::open(settings, Some(id.wall_ms))?;
        let restore = &point.restore;
        if restore.point.is_partial {
            tracing::warn!(
                "a shard was out of service at the time of the restore point, so it is restored from its last earlier backup"
            );
        }
        let keys = point.metadata()?.entries.into_iter();
        Ok(Self {
            id: restore.id,
            token: Bytes::new(),
            metadata: keys.map(|it| (it.key, it.value)).collect(),
            floors: floors(
                restore.catalog.shards.iter().map(|it| it.epoch),
                restore.first_ledger,
            ),
            settings: Settings {
                journal_url: None,
                ..settings.clone()
            },
            kind: CopySourceKind::Backup(point),
        })
    }

    /// Returns the storage format in which the copy is written.
    pub fn format(&self) -> Format {
        match &self.kind {
            CopySourceKind::Cluster(point) => point.cluster.format().continued(),
            CopySourceKind::Backup(point) => point.restore.point.format(),
        }
    }

    /// The number of shards, if the source is a cluster.
    pub fn cluster_shards(&self) -> Option<u32> {
        match &self.kind {
            CopySourceKind::Cluster(point) => Some(point.cluster.shards),
            CopySourceKind::Backup(_) => None,
        }
    }

    /// Rejects a new cluster whose bucket prefixes overlap with the source's prefixes.
    ///
    /// # Errors
    /// Returns a message for the operator.
    pub fn refuse_overlap(&self, new: &Settings) -> Result<(), DataCopyError> {
        let url = |it: &Settings| connect(it).map(|it| it.0.report().status().url);
        let folder = |url: &str| format!("{}/", url.trim_end_matches('/'));
        let own = [
            Some(url(&self.settings)?),
            self.settings.journal_url.clone(),
        ];
        let urls = [
            ("--to", url(new)?),
            ("journalUrl", journal_bucket_url(new)?),
        ];
        for (flag, new) in urls.into_iter().filter(|(_, url)| !url.is_empty()) {
            let overlaps = |own: &&String| {
                folder(own).starts_with(&folder(&new)) || folder(&new).starts_with(&folder(own))
            };
            if let Some(own) = own.iter().flatten().find(overlaps) {
                return Err(format!("{flag} {new} overlaps the source's {own}: give the new cluster a prefix of its own").into());
            }
        }
        Ok(())
    }

    fn is_of_a_stop(&self) -> bool {
        match &self.kind {
            CopySourceKind::Cluster(point) => point.journals.is_empty(),
            CopySourceKind::Backup(point) => {
                point.restore.point.is_last && !point.restore.point.is_partial
            }
        }
    }

    /// Returns whether the restore point contains all data of the source: its brokers had shut
    /// down, and no broker has started since.
    ///
    /// # Errors
    /// Returns the error of a failed bucket request.
    pub fn has_everything(&self) -> Result<bool, ObjectStoreError> {
        let is_newest = async {
            if let CopySourceKind::Cluster(point) = &self.kind {
                // A broker with a different `journalUrl` keeps its write-ahead journal in the
                // `storageUrl` bucket.
                for url in ["", &point.cluster.journal_url] {
                    let journals = connect_journal(&self.settings, url)?;
                    if !brokers_after(&journals, point.starts).await?.is_empty() {
                        return Ok(false);
                    }
                }
            }
            Ok(connect(&self.settings)?
                .points_after(self.id)
                .await?
                .is_empty())
        };
        Ok(self.is_of_a_stop() && run(is_newest)?)
    }

    /// Visits the topics of selected shards, without reading their older entries. `needs_shard`
    /// selects a shard, given its number and the total number of shards.
    ///
    /// # Errors
    /// Returns a message for the operator.
    pub fn visit_topics(
        &self,
        needs_shard: &dyn Fn(u32, u32) -> bool,
        visit: &mut dyn FnMut(&TopicState),
    ) -> Result<(), DataCopyError> {
        let read = async {
            match &self.kind {
                CopySourceKind::Backup(point) => {
                    let shards = point.restore.catalog.shards.len() as u32;
                    for number in (0..shards).filter(|it| needs_shard(*it, shards)) {
                        visit_shard(&point.shard(number).map_err(ReshardError::Log)?, visit)
                            .await?;
                    }
                }
                CopySourceKind::Cluster(point) => {
                    let files = BucketFileService::new(connect(&self.settings)?.0, CACHE_BYTES);
                    let manifests = point.shards.iter().map(|it| &it.manifest);
                    for manifest in
                        manifests.filter(|it| needs_shard(it.shard, point.cluster.shards))
                    {
                        visit_shard(
                            &BucketShardReader::open(Rc::clone(&files), manifest).await?,
                            visit,
                        )
                        .await?;
                    }
                }
            }
            Ok(())
        };
        let outcome = run(async { Ok(read.await) })?;
        outcome.map_err(|error| explain(error, self.cluster_shards().is_some()))
    }

    /// Copies the restore point into `shards` shards. `shard_of` maps a topic name to its new
    /// shard, or to `None` to skip the topic.
    ///
    /// # Errors
    /// Returns a message for the operator.
    pub fn copy(
        &self,
        shards: u32,
        shard_of: &dyn Fn(&str) -> Option<u32>,
        to: ShardCopyDestination<'_>,
        progress: CopyProgressCallback<'_>,
    ) -> Result<ClusterCopyOutcome, DataCopyError> {
        let copy = async {
            match &self.kind {
                CopySourceKind::Backup(point) => {
                    let mut plan = ReshardPlan::new(shards);
                    for number in 0..point.restore.catalog.shards.len() as u32 {
                        plan.add_part(point.shard(number).map_err(ReshardError::Log)?, shard_of)
                            .await?;
                    }
                    to.fill(plan, progress).await
                }
                CopySourceKind::Cluster(point) => {
                    let copy = async {
                        let plan = self.plan(point, shards, shard_of, progress).await?;
                        to.fill(plan, progress).await
                    };
                    self.held(Box::pin(copy)).await
                }
            }
        };
        let outcome = run(async { Ok(copy.await) })?;
        outcome.map_err(|error| explain(error, self.cluster_shards().is_some()))
    }

    async fn plan(
        &self,
        point: &ClusterRestorePoint,
        shards: u32,
        shard_of: &dyn Fn(&str) -> Option<u32>,
        progress: CopyProgressCallback<'_>,
    ) -> Result<ReshardPlan<BucketShardReader<ObjectStoreBucket>>, DataCopyError> {
        let bytes = |it: &ShardStorageManifest| {
            let segments = it.segments.iter().map(|it| it.bytes);
            segments
                .chain(it.checkpoint.map(|it| it.bytes))
                .sum::<u64>()
        };
        let manifests = point.shards.iter().map(|it| &it.manifest);
        let (mut done, total) = (0, manifests.clone().map(bytes).sum());
        let files = BucketFileService::new(connect(&self.settings)?.0, CACHE_BYTES);
        let mut plan = ReshardPlan::new(shards);
        for manifest in manifests {
            progress("loading the shards", done, total);
            let shard = BucketShardReader::open(Rc::clone(&files), manifest).await?;
            let mut losses = shard.inventory().damage.clone();
            match plan
                .add_part(shard, shard_of)
                .await
                .map_err(DataCopyError::from)
            {
                Ok(()) => {
                    losses = plan
                        .last_added()
                        .map_or_else(Vec::new, |(it, topics)| it.absent(topics))
                }
                Err(error) if losses.is_empty() || damage(&error).is_none() => return Err(error),
                // The log replay error is a consequence of the shard's lost checkpoint, which is
                // reported below.
                Err(_) => {}
            }
            if let Some(loss) = losses.into_iter().next() {
                return Err(LostObjectError(loss).into());
            }
            done += bytes(manifest);
        }
        Ok(plan)
    }

    /// Keeps the restore point from expiring while `work` runs. After a failure this protection is
    /// left to time out, so that a rerun still finds the restore point.
    async fn held<T>(
        &self,
        work: impl Future<Output = Result<T, DataCopyError>>,
    ) -> Result<T, DataCopyError> {
        let bucket = connect(&self.settings)?;
        let (mut hold, _) =
            RestorePointDeletionLock::take(&bucket, self.id, random_nonce()).await?;
        let outcome = match select(pin!(work), pin!(hold.keep(&bucket))).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right((never, _)) => match never {},
        };
        match &outcome {
            // Missing objects are not damage if the restore point has expired, which `release`
            // reports.
            Err(error) if damage(error).is_some() => hold.release(&bucket).await?,
            Err(_) => {}
            Ok(_) => {
                if let Err(error) = hold.release(&bucket).await {
                    tracing::info!(%error, "the copy is complete, but its hold on the restore point could not be released");
                }
            }
        }
        outcome
    }
}

async fn visit_shard(
    shard: &impl ReadOnlyShardStorage,
    visit: &mut dyn FnMut(&TopicState),
) -> Result<(), ReshardError> {
    let (state, _) = stored::recover(shard).await?;
    state.topics.values().for_each(visit);
    Ok(())
}

fn floors(epochs: impl Iterator<Item = u64>, first_ledger: u64) -> MinEpochAndLedgerId {
    MinEpochAndLedgerId {
        epoch: epochs.max().unwrap_or(0) + EPOCH_MARGIN,
        ledger: i64::try_from(first_ledger).unwrap_or(i64::MAX),
    }
}

/// Returns a description of the lost or damaged data, or `None` if `error` has another cause.
fn damage(error: &DataCopyError) -> Option<String> {
    let text = match error.downcast_ref() {
        Some(ReshardError::Damaged {
            topic,
            at,
            cause: cause @ WalError::Corrupt { .. },
        }) => {
            format!("entry {at} of {topic} cannot be read: {cause}")
        }
        Some(ReshardError::Log(cause) | ReshardError::Recover(ShardRecoveryError::Log(cause))) => {
            matches!(cause, WalError::Corrupt { .. }).then(|| cause.to_string())?
        }
        Some(ReshardError::Recover(cause)) => cause.to_string(),
        _ if error.is::<LostObjectError>() => error.to_string(),
        _ => matches!(
            error.downcast_ref()?,
            ObjectStoreError::Absent(_) | ObjectStoreError::Damaged(_)
        )
        .then(|| error.to_string())?,
    };
    // Strip the log's repair advice, which applies only to a data directory.
    Some(
        text.trim_end_matches(vela_log::REMEDY)
            .trim_end_matches(". ")
            .to_owned(),
    )
}

/// Appends advice to `error` on how the operator can proceed.
fn explain(error: DataCopyError, is_cluster: bool) -> DataCopyError {
    let remedy = match is_cluster {
        true => "run `vela repair` on the cluster, and give --at a time after that",
        false => {
            "make a directory with `vela restore --salvage`, and run `vela repair` and `vela migrate` on that"
        }
    };
    if let Some(what) = damage(&error) {
        return format!("{what}. Another restore point may be intact (--list, --at). To give up what is damaged, {remedy}").into();
    }
    match error.downcast_ref() {
        Some(ReshardError::Damaged { cause, .. } | ReshardError::Log(cause)) => {
            format!("{cause}. Run the command again: it continues").into()
        }
        Some(ReshardError::Full(what)) => {
            format!("the disk is full ({what}): free some space and run the command again").into()
        }
        _ => error,
    }
}
