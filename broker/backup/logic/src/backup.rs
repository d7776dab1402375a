//! The backup loop. Each round takes a snapshot, uploads the new data in it, and writes a restore point.

mod source;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Range;
use std::pin::pin;

use bytes::Bytes;
use futures_util::future::{Either, select};
use futures_util::{StreamExt, stream};
use prost::Message;
use vela_base::backoff::Backoff;

pub use self::source::{BackupSource, DataDirSnapshot};
use crate::buffers::UploadBufferPool;
use crate::claim::IF_GONE;
use crate::format::{
    BackupCatalog, BackupFileEntry, BackupWriterRecord, ObjectIdRange, RestorePointRecord,
    ShardBackupSnapshot,
};
use crate::losses::{self, LostObjectTracker};
use crate::object::{OBJECT_BYTES, ObjectId};
use crate::object_set::ObjectIdSet;
use crate::sweep::{SWEEP_MAX, sweep};
use crate::{BackupFencingToken, Bucket, BucketClient, ObjectStoreError, RestorePointId};

/// If the data most recently uploaded for a growing file is smaller than this many bytes, it is
/// uploaded again together with the new data, so that a slowly growing log has few objects.
const SHORT_RUN: u64 = 256 << 10;
/// Initial backoff after a failed backup round, in milliseconds. It doubles up to the backup interval.
const PAUSE_MS: u64 = 500;
/// Maximum interval between garbage collections (sweeps) of the bucket, in milliseconds.
const SWEEP_EVERY_MS: u64 = 3_600_000;

/// The settings of a backup.
#[derive(Copy, Clone, Debug)]
pub struct BackupConfig {
    /// Interval between the starts of consecutive backup rounds, in milliseconds.
    pub interval_ms: u64,
    /// Retention time of restore points, in milliseconds.
    pub retention_ms: u64,
    /// Maximum number of concurrent object uploads.
    pub uploads: usize,
}

/// The reason why the backup loop has ended.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum BackupEndReason {
    /// The broker has stopped, and the final restore point is stored.
    Stopped,
    /// The data directory was upgraded to a newer storage format than this broker declared when it
    /// became the writer of the bucket prefix. The broker must claim the prefix again, under a new
    /// random claim id (token).
    Upgraded,
}

/// A planned upload for one file: its new bytes, and the parts whose objects the bucket has lost.
#[derive(Debug)]
struct PlannedFileUpload {
    shard: u32,
    /// The file's entry in the backup's file list, as it will be after the upload.
    file: BackupFileEntry,
    /// The new or lost objects to upload, each with the byte range of the file that it stores.
    objects: Vec<(ObjectId, Range<u64>)>,
}

/// Describes the most recently uploaded copy of the metadata store.
#[derive(Copy, Clone, Debug)]
struct UploadedMetadataBackup {
    version: u64,
    /// Hash of the uploaded metadata bytes, which may be newer than the metadata store's change
    /// counter in `version`.
    hash: u64,
    run: ObjectIdRange,
    ledger_end: u64,
}

/// State of the backup loop while this broker is the writer of the bucket prefix.
#[derive(Debug)]
pub struct BackupRunner<'a, B, S> {
    client: &'a BucketClient<B>,
    source: &'a S,
    config: BackupConfig,
    fence: BackupFencingToken,
    /// Current number of concurrent uploads. It is reduced after a failure, because on a slow link all uploads may have
    /// timed out.
    uploads: usize,
    buffers: UploadBufferPool,
    next_serial: u64,
    next_point: u64,
    /// The files already uploaded, keyed by shard and file id.
    files: BTreeMap<(u32, u64), BackupFileEntry>,
    /// Whether uploaded objects may be missing and must be checked. Set at startup, and after this
    /// broker's own writer record was found missing from the bucket.
    is_in_doubt: bool,
    /// For each shard, the byte range of a local file that last failed to read. That range is
    /// retried first, so that the shard's other data is not uploaded again in vain.
    unreadable: BTreeMap<u32, (BackupFileEntry, Range<u64>)>,
    /// The file list of the last restore point, and the objects that store that list if this broker
    /// uploaded it.
    catalog: (BackupCatalog, Option<ObjectIdRange>),
    metadata: Option<UploadedMetadataBackup>,
    /// The record with which this broker claimed the bucket prefix, as last read from the bucket.
    writer: Option<BackupWriterRecord>,
    /// Bucket objects that were known to be lost before the current backup snapshot was taken. The
    /// snapshot keeps their source files on disk, so that they can be uploaded again.
    lost: ObjectIdSet,
}

impl<'a, B: Bucket, S: BackupSource> BackupRunner<'a, B, S> {
    /// Creates the backup state from the results of [`claim`](crate::claim): the proof of write access and the list of files already
    /// uploaded.
    pub fn new(
        client: &'a BucketClient<B>,
        source: &'a S,
        config: BackupConfig,
        (fence, uploaded): (BackupFencingToken, BackupCatalog),
    ) -> Self {
        let files = (0..).zip(&uploaded.shards).flat_map(|(number, shard)| {
            (shard.files.iter()).map(move |file| ((number, file.id), file.clone()))
        });
        Self {
            client,
            source,
            config,
            fence,
            uploads: config.uploads,
            is_in_doubt: true,
            unreadable: BTreeMap::new(),
            buffers: UploadBufferPool::default(),
            next_serial: 0,
            next_point: 0,
            files: files.collect(),
            catalog: (uploaded, None),
            metadata: None,
            writer: None,
            lost: ObjectIdSet::default(),
        }
    }

    /// Continues the backup under a new claim of the bucket prefix after [`BackupEndReason::Upgraded`]. Files keep their existing objects,
    /// because the files may be in the middle of being offloaded.
    #[must_use]
    pub fn continued_as(self, fence: BackupFencingToken) -> Self {
        let new = Self::new(
            self.client,
            self.source,
            self.config,
            (fence, self.catalog.0),
        );
        Self {
            files: self.files,
            ..new
        }
    }

    /// Runs backup rounds and periodic garbage collection (sweeps) until the broker stops or its format is upgraded.
    ///
    /// # Errors
    /// Returns `Refused` if another process has taken over the bucket, or any error of the final round.
    pub async fn run(&mut self) -> Result<BackupEndReason, ObjectStoreError> {
        let (has_point, losses) = (Cell::new(false), LostObjectTracker::default());
        let (client, source, fence) = (self.client, self.source, self.fence);
        let retention_ms = self.config.retention_ms;
        let sweeps = async {
            let mut pause_ms = PAUSE_MS;
            loop {
                client.0.sleep(pause_ms).await;
                if !has_point.get() {
                    continue;
                }
                pause_ms = (retention_ms / 4).clamp(PAUSE_MS, SWEEP_EVERY_MS);
                match sweep(client, fence, retention_ms, &losses).await {
                    Err(refused @ ObjectStoreError::Refused(_)) => return Err(refused),
                    Err(error) => source.report(|it| it.sweep_failure = Some(error.to_string())),
                    Ok(swept) => source.report(|it| {
                        it.swept_objects += swept as u64;
                        it.sweep_failure = None;
                        pause_ms *= u64::from(swept < SWEEP_MAX);
                    }),
                }
            }
        };
        let (Either::Left((outcome, _)) | Either::Right((outcome, _))) =
            select(Box::pin(self.rounds(&has_point, &losses)), Box::pin(sweeps)).await;
        source.release();
        outcome
    }

    async fn rounds(
        &mut self,
        has_point: &Cell<bool>,
        losses: &LostObjectTracker,
    ) -> Result<BackupEndReason, ObjectStoreError> {
        let mut backoff = Backoff::new(PAUSE_MS, self.config.interval_ms.max(PAUSE_MS));
        loop {
            let (began, is_last) = (self.client.0.now_ms(), self.source.has_stopped());
            let outcome = self.round(is_last, losses).await;
            self.source.release();
            let failure = outcome.as_ref().err().map(ObjectStoreError::to_string);
            self.source.report(|status| {
                status.failure = failure;
                status.lost_objects += losses.take_count();
            });
            match outcome {
                Err(error) if is_last || matches!(error, ObjectStoreError::Refused(_)) => {
                    return Err(error);
                }
                Ok(Some(end)) => return Ok(end),
                Ok(None) => {
                    has_point.set(true);
                    backoff.reset();
                    let due = began + self.config.interval_ms;
                    (self.source.wait(due.saturating_sub(self.client.0.now_ms()))).await;
                }
                Err(_) => {
                    self.source.wait(backoff.delay()).await;
                    backoff.increase();
                }
            }
        }
    }

    async fn check_fence(&mut self, losses: &LostObjectTracker) -> Result<(), ObjectStoreError> {
        let mut fenced = self.fence.glance(self.client).await;
        self.is_in_doubt |= matches!(fenced, Err(ObjectStoreError::Absent(_)));
        if let (Err(error), Some(writer), (catalog, Some(run))) =
            (&fenced, &self.writer, &self.catalog)
        {
            let put = (self.fence).put_back(self.client, writer, (catalog, *run), error.clone());
            fenced = match put.await {
                Ok(name) => {
                    losses.count([name], "it is stored again");
                    self.fence.glance(self.client).await
                }
                Err(error) => Err(error),
            };
        }
        if !matches!(fenced, Err(ObjectStoreError::Failed(_))) {
            (self.source).report(|status| status.is_distrusted = fenced.is_err());
        }
        self.writer = Some(fenced.map_err(|error| match error {
            ObjectStoreError::Absent(_) => ObjectStoreError::Local(format!(
                "{error}, and may have lost the whole backup. {IF_GONE}"
            )),
            other => other,
        })?);
        Ok(())
    }

    async fn round(
        &mut self,
        is_last: bool,
        losses: &LostObjectTracker,
    ) -> Result<Option<BackupEndReason>, ObjectStoreError> {
        // Check that the bucket is reachable and still ours before taking the backup snapshot, so
        // that files are not kept on disk for an upload that cannot happen.
        self.check_fence(losses).await?;
        self.find_lost(losses).await?;
        let first_serial = self.next_serial;
        if let Some(run) = self.catalog.1.filter(|run| self.lost.intersects(*run)) {
            self.store(encode(&self.catalog.0), Some(run), losses)
                .await?;
        }
        let (now_ms, wall_ms) = (self.client.0.now_ms(), self.client.0.wall_ms());
        let known = self.metadata.filter(|it| !self.lost.intersects(it.run));
        let mut snapshot = self.source.snapshot(known.map(|it| it.version)).await?;
        if snapshot.format > self.fence.format {
            return Ok(Some(BackupEndReason::Upgraded));
        }
        let metadata = self.store_metadata(&mut snapshot, losses).await?;
        let uploads = self.plan(&mut snapshot.shards).await;
        let outcome = self.upload(&uploads, &mut snapshot.shards, losses).await;
        self.uploads = match outcome {
            Ok(()) => (self.uploads + 1).min(self.config.uploads),
            Err(_) => self.uploads.div_ceil(2),
        };
        outcome?;
        (self.source).report(|status| losses::describe(&self.lost, &snapshot.shards, status));
        let (catalog, unreadable) = self.catalog(snapshot.shards)?;
        let run = match self.catalog.1.filter(|_| catalog == self.catalog.0) {
            Some(run) => run,
            None => self.store(encode(&catalog), None, losses).await?,
        };
        if self.next_serial > first_serial {
            // Check the bucket's ownership again: if its file system was unmounted meanwhile, the uploads went to the bare mount point.
            self.check_fence(losses).await?;
        }
        self.catalog = (catalog, Some(run));
        let point = RestorePointRecord {
            catalog: run,
            metadata: metadata.run,
            next_serial: self.next_serial,
            is_partial: unreadable.is_some(),
            is_last,
            ledger_end: metadata.ledger_end,
            format: snapshot.format.number(),
        };
        self.next_point += 1;
        let id = RestorePointId {
            generation: self.fence.generation,
            number: self.next_point,
            wall_ms,
        };
        (self.client.put_sealed(&id.to_string(), &point, false)).await?;
        losses.stored_point(id, &point, &self.catalog.0);
        unreadable.map_or(Ok(()), Err)?;
        (self.source).report(|status| status.backed_up_ms = now_ms);
        Ok(is_last.then_some(BackupEndReason::Stopped))
    }

    /// Collects the lost bucket objects that this backup round must upload again, and keeps their
    /// source files on disk.
    async fn find_lost(&mut self, losses: &LostObjectTracker) -> Result<(), ObjectStoreError> {
        if self.is_in_doubt {
            let runs = self.files.values().flat_map(|it| it.runs.iter().copied());
            let runs = runs
                .chain(self.catalog.1)
                .chain(self.metadata.map(|it| it.run));
            losses.found(self.client.missing(runs).await?);
            self.is_in_doubt = false;
        }
        let unverified = self.source.take_unverified();
        (unverified.iter()).for_each(|(shard, id)| self.source.lost(*shard, *id));
        for file in unverified.iter().filter_map(|key| self.files.get(key)) {
            losses.found_unverified(&self.fence.unverified(self.client, file).await?);
        }
        let known = std::mem::replace(&mut self.lost, losses.lost());
        let new: ObjectIdSet = self.lost.iter().filter(|id| !known.has(*id)).collect();
        for (key, file) in &self.files {
            if file.runs.iter().any(|run| new.intersects(*run)) && !unverified.contains(key) {
                self.source.lost(key.0, key.1);
            }
        }
        Ok(())
    }

    fn new_run(&mut self, bytes: u64) -> ObjectIdRange {
        let run = ObjectIdRange {
            generation: self.fence.generation,
            first: self.next_serial,
            bytes,
        };
        self.next_serial = run.serials().end;
        run
    }

    /// Uploads `content` as new, consecutively numbered objects. If `lost` is given, reuses the
    /// names of those lost objects instead.
    async fn store(
        &mut self,
        content: Bytes,
        lost: Option<ObjectIdRange>,
        losses: &LostObjectTracker,
    ) -> Result<ObjectIdRange, ObjectStoreError> {
        let run = lost.unwrap_or_else(|| self.new_run(content.len() as u64));
        self.client.put_run(run, content).await?;
        for chunk in run.objects() {
            self.lost.remove(chunk.object);
            losses.replaced(chunk.object);
        }
        Ok(run)
    }

    async fn store_metadata(
        &mut self,
        snapshot: &mut DataDirSnapshot,
        losses: &LostObjectTracker,
    ) -> Result<UploadedMetadataBackup, ObjectStoreError> {
        if let Some((metadata, ledger_end)) = snapshot.metadata.take() {
            let (content, version) = (encode(&metadata), snapshot.metadata_version);
            let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(&content);
            let lost = (self.metadata).filter(|it| (it.version, it.hash) == (version, hash));
            let run = self.store(content, lost.map(|it| it.run), losses).await?;
            self.metadata = Some(UploadedMetadataBackup {
                version,
                hash,
                run,
                ledger_end,
            });
        }
        (self.metadata)
            .ok_or_else(|| ObjectStoreError::Local("the snapshot has no metadata".to_owned()))
    }

    /// Returns the uploads needed for the new data in the backup snapshot, and stops tracking files
    /// that no longer exist.
    async fn plan(
        &mut self,
        shards: &mut [Result<ShardBackupSnapshot, ObjectStoreError>],
    ) -> Vec<PlannedFileUpload> {
        let mut uploads = Vec::new();
        self.files.split_off(&(shards.len() as u32, 0));
        for (number, outcome) in (0..).zip(shards) {
            let Ok(shard) = outcome else { continue };
            let ids: BTreeSet<_> = shard.files.iter().map(|file| file.id).collect();
            let own = (number, 0)..=(number, u64::MAX);
            (self.files.extract_if(own, |(_, id), _| !ids.contains(id))).for_each(drop);
            let mut failure = None;
            for file in &shard.files {
                match self.plan_file(number, file).await {
                    Ok(upload) => uploads.extend(upload),
                    Err(error) => failure = Some(error),
                }
            }
            if let Some(error) = failure {
                *outcome = Err(error);
            }
        }
        uploads
    }

    async fn plan_file(
        &mut self,
        shard: u32,
        file: &BackupFileEntry,
    ) -> Result<Option<PlannedFileUpload>, ObjectStoreError> {
        if !file.runs.is_empty() {
            self.files.insert((shard, file.id), file.clone());
            return Ok(None);
        }
        let known = self.files.get(&(shard, file.id));
        let known = known.filter(|it| it.identity == file.identity && it.version <= file.version);
        let has_grown = known.is_none_or(|it| it.version < file.version);
        let is_whole =
            |it: &&BackupFileEntry| !it.runs.iter().any(|run| self.lost.intersects(*run));
        if let Some(known) = known.filter(|_| !has_grown).filter(is_whole) {
            self.source.uploaded(shard, known);
            return Ok(None);
        }
        let is_same = |it: &BackupFileEntry| it.id == file.id && it.identity == file.identity;
        if let Some((_, range)) = self.unreadable.get(&shard).filter(|(it, _)| is_same(it)) {
            self.source.read(shard, file.id, range.clone()).await?;
            self.unreadable.remove(&shard);
        }
        let mut file = BackupFileEntry {
            runs: known.map(|it| it.runs.clone()).unwrap_or_default(),
            ..file.clone()
        };
        let mut wanted = self.lost.within(&file.runs);
        if has_grown {
            wanted.add(self.grow(shard, &mut file).await?);
        }
        let (mut objects, mut end) = (Vec::new(), 0);
        for chunk in file.runs.iter().flat_map(|run| run.objects()) {
            end += chunk.len;
            if wanted.has(chunk.object) {
                objects.push((chunk.object, end - chunk.len..end));
            }
        }
        Ok(Some(PlannedFileUpload {
            shard,
            file,
            objects,
        }))
    }

    /// Allocates consecutively numbered objects for the bytes of `file` that are not uploaded yet.
    /// Appends that range of object ids to `file` and returns it.
    async fn grow(
        &mut self,
        shard: u32,
        file: &mut BackupFileEntry,
    ) -> Result<ObjectIdRange, ObjectStoreError> {
        (file.runs).pop_if(|last| last.bytes < SHORT_RUN && !self.lost.intersects(*last));
        let length = self.source.length(shard, file).await?;
        let Some(new @ 1..) = length.checked_sub(file.bytes()) else {
            let id = file.id;
            return Err(ObjectStoreError::Local(format!(
                "file {id:#x} of shard {shard} has {length} bytes, and {} were uploaded of an earlier version",
                file.bytes()
            )));
        };
        let run = self.new_run(new);
        file.runs.push(run);
        Ok(run)
    }

    /// Uploads the planned objects. An unreadable local file fails only its own shard.
    async fn upload(
        &mut self,
        uploads: &[PlannedFileUpload],
        shards: &mut [Result<ShardBackupSnapshot, ObjectStoreError>],
        losses: &LostObjectTracker,
    ) -> Result<(), ObjectStoreError> {
        let (client, source, buffers) = (self.client, self.source, &self.buffers);
        let objects = (uploads.iter()).flat_map(|it| it.objects.iter().map(move |part| (it, part)));
        let pending = objects.clone().map(|(_, (_, it))| it.end - it.start).sum();
        source.report(|status| status.pending_bytes = pending);
        let put = stream::iter(objects).map(|(upload, (object, range))| async move {
            let read = |part| source.read(upload.shard, upload.file.id, part);
            let outcome = buffers.upload(client, *object, range.clone(), read).await;
            (upload, *object, range, outcome)
        });
        let mut outcomes = pin!(put.buffered(self.uploads));
        let mut is_whole = true;
        while let Some((upload, object, range, outcome)) = outcomes.next().await {
            if outcome.is_ok() {
                self.lost.remove(object);
                losses.replaced(object);
            }
            match (outcome, shards.get_mut(upload.shard as usize)) {
                (Ok(()), _) => source.report(|status| {
                    status.pending_bytes -= range.end - range.start;
                    // Only full-size objects count as offload progress: uploading the few log
                    // blocks written while publishes are paused frees no disk space.
                    if range.end - range.start == OBJECT_BYTES {
                        status.progress_ms = client.0.now_ms();
                    }
                }),
                (Err(error @ ObjectStoreError::Local(_)), Some(shard)) => {
                    (*shard, is_whole) = (Err(error), false);
                    (self.unreadable).insert(upload.shard, (upload.file.clone(), range.clone()));
                }
                (Err(error), _) => return Err(error),
            }
            let is_last = upload.objects.last().is_some_and(|it| it.0 == object);
            if is_last && std::mem::replace(&mut is_whole, true) {
                source.uploaded(upload.shard, &upload.file);
                (self.files).insert((upload.shard, upload.file.id), upload.file.clone());
            }
        }
        Ok(())
    }

    /// Builds the catalog (file list) of an uploaded snapshot. An unreadable shard keeps its entry from the previous
    /// restore point, and its error is returned alongside the catalog.
    fn catalog(
        &self,
        shards: Vec<Result<ShardBackupSnapshot, ObjectStoreError>>,
    ) -> Result<(BackupCatalog, Option<ObjectStoreError>), ObjectStoreError> {
        let (mut catalog, mut unreadable) = (BackupCatalog::default(), None);
        let last = &self.catalog.0.shards;
        let is_resharded = last.len() != shards.len();
        for (number, shard) in (0..).zip(shards) {
            catalog.shards.push(match shard {
                Ok(mut shard) => {
                    for file in &mut shard.files {
                        let uploaded = self.files.get(&(number, file.id));
                        let lacking = || format!("file {:#x} was not uploaded", file.id);
                        *file = uploaded
                            .ok_or_else(|| ObjectStoreError::Local(lacking()))?
                            .clone();
                    }
                    shard
                }
                Err(error) => match last.get(number as usize).filter(|_| !is_resharded) {
                    Some(shard) => {
                        unreadable = Some(error);
                        shard.clone()
                    }
                    None => return Err(error),
                },
            });
        }
        Ok((catalog, unreadable))
    }
}

fn encode(message: &impl Message) -> Bytes {
    message.encode_length_delimited_to_vec().into()
}
