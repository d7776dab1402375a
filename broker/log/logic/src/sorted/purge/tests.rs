//! Tests purging against a model: only entries that all cursors have acknowledged are removed, and
//! the schedule lists exactly the remaining ones.

use proptest::prelude::*;

use super::*;
use crate::sorted::schedule::tests::{ALL, Model, data, empty_all, position};
use crate::sorted::{
    DATA_HEADER_LEN, EntryLookupTarget, LiveBytesCountJob, SortedTableQueryResult,
    run_to_completion,
};

const ENTRIES: u64 = 2000;

fn cursor(mark: u64, is_acked: impl Fn(&u64) -> bool) -> (Position, PositionSet) {
    let mut acked = PositionSet::new();
    for number in (mark..ENTRIES).filter(is_acked) {
        acked.insert(position(number));
    }
    (position(mark).before(), acked)
}

fn all_but_every(step: u64) -> FullyAckedEntrySet {
    let cursors = vec![cursor(0, |it| !it.is_multiple_of(step))];
    FullyAckedEntrySet {
        through: Position::LATEST,
        cursors,
    }
}

/// Reads a topic, and returns for each entry whether it is still present and unchanged.
fn present(model: &Model, topic: u32) -> Vec<bool> {
    let (mut present, mut before) = (Vec::new(), 0);
    while let first @ ..ENTRIES = present.len() as u64 {
        let SortedTableQueryResult::Entries(entries) =
            model.find(topic, EntryLookupTarget::Entry(position(first)))
        else {
            panic!("entry {first} is lost");
        };
        assert!(entries.start.entry == 0 || before < entries.before);
        for number in (first..).take_while(|it| position(*it) < entries.end()) {
            let read = entries.get(position(number)).unwrap();
            assert!(read == REMOVED || read == data(topic, number));
            present.push(read != REMOVED);
        }
        let last = entries.end().before();
        before = entries.bytes_before(last).unwrap();
        assert_eq!(entries.with_byte(before), Some(last));
    }
    present
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn a_purge_removes_only_what_all_cursors_have_acknowledged(
        rounds in prop::collection::vec(
            (0..2 * ENTRIES, prop::collection::vec((0..ENTRIES / 2, 2..300_u64), 1..4), any::<bool>()),
            1..4,
        ),
    ) {
        let (mut model, mut before) = (Model::default(), vec![true; ENTRIES as usize]);
        (0..2).for_each(|_| model.add(ENTRIES / 2));
        for (through, cursors, copies_all) in rounds {
            let is_needed = |it: u64| it > through || cursors.iter().any(|(mark, step)| it >= *mark && it.is_multiple_of(*step));
            let acknowledged = FullyAckedEntrySet {
                through: position(through),
                cursors: cursors.iter().map(|&(mark, step)| cursor(mark, |it| !it.is_multiple_of(step))).collect(),
            };
            let row = SortedIndexRow { ledger: 1, first: 500, count: 300, ..SortedIndexRow::default() };
            prop_assert_eq!(acknowledged.count(&row), (500..800).filter(|it| !is_needed(*it)).count() as u64);
            let report = model.merge(|job| {
                empty_all(job);
                job.empty.retain(|file| copies_all || file.0 % 4 < 2);
                job.floors.allow_purge(1, acknowledged);
            });
            let after = present(&model, 1);
            for (number, (was, is)) in (0..).zip(before.iter().zip(&after)) {
                let stays = *was && is_needed(number);
                prop_assert!(*is == stays || (!copies_all && is == was), "entry {}", number);
            }
            prop_assert_eq!(report.purged == [1], before != after);
            model.check(1, ALL, |it| after[it as usize]);
            before = after;
        }
        prop_assert!(!present(&model, 0).contains(&false) && !present(&model, 2).contains(&false));
    }
}

#[test]
fn a_count_finds_the_room_that_a_purge_frees_and_none_afterwards() {
    let mut model = Model::default();
    model.add(ENTRIES);
    model.merge(|_| {});
    let mut floors = model.floors();
    (0..3).for_each(|topic| floors.allow_purge(topic, all_but_every(10)));
    let count = |model: &Model| {
        let (tables, floors) = (model.tables.all().to_vec(), floors.clone());
        run_to_completion(LiveBytesCountJob { tables, floors }.run(&model.files))
            .unwrap()
            .changes
    };
    let disk = |model: &Model| model.tables.sizes().map(|it| it.1).sum::<u64>();
    let (bytes, live) = (disk(&model), model.tables.all()[0].live());
    model.apply(&count(&model)[0]);
    assert!(model.tables.all()[0].live() < live / 9);
    model.merge(|job| {
        empty_all(job);
        job.floors = floors.clone();
    });
    assert!(disk(&model) < bytes / 8);
    assert!(count(&model).is_empty());
}

#[test]
fn a_count_finds_a_few_large_entries_among_many_small_ones() {
    let mut model = Model::default();
    model.add(ENTRIES);
    model.merge(empty_all);
    let is_large = |it: &u64| data(0, *it).len() > 2500;
    let acknowledged = FullyAckedEntrySet {
        through: Position::LATEST,
        cursors: vec![cursor(0, is_large)],
    };
    let (tables, mut floors) = (model.tables.all().to_vec(), model.floors());
    floors.allow_purge(0, acknowledged);
    let live = tables[0].live();
    let report = run_to_completion(LiveBytesCountJob { tables, floors }.run(&model.files)).unwrap();
    model.apply(&report.changes[0]);
    let large = (0..ENTRIES).filter(is_large).count() as u64;
    assert!(live - model.tables.all()[0].live() >= large * 2500);
}

#[test]
fn a_damaged_entry_never_passes_for_a_removed_one() {
    let mut model = Model::default();
    model.add(90);
    model.merge(|job| {
        empty_all(job);
        job.floors.allow_purge(0, all_but_every(10));
    });
    let file = model.tables.all()[0].sources[0].file;
    model.flip(file, DATA_HEADER_LEN + 200);
    assert_eq!(model.merge(empty_all).damaged, [file]);
    for number in (0..90).step_by(10) {
        match model.find(0, EntryLookupTarget::Entry(position(number))) {
            SortedTableQueryResult::Entries(entries) => {
                assert_eq!(entries.get(position(number)).unwrap(), data(0, number))
            }
            other => assert!(number == 10 && matches!(other, SortedTableQueryResult::Lost(..))),
        }
    }
}
