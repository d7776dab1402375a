//! Jobs that merge sorted tables, and that count the bytes in them that topics still retain.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::sync::Arc;

use super::disk::ReadAheadBuffer;
use super::records::entries_of;
use super::{
    FullyAckedEntrySet, NewSortedTableParams, REMOVED, ShardFileId, ShardFileSystem,
    SortedIndexRow, SortedIndexRowReader, SortedTable, SortedTableDataFile, SortedTableJobReport,
    SortedTableWriter, SortedTablesChange, StoredEntry,
};
use crate::idle::{IdleTopicsSnapshot, TopicIds};
use crate::wal::WalError;
use crate::{Position, PositionSet, TopicId};

/// Read-ahead size for a sorted table's data file, in bytes.
const AHEAD_BYTES: usize = 128 << 10;
/// Maximum number of data files for which a table merge keeps a read-ahead buffer. Beyond that, the
/// least recently used buffer is dropped.
const WINDOWS_MAX: usize = 64;

/// The first untrimmed entry of each non-empty topic. All earlier entries are obsolete, as are all
/// entries of topics that are not listed.
#[derive(Clone, Debug)]
pub struct FirstRetainedPositionMap {
    idle: IdleTopicsSnapshot,
    /// The first entry of each non-idle topic, sorted by topic id.
    others: Vec<(TopicId, Position)>,
    /// For each topic, the entries after its first untrimmed one that a table merge may also
    /// remove, because all cursors have acknowledged them.
    acknowledged: BTreeMap<TopicId, FullyAckedEntrySet>,
}

impl FirstRetainedPositionMap {
    /// Builds the first-entry map from the `idle` topics and from `others`, which must be sorted by
    /// topic id.
    pub fn new(idle: IdleTopicsSnapshot, others: Vec<(TopicId, Position)>) -> Self {
        Self {
            idle,
            others,
            acknowledged: BTreeMap::new(),
        }
    }

    /// Adds a topic's first entry. The topic id must be higher than those already in `others`.
    pub fn push(&mut self, topic: TopicId, first: Position) {
        self.others.push((topic, first));
    }

    /// Allows a table merge to remove the given acknowledged entries of a topic from the data that
    /// it copies.
    pub fn allow_purge(&mut self, topic: TopicId, entries: FullyAckedEntrySet) {
        self.acknowledged.insert(topic, entries);
    }

    /// Estimates the bytes that removing acknowledged entries would free in an index row whose
    /// topic still retains it.
    fn waste(&self, row: &SortedIndexRow) -> u64 {
        self.acknowledged
            .get(&row.topic)
            .map_or(0, |it| it.waste(row))
    }

    /// The first entry of a topic, if it has any.
    pub fn first(&self, topic: TopicId) -> Option<Position> {
        match self.others.binary_search_by_key(&topic, |(id, _)| *id) {
            Ok(index) => self.others.get(index).map(|(_, first)| *first),
            Err(_) => self.idle.get(topic).and_then(|it| it.facts().first),
        }
    }

    /// Returns whether the topic still retains any of the entries in this `row` of a sorted table's
    /// index.
    pub fn keep(&self, row: &SortedIndexRow) -> bool {
        self.first(row.topic).is_some_and(|first| first < row.end())
    }

    async fn next_live(
        &self,
        rows: &mut SortedIndexRowReader,
        disk: &impl ShardFileSystem,
    ) -> Result<Option<SortedIndexRow>, WalError> {
        loop {
            match rows.next(disk).await? {
                Some(row) if !self.keep(&row) => {}
                live => return Ok(live),
            }
        }
    }
}

/// A job that merges adjacent sorted tables into one.
#[derive(Debug)]
pub struct SortedTableMergeJob {
    /// The tables to merge, oldest first.
    pub tables: Vec<Arc<SortedTable>>,
    /// The files whose still retained entries the merge copies out, so that the files can be
    /// deleted. Entries in other files stay in place.
    pub empty: BTreeSet<ShardFileId>,
    /// The level of the new sorted table; see [`SortedTable::level`], which counts how often its
    /// entries were merged.
    pub level: u8,
    /// The first retained entry of each topic, captured at a moment when all input tables existed.
    pub floors: FirstRetainedPositionMap,
    /// Additional topics whose delayed entries the new sorted table must index, besides those
    /// already indexed in any input table.
    pub scheduled: TopicIds,
    /// Memory in bytes for ordering by delivery time the delayed entries of an input table that has
    /// no such index for their topic.
    pub gather_bytes: usize,
    /// Whether to drop the new table's index of delayed entries if a read fails. Set after reads
    /// have failed for a long time.
    pub gives_up: bool,
}

impl SortedTableMergeJob {
    pub(super) async fn run(
        &self,
        disk: &impl ShardFileSystem,
        output: NewSortedTableParams,
    ) -> Result<SortedTableJobReport, WalError> {
        let mut report = SortedTableJobReport::default();
        let (mut inputs, mut heads) = (Vec::new(), BinaryHeap::new());
        for (index, table) in self.tables.iter().enumerate() {
            let mut rows = SortedIndexRowReader::new(table);
            let head = self.floors.next_live(&mut rows, disk).await?;
            heads.extend(head.map(|row| Reverse((row.topic, row.start(), index))));
            inputs.push((table, rows, head));
        }
        let mut writer = SortedTableWriter::with_schedule(disk, output, self.topics_to_schedule());
        let (mut windows, mut purged) = (
            ReadAheadBuffers::default(),
            PurgedEntryTracker::new(&self.floors),
        );
        while let Some(Reverse((.., index))) = heads.pop()
            && let Some((table, rows, head)) = inputs.get_mut(index)
            && let Some(row) = head.take()
        {
            let wanted = self.empty.contains(&row.file);
            if !(wanted && copy(&row, disk, &mut windows, &mut purged, &mut writer).await?) {
                let bytes = table.source(row.file).map_or(0, |source| source.bytes);
                writer.keep(row, bytes).await?;
                writer.discount(row.file, self.floors.waste(&row));
                if wanted {
                    report.note_damage(row.file);
                }
            }
            *head = self.floors.next_live(rows, disk).await?;
            heads.extend(head.map(|row| Reverse((row.topic, row.start(), index))));
        }
        let indexes = inputs.iter().map(|(_, rows, _)| rows.window.read_bytes);
        report.read_bytes = windows.read_bytes + indexes.sum::<u64>();
        drop((inputs, windows));
        report.purged = purged.pieces.keys().copied().collect();
        let table = Box::pin(self.finish(writer, &purged, disk, &mut report)).await?;
        report.written_bytes = table
            .iter()
            .flat_map(SortedTable::written)
            .map(|it| it.1)
            .sum();
        report.changes.push(SortedTablesChange {
            removed: self.tables.iter().map(|table| table.id).collect(),
            added: table.map(Arc::new),
            sorted: Vec::new(),
        });
        Ok(report)
    }

    fn topics_to_schedule(&self) -> TopicIds {
        let known = self.tables.iter().map(|table| table.schedule.topics());
        let all = known.fold(self.scheduled.clone(), |all, topics| all | topics);
        all.iter()
            .filter(|topic| self.floors.first(*topic).is_some())
            .collect()
    }

    /// Merges the input tables' indexes of delayed entries, adds missing topics by reading their
    /// entries, and completes the new sorted table.
    async fn finish<D: ShardFileSystem>(
        &self,
        writer: SortedTableWriter<'_, D>,
        purged: &PurgedEntryTracker<'_>,
        disk: &D,
        report: &mut SortedTableJobReport,
    ) -> Result<Option<SortedTable>, WalError> {
        let first = self.tables.first().map_or(0, |table| table.sorts.0);
        let last = self.tables.last().map_or(0, |table| table.sorts.1);
        let Some(mut schedule) = writer.end_pieces((first, last), self.level).await? else {
            return Ok(None);
        };
        (schedule.gather_bytes, schedule.gives_up) = (self.gather_bytes, self.gives_up);
        let stays = |topic: TopicId, at: Position| {
            self.floors.first(topic).is_some_and(|first| first <= at) && !purged.contains(topic, at)
        };
        schedule.add_tables(&self.tables, stays, report).await?;
        for table in &self.tables {
            let (known, mut rows) = (table.schedule.topics(), SortedIndexRowReader::new(table));
            if schedule.topics().is_subset(known) {
                continue;
            }
            while let Some(row) = self.floors.next_live(&mut rows, disk).await? {
                if !known.contains(row.topic) {
                    schedule.add_piece(&row, stays, report).await?;
                }
            }
            report.read_bytes += rows.window.read_bytes;
        }
        schedule.finish().await.map(Some)
    }
}

/// Tracks the acknowledged entries that a table merge has removed so far.
struct PurgedEntryTracker<'a> {
    acknowledged: &'a BTreeMap<TopicId, FullyAckedEntrySet>,
    /// For each topic, the positions covered by the index rows from which acknowledged entries were
    /// removed.
    pieces: BTreeMap<TopicId, PositionSet>,
}

impl<'a> PurgedEntryTracker<'a> {
    fn new(floors: &'a FirstRetainedPositionMap) -> Self {
        Self {
            acknowledged: &floors.acknowledged,
            pieces: BTreeMap::new(),
        }
    }

    fn contains(&self, topic: TopicId, at: Position) -> bool {
        self.pieces.get(&topic).is_some_and(|it| it.contains(at))
            && self
                .acknowledged
                .get(&topic)
                .is_some_and(|it| it.contains(at))
    }

    /// Writes the entries of an input table's index row to the merged table, marking the
    /// acknowledged ones as removed.
    async fn write(
        &mut self,
        row: &SortedIndexRow,
        entries: &[StoredEntry<'_>],
        writer: &mut SortedTableWriter<'_, impl ShardFileSystem>,
    ) -> Result<(), WalError> {
        let acknowledged = self.acknowledged.get(&row.topic);
        // The sizes of entries that an earlier merge removed are unknown, so divide the index row's
        // remaining bytes evenly among them.
        let kept = entries.iter().filter(|it| it.data != REMOVED);
        let mut left = row
            .bytes
            .saturating_sub(kept.map(|it| it.data.len() as u32).sum());
        let (mut before, mut sharers, mut has_purged) = (row.before, row.removed, false);
        for entry in entries {
            let (mut bytes, was_removed) = (entry.data.len() as u32, entry.data == REMOVED);
            if was_removed {
                bytes = left / sharers.max(1);
                (left, sharers) = (left - bytes, sharers.saturating_sub(1));
            }
            if was_removed || acknowledged.is_some_and(|it| it.contains(entry.at)) {
                has_purged |= !was_removed;
                writer
                    .remove(
                        entry,
                        &SortedIndexRow {
                            bytes,
                            before,
                            ..*row
                        },
                    )
                    .await?;
            } else {
                writer.copy(entry, before, row.stored_ms).await?;
            }
            before += u64::from(bytes);
        }
        if has_purged {
            self.pieces
                .entry(row.topic)
                .or_default()
                .insert_range(row.start(), row.end().entry - 1);
        }
        Ok(())
    }
}

/// The read-ahead buffers of the files being copied by a merge, most recently used last.
#[derive(Default)]
struct ReadAheadBuffers {
    windows: VecDeque<(ShardFileId, ReadAheadBuffer)>,
    read_bytes: u64,
}

/// Copies the entries of an input table's index row into the merged table. Returns false and copies
/// nothing if any of them is damaged or unreadable.
async fn copy(
    row: &SortedIndexRow,
    disk: &impl ShardFileSystem,
    all: &mut ReadAheadBuffers,
    purged: &mut PurgedEntryTracker<'_>,
    writer: &mut SortedTableWriter<'_, impl ShardFileSystem>,
) -> Result<bool, WalError> {
    if row.len == 0 {
        return Ok(false);
    }
    let known = all.windows.iter().position(|(file, _)| *file == row.file);
    let evicted = known.or((all.windows.len() >= WINDOWS_MAX).then_some(0));
    let window = evicted.and_then(|index| all.windows.remove(index));
    let mut window = window.map(|(_, window)| window).unwrap_or_default();
    // Do not read ahead in a log segment, whose entries are not ordered by topic.
    let ahead = row.file.as_part().map_or(0, |_| AHEAD_BYTES);
    let at = (row.file, row.offset.into());
    let bytes = match window.get(disk, at, row.len as usize, ahead).await {
        Err(WalError::Corrupt { .. } | WalError::Unavailable(_)) => return Ok(false),
        read => read?,
    };
    all.read_bytes += std::mem::take(&mut window.read_bytes);
    if bytes.len() < ahead {
        all.windows.push_back((row.file, window));
    }
    let entries: Vec<_> = entries_of(row, &bytes).collect();
    let numbers = entries.iter().map(|entry| entry.at.entry);
    if !numbers.eq(row.start().entry..row.end().entry) {
        return Ok(false);
    }
    purged.write(row, &entries, writer).await?;
    Ok(true)
}

/// A job that reads the indexes of sorted tables to count the live (still retained) bytes in each
/// file. Files and tables without live entries are removed.
#[derive(Debug)]
pub struct LiveBytesCountJob {
    /// The sorted tables whose live (still retained) bytes are counted.
    pub tables: Vec<Arc<SortedTable>>,
    /// The first retained entry of each topic, captured at a moment when all of the tables existed.
    pub floors: FirstRetainedPositionMap,
}

impl LiveBytesCountJob {
    pub(super) async fn run(
        &self,
        disk: &impl ShardFileSystem,
    ) -> Result<SortedTableJobReport, WalError> {
        let mut report = SortedTableJobReport::default();
        for table in &self.tables {
            let mut rows = SortedIndexRowReader::new(table);
            let counted = self.count(table, &mut rows, disk).await;
            report.read_bytes += rows.window.read_bytes;
            match counted {
                Ok(sources) if sources == table.sources => {}
                Ok(sources) => report.changes.push(SortedTablesChange {
                    removed: vec![table.id],
                    added: (!sources.is_empty()).then(|| {
                        Arc::new(SortedTable {
                            sources,
                            ..SortedTable::clone(table)
                        })
                    }),
                    sorted: Vec::new(),
                }),
                Err(WalError::Corrupt { .. } | WalError::Unavailable(_)) => {
                    report.damaged.push(ShardFileId::index(table.id))
                }
                // The other tables must free their space during an outage of the bucket too.
                Err(error @ WalError::Bucket(_)) => report.uncounted = Some(error),
                Err(error) => return Err(error),
            }
        }
        Ok(report)
    }

    async fn count(
        &self,
        table: &SortedTable,
        rows: &mut SortedIndexRowReader,
        disk: &impl ShardFileSystem,
    ) -> Result<Vec<SortedTableDataFile>, WalError> {
        let mut live = BTreeMap::<ShardFileId, u64>::new();
        while let Some(row) = self.floors.next_live(rows, disk).await? {
            *live.entry(row.file).or_default() += row.stored_bytes() - self.floors.waste(&row);
        }
        let counted = |source: &SortedTableDataFile| {
            let live = *live.get(&source.file)?;
            Some(SortedTableDataFile { live, ..*source })
        };
        Ok(table.sources.iter().filter_map(counted).collect())
    }
}
