//! Checkpoints of a shard. The input is a checkpoint without its checksum, which is added here.

use vela_log::{Position, ShardState, TopicState, checkpoint};

/// Decodes the checkpoint, and uses the state if it is accepted.
pub fn run(data: &[u8]) {
    let bytes = [data, &crc32c::crc32c(data).to_le_bytes()].concat();
    if let Ok((seq, state)) = checkpoint::decode(&bytes) {
        check_state(seq, &state);
    }
}

/// A state that recovery accepts must answer the engine's queries, and survive the next checkpoint.
pub(super) fn check_state(seq: u64, state: &ShardState) {
    state.topics.values().for_each(query);
    let (decoded_seq, decoded) = checkpoint::decode(&encode(seq, state)).unwrap();
    assert_eq!((decoded_seq, &decoded), (seq, state));
}

pub(super) fn encode(seq: u64, state: &ShardState) -> Vec<u8> {
    checkpoint::encode(seq, state.next_topic, &state.tables, state.topics.values())
}

fn query(topic: &TopicState) {
    let ledgers = &topic.ledgers;
    assert_eq!(ledgers.entries_after(Position::EARLIEST), ledgers.entries());
    for ledger in ledgers.ledgers().filter(|ledger| ledger.entries > 0) {
        assert!(!ledgers.contains(ledger.first().before()));
        for at in [ledger.first(), ledger.last()] {
            // An entry is either in the log or in a table.
            let found = ledgers.locate(at);
            assert_eq!(found.is_none(), ledgers.sorted_ledger(at).is_some());
            assert!(found.is_none_or(|found| (found.first..found.end).contains(&at.entry)));
        }
    }
    let mut plan = Vec::new();
    ledgers.plan_sort(topic.id, u64::MAX, usize::MAX, &mut plan);
    assert_eq!(plan.len(), ledgers.extents());
    assert_eq!(ledgers.sorted_bytes() > 0, ledgers.last_sorted().is_some());
    for cursor in topic.cursors.values() {
        let backlog = cursor.acks.backlog(ledgers, ledgers.end());
        let next = cursor.acks.next_unacked(ledgers, Position::EARLIEST);
        assert_eq!(backlog > 0, next.is_some());
        // The next entry must not be acknowledged before it is published.
        assert!(cursor.acks.mark_delete() <= ledgers.end());
    }
    if let Some(through) = ledgers.last_trimmable_ledger(topic.slowest_mark_delete()) {
        topic.clone().trim(through);
    }
    topic.clone().trim_entries(topic.slowest_mark_delete());
}
