//! Segment files: their names, their header, and how they are opened, zeroed and read.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use rustix::buffer::spare_capacity;
use rustix::fs::{FallocateFlags, OFlags};
use rustix::io::Errno;

use super::errors::wal_error;
use vela_log::block::{
    AlignedBuf, Block, BlockError, BlockHeader, HEADER_LEN, PAGE, put_at, u32_at, u64_at,
};
use vela_log::wal::WalError;

/// Size in bytes of a segment file's header, which precedes its first block.
pub(super) const SEGMENT_HEADER_LEN: usize = PAGE;
const MAGIC: u32 = u32::from_le_bytes(*b"VSEG");
const VERSION: u32 = 1;
/// Defined here because rustix maps `OFlags::DSYNC` to O_SYNC, which also commits the file system's
/// journal to record the timestamp of each write.
const O_DSYNC: OFlags = OFlags::from_bits_retain(libc::O_DSYNC.cast_unsigned());
/// Maximum size of a write that counts as short, in bytes. A disk serves requests in order, so a
/// write waits for any earlier long write to finish, and its flush then waits for another.
pub(super) const STEP: usize = 256 << 10;

/// A function that syncs a file or a directory to disk.
pub(super) type SyncFileFn<'a> = &'a dyn Fn(&File) -> io::Result<()>;

/// The header of a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) shard: u32,
    pub(super) id: u64,
    pub(super) epoch: u64,
    pub(super) first_seq: u64,
    /// The random number (nonce) in the headers of all blocks of the segment, or 0 before storage
    /// format 3.
    pub(super) nonce: u64,
}

impl SegmentHeader {
    /// Returns whether `block` belongs to this segment. Blocks left from an earlier use of the file
    /// have another log epoch or lower numbers, and message bytes that imitate a header lack the
    /// segment's random nonce.
    pub(super) fn owns(&self, block: &BlockHeader) -> bool {
        (block.shard, block.epoch, block.nonce) == (self.shard, self.epoch, self.nonce)
            && block.seq >= self.first_seq
    }

    pub(super) fn encode(&self) -> [u8; 64] {
        let mut raw = [0u8; 64];
        put_at(&mut raw, 0, &MAGIC.to_le_bytes());
        put_at(&mut raw, 4, &VERSION.to_le_bytes());
        put_at(&mut raw, 12, &self.shard.to_le_bytes());
        put_at(&mut raw, 16, &self.id.to_le_bytes());
        put_at(&mut raw, 24, &self.epoch.to_le_bytes());
        put_at(&mut raw, 32, &self.first_seq.to_le_bytes());
        put_at(&mut raw, 40, &self.nonce.to_le_bytes());
        let crc = crc32c::crc32c(&raw);
        put_at(&mut raw, 8, &crc.to_le_bytes());
        raw
    }

    /// Reads the header of an open segment file. The error describes the problem.
    pub(super) fn read(file: &File) -> Result<Self, String> {
        let mut raw = [0u8; 64];
        file.read_exact_at(&mut raw, 0)
            .map_err(|e| format!("its header cannot be read ({e})"))?;
        let crc = u32_at(&raw, 8);
        put_at(&mut raw, 8, &[0; 4]);
        if u32_at(&raw, 0) != MAGIC || crc != crc32c::crc32c(&raw) {
            return Err("it does not begin with an intact segment header".into());
        }
        if u32_at(&raw, 4) != VERSION {
            return Err(format!(
                "its format version is {}, this build reads version {VERSION}",
                u32_at(&raw, 4)
            ));
        }
        Ok(Self {
            shard: u32_at(&raw, 12),
            id: u64_at(&raw, 16),
            epoch: u64_at(&raw, 24),
            first_seq: u64_at(&raw, 32),
            nonce: u64_at(&raw, 40),
        })
    }
}

/// Returns the path of a segment file, such as `00000001.seg`, in a shard's directory.
pub(super) fn segment_path(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("{id:08}.seg"))
}

/// Parses the number in a file name such as `00000001.seg`. Returns `None` for any other name.
pub(super) fn numbered(name: &str, suffix: &str) -> Option<u64> {
    let digits = name.strip_suffix(suffix)?;
    let plain = digits.len() >= 8 && digits.bytes().all(|b| b.is_ascii_digit());
    // Only the exact file name format that the log writes is accepted.
    let id = digits.parse().ok().filter(|_| plain)?;
    (format!("{id:08}") == digits).then_some(id)
}

/// A segment file open for writing.
#[derive(Debug)]
pub(super) struct SegmentFile {
    /// The open file, with O_DSYNC if each write must be synced when it returns.
    file: File,
    /// A second descriptor without O_DSYNC, for large writes that are synced once at the end. Used
    /// only with direct IO: otherwise the sync would also write another writer's pages from the
    /// page cache, and consume their errors.
    plain: Option<File>,
    /// Serializes synced writes that go through the page cache. Linux reports a failed writeback
    /// only once per open file, to the first sync, so a concurrent write whose pages were lost
    /// could otherwise succeed.
    turn: Option<Mutex<()>>,
    dirty: AtomicBool,
}

impl AsFd for SegmentFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl SegmentFile {
    /// Writes `data`, which must be page-aligned and a whole number of pages, at `offset`.
    pub(super) fn write(&self, data: &[u8], offset: u64) -> io::Result<()> {
        let _turn = self.turn.as_ref().map(Mutex::lock);
        self.file.write_all_at(data, offset)
    }

    /// Returns whether writes may be issued directly on the file descriptor, concurrently with
    /// other writes.
    pub(super) fn takes_concurrent_writes(&self) -> bool {
        self.turn.is_none()
    }

    /// Writes `data` as a series of small writes, so that other shards can use the disk in between.
    /// This takes about 12% longer. Syncs once after the last write, or after each write if the
    /// file has no second descriptor without O_DSYNC.
    pub(super) fn write_in_pieces(&self, data: &[u8], offset: u64) -> io::Result<()> {
        if data.len() <= STEP {
            return self.write(data, offset);
        }
        let _turn = self.turn.as_ref().map(Mutex::lock);
        let file = self.plain.as_ref().unwrap_or(&self.file);
        let mut at = offset;
        for piece in data.chunks(STEP) {
            file.write_all_at(piece, at)?;
            at += piece.len() as u64;
        }
        self.plain.as_ref().map_or(Ok(()), File::sync_data)
    }

    /// Marks the file as having unsynced writes. Returns true if it had none since the last sync.
    pub(super) fn mark_dirty(&self) -> bool {
        !self.dirty.swap(true, Ordering::AcqRel)
    }

    /// Syncs all finished writes.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.dirty.store(false, Ordering::Release);
        self.file.sync_data()
    }
}

/// The system calls that open and write segment files. A test replaces them to imitate other file systems.
#[derive(Debug, Clone, Copy)]
struct SegmentSyscalls {
    open: fn(&Path, OFlags) -> io::Result<File>,
    write: fn(&File, &[u8], u64) -> io::Result<()>,
}

impl SegmentSyscalls {
    const SYSTEM: Self = Self {
        open: |path, flags| {
            let mut options = OpenOptions::new();
            options.write(true).read(true);
            options.custom_flags(flags.bits() as i32).open(path)
        },
        write: FileExt::write_all_at,
    };

    /// Opens a file with direct IO if the file system supports it, and without otherwise.
    fn open_direct(self, path: &Path, flags: OFlags) -> io::Result<File> {
        match (self.open)(path, flags | OFlags::DIRECT) {
            Err(e) if is_invalid(&e) => (self.open)(path, flags),
            other => other,
        }
    }

    /// Opens a file and calls `first` with it. Uses direct IO, unless the file system lacks it or requires another
    /// alignment. The other `flags` apply in either case.
    fn open_for(
        self,
        path: &Path,
        flags: OFlags,
        first: impl Fn(&File) -> io::Result<()>,
    ) -> io::Result<File> {
        let file = self.open_direct(path, flags)?;
        match first(&file) {
            Err(e) if is_invalid(&e) => {
                let file = (self.open)(path, flags)?;
                first(&file).map(|()| file)
            }
            other => other.map(|()| file),
        }
    }
}

/// Whether the error is `EINVAL`, which Linux returns for unsupported or misaligned direct IO.
fn is_invalid(error: &io::Error) -> bool {
    error.raw_os_error() == Some(Errno::INVAL.raw_os_error())
}

/// Turns the preallocated file at `from` into the log segment described by `header`. The header is
/// written and synced before the rename, so a file with a segment's name has always had an intact
/// header.
pub(super) fn put_in_service(
    dir: &Path,
    from: &Path,
    header: &SegmentHeader,
    dsync: bool,
) -> io::Result<SegmentFile> {
    put_in_service_by(SegmentSyscalls::SYSTEM, dir, from, header, dsync)
}

fn put_in_service_by(
    calls: SegmentSyscalls,
    dir: &Path,
    from: &Path,
    header: &SegmentHeader,
    dsync: bool,
) -> io::Result<SegmentFile> {
    let mut page = AlignedBuf::new(SEGMENT_HEADER_LEN);
    page.put(0, &header.encode());
    let write_header = |file: &File| (calls.write)(file, page.bytes(), 0);
    let file = if dsync {
        calls.open_for(from, O_DSYNC, write_header)?
    } else {
        // Without `dsync`, write through the page cache so that no write waits for the disk.
        let file = (calls.open)(from, OFlags::empty())?;
        write_header(&file).and_then(|()| file.sync_data())?;
        file
    };
    let direct = rustix::fs::fcntl_getfl(&file)?.contains(OFlags::DIRECT);
    let plain = match dsync && direct {
        true => Some(calls.open_direct(from, OFlags::empty())?),
        false => None,
    };
    std::fs::rename(from, segment_path(dir, header.id))?;
    sync_dir(dir)?;
    Ok(SegmentFile {
        file,
        plain,
        turn: (dsync && !direct).then(Mutex::default),
        dirty: AtomicBool::new(false),
    })
}

/// Creates a file of `len` bytes that reads as zeros, without syncing it. If the file system
/// supports it, the space is only allocated, so the first write to each page also updates file
/// system metadata.
pub(super) fn allocate(path: &Path, len: u64, stop: &AtomicBool) -> io::Result<File> {
    let file = File::create(path)?;
    match rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, len) {
        Ok(()) => Ok(file),
        Err(full @ (Errno::NOSPC | Errno::DQUOT)) => Err(full.into()),
        // Fall back to writing zeros: the file system does not support `fallocate`, or a seccomp
        // profile forbids it.
        Err(_) => write_zeros(path, 0..len, stop),
    }
}

/// Writes zeros to whole pages of a file, so that later writes neither extend it nor convert
/// unwritten file system extents. Does not sync it. Ends early, with an error, when `stop` is set.
pub(super) fn write_zeros(path: &Path, range: Range<u64>, stop: &AtomicBool) -> io::Result<File> {
    write_zeros_by(SegmentSyscalls::SYSTEM, path, range, stop)
}

fn write_zeros_by(
    calls: SegmentSyscalls,
    path: &Path,
    range: Range<u64>,
    stop: &AtomicBool,
) -> io::Result<File> {
    let zeros = AlignedBuf::new(STEP);
    calls.open_for(path, OFlags::empty(), |file| {
        for at in range.clone().step_by(STEP) {
            if stop.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }
            let step = (range.end - at).min(STEP as u64) as usize;
            (calls.write)(file, zeros.bytes().get(..step).unwrap_or_default(), at)?;
        }
        Ok(())
    })
}

/// Syncs renames and new names in `dir`.
pub(super) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Identifies the block that a read expects to find in a segment file.
#[derive(Debug, Clone, Copy)]
pub(super) struct BlockReadTarget {
    pub(super) segment: SegmentHeader,
    pub(super) seq: u64,
    /// Number of payload bytes to keep, if recovery has truncated the block.
    pub(super) cut: Option<u32>,
}

/// Reads and verifies one block of a segment file. `read` fetches the block's pages, like [`read_at`].
pub(super) fn read_block(
    file: &File,
    path: &Path,
    offset: u64,
    want: BlockReadTarget,
    read: impl FnOnce(&File, u64, usize) -> io::Result<Bytes>,
) -> Result<Block, WalError> {
    let corrupt = |at: u64, what: String| WalError::Corrupt {
        file: path.to_path_buf(),
        offset: offset + at,
        seq: want.seq,
        what,
    };
    let header = read_header(file, offset).map_err(|e| match e {
        Ok(what) => corrupt(0, what.to_string()),
        Err(io) => wal_error("reading", path, &io),
    })?;
    let SegmentHeader { shard, epoch, .. } = want.segment;
    if !want.segment.owns(&header) || header.seq != want.seq {
        let what = format!(
            "block {} of shard {} epoch {} lies where block {} of shard {shard} epoch {epoch} should be",
            header.seq, header.shard, header.epoch, want.seq
        );
        return Err(corrupt(0, what));
    }
    let raw =
        read(file, offset, header.padded_len()).map_err(|e| wal_error("reading", path, &e))?;
    let parsed = Block::parse(raw).map_err(|e| corrupt(0, e.to_string()))?;
    let mut block = parsed.block;
    match (want.cut, parsed.damage) {
        (Some(len), _) if block.payload_len() >= len => block.truncate(len),
        (None, None) => {}
        (_, damage) => {
            let what = damage.map_or(BlockError::Short, |d| d.what);
            return Err(corrupt(
                damage.map_or(0, |d| u64::from(d.offset)),
                what.to_string(),
            ));
        }
    }
    Ok(block)
}

/// Searches a segment file of `len` bytes for block `seq`, from `offset` on, stepping over damage page by page. Returns
/// the block's offset and header or, if it is missing, the offset at which the blocks before it end.
pub(super) fn find_block(
    file: &File,
    segment: &SegmentHeader,
    len: u64,
    mut offset: u64,
    seq: u64,
) -> io::Result<(u64, Option<BlockHeader>)> {
    let mut end = offset;
    while offset < len {
        match read_header(file, offset) {
            Ok(header) if segment.owns(&header) => {
                match header.seq.cmp(&seq) {
                    std::cmp::Ordering::Less => offset += header.padded_len() as u64,
                    std::cmp::Ordering::Equal => return Ok((offset, Some(header))),
                    std::cmp::Ordering::Greater => break,
                }
                end = offset;
            }
            Ok(_) | Err(Ok(_)) => offset += PAGE as u64,
            Err(Err(io)) => return Err(io),
        }
    }
    Ok((end, None))
}

/// Reads the block header at `offset`. Returns `Err(Ok(_))` if no valid header is there, and
/// `Err(Err(_))` on an IO error.
pub(super) fn read_header(
    file: &File,
    offset: u64,
) -> Result<BlockHeader, Result<BlockError, io::Error>> {
    let raw = read_at(file, offset, HEADER_LEN).map_err(Err)?;
    BlockHeader::decode(&raw).map_err(Ok)
}

/// Reads `len` bytes at `offset`. Returns fewer bytes only at the end of the file.
pub(super) fn read_at(file: &File, offset: u64, len: usize) -> io::Result<Bytes> {
    let mut raw = Vec::with_capacity(len);
    while raw.len() < len {
        let at = offset + raw.len() as u64;
        match rustix::io::pread(file, spare_capacity(&mut raw), at) {
            Ok(0) => break,
            Ok(_) | Err(Errno::INTR) => {}
            Err(e) => return Err(e.into()),
        }
    }
    raw.truncate(len);
    Ok(raw.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(id: u64) -> SegmentHeader {
        SegmentHeader {
            shard: 0,
            id,
            epoch: 1,
            first_seq: 1,
            nonce: 7,
        }
    }

    #[test]
    fn a_block_in_pieces_lies_where_one_write_would_put_it() {
        let dir = tempfile::tempdir().unwrap();
        let len = 8 * STEP as u64;
        for (id, dsync) in [(1, true), (2, false)] {
            let spare = dir.path().join("spare");
            allocate(&spare, len, &AtomicBool::new(false)).unwrap();
            let header = header(id);
            let segment = put_in_service(dir.path(), &spare, &header, dsync).unwrap();
            let mut wanted = std::fs::read(segment_path(dir.path(), id)).unwrap();
            let mut at = SEGMENT_HEADER_LEN;
            for pages in [1, STEP / PAGE, STEP / PAGE + 1, 3 * STEP / PAGE - 1] {
                let mut buf = AlignedBuf::new(pages * PAGE);
                let bytes: Vec<u8> = (0..pages * PAGE).map(|n| (n / 7 + pages) as u8).collect();
                buf.put(0, &bytes);
                segment.write_in_pieces(buf.bytes(), at as u64).unwrap();
                wanted.splice(at..at + bytes.len(), bytes);
                at += pages * PAGE;
            }
            assert_eq!(std::fs::read(segment_path(dir.path(), id)).unwrap(), wanted);
        }
    }

    fn direct(file: &File) -> bool {
        rustix::fs::fcntl_getfl(file)
            .unwrap()
            .contains(OFlags::DIRECT)
    }

    /// Imitates a file system without direct IO, like some overlay and network file systems.
    const NONE: SegmentSyscalls = SegmentSyscalls {
        open: |path, flags| match flags.contains(OFlags::DIRECT) {
            true => Err(Errno::INVAL.into()),
            false => (SegmentSyscalls::SYSTEM.open)(path, flags),
        },
        write: SegmentSyscalls::SYSTEM.write,
    };

    /// Imitates a file system whose direct IO requires an alignment other than 4096 bytes.
    const OTHER: SegmentSyscalls = SegmentSyscalls {
        open: SegmentSyscalls::SYSTEM.open,
        write: |file, data, at| match direct(file) {
            true => Err(Errno::INVAL.into()),
            false => (SegmentSyscalls::SYSTEM.write)(file, data, at),
        },
    };

    #[test]
    fn without_our_direct_io_writes_are_still_synced_when_they_return() {
        let dir = tempfile::tempdir().unwrap();
        let (spare, len) = (dir.path().join("spare"), 4 * STEP as u64);
        for (id, (calls, dsync)) in [NONE, OTHER, SegmentSyscalls::SYSTEM]
            .into_iter()
            .flat_map(|calls| [(calls, true), (calls, false)])
            .enumerate()
        {
            File::create(&spare).unwrap();
            write_zeros_by(calls, &spare, 0..len, &AtomicBool::new(false)).unwrap();
            assert_eq!(std::fs::read(&spare).unwrap(), vec![0; len as usize]);
            let header = header(id as u64);
            let segment = put_in_service_by(calls, dir.path(), &spare, &header, dsync).unwrap();
            let flags = rustix::fs::fcntl_getfl(&segment.file).unwrap();
            let sync = flags.bits().cast_signed() & libc::O_SYNC;
            assert_eq!(sync, if dsync { libc::O_DSYNC } else { 0 }, "case {id}");
            // Only case 4 may end up with direct IO, and whether it does depends on the test
            // machine.
            assert!(id == 4 || !direct(&segment.file), "case {id}");
            // Without direct IO there must be no second descriptor: it would sync another writer's
            // cached pages and consume their errors.
            let plain = segment.plain.as_ref();
            assert_eq!(plain.is_some(), dsync && direct(&segment.file), "case {id}");
            let concurrent = !dsync || direct(&segment.file);
            assert_eq!(segment.takes_concurrent_writes(), concurrent, "case {id}");
            if let Some(plain) = plain {
                let flags = rustix::fs::fcntl_getfl(plain).unwrap();
                assert!(flags.contains(OFlags::DIRECT) && !flags.contains(O_DSYNC));
            }
            let mut buf = AlignedBuf::new(2 * STEP);
            buf.put(0, &vec![id as u8 + 1; 2 * STEP]);
            segment.write_in_pieces(buf.bytes(), PAGE as u64).unwrap();
            let path = segment_path(dir.path(), header.id);
            let raw = std::fs::read(&path).unwrap();
            assert_eq!(raw.get(PAGE..PAGE + 2 * STEP).unwrap(), buf.bytes());
            let read = SegmentHeader::read(&File::open(&path).unwrap());
            assert_eq!(read, Ok(header));
        }
    }
}
