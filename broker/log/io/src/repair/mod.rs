//! [Checks and repairs](vela_log::repair) a shard of a data directory while the broker is stopped.

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::io;
use std::path::Path;
use std::sync::Arc;

use vela_log::repair::{self, ShardRepairDestination};
pub use vela_log::repair::{
    LOST_AND_FOUND, LostEntryRange, ShardIntegrityReport, ShardRepairContext,
};
use vela_log::sorted::run_to_completion;
use vela_log::stored::ReadOnlyShardStorage;
use vela_log::{Format, TopicState};

use crate::file::{
    BlockingIoBackend, OffloadedFileReader, ReadOnlyShardFiles, ShardRepairWriter,
    SortedTableWorkerCaches,
};

/// A shard of a data directory that has been checked and can now be repaired.
#[derive(Debug)]
pub struct InspectedShardDir {
    /// The damage and lost entries that the check found.
    pub report: ShardIntegrityReport,
    files: ReadOnlyShardFiles,
    checked: repair::ShardIntegrityCheckResult,
}

/// Checks all files of a shard in the data directory `data`, without changing any.
///
/// # Errors
/// Fails if a file is offloaded, or cannot be read for a reason other than damage.
pub fn check(
    data: &Path,
    shard: u32,
    cx: &ShardRepairContext<'_>,
) -> io::Result<InspectedShardDir> {
    check_with(data, shard, None, cx)
}

/// Like [`check`], for a directory that may have files offloaded to `bucket`.
///
/// # Errors
/// Fails if a file cannot be read for a reason other than damage.
pub fn check_with(
    data: &Path,
    shard: u32,
    bucket: Option<Arc<dyn OffloadedFileReader>>,
    cx: &ShardRepairContext<'_>,
) -> io::Result<InspectedShardDir> {
    let files = ReadOnlyShardFiles::inspect(data, shard, bucket)?;
    let mut checked = run_to_completion(repair::check(&files, cx))?;
    Ok(InspectedShardDir {
        report: std::mem::take(&mut checked.report),
        files,
        checked,
    })
}

impl InspectedShardDir {
    /// The highest log epoch in the shard's files. A new epoch begins each time the log is opened.
    pub fn epoch(&self) -> u64 {
        self.files.inventory().epoch
    }

    /// Returns the shard's topics; see [`repair::ShardIntegrityCheckResult::topics`].
    pub fn topics(&self) -> impl Iterator<Item = Cow<'_, TopicState>> {
        self.checked.topics()
    }

    /// Calls `visit` with the full state of each topic; see [`repair::ShardIntegrityCheckResult::read_topics`].
    ///
    /// # Errors
    /// Fails if the state of a topic cannot be read.
    pub fn read_topics(&self, visit: impl FnMut(TopicState)) -> io::Result<()> {
        run_to_completion(self.checked.read_topics(&self.files, visit))
    }

    /// Sets the storage format that a repair writes, which must be the data directory's format.
    pub fn set_format(&mut self, format: Format) {
        self.checked.format = format;
    }

    /// Repairs the shard in `epoch`, which must be higher than [`Self::epoch`]. The replaced files
    /// and stubs are preserved in the folder `aside`. Nothing is written to a bucket.
    ///
    /// # Errors
    /// Returns file system and bucket errors. No data is lost in that case, and the repair can be
    /// run again.
    pub fn repair(self, epoch: u64, aside: &Path, cx: &ShardRepairContext<'_>) -> io::Result<()> {
        let (files, first_seq, worker) = (
            &self.files,
            self.checked.next_seq(),
            SortedTableWorkerCaches::new(BlockingIoBackend),
        );
        let tables = &worker.offline(&files.dir, files.inventory().shard);
        let mut rewrite = ShardRepairWriter::new(files, epoch, first_seq);
        let to = ShardRepairDestination {
            tables,
            epoch,
            nonce: rewrite.nonce(),
            first_seq,
            first_table: 1,
        };
        let append = async |block| rewrite.append(&block);
        let repaired = run_to_completion(self.checked.repair(files, to, append, cx));
        rewrite.finish(&repaired.inspect_err(|_| tables.remove_new())?, aside)
    }
}
