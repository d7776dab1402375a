use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::testing::p;

/// Ledgers with the given ids and entry counts; each block takes three entries of 10 bytes.
fn topic(shape: &[(i64, i64)]) -> TopicLedgerList {
    let (mut ledgers, mut n) = (TopicLedgerList::new(), 0u32);
    for &(id, entries) in shape {
        ledgers.open(id, 1000).unwrap();
        for entry in 0..entries {
            ledgers
                .push(p(id, entry), 10, 1 + u64::from(n / 3), 100 * (n % 3))
                .unwrap();
            n += 1;
        }
    }
    ledgers
}

fn uses_blocks(ledgers: &TopicLedgerList, first: u64, last: u64) -> bool {
    let extents = ledgers.ledgers().flat_map(|ledger| ledger.extents.iter());
    extents
        .map(|extent| extent.seq)
        .any(|seq| (first..=last).contains(&seq))
}

#[test]
fn entries_that_move_together_share_an_extent() {
    let mut t = topic(&[(1, 30)]);
    for entry in 0..30 {
        t.relocate(p(1, entry), 10, 50, 64 + entry as u32).unwrap();
    }
    let bytes = 30 * (10 + ENTRY_OVERHEAD);
    assert_eq!(
        Vec::from_iter(t.current().unwrap().extents.iter().copied()),
        [EntryRangeInBlock {
            seq: 50,
            first: 0,
            offset: 64,
            bytes
        }]
    );
    let before = t.clone();
    for missing in [p(1, 30), p(1, -1), p(0, 0), p(2, 0)] {
        assert!(t.relocate(missing, 10, 51, 64).is_err());
    }
    assert_eq!(t, before);
}

#[test]
fn empty() {
    let mut t = TopicLedgerList::new();
    assert_eq!((t.first(), t.last(), t.next_position()), (None, None, None));
    assert_eq!(t.next(Position::EARLIEST), None);
    assert_eq!(t.entries_after(Position::EARLIEST), 0);
    assert_eq!(t.last_trimmable_ledger(Position::LATEST), None);
    assert!(t.push(p(1, 0), 1, 1, 0).is_err());
    assert!(t.open(-1, 0).is_err());
    assert!(!t.should_roll(&LedgerRolloverPolicy::default(), u64::MAX));
}

#[test]
fn order_is_checked() {
    let mut t = topic(&[(5, 2)]);
    let before = t.clone();
    assert_eq!(
        t.open(5, 0),
        Err(LogInconsistencyError::LedgerOrder { ledger: 5, last: 5 })
    );
    for wrong in [p(5, 1), p(5, 3), p(4, 2), p(6, 0), p(5, -1)] {
        assert_eq!(
            t.push(wrong, 1, 9, 0),
            Err(LogInconsistencyError::EntryOrder {
                entry: wrong,
                expected: Some(p(5, 2))
            })
        );
    }
    assert_eq!(t, before);
}

#[test]
fn hops() {
    let t = topic(&[(2, 3), (4, 0), (7, 2), (9, 0)]);
    assert_eq!(t.ledgers().map(|l| l.id).collect::<Vec<_>>(), [2, 7, 9]);
    for (after, next) in [
        (Position::EARLIEST, Some(p(2, 0))),
        (p(2, 1), Some(p(2, 2))),
        (p(2, 2), Some(p(7, 0))),
        (p(2, i64::MAX), Some(p(7, 0))),
        (p(4, -1), Some(p(7, 0))),
        (p(7, -1), Some(p(7, 0))),
        (p(7, 1), None),
        (p(9, -1), None),
        (Position::LATEST, None),
        (p(i64::MIN, i64::MIN), Some(p(2, 0))),
    ] {
        assert_eq!(t.next(after), next, "after {after}");
    }
    assert_eq!((t.first(), t.last()), (Some(p(2, 0)), Some(p(7, 1))));
    assert_eq!(t.prev(p(7, 0)), p(7, -1));
    assert_eq!(
        (
            t.end(),
            topic(&[(2, 3)]).end(),
            TopicLedgerList::new().end()
        ),
        (p(9, -1), p(2, 2), Position::EARLIEST)
    );
}

#[test]
fn trimming() {
    let mut t = topic(&[(1, 3), (2, 3), (3, 3), (5, 0)]);
    assert_eq!(t.last_trimmable_ledger(p(1, 1)), None);
    assert_eq!(t.last_trimmable_ledger(p(1, 2)), Some(1));
    assert_eq!(t.last_trimmable_ledger(p(2, -1)), Some(1));
    assert_eq!(t.last_trimmable_ledger(p(3, 2)), Some(3));
    assert_eq!(t.last_trimmable_ledger(Position::LATEST), Some(3));
    assert!(uses_blocks(&t, 1, 1) && uses_blocks(&t, 0, 99) && !uses_blocks(&t, 4, 9));
    let trimmed = t.trim(2);
    assert_eq!(
        (trimmed.ledgers, trimmed.entries, trimmed.bytes),
        (2, 6, 60)
    );
    assert!(!uses_blocks(&t, 1, 2) && uses_blocks(&t, 2, 3));
    assert_eq!((t.entries(), t.bytes(), t.first()), (3, 30, Some(p(3, 0))));
    assert_eq!(t.entries_after(Position::EARLIEST), 3);
    assert_eq!(t.entries_between(p(1, 0), p(3, 0)), 1);
    assert!(!t.contains(p(1, 0)) && t.locate(p(1, 0)).is_none());
    // The newest ledger is never trimmed, and positions continue from it.
    assert_eq!(t.trim(i64::MAX).entries, 3);
    assert_eq!((t.entries(), t.next_position()), (0, Some(p(5, 0))));
}

#[test]
fn rolling() {
    let policy = LedgerRolloverPolicy {
        entries: 3,
        bytes: 1000,
        age_ms: 500,
    };
    assert!(!topic(&[(1, 2)]).should_roll(&policy, 1499));
    assert!(topic(&[(1, 2)]).should_roll(&policy, 1500));
    assert!(topic(&[(1, 3)]).should_roll(&policy, 1000));
    assert!(topic(&[(1, 2)]).should_roll(
        &LedgerRolloverPolicy {
            bytes: 20,
            ..policy
        },
        0
    ));
    assert!(!topic(&[(1, 2), (2, 0)]).should_roll(&policy, u64::MAX));
}

#[test]
fn entries_written_through_a_block_are_never_newer() {
    let mut t = topic(&[(1, 9), (2, 9), (3, 0)]);
    let found = |t: &TopicLedgerList| [0, 1, 3, 4, 99].map(|seq| t.written_through(seq));
    let last = [p(1, 2), p(1, 8), p(2, 2), p(2, 8)].map(Some);
    assert_eq!(found(&t), [None, last[0], last[1], last[2], last[3]]);
    for entry in 0..3 {
        t.relocate(p(1, entry), 10, 50, 64).unwrap();
    }
    assert_eq!(found(&t), [None, None, last[1], last[2], last[3]]);
}

proptest! {
    /// All entries in a block have the same size. The first `moved` entries are each relocated to a
    /// block of their own.
    #[test]
    fn sizes_of_ranges_are_exact(
        blocks in vec((1u32..100_000, 1usize..4, any::<bool>()), 1..20),
        moved in 0usize..30,
    ) {
        let (mut t, mut list) = (TopicLedgerList::new(), Vec::new());
        for (seq, (len, count, rolls)) in (1..).zip(blocks) {
            if rolls || seq == 1 {
                t.open(seq as i64, 0).unwrap();
            }
            for _ in 0..count {
                let at = t.next_position().unwrap();
                t.push(at, len, seq, 64).unwrap();
                list.push((at, len));
            }
        }
        for (seq, (at, len)) in (100..).zip(list.iter().take(moved)) {
            t.relocate(*at, *len, seq, 64).unwrap();
        }
        let ends = list.iter().map(|x| x.0).chain([Position::EARLIEST, Position::LATEST]);
        for from in ends.clone() {
            for to in ends.clone() {
                let within = list.iter().filter(|x| x.0 > from && x.0 <= to);
                prop_assert_eq!(t.bytes_between(from, to), within.map(|x| u64::from(x.1)).sum::<u64>());
            }
        }
    }

    #[test]
    fn an_entry_is_where_it_was_moved_last(moves in vec((0usize..20, 0u64..2), 0..60)) {
        let mut t = topic(&[(1, 10), (2, 10)]);
        let at = |n: usize| p(1 + n as i64 / 10, n as i64 % 10);
        let mut blocks: Vec<u64> = (0..20).map(|n| 1 + n / 3).collect();
        let mut seq = 100;
        for (n, step) in moves {
            seq += step;
            t.relocate(at(n), 10, seq, 64).unwrap();
            blocks[n] = seq;
            let found: Vec<u64> = (0..20).map(|n| t.locate(at(n)).unwrap().seq).collect();
            prop_assert_eq!(&found, &blocks);
        }
    }

    /// Every query gives the same result as on a plain list of the entries.
    #[test]
    fn like_a_list(
        gaps in vec((1i64..4, 0i64..8), 1..8),
        trim in proptest::option::of(0i64..20),
        asks in vec((-2i64..25, -2i64..10), 1..20),
        segment in (0u64..15, 0u64..4),
    ) {
        let mut id = 0;
        let shape: Vec<_> = gaps.iter().map(|&(gap, entries)| { id += gap; (id, entries) }).collect();
        let mut t = topic(&shape);
        let mut list: Vec<(Position, u64, u32)> = Vec::new();
        for &(id, entries) in &shape {
            for entry in 0..entries {
                let n = list.len() as u32;
                list.push((p(id, entry), 1 + u64::from(n / 3), 100 * (n % 3)));
            }
        }
        if let Some(through) = trim {
            t.trim(through);
            list.retain(|(at, ..)| at.ledger > through || at.ledger == id);
        }
        prop_assert_eq!(t.entries(), list.len() as u64);
        prop_assert_eq!(t.first(), list.first().map(|x| x.0));
        prop_assert_eq!(t.last(), list.last().map(|x| x.0));
        prop_assert_eq!(
            uses_blocks(&t, segment.0, segment.0 + segment.1),
            list.iter().any(|x| (segment.0..=segment.0 + segment.1).contains(&x.1))
        );
        for (i, &(l, e)) in asks.iter().enumerate() {
            let at = p(l, e);
            prop_assert_eq!(t.next(at), list.iter().map(|x| x.0).find(|x| *x > at));
            prop_assert_eq!(t.contains(at), list.iter().any(|x| x.0 == at));
            prop_assert_eq!(t.entries_after(at), list.iter().filter(|x| x.0 > at).count() as u64);
            let (l, e) = asks[(i + 1) % asks.len()];
            let to = p(l, e);
            prop_assert_eq!(t.entries_between(at, to), list.iter().filter(|x| x.0 > at && x.0 <= to).count() as u64);
            let place = t.locate(at);
            prop_assert_eq!(place.is_some(), t.contains(at));
            if let Some(place) = place {
                let first = list.iter().find(|x| x.0 == p(at.ledger, place.first)).unwrap();
                prop_assert_eq!((place.seq, place.offset), (first.1, first.2));
                for entry in place.first..place.end {
                    prop_assert!(list.iter().any(|x| x.0 == p(at.ledger, entry) && x.1 == place.seq));
                }
                prop_assert!(!list.iter().any(|x| x.0 == p(at.ledger, place.end) && x.1 == place.seq));
            }
            let done = t.last_trimmable_ledger(at);
            let model = t.ledgers().take(t.ledgers().len() - 1).take_while(|ledger| ledger.last() <= at).last();
            prop_assert_eq!(done, model.map(|ledger| ledger.id));
        }
    }
}
