//! Finds the end of a log after an unclean shutdown, by applying the rule for incomplete final
//! writes in [`tail`] to the segment files.

use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, fadvise};

use super::super::regular;
use super::errors::wal_error;
use super::manifest::LogManifest;
use super::recover::{CheckpointedLogRange, RecoveredWalSegment, corrupt, ends_early};
use super::segment::{SEGMENT_HEADER_LEN, read_at, read_header, segment_path};
use vela_log::block::{Block, BlockError, PAGE};
use vela_log::tail::{self, TailBlockHeader, WalTailIntegrity};
use vela_log::wal::{TruncatedLogTailInfo, WalError};

/// A readable block header met while scanning a segment.
#[derive(Debug, Clone, Copy)]
struct ScannedBlock {
    segment: usize,
    offset: u64,
    end: u64,
    seen: TailBlockHeader,
    bad: Option<(u32, BlockError)>,
}

pub(super) struct RecoveredLogEnd {
    pub(super) last_seq: u64,
    pub(super) cut: Option<u32>,
    pub(super) torn: Option<TruncatedLogTailInfo>,
}

/// Finds the end of the log's last epoch (the period since it was last opened), which was not
/// closed cleanly and consists of `segments`.
///
/// Reads backwards only as far as needed: the newest readable header states how far the log was
/// synced, and every later block is verified here. The earlier, synced blocks are verified when
/// they are read.
pub(super) fn find_end(
    dir: &Path,
    segments: &[RecoveredWalSegment],
    manifest: &LogManifest,
    full_len: u64,
    covered: Option<CheckpointedLogRange<'_>>,
) -> Result<RecoveredLogEnd, WalError> {
    let proven = manifest
        .sealed_upto()
        .max(manifest.holes.last().map_or(0, |h| h.last_seq))
        .max(covered.map_or(0, |c| c.upto));
    let (from, blocks) = scan_back(dir, segments, proven)?;
    let expected = match segments.get(from) {
        Some(segment) if from > 0 => segment.first_seq,
        None if from > 0 => proven + 1,
        _ => manifest.sealed_upto() + 1,
    };
    let holes: Vec<_> = manifest
        .holes
        .iter()
        .map(|h| (h.first_seq, h.last_seq))
        .collect();
    let seen: Vec<_> = blocks.iter().map(|s| s.seen).collect();
    let tail = ScannedLogTail {
        dir,
        segments,
        blocks: &blocks,
    };
    match tail::end(expected, proven, &holes, &seen) {
        WalTailIntegrity::Whole { last } => {
            let torn = tail.unreadable_end(last, full_len)?;
            Ok(RecoveredLogEnd {
                last_seq: last,
                cut: None,
                torn,
            })
        }
        WalTailIntegrity::Torn {
            last,
            payload_len,
            bad,
        } => {
            let torn = Some(tail.describe(last, payload_len, bad));
            Ok(RecoveredLogEnd {
                last_seq: last,
                cut: payload_len,
                torn,
            })
        }
        WalTailIntegrity::Corrupt { seq } => {
            let (file, offset, what) = tail.locate(seq);
            let ends = blocks.iter().all(|s| s.seen.seq < seq);
            match covered.filter(|_| ends) {
                // If a segment file is missing too, that error is reported first.
                Some(c) if segments.is_empty() && c.upto > manifest.sealed_upto() => {
                    Ok(RecoveredLogEnd {
                        last_seq: manifest.sealed_upto(),
                        cut: None,
                        torn: None,
                    })
                }
                Some(covered) => Err(ends_early(&file, offset, seq, covered)),
                None => Err(corrupt(&file, offset, seq, what)),
            }
        }
    }
}

/// Scans segments backwards until it reaches blocks known to be synced: those up to `proven`, or
/// those of an offloaded segment. Returns the index of the earliest scanned segment, and the blocks
/// found.
fn scan_back(
    dir: &Path,
    segments: &[RecoveredWalSegment],
    proven: u64,
) -> Result<(usize, Vec<ScannedBlock>), WalError> {
    let mut blocks: Vec<ScannedBlock> = Vec::new();
    let mut from = segments.len();
    let is_here = |at: usize| segments.get(at).is_some_and(|s| !s.is_offloaded);
    while from > 0 && is_here(from - 1) {
        let synced = blocks.iter().map(|s| s.seen.synced).max();
        if synced.is_some_and(|d| {
            segments
                .get(from)
                .is_some_and(|s| s.first_seq <= d.max(proven) + 1)
        }) {
            break;
        }
        from -= 1;
        let mut earlier = scan(dir, segments, from)?;
        earlier.append(&mut blocks);
        blocks = earlier;
    }
    Ok((from, blocks))
}

/// Finds and verifies all blocks with a readable header in the segment at index `at`. After bytes
/// that are not a block, the scan continues page by page.
fn scan(
    dir: &Path,
    segments: &[RecoveredWalSegment],
    at: usize,
) -> Result<Vec<ScannedBlock>, WalError> {
    let Some(segment) = segments.get(at) else {
        return Ok(Vec::new());
    };
    let path = segment_path(dir, segment.id);
    let fail = |e: io::Error| wal_error("reading", &path, &e);
    let file = regular::open(&path).map_err(fail)?;
    // After a failed sync the page cache may hold pages that the device does not have.
    if let Err(error) = fadvise(&file, 0, None, Advice::DontNeed) {
        tracing::debug!("{} is verified from the cache: {error}", path.display());
    }
    let mut blocks = Vec::new();
    let mut offset = SEGMENT_HEADER_LEN as u64;
    while offset < segment.len {
        let header = match read_header(&file, offset) {
            Ok(h) if segment.header.owns(&h) => h,
            Ok(_) | Err(Ok(_)) => {
                offset += PAGE as u64;
                continue;
            }
            Err(Err(io)) => return Err(fail(io)),
        };
        let raw = read_at(&file, offset, header.padded_len()).map_err(fail)?;
        let end = offset + header.padded_len() as u64;
        if let Ok(parsed) = Block::parse(raw) {
            let payload_len = parsed.block.payload_len();
            let whole = parsed.is_whole();
            let seen = TailBlockHeader {
                seq: header.seq,
                synced: header.synced,
                payload_len,
                whole,
            };
            let bad = parsed.damage.map(|d| (d.offset, d.what));
            blocks.push(ScannedBlock {
                segment: at,
                offset,
                end,
                seen,
                bad,
            });
        }
        offset = end;
    }
    Ok(blocks)
}

/// The blocks found by scanning the end of a log that was not closed cleanly.
struct ScannedLogTail<'a> {
    dir: &'a Path,
    segments: &'a [RecoveredWalSegment],
    blocks: &'a [ScannedBlock],
}

impl ScannedLogTail<'_> {
    fn path(&self, segment: usize) -> PathBuf {
        self.segments
            .get(segment)
            .map_or(self.dir.to_path_buf(), |s| segment_path(self.dir, s.id))
    }

    /// Returns the file and offset where block `seq` is or should be, and a description of the
    /// damage there.
    fn locate(&self, seq: u64) -> (PathBuf, u64, String) {
        if let Some(block) = self.blocks.iter().find(|s| s.seen.seq == seq) {
            let (offset, what) = block.bad.unwrap_or((0, BlockError::Short));
            return (
                self.path(block.segment),
                block.offset + u64::from(offset),
                what.to_string(),
            );
        }
        let (segment, offset) = self.expected_location(seq);
        let what = match regular::open(&self.path(segment)).map(|f| read_header(&f, offset)) {
            Ok(Err(Ok(error))) => error.to_string(),
            _ => "another block lies there".into(),
        };
        (self.path(segment), offset, what)
    }

    /// Returns the segment index and offset where the missing block `seq` should begin: the start
    /// of its segment, or the end of the previous block.
    fn expected_location(&self, seq: u64) -> (usize, u64) {
        if let Some(segment) = self.segments.iter().position(|s| s.first_seq == seq) {
            return (segment, SEGMENT_HEADER_LEN as u64);
        }
        let before = self.blocks.iter().rev().find(|s| s.seen.seq < seq);
        let segment = self
            .segments
            .iter()
            .rposition(|s| s.first_seq <= seq)
            .unwrap_or(0);
        before.map_or((segment, SEGMENT_HEADER_LEN as u64), |s| (s.segment, s.end))
    }

    /// Describes the incomplete final writes that are cut off when the log is truncated after or
    /// within block `last`.
    fn describe(&self, last: u64, payload_len: Option<u32>, bad: u64) -> TruncatedLogTailInfo {
        let (file, offset, what) = self.locate(bad);
        let given_up: u64 = self
            .blocks
            .iter()
            .filter(|s| s.seen.seq > last)
            .map(|s| s.end - s.offset)
            .sum();
        let partial = payload_len.and_then(|_| self.blocks.iter().find(|s| s.seen.seq == last));
        let partial = partial.map_or(0, |s| {
            let len = self.segments.get(s.segment).map_or(s.end, |g| g.len);
            s.end.min(len).saturating_sub(offset)
        });
        TruncatedLogTailInfo {
            file,
            offset,
            seq: bad,
            bytes: given_up + partial,
            what,
        }
    }

    /// Reports a torn tail (an incomplete final write) if the block after `last` was partly written
    /// and not even its header is readable.
    fn unreadable_end(
        &self,
        last: u64,
        full_len: u64,
    ) -> Result<Option<TruncatedLogTailInfo>, WalError> {
        let (segment, offset) = self.expected_location(last + 1);
        let here = self.segments.get(segment).filter(|s| !s.is_offloaded);
        let Some(len) = here.map(|s| s.len) else {
            return Ok(None);
        };
        let file = self.path(segment);
        let fail = |e: io::Error| wal_error("reading", &file, &e);
        let header = read_header(&regular::open(&file).map_err(fail)?, offset);
        let what = match header {
            Err(Ok(
                error @ (BlockError::HeaderChecksum | BlockError::Version(_) | BlockError::Size),
            )) => error,
            Err(Ok(error @ BlockError::Short)) if len > offset && len < full_len => error,
            Err(Err(io)) => return Err(fail(io)),
            _ => return Ok(None),
        };
        let bytes = len.saturating_sub(offset).min(PAGE as u64);
        Ok(Some(TruncatedLogTailInfo {
            file,
            offset,
            seq: last + 1,
            bytes,
            what: what.to_string(),
        }))
    }
}
