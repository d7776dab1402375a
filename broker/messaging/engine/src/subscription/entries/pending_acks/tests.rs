#![allow(clippy::unwrap_used)]

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::base::keys::SlabKey;

fn c(place: u32) -> ConsumerKey {
    ConsumerKey::new(place)
}

fn permits(count: u32) -> Permits {
    Permits::finalize(count, &[]).unwrap()
}

#[test]
fn one_holder_each_and_sums_that_agree() {
    let mut pending = PendingAcks::default();
    let at = |entry| Position::new(1, entry);
    assert!(pending.admit(at(0), c(1), permits(10), 10, 0).is_some());
    assert!(pending.admit(at(0), c(2), permits(10), 10, 0).is_none());
    assert!(pending.admit(at(1), c(2), permits(3), 5, 0).is_some());
    assert_eq!(pending.unacked(), 13);
    assert_eq!(pending.shrink(at(0), 4).unwrap().1, 6);
    // A stale ack set with more unacknowledged messages changes nothing.
    assert_eq!(pending.shrink(at(0), 8).unwrap().1, 0);
    assert_eq!((pending.unacked_of(c(1)), pending.unacked_of(c(2))), (4, 3));
    pending.audit().unwrap();
    assert!(pending.take_through(Position::new(0, 9)).is_empty());
    let taken = pending.take_through(at(0)).into_iter();
    assert_eq!(taken.map(|held| held.owner).collect::<Vec<_>>(), [c(1)]);
    assert_eq!((pending.unacked_of(c(1)), pending.unacked()), (0, 3));
    assert!(pending.admit(at(0), c(1), permits(4), 10, 0).is_some());
    assert!(pending.take(at(1), c(1)).is_none());
    assert!(pending.take(at(1), c(2)).is_some());
    assert_eq!(pending.take_oldest(c(1), 9).len(), 1);
    assert_eq!(pending.unacked(), 0);
    pending.audit().unwrap();
}

#[test]
fn a_page_keeps_memory_only_for_what_it_has() {
    let mut pending = PendingAcks::default();
    let at = |entry| Position::new(1, entry);
    for entry in 0..6400 {
        pending.admit(at(entry), c(1), permits(1), 1, 0).unwrap();
    }
    for first in (0..6400).step_by(64) {
        pending.take_run(at(first + 1), at(first + 63), |_, _| {});
    }
    let capacity = pending.pages.values().map(|page| page.held.capacity());
    assert_eq!((pending.unacked(), capacity.sum()), (100, 200_usize));
}

#[derive(Clone, Debug)]
enum Op {
    Admit {
        entries: i64,
        owner: u32,
        batch: u32,
    },
    Shrink(u32),
    Take(u32),
    TakeRun(i64),
    TakeAll(u32),
    TakeThrough,
}

fn op() -> impl Strategy<Value = (Position, Op)> {
    let op = prop_oneof![
        8 => (1..90_i64, 0..3_u32, 1..4_u32).prop_map(|(entries, owner, batch)| Op::Admit { entries, owner, batch }),
        4 => (0..4_u32).prop_map(Op::Shrink),
        2 => (0..3_u32).prop_map(Op::Take),
        4 => (0..140_i64).prop_map(Op::TakeRun),
        1 => (0..3_u32).prop_map(Op::TakeAll),
        1 => Just(Op::TakeThrough),
    ];
    let position = (1..3_i64, -1..200_i64).prop_map(|(ledger, entry)| Position::new(ledger, entry));
    (position, op)
}

fn extract(
    model: &mut BTreeMap<Position, PendingAckEntry>,
    which: impl Fn(Position, &PendingAckEntry) -> bool,
) -> Vec<(Position, PendingAckEntry)> {
    model.extract_if(.., |at, held| which(*at, held)).collect()
}

proptest! {
    #[test]
    fn pages_are_like_a_map_of_entries(ops in vec(op(), 1..60)) {
        let (mut pending, mut model) = (PendingAcks::default(), BTreeMap::<Position, PendingAckEntry>::new());
        let unacked_of = |model: &BTreeMap<Position, PendingAckEntry>, owner| {
            model.values().filter(|held| held.owner == owner).map(|held| u64::from(held.open)).sum::<u64>()
        };
        for (at, op) in ops {
            match op {
                Op::Admit { entries, owner, batch } => {
                    for entry in at.entry..at.entry + entries {
                        let (at, owner, slot) = (Position::new(at.ledger, entry), c(owner), entry as HashSlot);
                        let new = !model.contains_key(&at);
                        model.entry(at).or_insert(PendingAckEntry { owner, open: batch, batch, slot });
                        let expected = new.then(|| unacked_of(&model, owner));
                        prop_assert_eq!(pending.admit(at, owner, permits(batch), batch, slot), expected);
                    }
                }
                Op::Shrink(open) => {
                    let expected = model.get_mut(&at).map(|held| {
                        let freed = held.open.saturating_sub(open);
                        held.open -= freed;
                        (*held, freed)
                    });
                    model.retain(|_, held| held.open > 0);
                    prop_assert_eq!(pending.shrink(at, open), expected);
                }
                Op::Take(owner) => {
                    let expected = extract(&mut model, |position, held| position == at && held.owner == c(owner));
                    prop_assert_eq!(pending.take(at, c(owner)), expected.first().map(|(_, held)| *held));
                }
                Op::TakeRun(more) => {
                    let (last, mut taken) = (Position::new(at.ledger, at.entry + more), Vec::new());
                    pending.take_run(at, last, |position, held| taken.push((position, held)));
                    prop_assert_eq!(taken, extract(&mut model, |position, _| (at..=last).contains(&position)));
                }
                Op::TakeAll(owner) => {
                    prop_assert_eq!(pending.take_oldest(c(owner), usize::MAX), extract(&mut model, |_, held| held.owner == c(owner)));
                }
                Op::TakeThrough => {
                    let expected = extract(&mut model, |position, _| position <= at).into_iter().map(|(_, held)| held);
                    prop_assert_eq!(pending.take_through(at), expected.collect::<Vec<_>>());
                }
            }
            prop_assert_eq!(pending.audit(), Ok(()));
            prop_assert_eq!(pending.get(at), model.get(&at));
            prop_assert!(pending.pending_entries().eq(model.values()));
            prop_assert_eq!(pending.unacked_of(c(0)), unacked_of(&model, c(0)));
        }
    }
}
