//! Injects faults between a topic and its log. Each fault must trigger an assertion, never a
//! response that reports the entry as stored.

#![allow(clippy::unwrap_used)]

use crate::base::keys::TopicKey;
use crate::commit::CommitLog;
use crate::name::TopicName;
use crate::topic::Topic;
use vela_log::{AckedId, Position, ShardLog, ShardLogConfig, TopicState};

const NAME: &str = "persistent://public/default/t";

fn shard() -> CommitLog {
    CommitLog::new(
        0,
        ShardLog::new(0, 1, 1, ShardLogConfig::default()),
        1,
        1 << 20,
    )
}

fn topic() -> Topic {
    Topic::new(
        TopicName::parse(NAME).unwrap(),
        TopicState::new(0, NAME, 0),
        TopicKey::default(),
    )
}

#[test]
#[should_panic(expected = "stands in block 1, the one before it in Some(5)")]
fn the_index_refuses_an_entry() {
    let (mut topic, mut shard) = (topic(), shard());
    let ledgers = &mut topic.state.change(&mut shard.checkpoint).ledgers;
    ledgers.open(1, 0).unwrap();
    ledgers.push(Position::new(1, 0), 1, 5, 64).unwrap();
    let _ = topic.append(&mut shard, b"entry", None);
}

#[test]
#[should_panic(expected = "has no ledger to write to")]
fn an_entry_finds_no_ledger() {
    let _ = topic().append(&mut shard(), b"entry", None);
}

#[test]
#[should_panic(expected = "shard 0 refuses a record")]
fn the_log_refuses_an_ack() {
    let words = vec![i64::MAX; 1 << 20];
    let id = AckedId {
        position: Position::new(1, 0),
        ack_set: words.as_slice().into(),
        batch_size: None,
    };
    shard().append_acks(0, 0, &[id]);
}
