//! The rows of tables, as the offline tools read them.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;
use std::sync::Arc;

use crate::sorted::{Disk, Row, Rows, StoredEntry, Table, entries_of};
use crate::wal::WalError;
use crate::{Ledgers, Position, TopicId};

/// The rows of several tables, in the order of topic and position.
pub struct MergedRows {
    /// Each with the row that was read last.
    inputs: Vec<(Rows, Row)>,
    heads: BinaryHeap<Reverse<(TopicId, Position, usize)>>,
    /// The inputs whose next row has to be read.
    due: Vec<usize>,
}

impl MergedRows {
    /// Begins before the first row.
    pub fn new(tables: &[Arc<Table>]) -> Self {
        let inputs = tables.iter().map(|it| (Rows::new(it), Row::default()));
        Self {
            inputs: inputs.collect(),
            heads: BinaryHeap::new(),
            due: (0..tables.len()).collect(),
        }
    }

    /// The next row. After an error the next call continues behind the page that has caused it.
    pub async fn next(&mut self, disk: &impl Disk) -> Result<Option<Row>, WalError> {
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

/// The numbers of a row's entries.
pub fn numbers(row: &Row) -> Range<i64> {
    row.start().entry..row.end().entry
}

/// The numbers of those entries of a row that its topic reads from tables.
pub fn sorted_part(row: &Row, ledgers: &Ledgers) -> Range<i64> {
    ledgers.ledger(row.ledger).map_or(0..0, |ledger| {
        row.start().entry.max(ledger.trimmed.entries)..row.end().entry.min(ledger.sorted.entries)
    })
}

/// The entries of a piece, if a broker finds all of them in the bytes of its range.
pub fn whole_piece<'a>(row: &Row, bytes: &'a [u8]) -> Option<Vec<StoredEntry<'a>>> {
    let entries: Vec<_> = entries_of(row, bytes).collect();
    let found = entries.iter().map(|entry| entry.at.entry);
    found.eq(numbers(row)).then_some(entries)
}
