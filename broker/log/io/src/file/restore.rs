//! Creates the directory of a shard from a restore point.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use vela_backup::format::{BackupFileEntry, CHECKPOINT, ShardBackupSnapshot};
use vela_log::idle::RecoveryMemoryLimits;
use vela_log::recover::recover_packing;
use vela_log::sorted::ShardFileId;

use super::checkpoints;
use super::manifest::LogManifest;
use super::segment::SegmentHeader;
use super::{shard_dir, stub};

/// The directory of a shard that is being restored. Its files are not synced here.
#[derive(Debug)]
pub struct RestoredShardDir<'a> {
    dir: PathBuf,
    number: u32,
    shard: &'a ShardBackupSnapshot,
}

impl<'a> RestoredShardDir<'a> {
    /// Creates the shard's directory and writes its manifest.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn create(data: &Path, number: u32, shard: &'a ShardBackupSnapshot) -> io::Result<Self> {
        let dir = shard_dir(data, number);
        fs::create_dir(&dir)?;
        fs::write(LogManifest::path(&dir), &shard.manifest)?;
        Ok(Self { dir, number, shard })
    }

    /// Returns the shard's checkpoint file in the restore point, if there is one.
    pub fn checkpoint(&self) -> Option<&'a BackupFileEntry> {
        self.shard.files.first().filter(|it| it.id == CHECKPOINT)
    }

    /// Returns the local path to which `file` must be downloaded.
    pub fn path(&self, file: &BackupFileEntry) -> PathBuf {
        match file.id {
            CHECKPOINT => self.dir.join(checkpoints::name(1)),
            id => self.dir.join(ShardFileId(id).to_string()),
        }
    }

    /// Returns the ids of the segments that must be on the local disk because the broker reads
    /// their blocks by number: segments after the checkpoint, and segments with entries that no
    /// sorted table indexes yet. Call this after downloading the checkpoint.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    pub fn unsorted_segments(&self) -> io::Result<BTreeSet<u64>> {
        let (mut upto, mut blocks) = (0, BTreeSet::new());
        if let Some(file) = self.checkpoint() {
            let damaged = || io::Error::other("the checkpoint is damaged");
            let raw = fs::read(self.path(file))?.into();
            let checkpoint = checkpoints::decode(raw, self.number).ok_or_else(damaged)?;
            let packed = recover_packing(Some(&checkpoint.data), [], RecoveryMemoryLimits::ALL);
            blocks.extend(packed.map_err(|_| damaged())?.0.unsorted_blocks());
            upto = checkpoint.upto;
        }
        let is_needed = |file: &&BackupFileEntry| {
            SegmentHeader::of_file(self.number, file).is_some_and(|header| {
                let first = blocks.range(header.first_seq..).next();
                file.version > upto || first.is_some_and(|seq| *seq <= file.version)
            })
        };
        let files = self.shard.files.iter().filter(is_needed);
        Ok(files.map(|file| file.id).collect())
    }

    /// Writes a placeholder (stub) that marks `file` as offloaded, instead of downloading it.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn leave_offloaded(&self, file: &BackupFileEntry) -> io::Result<()> {
        stub::write(&self.dir, file, &|_| Ok(()))
    }
}

/// Returns whether any shard of a data directory has offloaded files.
///
/// # Errors
/// Fails if a shard's directory cannot be listed. A missing directory counts as having no offloaded
/// files.
pub fn has_offloaded(data: &Path, shards: u32) -> io::Result<bool> {
    for shard in 0..shards {
        match stub::list(&shard_dir(data, shard)) {
            Ok(stubs) if !stubs.is_empty() => return Ok(true),
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
    }
    Ok(false)
}
