//! Writes a sorted table from entries and index rows in ascending order.

use std::collections::BTreeMap;

use vela_base::invariant::invariant;
use vela_codec::entry::Entry;

use super::index::SortedIndexBuilder;
use super::records::{SortedDataFileHeader, StoredEntry, put_entry};
use super::schedule::{DelayIndexWriter, INLINE_MAX, due_time};
use super::{
    DelayedEntryIndex, LONG_BYTES, REMOVED, ShardFileId, ShardFileSystem, SortedIndexRow,
    SortedTable, SortedTableDataFile,
};
use crate::block::{PAGE, padded};
use crate::idle::TopicIds;
use crate::wal::WalError;
use crate::{Position, TopicId};

/// Target size in bytes of the consecutive entries that one row of a sorted table's index covers.
/// Reading one of them reads them all.
const PIECE_BYTES: usize = 128 << 10;
/// Maximum number of entries in one row of a sorted table's index. It matters when a table merge
/// removes acknowledged entries, because each of those still costs a reader some memory.
const PIECE_ENTRIES: u32 = 16_384;
/// Maximum published size in bytes of the entries in one row of a sorted table's index. It matters
/// only when a table merge removes acknowledged entries, whose sizes still count.
const PUBLISHED_BYTES: u32 = 1 << 30;
/// Approximate number of bytes per write call. A send receipt may be delayed by one such write.
pub(super) const WRITE_BYTES: usize = 256 << 10;

/// The parameters that the storage layer assigns to a new sorted table.
#[derive(Copy, Clone, Debug, Default)]
pub struct NewSortedTableParams {
    /// The table's id, which no existing file of the shard uses.
    pub table: u64,
    /// The checksum seed, which no client knows; see [`SortedDataFileHeader::salt`].
    pub salt: u32,
    /// The size in bytes at which a data file is closed. Disk space is freed one file at a time.
    pub file_bytes: u64,
}

/// A buffered writer for a new table file.
#[derive(Debug)]
pub(super) struct BufferedFileAppender {
    file: ShardFileId,
    written: u64,
    pub(super) buffer: Vec<u8>,
}

impl BufferedFileAppender {
    fn new(file: ShardFileId) -> Self {
        Self {
            file,
            written: 0,
            buffer: Vec::new(),
        }
    }

    fn len(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    /// Writes the whole pages of the buffer, if it has at least `least` bytes.
    pub(super) async fn write(
        &mut self,
        disk: &impl ShardFileSystem,
        least: usize,
    ) -> Result<(), WalError> {
        if self.buffer.len() >= least {
            let len = self.buffer.len() / PAGE * PAGE;
            let pages = self.buffer.get(..len).unwrap_or_default();
            disk.append(self.file, self.written, pages).await?;
            self.buffer.drain(..len);
            self.written += len as u64;
        }
        Ok(())
    }

    pub(super) async fn finish(&mut self, disk: &impl ShardFileSystem) -> Result<u64, WalError> {
        self.buffer.resize(padded(self.buffer.len()), 0);
        self.write(disk, PAGE).await?;
        disk.finish(self.file).await.map(|()| self.written)
    }
}

/// The kind of entries that the current index row (piece) accepts. Only topics with delayed entries
/// use kinds other than `Plain`.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
enum IndexRowContentKind {
    Plain,
    /// Large entries without a delay. They get their own index rows because the removal of
    /// acknowledged entries assumes that a row's entries have similar sizes.
    Large,
    /// A single large delayed entry, so that it can be read on its own.
    Single,
}

/// Writes one sorted table. Short and long ranges of a topic's consecutive entries go into separate
/// data files, so that a table merge can rewrite and delete whole files.
#[derive(Debug)]
pub struct SortedTableWriter<'a, D> {
    disk: &'a D,
    output: NewSortedTableParams,
    index: SortedIndexBuilder,
    index_file: BufferedFileAppender,
    short: Option<BufferedFileAppender>,
    long: Option<BufferedFileAppender>,
    /// Number of data files started so far.
    parts: u32,
    /// The index row that entries are currently added to, and (`records`) its encoded records.
    piece: Option<SortedIndexRow>,
    records: Vec<u8>,
    kind: IndexRowContentKind,
    /// Number of bytes of entries to buffer before each write.
    write_bytes: usize,
    /// The topics whose delayed entries the sorted table will index by delivery time.
    scheduled: TopicIds,
    /// The topic and end position of the last row written.
    end: (TopicId, Position),
    sources: BTreeMap<ShardFileId, SortedTableDataFile>,
}

impl<'a, D: ShardFileSystem> SortedTableWriter<'a, D> {
    /// Starts a new table. No file is created until the table has a row.
    pub fn new(disk: &'a D, output: NewSortedTableParams) -> Self {
        Self {
            disk,
            output,
            index: SortedIndexBuilder::new(output.table),
            index_file: BufferedFileAppender::new(ShardFileId::index(output.table)),
            short: None,
            long: None,
            parts: 0,
            piece: None,
            records: Vec::new(),
            kind: IndexRowContentKind::Plain,
            write_bytes: WRITE_BYTES,
            scheduled: TopicIds::new(),
            end: (0, Position::EARLIEST),
            sources: BTreeMap::new(),
        }
    }

    /// Starts a sorted table that indexes the delayed entries of the `scheduled` topics by delivery
    /// time. That index is written after [`Self::end_pieces`].
    pub(super) fn with_schedule(
        disk: &'a D,
        output: NewSortedTableParams,
        scheduled: TopicIds,
    ) -> Self {
        Self {
            scheduled,
            ..Self::new(disk, output)
        }
    }

    pub(super) fn write_at_least(&mut self, bytes: usize) {
        self.write_bytes = bytes.max(WRITE_BYTES);
    }

    /// Removes a topic from the table's delayed-entry index, because some of its entries are
    /// unreadable.
    pub(super) fn unschedule(&mut self, topic: TopicId) {
        self.scheduled.remove(topic);
    }

    /// Copies an entry into the table. `before` is the total size of the earlier entries in its
    /// ledger, and `stored_ms` is an upper bound on its storage time.
    ///
    /// # Errors
    /// Returns any disk error.
    pub async fn copy(
        &mut self,
        entry: &StoredEntry<'_>,
        before: u64,
        stored_ms: u64,
    ) -> Result<(), WalError> {
        if entry.data == REMOVED {
            let piece = SortedIndexRow {
                before,
                stored_ms,
                bytes: REMOVED.len() as u32,
                ..SortedIndexRow::default()
            };
            return Box::pin(self.remove(entry, &piece)).await;
        }
        let kind = match entry.data.len() > INLINE_MAX && self.scheduled.contains(entry.topic) {
            true if due_time(entry.data).is_some() => IndexRowContentKind::Single,
            true => IndexRowContentKind::Large,
            false => IndexRowContentKind::Plain,
        };
        let is_apart =
            std::mem::replace(&mut self.kind, kind) != kind || kind == IndexRowContentKind::Single;
        let fits = !is_apart && self.records.len() + entry.data.len() <= PIECE_BYTES;
        if !(fits && self.continues(entry)) {
            self.end_piece().await?;
        }
        self.extend(entry, entry.data.len() as u32, before, stored_ms);
        put_entry(&mut self.records, self.output.salt, entry);
        Ok(())
    }

    /// Adds an acknowledged entry as removed, without its data. `piece` holds the entry's sizes and
    /// times, as if it had an index row of its own.
    pub(super) async fn remove(
        &mut self,
        entry: &StoredEntry<'_>,
        piece: &SortedIndexRow,
    ) -> Result<(), WalError> {
        if !self.continues(entry) {
            self.end_piece().await?;
            // Write a placeholder record, so that every index row has a location in a file.
            let first = StoredEntry {
                data: REMOVED,
                ..*entry
            };
            put_entry(&mut self.records, self.output.salt, &first);
            self.kind = IndexRowContentKind::Plain;
        }
        let open = self.extend(entry, piece.bytes, piece.before, piece.stored_ms);
        open.removed += 1;
        if open.published_ms == 0 {
            open.published_ms = piece.published_ms;
        }
        Ok(())
    }

    /// Returns whether `entry` directly follows the current index row, and that row has capacity
    /// for it.
    #[inline]
    fn continues(&self, entry: &StoredEntry<'_>) -> bool {
        self.piece.as_ref().is_some_and(|it| {
            (it.topic, it.end()) == (entry.topic, entry.at)
                && it.count < PIECE_ENTRIES
                && it.bytes < PUBLISHED_BYTES
        })
    }

    /// Adds an entry's size to the current index row, starting a new row if there is none.
    #[inline]
    fn extend(
        &mut self,
        entry: &StoredEntry<'_>,
        bytes: u32,
        before: u64,
        stored_ms: u64,
    ) -> &mut SortedIndexRow {
        let piece = self.piece.get_or_insert(SortedIndexRow {
            topic: entry.topic,
            ledger: entry.at.ledger,
            first: entry.at.entry as u32,
            before,
            salt: self.output.salt,
            ..SortedIndexRow::default()
        });
        if piece.published_ms == 0 {
            piece.published_ms = publish_time(entry.data);
        }
        piece.count += 1;
        piece.bytes = piece.bytes.saturating_add(bytes);
        piece.stored_ms = piece.stored_ms.max(stored_ms);
        piece
    }

    /// Subtracts `bytes` from the retained bytes that the table records for `file`, to account for
    /// obsolete entries in the index row that was last passed to [`Self::keep`].
    pub(super) fn discount(&mut self, file: ShardFileId, bytes: u64) {
        self.sources.entry(file).and_modify(|it| it.live -= bytes);
    }

    /// Adds an index row whose entries stay in their current file, which has a size of
    /// `file_bytes`.
    ///
    /// # Errors
    /// Returns any disk error.
    pub async fn keep(&mut self, row: SortedIndexRow, file_bytes: u64) -> Result<(), WalError> {
        self.end_piece().await?;
        self.add_row(row, file_bytes).await
    }

    async fn end_piece(&mut self) -> Result<(), WalError> {
        let Some(mut row) = self.piece.take() else {
            return Ok(());
        };
        let is_short = self.records.len() < LONG_BYTES as usize;
        let slot = match is_short {
            true => &mut self.short,
            false => &mut self.long,
        };
        let out = slot.get_or_insert_with(|| {
            self.parts += 1;
            let file = ShardFileId::part(self.output.table, 2 * self.parts - u32::from(is_short));
            let salt = self.output.salt;
            BufferedFileAppender {
                buffer: SortedDataFileHeader { file, salt }.encode().into(),
                ..BufferedFileAppender::new(file)
            }
        });
        (row.file, row.offset, row.len) = (out.file, out.len() as u32, self.records.len() as u32);
        out.buffer.append(&mut self.records);
        out.write(self.disk, self.write_bytes).await?;
        // Close the file at 2 GiB at the latest, because index rows store 32-bit offsets.
        let full = slot.take_if(|out| out.len() >= self.output.file_bytes.min(1 << 31));
        self.add_row(row, 0).await?;
        self.end_file(full).await
    }

    async fn end_file(&mut self, out: Option<BufferedFileAppender>) -> Result<(), WalError> {
        if let Some(mut out) = out {
            let bytes = out.finish(self.disk).await?;
            let source = self.sources.entry(out.file);
            source.and_modify(|source| source.bytes = bytes);
        }
        Ok(())
    }

    async fn add_row(&mut self, row: SortedIndexRow, bytes: u64) -> Result<(), WalError> {
        let (end, parts) = (self.end, self.parts);
        if !invariant!(
            end <= (row.topic, row.start()) && parts <= ShardFileId::PART_MAX / 2,
            "{row:?} follows {end:?} in a table of {parts} files"
        ) {
            let text = "the rows of a table are out of order, or it has too many files";
            return Err(WalError::Unavailable(text.into()));
        }
        self.end = (row.topic, row.end());
        let (file, live) = (row.file, 0);
        let source = self.sources.entry(file);
        source
            .or_insert(SortedTableDataFile { file, bytes, live })
            .live += row.stored_bytes();
        self.index.push(0, row, &mut self.index_file.buffer);
        self.index_file.write(self.disk, WRITE_BYTES).await
    }

    /// Completes and syncs the table's files. Returns the table, or `None` if it has no rows.
    ///
    /// # Errors
    /// Returns any disk error.
    pub async fn finish(
        self,
        sorts: (u64, u64),
        level: u8,
    ) -> Result<Option<SortedTable>, WalError> {
        match self.end_pieces(sorts, level).await? {
            Some(schedule) => schedule.finish().await.map(Some),
            None => Ok(None),
        }
    }

    /// Completes the sorted table's data files and main index, and returns the writer for its
    /// delayed-entry index. Returns `None` if the table has no rows.
    pub(super) async fn end_pieces(
        mut self,
        sorts: (u64, u64),
        level: u8,
    ) -> Result<Option<DelayIndexWriter<'a, D>>, WalError> {
        self.end_piece().await?;
        if self.sources.is_empty() {
            return Ok(None);
        }
        for out in [self.short.take(), self.long.take()] {
            self.end_file(out).await?;
        }
        self.index.finish(&mut self.index_file.buffer);
        let table = SortedTable {
            id: self.output.table,
            sorts,
            level,
            pages: self.index.pages,
            sources: self.sources.into_values().collect(),
            schedule: DelayedEntryIndex::default(),
        };
        Ok(Some(DelayIndexWriter::new(
            self.disk,
            table,
            self.index_file,
            self.scheduled,
        )))
    }
}

/// Returns the timestamp by which an entry is indexed, or 0 if it cannot be parsed. `data` needs to
/// contain only the entry's metadata.
pub(super) fn publish_time(data: &[u8]) -> u64 {
    let entry = Entry::parse(data).ok();
    entry.and_then(|entry| entry.timestamp()).unwrap_or(0)
}
