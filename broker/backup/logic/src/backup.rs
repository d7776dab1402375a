//! The rounds of a backup: take a snapshot, upload what is new in it, and write a restore point.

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
use vela_base::format::{Feature, Format};

use crate::buffers::Buffers;
use crate::claim::IF_GONE;
use crate::format::{Catalog, File, Metadata, Point, Run, Shard, Writer};
use crate::losses::{self, Losses};
use crate::object::{OBJECT_BYTES, ObjectId};
use crate::object_set::ObjectSet;
use crate::sweep::{SWEEP_MAX, sweep};
use crate::{Bucket, Client, Error, Fence, PointId, Status};

/// A file's last run below this size is uploaded again with what follows it, so that a slow log has few objects.
const SHORT_RUN: u64 = 256 << 10;
/// The pause after a round has failed, milliseconds. It doubles up to the interval.
const PAUSE_MS: u64 = 500;
/// Milliseconds between two sweeps, at most.
const SWEEP_EVERY_MS: u64 = 3_600_000;

/// The settings of a backup.
#[derive(Copy, Clone, Debug)]
pub struct Config {
    /// Milliseconds from the beginning of one round to that of the next.
    pub interval_ms: u64,
    /// Milliseconds for which restore points are kept.
    pub retention_ms: u64,
    /// Objects that are uploaded at the same time.
    pub uploads: usize,
}

/// A data directory at one moment.
#[derive(Debug)]
pub struct Snapshot {
    /// Each shard, or why it cannot be read. Offloaded files have their runs, and others none.
    pub shards: Vec<Result<Shard, Error>>,
    /// Changes whenever the metadata does.
    pub metadata_version: u64,
    /// The metadata, read after the shards, and the end of the ledger ids in it. `None` if it has the known version.
    pub metadata: Option<(Metadata, u64)>,
    /// The format of the directory, read last.
    pub format: Format,
}

/// Why a writer makes no further round.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum End {
    /// The broker has stopped, and the last point is stored.
    Stopped,
    /// The directory has a later format than the writer has stated. It needs a new claim, with another token.
    Upgraded,
}

/// The running broker, as its backup sees it.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait Source {
    /// Takes a snapshot of what is synced. Its files stay readable until they are uploaded or released.
    async fn snapshot(&self, known_metadata: Option<u64>) -> Result<Snapshot, Error>;

    /// The size of a file of the snapshot.
    async fn length(&self, shard: u32, file: &File) -> Result<u64, Error>;

    /// Exactly these bytes of a file of the snapshot.
    async fn read(&self, shard: u32, file: u64, range: Range<u64>) -> Result<Bytes, Error>;

    /// A file of the snapshot is in the bucket. Its objects stay for as long as it is in every snapshot.
    fn uploaded(&self, shard: u32, file: &File);

    /// The files that [`Fence::verify`] has not found whole since the last call, by shard and id.
    fn take_unverified(&self) -> Vec<(u32, u64)>;

    /// The bucket has lost a part of a file. It is uploaded again if it is still on the disk.
    fn lost(&self, shard: u32, file: u64);

    /// The snapshot is no longer needed.
    fn release(&self);

    /// Returns after this time, or sooner if a round is wanted or the broker has stopped.
    async fn wait(&self, ms: u64);

    /// Whether the logs are closed, so that the next snapshot is the last.
    fn has_stopped(&self) -> bool;

    /// Changes what the broker reports of its backup.
    fn report(&self, change: impl FnOnce(&mut Status));
}

/// What is to be uploaded of a file.
#[derive(Debug)]
struct Upload {
    shard: u32,
    /// The file as it is afterwards.
    file: File,
    /// Its objects that are new or lost, each with its range of the file.
    objects: Vec<(ObjectId, Range<u64>)>,
}

/// The metadata that is uploaded.
#[derive(Copy, Clone, Debug)]
struct StoredMetadata {
    version: u64,
    /// Of its bytes, which may be newer than the version.
    hash: u64,
    run: Run,
    ledger_end: u64,
}

/// The backup of one writer.
#[derive(Debug)]
pub struct Backup<'a, B, S> {
    client: &'a Client<B>,
    source: &'a S,
    config: Config,
    fence: Fence,
    /// Objects that are uploaded at the same time: fewer after a failure, since a slow link may have timed all out.
    uploads: usize,
    buffers: Buffers,
    next_serial: u64,
    next_point: u64,
    /// The files that are uploaded, by shard and id.
    files: BTreeMap<(u32, u64), File>,
    /// The bucket may lack what was uploaded: at the start, and after it has answered as another.
    is_in_doubt: bool,
    /// By shard: the file and the range that could not be read. It is read first, so that the rest is not uploaded again.
    unreadable: BTreeMap<u32, (File, Range<u64>)>,
    /// The catalog of the last point, and its run if this writer has stored it.
    catalog: (Catalog, Option<Run>),
    metadata: Option<StoredMetadata>,
    /// The object of this writer, as it was last read.
    writer: Option<Writer>,
    /// The objects that were known to be lost before the snapshot, which therefore keeps their files.
    lost: ObjectSet,
}

impl<'a, B: Bucket, S: Source> Backup<'a, B, S> {
    /// The backup of the writer that [`claim`](crate::claim) has returned.
    pub fn new(
        client: &'a Client<B>,
        source: &'a S,
        config: Config,
        (fence, uploaded): (Fence, Catalog),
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
            buffers: Buffers::default(),
            next_serial: 0,
            next_point: 0,
            files: files.collect(),
            catalog: (uploaded, None),
            metadata: None,
            writer: None,
            lost: ObjectSet::default(),
        }
    }

    /// The backup after [`End::Upgraded`]. Files keep their objects, with which they may be leaving the disk.
    #[must_use]
    pub fn continued_as(self, fence: Fence) -> Self {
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

    /// Makes rounds and sweeps.
    ///
    /// # Errors
    /// `Refused` when another process has taken over; any error of the last round.
    pub async fn run(&mut self) -> Result<End, Error> {
        let (has_point, losses) = (Cell::new(false), Losses::default());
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
                    Err(refused @ Error::Refused(_)) => return Err(refused),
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

    async fn rounds(&mut self, has_point: &Cell<bool>, losses: &Losses) -> Result<End, Error> {
        let mut backoff = Backoff::new(PAUSE_MS, self.config.interval_ms.max(PAUSE_MS));
        loop {
            let (began, is_last) = (self.client.0.now_ms(), self.source.has_stopped());
            let outcome = self.round(is_last, losses).await;
            self.source.release();
            let failure = outcome.as_ref().err().map(Error::to_string);
            self.source.report(|status| {
                status.failure = failure;
                status.lost_objects += losses.take_count();
            });
            match outcome {
                Err(error) if is_last || matches!(error, Error::Refused(_)) => return Err(error),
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

    async fn check_fence(&mut self, losses: &Losses) -> Result<(), Error> {
        let mut fenced = self.fence.glance(self.client).await;
        self.is_in_doubt |= matches!(fenced, Err(Error::Absent(_)));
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
        if !matches!(fenced, Err(Error::Failed(_))) {
            (self.source).report(|status| status.is_distrusted = fenced.is_err());
        }
        self.writer = Some(fenced.map_err(|error| match error {
            Error::Absent(_) => Error::Local(format!(
                "{error}, and may have lost the whole backup. {IF_GONE}"
            )),
            other => other,
        })?);
        Ok(())
    }

    async fn round(&mut self, is_last: bool, losses: &Losses) -> Result<Option<End>, Error> {
        // First, so that a bucket that is away keeps no file on the disk.
        self.check_fence(losses).await?;
        self.find_lost(losses).await?;
        let first_serial = self.next_serial;
        if let Some(run) = self.catalog.1.filter(|run| self.lost.meets(*run)) {
            self.store(encode(&self.catalog.0), Some(run), losses)
                .await?;
        }
        let (now_ms, wall_ms) = (self.client.0.now_ms(), self.client.0.wall_ms());
        let known = self.metadata.filter(|it| !self.lost.meets(it.run));
        let mut snapshot = self.source.snapshot(known.map(|it| it.version)).await?;
        if snapshot.format > self.fence.format {
            return Ok(Some(End::Upgraded));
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
            // A file system that was unmounted meanwhile has let the uploads go to its mount point.
            self.check_fence(losses).await?;
        }
        self.catalog = (catalog, Some(run));
        let point = Point {
            catalog: run,
            metadata: metadata.run,
            next_serial: self.next_serial,
            is_partial: unreadable.is_some(),
            is_last,
            ledger_end: metadata.ledger_end,
            format: match snapshot.format.allows(Feature::FormatCopies) {
                true => snapshot.format.in_backup(),
                false => 0,
            },
        };
        self.next_point += 1;
        let id = PointId {
            generation: self.fence.generation,
            number: self.next_point,
            wall_ms,
        };
        (self.client.put_sealed(&id.to_string(), &point, false)).await?;
        losses.stored_point(id, &point, &self.catalog.0);
        unreadable.map_or(Ok(()), Err)?;
        (self.source).report(|status| status.backed_up_ms = now_ms);
        Ok(is_last.then_some(End::Stopped))
    }

    /// Gathers the objects that this round is to upload again, and keeps their files on the disk.
    async fn find_lost(&mut self, losses: &Losses) -> Result<(), Error> {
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
        let new: ObjectSet = self.lost.iter().filter(|id| !known.has(*id)).collect();
        for (key, file) in &self.files {
            if file.runs.iter().any(|run| new.meets(*run)) && !unverified.contains(key) {
                self.source.lost(key.0, key.1);
            }
        }
        Ok(())
    }

    fn new_run(&mut self, bytes: u64) -> Run {
        let run = Run {
            generation: self.fence.generation,
            first: self.next_serial,
            bytes,
        };
        self.next_serial = run.serials().end;
        run
    }

    /// Stores bytes as a new run, or as the `lost` one that has had them.
    async fn store(
        &mut self,
        content: Bytes,
        lost: Option<Run>,
        losses: &Losses,
    ) -> Result<Run, Error> {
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
        snapshot: &mut Snapshot,
        losses: &Losses,
    ) -> Result<StoredMetadata, Error> {
        if let Some((metadata, ledger_end)) = snapshot.metadata.take() {
            let (content, version) = (encode(&metadata), snapshot.metadata_version);
            let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(&content);
            let lost = (self.metadata).filter(|it| (it.version, it.hash) == (version, hash));
            let run = self.store(content, lost.map(|it| it.run), losses).await?;
            self.metadata = Some(StoredMetadata {
                version,
                hash,
                run,
                ledger_end,
            });
        }
        (self.metadata).ok_or_else(|| Error::Local("the snapshot has no metadata".to_owned()))
    }

    /// Finds what is new in the snapshot, and forgets the files that are gone.
    async fn plan(&mut self, shards: &mut [Result<Shard, Error>]) -> Vec<Upload> {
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

    async fn plan_file(&mut self, shard: u32, file: &File) -> Result<Option<Upload>, Error> {
        if !file.runs.is_empty() {
            self.files.insert((shard, file.id), file.clone());
            return Ok(None);
        }
        let known = self.files.get(&(shard, file.id));
        let known = known.filter(|it| it.identity == file.identity && it.version <= file.version);
        let has_grown = known.is_none_or(|it| it.version < file.version);
        let is_whole = |it: &&File| !it.runs.iter().any(|run| self.lost.meets(*run));
        if let Some(known) = known.filter(|_| !has_grown).filter(is_whole) {
            self.source.uploaded(shard, known);
            return Ok(None);
        }
        let is_same = |it: &File| it.id == file.id && it.identity == file.identity;
        if let Some((_, range)) = self.unreadable.get(&shard).filter(|(it, _)| is_same(it)) {
            self.source.read(shard, file.id, range.clone()).await?;
            self.unreadable.remove(&shard);
        }
        let mut file = File {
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
        Ok(Some(Upload {
            shard,
            file,
            objects,
        }))
    }

    /// Gives a file a run for its new bytes.
    async fn grow(&mut self, shard: u32, file: &mut File) -> Result<Run, Error> {
        (file.runs).pop_if(|last| last.bytes < SHORT_RUN && !self.lost.meets(*last));
        let length = self.source.length(shard, file).await?;
        let Some(new @ 1..) = length.checked_sub(file.bytes()) else {
            let id = file.id;
            return Err(Error::Local(format!(
                "file {id:#x} of shard {shard} has {length} bytes, and {} were uploaded of an earlier version",
                file.bytes()
            )));
        };
        let run = self.new_run(new);
        file.runs.push(run);
        Ok(run)
    }

    /// Uploads the objects. A file that cannot be read fails its shard only.
    async fn upload(
        &mut self,
        uploads: &[Upload],
        shards: &mut [Result<Shard, Error>],
        losses: &Losses,
    ) -> Result<(), Error> {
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
                    // The few blocks that a held log still takes make no room.
                    if range.end - range.start == OBJECT_BYTES {
                        status.progress_ms = client.0.now_ms();
                    }
                }),
                (Err(error @ Error::Local(_)), Some(shard)) => {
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

    /// The catalog of a snapshot that is uploaded. A shard that could not be read is as in the last point, and its
    /// error is returned too.
    fn catalog(
        &self,
        shards: Vec<Result<Shard, Error>>,
    ) -> Result<(Catalog, Option<Error>), Error> {
        let (mut catalog, mut unreadable) = (Catalog::default(), None);
        let last = &self.catalog.0.shards;
        let is_resharded = last.len() != shards.len();
        for (number, shard) in (0..).zip(shards) {
            catalog.shards.push(match shard {
                Ok(mut shard) => {
                    for file in &mut shard.files {
                        let uploaded = self.files.get(&(number, file.id));
                        let lacking = || format!("file {:#x} was not uploaded", file.id);
                        *file = uploaded.ok_or_else(|| Error::Local(lacking()))?.clone();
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
