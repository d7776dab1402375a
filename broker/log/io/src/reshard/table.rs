//! Copies the entries that a new shard's topics have in the old sorted tables into one new sorted
//! table, and reads that table back.
//!
//! The topics of a new shard are numbered in the order of their old shards and old ids, so the
//! index rows of the old tables arrive in the order that the new table needs.

use std::sync::Arc;

use rustc_hash::FxHashMap;

use super::ReshardError;
use super::plan::{CopyProgressTracker, ReshardedTopic, ReshardingSourceShard};
use vela_log::sorted::{
    NewSortedTableParams, ShardFileSystem, SortedIndexRow, SortedTableList, SortedTableWriter,
    SortedTablesChange, StoredEntry,
};
use vela_log::stored::rows::{SortedIndexMergeIterator, sorted_part, whole_piece};
use vela_log::stored::{ReadOnlyShardStorage, StrictReadOnlyFileSystem};
use vela_log::wal::WalError;
use vela_log::{Position, TopicId};

/// Summary of one ledger's entries in a new shard's sorted table.
#[derive(Copy, Clone, Default)]
pub(super) struct LedgerSizeInSortedTable {
    /// Total size in bytes of the entries that are not trimmed.
    pub(super) bytes: u64,
    /// Whether a merge of sorted tables has removed some acknowledged entries, whose sizes are no
    /// longer known.
    pub(super) is_purged: bool,
}

pub(super) type LedgerSizesInSortedTable = FxHashMap<(TopicId, i64), LedgerSizeInSortedTable>;

/// Writes the sorted table of a new shard.
pub(super) async fn copy_sorted(
    sources: &[ReshardingSourceShard<impl ReadOnlyShardStorage>],
    topics: &[ReshardedTopic],
    disk: &impl ShardFileSystem,
    output: NewSortedTableParams,
    meter: &CopyProgressTracker<'_>,
) -> Result<SortedTableList, ReshardError> {
    let (mut writer, mut level) = (SortedTableWriter::new(disk, output), 0);
    for topics in topics.chunk_by(|a, b| a.source == b.source) {
        let source = topics.first().and_then(|topic| sources.get(topic.source));
        let source = source.ok_or(WalError::Absent)?;
        let (tables, old) = (
            source.tables.all(),
            StrictReadOnlyFileSystem(&source.stored),
        );
        level = tables.iter().map(|it| it.level).fold(level, u8::max);
        let (mut rows, mut before) = (
            SortedIndexMergeIterator::new(tables),
            CumulativeLedgerSize::default(),
        );
        while let Some(row) = rows.next(&old).await? {
            let index = topics.binary_search_by_key(&row.topic, |topic| topic.old_id);
            if let Some(topic) = index.ok().and_then(|index| topics.get(index)) {
                copy_piece(&old, &row, topic, &mut before, &mut writer, meter).await?;
            }
        }
    }
    let table = writer.finish((0, 0), level).await.map_err(written)?;
    let change = SortedTablesChange {
        added: table.map(Arc::new),
        ..SortedTablesChange::default()
    };
    let mut tables = SortedTableList::default();
    tables.apply(&change).map_err(std::io::Error::other)?;
    Ok(tables)
}

/// The topic and ledger of the last copied entry, and the ledger's cumulative size in bytes up to
/// and including that entry.
type CumulativeLedgerSize = Option<((TopicId, i64), u64)>;

pub(super) fn written(error: WalError) -> ReshardError {
    match error {
        WalError::Full(what) => ReshardError::Full(what),
        error => error.into(),
    }
}

/// Copies the untrimmed entries of one index row of an old sorted table (consecutive entries of one
/// ledger) into the new table.
async fn copy_piece(
    old: &impl ShardFileSystem,
    row: &SortedIndexRow,
    ReshardedTopic { state, .. }: &ReshardedTopic,
    before: &mut CumulativeLedgerSize,
    writer: &mut SortedTableWriter<'_, impl ShardFileSystem>,
    meter: &CopyProgressTracker<'_>,
) -> Result<(), ReshardError> {
    let wanted = sorted_part(row, &state.ledgers);
    let ledger = state.ledgers.ledger(row.ledger);
    let Some(ledger) = ledger.filter(|_| !wanted.is_empty()) else {
        return Ok(());
    };
    let damaged = |cause| ReshardError::Damaged {
        topic: state.name.clone(),
        at: Position::new(row.ledger, wanted.start),
        cause,
    };
    let raw = old
        .read(row.file, row.offset.into(), row.len as usize)
        .await
        .map_err(damaged)?;
    let entries = whole_piece(row, &raw).ok_or_else(|| {
        let what = "a record does not match its checksum";
        damaged(old.damage(row.file, row.offset.into(), what))
    })?;
    let (topic, key) = (state.id, (state.id, ledger.id));
    before.take_if(|(of, _)| *of != key);
    let (_, bytes) = before.get_or_insert((key, ledger.trimmed.bytes));
    for entry in entries.iter().filter(|it| wanted.contains(&it.at.entry)) {
        let entry = StoredEntry { topic, ..*entry };
        writer
            .copy(&entry, *bytes, row.stored_ms)
            .await
            .map_err(written)?;
        *bytes += entry.data.len() as u64;
        meter.count(entry.data);
    }
    meter.report();
    Ok(())
}

/// Reads a new shard's entire sorted table back, and verifies that it contains exactly the entries
/// that its topics expect there.
pub(super) async fn read_back(
    disk: &impl ShardFileSystem,
    tables: &SortedTableList,
    topics: &[ReshardedTopic],
    meter: &CopyProgressTracker<'_>,
) -> Result<LedgerSizesInSortedTable, ReshardError> {
    let (mut rows, mut sorted) = (
        SortedIndexMergeIterator::new(tables.all()),
        LedgerSizesInSortedTable::default(),
    );
    for ReshardedTopic { state, .. } in topics {
        let mismatch = || ReshardError::Mismatch(state.name.clone());
        for ledger in state.ledgers.ledgers().filter(|it| it.has_sorted()) {
            let (mut next, mut before) = (ledger.first(), ledger.trimmed.bytes);
            let mut is_purged = false;
            while next.entry != ledger.sorted.entries {
                let follows = |row: &SortedIndexRow| {
                    (row.topic, row.start(), row.before) == (state.id, next, before)
                };
                let row = rows
                    .next(disk)
                    .await?
                    .filter(follows)
                    .ok_or_else(mismatch)?;
                let raw = disk
                    .read(row.file, row.offset.into(), row.len as usize)
                    .await?;
                let entries = whole_piece(&row, &raw).ok_or_else(mismatch)?;
                before += entries.iter().map(|it| it.data.len() as u64).sum::<u64>();
                next = row.end();
                is_purged |= row.removed > 0;
                meter.report();
            }
            let bytes = before - ledger.trimmed.bytes;
            sorted.insert(
                (state.id, ledger.id),
                LedgerSizeInSortedTable { bytes, is_purged },
            );
        }
    }
    match rows.next(disk).await? {
        Some(row) => Err(ReshardError::Mismatch(format!("topic {}", row.topic))),
        None => Ok(sorted),
    }
}
