//! The [`ReadOnlyShardStorage`] implementation for a cluster's shard in the bucket.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::rc::Rc;

use bytes::Bytes;
use vela_log::TopicState;
use vela_log::sorted::{ShardFileId, SortedTableList};
use vela_log::stored::{
    ReadOnlyShardStorage, SalvagedBytes, SegmentBlockRange, StoredLogSegmentList,
};
use vela_log::wal::{Checkpoint, WalError};
use vela_object_store::{Bucket, ObjectStoreError};

use super::folder::{BLOCKS_SKIPPED, CheckpointWithSegments, READS_AT_ONCE, ShardFolderListing};
use crate::files::{BucketFileService, PART_BYTES};
use crate::format::{BucketFileId, SegmentRef, ShardStorageManifest};

/// A shard's log as recorded in the metadata store and the journals.
#[derive(Clone, Debug, Default)]
pub(super) struct ShardManifestAndJournalBlocks {
    /// The shard's newest known manifest.
    pub(super) manifest: ShardStorageManifest,
    /// The shard's log blocks from a broker's write-ahead journal, without padding and keyed by
    /// sequence number. Some may be damaged or missing.
    pub(super) blocks: BTreeMap<u64, Bytes>,
    /// Whether a newer manifest may have been lost. If so, files that `manifest` does not reference
    /// are used too.
    pub(super) is_open_ended: bool,
}

/// Reads a cluster's shard from the bucket as a [`ReadOnlyShardStorage`]. While brokers are running, the
/// caller must protect the shard's files from deletion with a `RestorePointDeletionLock`.
pub struct BucketShardReader<B> {
    folder: ShardFolderListing<B>,
    inventory: StoredLogSegmentList,
    checkpoint: Option<Checkpoint>,
    /// All known log segments of the shard, keyed by id.
    segments: BTreeMap<u64, SegmentRef>,
    /// Sequences of consecutive log blocks that exist only in a broker's write-ahead journal,
    /// treated as virtual log segments.
    in_journal: BTreeMap<u64, Bytes>,
    /// The file sizes of the shard's sorted tables, where known.
    sizes: RefCell<BTreeMap<ShardFileId, u64>>,
    /// The highest sorted table id of this state of the shard. Sorted tables with higher ids were
    /// written later.
    last_table: u64,
}

fn span(segment: &SegmentRef) -> SegmentBlockRange {
    SegmentBlockRange::packed(segment.first, segment.last, segment.bytes)
}

fn failed(error: ObjectStoreError) -> WalError {
    WalError::Bucket(format!("a shard's file: {error}"))
}

impl<B: Bucket + 'static> BucketShardReader<B> {
    /// Opens the shard as of `manifest`. `BucketFileService::serve` does not need to be running.
    ///
    /// # Errors
    /// Returns the error of a failed bucket request.
    pub async fn open(
        files: Rc<BucketFileService<B>>,
        manifest: &ShardStorageManifest,
    ) -> Result<Self, ObjectStoreError> {
        let manifest = manifest.clone();
        Self::of_log(
            files,
            &ShardManifestAndJournalBlocks {
                manifest,
                ..ShardManifestAndJournalBlocks::default()
            },
        )
        .await
    }

    /// Opens the shard including the blocks that only a journal has.
    ///
    /// # Errors
    /// Returns the error of a failed bucket request.
    pub(super) async fn of_log(
        files: Rc<BucketFileService<B>>,
        log: &ShardManifestAndJournalBlocks,
    ) -> Result<Self, ObjectStoreError> {
        let manifest = &log.manifest;
        let or_all = |known| if log.is_open_ended { u64::MAX } else { known };
        let mut shard = Self {
            folder: ShardFolderListing::list(files, manifest.shard).await?,
            inventory: StoredLogSegmentList {
                shard: manifest.shard,
                name: format!("shard {}", manifest.shard),
                // Use at least epoch 1, so that a shard that never had an owner is not reported as
                // having lost its log.
                epoch: manifest.epoch.max(1),
                ..StoredLogSegmentList::default()
            },
            checkpoint: None,
            segments: BTreeMap::new(),
            in_journal: BTreeMap::new(),
            sizes: RefCell::default(),
            last_table: or_all(manifest.last_table),
        };
        let (checkpoint, older) = shard.choose_checkpoint(log).await?.unzip();
        let (upto, end) = (
            checkpoint.as_ref().map_or(0, |it| it.upto),
            or_all(manifest.last),
        );
        let mut next = 1;
        for segment in older.iter().flatten().chain(&manifest.segments) {
            if segment.first >= next && segment.last <= end {
                shard.segments.insert(segment.first, *segment);
                next = segment.last + 1;
            }
        }
        shard.add_unnamed(upto + 1, manifest.last).await?;
        shard.add_unnamed(upto.max(manifest.last) + 1, end).await?;
        // A log segment before the checkpoint may be missing legitimately: it is deleted once it
        // has no needed entry.
        let counts = |it: &&SegmentRef| it.last > upto || shard.folder.has((**it).into());
        shard.inventory.spans = shard.segments.values().filter(counts).map(span).collect();
        shard.add_blocks(&log.blocks, upto);
        let last = shard.inventory.spans.last().map_or(0, |it| it.last_seq);
        shard.inventory.proven = last.max(upto).max(manifest.last);
        (shard.inventory.dropped_upto, shard.checkpoint) = (upto, checkpoint);
        Ok(shard)
    }

    /// Returns the manifest's checkpoint, or else the newest checkpoint that loads. Every
    /// checkpoint that an owner stored is a valid state of the shard.
    async fn choose_checkpoint(
        &mut self,
        log: &ShardManifestAndJournalBlocks,
    ) -> Result<Option<CheckpointWithSegments>, ObjectStoreError> {
        let (folder, manifest, mut named) = (&self.folder, &log.manifest, None);
        if let Some(it) = manifest.checkpoint {
            let (base, damage) = folder.checkpoint(it.into(), it.bytes).await?;
            self.inventory
                .damage
                .extend(damage.map(|it| it.to_string()));
            named = base;
        }
        if !log.is_open_ended && named.is_some() == manifest.checkpoint.is_some() {
            return Ok(named);
        }
        for file in folder.all().rev() {
            let is_named = manifest.checkpoint.map(BucketFileId::from) == Some(file);
            match file {
                _ if is_named && named.is_some() => break,
                // Skip the checkpoint of an unfinished repair.
                BucketFileId::Checkpoint(_, first @ BLOCKS_SKIPPED..)
                    if first > manifest.last + 1 => {}
                BucketFileId::Checkpoint(epoch, _)
                    if !is_named && (log.is_open_ended || epoch <= manifest.epoch) =>
                {
                    let (base, _) = folder.checkpoint(file, folder.measure(file).await?).await?;
                    if let Some(base) =
                        base.filter(|it| log.is_open_ended || it.0.upto <= manifest.last)
                    {
                        return Ok(Some(base));
                    }
                }
                _ => {}
            }
        }
        Ok(named)
    }

    /// Adds the log segments from the bucket listing that fill the gaps between the known ones,
    /// from log block `next` to `end`. Returns the added log segments.
    async fn add_unnamed(
        &mut self,
        mut next: u64,
        end: u64,
    ) -> Result<Vec<SegmentRef>, ObjectStoreError> {
        let mut found = Vec::new();
        for known in self.segments.values().take_while(|it| it.first <= end) {
            found.extend(self.folder.segments(next..=known.first - 1).await?);
            next = next.max(known.last + 1);
        }
        found.extend(self.folder.segments(next..=end).await?);
        self.segments.extend(found.iter().map(|it| (it.first, *it)));
        Ok(found)
    }

    /// Adds the log blocks after `upto` that are only in a broker's write-ahead journal, and not in
    /// any log segment.
    fn add_blocks(&mut self, blocks: &BTreeMap<u64, Bytes>, upto: u64) {
        let later = blocks
            .range(upto + 1..)
            .map(|(seq, block)| (*seq, &**block));
        let new = Vec::from_iter(later.filter(|(seq, _)| self.segment_with(*seq).is_none()));
        for run in new.chunk_by(|a, b| a.0 + 1 == b.0) {
            let content = Vec::from_iter(run.iter().map(|it| it.1)).concat();
            let first = run.first().map_or(0, |it| it.0);
            let span = SegmentBlockRange::packed(
                first,
                first + run.len() as u64 - 1,
                content.len() as u64,
            );
            self.inventory.spans.push(span);
            self.inventory.bad_segments.push(first);
            self.in_journal.insert(first, content.into());
        }
        self.inventory.spans.sort_by_key(|it| it.id);
    }

    fn segment_with(&self, seq: u64) -> Option<SegmentRef> {
        let (_, segment) = self.segments.range(..=seq).next_back()?;
        (seq <= segment.last).then_some(*segment)
    }

    /// Adds the log segments that the shard has dropped but that are still kept for restore points,
    /// so that a repair searches them too. Returns false if there are no such segments.
    ///
    /// # Errors
    /// Returns the error of a failed bucket request.
    pub(super) async fn add_retired(&mut self) -> Result<bool, ObjectStoreError> {
        let found = self.add_unnamed(1, self.inventory.dropped_upto).await?;
        self.inventory.retired.extend(found.iter().map(span));
        Ok(!found.is_empty())
    }

    /// Returns one message for each log segment before the shard's checkpoint that is missing
    /// although `topics` have entries in it.
    pub fn absent(
        &self,
        topics: impl Iterator<Item = impl Deref<Target = TopicState>>,
    ) -> Vec<String> {
        let blocks = topics.flat_map(|topic| {
            let extents = topic.ledgers.unsorted().flat_map(|it| it.extents.iter());
            Vec::from_iter(extents.map(|extent| extent.seq))
        });
        let needed = blocks.filter_map(|seq| self.segment_with(seq));
        let covered = needed.filter(|it| it.last <= self.inventory.dropped_upto);
        let absent = covered
            .map(BucketFileId::from)
            .filter(|it| !self.folder.has(*it));
        let sentence =
            |it: BucketFileId| ObjectStoreError::Absent(it.name(self.folder.shard, 0)).to_string();
        BTreeSet::from_iter(absent)
            .into_iter()
            .map(sentence)
            .collect()
    }

    /// Deduplicates `damage`, so that a missing file is reported once instead of once per pass.
    pub(super) fn condense(&self, damage: &mut Vec<String>) {
        let mut said = BTreeSet::new();
        damage.retain_mut(|line| {
            let name = line.split([' ', ',', ':']).next().unwrap_or_default();
            if BucketFileId::parse(self.folder.shard, name).is_some_and(|it| !self.folder.has(it)) {
                *line = ObjectStoreError::Absent(name.into()).to_string();
            }
            said.insert(line.clone())
        });
    }

    /// Returns all files in the shard's folder, regardless of which manifest they belong to.
    pub(super) fn listed(&self) -> impl Iterator<Item = BucketFileId> {
        self.folder.all()
    }

    /// Returns the file with this id, and its size if known.
    fn known(&self, id: ShardFileId) -> (BucketFileId, Option<u64>) {
        match id.as_segment().and_then(|id| self.segments.get(&id)) {
            Some(segment) => ((*segment).into(), Some(segment.bytes)),
            None => (
                BucketFileId::Table(id),
                self.sizes.borrow().get(&id).copied(),
            ),
        }
    }

    async fn sized(&self, id: ShardFileId) -> Result<(BucketFileId, u64), WalError> {
        let (file, known) = self.known(id);
        if let Some(size) = known {
            return Ok((file, size));
        }
        let size = self.folder.measure(file).await.map_err(failed)?;
        self.sizes.borrow_mut().insert(id, size);
        Ok((file, size))
    }

    fn blocks_of_journal(&self, id: ShardFileId) -> Option<&Bytes> {
        self.in_journal.get(&id.as_segment()?)
    }
}

impl<B: Bucket + 'static> ReadOnlyShardStorage for BucketShardReader<B> {
    fn inventory(&self) -> &StoredLogSegmentList {
        &self.inventory
    }

    fn name(&self, id: ShardFileId) -> String {
        let (shard, (file, size)) = (self.folder.shard, self.known(id));
        let name = file.name(shard, 0);
        match (id.as_segment(), file) {
            _ if self.blocks_of_journal(id).is_some() => {
                format!("the journal's blocks of shard {shard}")
            }
            (Some(first), BucketFileId::Table(_)) => {
                format!("the segment of shard {shard} from block {first}")
            }
            _ if size > Some(PART_BYTES) => format!("{}*", name.trim_end_matches('0')),
            _ => name,
        }
    }

    async fn checkpoint(&self) -> Result<Option<Checkpoint>, WalError> {
        Ok(self.checkpoint.clone())
    }

    async fn table_files(&self) -> Result<Vec<ShardFileId>, WalError> {
        let of_table = |file| match file {
            BucketFileId::Table(id) => (id.as_part()?.0 <= self.last_table).then_some(id),
            BucketFileId::Segment(..) | BucketFileId::Checkpoint(..) => None,
        };
        Ok(self.folder.all().filter_map(of_table).collect())
    }

    async fn size(&self, id: ShardFileId) -> Result<Option<u64>, WalError> {
        if let Some(blocks) = self.blocks_of_journal(id) {
            return Ok(Some(blocks.len() as u64));
        }
        let (file, size) = self.sized(id).await?;
        Ok(self.folder.has(file).then_some(size))
    }

    async fn read(
        &self,
        id: ShardFileId,
        offset: u64,
        len: usize,
    ) -> Result<SalvagedBytes, WalError> {
        let (folder, range) = (&self.folder, offset..offset + len as u64);
        if let Some(blocks) = self.blocks_of_journal(id) {
            let [from, to] = [range.start, range.end].map(|at| blocks.len().min(at as usize));
            let (bytes, damage) = (blocks.slice(from..to), None);
            return Ok(SalvagedBytes { bytes, damage });
        }
        let (file, size) = self.sized(id).await?;
        let (bytes, loss) = if folder.has(file) {
            let later = id
                .as_segment()
                .into_iter()
                .flat_map(|id| self.segments.range(id + 1..));
            let later = later
                .take(READS_AT_ONCE)
                .map(|(_, it)| (BucketFileId::from(*it), it.bytes));
            let later = later
                .filter(|it| folder.has(it.0))
                .flat_map(|it| folder.parts(it.0, it.1));
            let (files, parts, later) = (
                &folder.files,
                folder.parts(file, size),
                Vec::from_iter(later),
            );
            (files
                .salvage
                .read(&files.bucket, &parts, &later, range)
                .await)
                .map_err(failed)?
        } else {
            (Bytes::new(), Some(ObjectStoreError::Absent(self.name(id))))
        };
        let damage = loss.map(|it| it.to_string());
        Ok(SalvagedBytes { bytes, damage })
    }

    async fn verify(&self, id: ShardFileId) -> Result<Vec<String>, WalError> {
        let ((file, size), files) = (self.sized(id).await?, &self.folder.files);
        let parts = self.folder.parts(file, size);
        let losses = files.salvage.verify(&files.bucket, &parts).await;
        Ok(losses
            .map_err(failed)?
            .iter()
            .map(ObjectStoreError::to_string)
            .collect())
    }

    fn learn_sizes(&self, tables: &SortedTableList) {
        self.sizes.borrow_mut().extend(tables.sizes());
    }
}
