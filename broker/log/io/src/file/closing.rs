//! Verifies the end of a cleanly closed log. Its last block is empty, and exists only so that its
//! header marks all earlier blocks as synced.

use std::io;
use std::path::{Path, PathBuf};

use super::super::regular;
use super::errors::wal_error;
use super::manifest::LogManifest;
use super::recover::{CheckpointedLogRange, RecoveredWalSegment, corrupt};
use super::segment::{SEGMENT_HEADER_LEN, find_block, read_at, segment_path};
use vela_log::block::{Block, BlockHeader};
use vela_log::wal::{TruncatedLogTailInfo, WalError};

/// The expected location of a block, and its header if the block is there.
struct BlockLocation {
    file: PathBuf,
    /// The block's offset or, if the block is missing, the offset at which the preceding readable
    /// blocks end.
    offset: u64,
    header: Option<BlockHeader>,
}

/// Checks that a cleanly closed log contains its last block. This is the only way to detect that
/// the newest segment file is missing.
///
/// A clean close appends an empty block. If only that block is damaged or missing, no data is lost:
/// it is returned as an incomplete final write (torn tail), and the log ends before it.
pub(super) fn check(
    dir: &Path,
    live: &[RecoveredWalSegment],
    manifest: &LogManifest,
    covered: Option<CheckpointedLogRange<'_>>,
) -> Result<Option<TruncatedLogTailInfo>, WalError> {
    let last = manifest.sealed_upto();
    let dropped = |seq: u64| {
        let mut holes = manifest.holes.iter();
        let segment = live.iter().rev().find(|s| s.first_seq <= seq);
        // An offloaded segment needs no check: it was complete when it was uploaded.
        segment.is_some_and(|s| s.is_offloaded)
            || seq < manifest.start_seq
            || holes.any(|h| (h.first_seq..=h.last_seq).contains(&seq))
    };
    if dropped(last) {
        return Ok(None);
    }
    let Some(location) = find(dir, live, last)? else {
        return Ok(None);
    };
    let what = match location.header {
        // The last block has records, so it is verified later, when it is read.
        Some(header) if header.payload_len > 0 => return Ok(None),
        Some(header) => match damage(&location, &header)? {
            None => return Ok(None),
            Some(what) => what,
        },
        None => "no block can be read there".to_owned(),
    };
    // A checkpoint covers only blocks with records, so if one covers the last block, that block was
    // not the empty one that a clean close appends.
    let empty = covered.is_none_or(|covered| covered.upto < last);
    let before = last - 1;
    let rest = dropped(before)
        || find(dir, live, before)?.is_some_and(|location| location.header.is_some());
    if empty && rest {
        return Ok(Some(TruncatedLogTailInfo {
            file: location.file,
            offset: location.offset,
            seq: last,
            bytes: 0,
            what: format!("the empty block that closed the log is damaged or missing: {what}"),
        }));
    }
    let what = format!(
        "the log was closed with block {last}, which is in no segment file: the end of this one, or a file behind it, was lost"
    );
    Err(corrupt(&location.file, location.offset, last, what))
}

/// Searches for block `seq` in the segment that should contain it. Returns `None` if there is no
/// such segment.
fn find(
    dir: &Path,
    live: &[RecoveredWalSegment],
    seq: u64,
) -> Result<Option<BlockLocation>, WalError> {
    let Some(segment) = live.iter().rev().find(|s| s.first_seq <= seq) else {
        return Ok(None);
    };
    let path = segment_path(dir, segment.id);
    let (offset, header) = regular::open(&path)
        .and_then(|file| find_block(&file, segment, segment.len, SEGMENT_HEADER_LEN as u64, seq))
        .map_err(|e| wal_error("reading", &path, &e))?;
    Ok(Some(BlockLocation {
        file: path,
        offset,
        header,
    }))
}

/// Verifies a block whose header is readable. Returns a description of the damage, or `None` if the
/// block is intact.
fn damage(location: &BlockLocation, header: &BlockHeader) -> Result<Option<String>, WalError> {
    let fail = |e: io::Error| wal_error("reading", &location.file, &e);
    let file = regular::open(&location.file).map_err(fail)?;
    let raw = read_at(&file, location.offset, header.padded_len()).map_err(fail)?;
    Ok(match Block::parse(raw) {
        Ok(parsed) => parsed.damage.map(|damage| damage.what.to_string()),
        Err(error) => Some(error.to_string()),
    })
}
