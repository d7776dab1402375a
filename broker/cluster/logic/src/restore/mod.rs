//! `vela restore` in place: fills etcd from the newest restore point and the journals that continue it.
//!
//! A restore claims the next generation, fences and replays the journals, stores the result as a restore point, and only
//! then writes to etcd. It deletes no object, and each run is a new generation, so it may be interrupted anywhere.

mod replay;
mod source;
mod target;

use std::ops::Range;

use bytes::Bytes;
use vela_object_store::{Bucket, Client, Error, PointId};

use self::replay::{Replayed, replay};
use self::source::Base;
pub use self::source::is_cluster;
use self::target::{Occupant, Target};
use crate::files::Files;
use crate::format::ClusterRecord;
use crate::generation;
use crate::join::{etcd_error, restore_mark};
use crate::points::Counter;
use crate::reader::Buckets;
use crate::store::CoordinationStore;

/// Broker ids that a restore leaves out. The lost etcd may have given some to brokers that have written nothing yet.
const STARTS_MARGIN: u64 = 10_000;
/// Equal points with which a generation begins, so that one may be lost.
const FIRST_POINTS: u64 = 2;
/// Journals that are replayed at once. Each takes about the memory that it took in its broker.
const JOURNALS_AT_ONCE: usize = 4;
/// Bytes of one journal that are downloaded at once, about.
const READ_BYTES: u64 = 64 << 20;
/// The flag of [`Request::salvage`].
const SALVAGE: &str = "--salvage";

/// What the operator has asked for.
#[derive(Clone, Default)]
pub struct Request {
    /// The new secret of the cluster.
    pub secret: Bytes,
    /// A random number.
    pub nonce: u64,
    /// As [`ClusterRecord::journal_url`].
    pub journal_url: String,
    /// `journalUrl` is a database. If the cluster still has a journal bucket, the restore point names it.
    pub has_database: bool,
    /// The number of shards that the cluster is expected to have; 0: any.
    pub shards: u32,
    /// A key that the metadata has if `clusterName` is right.
    pub name_key: Option<String>,
    /// Replaces the cluster's keys in etcd, and fences brokers that are running.
    pub force: bool,
    /// Goes on if the journal bucket or the store of a detour is lost.
    pub salvage: bool,
}

/// What a restore has done.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The point that it has begun with.
    pub point: PointId,
    /// The journals that it has replayed.
    pub journals: usize,
    /// The shards of the cluster.
    pub shards: u32,
    /// The keys of metadata.
    pub keys: usize,
    /// Why newer points were passed over.
    pub skipped: Vec<String>,
    /// What the journals lack.
    pub losses: Vec<String>,
    /// Revisions of the lost etcd whose changes of metadata are in no journal, though later ones are.
    pub lost_revisions: Option<Range<u64>>,
    /// The shards that are not served until `vela repair` has run.
    pub waiting: Vec<u32>,
}

/// Where the journals are.
struct Sources<'a, B> {
    buckets: Buckets<'a, B>,
    /// False if the journal bucket is lost.
    has_journals: bool,
    salvages: bool,
}

fn refuse<T>(text: impl Into<String>) -> Result<T, Error> {
    Err(Error::Refused(text.into()))
}

fn overtaken<T>() -> Result<T, Error> {
    refuse(
        "another `vela restore` of this cluster has started in the meantime, and supersedes this one",
    )
}

/// Restores the cluster whose shards are in `files` into `etcd`.
///
/// # Errors
/// `Refused` with a text for the operator; otherwise those of the requests. The call may be repeated.
pub async fn restore<B: Bucket + 'static>(
    etcd: &impl CoordinationStore,
    files: &Files<B>,
    journal: &Client<B>,
    request: &Request,
) -> Result<Restored, Error> {
    let storage = &files.bucket;
    // A restore that cannot succeed must not fence a broker.
    let planned = Base::newest(storage).await?;
    planned.check(storage, request).await?;
    let (recorded, mut request) = (&planned.point.cluster.journal_url, request.clone());
    // Any other `journalUrl` is that of detours, which the journals name themselves.
    let journal = match recorded.is_empty() || request.has_database {
        true => {
            request.journal_url.clone_from(recorded);
            &Client(journal.0.open(recorded)?)
        }
        false => journal,
    };
    let sources = Sources {
        buckets: Buckets::new(&planned.point.cluster, storage, journal),
        has_journals: planned.has_journals(journal, &request).await?,
        salvages: request.salvage,
    };
    let generation = claim(etcd, storage, planned, &sources.buckets, &request).await?;

    let Replayed {
        mut point,
        metadata,
        report,
    } = replay_newest(files, &sources).await?;
    point.cluster = ClusterRecord {
        generation,
        migrating: false,
        // The journals may have gone on in the new format.
        earlier_format: 0,
        journal_url: request.journal_url.clone(),
        secret: request.secret.clone(),
        ..point.cluster
    };
    tracing::info!(generation, "storing the result as a restore point");
    let counter = |number| Counter { generation, number };
    for number in 1..=FIRST_POINTS {
        let id = counter(number).at(storage.0.wall_ms());
        point.clone().store(storage, id, metadata.clone()).await?;
    }
    // After the points: with a mark, an empty store of journals no longer counts as lost.
    restore_mark(storage, &point.cluster).await?;
    restore_mark(journal, &point.cluster).await?;

    let target = Target::seize(etcd, &point.cluster).await?;
    target.fill(&point, counter(FIRST_POINTS), metadata).await?;
    // A restore that begins after this look finds the points above.
    if generation::last(storage).await? > generation {
        return overtaken();
    }
    target.open(&point.cluster).await?;
    Ok(report)
}

/// Makes the last checks, and claims the next generation.
async fn claim<B: Bucket>(
    etcd: &impl CoordinationStore,
    storage: &Client<B>,
    planned: Base,
    buckets: &Buckets<'_, B>,
    request: &Request,
) -> Result<u64, Error> {
    let last = generation::last(storage).await?;
    planned.check_lineage(storage, buckets, last).await?;
    let check_occupant = async || {
        let occupant = Occupant::read(etcd, planned.point.cluster.id).await?;
        if !request.force && !occupant.is_vacant() && !planned.is_unused(buckets).await? {
            return refuse(
                "the metadata store has keys of this cluster. If they are out of date, stop all brokers and add --force to replace them",
            );
        }
        Ok(occupant)
    };
    let occupant = check_occupant().await?;
    if !request.force {
        planned.await_silence(storage, buckets).await?;
    }
    if !request.salvage {
        Box::pin(planned.check_detours(storage, buckets)).await?;
    }
    // Brokers that wait for their tables to be copied back would stop on finding empty ones, so only an accepted restore creates them.
    etcd.initialize().await.map_err(etcd_error)?;
    // A missing table does not prove that there are no keys: a restore of the database may have brought them back meanwhile.
    if !occupant.is_initialized {
        check_occupant().await?;
    }
    let generation = last.max(planned.newest.generation) + 1;
    if !generation::claim(storage, generation, request.nonce).await? {
        return overtaken();
    }
    Ok(generation)
}

async fn replay_newest<B: Bucket + 'static>(
    files: &Files<B>,
    sources: &Sources<'_, B>,
) -> Result<Replayed, Error> {
    // A further pass follows only if a leader that still runs has stored a point, and may have trimmed the journals.
    loop {
        let base = Base::newest(&files.bucket).await?;
        let newest = base.newest;
        let replayed = replay(base, files, sources).await?;
        if replayed.report.losses.is_empty() || files.bucket.points().await?.last() == Some(&newest)
        {
            return Ok(replayed);
        }
    }
}
