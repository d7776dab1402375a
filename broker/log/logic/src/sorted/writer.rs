//! Writes a table from entries and rows in rising order.

use std::collections::BTreeMap;

use vela_base::invariant::invariant;
use vela_codec::entry::Entry;

use super::index::IndexBuilder;
use super::records::{DataHeader, StoredEntry, put_entry};
use super::schedule::{INLINE_MAX, ScheduleWriter, due_time};
use super::{Disk, FileId, LONG_BYTES, REMOVED, Row, Schedule, Source, Table};
use crate::block::{PAGE, padded};
use crate::idle::TopicIds;
use crate::wal::WalError;
use crate::{Position, TopicId};

/// A piece ends at about this size, bytes. Reading one entry reads its piece.
const PIECE_BYTES: usize = 128 << 10;
/// A piece with removed entries ends at so many entries, each of which takes a reader some memory,
const PIECE_ENTRIES: u32 = 16_384;
/// or at so many bytes as published.
const PUBLISHED_BYTES: u32 = 1 << 30;
/// Bytes that are written at once, about. A receipt may wait for one such write.
pub(super) const WRITE_BYTES: usize = 256 << 10;

/// What a new table gets from the store.
#[derive(Copy, Clone, Debug, Default)]
pub struct Output {
    /// An id that no file of the shard has.
    pub table: u64,
    /// A number that no client knows, see [`DataHeader::salt`].
    pub salt: u32,
    /// The size at which a data file ends, bytes. Room is freed a file at a time.
    pub file_bytes: u64,
}

/// A file that is being written.
#[derive(Debug)]
pub(super) struct Appender {
    file: FileId,
    written: u64,
    pub(super) buffer: Vec<u8>,
}

impl Appender {
    fn new(file: FileId) -> Self {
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
    pub(super) async fn write(&mut self, disk: &impl Disk, least: usize) -> Result<(), WalError> {
        if self.buffer.len() >= least {
            let len = self.buffer.len() / PAGE * PAGE;
            let pages = self.buffer.get(..len).unwrap_or_default();
            disk.append(self.file, self.written, pages).await?;
            self.buffer.drain(..len);
            self.written += len as u64;
        }
        Ok(())
    }

    pub(super) async fn finish(&mut self, disk: &impl Disk) -> Result<u64, WalError> {
        self.buffer.resize(padded(self.buffer.len()), 0);
        self.write(disk, PAGE).await?;
        disk.finish(self.file).await.map(|()| self.written)
    }
}

/// Which entries a piece takes. Only a topic with a schedule has more than one kind.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
enum PieceKind {
    Plain,
    /// Large entries without a delay. A purge takes the entries of a piece to be of one size.
    Large,
    /// One large delayed entry, which is read by itself.
    Single,
}

/// Writes one table. Short pieces and long ones go into different files, so that a merge empties whole files.
#[derive(Debug)]
pub struct TableWriter<'a, D> {
    disk: &'a D,
    output: Output,
    index: IndexBuilder,
    index_file: Appender,
    short: Option<Appender>,
    long: Option<Appender>,
    /// Data files that were begun.
    parts: u32,
    /// The piece that entries are added to, and its records.
    piece: Option<Row>,
    records: Vec<u8>,
    kind: PieceKind,
    /// Bytes of entries that are written at once.
    write_bytes: usize,
    /// The topics of the schedule.
    scheduled: TopicIds,
    /// The end of the last row.
    end: (TopicId, Position),
    sources: BTreeMap<FileId, Source>,
}

impl<'a, D: Disk> TableWriter<'a, D> {
    /// Begins a table. It has no file until it has a row.
    pub fn new(disk: &'a D, output: Output) -> Self {
        Self {
            disk,
            output,
            index: IndexBuilder::new(output.table),
            index_file: Appender::new(FileId::index(output.table)),
            short: None,
            long: None,
            parts: 0,
            piece: None,
            records: Vec::new(),
            kind: PieceKind::Plain,
            write_bytes: WRITE_BYTES,
            scheduled: TopicIds::new(),
            end: (0, Position::EARLIEST),
            sources: BTreeMap::new(),
        }
    }

    /// Begins a table with a schedule of these topics, which follows [`Self::end_pieces`].
    pub(super) fn with_schedule(disk: &'a D, output: Output, scheduled: TopicIds) -> Self {
        Self {
            scheduled,
            ..Self::new(disk, output)
        }
    }

    pub(super) fn write_at_least(&mut self, bytes: usize) {
        self.write_bytes = bytes.max(WRITE_BYTES);
    }

    /// Leaves a topic out of the schedule, because some of its entries cannot be read.
    pub(super) fn unschedule(&mut self, topic: TopicId) {
        self.scheduled.remove(topic);
    }

    /// Copies an entry, which has `before` bytes before it in its ledger and was stored by `stored_ms`.
    ///
    /// # Errors
    /// Those of the disk.
    pub async fn copy(
        &mut self,
        entry: &StoredEntry<'_>,
        before: u64,
        stored_ms: u64,
    ) -> Result<(), WalError> {
        if entry.data == REMOVED {
            let piece = Row {
                before,
                stored_ms,
                bytes: REMOVED.len() as u32,
                ..Row::default()
            };
            return Box::pin(self.remove(entry, &piece)).await;
        }
        let kind = match entry.data.len() > INLINE_MAX && self.scheduled.contains(entry.topic) {
            true if due_time(entry.data).is_some() => PieceKind::Single,
            true => PieceKind::Large,
            false => PieceKind::Plain,
        };
        let is_apart = std::mem::replace(&mut self.kind, kind) != kind || kind == PieceKind::Single;
        let fits = !is_apart && self.records.len() + entry.data.len() <= PIECE_BYTES;
        if !(fits && self.continues(entry)) {
            self.end_piece().await?;
        }
        self.extend(entry, entry.data.len() as u32, before, stored_ms);
        put_entry(&mut self.records, self.output.salt, entry);
        Ok(())
    }

    /// Adds an entry as removed. `piece` has its sizes and times, as if it were a piece of its own.
    pub(super) async fn remove(
        &mut self,
        entry: &StoredEntry<'_>,
        piece: &Row,
    ) -> Result<(), WalError> {
        if !self.continues(entry) {
            self.end_piece().await?;
            // So every piece has a place in a file.
            let first = StoredEntry {
                data: REMOVED,
                ..*entry
            };
            put_entry(&mut self.records, self.output.salt, &first);
            self.kind = PieceKind::Plain;
        }
        let open = self.extend(entry, piece.bytes, piece.before, piece.stored_ms);
        open.removed += 1;
        if open.published_ms == 0 {
            open.published_ms = piece.published_ms;
        }
        Ok(())
    }

    /// Whether the open piece can take the position of an entry.
    #[inline]
    fn continues(&self, entry: &StoredEntry<'_>) -> bool {
        self.piece.as_ref().is_some_and(|it| {
            (it.topic, it.end()) == (entry.topic, entry.at)
                && it.count < PIECE_ENTRIES
                && it.bytes < PUBLISHED_BYTES
        })
    }

    /// Counts an entry in the open piece, or in a new one.
    #[inline]
    fn extend(
        &mut self,
        entry: &StoredEntry<'_>,
        bytes: u32,
        before: u64,
        stored_ms: u64,
    ) -> &mut Row {
        let piece = self.piece.get_or_insert(Row {
            topic: entry.topic,
            ledger: entry.at.ledger,
            first: entry.at.entry as u32,
            before,
            salt: self.output.salt,
            ..Row::default()
        });
        if piece.published_ms == 0 {
            piece.published_ms = publish_time(entry.data);
        }
        piece.count += 1;
        piece.bytes = piece.bytes.saturating_add(bytes);
        piece.stored_ms = piece.stored_ms.max(stored_ms);
        piece
    }

    /// So many bytes of the piece that was kept last are not live.
    pub(super) fn discount(&mut self, file: FileId, bytes: u64) {
        self.sources.entry(file).and_modify(|it| it.live -= bytes);
    }

    /// Adds a piece that stays where it is, in a file of `file_bytes`.
    ///
    /// # Errors
    /// Those of the disk.
    pub async fn keep(&mut self, row: Row, file_bytes: u64) -> Result<(), WalError> {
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
            let file = FileId::part(self.output.table, 2 * self.parts - u32::from(is_short));
            let salt = self.output.salt;
            Appender {
                buffer: DataHeader { file, salt }.encode().into(),
                ..Appender::new(file)
            }
        });
        (row.file, row.offset, row.len) = (out.file, out.len() as u32, self.records.len() as u32);
        out.buffer.append(&mut self.records);
        out.write(self.disk, self.write_bytes).await?;
        // Offsets have 32 bits.
        let full = slot.take_if(|out| out.len() >= self.output.file_bytes.min(1 << 31));
        self.add_row(row, 0).await?;
        self.end_file(full).await
    }

    async fn end_file(&mut self, out: Option<Appender>) -> Result<(), WalError> {
        if let Some(mut out) = out {
            let bytes = out.finish(self.disk).await?;
            let source = self.sources.entry(out.file);
            source.and_modify(|source| source.bytes = bytes);
        }
        Ok(())
    }

    async fn add_row(&mut self, row: Row, bytes: u64) -> Result<(), WalError> {
        let (end, parts) = (self.end, self.parts);
        if !invariant!(
            end <= (row.topic, row.start()) && parts <= FileId::PART_MAX / 2,
            "{row:?} follows {end:?} in a table of {parts} files"
        ) {
            let text = "the rows of a table are out of order, or it has too many files";
            return Err(WalError::Unavailable(text.into()));
        }
        self.end = (row.topic, row.end());
        let (file, live) = (row.file, 0);
        let source = self.sources.entry(file);
        source.or_insert(Source { file, bytes, live }).live += row.stored_bytes();
        self.index.push(0, row, &mut self.index_file.buffer);
        self.index_file.write(self.disk, WRITE_BYTES).await
    }

    /// Ends and syncs the files. Returns the table, unless it has no row.
    ///
    /// # Errors
    /// Those of the disk.
    pub async fn finish(self, sorts: (u64, u64), level: u8) -> Result<Option<Table>, WalError> {
        match self.end_pieces(sorts, level).await? {
            Some(schedule) => schedule.finish().await.map(Some),
            None => Ok(None),
        }
    }

    /// Ends all of the table but its schedule. `None` if it has no row.
    pub(super) async fn end_pieces(
        mut self,
        sorts: (u64, u64),
        level: u8,
    ) -> Result<Option<ScheduleWriter<'a, D>>, WalError> {
        self.end_piece().await?;
        if self.sources.is_empty() {
            return Ok(None);
        }
        for out in [self.short.take(), self.long.take()] {
            self.end_file(out).await?;
        }
        self.index.finish(&mut self.index_file.buffer);
        let table = Table {
            id: self.output.table,
            sorts,
            level,
            pages: self.index.pages,
            sources: self.sources.into_values().collect(),
            schedule: Schedule::default(),
        };
        Ok(Some(ScheduleWriter::new(
            self.disk,
            table,
            self.index_file,
            self.scheduled,
        )))
    }
}

/// The time by which an entry is found; 0 if it cannot be read. The entry's first bytes are enough.
pub(super) fn publish_time(data: &[u8]) -> u64 {
    let entry = Entry::parse(data).ok();
    entry.and_then(|entry| entry.timestamp()).unwrap_or(0)
}
