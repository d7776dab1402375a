//! Finds a range of a topic's consecutive entries in the sorted tables, and reads it.
//!
//! A topic's entries are ordered from table to table, so the search bisects the tables, and
//! descends the index of each table that it probes.

use std::ops::Range;
use std::sync::Arc;

use super::index::SortedIndexPage;
use super::records::entries_of;
use super::{
    ChecksumVerifiedEntries, DelayIndexQuery, DelayIndexReply, IndexPageCache, REMOVED,
    ShardFileId, ShardFileSystem, SortedIndexRow, SortedTable, salvage,
};
use crate::wal::WalError;
use crate::{Position, TopicId};

/// Maximum number of byte ranges that a sorted table query reads concurrently. Further ranges are
/// read afterwards.
pub(crate) const RANGES_MAX: usize = 8;

/// What a query looks for among a topic's entries in the sorted tables.
#[derive(Copy, Clone, Debug, Eq, Hash, PartialEq)]
pub enum EntryLookupTarget {
    /// Read the entry at this position.
    Entry(Position),
    /// Read the entry that contains the given byte offset (second field) of the given ledger (first
    /// field).
    Byte(i64, u64),
    /// Find the last index row (range of consecutive entries) whose first entry was published
    /// before this time, in milliseconds since the Unix epoch.
    Published(u64),
    /// Find the last index row (range of consecutive entries) that the broker stored before this
    /// time, in milliseconds since the Unix epoch.
    Stored(u64),
    /// Query the sorted tables' indexes of delayed entries, for the entries between the two
    /// positions.
    Schedule(DelayIndexQuery, Position, Position),
}

impl EntryLookupTarget {
    /// Returns whether the query's target is in this `row` of a sorted table's index, or in a later
    /// row.
    fn is_at_or_after(self, row: &SortedIndexRow) -> bool {
        match self {
            Self::Entry(at) => row.start() <= at,
            Self::Byte(ledger, byte) => (row.ledger, row.before) <= (ledger, byte),
            // Treat an index row without a publish time as later than the time searched for, so
            // that it cannot hide newer entries that precede it.
            Self::Published(ms) => (1..ms).contains(&row.published_ms),
            Self::Stored(ms) => row.stored_ms < ms,
            Self::Schedule(..) => false,
        }
    }
}

/// A search among one topic's entries in the sorted tables.
#[derive(Clone, Debug)]
pub struct SortedTableQuery {
    /// The id of the topic to search.
    pub topic: TopicId,
    /// The entry, the time or the delayed entries to search for.
    pub target: EntryLookupTarget,
    /// The topic's first untrimmed entry. Table index rows before it are obsolete, and their files
    /// may be deleted.
    pub floor: Position,
    /// The sorted tables that may contain what the query looks for, oldest first.
    pub tables: Vec<Arc<SortedTable>>,
    /// The position in `tables` of the sorted table to search first.
    pub guess: usize,
    /// Read-ahead size in bytes. Entry ranges that follow the target are read with it, up to this
    /// total.
    pub ahead: usize,
}

/// The result of a [`SortedTableQuery`].
#[derive(Clone, Debug)]
pub enum SortedTableQueryResult {
    /// The entries read for [`EntryLookupTarget::Entry`] or [`EntryLookupTarget::Byte`].
    Entries(ChecksumVerifiedEntries),
    /// The result of a search by time: the positions of the matching entry range, if any.
    Piece(Option<Range<Position>>),
    /// The reply to a [`EntryLookupTarget::Schedule`] query.
    Schedule(DelayIndexReply),
    /// This range of entries around a [`EntryLookupTarget::Entry`] is damaged or missing. Only
    /// [`BackgroundIoTask`](super::BackgroundIoTask) produces this result.
    Lost(Range<Position>, WalError),
}

/// The result of searching one sorted table's index for a query's target.
struct SortedIndexLookupResult {
    /// The topic's last untrimmed index row that is not after the query's target, with its leaf
    /// page and its position in that page.
    last: Option<(SortedIndexPage, usize, SortedIndexRow)>,
    /// Whether the sorted table's index has a row of the topic after the query's target.
    has_later: bool,
}

impl SortedTableQuery {
    /// Runs the search and, if the target is an entry, reads it.
    ///
    /// # Errors
    /// Returns any disk error, or `Corrupt` if the entry or an index page leading to it is damaged.
    pub async fn run(
        &self,
        disk: &impl ShardFileSystem,
        pages: &IndexPageCache,
    ) -> Result<SortedTableQueryResult, WalError> {
        if let EntryLookupTarget::Schedule(question, first, last) = self.target {
            let reply = Box::pin(question.answer(self, (first, last), disk, pages));
            return reply.await.map(SortedTableQueryResult::Schedule);
        }
        let found = self.search(disk, pages).await?;
        let at = match (self.target, &found) {
            (
                EntryLookupTarget::Published(_)
                | EntryLookupTarget::Stored(_)
                | EntryLookupTarget::Schedule(..),
                _,
            ) => {
                return Ok(SortedTableQueryResult::Piece(
                    found.map(|(.., row)| row.start()..row.end()),
                ));
            }
            (EntryLookupTarget::Entry(at), _) => at,
            (EntryLookupTarget::Byte(..), Some((.., row))) => row.start(),
            (EntryLookupTarget::Byte(..), None) => Position::EARLIEST,
        };
        let Some((leaf, index, _)) = found.filter(|(.., row)| row.holds(self.topic, at)) else {
            let table = self.tables.first().map_or(0, |table| table.id);
            let what = format!("no table has {:?} of topic {}", self.target, self.topic);
            return Err(disk.damage(ShardFileId::index(table), 0, &what));
        };
        let (mut rows, mut bytes) = (Vec::<SortedIndexRow>::new(), 0);
        while let Some(row) = leaf.row(index + rows.len())
            && rows.last().is_none_or(|last| {
                bytes + memory(&row) <= self.ahead && row.holds(last.topic, last.end())
            })
        {
            bytes += memory(&row);
            rows.push(row);
        }
        read(disk, &rows, at)
            .await
            .map(SortedTableQueryResult::Entries)
    }

    /// Like [`Self::run`], but searches a damaged range of entries record by record. For a query
    /// that reads an entry, `Corrupt` therefore means that the table's index does not lead to that
    /// entry.
    pub(super) async fn run_salvaging(
        &self,
        disk: &impl ShardFileSystem,
        pages: &IndexPageCache,
    ) -> Result<SortedTableQueryResult, WalError> {
        let found = self.run(disk, pages).await;
        if let (Err(WalError::Corrupt { .. }), EntryLookupTarget::Entry(at)) = (&found, self.target)
            && let Some((.., row)) = self.search(disk, pages).await?
            && row.holds(self.topic, at)
        {
            return Box::pin(salvage::read(disk, &row, at)).await;
        }
        found
    }

    async fn search(
        &self,
        disk: &impl ShardFileSystem,
        pages: &IndexPageCache,
    ) -> Result<Option<(SortedIndexPage, usize, SortedIndexRow)>, WalError> {
        let mut tables: Vec<&SortedTable> = self.tables.iter().map(Arc::as_ref).collect();
        let (mut next, mut best) = (self.guess.min(tables.len().saturating_sub(1)), None);
        let mut damage = None;
        // A wrong guess of the sorted table with the target is usually off by one, so try the
        // neighboring table before bisecting.
        let mut is_guess = matches!(
            self.target,
            EntryLookupTarget::Entry(_) | EntryLookupTarget::Byte(..)
        );
        while let Some(table) = tables.get(next) {
            let probe = match self.probe(table, disk, pages).await {
                // Continue despite this sorted table's damaged index, because the entry may be in
                // another table.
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

    /// Returns whether this `row` of a sorted table's index definitely contains the query's target.
    fn is_in(&self, row: &SortedIndexRow) -> bool {
        match self.target {
            EntryLookupTarget::Entry(at) => row.holds(self.topic, at),
            EntryLookupTarget::Byte(ledger, byte) => {
                row.ledger == ledger && byte < row.before + u64::from(row.bytes)
            }
            EntryLookupTarget::Published(_)
            | EntryLookupTarget::Stored(_)
            | EntryLookupTarget::Schedule(..) => false,
        }
    }

    async fn probe(
        &self,
        table: &SortedTable,
        disk: &impl ShardFileSystem,
        pages: &IndexPageCache,
    ) -> Result<SortedIndexLookupResult, WalError> {
        let is_live = |row: &SortedIndexRow| row.topic == self.topic && self.floor < row.end();
        let is_passed = |row: &SortedIndexRow| match is_live(row) {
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
                // A child page is always written before its parent, so requiring a lower page
                // number rules out cycles.
                Some((_, row)) if page.level() > 0 && row.offset < number => number = row.offset,
                last => {
                    let last = last.filter(|(_, row)| page.level() == 0 && is_live(row));
                    return Ok(SortedIndexLookupResult {
                        last: last.map(|(index, row)| (page, index, row)),
                        has_later: later.is_some_and(|row| row.topic == self.topic),
                    });
                }
            }
        }
    }
}

fn adjoin(a: &SortedIndexRow, b: &SortedIndexRow) -> bool {
    a.file == b.file && a.offset.checked_add(a.len) == Some(b.offset)
}

/// Returns one byte range for each group of index rows whose entries are adjacent in their file
/// (see [`adjoin`]).
fn ranges_of(rows: &[SortedIndexRow]) -> Vec<(ShardFileId, u64, usize)> {
    let range = |run: &[SortedIndexRow]| {
        let len: usize = run.iter().map(|row| row.len as usize).sum();
        let head = run.first().filter(|_| len > 0)?;
        Some((head.file, u64::from(head.offset), len))
    };
    rows.chunk_by(adjoin).map_while(range).collect()
}

/// Returns an upper bound on the memory in bytes that the entries of `row` use once read.
fn memory(row: &SortedIndexRow) -> usize {
    row.len as usize + row.removed as usize * (REMOVED.len() + size_of::<u32>())
}

/// Reads the entries of consecutive index rows, and returns the consecutive intact entries around
/// `wanted`, which must be in the first row.
async fn read(
    disk: &impl ShardFileSystem,
    rows: &[SortedIndexRow],
    wanted: Position,
) -> Result<ChecksumVerifiedEntries, WalError> {
    let first = rows.first().copied().unwrap_or_default();
    let mut entries = ChecksumVerifiedEntries::new(&first, first.start(), 0);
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
                    // There is a gap, so an earlier entry is damaged. Keep only the consecutive
                    // entries that include `wanted`.
                    if entry.at > wanted {
                        break;
                    }
                    entries.start = entry.at;
                    entries.before += found.drain(..).map(|it| it.len() as u64).sum::<u64>();
                }
                found.push(entry.data);
            }
        }
        // Share the read buffer only if no table merge has removed any of the entries, because the
        // placeholder for a removed entry is not in it.
        entries.extend(
            &found,
            run.iter().all(|it| it.removed == 0).then_some(&buffer),
        );
    }
    entries.stored_ms = rows.iter().map(|row| row.stored_ms).max().unwrap_or(0);
    let is_whole = entries.start == first.start()
        && Some(entries.end()) == rows.last().map(SortedIndexRow::end);
    if is_whole && rows.iter().any(|row| row.removed > 0) {
        entries.set_published_bytes(rows.iter().map(|row| u64::from(row.bytes)).sum());
    }
    if !(entries.start..entries.end()).contains(&wanted) {
        let what = format!("entry {wanted} does not match its checksum");
        return Err(disk.damage(first.file, first.offset.into(), &what));
    }
    Ok(entries)
}
