//! A restore point, of a cluster or of a single broker's backup, as the source of a copy.

use std::path::Path;
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::{Either, select};
use vela_backup::LEDGER_MARGIN;
use vela_backup_io::StoredPoint;
use vela_base::format::Format;
use vela_cluster::files::Files;
use vela_cluster::format::Manifest;
use vela_cluster::points::{Hold, Point};
use vela_cluster::reader::brokers_after;
use vela_cluster::repair::ClusterShard;
use vela_config::Settings;
use vela_log::stored::{self, StoredShard};
use vela_log::wal::WalError;
use vela_log::{RecoverError, TopicState};
use vela_log_io::file::{FileOptions, random_nonce};
use vela_log_io::reshard::{Floors, Plan, Progress, ReshardError, write_shards};
use vela_object_store::{Client, Error, PointId};
use vela_object_store_io::{Objects, connect, connect_journal, run};

use super::Failure;
use super::choice::{At, Request};
use super::target::{CACHE_BYTES, Copied, NewCluster};
use crate::store::journal_bucket_url;

/// Epochs that a copy leaves out: the source may have used some since its newest point.
const EPOCH_MARGIN: u64 = 256;

/// Where the shards of a copy go.
pub enum Destination<'a> {
    /// The arguments of [`write_shards`].
    Directory(&'a Path, Format, [u64; 2], &'a FileOptions),
    /// A cluster.
    Cluster(&'a NewCluster<'a>),
}

impl Destination<'_> {
    async fn fill(
        self,
        plan: Plan<impl StoredShard>,
        progress: Progress<'_>,
    ) -> Result<Copied, Failure> {
        match self {
            Self::Cluster(cluster) => cluster.fill(plan, progress).await,
            Self::Directory(dir, format, epochs, options) => {
                let shards = plan.shards();
                let summary = write_shards(plan, dir, format, epochs, options, progress).await?;
                Ok(Copied { summary, shards })
            }
        }
    }
}

/// A sentence that names a lost or damaged object of the source.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Loss(String);

enum Kind {
    Cluster(Point),
    Backup(StoredPoint),
}

/// See the module. Nothing but a hold is written to its bucket.
pub struct Source {
    /// The point.
    pub id: PointId,
    /// Names the point and the words in which it was asked for.
    pub token: Bytes,
    /// All its keys.
    pub metadata: Vec<(String, Bytes)>,
    /// Above all numbers that the source may have given, also after the point.
    pub floors: Floors,
    /// With the source's own `journalUrl`.
    settings: Settings,
    kind: Kind,
}

impl Source {
    /// The newest point at `storageUrl`, or the last one up to `at`. If `earlier` begins with the token of an
    /// interrupted run with the same `at`, it is the point of that run.
    ///
    /// # Errors
    /// A text for the operator.
    pub fn open(settings: &Settings, at: Option<&At>, earlier: &[u8]) -> Result<Self, Failure> {
        let is_cluster = crate::is_cluster_prefix(settings)?;
        let open = async {
            let bucket = connect(settings)?;
            let (url, points) = (&bucket.0.report().status().url, bucket.points().await?);
            let request = Request { url, at };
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
            // If the source was stopped since the interrupted run, the operator expects everything.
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
        bucket: &Client<Objects>,
        id: PointId,
        points: &[PointId],
    ) -> Result<Self, Error> {
        let (point, mut newest) = (Point::load(bucket, id).await?, Point::default());
        for later in points.iter().rev().take_while(|it| **it > id) {
            newest = match Point::load(bucket, *later).await {
                // That may be why an older one is asked for.
                Err(Error::Absent(_) | Error::Damaged(_)) => continue,
                outcome => outcome?,
            };
            break;
        }
        let manifests = point
            .shards
            .iter()
            .chain(&newest.shards)
            .map(|it| &it.manifest);
        let mark = |it: &Manifest| str::from_utf8(&it.ledger_mark).ok()?.parse::<u64>().ok();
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
            kind: Kind::Cluster(point),
        })
    }

    fn of_backup(settings: &Settings, id: PointId) -> Result<Self, Error> {
        let point = StoredPoint::open(settings, Some(id.wall_ms))?;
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
            kind: Kind::Backup(point),
        })
    }

    /// The format of a copy.
    pub fn format(&self) -> Format {
        match &self.kind {
            Kind::Cluster(point) => point.cluster.format().max(Format::AUTOMATIC),
            Kind::Backup(point) => point.restore.point.format(),
        }
    }

    /// The number of shards, if the source is a cluster.
    pub fn cluster_shards(&self) -> Option<u32> {
        match &self.kind {
            Kind::Cluster(point) => Some(point.cluster.shards),
            Kind::Backup(_) => None,
        }
    }

    /// Refuses a new cluster whose objects would be among the source's.
    ///
    /// # Errors
    /// A text for the operator.
    pub fn refuse_overlap(&self, new: &Settings) -> Result<(), Failure> {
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
            Kind::Cluster(point) => point.journals.is_empty(),
            Kind::Backup(point) => point.restore.point.is_last && !point.restore.point.is_partial,
        }
    }

    /// Whether the point has all that the source has: its brokers had stopped, and none has started since.
    ///
    /// # Errors
    /// Those of the requests.
    pub fn has_everything(&self) -> Result<bool, Error> {
        let is_newest = async {
            if let Kind::Cluster(point) = &self.kind {
                // A broker with another `journalUrl` has its journal in the storage.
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

    /// Visits the topics of some shards, without reading their older entries. `needs_shard` takes the number of a shard
    /// and the count of all shards.
    ///
    /// # Errors
    /// A text for the operator.
    pub fn visit_topics(
        &self,
        needs_shard: &dyn Fn(u32, u32) -> bool,
        visit: &mut dyn FnMut(&TopicState),
    ) -> Result<(), Failure> {
        let read = async {
            match &self.kind {
                Kind::Backup(point) => {
                    let shards = point.restore.catalog.shards.len() as u32;
                    for number in (0..shards).filter(|it| needs_shard(*it, shards)) {
                        visit_shard(&point.shard(number).map_err(ReshardError::Log)?, visit)
                            .await?;
                    }
                }
                Kind::Cluster(point) => {
                    let files = Files::new(connect(&self.settings)?.0, CACHE_BYTES);
                    let manifests = point.shards.iter().map(|it| &it.manifest);
                    for manifest in
                        manifests.filter(|it| needs_shard(it.shard, point.cluster.shards))
                    {
                        visit_shard(
                            &ClusterShard::open(Rc::clone(&files), manifest).await?,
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

    /// Copies the point into so many shards. `shard_of` maps a topic's name to its new shard, if it is copied.
    ///
    /// # Errors
    /// A text for the operator.
    pub fn copy(
        &self,
        shards: u32,
        shard_of: &dyn Fn(&str) -> Option<u32>,
        to: Destination<'_>,
        progress: Progress<'_>,
    ) -> Result<Copied, Failure> {
        let copy = async {
            match &self.kind {
                Kind::Backup(point) => {
                    let mut plan = Plan::new(shards);
                    for number in 0..point.restore.catalog.shards.len() as u32 {
                        plan.add_part(point.shard(number).map_err(ReshardError::Log)?, shard_of)
                            .await?;
                    }
                    to.fill(plan, progress).await
                }
                Kind::Cluster(point) => {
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
        point: &Point,
        shards: u32,
        shard_of: &dyn Fn(&str) -> Option<u32>,
        progress: Progress<'_>,
    ) -> Result<Plan<ClusterShard<Objects>>, Failure> {
        let bytes = |it: &Manifest| {
            let segments = it.segments.iter().map(|it| it.bytes);
            segments
                .chain(it.checkpoint.map(|it| it.bytes))
                .sum::<u64>()
        };
        let manifests = point.shards.iter().map(|it| &it.manifest);
        let (mut done, total) = (0, manifests.clone().map(bytes).sum());
        let files = Files::new(connect(&self.settings)?.0, CACHE_BYTES);
        let mut plan = Plan::new(shards);
        for manifest in manifests {
            progress("loading the shards", done, total);
            let shard = ClusterShard::open(Rc::clone(&files), manifest).await?;
            let mut losses = shard.inventory().damage.clone();
            match plan.add_part(shard, shard_of).await.map_err(Failure::from) {
                Ok(()) => {
                    losses = plan
                        .last_added()
                        .map_or_else(Vec::new, |(it, topics)| it.absent(topics))
                }
                Err(error) if losses.is_empty() || damage(&error).is_none() => return Err(error),
                // What the replay has run into follows from the loss of the checkpoint.
                Err(_) => {}
            }
            if let Some(loss) = losses.into_iter().next() {
                return Err(Loss(loss).into());
            }
            done += bytes(manifest);
        }
        Ok(plan)
    }

    /// Holds the point during `work`. After a failure the hold is left to lapse, so that the next run finds the point.
    async fn held<T>(&self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let bucket = connect(&self.settings)?;
        let (mut hold, _) = Hold::take(&bucket, self.id, random_nonce()).await?;
        let outcome = match select(pin!(work), pin!(hold.keep(&bucket))).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right((never, _)) => match never {},
        };
        match &outcome {
            // It is no damage if the point has expired.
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
    shard: &impl StoredShard,
    visit: &mut dyn FnMut(&TopicState),
) -> Result<(), ReshardError> {
    let (state, _) = stored::recover(shard).await?;
    state.topics.values().for_each(visit);
    Ok(())
}

fn floors(epochs: impl Iterator<Item = u64>, first_ledger: u64) -> Floors {
    Floors {
        epoch: epochs.max().unwrap_or(0) + EPOCH_MARGIN,
        ledger: i64::try_from(first_ledger).unwrap_or(i64::MAX),
    }
}

/// What is lost or damaged, if that is the error.
fn damage(error: &Failure) -> Option<String> {
    let text = match error.downcast_ref() {
        Some(ReshardError::Damaged {
            topic,
            at,
            cause: cause @ WalError::Corrupt { .. },
        }) => {
            format!("entry {at} of {topic} cannot be read: {cause}")
        }
        Some(ReshardError::Log(cause) | ReshardError::Recover(RecoverError::Log(cause))) => {
            matches!(cause, WalError::Corrupt { .. }).then(|| cause.to_string())?
        }
        Some(ReshardError::Recover(cause)) => cause.to_string(),
        _ if error.is::<Loss>() => error.to_string(),
        _ => matches!(error.downcast_ref()?, Error::Absent(_) | Error::Damaged(_))
            .then(|| error.to_string())?,
    };
    // That remedy is for a data directory.
    Some(
        text.trim_end_matches(vela_log::REMEDY)
            .trim_end_matches(". ")
            .to_owned(),
    )
}

/// Adds the way forward to an error.
fn explain(error: Failure, is_cluster: bool) -> Failure {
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
