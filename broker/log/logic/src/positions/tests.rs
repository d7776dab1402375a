use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::testing::p;

fn encoded(set: &PositionSet) -> Vec<u8> {
    let mut bytes = Vec::new();
    set.encode(&mut bytes);
    bytes
}

fn decoded(bytes: &[u8]) -> Result<PositionSet, RecordDecodeError> {
    let mut reader = BinaryFieldReader::new(bytes);
    let set = PositionSet::decode(&mut reader)?;
    reader.end().map(|()| set)
}

/// Builds a set over two ledgers of 50,000 entries each, inserting the entries selected by `has`
/// one by one.
fn pattern(has: impl Fn(i64) -> bool) -> PositionSet {
    let mut set = PositionSet::new();
    for n in (0..100_000).filter(|n| has(*n)) {
        assert!(set.insert(p(n / 50_000, n % 50_000)));
    }
    set
}

#[test]
fn each_pattern_takes_its_smallest_form() {
    for (set, bytes) in [
        (pattern(|n| n % 2 == 0), 17_000),
        (pattern(|n| n % 10 != 0), 17_000),
        (pattern(|n| n % 500 != 0), 2000),
        (pattern(|n| n % 500 == 0), 1200),
    ] {
        let stored = encoded(&set);
        assert!(stored.len() <= set.bytes());
        assert_eq!(
            decoded(&stored).unwrap().range_count(),
            set.ranges().count()
        );
        assert!(set.bytes() <= bytes, "{} > {bytes}", set.bytes());
    }
}

#[test]
fn closed_holes_give_their_memory_back() {
    let mut set = pattern(|n| n % 2 == 0);
    for n in (1..100_000).step_by(2).filter(|n| n % 1000 != 999) {
        set.insert(p(n / 50_000, n % 50_000));
    }
    assert_eq!(set.range_count(), 100);
    assert!(set.bytes() < 2000, "{}", set.bytes());
    set.remove_before(Position::LATEST);
    assert_eq!((set.len(), set.bytes()), (0, 0));
}

#[test]
fn a_range_over_several_chunks_is_one() {
    let mut set = pattern(|n| n % 500 == 0 && n > 0);
    set.remove_before(p(1, 0));
    assert_eq!(set.insert_range(p(0, -5), 300_000), 300_001);
    assert_eq!(set.insert_range(p(2, LAST_ENTRY - 1), i64::MAX), 2);
    assert!(!set.insert(p(2, -1)) && !set.insert(Position::LATEST));
    let mut set = decoded(&encoded(&set)).unwrap();
    assert_eq!(set.range_of(p(0, 150_000)), Some(p(0, 0)..=p(0, 300_000)));
    assert_eq!(set.count(p(0, 7)..=p(1, -1)), 299_994);
    assert_eq!(set.pop_range(), Some(p(0, 300_000)));
    assert_eq!((set.range_count(), set.len()), (101, 102));
}

#[derive(Clone, Debug)]
enum Op {
    Range(Position, i64),
    New(Position, i64),
    /// Inserts a number of ranges of a given length, separated by single-entry holes.
    Comb(Position, i64, i64),
    RemoveBefore(Position),
    Pop(usize),
    Reload,
}

/// Generates positions near the start of a ledger and near the end of a bitmap chunk.
fn position() -> impl Strategy<Value = Position> {
    let entry = prop_oneof![0i64..3, 0i64..600, 65_533i64..65_539, 65_200i64..65_900];
    (0i64..2, entry).prop_map(|(ledger, entry)| p(ledger, entry))
}

fn op() -> impl Strategy<Value = Op> {
    let teeth = prop_oneof![20 => 1i64..200, 1 => Just(2500)];
    prop_oneof![
        2 => (position(), -1i64..400).prop_map(|(at, more)| Op::Range(at, more)),
        6 => (position(), 0i64..3).prop_map(|(at, more)| Op::New(at, more)),
        3 => (position(), teeth, 1i64..4).prop_map(|(at, n, len)| Op::Comb(at, n, len)),
        1 => position().prop_map(Op::RemoveBefore),
        1 => (1usize..150).prop_map(Op::Pop),
        1 => Just(Op::Reload),
    ]
}

type Model = BTreeSet<Position>;

fn ranges(model: &Model) -> Vec<(Position, Position)> {
    let all = Vec::from_iter(model.iter().copied());
    let ranges = all.chunk_by(|a, b| following(*a) == *b);
    ranges.map(|it| (it[0], it[it.len() - 1])).collect()
}

fn apply(set: &mut PositionSet, model: &mut Model, op: Op) {
    let entries = |at: Position, more| (0..=more).map(move |n| p(at.ledger, at.entry + n));
    match op {
        Op::Range(at, more) => {
            let new = entries(at, more).filter(|at| model.insert(*at)).count();
            assert_eq!(set.insert_range(at, at.entry + more), new as u64);
        }
        Op::New(at, more) => {
            let new = entries(at, more).all(|at| !model.contains(&at));
            assert_eq!(set.insert_new(at, at.entry + more), new);
            model.extend(entries(at, more).filter(|_| new));
        }
        Op::Comb(at, teeth, len) => {
            for at in entries(at, teeth * (len + 1)).step_by(len as usize + 1) {
                apply(set, model, Op::Range(at, len - 1));
            }
        }
        Op::RemoveBefore(at) => {
            set.remove_before(at);
            *model = model.split_off(&at);
        }
        Op::Pop(times) => {
            for (_, last) in ranges(model).into_iter().take(times) {
                assert_eq!(set.pop_range(), Some(last));
                *model = model.split_off(&following(last));
            }
        }
        Op::Reload => *set = decoded(&encoded(set)).unwrap(),
    }
}

fn compare(set: &PositionSet, model: &Model, asked: &[Position]) {
    let ranges = ranges(model);
    assert_eq!(Vec::from_iter(set.ranges()), ranges);
    assert_eq!(set.range_count(), ranges.len());
    assert_eq!(set.len(), model.len() as u64);
    assert_eq!(set.first(), model.first().copied());
    assert_eq!(set.last(), model.last().copied());
    for &at in asked.iter().chain(&[p(1, -1), Position::LATEST]) {
        let next = ranges.iter().find(|(_, last)| *last >= at);
        let own = next.filter(|(first, _)| *first <= at);
        assert_eq!(set.contains(at), own.is_some());
        assert_eq!(set.range_of(at), own.map(|it| it.0..=it.1));
        assert_eq!(set.next_absent(at), own.map_or(at, |it| following(it.1)));
        assert_eq!(set.next_present(at), next.map(|it| it.0.max(at)));
        assert_eq!(set.range_from(at), next.map(|it| (it.0.max(at), it.1)));
        let between = at.min(asked[0])..=at.max(asked[0]);
        let count = model.range(between.clone()).count();
        assert_eq!(set.count(between), count as u64);
    }
}

proptest! {
    #[test]
    fn a_set_and_its_snapshot_answer_like_plain_sets(steps in vec((op(), vec(position(), 4)), 1..30)) {
        let (mut set, mut model) = (PositionSet::new(), Model::new());
        let (middle, mut snapshot) = (steps.len() / 2, None);
        for (n, (op, asked)) in steps.into_iter().enumerate() {
            apply(&mut set, &mut model, op);
            compare(&set, &model, &asked);
            if n == middle {
                snapshot = Some((set.clone(), model.clone(), asked));
            }
        }
        let (set, model, asked) = snapshot.unwrap();
        compare(&set, &model, &asked);
    }

    #[test]
    fn damaged_bytes_are_refused_or_give_a_consistent_set(
        ops in vec(op(), 1..6),
        at in any::<prop::sample::Index>(),
        flip in 1u8..,
    ) {
        let (mut set, mut model) = (PositionSet::new(), Model::new());
        ops.into_iter().for_each(|op| apply(&mut set, &mut model, op));
        let mut bytes = encoded(&set);
        prop_assert!(decoded(&bytes[..at.index(bytes.len())]).is_err());
        *at.get_mut(&mut bytes) ^= flip;
        if let Ok(mut set) = decoded(&bytes) {
            for _ in 0..set.range_count() {
                prop_assert!(set.pop_range().is_some());
            }
            prop_assert_eq!((set.len(), set.first()), (0, None));
        }
    }
}
