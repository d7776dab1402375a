//! Makes the directory of a shard from a restore point.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use vela_backup::format::{CHECKPOINT, File, Shard};
use vela_log::idle::Packing;
use vela_log::recover::recover_packing;
use vela_log::sorted::FileId;

use super::checkpoints;
use super::manifest::Manifest;
use super::segment::SegmentHeader;
use super::{shard_dir, stub};

/// The directory of a shard that is being restored. Nothing in it is synced.
#[derive(Debug)]
pub struct RestoredShard<'a> {
    dir: PathBuf,
    number: u32,
    shard: &'a Shard,
}

impl<'a> RestoredShard<'a> {
    /// Makes the directory with its manifest.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn create(data: &Path, number: u32, shard: &'a Shard) -> io::Result<Self> {
        let dir = shard_dir(data, number);
        fs::create_dir(&dir)?;
        fs::write(Manifest::path(&dir), &shard.manifest)?;
        Ok(Self { dir, number, shard })
    }

    /// The checkpoint, if the shard has had one.
    pub fn checkpoint(&self) -> Option<&'a File> {
        self.shard.files.first().filter(|it| it.id == CHECKPOINT)
    }

    /// Where the bytes of a file belong.
    pub fn path(&self, file: &File) -> PathBuf {
        match file.id {
            CHECKPOINT => self.dir.join(checkpoints::name(1)),
            id => self.dir.join(FileId(id).to_string()),
        }
    }

    /// The segments whose blocks a broker reads by number, so that they must be on the disk: those after the
    /// checkpoint, and those with entries that it has not sorted. To be called when the checkpoint is in its place.
    ///
    /// # Errors
    /// If the checkpoint cannot be read.
    pub fn unsorted_segments(&self) -> io::Result<BTreeSet<u64>> {
        let (mut upto, mut blocks) = (0, BTreeSet::new());
        if let Some(file) = self.checkpoint() {
            let damaged = || io::Error::other("the checkpoint is damaged");
            let raw = fs::read(self.path(file))?.into();
            let checkpoint = checkpoints::decode(raw, self.number).ok_or_else(damaged)?;
            let packed = recover_packing(Some(&checkpoint.data), [], Packing::ALL);
            blocks.extend(packed.map_err(|_| damaged())?.0.unsorted_blocks());
            upto = checkpoint.upto;
        }
        let is_needed = |file: &&File| {
            SegmentHeader::of_file(self.number, file).is_some_and(|header| {
                let first = blocks.range(header.first_seq..).next();
                file.version > upto || first.is_some_and(|seq| *seq <= file.version)
            })
        };
        let files = self.shard.files.iter().filter(is_needed);
        Ok(files.map(|file| file.id).collect())
    }

    /// Leaves a file in the bucket.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn leave_offloaded(&self, file: &File) -> io::Result<()> {
        stub::write(&self.dir, file, &|_| Ok(()))
    }
}

/// Whether any shard of a data directory has offloaded files.
///
/// # Errors
/// If the directory of a shard cannot be listed. One that does not exist has none.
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
