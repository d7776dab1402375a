//! Tests tables against a model: after any sorts, merges and trims, every entry can be found by
//! position, byte offset and time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::Position;

#[derive(Default)]
pub(crate) struct Files {
    pub(crate) files: RefCell<BTreeMap<ShardFileId, Vec<u8>>>,
    pub(crate) reads: Cell<u64>,
    pub(crate) read_error: Option<WalError>,
    pub(crate) is_hurried: bool,
    last_table: Cell<u64>,
}

impl ShardFileSystem for Files {
    fn shard(&self) -> u32 {
        0
    }

    async fn read(&self, file: ShardFileId, offset: u64, len: usize) -> Result<Bytes, WalError> {
        self.reads.update(|reads| reads + 1);
        self.read_error.clone().map_or(Ok(()), Err)?;
        let files = self.files.borrow();
        let rest = &files[&file][offset as usize..];
        Ok(Bytes::copy_from_slice(&rest[..len.min(rest.len())]))
    }

    async fn append(&self, file: ShardFileId, offset: u64, data: &[u8]) -> Result<(), WalError> {
        let mut files = self.files.borrow_mut();
        let bytes = files.entry(file).or_default();
        assert_eq!((bytes.len() as u64, data.len() % 4096), (offset, 0));
        bytes.extend_from_slice(data);
        Ok(())
    }

    async fn finish(&self, _: ShardFileId) -> Result<(), WalError> {
        Ok(())
    }

    fn is_hurried(&self) -> bool {
        self.is_hurried
    }

    fn damage(&self, file: ShardFileId, offset: u64, what: &str) -> WalError {
        WalError::Corrupt {
            file: file.to_string().into(),
            offset,
            seq: 0,
            what: what.into(),
        }
    }
}

/// Number of entries per ledger.
const LEDGER: u64 = 50;

fn position(number: u64) -> Position {
    Position::new((1 + number / LEDGER) as i64, (number % LEDGER) as i64)
}

/// Every eleventh topic has long entries.
fn data(topic: TopicId, number: u64) -> Vec<u8> {
    let len = if topic % 11 == 10 {
        9000
    } else {
        1 + number % 40
    };
    vec![(u64::from(topic) + number) as u8; len as usize]
}

fn bytes_before(topic: TopicId, number: u64) -> u64 {
    let earlier = number / LEDGER * LEDGER..number;
    earlier.map(|it| data(topic, it).len() as u64).sum()
}

/// A test shard with sorted tables, in which entry n of each topic is stored at time n.
#[derive(Default)]
struct Model {
    files: Files,
    tables: SortedTableList,
    /// The range of entry numbers that each topic retains.
    topics: BTreeMap<TopicId, std::ops::Range<u64>>,
}

impl Model {
    fn output(&self) -> NewSortedTableParams {
        self.files.last_table.update(|id| id + 1);
        NewSortedTableParams {
            table: self.files.last_table.get(),
            salt: self.files.last_table.get() as u32,
            file_bytes: 100_000,
        }
    }

    /// Adds a table with the given number of new entries for each topic.
    fn add(&mut self, counts: &BTreeMap<TopicId, u64>) {
        let mut writer = SortedTableWriter::new(&self.files, self.output());
        for (&topic, count) in counts {
            let numbers = self.topics.entry(topic).or_default();
            for number in numbers.end..numbers.end + count {
                let (at, data) = (position(number), &data(topic, number));
                let entry = StoredEntry { topic, at, data };
                run_to_completion(writer.copy(&entry, bytes_before(topic, number), number))
                    .unwrap();
            }
            numbers.end += count;
        }
        let sort = self.tables.next_sort();
        let table = run_to_completion(writer.finish((sort, sort), 0)).unwrap();
        self.apply(&SortedTablesChange {
            added: table.map(Arc::new),
            ..SortedTablesChange::default()
        });
    }

    fn apply(&mut self, change: &SortedTablesChange) {
        assert_eq!(
            SortedTablesChange::decode(&change.encode()).as_ref(),
            Ok(change)
        );
        self.tables.apply(change).unwrap();
        let needed: Vec<_> = self.tables.files().collect();
        let mut files = self.files.files.borrow_mut();
        files.retain(|file, _| needed.contains(file));
    }

    fn floors(&self) -> FirstRetainedPositionMap {
        let topics = self.topics.iter().filter(|(_, it)| !it.is_empty());
        FirstRetainedPositionMap::new(
            Default::default(),
            topics.map(|(id, it)| (*id, position(it.start))).collect(),
        )
    }

    fn merge(
        &mut self,
        tables: Vec<Arc<SortedTable>>,
        empties: impl Fn(&ShardFileId) -> bool,
    ) -> SortedTableJobReport {
        let sources = tables.iter().flat_map(|table| &table.sources);
        let job = SortedTableMergeJob {
            empty: sources.map(|it| it.file).filter(empties).collect(),
            tables,
            level: 1,
            scheduled: Default::default(),
            gather_bytes: 1 << 20,
            gives_up: false,
            floors: self.floors(),
        };
        let report = run_to_completion(job.run(&self.files, self.output())).unwrap();
        report.changes.iter().for_each(|change| self.apply(change));
        report
    }

    fn count(&mut self) {
        let job = LiveBytesCountJob {
            tables: self.tables.all().to_vec(),
            floors: self.floors(),
        };
        let report = run_to_completion(job.run(&self.files)).unwrap();
        report.changes.iter().for_each(|change| self.apply(change));
    }

    fn find(
        &self,
        topic: TopicId,
        target: EntryLookupTarget,
        guess: usize,
    ) -> Result<SortedTableQueryResult, WalError> {
        let query = SortedTableQuery {
            topic,
            target,
            floor: position(self.topics[&topic].start),
            tables: self.tables.all().to_vec(),
            guess,
            ahead: guess * 10_000,
        };
        run_to_completion(query.run(&self.files, &IndexPageCache::new(0)))
    }

    fn entries(
        &self,
        topic: TopicId,
        target: EntryLookupTarget,
        guess: usize,
    ) -> Result<ChecksumVerifiedEntries, WalError> {
        self.find(topic, target, guess).map(|found| match found {
            SortedTableQueryResult::Entries(entries) => entries,
            other => panic!("{other:?}"),
        })
    }

    fn check(&self, topic: TopicId, number: u64, guess: usize) {
        let (at, before) = (position(number), bytes_before(topic, number));
        let entries = self
            .entries(topic, EntryLookupTarget::Entry(at), guess)
            .unwrap();
        assert_eq!(entries.get(at).unwrap(), data(topic, number));
        assert_eq!(entries.bytes_before(at), Some(before));
        let entries = self.entries(topic, EntryLookupTarget::Byte(at.ledger, before), guess);
        assert_eq!(entries.unwrap().with_byte(before), Some(at));
        // A search by storage time must find the index row just before the row that holds this
        // entry.
        let own = self
            .entries(topic, EntryLookupTarget::Entry(at), 0)
            .unwrap()
            .start;
        let Ok(SortedTableQueryResult::Piece(older)) =
            self.find(topic, EntryLookupTarget::Stored(number), guess)
        else {
            panic!("no answer");
        };
        let next = older.map(|piece| match piece.end.entry as u64 {
            LEDGER => Position::new(piece.end.ledger + 1, 0),
            _ => piece.end,
        });
        let next = next.unwrap_or(position(self.topics[&topic].start));
        // A merge gives all entries that it joins into one row the same storage time, so the search
        // may then stop earlier.
        let is_merged = self.tables.all().iter().any(|table| table.level > 0);
        assert!(next == own || (is_merged && next < own), "{next} {own}");
    }
}

#[derive(Clone, Debug)]
enum Op {
    Add(BTreeMap<TopicId, u64>),
    /// Merges tables. The fields are the first table's index, the number of tables, and whether all
    /// their files are rewritten.
    Merge(usize, usize, bool),
    /// Trims the first ledger of every third topic, starting with this one.
    Trim(TopicId),
    Count,
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        4 => prop::collection::btree_map(0..100_u32, 1..40_u64, 1..90).prop_map(Op::Add),
        2 => (0..4_usize, 1..5_usize, any::<bool>()).prop_map(|(at, count, all)| Op::Merge(at, count, all)),
        1 => (0..3_u32).prop_map(Op::Trim),
        1 => Just(Op::Count),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn every_entry_is_found_by_position_byte_and_time(ops in prop::collection::vec(op(), 1..20), guess in 0..6_usize) {
        let mut model = Model::default();
        for op in ops {
            match op {
                Op::Add(counts) => model.add(&counts),
                Op::Merge(at, count, all) => {
                    let tables = model.tables.all().iter().skip(at).take(count).cloned();
                    model.merge(tables.collect(), |file| all || file.has_short_pieces());
                }
                Op::Trim(first) => {
                    for (_, numbers) in model.topics.iter_mut().filter(|(id, _)| *id % 3 == first) {
                        numbers.start += if numbers.start + LEDGER <= numbers.end { LEDGER } else { 0 };
                    }
                }
                Op::Count => model.count(),
            }
        }
        let mut live = 0;
        for (topic, numbers) in &model.topics {
            numbers.clone().step_by(13).for_each(|number| model.check(*topic, number, guess));
            live += numbers.clone().map(|it| data(*topic, it).len() as u64 + 29).sum::<u64>();
        }
        model.count();
        prop_assert_eq!(model.tables.all().iter().map(|table| table.live()).sum::<u64>(), live);
    }
}

#[test]
fn a_search_reads_one_page_of_each_level() {
    // Use row counts that exactly fill an index level, and counts with one more row.
    for (rows, levels) in [(60, 1), (61, 2), (3600, 2), (3601, 3)] {
        let mut model = Model::default();
        model.add(&(0..rows).map(|topic| (topic * 11, 1)).collect());
        for topic in [0, 59, rows / 2, rows - 1] {
            model.files.reads.set(0);
            let entries = model.entries(topic * 11, EntryLookupTarget::Entry(position(0)), 0);
            assert_eq!(
                entries.unwrap().get(position(0)).unwrap(),
                data(topic * 11, 0)
            );
            assert_eq!(model.files.reads.get(), levels + 1);
        }
    }
}

#[test]
fn the_cache_evicts_only_the_pages_that_were_not_used_since_the_last_eviction() {
    let mut model = Model::default();
    (0..2).for_each(|_| model.add(&BTreeMap::from([(0, 1)])));
    let cache = IndexPageCache::new(1 << 20);
    let is_cached = |table| {
        model.files.reads.set(0);
        run_to_completion(cache.get(&model.files, table, 0)).unwrap();
        model.files.reads.get() == 0
    };
    assert_eq!([1, 2, 1, 2].map(is_cached), [false, false, true, true]);
    cache.evict_unused();
    assert!(is_cached(1));
    cache.evict_unused();
    assert_eq!([1, 2].map(is_cached), [true, false]);
}

#[test]
fn a_flipped_byte_never_changes_an_entry_and_a_merge_leaves_its_piece_in_place() {
    let (file, counts) = (ShardFileId::part(1, 1), BTreeMap::from([(0, 4), (1, 4)]));
    let piece_len = (0..4).map(|it| data(0, it).len() + 29).sum::<usize>();
    for offset in DATA_HEADER_LEN..DATA_HEADER_LEN + piece_len {
        let mut model = Model::default();
        (0..2).for_each(|_| model.add(&counts));
        model.files.files.borrow_mut().get_mut(&file).unwrap()[offset] ^= 0x10;
        let report = model.merge(model.tables.all().to_vec(), |_| true);
        assert_eq!(report.damaged, [file]);
        let read = |number| {
            let entries = model
                .entries(0, EntryLookupTarget::Entry(position(number)), 1)
                .ok()?;
            assert_eq!(entries.get(position(number)).unwrap(), data(0, number));
            Some(())
        };
        assert!((0..4).any(|number| read(number).is_none()));
        assert!((4..8).all(|number| read(number).is_some()));
        (0..8).for_each(|number| model.check(1, number, 0));
    }
}

#[test]
fn a_count_skips_the_tables_that_the_bucket_does_not_return() {
    let mut model = Model::default();
    model.add(&BTreeMap::from([(0, 4)]));
    model.topics.clear();
    model.files.read_error = Some(WalError::Bucket("the index".into()));
    model.count();
    assert_eq!(model.tables.all().len(), 1);
    model.files.read_error = None;
    model.count();
    assert!(model.tables.all().is_empty());
}

#[test]
fn file_names_are_read_back_and_no_others() {
    for file in [
        ShardFileId::index(7),
        ShardFileId::catalog(7),
        ShardFileId::part(123_456_789, 12_345),
    ] {
        assert_eq!(ShardFileId::parse(&file.to_string()), Some(file));
    }
    for name in [
        "00000007.seg",
        "7.index",
        "00000007-1048575.sorted",
        "00000007-0000.sorted",
        "00000007.index.tmp",
    ] {
        assert_eq!(ShardFileId::parse(name), None);
    }
}
