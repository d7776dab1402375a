//! Writes the output of a repair: new segments after the old ones, new checkpoints, and a manifest
//! without the damaged segments.
//!
//! The manifest is written last. Until then the new segments belong to an epoch that the manifest
//! does not list, so the broker refuses to open the shard and running the repair again completes
//! it. No file is removed before all of its data is synced in another file.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::checkpoints::{self, CheckpointFiles};
use super::inspect::in_file;
use super::manifest::{DroppedSegmentRange, LogEpochEndRecord, LogManifest};
use super::segment::{SEGMENT_HEADER_LEN, SegmentHeader, sync_dir};
use super::{ReadOnlyShardFiles, random_nonce, stub};
use vela_base::invariant::broken;
use vela_log::block::{Block, BlockBuilder, BufferPool, PAGE};
use vela_log::repair::ShardRepairOutput;
use vela_log::stored::{SegmentBlockLayout, SegmentBlockRange};

/// A new segment is closed at this size, in bytes.
const SEGMENT_LEN: u64 = 64 << 20;

/// An in-progress repair of one shard's files.
#[derive(Debug)]
pub(crate) struct ShardRepairWriter<'a> {
    files: &'a ReadOnlyShardFiles,
    /// The header for the next new segment. Its `first_seq` is the number of the next block to
    /// append.
    next: SegmentHeader,
    /// The log segments that the repair has written. They have temporary names, so a broker start
    /// deletes them.
    written: Vec<SegmentBlockRange>,
    open: Option<File>,
}

impl<'a> ShardRepairWriter<'a> {
    /// Starts a repair that continues the log in `epoch` with block `first_seq`.
    pub(crate) fn new(files: &'a ReadOnlyShardFiles, epoch: u64, first_seq: u64) -> Self {
        let next = SegmentHeader {
            shard: files.inventory.shard,
            // Skip one segment id, so that the manifest file can record blocks lost from the end of
            // the log as a deleted segment.
            id: files.last_id + 2,
            epoch,
            first_seq,
            nonce: random_nonce(),
        };
        Self {
            files,
            next,
            written: Vec::new(),
            open: None,
        }
    }

    /// Returns the random number (nonce) that the headers of the appended blocks must carry.
    pub(crate) fn nonce(&self) -> u64 {
        self.next.nonce
    }

    fn unfinished(&self, id: u64) -> PathBuf {
        self.files.path(id).with_extension("zeroing")
    }

    /// Appends the next block.
    pub(crate) fn append(&mut self, block: &Block) -> io::Result<()> {
        self.try_append(block).map_err(in_file(&self.files.dir))
    }

    fn try_append(&mut self, block: &Block) -> io::Result<()> {
        if self.open.is_none() {
            fs::create_dir_all(&self.files.dir)?;
            let file = File::create(self.unfinished(self.next.id))?;
            let file = self.open.insert(file);
            self.written
                .push(self.next.span(SEGMENT_HEADER_LEN as u64, false));
            let mut page = self.next.encode().to_vec();
            page.resize(SEGMENT_HEADER_LEN, 0);
            file.write_all(&page)?;
            self.next.id += 1;
        }
        if let (Some(file), Some(span)) = (&mut self.open, self.written.last_mut()) {
            file.write_all(block.bytes())?;
            span.bytes += block.bytes().len() as u64;
            span.last_seq = block.seq();
            self.next.first_seq = block.seq() + 1;
            if span.bytes >= SEGMENT_LEN {
                return self.close();
            }
        }
        Ok(())
    }

    fn close(&mut self) -> io::Result<()> {
        self.open.take().map_or(Ok(()), |file| file.sync_all())
    }

    /// Commits the repair. Moves the replaced files, the replaced placeholders of offloaded files,
    /// the old manifest and the old checkpoints into the folder `aside`.
    pub(crate) fn finish(mut self, repaired: &ShardRepairOutput, aside: &Path) -> io::Result<()> {
        let SegmentHeader {
            shard,
            epoch,
            first_seq,
            nonce,
            ..
        } = self.next;
        let pool = BufferPool::with_nonce(epoch, nonce, first_seq, 0);
        self.append(&BlockBuilder::new(&pool, PAGE).seal(epoch, shard, first_seq, first_seq - 1))?;
        let (files, dir) = (self.files, &self.files.dir);
        self.close().map_err(in_file(dir))?;
        let replaced = replaced_paths(dir, repaired).map_err(in_file(dir))?;
        let mut old = checkpoints::files(dir).map_err(in_file(dir))?;
        old.push((0, LogManifest::path(dir)));
        for file in old.iter().map(|(_, file)| file).chain(&replaced) {
            preserve_in_folder(file, aside)?;
        }
        let manifest = manifest_of(shard, repaired.kept.iter().chain(&self.written));
        let switch = || {
            for span in &self.written {
                fs::rename(self.unfinished(span.id), files.path(span.id))?;
            }
            sync_dir(dir)?;
            let mut checkpoints = CheckpointFiles::new(dir, shard)?;
            checkpoints.store(&repaired.checkpoint, &File::sync_all)?;
            checkpoints.store(&repaired.checkpoint, &File::sync_all)?;
            // Remove the replaced files before the manifest file lists them as deleted. Otherwise a
            // broker start would reuse them, overwriting the hard-linked copies in `aside`.
            replaced.iter().try_for_each(fs::remove_file)?;
            sync_dir(dir)?;
            manifest.store(dir)?;
            dir.parent().map_or(Ok(()), sync_dir)
        };
        switch().map_err(in_file(dir))
    }
}

impl Drop for ShardRepairWriter<'_> {
    fn drop(&mut self) {
        for span in &self.written {
            // Free the disk space after an error. If this fails, the next start removes the file.
            let _ = fs::remove_file(self.unfinished(span.id));
        }
    }
}

/// Returns the paths that a repair removes. Stubs (placeholders of offloaded files) come last,
/// because a file that exists alongside its stub may have been recycled and must not outlive the
/// stub.
fn replaced_paths(dir: &Path, repaired: &ShardRepairOutput) -> io::Result<Vec<PathBuf>> {
    let mut stubs = stub::list(dir)?;
    stubs.retain(|file| match file.as_segment() {
        Some(id) => repaired.kept.binary_search_by_key(&id, |it| it.id).is_err(),
        None => !repaired.tables.needs(*file),
    });
    let files: BTreeSet<_> = repaired.replaced.iter().chain(&stubs).collect();
    let files = files.into_iter().map(|file| dir.join(file.to_string()));
    let stubs = stubs.iter().map(|file| stub::path(dir, *file));
    Ok(files.filter(|path| path.exists()).chain(stubs).collect())
}

/// Preserves a file in the folder `aside` as a hard link, or as a copy if linking fails. A missing
/// file is skipped.
pub fn preserve_in_folder(file: &Path, aside: &Path) -> io::Result<()> {
    let Some(name) = file.file_name().filter(|_| file.exists()) else {
        return Ok(());
    };
    let kept = aside.join(name);
    let link = || {
        fs::create_dir_all(aside)?;
        if fs::hard_link(file, &kept).is_err() {
            io::copy(&mut File::open(file)?, &mut File::create_new(&kept)?)?;
            File::open(&kept)?.sync_all()?;
        }
        // Sync the parents too: the folders for this shard, this repair and all repairs may be
        // newly created.
        let folders = aside.ancestors().take(4);
        folders
            .filter(|folder| folder.exists())
            .try_for_each(sync_dir)
    };
    link().map_err(in_file(&kept))
}

/// Builds the manifest of a cleanly closed log that consists of the given segments.
fn manifest_of<'a>(shard: u32, spans: impl Iterator<Item = &'a SegmentBlockRange>) -> LogManifest {
    let mut manifest = LogManifest::new(shard);
    let mut before: Option<&SegmentBlockRange> = None;
    for span in spans {
        let (id, first_seq) = (span.id, span.first_seq);
        match before.replace(span) {
            None => (manifest.start_id, manifest.start_seq) = (id, first_seq),
            Some(before) if before.id + 1 < id => manifest.holes.push(DroppedSegmentRange {
                first_id: before.id + 1,
                last_id: id - 1,
                first_seq: before.last_seq + 1,
                last_seq: first_seq - 1,
            }),
            Some(_) => {}
        }
        // Keep the blocks that the repair replaced within the recorded end of the previous log
        // epoch. Otherwise the data directory would appear older than its backup.
        if let Some(seal) = manifest.seals.last_mut().filter(|seal| seal.cut.is_none()) {
            seal.last_seq = first_seq - 1;
        }
        let SegmentBlockLayout::Padded { epoch, .. } = span.framing else {
            broken!("segment {id} of a directory is packed");
            continue;
        };
        manifest.epoch = epoch;
        manifest.seals.pop_if(|seal| seal.epoch == epoch);
        let (last_seq, cut) = (span.last_seq, span.cut);
        manifest.seals.push(LogEpochEndRecord {
            epoch,
            last_seq,
            cut,
        });
    }
    manifest
}
