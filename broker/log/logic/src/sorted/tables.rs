//! The list of a shard's sorted tables and catalogs (files of idle topic states), and the log
//! record that changes the tables.

use std::sync::Arc;

use super::{DelayedEntryIndex, ShardFileId};
use crate::block::PAGE;
use crate::catalog::{IdleTopicCatalog, IdleTopicCatalogListChange};
use crate::fields::{BinaryFieldReader, put_i64, put_len, put_u32, put_u64};
use crate::idle::TopicIds;
use crate::{LogInconsistencyError, Position, RecordDecodeError, TopicId};

/// Upper bound on the sequence numbers of a shard's jobs that build sorted tables. A higher number
/// indicates damage; the bound keeps multiplications from overflowing.
pub(crate) const SORTS_MAX: u64 = 1 << 46;
/// Flag in a sorted table's encoded page count, set if the descriptor of a delayed-entry index
/// follows the list of data files. Used from storage format 8 on.
const HAS_SCHEDULE: u32 = 1 << 31;

/// A data file or log segment that the index rows of a sorted table point into.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct SortedTableDataFile {
    /// The id of the data file or segment.
    pub file: ShardFileId,
    /// The file's size in bytes, or 0 for a log segment.
    pub bytes: u64,
    /// The sum of [`SortedIndexRow::stored_bytes`](super::SortedIndexRow::stored_bytes) over the
    /// index rows that point into this file and whose entries were still retained at the last
    /// count.
    pub live: u64,
}

/// The descriptor of a sorted table: an immutable index file, and the data files that it points
/// into.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct SortedTable {
    /// The table's id, which is the number in its index file's name.
    pub id: u64,
    /// The sequence numbers of the first and last sort jobs (background jobs that move log entries
    /// into sorted tables) whose entries this table holds. Sort jobs are numbered from 1;
    /// `vela reshard` uses number 0.
    pub sorts: (u64, u64),
    /// The sorted table's merge level: how many successive merges to reduce the number of tables
    /// have produced it.
    pub level: u8,
    /// Number of pages in the sorted table's index file, excluding the index of delayed entries.
    pub pages: u32,
    /// The data files and segments that the table points into, sorted by id.
    pub sources: Vec<SortedTableDataFile>,
    /// The table's index of delayed entries by delivery time.
    pub schedule: DelayedEntryIndex,
}

impl SortedTable {
    /// Iterates over the table's data files, segments and index file.
    pub fn files(&self) -> impl Iterator<Item = ShardFileId> {
        let sources = self.sources.iter().map(|source| source.file);
        sources.chain([ShardFileId::index(self.id)])
    }

    /// Iterates over the table's files other than log segments, each with its size in bytes.
    pub fn sizes(&self) -> impl Iterator<Item = (ShardFileId, u64)> {
        let sorted = self.sources.iter().filter(|it| it.file.as_part().is_some());
        let index = (ShardFileId::index(self.id), self.index_bytes());
        sorted.map(|it| (it.file, it.bytes)).chain([index])
    }

    /// Iterates over the files in [`Self::sizes`] that were written by the job that created this
    /// table.
    pub fn written(&self) -> impl Iterator<Item = (ShardFileId, u64)> {
        let own = ShardFileId::index(self.id)..ShardFileId::index(self.id + 1);
        self.sizes().filter(move |(file, _)| own.contains(file))
    }

    /// Returns the size of the sorted table's index file in bytes, including the index of delayed
    /// entries.
    pub fn index_bytes(&self) -> u64 {
        u64::from(self.pages) * PAGE as u64 + self.schedule.bytes()
    }

    /// Returns the bytes of this sorted table that topics still retained when they were last
    /// counted.
    pub fn live(&self) -> u64 {
        self.sources.iter().map(|source| source.live).sum()
    }

    /// Returns the table's entry for the data file or segment `file`.
    pub fn source(&self, file: ShardFileId) -> Option<&SortedTableDataFile> {
        let index = self.sources.binary_search_by_key(&file, |it| it.file);
        self.sources.get(index.ok()?)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        for field in [self.id, self.sorts.0, self.sorts.1] {
            put_u64(out, field);
        }
        out.push(self.level);
        let has_schedule = !self.schedule.is_empty();
        put_u32(out, self.pages | (u32::from(has_schedule) * HAS_SCHEDULE));
        put_len(out, self.sources.len());
        for source in &self.sources {
            for field in [source.file.0, source.bytes, source.live] {
                put_u64(out, field);
            }
        }
        if has_schedule {
            self.schedule.encode(out);
        }
    }

    fn decode(r: &mut BinaryFieldReader<'_>) -> Result<Self, RecordDecodeError> {
        let (id, sorts, level, pages) = (r.u64()?, (r.u64()?, r.u64()?), r.u8()?, r.u32()?);
        let mut sources = Vec::new();
        for _ in 0..r.count(24)? {
            let (file, bytes, live) = (ShardFileId(r.u64()?), r.u64()?, r.u64()?);
            sources.push(SortedTableDataFile { file, bytes, live });
        }
        let (pages, has_schedule) = (pages & !HAS_SCHEDULE, pages >= HAS_SCHEDULE);
        let schedule = match has_schedule {
            true => DelayedEntryIndex::decode(r, pages)?,
            false => DelayedEntryIndex::default(),
        };
        if pages == 0
            || sorts.0 > sorts.1
            || sorts.1 > SORTS_MAX
            || !sources.is_sorted_by(|a, b| a.file < b.file)
        {
            return Err(RecordDecodeError::Inconsistent("a table"));
        }
        Ok(Self {
            id,
            sorts,
            level,
            pages,
            sources,
            schedule,
        })
    }
}

/// The content of [`LogRecord::Tables`](crate::LogRecord::Tables): an atomic change to the list of sorted
/// tables.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct SortedTablesChange {
    /// The ids of the sorted tables to remove.
    pub removed: Vec<u64>,
    /// The sorted table to add, if any.
    pub added: Option<Arc<SortedTable>>,
    /// If the new table was built from the log rather than by a merge, the last entry of each topic
    /// that is now read from it, sorted by topic id.
    pub sorted: Vec<(TopicId, Position)>,
}

impl SortedTablesChange {
    /// Returns the sequence number of the last table-building job whose entries the added sorted
    /// table holds, or 0 if no table is added.
    pub fn sort(&self) -> u64 {
        self.added.as_ref().map_or(0, |table| table.sorts.1)
    }

    /// Encodes the change as the payload of a log record.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_len(&mut out, self.removed.len());
        self.removed.iter().for_each(|id| put_u64(&mut out, *id));
        out.push(self.added.is_some().into());
        self.added.iter().for_each(|table| table.encode(&mut out));
        put_len(&mut out, self.sorted.len());
        for (topic, through) in &self.sorted {
            put_u32(&mut out, *topic);
            put_i64(&mut out, through.ledger);
            put_u32(&mut out, through.entry as u32);
        }
        out
    }

    /// Decodes the change from the payload of a log record.
    ///
    /// # Errors
    /// Returns [`RecordDecodeError`] if the bytes are not a valid table change.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordDecodeError> {
        let (mut r, mut change) = (BinaryFieldReader::new(bytes), Self::default());
        for _ in 0..r.count(8)? {
            change.removed.push(r.u64()?);
        }
        if r.u8()? != 0 {
            change.added = Some(Arc::new(SortedTable::decode(&mut r)?));
        }
        for _ in 0..r.count(16)? {
            let topic = r.u32()?;
            let through = Position::new(r.i64()?, r.u32()?.into());
            change.sorted.push((topic, through));
        }
        r.end().map(|()| change)
    }
}

/// The sorted tables and catalogs (files of idle topic states) of a shard. Tables are ordered
/// oldest first, so each topic's entries appear in position order.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct SortedTableList {
    tables: Vec<Arc<SortedTable>>,
    /// The sequence number of the most recent job that built a sorted table from the log.
    sorts: u64,
    /// The shard's catalogs (files of idle topic states). They are listed here so that all code
    /// that keeps, copies or deletes the files of sorted tables also handles them.
    catalogs: Vec<IdleTopicCatalog>,
}

impl SortedTableList {
    /// The sorted tables, oldest first.
    pub fn all(&self) -> &[Arc<SortedTable>] {
        &self.tables
    }

    /// Returns the sequence number for the next job that builds a sorted table from the log.
    pub fn next_sort(&self) -> u64 {
        self.sorts.saturating_add(1)
    }

    /// Records that a table-building job has used the sequence number `sort`, even though the log
    /// record of that job's sorted table may be lost.
    pub(crate) fn imply_sort(&mut self, sort: u64) {
        self.sorts = self.sorts.max(sort);
    }

    /// Returns the sorted tables that hold entries from the table-building jobs numbered `first` to
    /// `last`.
    pub fn of_sorts(&self, (first, last): (u64, u64)) -> &[Arc<SortedTable>] {
        let start = self.tables.partition_point(|table| table.sorts.1 < first);
        let end = self.tables.partition_point(|table| table.sorts.0 <= last);
        self.tables.get(start..end).unwrap_or_default()
    }

    /// Iterates over all files that the sorted tables need, and the files of idle topic states. A
    /// log segment may appear more than once.
    pub fn files(&self) -> impl Iterator<Item = ShardFileId> {
        let files = self.tables.iter().flat_map(|table| table.files());
        files.chain(self.catalogs.iter().map(IdleTopicCatalog::file))
    }

    /// Iterates over the files in [`Self::files`] that are not log segments, each with its size in
    /// bytes.
    pub fn sizes(&self) -> impl Iterator<Item = (ShardFileId, u64)> {
        self.tables
            .iter()
            .flat_map(|it| it.sizes())
            .chain(self.catalogs())
    }

    /// The highest id of a sorted table or a catalog (file of idle topic states); 0 if there is
    /// none.
    pub fn last_id(&self) -> u64 {
        let ids = self.tables.iter().map(|it| it.id);
        ids.chain(self.catalogs.iter().map(|it| it.id))
            .fold(0, u64::max)
    }

    /// Returns whether `file` is referenced by a sorted table or is one of the catalogs (files of
    /// idle topic states).
    pub fn needs(&self, file: ShardFileId) -> bool {
        let has = |table: &Arc<SortedTable>| {
            file == ShardFileId::index(table.id) || table.source(file).is_some()
        };
        self.tables.iter().any(has) || self.catalogs.iter().any(|it| it.file() == file)
    }

    /// Returns the descriptors of the shard's catalogs (files of idle topic states).
    pub fn catalog_list(&self) -> &[IdleTopicCatalog] {
        &self.catalogs
    }

    /// The id and size in bytes of each catalog (file of idle topic states).
    pub fn catalogs(&self) -> impl Iterator<Item = (ShardFileId, u64)> {
        self.catalogs.iter().map(|it| (it.file(), it.bytes()))
    }

    /// Returns the number of idle topics whose current state is in a catalog file rather than in
    /// memory.
    pub fn stored(&self) -> usize {
        self.catalogs.iter().map(|it| it.live.len() as usize).sum()
    }

    /// Returns whether a topic is idle with its current state in a catalog file rather than in
    /// memory.
    pub fn is_stored(&self, topic: TopicId) -> bool {
        self.catalogs.iter().any(|it| it.live.contains(topic))
    }

    /// Marks an idle topic's state in its catalog file as obsolete, after the topic was loaded or
    /// deleted. Returns true if such a file held the topic's current state.
    pub fn supersede(&mut self, topic: TopicId) -> bool {
        self.catalogs.iter_mut().any(|it| it.live.remove(topic))
    }

    /// Removes all catalogs (files of idle topic states) from the list, and with them the topics
    /// stored in them.
    pub fn drop_catalogs(&mut self) {
        self.catalogs.clear();
    }

    /// Applies a change to the list of catalogs (files of idle topic states), and returns the
    /// removed catalogs.
    ///
    /// # Errors
    /// Returns [`LogInconsistencyError::Tables`] and changes nothing if a catalog to remove is unknown,
    /// or if a stored topic would end up in no catalog or in two.
    pub fn change_catalogs(
        &mut self,
        change: &IdleTopicCatalogListChange,
    ) -> Result<Vec<IdleTopicCatalog>, LogInconsistencyError> {
        let goes = |catalog: &IdleTopicCatalog| change.removed.contains(&catalog.id);
        let fits = |old: &IdleTopicCatalog| match (&change.added, goes(old)) {
            (Some(new), true) => old.live.is_subset(&new.live),
            (Some(new), false) => old.id != new.id && old.live.is_disjoint(&new.live),
            (None, goes) => !goes || old.live.is_empty(),
        };
        let known = self.catalogs.iter().filter(|it| goes(it)).count();
        if known != change.removed.len() || !self.catalogs.iter().all(fits) {
            return Err(LogInconsistencyError::Tables);
        }
        let removed = self.catalogs.extract_if(.., |it| goes(it)).collect();
        self.catalogs.extend(change.added.clone());
        Ok(removed)
    }

    pub(crate) fn encode_catalogs(&self, out: &mut Vec<u8>) {
        put_len(out, self.catalogs.len());
        self.catalogs.iter().for_each(|it| it.encode(out));
    }

    /// Decodes the list of catalogs (files of idle topic states) from a checkpoint, and returns the
    /// ids of the topics stored in them.
    pub(crate) fn decode_catalogs(
        &mut self,
        r: &mut BinaryFieldReader<'_>,
    ) -> Result<TopicIds, RecordDecodeError> {
        let mut stored = TopicIds::new();
        for _ in 0..r.count(28)? {
            let catalog = IdleTopicCatalog::decode(r)?;
            stored |= &catalog.live;
            self.catalogs.push(catalog);
        }
        match stored.len() == self.stored() as u64 {
            true => Ok(stored),
            false => Err(RecordDecodeError::Inconsistent("a topic in two catalogs")),
        }
    }

    /// Applies a change to the list of sorted tables, and returns the removed tables.
    ///
    /// # Errors
    /// Returns [`LogInconsistencyError::Tables`] and changes nothing if a table to remove is unknown, or
    /// if the new table overlaps a remaining one.
    pub fn apply(
        &mut self,
        change: &SortedTablesChange,
    ) -> Result<Vec<Arc<SortedTable>>, LogInconsistencyError> {
        let (removed, mut tables): (Vec<_>, Vec<_>) =
            (self.tables.iter().cloned()).partition(|table| change.removed.contains(&table.id));
        tables.extend(change.added.clone());
        tables.sort_by_key(|table| table.sorts);
        if removed.len() != change.removed.len() || !are_apart(&tables) {
            return Err(LogInconsistencyError::Tables);
        }
        (self.tables, self.sorts) = (tables, self.sorts.max(change.sort()));
        Ok(removed)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_u64(out, self.sorts);
        put_len(out, self.tables.len());
        self.tables.iter().for_each(|table| table.encode(out));
    }

    pub(crate) fn decode(r: &mut BinaryFieldReader<'_>) -> Result<Self, RecordDecodeError> {
        let (sorts, mut tables) = (r.u64()?, Vec::new());
        for _ in 0..r.count(33)? {
            tables.push(Arc::new(SortedTable::decode(r)?));
        }
        if !are_apart(&tables)
            || sorts > SORTS_MAX
            || tables.last().is_some_and(|last| last.sorts.1 > sorts)
        {
            return Err(RecordDecodeError::Inconsistent("the order of the tables"));
        }
        Ok(Self {
            tables,
            sorts,
            catalogs: Vec::new(),
        })
    }
}

fn are_apart(tables: &[Arc<SortedTable>]) -> bool {
    tables.is_sorted_by(|a, b| a.sorts.1 < b.sorts.0)
}
