use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::RecordDecodeError;
use crate::fields::{BinaryFieldReader, put_i64, put_len, put_position, put_words};
use crate::testing::{p, pick, positions};

fn topic(shape: &[(i64, i64)]) -> TopicLedgerList {
    let mut ledgers = TopicLedgerList::new();
    for &(id, entries) in shape {
        ledgers.open(id, 0).unwrap();
        for entry in 0..entries {
            ledgers.push(p(id, entry), 1, 1, 64).unwrap();
        }
    }
    ledgers
}

#[test]
fn holes_close_over_ledger_ends() {
    let t = topic(&[(1, 3), (4, 2), (6, 1)]);
    let mut c = CursorAckState::new(Position::EARLIEST);
    for at in [p(4, 0), p(1, 2), p(1, 1)] {
        assert!(c.ack(&t, at).newly_acked);
    }
    assert_eq!(
        c.ranges().collect::<Vec<_>>(),
        [(p(1, 1), p(1, 2)), (p(4, 0), p(4, 0))]
    );
    assert_eq!(
        (c.mark_delete(), c.backlog(&t, p(6, 0))),
        (Position::EARLIEST, 3)
    );
    assert_eq!(c.next_unacked(&t, p(1, 0)), Some(p(4, 1)));
    assert!(c.ack(&t, p(1, 0)).newly_acked);
    assert_eq!(
        (c.mark_delete(), c.ranges().len(), c.backlog(&t, p(6, 0))),
        (p(4, 0), 0, 2)
    );
    assert_eq!(c.ack(&t, p(1, 0)), CursorAckOutcome::default());
    assert_eq!(c.ack(&t, p(9, 0)), CursorAckOutcome::default());
    assert_eq!(c.ack(&t, p(4, -1)), CursorAckOutcome::default());
}

#[test]
fn sets_are_anded_until_empty() {
    let t = topic(&[(1, 3)]);
    let mut c = CursorAckState::new(Position::EARLIEST);
    let ack = |c: &mut CursorAckState, set: i64| {
        let outcome = c.ack_partial(&t, p(1, 1), &[set], Some(4));
        (outcome.newly_acked, outcome.cleared)
    };
    assert_eq!(ack(&mut c, 0b1110), (false, 1));
    assert_eq!(ack(&mut c, 0b1110), (false, 0));
    assert_eq!(ack(&mut c, 0b0111), (false, 1));
    assert_eq!(c.ack_set(p(1, 1)), Some(&[0b0110][..]));
    // Bits beyond the batch size are ignored, so the entry becomes fully acknowledged.
    assert_eq!(ack(&mut c, 1 << 40), (true, 2));
    assert_eq!((c.ack_set(p(1, 1)), c.is_acked(p(1, 1))), (None, true));
    // An ack set that acknowledges no batch index is not stored.
    assert_eq!(
        c.ack_partial(&t, p(1, 0), &[0b11], Some(2)),
        CursorAckOutcome::default()
    );
    assert_eq!(c.partials().len(), 0);
    // Without a batch size, only the bits below the highest set bit count as acknowledged.
    assert_eq!(c.ack_partial(&t, p(1, 0), &[0, 0b100], None).cleared, 66);
    // Acknowledging the whole entry removes its ack set.
    assert!(c.ack(&t, p(1, 0)).newly_acked);
    assert_eq!((c.partials().len(), c.mark_delete()), (0, p(1, 1)));
}

#[test]
fn an_ack_set_is_cut_at_every_size_of_batch() {
    for size in 2..=200_u32 {
        let t = topic(&[(1, 1)]);
        let mut c = CursorAckState::new(Position::EARLIEST);
        let mut set = [-1_i64; 4];
        set[0] = -2;
        let cleared = c.ack_partial(&t, p(1, 0), &set, Some(size)).cleared;
        let open = c.ack_set(p(1, 0)).unwrap();
        assert_eq!((cleared, count(open)), (1, u64::from(size) - 1), "{size}");
    }
}

#[test]
fn cumulative() {
    let mut t = topic(&[(1, 5)]);
    let mut c = CursorAckState::new(p(1, 0));
    c.ack(&t, p(1, 3));
    assert_eq!(
        c.ack_cumulative(&t, p(1, 0), &[]),
        Ok(CursorAckOutcome::default())
    );
    assert_eq!(
        c.ack_cumulative(&t, p(0, 7), &[]),
        Err(AlreadyMarkDeletedError {
            mark_delete: p(1, 0),
            to: p(0, 7)
        })
    );
    let outcome = c.ack_cumulative(&t, p(1, 2), &[0b10]).unwrap();
    assert_eq!(
        (outcome.newly_acked, c.mark_delete(), c.ack_set(p(1, 2))),
        (true, p(1, 1), Some(&[2][..]))
    );
    assert!(c.ack_cumulative(&t, p(1, 2), &[0]).unwrap().newly_acked);
    assert_eq!(c.mark_delete(), p(1, 3));
    // Entries that do not exist yet are never acknowledged in advance.
    c.ack_cumulative(&t, Position::LATEST, &[]).unwrap();
    assert_eq!(c.mark_delete(), p(1, 4));
    t.push(p(1, 5), 1, 1, 64).unwrap();
    assert_eq!(c.next_unacked(&t, Position::EARLIEST), Some(p(1, 5)));
}

#[test]
fn reset_with_a_set() {
    let t = topic(&[(1, 5)]);
    let mut c = CursorAckState::new(p(1, 3));
    c.ack(&t, p(1, 4));
    c.reset(p(1, 0), Some((p(1, 1), &[6, 0])));
    assert_eq!(
        (
            c.ack_set(p(1, 1)),
            c.backlog(&t, p(1, 4)),
            c.next_unacked(&t, p(1, 0))
        ),
        (Some(&[6][..]), 4, Some(p(1, 1)))
    );
    c.reset(Position::EARLIEST, Some((p(1, 0), &[0])));
    assert_eq!(c, CursorAckState::new(Position::EARLIEST));
}

#[test]
fn many_holes() {
    let t = topic(&[(1, 120_000)]);
    let mut c = CursorAckState::new(Position::EARLIEST);
    for entry in (1..120_000).step_by(2) {
        assert!(c.ack(&t, p(1, entry)).newly_acked);
    }
    assert_eq!(
        (c.ranges().len(), c.backlog(&t, t.last().unwrap())),
        (60_000, 60_000)
    );
    for entry in (0..120_000).step_by(2) {
        assert_eq!(c.next_unacked(&t, p(1, entry - 1)), Some(p(1, entry)));
        assert!(c.ack(&t, p(1, entry)).newly_acked);
        assert_eq!(c.mark_delete(), p(1, entry + 1));
    }
    assert_eq!((c.ranges().len(), c.backlog(&t, t.last().unwrap())), (0, 0));
}

/// Encodes and decodes the cursor in checkpoint version `version`. Returns the decoded cursor and
/// its encoded size in bytes.
fn reloaded(
    c: &CursorAckState,
    version: u32,
    t: &TopicLedgerList,
) -> Result<(CursorAckState, usize), RecordDecodeError> {
    let mut bytes = Vec::new();
    match version {
        ..7 => put_version_6(&mut bytes, c),
        _ => c.encode(&mut bytes, version),
    }
    let mut reader = BinaryFieldReader::new(&bytes);
    let again = CursorAckState::decode(&mut reader, version, t)?;
    reader.end().map(|()| (again, bytes.len()))
}

/// Encodes a cursor as checkpoints up to version 6 have it: with ranges and whole ack sets.
fn put_version_6(out: &mut Vec<u8>, c: &CursorAckState) {
    put_position(out, c.mark_delete);
    put_len(out, c.ranges().len());
    for (first, last) in c.ranges() {
        put_position(out, first);
        put_i64(out, last.entry);
    }
    put_len(out, c.partial.len());
    for (at, open) in c.partial.starting_at(Position::EARLIEST) {
        put_position(out, at);
        put_words(out, open);
    }
}

#[test]
fn a_redelivery_count_takes_few_bytes_and_ends_with_any_acknowledgment() {
    let t = topic(&[(1, 10_000)]);
    let mut c = CursorAckState::new(Position::EARLIEST);
    assert!((0..10_000).all(|entry| c.set_redeliveries(&t, p(1, entry), 3)));
    let (again, stored) = reloaded(&c, 8, &t).unwrap();
    assert!(again == c && stored < 31_000 && c.bytes() < 140_000);
    assert!(reloaded(&c, 7, &t).unwrap().0.redeliveries().is_empty());

    c.ack(&t, p(1, 0));
    c.ack(&t, p(1, 2));
    c.ack_partial(&t, p(1, 3), &[0b10], Some(2));
    c.ack_partial(&t, p(1, 4), &[0b11], Some(2));
    c.ack_range(&t, p(1, 5), p(1, 9999));
    assert!(!c.set_redeliveries(&t, p(1, 2), 1) && !c.set_redeliveries(&t, p(2, 0), 1));
    assert!(c.redeliveries().iter().eq([(p(1, 1), 3), (p(1, 4), 3)]));
    c.ack_cumulative(&t, p(1, 4), &[]).unwrap();
    assert_eq!(c, CursorAckState::new(p(1, 9999)));
}

#[test]
fn holes_and_sets_of_both_formats_are_read_into_little_memory() {
    let t = topic(&[(1, 50_000), (2, 10_000)]);
    let mut c = CursorAckState::new(Position::EARLIEST);
    for entry in (1..50_000).step_by(2) {
        c.ack(&t, p(1, entry));
    }
    for entry in 0..9000 {
        c.ack_partial(&t, p(2, entry), &[1 + entry % 1000], Some(10));
    }
    c.ack_partial(&t, p(2, 9999), &[-2; 1024], None);
    for (version, stored) in [(6, 860_236..860_237), (7, 0..53_000)] {
        let (again, bytes) = reloaded(&c, version, &t).unwrap();
        assert!(again == c && stored.contains(&bytes), "{bytes}");
        assert!(again.bytes() < 135_000, "{}", again.bytes());
        for shorter in [[(1, 49_999), (2, 10_000)], [(1, 50_000), (2, 9999)]] {
            assert!(reloaded(&c, version, &topic(&shorter)).is_err());
        }
    }
}

#[derive(Clone, Debug)]
enum Op {
    Ack(Index),
    AckAt(i64, i64),
    Run(Index, i64),
    Partial(Index, Vec<i64>, bool),
    Cumulative(Index, Vec<i64>),
    Reset(Index, Vec<i64>),
    Trim(i64),
    Push(u8),
    Open,
}

fn set() -> impl Strategy<Value = Vec<i64>> {
    prop_oneof![Just(vec![]), vec(0i64..16, 1..2), vec(any::<i64>(), 0..4)]
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        8 => any::<Index>().prop_map(Op::Ack),
        1 => (-1i64..12, -2i64..8).prop_map(|(l, e)| Op::AckAt(l, e)),
        4 => (any::<Index>(), 0i64..4).prop_map(|(i, more)| Op::Run(i, more)),
        4 => (any::<Index>(), set(), any::<bool>()).prop_map(|(i, s, known)| Op::Partial(i, s, known)),
        1 => (any::<Index>(), set()).prop_map(|(i, s)| Op::Cumulative(i, s)),
        1 => (any::<Index>(), set()).prop_map(|(i, s)| Op::Reset(i, s)),
        1 => (0i64..8).prop_map(Op::Trim),
        3 => (1u8..6).prop_map(Op::Push),
        1 => Just(Op::Open),
    ]
}

/// Reference model of a cursor, which lists every acknowledged entry in plain sets.
struct Model {
    mark: Position,
    acked: BTreeSet<Position>,
    open: BTreeMap<Position, Vec<bool>>,
}

const BATCH: usize = 100;

fn bits(set: &[i64], n: usize) -> Vec<bool> {
    (0..n)
        .map(|i| set.get(i / 64).is_some_and(|w| w >> (i % 64) & 1 == 1))
        .collect()
}

impl Model {
    fn normalize(&mut self, all: &[Position]) {
        while let Some(next) = all.iter().find(|at| **at > self.mark)
            && self.acked.contains(next)
        {
            self.mark = *next;
        }
        let exists = |at: &Position, mark: Position| *at > mark && all.contains(at);
        self.acked.retain(|at| exists(at, self.mark));
        let (acked, mark) = (&self.acked, self.mark);
        self.open
            .retain(|at, _| exists(at, mark) && !acked.contains(at));
    }

    fn partial(&mut self, at: Position, set: &[i64], known: bool) {
        if at <= self.mark || self.acked.contains(&at) {
            return;
        }
        let n = if known { BATCH } else { 256 };
        let mut given = bits(set, n);
        given.resize(256, false);
        let first = !self.open.contains_key(&at);
        if first && known && given.iter().filter(|b| **b).count() == BATCH {
            return;
        }
        let now: Vec<bool> = match self.open.get(&at) {
            Some(stored) => stored.iter().zip(&given).map(|(a, b)| *a && *b).collect(),
            None => given,
        };
        if now.contains(&true) {
            self.open.insert(at, now);
        } else {
            self.acked.insert(at);
            self.open.remove(&at);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn like_plain_sets(
        shape in vec(0i64..7, 1..4),
        start in any::<Index>(),
        ops in vec(op(), 1..60),
        ask in any::<Index>(),
    ) {
        let mut id = 0;
        let shape: Vec<_> = shape.iter().map(|entries| { id += 2; (id, *entries) }).collect();
        let mut t = topic(&shape);
        let mut marks = positions(&t);
        marks.push(Position::EARLIEST);
        let mark = *start.get(&marks);
        let mut c = CursorAckState::new(mark);
        let mut m = Model { mark, acked: BTreeSet::new(), open: BTreeMap::new() };
        for op in ops {
            let all = positions(&t);
            let some = |i: &Index| pick(i, &all);
            let was_backlog = c.backlog(&t, Position::LATEST);
            match op {
                Op::Ack(i) => {
                    let Some(at) = some(&i) else { continue };
                    let fresh = at > m.mark && m.acked.insert(at);
                    prop_assert_eq!(c.ack(&t, at).newly_acked, fresh);
                    prop_assert_eq!(was_backlog - c.backlog(&t, Position::LATEST), u64::from(fresh));
                }
                Op::AckAt(l, e) => {
                    let exists = all.contains(&p(l, e));
                    let fresh = exists && p(l, e) > m.mark && m.acked.insert(p(l, e));
                    prop_assert_eq!(c.ack(&t, p(l, e)).newly_acked, fresh);
                }
                Op::Run(i, more) => {
                    let Some(first) = some(&i) else { continue };
                    let run: Vec<_> = (0..=more).map(|n| p(first.ledger, first.entry + n)).collect();
                    let fresh = run.iter().all(|at| all.contains(at) && *at > m.mark && !m.acked.contains(at));
                    let mut singly = c.clone();
                    prop_assert_eq!(c.ack_range(&t, first, p(first.ledger, first.entry + more)), fresh);
                    for at in run.into_iter().filter(|_| fresh) {
                        m.acked.insert(at);
                        singly.ack(&t, at);
                    }
                    prop_assert_eq!(&c, &singly);
                }
                Op::Partial(i, set, known) => {
                    let Some(at) = some(&i) else { continue };
                    let before = m.open.get(&at).map(|b| b.iter().filter(|b| **b).count());
                    let was = m.acked.contains(&at) || at <= m.mark;
                    m.partial(at, &set, known);
                    let out = c.ack_partial(&t, at, &set, known.then_some(BATCH as u32));
                    prop_assert_eq!(out.newly_acked, !was && m.acked.contains(&at));
                    if known && !was {
                        let open = m.open.get(&at).map_or(0, |b| b.iter().filter(|b| **b).count());
                        let untouched = !m.acked.contains(&at) && !m.open.contains_key(&at);
                        let cleared = if untouched { 0 } else { before.unwrap_or(BATCH) - open };
                        prop_assert_eq!(out.cleared as usize, cleared);
                    }
                }
                Op::Cumulative(i, set) => {
                    let Some(to) = some(&i) else { continue };
                    let result = c.ack_cumulative(&t, to, &set);
                    prop_assert_eq!(result.is_err(), to < m.mark);
                    if to > m.mark {
                        let whole = set.iter().all(|w| *w == 0);
                        let mark = if whole { to } else { to.before() };
                        m.mark = m.mark.max(mark);
                        if !whole {
                            m.normalize(&all);
                            m.partial(to, &set, false);
                        }
                    }
                }
                Op::Reset(i, set) => {
                    let Some(next) = some(&i) else { continue };
                    c.reset(next.before(), Some((next, &set)));
                    m = Model { mark: next.before(), acked: BTreeSet::new(), open: BTreeMap::new() };
                    if set.iter().any(|w| *w != 0) {
                        m.open.insert(next, bits(&set, 256));
                    }
                }
                Op::Trim(through) => {
                    t.trim(through);
                    c.drop_trimmed_entries(&t);
                }
                Op::Push(n) => {
                    for _ in 0..n {
                        t.push(t.next_position().unwrap(), 1, 1, 64).unwrap();
                    }
                }
                Op::Open => {
                    id += 1;
                    t.open(id, 0).unwrap();
                }
            }
            let all = positions(&t);
            m.normalize(&all);
            prop_assert_eq!(c.mark_delete(), m.mark);
            let acked: BTreeSet<_> = all.iter().copied().filter(|at| *at > m.mark && c.is_acked(*at)).collect();
            prop_assert_eq!(&acked, &m.acked);
            prop_assert_eq!(c.acked.len(), acked.len() as u64);
            let open: BTreeMap<_, _> = c.partials().map(|(at, s)| (at, bits(s, 256))).collect();
            prop_assert_eq!(&open, &m.open);
            prop_assert_eq!(c.last_touched(), acked.iter().chain(open.keys()).max().copied());
            for (at, set) in c.partials() {
                prop_assert_eq!(c.ack_set(at), Some(set));
                prop_assert!(set.last() != Some(&0));
            }
            let unacked = |at: &&Position| **at > m.mark && !m.acked.contains(at);
            for first in all.iter().filter(unacked) {
                let touched = |at: &&Position| m.acked.contains(at) || m.open.contains_key(at);
                let next = all.iter().filter(|at| *at >= first && at.ledger == first.ledger).find(touched);
                prop_assert_eq!(c.untouched_through(*first), next.map_or(p(first.ledger, i64::MAX), |at| at.before()));
            }
            for lac in [Position::LATEST, pick(&ask, &all).unwrap_or(Position::EARLIEST)] {
                let n = all.iter().filter(|at| **at <= lac).filter(unacked).count() as u64;
                prop_assert_eq!(c.backlog(&t, lac), n, "up to {}", lac);
                let after = all.iter().filter(|at| **at > lac).find(unacked).copied();
                prop_assert_eq!(c.next_unacked(&t, lac), after);
            }
            for version in [6, 7, 8] {
                prop_assert_eq!(&reloaded(&c, version, &t).unwrap().0, &c);
            }
        }
    }
}
