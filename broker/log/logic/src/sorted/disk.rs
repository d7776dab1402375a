//! The abstraction over a shard's files that is used to build, merge and read sorted tables.

use std::fmt;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use crate::wal::WalError;

const SORTED: u64 = 1 << 63;
const PART_BITS: u32 = 20;

/// The id of a shard's file: a log segment, a sorted table's index or data file, or a catalog (file
/// of idle topic states).
#[derive(Copy, Clone, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct ShardFileId(pub u64);

impl ShardFileId {
    /// The part number in a file id that marks a catalog (file of idle topic states). The data
    /// files of a sorted table have lower part numbers.
    pub(super) const PART_MAX: u32 = (1 << PART_BITS) - 1;

    /// Returns the file id of log segment `id`.
    pub const fn segment(id: u64) -> Self {
        Self(id)
    }

    /// Returns the file id of a sorted table's index file.
    pub const fn index(table: u64) -> Self {
        Self::part(table, 0)
    }

    /// Returns the id of file number `part` of a sorted table. Part 0 is the index; odd parts hold
    /// short ranges of consecutive entries, and even parts hold long ones.
    pub const fn part(table: u64, part: u32) -> Self {
        Self(SORTED | table << PART_BITS | part as u64)
    }

    /// Returns the id of the catalog (file of idle topic states) written by background job number
    /// `job`. Sorted tables and catalogs share one number sequence.
    pub const fn catalog(job: u64) -> Self {
        Self::part(job, Self::PART_MAX)
    }

    /// Whether the file is a catalog, which stores the states of idle topics.
    pub const fn is_catalog(self) -> bool {
        matches!(self.as_part(), Some((_, Self::PART_MAX)))
    }

    /// The segment's id, if the file is a segment.
    pub const fn as_segment(self) -> Option<u64> {
        match self.0 & SORTED {
            0 => Some(self.0),
            _ => None,
        }
    }

    /// Returns the id of the file's sorted table and the file's number within it, or `None` if the
    /// file is a log segment.
    pub const fn as_part(self) -> Option<(u64, u32)> {
        match self.0 & SORTED {
            0 => None,
            _ => Some((
                (self.0 & !SORTED) >> PART_BITS,
                self.0 as u32 & Self::PART_MAX,
            )),
        }
    }

    /// Whether the file is the index of a sorted table.
    pub const fn is_index(self) -> bool {
        matches!(self.as_part(), Some((_, 0)))
    }

    /// Returns whether the file holds short ranges of consecutive entries, which the next merge of
    /// sorted tables copies and joins.
    pub fn has_short_pieces(self) -> bool {
        !self.is_catalog() && self.as_part().is_some_and(|(_, part)| part % 2 == 1)
    }

    /// Parses the name of a sorted table's file or of a catalog (file of idle topic states).
    /// Returns `None` for any other name.
    pub fn parse(name: &str) -> Option<Self> {
        let (table, part) = match name.rsplit_once('.')? {
            (table, "index") => (table, 0),
            (job, "catalog") => (job, Self::PART_MAX),
            (numbers, _) => {
                let (table, part) = numbers.split_once('-')?;
                (table, part.parse().ok().filter(|it| *it < Self::PART_MAX)?)
            }
        };
        let file = Self::part(table.parse().ok()?, part);
        (file.to_string() == name).then_some(file)
    }
}

/// Formats the id as the file's name in its shard's directory.
impl fmt::Display for ShardFileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.as_part() {
            None => write!(f, "{:08}.seg", self.0),
            Some((table, 0)) => write!(f, "{table:08}.index"),
            Some((job, Self::PART_MAX)) => write!(f, "{job:08}.catalog"),
            Some((table, part)) => write!(f, "{table:08}-{part:04}.sorted"),
        }
    }
}

/// Access to a shard's files: range reads of existing files, and sequential writes of new files.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait ShardFileSystem {
    /// Returns the number of the shard that owns the files.
    fn shard(&self) -> u32;

    /// Reads `len` bytes at `offset`, or fewer at the end of the file. Returns `Corrupt` if the
    /// file does not exist.
    async fn read(&self, file: ShardFileId, offset: u64, len: usize) -> Result<Bytes, WalError>;

    /// Performs [`Self::read`] for several ranges at once, for a query of the sorted tables. Each
    /// returned buffer retains no memory beyond its own range.
    async fn read_all(&self, ranges: &[(ShardFileId, u64, usize)]) -> Result<Vec<Bytes>, WalError> {
        let mut all = Vec::with_capacity(ranges.len());
        for &(file, offset, len) in ranges {
            all.push(self.read(file, offset, len).await?);
        }
        Ok(all)
    }

    /// Appends whole pages to a new file whose current length is `offset`. The first call creates
    /// the file.
    async fn append(&self, file: ShardFileId, offset: u64, data: &[u8]) -> Result<(), WalError>;

    /// Completes and syncs a new file, so that it survives a power loss.
    async fn finish(&self, file: ShardFileId) -> Result<(), WalError>;

    /// Returns the approximate maximum number of bytes that a job building a sorted table should
    /// write. Called once at the start of that job.
    async fn room_for_sort(&self) -> u64 {
        u64::MAX
    }

    /// Returns whether the background job is urgent, because it must catch up with the log or other
    /// work is waiting for it. An urgent job that builds a sorted table uses larger disk requests.
    fn is_hurried(&self) -> bool {
        false
    }

    /// Builds the error that reports damage at `offset` in `file`.
    fn damage(&self, file: ShardFileId, offset: u64, what: &str) -> WalError;
}

/// A `ShardFileSystem` wrapper that counts the reads and writes started, for stall detection.
pub(super) struct IoCountingFileSystem<'a, D>(pub(super) &'a D, pub(super) &'a AtomicU64);

impl<D> IoCountingFileSystem<'_, D> {
    fn step(&self) -> &D {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0
    }
}

impl<D: ShardFileSystem> ShardFileSystem for IoCountingFileSystem<'_, D> {
    fn shard(&self) -> u32 {
        self.0.shard()
    }

    async fn read(&self, file: ShardFileId, offset: u64, len: usize) -> Result<Bytes, WalError> {
        self.step().read(file, offset, len).await
    }

    async fn read_all(&self, ranges: &[(ShardFileId, u64, usize)]) -> Result<Vec<Bytes>, WalError> {
        self.step().read_all(ranges).await
    }

    async fn append(&self, file: ShardFileId, offset: u64, data: &[u8]) -> Result<(), WalError> {
        self.step().append(file, offset, data).await
    }

    async fn finish(&self, file: ShardFileId) -> Result<(), WalError> {
        self.step().finish(file).await
    }

    async fn room_for_sort(&self) -> u64 {
        self.step().room_for_sort().await
    }

    fn is_hurried(&self) -> bool {
        self.0.is_hurried()
    }

    fn damage(&self, file: ShardFileId, offset: u64, what: &str) -> WalError {
        self.0.damage(file, offset, what)
    }
}

/// Runs a future to completion without an executor. Use it only over a [`ShardFileSystem`] whose calls block,
/// so that the future never returns `Pending`.
pub fn run_to_completion<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    loop {
        let polled = future
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()));
        if let Poll::Ready(output) = polled {
            return output;
        }
    }
}

/// A read-ahead buffer that holds the most recently read range of a file.
#[derive(Debug, Default)]
pub(super) struct ReadAheadBuffer {
    file: ShardFileId,
    offset: u64,
    bytes: Bytes,
    /// Total number of bytes read from disk so far.
    pub(super) read_bytes: u64,
}

impl ReadAheadBuffer {
    /// Returns `len` bytes at `offset`, or fewer at the end of the file. On a buffer miss, reads at
    /// least `ahead` bytes from disk.
    pub(super) async fn get(
        &mut self,
        disk: &impl ShardFileSystem,
        (file, offset): (ShardFileId, u64),
        len: usize,
        ahead: usize,
    ) -> Result<Bytes, WalError> {
        let start = offset.checked_sub(self.offset).map(|start| start as usize);
        if let Some(start) = start.filter(|at| file == self.file && at + len <= self.bytes.len()) {
            return Ok(self.bytes.slice(start..start + len));
        }
        self.bytes = disk.read(file, offset, len.max(ahead)).await?;
        (self.file, self.offset) = (file, offset);
        self.read_bytes += self.bytes.len() as u64;
        Ok(self.bytes.slice(..len.min(self.bytes.len())))
    }
}
