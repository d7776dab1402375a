//! Helpers for the offline tools to read the index rows of sorted tables.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;
use std::sync::Arc;

use crate::sorted::{
    ShardFileSystem, SortedIndexRow, SortedIndexRowReader, SortedTable, StoredEntry, entries_of,
};
use crate::wal::WalError;
use crate::{Position, TopicId, TopicLedgerList};

/// Merges the index rows of several sorted tables in topic and position order.
pub struct SortedIndexMergeIterator {
    /// The row iterator of each table, with its most recently read row.
    inputs: Vec<(SortedIndexRowReader, SortedIndexRow)>,
    heads: BinaryHeap<Reverse<(TopicId, Position, usize)>>,
    /// The positions in `inputs` of the sorted tables whose next index row must be read.
    due: Vec<usize>,
}

impl SortedIndexMergeIterator {
    /// Creates an iterator positioned before the first row of `tables`.
    pub fn new(tables: &[Arc<SortedTable>]) -> Self {
        let inputs = tables
            .iter()
            .map(|it| (SortedIndexRowReader::new(it), SortedIndexRow::default()));
        Self {
            inputs: inputs.collect(),
            heads: BinaryHeap::new(),
            due: (0..tables.len()).collect(),
        }
    }

    /// Returns the next row. After an error, the next call continues after the page that caused it.
    pub async fn next(
        &mut self,
        disk: &impl ShardFileSystem,
    ) -> Result<Option<SortedIndexRow>, WalError> {
        while let Some(&index) = self.due.last() {
            if let Some((rows, head)) = self.inputs.get_mut(index)
                && let Some(row) = rows.next(disk).await?
            {
                *head = row;
                self.heads.push(Reverse((row.topic, row.start(), index)));
            }
            self.due.pop();
        }
        let index = self.heads.pop().map(|Reverse((.., index))| index);
        self.due.extend(index);
        Ok(index.and_then(|index| Some(self.inputs.get(index)?.1)))
    }
}

/// Returns the range of entry ids that a row of a sorted table's index covers.
pub fn entry_id_range(row: &SortedIndexRow) -> Range<i64> {
    row.start().entry..row.end().entry
}

/// Returns the entry ids in an index `row` that its topic still reads from sorted tables: those
/// that are neither trimmed nor in the in-memory entry index.
pub fn sorted_part(row: &SortedIndexRow, ledgers: &TopicLedgerList) -> Range<i64> {
    ledgers.ledger(row.ledger).map_or(0..0, |ledger| {
        row.start().entry.max(ledger.trimmed.entries)..row.end().entry.min(ledger.sorted.entries)
    })
}

/// Returns the entries of `row` if all of them are intact in `bytes`, the contents of its byte
/// range.
pub fn whole_piece<'a>(row: &SortedIndexRow, bytes: &'a [u8]) -> Option<Vec<StoredEntry<'a>>> {
    let entries: Vec<_> = entries_of(row, bytes).collect();
    let found = entries.iter().map(|entry| entry.at.entry);
    found.eq(entry_id_range(row)).then_some(entries)
}
