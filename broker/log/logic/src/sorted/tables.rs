//! The list of a shard's tables and catalogs, and the record that changes the tables.

use std::sync::Arc;

use super::{FileId, Schedule};
use crate::block::PAGE;
use crate::catalog::{Catalog, CatalogChange};
use crate::fields::{Reader, put_i64, put_len, put_u32, put_u64};
use crate::idle::TopicIds;
use crate::{Damage, Malformed, Position, TopicId};

/// No shard makes more sorts: a higher number is damage, and products with it do not overflow.
pub(crate) const SORTS_MAX: u64 = 1 << 46;
/// Set in the stored number of pages if a schedule follows the sources. Only from format 8 on.
const HAS_SCHEDULE: u32 = 1 << 31;

/// A file that rows of a table point into.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct Source {
    /// The file.
    pub file: FileId,
    /// The size of a sorted file; 0 for a segment.
    pub bytes: u64,
    /// [`Row::stored_bytes`](super::Row::stored_bytes) of the rows that were live when they were last counted.
    pub live: u64,
}

/// An index file, and the files that it points into.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Table {
    /// The number in the name of its index.
    pub id: u64,
    /// The first and the last sort whose entries it has. Sorts are numbered from 1; `vela reshard` writes number 0.
    pub sorts: (u64, u64),
    /// How many merges by number have led to it.
    pub level: u8,
    /// Pages of the index, without the schedule.
    pub pages: u32,
    /// In the order of their ids.
    pub sources: Vec<Source>,
    /// Its delayed entries by delivery time.
    pub schedule: Schedule,
}

impl Table {
    /// The index and the sources.
    pub fn files(&self) -> impl Iterator<Item = FileId> {
        let sources = self.sources.iter().map(|source| source.file);
        sources.chain([FileId::index(self.id)])
    }

    /// Its files other than segments, each with its size.
    pub fn sizes(&self) -> impl Iterator<Item = (FileId, u64)> {
        let sorted = self.sources.iter().filter(|it| it.file.as_part().is_some());
        let index = (FileId::index(self.id), self.index_bytes());
        sorted.map(|it| (it.file, it.bytes)).chain([index])
    }

    /// Those of [`Self::sizes`] that its own job has written.
    pub fn written(&self) -> impl Iterator<Item = (FileId, u64)> {
        let own = FileId::index(self.id)..FileId::index(self.id + 1);
        self.sizes().filter(move |(file, _)| own.contains(file))
    }

    /// Bytes of the index file.
    pub fn index_bytes(&self) -> u64 {
        u64::from(self.pages) * PAGE as u64 + self.schedule.bytes()
    }

    /// Bytes that were live when they were last counted.
    pub fn live(&self) -> u64 {
        self.sources.iter().map(|source| source.live).sum()
    }

    /// The source with this id.
    pub fn source(&self, file: FileId) -> Option<&Source> {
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

    fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let (id, sorts, level, pages) = (r.u64()?, (r.u64()?, r.u64()?), r.u8()?, r.u32()?);
        let mut sources = Vec::new();
        for _ in 0..r.count(24)? {
            let (file, bytes, live) = (FileId(r.u64()?), r.u64()?, r.u64()?);
            sources.push(Source { file, bytes, live });
        }
        let (pages, has_schedule) = (pages & !HAS_SCHEDULE, pages >= HAS_SCHEDULE);
        let schedule = match has_schedule {
            true => Schedule::decode(r, pages)?,
            false => Schedule::default(),
        };
        if pages == 0
            || sorts.0 > sorts.1
            || sorts.1 > SORTS_MAX
            || !sources.is_sorted_by(|a, b| a.file < b.file)
        {
            return Err(Malformed::Inconsistent("a table"));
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

/// The content of [`Record::Tables`](crate::Record::Tables). It applies as a whole or not at all.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Change {
    /// The ids of the tables that go.
    pub removed: Vec<u64>,
    /// The table that comes.
    pub added: Option<Arc<Table>>,
    /// Of a sort: each topic's last entry that is read from the new table from now on, in the order of the topics.
    pub sorted: Vec<(TopicId, Position)>,
}

impl Change {
    /// The number of the sort that has made the change.
    pub fn sort(&self) -> u64 {
        self.added.as_ref().map_or(0, |table| table.sorts.1)
    }

    /// The bytes of the record.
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

    /// Reads the bytes of a record.
    ///
    /// # Errors
    /// [`Malformed`] if they are no change.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let (mut r, mut change) = (Reader::new(bytes), Self::default());
        for _ in 0..r.count(8)? {
            change.removed.push(r.u64()?);
        }
        if r.u8()? != 0 {
            change.added = Some(Arc::new(Table::decode(&mut r)?));
        }
        for _ in 0..r.count(16)? {
            let topic = r.u32()?;
            let through = Position::new(r.i64()?, r.u32()?.into());
            change.sorted.push((topic, through));
        }
        r.end().map(|()| change)
    }
}

/// The tables of a shard, oldest first. So each topic's entries are in the order of their positions.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Tables {
    tables: Vec<Arc<Table>>,
    /// The number of the last sort.
    sorts: u64,
    /// They are listed here so that whatever keeps, copies or deletes the files of tables does the same with them.
    catalogs: Vec<Catalog>,
}

impl Tables {
    /// The tables, oldest first.
    pub fn all(&self) -> &[Arc<Table>] {
        &self.tables
    }

    /// The number that the next sort gets.
    pub fn next_sort(&self) -> u64 {
        self.sorts.saturating_add(1)
    }

    /// A sort with this number has happened, though its record may be lost.
    pub(crate) fn imply_sort(&mut self, sort: u64) {
        self.sorts = self.sorts.max(sort);
    }

    /// The tables that have entries of the sorts from `first` to `last`.
    pub fn of_sorts(&self, (first, last): (u64, u64)) -> &[Arc<Table>] {
        let start = self.tables.partition_point(|table| table.sorts.1 < first);
        let end = self.tables.partition_point(|table| table.sorts.0 <= last);
        self.tables.get(start..end).unwrap_or_default()
    }

    /// All files that the tables need, and the catalogs. A segment may be named more than once.
    pub fn files(&self) -> impl Iterator<Item = FileId> {
        let files = self.tables.iter().flat_map(|table| table.files());
        files.chain(self.catalogs.iter().map(Catalog::file))
    }

    /// Those of [`Self::files`] that are no segments, each with its size.
    pub fn sizes(&self) -> impl Iterator<Item = (FileId, u64)> {
        self.tables
            .iter()
            .flat_map(|it| it.sizes())
            .chain(self.catalogs())
    }

    /// The highest id of a table or a catalog; 0 if there is none.
    pub fn last_id(&self) -> u64 {
        let ids = self.tables.iter().map(|it| it.id);
        ids.chain(self.catalogs.iter().map(|it| it.id))
            .fold(0, u64::max)
    }

    /// Whether a table needs the file, or it is one of the catalogs.
    pub fn needs(&self, file: FileId) -> bool {
        let has =
            |table: &Arc<Table>| file == FileId::index(table.id) || table.source(file).is_some();
        self.tables.iter().any(has) || self.catalogs.iter().any(|it| it.file() == file)
    }

    /// The catalogs.
    pub fn catalog_list(&self) -> &[Catalog] {
        &self.catalogs
    }

    /// The file of each catalog, and its size.
    pub fn catalogs(&self) -> impl Iterator<Item = (FileId, u64)> {
        self.catalogs.iter().map(|it| (it.file(), it.bytes()))
    }

    /// The number of topics that are live in a catalog.
    pub fn stored(&self) -> usize {
        self.catalogs.iter().map(|it| it.live.len() as usize).sum()
    }

    /// Whether a topic is live in a catalog.
    pub fn is_stored(&self, topic: TopicId) -> bool {
        self.catalogs.iter().any(|it| it.live.contains(topic))
    }

    /// A topic was loaded or deleted. True if it was live in a catalog.
    pub fn supersede(&mut self, topic: TopicId) -> bool {
        self.catalogs.iter_mut().any(|it| it.live.remove(topic))
    }

    /// Forgets the catalogs, and with them the topics that are live there.
    pub fn drop_catalogs(&mut self) {
        self.catalogs.clear();
    }

    /// Replaces catalogs, and returns those that go.
    ///
    /// # Errors
    /// [`Damage::Tables`] if one to remove is unknown, or a stored topic would be in none or in two; nothing changes then.
    pub fn change_catalogs(&mut self, change: &CatalogChange) -> Result<Vec<Catalog>, Damage> {
        let goes = |catalog: &Catalog| change.removed.contains(&catalog.id);
        let fits = |old: &Catalog| match (&change.added, goes(old)) {
            (Some(new), true) => old.live.is_subset(&new.live),
            (Some(new), false) => old.id != new.id && old.live.is_disjoint(&new.live),
            (None, goes) => !goes || old.live.is_empty(),
        };
        let known = self.catalogs.iter().filter(|it| goes(it)).count();
        if known != change.removed.len() || !self.catalogs.iter().all(fits) {
            return Err(Damage::Tables);
        }
        let removed = self.catalogs.extract_if(.., |it| goes(it)).collect();
        self.catalogs.extend(change.added.clone());
        Ok(removed)
    }

    pub(crate) fn encode_catalogs(&self, out: &mut Vec<u8>) {
        put_len(out, self.catalogs.len());
        self.catalogs.iter().for_each(|it| it.encode(out));
    }

    /// Returns the topics that are live in them.
    pub(crate) fn decode_catalogs(&mut self, r: &mut Reader<'_>) -> Result<TopicIds, Malformed> {
        let mut stored = TopicIds::new();
        for _ in 0..r.count(28)? {
            let catalog = Catalog::decode(r)?;
            stored |= &catalog.live;
            self.catalogs.push(catalog);
        }
        match stored.len() == self.stored() as u64 {
            true => Ok(stored),
            false => Err(Malformed::Inconsistent("a topic in two catalogs")),
        }
    }

    /// Replaces tables, and returns those that go.
    ///
    /// # Errors
    /// [`Damage::Tables`] if one to remove is unknown, or the new one overlaps one that stays; nothing changes then.
    pub fn apply(&mut self, change: &Change) -> Result<Vec<Arc<Table>>, Damage> {
        let (removed, mut tables): (Vec<_>, Vec<_>) =
            (self.tables.iter().cloned()).partition(|table| change.removed.contains(&table.id));
        tables.extend(change.added.clone());
        tables.sort_by_key(|table| table.sorts);
        if removed.len() != change.removed.len() || !are_apart(&tables) {
            return Err(Damage::Tables);
        }
        (self.tables, self.sorts) = (tables, self.sorts.max(change.sort()));
        Ok(removed)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_u64(out, self.sorts);
        put_len(out, self.tables.len());
        self.tables.iter().for_each(|table| table.encode(out));
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let (sorts, mut tables) = (r.u64()?, Vec::new());
        for _ in 0..r.count(33)? {
            tables.push(Arc::new(Table::decode(r)?));
        }
        if !are_apart(&tables)
            || sorts > SORTS_MAX
            || tables.last().is_some_and(|last| last.sorts.1 > sorts)
        {
            return Err(Malformed::Inconsistent("the order of the tables"));
        }
        Ok(Self {
            tables,
            sorts,
            catalogs: Vec::new(),
        })
    }
}

fn are_apart(tables: &[Arc<Table>]) -> bool {
    tables.is_sorted_by(|a, b| a.sorts.1 < b.sorts.0)
}
