//! Tests schedules against a model: after any merges and trims, they list exactly the delayed
//! entries, in order.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::fields::put_varint;
use crate::sorted::tests::Files;
use crate::sorted::{
    EntryLookupTarget, FirstRetainedPositionMap, IndexPageCache, NewSortedTableParams, ShardFileId,
    SortedTableJobReport, SortedTableList, SortedTableMergeJob, SortedTableQuery,
    SortedTableQueryResult, SortedTableWriter, SortedTablesChange, StoredEntry, run_to_completion,
};

const TOPICS: TopicId = 3;
/// Number of entries per ledger.
const LEDGER: u64 = 1500;
pub(crate) const ALL: (Position, Position) = (Position::EARLIEST, Position::LATEST);

pub(crate) fn position(number: u64) -> Position {
    Position::new((1 + number / LEDGER) as i64, (number % LEDGER) as i64)
}

/// Returns an entry's delivery time. Two out of three entries are delayed, many of them to the same
/// time.
fn time(topic: TopicId, number: u64) -> Option<u64> {
    let mixed = (number * 7 + u64::from(topic)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
    (!mixed.is_multiple_of(3)).then_some(1 + mixed % 500)
}

/// Builds the bytes of an entry. Entry n is published at time n + 1, and every 97th entry is too
/// large to be stored inline.
pub(crate) fn data(topic: TopicId, number: u64) -> Vec<u8> {
    let mut metadata = vec![0x0a, 1, b'p', 0x10, 0, 0x18];
    put_varint(&mut metadata, number + 1);
    if let Some(at) = time(topic, number) {
        metadata.extend([0x98, 1]);
        put_varint(&mut metadata, at);
    }
    let payload = vec![number as u8; if number % 97 == 96 { 2500 } else { 100 }];
    [
        (metadata.len() as u32).to_be_bytes().to_vec(),
        metadata,
        payload,
    ]
    .concat()
}

/// A test shard with sorted tables, in which every topic has the same range of entry numbers.
#[derive(Default)]
pub(crate) struct Model {
    pub(crate) files: Files,
    pub(crate) tables: SortedTableList,
    pub(crate) numbers: Range<u64>,
    last_table: u64,
}

impl Model {
    fn output(&mut self) -> NewSortedTableParams {
        self.last_table += 1;
        NewSortedTableParams {
            table: self.last_table,
            salt: 7,
            file_bytes: 100_000,
        }
    }

    /// Adds a table with `count` new entries per topic and no delayed-entry schedule.
    pub(crate) fn add(&mut self, count: u64) {
        let (output, start) = (self.output(), self.numbers.end);
        let mut writer = SortedTableWriter::new(&self.files, output);
        for topic in 0..TOPICS {
            let mut before = BTreeMap::<i64, u64>::new();
            for number in start / LEDGER * LEDGER..start + count {
                let (at, data) = (position(number), &data(topic, number));
                let before = before.entry(at.ledger).or_default();
                if number >= start {
                    run_to_completion(writer.copy(
                        &StoredEntry { topic, at, data },
                        *before,
                        number,
                    ))
                    .unwrap();
                }
                *before += data.len() as u64;
            }
        }
        self.numbers.end += count;
        let sort = self.tables.next_sort();
        let added = run_to_completion(writer.finish((sort, sort), 0))
            .unwrap()
            .map(Arc::new);
        self.apply(&SortedTablesChange {
            added,
            ..SortedTablesChange::default()
        });
    }

    pub(crate) fn apply(&mut self, change: &SortedTablesChange) {
        assert_eq!(
            SortedTablesChange::decode(&change.encode()).as_ref(),
            Ok(change)
        );
        self.tables.apply(change).unwrap();
        let mut files = self.files.files.borrow_mut();
        files.retain(|file, _| self.tables.needs(*file));
        for (file, bytes) in self.tables.sizes() {
            assert_eq!(files[&file].len() as u64, bytes);
        }
    }

    pub(crate) fn floors(&self) -> FirstRetainedPositionMap {
        let firsts = (0..TOPICS).map(|topic| (topic, position(self.numbers.start)));
        FirstRetainedPositionMap::new(Default::default(), firsts.collect())
    }

    /// Merges all tables. By default the merge builds a schedule for all topics and copies no data;
    /// `change` can alter the job.
    pub(crate) fn merge(
        &mut self,
        change: impl FnOnce(&mut SortedTableMergeJob),
    ) -> SortedTableJobReport {
        let mut job = SortedTableMergeJob {
            tables: self.tables.all().to_vec(),
            empty: Default::default(),
            level: 1,
            floors: self.floors(),
            scheduled: (0..TOPICS).collect(),
            gather_bytes: 200_000,
            gives_up: false,
        };
        change(&mut job);
        let output = self.output();
        let report = run_to_completion(job.run(&self.files, output)).unwrap();
        report.changes.iter().for_each(|change| self.apply(change));
        report
    }

    pub(crate) fn find(&self, topic: TopicId, target: EntryLookupTarget) -> SortedTableQueryResult {
        let query = SortedTableQuery {
            topic,
            target,
            floor: position(self.numbers.start),
            tables: self.tables.all().to_vec(),
            guess: 0,
            ahead: 0,
        };
        run_to_completion(query.run_salvaging(&self.files, &IndexPageCache::new(0))).unwrap()
    }

    fn ask(
        &self,
        topic: TopicId,
        question: DelayIndexQuery,
        (first, last): (Position, Position),
    ) -> DelayIndexReply {
        match self.find(topic, EntryLookupTarget::Schedule(question, first, last)) {
            SortedTableQueryResult::Schedule(reply) => reply,
            other => panic!("{other:?}"),
        }
    }

    /// Asserts that the schedules list exactly the delayed entries in `range` that `exist`. Returns
    /// their rows.
    pub(crate) fn check(
        &self,
        topic: TopicId,
        range: (Position, Position),
        exists: impl Fn(u64) -> bool,
    ) -> Vec<DelayedEntryRow> {
        let row = |number: u64| {
            Some(DelayedEntryRow {
                at_ms: time(topic, number).filter(|_| exists(number))?,
                position: Some(position(number)).filter(|at| (range.0..=range.1).contains(at))?,
                data: Some(Bytes::from(data(topic, number))).filter(|it| it.len() <= INLINE_MAX),
            })
        };
        let mut expected: Vec<_> = self.numbers.clone().filter_map(row).collect();
        expected.sort_by_key(|it| (it.at_ms, it.position));
        let (mut next, mut found) = (Some((0, Position::EARLIEST)), Vec::new());
        while let Some(from) = next {
            let DelayIndexReply::Rows(rows) = self.ask(topic, DelayIndexQuery::Rows(from), range)
            else {
                panic!("no answer");
            };
            next = rows.next;
            found.extend(rows.rows);
        }
        assert!(
            found == expected,
            "{} rows for {}",
            found.len(),
            expected.len()
        );
        found
    }

    pub(crate) fn flip(&self, file: ShardFileId, offset: usize) {
        self.files.files.borrow_mut().get_mut(&file).unwrap()[offset] ^= 1;
    }
}

pub(crate) fn empty_all(job: &mut SortedTableMergeJob) {
    job.empty = job.tables.iter().flat_map(|it| it.files()).collect();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn schedules_have_exactly_the_delayed_entries(
        steps in prop::collection::vec((1..1200_u64, 0..3_usize, 0..TOPICS, any::<bool>()), 1..6),
        (first, len, ms) in (0..2000_u64, 0..2000_u64, 0..600_u64),
    ) {
        let mut model = Model::default();
        for (count, merged, topic, trims) in steps {
            model.add(count);
            if trims && model.numbers.start + LEDGER < model.numbers.end {
                model.numbers.start += LEDGER;
            }
            model.merge(|job| {
                job.tables.drain(..job.tables.len().saturating_sub(merged));
                job.scheduled = TopicIds::from_iter([topic]);
                empty_all(job);
            });
        }
        for table in model.tables.clone().all() {
            model.merge(|job| job.tables = vec![Arc::clone(table)]);
        }
        for topic in 0..TOPICS {
            model.check(topic, (position(first), position(first + len)), |_| true);
            let later = model.check(topic, ALL, |_| true).iter().filter(|it| it.at_ms >= ms).count();
            let reply = model.ask(topic, DelayIndexQuery::Count(ms), ALL);
            prop_assert!(matches!(reply, DelayIndexReply::Count(count) if count == later as u64));
        }
    }
}

#[test]
fn a_table_larger_than_the_memory_gets_its_schedule_in_several_merges() {
    let mut model = Model::default();
    (0..150).for_each(|_| model.add(20));
    model.merge(|job| job.gather_bytes = 1);
    assert!(matches!(
        model.ask(1, DelayIndexQuery::Count(0), ALL),
        DelayIndexReply::Unindexed
    ));
    for trees in [8, 1] {
        model.merge(|_| {});
        assert_eq!(model.tables.all()[0].schedule.trees.len(), trees);
        model.check(1, ALL, |_| true);
    }
    model.files.reads.set(0);
    model.ask(1, DelayIndexQuery::Count(250), ALL);
    assert_eq!(model.files.reads.get(), 6, "two descents of three levels");
}

#[test]
fn a_large_delayed_entry_is_read_without_its_neighbours() {
    let mut model = Model::default();
    model.add(1000);
    model.merge(empty_all);
    let rows = model.check(0, ALL, |_| true);
    let at = rows.iter().find(|it| it.data.is_none()).unwrap().position;
    let found = model.find(0, EntryLookupTarget::Entry(at));
    assert!(
        matches!(found, SortedTableQueryResult::Entries(it) if (it.start, it.end().before()) == (at, at))
    );
}

#[test]
fn a_damaged_schedule_is_reported_and_made_anew() {
    let mut model = Model::default();
    model.add(300);
    model.merge(|_| {});
    let table = Arc::clone(&model.tables.all()[0]);
    run_to_completion(verify_schedule(&table, &model.files)).unwrap();
    model.flip(
        ShardFileId::index(table.id),
        (table.pages as usize + 2) * PAGE + 99,
    );
    run_to_completion(verify_schedule(&table, &model.files)).unwrap_err();
    let reply = model.ask(0, DelayIndexQuery::Rows((0, Position::EARLIEST)), ALL);
    assert!(matches!(reply, DelayIndexReply::Damaged(id, _) if id == table.id));
    assert!(model.merge(|_| {}).lost_schedule.is_some());
    assert!(matches!(
        model.ask(0, DelayIndexQuery::Count(0), ALL),
        DelayIndexReply::Unindexed
    ));
    model.merge(|_| {});
    model.check(0, ALL, |_| true);
}

#[test]
fn a_topic_gets_no_schedule_while_one_of_its_entries_is_damaged() {
    let (mut model, file) = (Model::default(), ShardFileId::part(2, 1));
    (0..2).for_each(|_| model.add(50));
    model.flip(file, 99);
    assert_eq!(model.merge(|_| {}).damaged, [file]);
    assert!(matches!(
        model.ask(0, DelayIndexQuery::Count(0), ALL),
        DelayIndexReply::Unindexed
    ));
    model.check(1, ALL, |_| true);
    model.flip(file, 99);
    model.merge(|_| {});
    model.check(0, ALL, |_| true);
}

#[test]
fn a_schedule_that_the_disk_cannot_read_counts_as_damaged() {
    let mut model = Model::default();
    model.add(10);
    model.merge(|_| {});
    model.files.read_error = Some(WalError::Unavailable("a bad sector".into()));
    assert!(matches!(
        model.ask(0, DelayIndexQuery::Count(0), ALL),
        DelayIndexReply::Damaged(2, _)
    ));
}
