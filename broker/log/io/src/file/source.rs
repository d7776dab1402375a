//! Reading a shard's blocks in order, for recovery.

use std::fs::File;
use std::path::{Path, PathBuf};

use super::super::regular;
use super::errors::wal_error;
use super::manifest::LogEpochEndRecord;
use super::recover::RecoveredWalSegment;
use super::segment::{
    BlockReadTarget, SEGMENT_HEADER_LEN, find_block, read_at, read_block, segment_path,
};
use vela_log::block::Block;
use vela_log::wal::{WalError, WalRecoveryBlockSource};

/// Reads a shard's blocks in order from its segment files, for recovery.
pub(super) struct FileBlockSource {
    dir: PathBuf,
    segments: Vec<RecoveredWalSegment>,
    seals: Vec<LogEpochEndRecord>,
    /// The segment being read, and the offset of its next block.
    at: Option<SegmentReadPosition>,
}

struct SegmentReadPosition {
    file: File,
    path: PathBuf,
    segment: RecoveredWalSegment,
    offset: u64,
    next: u64,
}

impl FileBlockSource {
    pub(super) fn new(
        dir: &Path,
        segments: Vec<RecoveredWalSegment>,
        seals: Vec<LogEpochEndRecord>,
    ) -> Self {
        Self {
            dir: dir.to_path_buf(),
            segments,
            seals,
            at: None,
        }
    }

    fn read(&mut self, seq: u64) -> Result<Option<Block>, WalError> {
        let Some(segment) = self
            .segments
            .iter()
            .find(|s| s.last_seq >= seq && s.last_seq >= s.first_seq)
        else {
            return Ok(None);
        };
        let seq = seq.max(segment.first_seq);
        let resumed = self
            .at
            .take()
            .filter(|r| r.segment.id == segment.id && r.next <= seq);
        let mut reading = match resumed {
            Some(reading) => reading,
            None => {
                let path = segment_path(&self.dir, segment.id);
                let file = regular::open(&path).map_err(|e| wal_error("reading", &path, &e))?;
                let (offset, next) = (SEGMENT_HEADER_LEN as u64, segment.first_seq);
                SegmentReadPosition {
                    file,
                    path,
                    segment: segment.clone(),
                    offset,
                    next,
                }
            }
        };
        let segment = reading.segment.header;
        if reading.next < seq {
            let found = find_block(
                &reading.file,
                &segment,
                reading.segment.len,
                reading.offset,
                seq,
            );
            (reading.offset, _) = found.map_err(|e| wal_error("reading", &reading.path, &e))?;
            reading.next = seq;
        }
        let cut = cut_of(&self.seals, segment.epoch, seq);
        let want = BlockReadTarget { segment, seq, cut };
        let block = read_block(&reading.file, &reading.path, reading.offset, want, read_at)?;
        reading.offset += block.bytes().len() as u64;
        reading.next += 1;
        self.at = Some(reading);
        Ok(Some(block))
    }
}

/// Returns the number of valid payload bytes of block `seq`, if recovery truncated that block as
/// the last one written before a crash.
pub(super) fn cut_of(seals: &[LogEpochEndRecord], epoch: u64, seq: u64) -> Option<u32> {
    seals
        .iter()
        .find(|s| s.epoch == epoch && s.last_seq == seq)
        .and_then(|s| s.cut)
}

impl WalRecoveryBlockSource for FileBlockSource {
    fn next(&mut self, seq: u64) -> Option<Result<Block, WalError>> {
        self.read(seq).transpose()
    }
}
