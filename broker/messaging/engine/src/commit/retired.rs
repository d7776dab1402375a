//! Files that the tables no longer need, until they may be deleted.
//!
//! A file goes only when a checkpoint has the change that replaced it. A start refuses a log that ends before its
//! checkpoint, so no damage at the end of the log can pass for a torn write and bring back a state that needs the file.

use std::ops::RangeInclusive;

use vela_log::sorted::FileId;
use vela_log::wal::Segment;

/// Each item has the block of the record that retired it. A checkpoint is due before they add up to much.
#[derive(Debug, Default)]
pub(super) struct Retired {
    /// With the bytes of each, unless it is a segment.
    files: Vec<(u64, FileId, u64)>,
    /// The blocks that sorts have read.
    blocks: Vec<(u64, RangeInclusive<u64>)>,
}

impl Retired {
    pub(super) fn add_file(&mut self, record: u64, file: FileId, bytes: u64) {
        self.files.push((record, file, bytes));
    }

    pub(super) fn add_blocks(&mut self, record: u64, blocks: RangeInclusive<u64>) {
        self.blocks.push((record, blocks));
    }

    /// Whether a segment has to stay for now.
    pub(super) fn keeps(&self, segment: &Segment) -> bool {
        let file = FileId::segment(segment.id);
        self.blocks.iter().any(|(_, it)| overlaps(it, segment))
            || self.files.iter().any(|(_, it, _)| *it == file)
    }

    /// Whether a sort waits for its checkpoint.
    pub(super) fn has_blocks(&self) -> bool {
        !self.blocks.is_empty()
    }

    /// Bytes of the sorted files that wait.
    pub(super) fn bytes(&self) -> u64 {
        self.files.iter().map(|(.., bytes)| bytes).sum()
    }

    /// A checkpoint up to block `seq` is stored. Returns the sorted files to delete.
    pub(super) fn covered(&mut self, seq: u64) -> Vec<FileId> {
        self.blocks.retain(|(record, _)| *record > seq);
        let files = self.files.extract_if(.., |(record, ..)| *record <= seq);
        let files = files.map(|(_, file, _)| file);
        files.filter(|file| file.as_part().is_some()).collect()
    }
}

/// Whether a segment has any of these blocks.
pub(super) fn overlaps(blocks: &RangeInclusive<u64>, segment: &Segment) -> bool {
    *blocks.start() <= segment.last_seq && segment.first_seq <= *blocks.end()
}
