use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::Position;

fn id(number: u64) -> TxnId {
    TxnId::new(3, number).unwrap()
}

fn encoded(state: &TopicTxnState) -> Vec<u8> {
    let mut bytes = Vec::new();
    TopicTxnState::encode(Some(state), &mut bytes);
    bytes
}

/// Encodes the state as checkpoints up to version 6 have it: with a change for each range.
fn encoded_with_ranges(state: &TopicTxnState) -> Vec<u8> {
    let (participant, coordinator) = (&state.participant, &state.coordinator);
    let aborted = participant.aborted.ranges().map(|(first, last)| {
        let last = last.entry;
        TxnStateChange::AbortedEntries { first, last }
    });
    let committed = (coordinator.committed.iter())
        .map(|(first, last)| TxnStateChange::CommittedNumbers { first, last });
    let mut bytes = vec![1];
    (participant.changes().chain(aborted))
        .chain(committed.chain(coordinator.changes()))
        .for_each(|change| change.encode(&mut bytes));
    bytes.push(0);
    bytes
}

fn rebuilt(state: &TopicTxnState) -> TopicTxnState {
    let [old, new] = [encoded_with_ranges(state), encoded(state)]
        .map(|it| TopicTxnState::decode(&mut BinaryFieldReader::new(&it)));
    assert_eq!(old, new);
    *new.unwrap().unwrap()
}

fn apply(state: &mut TopicTxnState, change: TxnStateChange) {
    let mut bytes = Vec::new();
    change.encode(&mut bytes);
    assert_eq!(TxnStateChange::decode(&bytes).as_ref(), Ok(&change));
    assert!(TxnStateChange::decode(&bytes[..bytes.len() - 1]).is_err());
    state.apply(&change);
}

#[test]
fn only_ids_that_fit_are_ids() {
    assert_eq!(id(7).to_string(), "(3,7)");
    for (coordinator, number) in [(0, 0), (3, 0), (256, 1), (0, 1 << 56), (u64::MAX, u64::MAX)] {
        assert_eq!(TxnId::new(coordinator, number), None);
    }
}

#[test]
fn the_oldest_outcomes_are_forgotten_and_never_taken_for_an_abort() {
    let mut state = TopicTxnState::default();
    for number in 1..=2 * OUTCOMES_MAX as u64 + 4 {
        let (txn, decision) = (
            id(number),
            [TxnDecision::Aborted, TxnDecision::Committed][number as usize % 2],
        );
        apply(
            &mut state,
            TxnStateChange::Opened {
                txn,
                role: String::new(),
                opened_ms: 0,
                deadline_ms: 0,
            },
        );
        apply(&mut state, TxnStateChange::Decided { txn, decision });
        apply(&mut state, TxnStateChange::Done { txn });
    }
    let decisions = [1, 3, 4, 5, 1 << 40].map(|number| state.coordinator.decision(id(number)));
    assert_eq!(
        decisions,
        [
            None,
            None,
            Some(TxnDecision::Cancelled),
            Some(TxnDecision::Committed),
            None
        ]
    );
    assert_eq!(rebuilt(&state), state);
    assert!(state.coordinator.outcome_bytes() < 4 * OUTCOMES_MAX);
    assert!(encoded(&state).len() < 3 * OUTCOMES_MAX);
}

#[test]
fn commits_in_any_order_are_kept_as_a_list_of_ranges_keeps_them() {
    let (mut committed, mut list) = (
        committed::CommittedTxnRanges::default(),
        Vec::<(u64, u64)>::new(),
    );
    for number in (1..1500).map(|step| step * 733 % 2003 + (1 << 40)) {
        assert!(!committed.contains(number));
        committed.add(number);
        let touched = list.extract_if(.., |it| it.0 == number + 1 || it.1 == number - 1);
        let joined = touched.fold((number, number), |a, b| (a.0.min(b.0), a.1.max(b.1)));
        list.push(joined);
        if number % 16 == 0 {
            assert_eq!(committed.pop_oldest(), Some(list.remove(0).1));
        }
    }
    assert!(
        list.iter()
            .all(|it| committed.contains(it.0) && committed.contains(it.1))
    );
    assert_eq!(
        (committed.len(), Vec::from_iter(committed.iter())),
        (list.len(), list)
    );
}

proptest! {
    /// Runs random steps of four transactions on one topic, and compares each entry's state with a
    /// model.
    #[test]
    fn entries_are_open_or_aborted_as_a_model_says(steps in prop::collection::vec((0..8u8, 0..4usize, 1..64i64), 0..120)) {
        let (mut state, mut txns, mut next) = (TopicTxnState::default(), [1, 2, 3, 4].map(id), Position::new(1, 0));
        let mut senders = BTreeMap::<Position, Result<TxnId, ()>>::new();
        for (step, slot, bits) in steps {
            let txn = txns[slot];
            apply(&mut state, TxnStateChange::Joined { txn, role: "r".into(), deadline_ms: 9 });
            match step {
                0..=2 => {
                    apply(&mut state, TxnStateChange::Sent { txn, first: next, last: next.entry });
                    match step {
                        0 => apply(&mut state, TxnStateChange::Unsent { txn }),
                        _ => _ = senders.insert(next, Ok(txn)),
                    }
                    next.entry += 1;
                }
                3 => next = Position::new(next.ledger + 1, 0),
                4 => {
                    let reservation = PendingTxnAck { ack_set: vec![bits], batch_size: 6, redeliveries: 1 };
                    apply(&mut state, TxnStateChange::Reserved { txn, cursor: 0, at: Position::new(0, bits % 3), reservation });
                    apply(&mut state, TxnStateChange::ReservedThrough { txn, cursor: slot as u32, at: next, ack_set: vec![] });
                }
                _ => {
                    let decision = [TxnDecision::Committed, TxnDecision::Aborted, TxnDecision::Cancelled][usize::from(step - 5)];
                    apply(&mut state, TxnStateChange::Ended { txn, decision });
                    senders.retain(|_, sender| *sender != Ok(txn) || decision != TxnDecision::Committed);
                    senders.values_mut().filter(|sender| **sender == Ok(txn)).for_each(|sender| *sender = Err(()));
                    txns[slot] = id(txn.number() + 4);
                }
            }
        }
        let part = &state.participant;
        for at in (1..=next.ledger).flat_map(|ledger| (0..120).map(move |entry| Position::new(ledger, entry))) {
            let found = part.sender_of(at).map(Ok).or(part.aborted(at).map(|_| Err(())));
            prop_assert_eq!(found.as_ref(), senders.get(&at));
        }
        prop_assert_eq!(part.first_open(), senders.iter().find_map(|(at, sender)| Some((*at, sender.ok()?))));
        prop_assert_eq!(&rebuilt(&state), &state);
        txns.into_iter().for_each(|txn| apply(&mut state, TxnStateChange::Ended { txn, decision: TxnDecision::Aborted }));
        prop_assert_eq!((state.participant.reserved_weight(), state.participant.through().len()), (0, 0));
    }
}
