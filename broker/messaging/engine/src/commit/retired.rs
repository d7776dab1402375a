//! Files that a shard's sorted tables no longer need, but that cannot be deleted yet.
//!
//! A file is deleted only after a checkpoint includes the change that replaced it. Startup rejects
//! a log that ends before its checkpoint, so damage at the end of the log cannot be mistaken for a
//! torn write and revive a state that needs the file.

use std::ops::RangeInclusive;

use vela_log::sorted::ShardFileId;
use vela_log::wal::WalSegment;

/// Files and ranges of log blocks that wait for a checkpoint before deletion, each with the block
/// of the log record that made it obsolete. A checkpoint is requested before much disk space is
/// tied up.
#[derive(Debug, Default)]
pub(super) struct PendingFileDeletions {
    /// The obsolete files, each with the block of the log record that made it obsolete, and with
    /// its size in bytes unless it is a log segment file.
    files: Vec<(u64, ShardFileId, u64)>,
    /// The ranges of log blocks whose entries were moved into sorted tables, each with the block of
    /// the log record that made the range obsolete.
    blocks: Vec<(u64, RangeInclusive<u64>)>,
}

impl PendingFileDeletions {
    pub(super) fn add_file(&mut self, record: u64, file: ShardFileId, bytes: u64) {
        self.files.push((record, file, bytes));
    }

    pub(super) fn add_blocks(&mut self, record: u64, blocks: RangeInclusive<u64>) {
        self.blocks.push((record, blocks));
    }

    /// Returns whether a log segment file must be kept until a later checkpoint.
    pub(super) fn keeps(&self, segment: &WalSegment) -> bool {
        let file = ShardFileId::segment(segment.id);
        self.blocks.iter().any(|(_, it)| overlaps(it, segment))
            || self.files.iter().any(|(_, it, _)| *it == file)
    }

    /// Returns whether log blocks that were sorted into a table are still waiting for a checkpoint.
    pub(super) fn has_blocks(&self) -> bool {
        !self.blocks.is_empty()
    }

    /// Returns the total bytes of the obsolete files of sorted tables that are waiting for
    /// deletion.
    pub(super) fn bytes(&self) -> u64 {
        self.files.iter().map(|(.., bytes)| bytes).sum()
    }

    /// Handles a stored checkpoint up to log block `seq`. Returns the files of sorted tables that
    /// can now be deleted.
    pub(super) fn covered(&mut self, seq: u64) -> Vec<ShardFileId> {
        self.blocks.retain(|(record, _)| *record > seq);
        let files = self.files.extract_if(.., |(record, ..)| *record <= seq);
        let files = files.map(|(_, file, _)| file);
        files.filter(|file| file.as_part().is_some()).collect()
    }
}

/// Whether a log segment contains any block in the range `blocks`.
pub(super) fn overlaps(blocks: &RangeInclusive<u64>, segment: &WalSegment) -> bool {
    *blocks.start() <= segment.last_seq && segment.first_seq <= *blocks.end()
}
