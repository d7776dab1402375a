//! Reads committed blocks from segment files, for all logs of one core (event loop thread).

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::{Errno, pread};

use super::super::regular;
use super::errors::wal_error;
use super::recover::corrupt;
use super::segment::{
    BlockReadTarget, SEGMENT_HEADER_LEN, read_at, read_block, read_header, segment_path,
};
use super::shared::{DiskIoCompletion, FileWalSharedState};
use super::table_files::enable_direct_io;
use super::{DiskOperation, SyncMode};
use vela_log::block::salvage::salvage_records;
use vela_log::block::{AlignedBuf, Block, HEADER_LEN, PAGE, salt_of};
use vela_log::stored::header_in;
use vela_log::wal::WalError;

/// Maximum number of segments whose block offsets are cached (up to 64 KiB per 64 MiB segment). The
/// least recently read segment is evicted, and is scanned again when needed.
const TABLES_MAX: usize = 128;
/// Maximum number of segment files kept open. The most recently read files are kept.
const FILES_MAX: usize = 16;

/// Number of bytes to search for the records of a block whose header is damaged and that has no
/// following block.
const LAST_BLOCK_BYTES: usize = 8 << 20;

/// Minimum size of a block that is read with direct IO, in bytes. Smaller blocks gain from the
/// kernel's read-ahead.
const DIRECT_MIN: usize = 256 << 10;

/// A request to read one block.
#[derive(Debug)]
pub(super) struct BlockReadJob {
    pub(super) token: u64,
    pub(super) block: BlockReadTarget,
    /// The block's offset in its segment, or `None` if the reader must scan for it.
    pub(super) offset: Option<u64>,
}

/// The reader's cached file handle and block offsets for one segment.
struct SegmentBlockOffsets {
    path: PathBuf,
    file: Option<File>,
    /// The page number at which each block starts, from the first block up to where the file has
    /// been scanned.
    pages: Vec<u32>,
    /// The file offset at which the scan for blocks continues.
    next: u64,
    direct: DirectReadHistory,
}

/// Remembers which long blocks of a segment have been read, by their offset in units of
/// [`DIRECT_MIN`]. A block that is read again has several readers, so it belongs in the page cache.
#[derive(Default)]
struct DirectReadHistory(Vec<bool>);

impl DirectReadHistory {
    /// Records the read of a block. Returns `true` if the block is long and was not read before.
    fn is_first_read(&mut self, offset: u64, len: usize) -> bool {
        if len < DIRECT_MIN {
            return false;
        }
        let index = offset as usize / DIRECT_MIN;
        self.0.resize(self.0.len().max(index + 1), false);
        let was_read = self.0.get_mut(index);
        was_read.is_some_and(|it| !std::mem::replace(it, true))
    }
}

#[derive(Default)]
pub(super) struct BlockReader {
    /// Cached block offsets per segment, with the most recently read segment last.
    tables: VecDeque<SegmentBlockOffsets>,
}

impl BlockReader {
    /// Reads a block and reports the result to its log.
    pub(super) fn read(&mut self, log: &FileWalSharedState, job: &BlockReadJob) {
        let result = match log.stopping() {
            true => Err(WalError::Closed),
            false => self.try_read(log, job),
        };
        log.report(DiskIoCompletion::Read {
            token: job.token,
            seq: job.block.seq,
            segment: job.block.segment.id,
            result,
        });
    }

    /// Evicts the cached state of the segment at `path`, or of all segments if `path` is a
    /// directory.
    pub(super) fn forget(&mut self, path: &Path) {
        self.tables.retain(|table| !table.path.starts_with(path));
    }

    fn try_read(
        &mut self,
        log: &FileWalSharedState,
        job: &BlockReadJob,
    ) -> Result<Block, WalError> {
        let path = segment_path(&log.dir, job.block.segment.id);
        log.inject_fault(DiskOperation::Read { seq: job.block.seq })
            .map_err(|e| wal_error("reading", &path, &e))?;
        let known = self.tables.iter().rposition(|table| table.path == path);
        let mut table =
            known
                .and_then(|at| self.tables.remove(at))
                .unwrap_or(SegmentBlockOffsets {
                    path,
                    file: None,
                    pages: Vec::new(),
                    next: SEGMENT_HEADER_LEN as u64,
                    direct: DirectReadHistory::default(),
                });
        let file = table
            .file
            .take()
            .map_or_else(|| regular::open(&table.path), Ok);
        let file = file.map_err(|e| match e.kind() {
            // Report a missing file as damage. The log replaces this error if it has itself deleted
            // the segment meanwhile.
            io::ErrorKind::NotFound => corrupt(
                &table.path,
                0,
                job.block.seq,
                "the file does not exist".into(),
            ),
            _ => wal_error("reading", &table.path, &e),
        })?;
        let offset = job
            .offset
            .map_or_else(|| table.locate(&file, job.block), Ok);
        // Unsynced blocks are written to the page cache, and may still be there.
        let is_synced = log.options.sync == SyncMode::Always;
        let read = |file: &File, at, len| match is_synced && table.direct.is_first_read(at, len) {
            true => read_directly(file, at, len),
            false => read_at(file, at, len),
        };
        let mut result = offset.and_then(|at| read_block(&file, &table.path, at, job.block, read));
        if let Err(damage @ WalError::Corrupt { .. }) = result {
            // Do not keep the damaged file open, because an intact copy may replace it.
            result = table
                .salvage(&file, job)
                .and_then(|block| block.ok_or(damage));
        } else {
            table.file = Some(file);
        }
        self.tables.push_back(table);
        if let Some(older) = self.tables.iter_mut().nth_back(FILES_MAX) {
            older.file = None;
        }
        if self.tables.len() > TABLES_MAX {
            self.tables.pop_front();
        }
        result
    }
}

/// Reads whole pages like [`read_at`], but with direct IO if the file system allows
/// it. Copying a long range out of the page cache would take more CPU time than delivering it.
fn read_directly(file: &File, offset: u64, len: usize) -> io::Result<Bytes> {
    if !enable_direct_io(file) {
        return read_at(file, offset, len);
    }
    let mut pages = AlignedBuf::new(len);
    let read = pread(file, pages.bytes_mut(), offset);
    fcntl_setfl(file, OFlags::empty())?;
    match read {
        Ok(read) if read == len => Ok(Bytes::from_owner(pages)),
        // The file ends inside the range, or the file system needs another alignment.
        Ok(_) | Err(Errno::INVAL | Errno::INTR) => read_at(file, offset, len),
        Err(error) => Err(error.into()),
    }
}

impl SegmentBlockOffsets {
    /// Recovers the intact entries of a damaged block. If the block's header is lost, searches for
    /// records up to the next block.
    fn salvage(&mut self, file: &File, job: &BlockReadJob) -> Result<Option<Block>, WalError> {
        let BlockReadTarget { segment, seq, .. } = job.block;
        let mut place = |seq| match self.locate(file, BlockReadTarget { seq, ..job.block }) {
            Err(WalError::Corrupt { .. }) => Ok(None),
            offset => offset.map(Some),
        };
        let before = match seq > segment.first_seq {
            true => place(seq - 1)?,
            false => Some(SEGMENT_HEADER_LEN as u64),
        };
        let (Some(start), end) = (job.offset.or(place(seq)?).or(before), place(seq + 1)?) else {
            return Ok(None);
        };
        let read =
            |len| read_at(file, start, len).map_err(|e| wal_error("reading", &self.path, &e));
        let header =
            header_in(&read(HEADER_LEN)?).filter(|(it, _)| segment.owns(it) && it.seq == seq);
        let (len, salt) = match header {
            Some((header, _)) => (HEADER_LEN + header.payload_len as usize, header.salt),
            None => (
                end.map_or(LAST_BLOCK_BYTES, |end| end.saturating_sub(start) as usize),
                salt_of(segment.epoch, segment.nonce, seq),
            ),
        };
        Ok(Block::salvaged(
            segment.shard,
            seq,
            &salvage_records(&read(len)?, len, salt),
        ))
    }

    /// Returns the file offset of a block. Scans from header to header, and page by page past a
    /// damaged header.
    fn locate(&mut self, file: &File, want: BlockReadTarget) -> Result<u64, WalError> {
        let first_seq = want.segment.first_seq;
        let index = (want.seq - first_seq) as usize;
        let fail = |e: io::Error| wal_error("reading", &self.path, &e);
        let len = file.metadata().map_err(fail)?.len();
        while self.pages.len() <= index && self.next < len {
            let known = first_seq + self.pages.len() as u64;
            match read_header(file, self.next) {
                Ok(h) if want.segment.owns(&h) && h.seq >= known && h.seq - known < len => {
                    // Map any skipped, damaged blocks to the page after the previous block's
                    // header, so that reading them reports the damage there.
                    let lost = self.pages.last().map_or(1, |p| p + 1);
                    self.pages.extend((known..h.seq).map(|_| lost));
                    self.pages.push((self.next / PAGE as u64) as u32);
                    self.next += h.padded_len() as u64;
                }
                Ok(_) | Err(Ok(_)) => self.next += PAGE as u64,
                Err(Err(e)) => return Err(fail(e)),
            }
        }
        let offset = |page: &u32| u64::from(*page) * PAGE as u64;
        self.pages
            .get(index)
            .map(offset)
            .ok_or_else(|| WalError::Corrupt {
                file: self.path.clone(),
                offset: self.pages.last().map_or(0, offset),
                seq: want.seq,
                what: "no block of that number is left in the file".into(),
            })
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::fcntl_getfl;

    use super::*;

    #[test]
    fn only_the_first_read_of_a_long_block_is_direct() {
        let (mut history, long) = (DirectReadHistory::default(), DIRECT_MIN);
        let reads = [
            (long, long),
            (0, PAGE),
            (PAGE, long),
            (long, long),
            (PAGE, long),
        ];
        let direct = reads.map(|(at, len)| history.is_first_read(at as u64, len));
        assert_eq!(direct, [true, false, true, false, false]);
    }

    #[test]
    fn a_direct_read_returns_the_bytes_up_to_the_end_and_leaves_the_file_buffered() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        let bytes = Vec::from_iter((0..3 * DIRECT_MIN + 100).map(|n| (n % 251) as u8));
        std::fs::write(&path, &bytes).unwrap();
        let file = File::open(&path).unwrap();
        for offset in [0, PAGE, 7, 2 * DIRECT_MIN, 3 * DIRECT_MIN] {
            for len in [PAGE, DIRECT_MIN, 2 * DIRECT_MIN] {
                let read = read_directly(&file, offset as u64, len).unwrap();
                assert!(
                    read == bytes[offset..bytes.len().min(offset + len)],
                    "{len} at {offset}"
                );
                assert!(!fcntl_getfl(&file).unwrap().contains(OFlags::DIRECT));
            }
        }
    }
}
