//! Finds a piece in the tables, and reads it.
//!
//! The pieces of a topic are in order from table to table, so the search bisects the tables, and descends the index of
//! each that it tries.

use std::ops::Range;
use std::sync::Arc;

use super::index::Page;
use super::records::entries_of;
use super::{Disk, Entries, FileId, PageCache, Question, REMOVED, Reply, Row, Table, salvage};
use crate::wal::WalError;
use crate::{Position, TopicId};

/// Ranges that a query reads at once; further ones follow.
pub(crate) const RANGES_MAX: usize = 8;

/// What a query searches for in a topic.
#[derive(Copy, Clone, Debug, Eq, Hash, PartialEq)]
pub enum Target {
    /// This entry, to read it.
    Entry(Position),
    /// The entry that has this byte of this ledger, to read it.
    Byte(i64, u64),
    /// The last piece that begins with an entry published before this time, milliseconds since 1970.
    Published(u64),
    /// The last piece that the broker had stored before this time.
    Stored(u64),
    /// What the schedules say about the entries from one position to another.
    Schedule(Question, Position, Position),
}

impl Target {
    /// Whether the wanted piece is this one or a later one.
    fn is_at_or_after(self, row: &Row) -> bool {
        match self {
            Self::Entry(at) => row.start() <= at,
            Self::Byte(ledger, byte) => (row.ledger, row.before) <= (ledger, byte),
            // A piece without a time must not hide younger ones before it.
            Self::Published(ms) => (1..ms).contains(&row.published_ms),
            Self::Stored(ms) => row.stored_ms < ms,
            Self::Schedule(..) => false,
        }
    }
}

/// A search in the sorted entries of one topic.
#[derive(Clone, Debug)]
pub struct Query {
    /// The topic.
    pub topic: TopicId,
    /// What is wanted.
    pub target: Target,
    /// The topic's first entry. Rows before it are trimmed, and their files may be gone.
    pub floor: Position,
    /// The tables that may have it, oldest first.
    pub tables: Vec<Arc<Table>>,
    /// The index of the table to try first.
    pub guess: usize,
    /// Pieces that follow the wanted one are read with it, until there are so many bytes.
    pub ahead: usize,
}

/// The answer to a [`Query`].
#[derive(Clone, Debug)]
pub enum Found {
    /// For [`Target::Entry`] and [`Target::Byte`].
    Entries(Entries),
    /// For a time: the positions of the piece, if there is one.
    Piece(Option<Range<Position>>),
    /// For [`Target::Schedule`].
    Schedule(Reply),
    /// For [`Target::Entry`], and only from [`Work`](super::Work): these entries around it are damaged or missing.
    Lost(Range<Position>, WalError),
}

/// What one table has of a topic.
struct Probe {
    /// The last live row that is not after the target: its leaf, its index there, and the row.
    last: Option<(Page, usize, Row)>,
    /// The topic has a row after the target.
    has_later: bool,
}

impl Query {
    /// Searches, and reads the entries if the target is one.
    ///
    /// # Errors
    /// Those of the disk; `Corrupt` if the entry or a page on the way to it is damaged.
    pub async fn run(&self, disk: &impl Disk, pages: &PageCache) -> Result<Found, WalError> {
        if let Target::Schedule(question, first, last) = self.target {
            let reply = Box::pin(question.answer(self, (first, last), disk, pages));
            return reply.await.map(Found::Schedule);
        }
        let found = self.search(disk, pages).await?;
        let at = match (self.target, &found) {
            (Target::Published(_) | Target::Stored(_) | Target::Schedule(..), _) => {
                return Ok(Found::Piece(found.map(|(.., row)| row.start()..row.end())));
            }
            (Target::Entry(at), _) => at,
            (Target::Byte(..), Some((.., row))) => row.start(),
            (Target::Byte(..), None) => Position::EARLIEST,
        };
        let Some((leaf, index, _)) = found.filter(|(.., row)| row.holds(self.topic, at)) else {
            let table = self.tables.first().map_or(0, |table| table.id);
            let what = format!("no table has {:?} of topic {}", self.target, self.topic);
            return Err(disk.damage(FileId::index(table), 0, &what));
        };
        let (mut rows, mut bytes) = (Vec::<Row>::new(), 0);
        while let Some(row) = leaf.row(index + rows.len())
            && rows.last().is_none_or(|last| {
                bytes + memory(&row) <= self.ahead && row.holds(last.topic, last.end())
            })
        {
            bytes += memory(&row);
            rows.push(row);
        }
        read(disk, &rows, at).await.map(Found::Entries)
    }

    /// [`Self::run`], but a damaged piece is searched record by record. So for an entry, `Corrupt` means that the index
    /// does not lead to it.
    pub(super) async fn run_salvaging(
        &self,
        disk: &impl Disk,
        pages: &PageCache,
    ) -> Result<Found, WalError> {
        let found = self.run(disk, pages).await;
        if let (Err(WalError::Corrupt { .. }), Target::Entry(at)) = (&found, self.target)
            && let Some((.., row)) = self.search(disk, pages).await?
            && row.holds(self.topic, at)
        {
            return Box::pin(salvage::read(disk, &row, at)).await;
        }
        found
    }

    async fn search(
        &self,
        disk: &impl Disk,
        pages: &PageCache,
    ) -> Result<Option<(Page, usize, Row)>, WalError> {
        let mut tables: Vec<&Table> = self.tables.iter().map(Arc::as_ref).collect();
        let (mut next, mut best) = (self.guess.min(tables.len().saturating_sub(1)), None);
        let mut damage = None;
        // A guess is mostly off by one table, so its neighbour is tried before the search bisects.
        let mut is_guess = matches!(self.target, Target::Entry(_) | Target::Byte(..));
        while let Some(table) = tables.get(next) {
            let probe = match self.probe(table, disk, pages).await {
                // The entry may be in another table.
                Err(error @ WalError::Corrupt { .. }) => {
                    damage = Some(error);
                    (None, false)
                }
                probe => probe.map(|probe| (probe.last, probe.has_later))?,
            };
            let neighbour = match probe {
                (Some(found), has_later) if has_later || self.is_in(&found.2) => {
                    return Ok(Some(found));
                }
                (Some(found), _) => {
                    best = Some(found);
                    tables.drain(..=next);
                    0
                }
                (None, true) => {
                    tables.truncate(next);
                    next.saturating_sub(1)
                }
                (None, false) => {
                    tables.remove(next);
                    next.min(tables.len().saturating_sub(1))
                }
            };
            next = match std::mem::take(&mut is_guess) {
                true => neighbour,
                false => tables.len() / 2,
            };
        }
        damage.map_or(Ok(best), Err)
    }

    /// Whether the piece is certain to be the wanted one.
    fn is_in(&self, row: &Row) -> bool {
        match self.target {
            Target::Entry(at) => row.holds(self.topic, at),
            Target::Byte(ledger, byte) => {
                row.ledger == ledger && byte < row.before + u64::from(row.bytes)
            }
            Target::Published(_) | Target::Stored(_) | Target::Schedule(..) => false,
        }
    }

    async fn probe(
        &self,
        table: &Table,
        disk: &impl Disk,
        pages: &PageCache,
    ) -> Result<Probe, WalError> {
        let is_live = |row: &Row| row.topic == self.topic && self.floor < row.end();
        let is_passed = |row: &Row| match is_live(row) {
            true => self.target.is_at_or_after(row),
            false => row.topic <= self.topic,
        };
        let (mut number, mut later) = (table.pages.saturating_sub(1), None);
        loop {
            let page = pages.get(disk, table.id, number).await?;
            let passed = page.partition_point(is_passed);
            later = page.row(passed).or(later);
            let index = passed.checked_sub(1);
            match index.and_then(|index| Some((index, page.row(index)?))) {
                // A child is written before its parent.
                Some((_, row)) if page.level() > 0 && row.offset < number => number = row.offset,
                last => {
                    let last = last.filter(|(_, row)| page.level() == 0 && is_live(row));
                    return Ok(Probe {
                        last: last.map(|(index, row)| (page, index, row)),
                        has_later: later.is_some_and(|row| row.topic == self.topic),
                    });
                }
            }
        }
    }
}

fn adjoin(a: &Row, b: &Row) -> bool {
    a.file == b.file && a.offset.checked_add(a.len) == Some(b.offset)
}

/// The range of each run of pieces that [`adjoin`].
fn ranges_of(rows: &[Row]) -> Vec<(FileId, u64, usize)> {
    let range = |run: &[Row]| {
        let len: usize = run.iter().map(|row| row.len as usize).sum();
        let head = run.first().filter(|_| len > 0)?;
        Some((head.file, u64::from(head.offset), len))
    };
    rows.chunk_by(adjoin).map_while(range).collect()
}

/// Bytes that the entries of a piece take in memory, at most.
fn memory(row: &Row) -> usize {
    row.len as usize + row.removed as usize * (REMOVED.len() + size_of::<u32>())
}

/// Reads consecutive pieces. Returns the intact entries around `wanted`, which is in the first.
async fn read(disk: &impl Disk, rows: &[Row], wanted: Position) -> Result<Entries, WalError> {
    let first = rows.first().copied().unwrap_or_default();
    let mut entries = Entries::new(&first, first.start(), 0);
    let (ranges, mut fetched) = (ranges_of(rows), Vec::new());
    for ranges in ranges.chunks(RANGES_MAX) {
        fetched.extend(disk.read_all(ranges).await?);
    }
    for (run, buffer) in rows.chunk_by(adjoin).zip(fetched) {
        let (mut rest, mut found) = (&buffer[..], Vec::<&[u8]>::new());
        for row in run {
            let piece = rest.split_off(..rest.len().min(row.len as usize));
            for entry in entries_of(row, piece.unwrap_or_default()) {
                if entry.at.entry != entries.end().entry + found.len() as i64 {
                    // An entry before this one is damaged.
                    if entry.at > wanted {
                        break;
                    }
                    entries.start = entry.at;
                    entries.before += found.drain(..).map(|it| it.len() as u64).sum::<u64>();
                }
                found.push(entry.data);
            }
        }
        // The stand-in for a removed entry is not in the buffer.
        entries.extend(
            &found,
            run.iter().all(|it| it.removed == 0).then_some(&buffer),
        );
    }
    entries.stored_ms = rows.iter().map(|row| row.stored_ms).max().unwrap_or(0);
    let is_whole =
        entries.start == first.start() && Some(entries.end()) == rows.last().map(Row::end);
    if is_whole && rows.iter().any(|row| row.removed > 0) {
        entries.set_published_bytes(rows.iter().map(|row| u64::from(row.bytes)).sum());
    }
    if !(entries.start..entries.end()).contains(&wanted) {
        let what = format!("entry {wanted} does not match its checksum");
        return Err(disk.damage(first.file, first.offset.into(), &what));
    }
    Ok(entries)
}
