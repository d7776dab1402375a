//! Writes a sorted table's index of delayed entries (its schedule) after its data is written. The
//! input is delayed entries in any order, and the schedules of other tables.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::tree::{DelayIndexKey, DelayIndexRowIter, DelayIndexTreeBuilder, MergedDelayIndexRows};
use super::{INLINE_MAX, due_time};
use crate::idle::TopicIds;
use crate::sorted::disk::ReadAheadBuffer;
use crate::sorted::writer::{BufferedFileAppender, WRITE_BYTES};
use crate::sorted::{ShardFileSystem, SortedIndexRow, SortedTable, SortedTableJobReport};
use crate::stored::rows::whole_piece;
use crate::wal::WalError;
use crate::{Position, TopicId};

/// Maximum number of delayed-entry index B-trees that are merged into one. Each needs memory for
/// read-ahead.
const MERGED_TREES_MAX: usize = 64;
/// After every `TREES_STEP` B-trees in a sorted table's delayed-entry index, further trees are made
/// larger, because the list of trees must fit into a log record.
const TREES_STEP: usize = 4096;

/// A buffer of delayed entries, not yet in order, for the next B-tree of a delayed-entry index.
#[derive(Debug, Default)]
pub(in crate::sorted) struct UnsortedDelayedRows {
    data: Vec<u8>,
    /// The key of each row, and the range of its inline entry in `data`.
    rows: Vec<(DelayIndexKey, Range<u32>)>,
}

impl UnsortedDelayedRows {
    /// Collects the delayed entries among `entries`, each of which is given as a range of `data`.
    pub(in crate::sorted) fn of(
        data: Vec<u8>,
        entries: impl Iterator<Item = (TopicId, Position, Range<u32>)>,
    ) -> Self {
        let rows = entries.filter_map(|(topic, at, range)| {
            let at_ms = due_time(data.get(range.start as usize..range.end as usize)?)?;
            let inline = Some(range).filter(|it| it.len() <= INLINE_MAX);
            Some((
                DelayIndexKey::new(topic, at_ms, at),
                inline.unwrap_or_default(),
            ))
        });
        Self {
            rows: rows.collect(),
            data,
        }
    }

    fn push(&mut self, key: DelayIndexKey, data: &[u8]) {
        let start = self.data.len() as u32;
        if data.len() <= INLINE_MAX {
            self.data.extend_from_slice(data);
        }
        self.rows.push((key, start..self.data.len() as u32));
    }

    fn bytes(&self) -> usize {
        self.data.len() + size_of_val(self.rows.as_slice())
    }
}

/// Writes a table's schedule, which is its index of delayed entries by delivery time.
#[derive(Debug)]
pub(in crate::sorted) struct DelayIndexWriter<'a, D> {
    disk: &'a D,
    table: SortedTable,
    file: BufferedFileAppender,
    builder: DelayIndexTreeBuilder,
    unsorted: UnsortedDelayedRows,
    window: ReadAheadBuffer,
    /// Memory in bytes for buffering delayed entries before they are sorted and written as one
    /// B-tree of the index.
    pub(in crate::sorted) gather_bytes: usize,
    /// Whether disk read errors are treated as damage instead of failing the job.
    pub(in crate::sorted) gives_up: bool,
}

impl<'a, D: ShardFileSystem> DelayIndexWriter<'a, D> {
    /// Starts a delayed-entry index at the end of a sorted table's index `file`. The caller must
    /// add all delayed entries of `topics`.
    pub(in crate::sorted) fn new(
        disk: &'a D,
        mut table: SortedTable,
        file: BufferedFileAppender,
        topics: TopicIds,
    ) -> Self {
        table.schedule.topics = topics;
        Self {
            disk,
            builder: DelayIndexTreeBuilder::new(table.id, table.pages),
            table,
            file,
            unsorted: UnsortedDelayedRows::default(),
            window: ReadAheadBuffer::default(),
            gather_bytes: 0,
            gives_up: false,
        }
    }

    /// Returns the topics that the delayed-entry index covers. A topic is removed if any of its
    /// entries is unreadable.
    pub(in crate::sorted) fn topics(&self) -> &TopicIds {
        &self.table.schedule.topics
    }

    fn is_damage(&self, error: &WalError) -> bool {
        matches!(error, WalError::Corrupt { .. })
            || (self.gives_up && matches!(error, WalError::Unavailable(_)))
    }

    /// Adds the rows of the delayed-entry indexes of other `tables`, for the entries that `stays`
    /// accepts. If one of those indexes is damaged, the new one covers no topic.
    pub(in crate::sorted) async fn add_tables(
        &mut self,
        tables: &[Arc<SortedTable>],
        stays: impl Fn(TopicId, Position) -> bool,
        report: &mut SortedTableJobReport,
    ) -> Result<(), WalError> {
        let useful = tables
            .iter()
            .filter(|it| !it.schedule.topics.is_disjoint(self.topics()));
        let trees = useful.flat_map(|table| table.schedule.trees.iter().map(move |it| (table, it)));
        let trees: Vec<_> = trees.collect();
        for trees in trees.chunks(MERGED_TREES_MAX) {
            let mut items = MergedDelayIndexRows::default();
            for (table, tree) in trees {
                items.add(DelayIndexRowIter::new(table.id, tree));
            }
            while !self.topics().is_empty() {
                let (item, index) = match items.next(self.disk).await {
                    Ok(Some(next)) => next,
                    Ok(None) => break,
                    Err(error) if self.is_damage(&error) => {
                        self.table.schedule.topics.clear();
                        report.lost_schedule = Some(error);
                        break;
                    }
                    Err(error) => return Err(error),
                };
                let (key, topic) = (item.key, item.key.topic);
                let counts = trees
                    .get(index)
                    .is_some_and(|(table, _)| table.schedule.topics.contains(topic));
                if counts && stays(topic, key.position) {
                    self.push(key, &item.data).await?;
                }
            }
            report.read_bytes += items.read_bytes();
            self.end_tree();
        }
        Ok(())
    }

    /// Reads the entries of the sorted table's index `row` if the delayed-entry index covers their
    /// topic, and adds the delayed ones that the filter `stays` accepts.
    pub(in crate::sorted) async fn add_piece(
        &mut self,
        row: &SortedIndexRow,
        stays: impl Fn(TopicId, Position) -> bool,
        report: &mut SortedTableJobReport,
    ) -> Result<(), WalError> {
        if !self.topics().contains(row.topic) {
            return Ok(());
        }
        let at = (row.file, row.offset.into());
        let read = match row.len {
            0 => Ok(Bytes::new()),
            len => self.window.get(self.disk, at, len as usize, 0).await,
        };
        let raw = match read {
            Err(error) if self.is_damage(&error) => Bytes::new(),
            read => read?,
        };
        report.read_bytes += std::mem::take(&mut self.window.read_bytes);
        let Some(entries) = whole_piece(row, &raw) else {
            // Drop the topic from the delayed-entry index. An unreadable entry would get no row and
            // never become due, even if its file were restored.
            self.table.schedule.topics.remove(row.topic);
            report.note_damage(row.file);
            return Ok(());
        };
        for entry in entries.iter().filter(|it| stays(it.topic, it.at)) {
            if let Some(at_ms) = due_time(entry.data) {
                self.unsorted
                    .push(DelayIndexKey::new(entry.topic, at_ms, entry.at), entry.data);
            }
        }
        let steps = 1 + self.table.schedule.trees.len() / TREES_STEP;
        if self.unsorted.bytes() >= steps * self.gather_bytes {
            let full = std::mem::take(&mut self.unsorted);
            self.add_tree(full).await?;
        }
        Ok(())
    }

    /// Sorts the buffered delayed entries and writes them as a separate B-tree of the index.
    pub(in crate::sorted) async fn add_tree(
        &mut self,
        unsorted: UnsortedDelayedRows,
    ) -> Result<(), WalError> {
        let UnsortedDelayedRows { data, mut rows } = unsorted;
        rows.sort_unstable_by_key(|(key, _)| *key);
        for (key, range) in rows {
            let entry = data.get(range.start as usize..range.end as usize);
            self.push(key, entry.unwrap_or_default()).await?;
        }
        self.end_tree();
        Ok(())
    }

    async fn push(&mut self, key: DelayIndexKey, data: &[u8]) -> Result<(), WalError> {
        self.builder.push(key, data, &mut self.file.buffer);
        self.file.write(self.disk, WRITE_BYTES).await
    }

    fn end_tree(&mut self) {
        if let Some(tree) = self.builder.finish(&mut self.file.buffer) {
            self.table.schedule.trees.push(tree);
            self.table.schedule.live = self.table.live();
        }
    }

    /// Completes and syncs the index file, and returns the finished table.
    pub(in crate::sorted) async fn finish(mut self) -> Result<SortedTable, WalError> {
        let rest = std::mem::take(&mut self.unsorted);
        self.add_tree(rest).await?;
        self.file.finish(self.disk).await?;
        Ok(self.table)
    }
}
