//! Rebuilds the sorted tables that a repair cannot keep.
//!
//! A table is rewritten if one of its files is damaged or will be removed, or if the cumulative
//! byte offset of one of its pieces (entry ranges) has changed. Intact pieces in undamaged files
//! stay in place, so usually only the index is written. The new table has no schedule of delayed
//! entries; the broker builds one when a subscription needs it.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::reader::DamageTolerantReader;
use super::search::IntactEntryCopyLocations;
use super::tables::{SortedTableDamage, is_dead};
use super::topics::IntegrityCheckTopicStates;
use super::verify::BlockCheckResult;
use super::{ShardRepairContext, ShardRepairDestination};
use crate::Position;
use crate::block::salt_of;
use crate::sorted::{
    NewSortedTableParams, ShardFileId, ShardFileSystem, SortedIndexRow, SortedTable,
    SortedTableList, SortedTableWriter, SortedTablesChange, StoredEntry,
};
use crate::stored::ReadOnlyShardStorage;
use crate::stored::rows::{SortedIndexMergeIterator, entry_id_range, sorted_part};
use crate::wal::WalError;

/// A data file of a rebuilt sorted table is closed at this size, in bytes.
const FILE_BYTES: u64 = 64 << 20;

/// The size in bytes of each ledger's untrimmed entries in sorted tables, indexed by the ledger's
/// [position among the shard's ledgers](super::found::IntactEntryBitmap::rank).
pub(super) type SortedTableBytesPerLedger = Vec<u64>;

fn bytes_of<'a>(
    bytes: &'a mut [u64],
    verified: &BlockCheckResult,
    row: &SortedIndexRow,
) -> io::Result<&'a mut u64> {
    let rank = verified.found.rank(row.topic, row.ledger);
    let unknown = || io::Error::other(format!("the check has not seen ledger {}", row.ledger));
    rank.and_then(|it| bytes.get_mut(it)).ok_or_else(unknown)
}

/// State for rebuilding one shard's sorted tables during a repair.
pub(super) struct SortedTableRebuilder<'a, S, D> {
    pub(super) reader: &'a DamageTolerantReader<'a, S>,
    pub(super) to: &'a ShardRepairDestination<'a, D>,
    pub(super) topics: &'a IntegrityCheckTopicStates,
    pub(super) verified: &'a BlockCheckResult,
    pub(super) findings: &'a SortedTableDamage,
    pub(super) copies: &'a mut IntactEntryCopyLocations,
    /// The size in bytes of each ledger's entries in the sorted tables processed so far.
    pub(super) bytes: SortedTableBytesPerLedger,
}

impl<S: ReadOnlyShardStorage, D: ShardFileSystem> SortedTableRebuilder<'_, S, D> {
    /// Writes the replacements for damaged sorted tables. Returns the resulting list of tables and
    /// the size of each ledger's entries in them.
    pub(super) async fn run(
        mut self,
        cx: &ShardRepairContext<'_>,
    ) -> io::Result<(SortedTableList, SortedTableBytesPerLedger)> {
        let (old, mut new) = (self.topics.tables().all(), self.topics.tables().clone());
        let ids = self.reader.list().await?.into_iter().chain(new.files());
        let last_id = ids.filter_map(|file| Some(file.as_part()?.0)).max();
        let (mut id, mut joined) = (last_id.unwrap_or(0), self.joined());
        let (mut index, mut done) = (0, 0);
        let all = old.iter().map(|table| table.live()).sum();
        loop {
            (cx.progress)("writing tables", done, all);
            let (range, sorts, gaps) = match joined.take_if(|(range, _)| range.start == index) {
                Some((range, sorts)) => (range, sorts, Some(self.findings.gaps.as_slice())),
                None => match old.get(index) {
                    Some(table) => (index..index + 1, table.sorts, None),
                    None => return Ok((new, self.bytes)),
                },
            };
            index = range.end;
            let tables = old.get(range).unwrap_or_default();
            done += tables.iter().map(|table| table.live()).sum::<u64>();
            if gaps.is_none() && self.keeps(tables).await? {
                continue;
            }
            id = self.to.first_table.max(id + 1);
            let table = self
                .write(id, tables, gaps.unwrap_or_default(), sorts)
                .await?;
            let change = SortedTablesChange {
                removed: tables.iter().map(|table| table.id).collect(),
                added: table.map(Arc::new),
                sorted: Vec::new(),
            };
            new.apply(&change).map_err(io::Error::other)?;
        }
    }

    /// Returns the adjacent sorted tables to merge into one, and the sequence numbers of the
    /// background jobs that built them, both as ranges. The merged table also receives the entries
    /// whose index rows are lost. Those entries were in the tables with a damaged index or, if log
    /// records are lost, possibly in any table.
    fn joined(&self) -> Option<(Range<usize>, (u64, u64))> {
        let (tables, findings) = (self.topics.tables().all(), self.findings);
        if findings.contradict {
            return Some((0..tables.len(), (0, self.topics.tables().next_sort() - 1)));
        }
        let is_bad =
            |table: &Arc<SortedTable>| findings.bad.contains_key(&ShardFileId::index(table.id));
        let first = tables.iter().position(is_bad)?;
        let last = tables.iter().rposition(is_bad)?;
        let sorts = (tables.get(first)?.sorts.0, tables.get(last)?.sorts.1);
        Some((first..last + 1, sorts))
    }

    /// Returns whether a file is undamaged and will be kept, so that a rebuilt sorted table may
    /// keep pointing into it.
    fn is_sound(&self, file: ShardFileId) -> bool {
        let goes = |id| self.verified.damaged.contains(&id);
        !self.findings.bad.contains_key(&file) && !file.as_segment().is_some_and(goes)
    }

    /// Returns the size in bytes of the trimmed entries in the ledger that the table index `row`
    /// belongs to.
    fn trimmed_bytes(&self, row: &SortedIndexRow) -> u64 {
        let ledgers = self.topics.ledgers(row.topic);
        let ledger = ledgers.as_ref().and_then(|it| it.ledger(row.ledger));
        ledger.map_or(0, |ledger| ledger.trimmed.bytes)
    }

    /// Returns whether the sorted `tables` can be kept unchanged by the repair. If so, adds the
    /// sizes of their entries to each ledger's total.
    async fn keeps(&mut self, tables: &[Arc<SortedTable>]) -> io::Result<bool> {
        let is_sound = |table: &Arc<SortedTable>| {
            !self.findings.inexact.contains(&table.id) && table.files().all(|it| self.is_sound(it))
        };
        if !tables.iter().all(is_sound) {
            return Ok(false);
        }
        let (mut rows, mut counted) = (SortedIndexMergeIterator::new(tables), self.bytes.clone());
        while let Some(row) = rows.next(self.reader).await.map_err(io::Error::other)? {
            if is_dead(self.topics, &row) {
                continue;
            }
            let bytes = bytes_of(&mut counted, self.verified, &row)?;
            if row.before != self.trimmed_bytes(&row) + *bytes {
                return Ok(false);
            }
            *bytes += u64::from(row.bytes);
        }
        self.bytes = counted;
        Ok(true)
    }

    /// Returns the next index row of the sorted tables, skipping pages that the check found
    /// damaged. New damage is an error, because the check has recorded no placeholder rows to
    /// replace it.
    async fn next_row(
        &self,
        rows: &mut SortedIndexMergeIterator,
    ) -> io::Result<Option<SortedIndexRow>> {
        loop {
            match rows.next(self.reader).await {
                Err(WalError::Corrupt { file, offset, .. })
                    if self.findings.bad_pages.contains(&(file.clone(), offset)) => {}
                row => return row.map_err(io::Error::other),
            }
        }
    }

    async fn write(
        &mut self,
        id: u64,
        tables: &[Arc<SortedTable>],
        mut gaps: &[SortedIndexRow],
        sorts: (u64, u64),
    ) -> io::Result<Option<SortedTable>> {
        let output = NewSortedTableParams {
            table: id,
            salt: salt_of(self.to.epoch, self.to.nonce, ShardFileId::index(id).0),
            file_bytes: FILE_BYTES,
        };
        let mut writer = SortedTableWriter::new(self.to.tables, output);
        let mut rows = SortedIndexMergeIterator::new(tables);
        let mut head = self.next_row(&mut rows).await?;
        let mut end = (0, Position::EARLIEST);
        loop {
            let key = |row: &SortedIndexRow| (row.topic, row.start());
            let is_next = |gap: &SortedIndexRow| head.is_none_or(|head| key(gap) < key(&head));
            let row = match (gaps.first().is_some_and(is_next), head) {
                (true, _) => gaps.split_off_first().copied().unwrap_or_default(),
                (false, Some(row)) => {
                    head = self.next_row(&mut rows).await?;
                    row
                }
                (false, None) => break,
            };
            let ledgers = self.topics.ledgers(row.topic);
            let mut wanted = ledgers.map_or(0..0, |it| sorted_part(&row, &it));
            if (end.0, end.1.ledger) == (row.topic, row.ledger) {
                wanted.start = wanted.start.max(end.1.entry);
            }
            if !wanted.is_empty() {
                end = (row.topic, Position::new(row.ledger, wanted.end));
                let source = tables.iter().find_map(|table| table.source(row.file));
                self.write_piece(&row, wanted, source.map(|it| it.bytes), &mut writer)
                    .await?;
            }
        }
        let level = tables.iter().map(|table| table.level).max().unwrap_or(0);
        writer.finish(sorts, level).await.map_err(io::Error::other)
    }

    /// Adds the `wanted` entries of an index row to the new sorted table. `file_bytes` is the size
    /// of the row's file, or `None` if no table lists that file.
    async fn write_piece(
        &mut self,
        row: &SortedIndexRow,
        wanted: Range<i64>,
        file_bytes: Option<u64>,
        writer: &mut SortedTableWriter<'_, D>,
    ) -> io::Result<()> {
        let (piece, trimmed) = (self.reader.piece(row).await?, self.trimmed_bytes(row));
        let stays = piece.is_whole && wanted == entry_id_range(row) && self.is_sound(row.file);
        let bytes = bytes_of(&mut self.bytes, self.verified, row)?;
        if let Some(file_bytes) = file_bytes.filter(|_| stays) {
            let row = SortedIndexRow {
                before: trimmed + *bytes,
                bytes: piece.bytes() as u32,
                ..*row
            };
            *bytes += piece.bytes();
            return writer.keep(row, file_bytes).await.map_err(io::Error::other);
        }
        for entry in wanted {
            let (topic, at) = (row.topic, Position::new(row.ledger, entry));
            let data = &match piece.get(at) {
                Some(data) => data.clone(),
                None => {
                    (self.copies)
                        .get(self.reader, &self.verified.found, (topic, at))
                        .await?
                }
            };
            let entry = StoredEntry { topic, at, data };
            writer
                .copy(&entry, trimmed + *bytes, row.stored_ms)
                .await
                .map_err(io::Error::other)?;
            *bytes += data.len() as u64;
        }
        Ok(())
    }
}
