//! Claiming a bucket prefix, which makes a process its only writer.
//!
//! A process becomes the writer by creating the `writers/` object with the next generation number.
//! The name of every object that it writes contains that generation, so two writers never write the
//! same name. Only deletion needs fencing; see `sweep.rs`.

use futures_util::{StreamExt, stream};
use vela_base::format::Format;

use crate::fence::{BackupFencingToken, VERIFIED_MAX};
use crate::format::{
    BackupCatalog, BackupWriterRecord, BucketOwnershipRecord, CLUSTER, ObjectIdRange,
};
use crate::object_set::summarize_names;
use crate::records::{BackupRecordReader, writer_name};
use crate::{Bucket, BucketClient, ObjectStoreError};

/// The broker that writes a backup is considered stopped when it has made no restore point for this
/// many backup intervals.
const SILENT_INTERVALS: u64 = 3;
/// Interval for polling the bucket for signs that the previous backup writer is still running, in
/// milliseconds.
const WATCH_MS: u64 = 1000;
/// Maximum number of tokens (random ids of attempts to claim a bucket prefix) that a data directory
/// remembers from attempts with an unknown outcome.
pub(crate) const TOKENS_MAX: usize = 64;
/// Suffix for error messages that explains how to move a data directory to its own prefix.
pub(crate) const RELOCATE: &str =
    "`vela relocate --data-dir DIR --storage-url NEW` moves the data directory to a new prefix";
/// Suffix for error messages that explains how to recover from the loss of a whole prefix.
pub(crate) const IF_GONE: &str = "If the backup is permanently lost, give the broker a new prefix. Offloaded files \
    must be given up first, with `vela repair --data-dir DIR --bucket-is-lost`";

/// A process that is trying to claim a bucket prefix as its writer.
#[derive(Clone, Debug)]
pub struct BucketOwnershipRequest {
    /// URL of the bucket and prefix to claim.
    pub url: String,
    /// The record that will identify the process in the bucket as the backup's writer. The storage
    /// format and start time are filled in when the prefix is claimed.
    pub writer: BackupWriterRecord,
}

/// The operations on a broker's data directory that are needed to become the only writer of a
/// bucket prefix.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait BackupDataDir {
    /// Returns the storage format version that may be written to the data directory.
    fn format(&self) -> Format;

    /// Returns the data directory's stored record of the bucket prefix that it has claimed.
    fn binding(&self) -> BucketOwnershipRecord;

    /// Durably replaces the data directory's record of the bucket prefix that it has claimed.
    async fn bind(&self, binding: BucketOwnershipRecord) -> Result<(), ObjectStoreError>;

    /// Returns whether the data directory has offloaded files, which exist only in a bucket.
    fn has_offloaded(&self) -> bool;

    /// Returns the ranges of consecutive objects that store the offloaded files.
    fn offloaded(&self) -> Vec<ObjectIdRange> {
        Vec::new()
    }

    /// Returns whether the shard's local log ended before `block` in `epoch` (one period between
    /// opening and closing the log), which means that the directory is older than the backup.
    fn lacks(&self, shard: u32, epoch: u64, block: u64) -> bool;
}

/// Makes a broker the only writer of the bucket prefix. Returns the fencing token that proves this,
/// and the list of files that are already uploaded.
///
/// # Errors
/// Returns `Refused` if the bucket belongs to another data directory, or to another copy of this
/// one. After any other error the call may be retried with the same `applicant`.
pub async fn claim(
    client: &BucketClient<impl Bucket>,
    directory: &impl BackupDataDir,
    applicant: &BucketOwnershipRequest,
) -> Result<(BackupFencingToken, BackupCatalog), ObjectStoreError> {
    let (url, token) = (&applicant.url, applicant.writer.token);
    let (generation, format) = loop {
        let mut binding = directory.binding();
        let last = last_writer(client, &binding, applicant).await?;
        let earlier = last.as_ref().map(|(_, it)| it.format()).unwrap_or_default();
        let previous = last.as_ref().map(|(generation, _)| *generation);
        if let Some((generation, _)) = last.as_ref().filter(|(_, it)| it.token == token) {
            break (*generation, earlier);
        }
        check_successor(client, directory, applicant, last).await?;
        if let Some(generation) = previous {
            check_not_older(client, directory, generation).await?;
        }
        let next = previous.map_or(1, |it| it + 1);
        // Persist the random id of this claim of the prefix before creating the writer record in
        // the bucket, so that after a crash the broker recognizes the record as its own.
        if !binding.tokens.contains(&token) {
            if binding.tokens.len() >= TOKENS_MAX {
                binding.tokens.remove(1);
            }
            binding.tokens.push(token);
            directory.bind(binding).await?;
        }
        let format = directory.format().max(earlier);
        if let Some(format) = create(client, next, &applicant.writer, format).await? {
            break (next, format);
        }
    };
    directory
        .bind(confirmed(directory.binding(), url, token))
        .await?;
    // Read the newest restore point only after claiming the prefix, when no earlier backup writer
    // can delete its objects any more.
    let uploaded = match client.points().await?.last() {
        Some(newest) => client.catalog(*newest).await.map(|(_, catalog)| catalog),
        None => Ok(BackupCatalog::default()),
    };
    let fence = BackupFencingToken {
        generation,
        token,
        format,
    };
    Ok((fence, or_nothing(uploaded)?))
}

/// Runs the checks of [`claim`] that need no open log. Changes neither the directory nor the bucket.
///
/// # Errors
/// Same as `claim`, except that an outdated copy of the data directory is not detected.
pub async fn check_claim(
    client: &BucketClient<impl Bucket>,
    directory: &impl BackupDataDir,
    applicant: &BucketOwnershipRequest,
) -> Result<(), ObjectStoreError> {
    let last = last_writer(client, &directory.binding(), applicant).await?;
    check_successor(client, directory, applicant, last).await
}

/// Returns the generation and the record of the prefix's last backup writer, if it has had one.
async fn last_writer(
    client: &BucketClient<impl Bucket>,
    binding: &BucketOwnershipRecord,
    applicant: &BucketOwnershipRequest,
) -> Result<Option<(u64, BackupWriterRecord)>, ObjectStoreError> {
    match client.last_writer().await {
        Err(ObjectStoreError::Absent(_) | ObjectStoreError::Damaged(_)) => {
            own_damaged(client, binding, applicant).await.map(Some)
        }
        last => last,
    }
}

/// Checks that the data directory may follow the prefix's `last` backup writer.
async fn check_successor(
    client: &BucketClient<impl Bucket>,
    directory: &impl BackupDataDir,
    applicant: &BucketOwnershipRequest,
    last: Option<(u64, BackupWriterRecord)>,
) -> Result<(), ObjectStoreError> {
    let (url, binding) = (&applicant.url, directory.binding());
    let Some((generation, last)) = last else {
        return check_vacant(client, directory, url).await;
    };
    let is_own = binding.tokens.contains(&last.token)
        || (binding.earlier.contains(&last.token) && !directory.has_offloaded());
    if !is_own {
        return Err(ObjectStoreError::Refused(format!(
            "{url} belongs to another broker ({}). Give each broker a prefix of its own, or use `vela restore` \
             to take the other's place. {RELOCATE}",
            last.description
        )));
    }
    if last.place != applicant.writer.place {
        await_silence(client, generation, &last).await?;
    }
    check_whole_copy(client, directory, url).await
}

/// Checks that the data directory may start a new backup at a bucket prefix that has no record of
/// an earlier backup writer.
async fn check_vacant(
    client: &BucketClient<impl Bucket>,
    directory: &impl BackupDataDir,
    url: &str,
) -> Result<(), ObjectStoreError> {
    let own = directory.binding().url;
    // The bucket prefix that this directory already uses should not be empty; it may be unmounted.
    if own == url {
        return Err(ObjectStoreError::Local(format!(
            "{url} is empty, but had this directory's backup. {IF_GONE}"
        )));
    }
    if directory.has_offloaded() {
        let own = if own.is_empty() {
            "another prefix"
        } else {
            &own
        };
        return Err(ObjectStoreError::Refused(format!(
            "{url} is empty, but the data directory has files that were offloaded to {own}. Correct the URL, or copy them \
             with `vela relocate --data-dir DIR --storage-url {url}`"
        )));
    }
    check_no_cluster(client, url).await
}

/// Rejects a copy of the data directory's bucket prefix that lacks offloaded files, because those
/// files would be unreachable once the directory switches to the copy.
async fn check_whole_copy(
    client: &BucketClient<impl Bucket>,
    directory: &impl BackupDataDir,
    url: &str,
) -> Result<(), ObjectStoreError> {
    let own = directory.binding().url;
    if own == url || !directory.has_offloaded() {
        return Ok(());
    }
    match summarize_names(client.missing(directory.offloaded().into_iter()).await?) {
        Some(names) => Err(ObjectStoreError::Refused(format!(
            "{url} is an incomplete copy of {own}: it lacks {names}, which offloaded files need. \
             `vela relocate --data-dir DIR --storage-url {url}` completes it"
        ))),
        None => Ok(()),
    }
}

/// Rejects a bucket prefix that belongs to a cluster. Otherwise a broker that was meant to join the
/// cluster would send receipts for messages that the cluster never receives.
pub(crate) async fn check_no_cluster(
    client: &BucketClient<impl Bucket>,
    url: &str,
) -> Result<(), ObjectStoreError> {
    match client.retry(async || client.get(CLUSTER, None).await).await {
        Err(ObjectStoreError::Absent(_)) => Ok(()),
        Err(error) => Err(error),
        Ok(_) => Err(ObjectStoreError::Refused(format!(
            "{url} belongs to a cluster. To join it, set metadataStoreUrl; for a backup, use another \
             prefix"
        ))),
    }
}

/// Returns the sequence number (generation) of the last backup writer, whose record in the bucket
/// is damaged or lost.
///
/// # Errors
/// Fails if a request fails. Returns `Local` if the previous generation does not exist, because
/// claiming the next generation would then lock out no writer.
pub(crate) async fn damaged_generation(
    client: &BucketClient<impl Bucket>,
) -> Result<u64, ObjectStoreError> {
    let generation = client.last_generation().await?.unwrap_or(0);
    let name = writer_name(generation);
    match client.writer(generation).await {
        Err(ObjectStoreError::Damaged(_)) => {}
        Err(error) => return Err(error),
        // The backup writer's record is missing, so its sequence number (generation) is known only
        // from its restore points.
        Ok(None) => return Ok(generation),
        Ok(_) => {
            return Err(ObjectStoreError::Failed(format!(
                "repeated reads of {name} returned different results"
            )));
        }
    }
    match client.writer(generation.saturating_sub(1)).await {
        Ok(None) if generation != 1 => Err(ObjectStoreError::Local(format!(
            "object {name} of the bucket is damaged, and follows no other. Delete it if no broker has written it"
        ))),
        Ok(_) | Err(ObjectStoreError::Damaged(_)) => Ok(generation),
        Err(error) => Err(error),
    }
}

/// Returns a substitute for the last backup writer's damaged or lost record, provided that the
/// writer was this data directory. Writer records are never deleted, so if no other one holds the
/// random id (token) of the directory's last claim of the prefix, the damaged one must have held
/// it.
async fn own_damaged(
    client: &BucketClient<impl Bucket>,
    binding: &BucketOwnershipRecord,
    applicant: &BucketOwnershipRequest,
) -> Result<(u64, BackupWriterRecord), ObjectStoreError> {
    check_no_cluster(client, &applicant.url).await?;
    let generation = damaged_generation(client).await?;
    let unknown = || {
        ObjectStoreError::Local(format!(
            "object {} of the bucket is damaged or lost, and may be another broker's. `vela restore --force` takes the prefix \
             over, and {RELOCATE}",
            writer_name(generation)
        ))
    };
    let token = (binding.tokens.first()).filter(|_| binding.url == applicant.url);
    let token = *token.ok_or_else(unknown)?;
    // There is no earlier backup writer record to identify the bucket. Require a complete restore
    // point, to rule out a bare mount point that received a stray upload.
    if generation == 1
        && let Some(newest) = client.points().await?.last()
    {
        client.catalog(*newest).await?;
    }
    let earlier = stream::iter((1..generation).rev()).map(|it| client.writer(it));
    let mut earlier = earlier.buffered(VERIFIED_MAX);
    while let Some(writer) = earlier.next().await {
        match writer {
            Ok(Some(writer)) if writer.token != token => {}
            Ok(_) | Err(ObjectStoreError::Damaged(_)) => return Err(unknown()),
            Err(error) => return Err(error),
        }
    }
    let writer = BackupWriterRecord {
        token,
        // Leave `place` (the identity of the locked directory) empty: the backup writer may be a
        // copy of this directory that is still running.
        place: String::new(),
        description: "a copy of this data directory".into(),
        ..applicant.writer.clone()
    };
    Ok((generation, writer))
}

/// Returns the data directory's record of its bucket prefix, updated after the prefix was claimed
/// successfully. The random ids (tokens) with which the previous prefix was claimed are kept, in
/// case the new prefix was configured by mistake.
pub(crate) fn confirmed(
    mut binding: BucketOwnershipRecord,
    url: &str,
    token: u64,
) -> BucketOwnershipRecord {
    let tokens = std::mem::replace(&mut binding.tokens, vec![token]);
    if std::mem::replace(&mut binding.url, url.to_owned()) != url {
        (binding.earlier).extend(tokens.into_iter().filter(|it| *it != token));
        (binding.earlier).drain(..binding.earlier.len().saturating_sub(TOKENS_MAX));
    }
    binding
}

/// Replaces a restore point's missing or damaged file list with an empty one, so that an unreadable
/// restore point does not block new backups.
fn or_nothing(
    catalog: Result<BackupCatalog, ObjectStoreError>,
) -> Result<BackupCatalog, ObjectStoreError> {
    match catalog {
        Err(ObjectStoreError::Absent(_) | ObjectStoreError::Damaged(_)) => {
            Ok(BackupCatalog::default())
        }
        other => other,
    }
}

/// Creates the bucket record of backup writer number `generation` and returns the storage format
/// recorded in it. Returns `None` if another process has taken that number.
pub(crate) async fn create(
    client: &BucketClient<impl Bucket>,
    generation: u64,
    writer: &BackupWriterRecord,
    format: Format,
) -> Result<Option<Format>, ObjectStoreError> {
    let writer = BackupWriterRecord {
        format: format.number(),
        started_ms: client.0.wall_ms(),
        ..writer.clone()
    };
    let name = writer_name(generation);
    match client.put_sealed(&name, &writer, true).await {
        // The existing writer record may be from an earlier attempt whose response was lost,
        // possibly from before `vela upgrade`.
        Err(ObjectStoreError::Exists(_)) => match client.writer(generation).await? {
            Some(found) => Ok((found.token == writer.token).then(|| found.format())),
            None => Err(ObjectStoreError::Failed(format!("{name} is being created"))),
        },
        other => other.map(|()| Some(format)),
    }
}

/// Waits until the previous backup writer has stopped or has made no restore point for long enough.
/// This protects a running broker from an operator's mistake; data safety does not depend on it.
pub(crate) async fn await_silence(
    client: &BucketClient<impl Bucket>,
    generation: u64,
    writer: &BackupWriterRecord,
) -> Result<(), ObjectStoreError> {
    let newest = async || {
        let points = client.points().await?;
        Ok::<_, ObjectStoreError>(points.into_iter().rfind(|it| it.generation == generation))
    };
    let first = newest().await?;
    match first {
        Some(id) if client.point(id).await.is_ok_and(|it| it.is_last) => return Ok(()),
        _ => {}
    }
    let heard_ms = first.map_or(writer.started_ms, |id| id.wall_ms);
    let silent_ms = client.0.wall_ms().saturating_sub(heard_ms);
    let wait_ms = (SILENT_INTERVALS * writer.interval_ms).saturating_sub(silent_ms);
    let until = client.0.now_ms() + wait_ms;
    while let Some(left @ 1..) = until.checked_sub(client.0.now_ms()) {
        client.0.sleep(left.min(WATCH_MS)).await;
        match newest().await? {
            same if same == first => {}
            Some(id) if client.point(id).await?.is_last => break,
            _ => {
                return Err(ObjectStoreError::Refused(format!(
                    "another broker ({}) is running and writes to this prefix. Stop it first, or use `vela restore --copy`, which does not disturb it",
                    writer.description
                )));
            }
        }
    }
    Ok(())
}

/// Rejects a data directory that is an outdated copy of the directory that made the newest restore
/// point.
async fn check_not_older(
    client: &BucketClient<impl Bucket>,
    directory: &impl BackupDataDir,
    generation: u64,
) -> Result<(), ObjectStoreError> {
    let points = client.points().await?;
    let Some(newest) = points.last().filter(|it| it.generation == generation) else {
        return Ok(());
    };
    let catalog = or_nothing(client.catalog(*newest).await.map(|(_, it)| it))?;
    let mut shards = (0..).zip(&catalog.shards);
    match shards.find(|(number, it)| directory.lacks(*number, it.epoch, it.last_block)) {
        Some((number, _)) => Err(ObjectStoreError::Refused(format!(
            "the backup has messages of shard {number} that the data directory lacks. \
             Use `vela restore` to get them. To continue without them, {RELOCATE}"
        ))),
        None => Ok(()),
    }
}
