//! The files of a shard, as sorting, merging and cold reads see them.

use std::fmt;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use crate::wal::WalError;

const SORTED: u64 = 1 << 63;
const PART_BITS: u32 = 20;

/// A segment, a file of a table, or a catalog.
#[derive(Copy, Clone, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct FileId(pub u64);

impl FileId {
    /// The part that is a catalog. The data files of a table have lower numbers.
    pub(super) const PART_MAX: u32 = (1 << PART_BITS) - 1;

    /// The segment with this id.
    pub const fn segment(id: u64) -> Self {
        Self(id)
    }

    /// The index of a table.
    pub const fn index(table: u64) -> Self {
        Self::part(table, 0)
    }

    /// A file that the job of a table has written. Part 0 is the index; odd parts have short pieces, even ones long.
    pub const fn part(table: u64, part: u32) -> Self {
        Self(SORTED | table << PART_BITS | part as u64)
    }

    /// The catalog that the job with this number has written. Tables and catalogs are numbered together.
    pub const fn catalog(job: u64) -> Self {
        Self::part(job, Self::PART_MAX)
    }

    /// Whether the file is a catalog.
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

    /// The table and the part, unless the file is a segment.
    pub const fn as_part(self) -> Option<(u64, u32)> {
        match self.0 & SORTED {
            0 => None,
            _ => Some((
                (self.0 & !SORTED) >> PART_BITS,
                self.0 as u32 & Self::PART_MAX,
            )),
        }
    }

    /// Whether the file is the index of a table.
    pub const fn is_index(self) -> bool {
        matches!(self.as_part(), Some((_, 0)))
    }

    /// Whether the file has short pieces, which the next merge copies.
    pub fn has_short_pieces(self) -> bool {
        !self.is_catalog() && self.as_part().is_some_and(|(_, part)| part % 2 == 1)
    }

    /// The catalog or file of a table that has this name; `None` for any other name.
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

/// The file's name in the directory of its shard.
impl fmt::Display for FileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.as_part() {
            None => write!(f, "{:08}.seg", self.0),
            Some((table, 0)) => write!(f, "{table:08}.index"),
            Some((job, Self::PART_MAX)) => write!(f, "{job:08}.catalog"),
            Some((table, part)) => write!(f, "{table:08}-{part:04}.sorted"),
        }
    }
}

/// Ranged reads of a shard's files, and new files that are written from beginning to end.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait Disk {
    /// The shard.
    fn shard(&self) -> u32;

    /// Reads `len` bytes at `offset`; fewer only at the end of the file. `Corrupt` if the file does not exist.
    async fn read(&self, file: FileId, offset: u64, len: usize) -> Result<Bytes, WalError>;

    /// [`Self::read`] of a few ranges at once, for a query. Each keeps no memory beyond its own alive.
    async fn read_all(&self, ranges: &[(FileId, u64, usize)]) -> Result<Vec<Bytes>, WalError> {
        let mut all = Vec::with_capacity(ranges.len());
        for &(file, offset, len) in ranges {
            all.push(self.read(file, offset, len).await?);
        }
        Ok(all)
    }

    /// Writes whole pages at the end of a new file, which is `offset`. The first call creates the file.
    async fn append(&self, file: FileId, offset: u64, data: &[u8]) -> Result<(), WalError>;

    /// Ends a new file. Afterwards it survives a loss of power.
    async fn finish(&self, file: FileId) -> Result<(), WalError>;

    /// Bytes that a sort should write at most, about. It is asked once, at the beginning.
    async fn room_for_sort(&self) -> u64 {
        u64::MAX
    }

    /// Whether its job has to gain on the log, or others wait for it. A sort then makes long requests.
    fn is_hurried(&self) -> bool {
        false
    }

    /// The error for damage in a file.
    fn damage(&self, file: FileId, offset: u64, what: &str) -> WalError;
}

/// A disk that counts the reads and writes that are begun.
pub(super) struct Counting<'a, D>(pub(super) &'a D, pub(super) &'a AtomicU64);

impl<D> Counting<'_, D> {
    fn step(&self) -> &D {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0
    }
}

impl<D: Disk> Disk for Counting<'_, D> {
    fn shard(&self) -> u32 {
        self.0.shard()
    }

    async fn read(&self, file: FileId, offset: u64, len: usize) -> Result<Bytes, WalError> {
        self.step().read(file, offset, len).await
    }

    async fn read_all(&self, ranges: &[(FileId, u64, usize)]) -> Result<Vec<Bytes>, WalError> {
        self.step().read_all(ranges).await
    }

    async fn append(&self, file: FileId, offset: u64, data: &[u8]) -> Result<(), WalError> {
        self.step().append(file, offset, data).await
    }

    async fn finish(&self, file: FileId) -> Result<(), WalError> {
        self.step().finish(file).await
    }

    async fn room_for_sort(&self) -> u64 {
        self.step().room_for_sort().await
    }

    fn is_hurried(&self) -> bool {
        self.0.is_hurried()
    }

    fn damage(&self, file: FileId, offset: u64, what: &str) -> WalError {
        self.0.damage(file, offset, what)
    }
}

/// The output of a future over a [`Disk`] whose calls block, so that it is never pending.
pub fn complete<T>(future: impl Future<Output = T>) -> T {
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

/// The part of a file that was read last, for reads that mostly go forward.
#[derive(Debug, Default)]
pub(super) struct Window {
    file: FileId,
    offset: u64,
    bytes: Bytes,
    /// Bytes read from the disk so far.
    pub(super) read_bytes: u64,
}

impl Window {
    /// `len` bytes at `offset`, or fewer at the end of the file. If the disk is read, then `ahead` bytes at least.
    pub(super) async fn get(
        &mut self,
        disk: &impl Disk,
        (file, offset): (FileId, u64),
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
