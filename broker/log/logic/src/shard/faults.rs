//! Tests that each violated invariant panics with the right message. A release build counts the
//! violation and rejects the operation instead.

use super::super::testing::CONFIG;
use super::super::{TopicState, checkpoint};
use super::*;
use crate::wal::WalError;

/// Returns a shard with one topic, whose two entries are in blocks 1 and 2. Both blocks are
/// submitted.
fn shard() -> (ShardLog, TopicState) {
    let mut shard = ShardLog::new(0, 1, 1, CONFIG);
    let mut topic = TopicState::new(0, "t", 0);
    topic.ledgers.open(1, 0).unwrap();
    for entry in 0..2 {
        let at = shard.append_entry(0, 1, entry, b"x").unwrap();
        let position = Position::new(1, entry);
        topic.ledgers.push(position, 1, at.seq, at.offset).unwrap();
        shard.seal_open_block();
        shard.next_write().unwrap();
    }
    (shard, topic)
}

#[test]
#[should_panic(expected = "block 3 is committed; 0 was before, 2 was submitted")]
fn a_block_is_acknowledged_that_was_not_written() {
    let (mut shard, _) = shard();
    shard.commit(3, 3);
}

#[test]
#[should_panic(expected = "block 1 is committed; 2 was before")]
fn what_is_acknowledged_goes_back() {
    let (mut shard, _) = shard();
    shard.commit(2, 2);
    shard.commit(1, 1);
}

#[test]
#[should_panic(expected = "block 1 is committed, and the cache does not keep it for that")]
fn a_block_is_released_twice() {
    let (mut shard, _) = shard();
    shard.cache.unpin(1);
    shard.commit(1, 1);
}

#[test]
#[should_panic(expected = "is taken off 0 bytes of blocks on their way")]
fn the_memory_of_a_block_is_given_back_twice() {
    let (mut shard, _) = shard();
    shard.uncommitted_bytes = 0;
    shard.commit(1, 1);
}

#[test]
#[should_panic(expected = "sealed 3, of which 2 on their way")]
fn a_sealed_block_is_lost() {
    let (mut shard, _) = shard();
    shard.uncommitted.pop_back();
    shard.append_entry(0, 1, 2, b"x").unwrap();
    shard.seal_open_block();
}

#[test]
#[should_panic(expected = "a checkpoint covers block 2, committed is 1")]
fn a_checkpoint_is_done_that_is_ahead_of_the_log() {
    let (mut shard, _) = shard();
    shard.commit(1, 1);
    shard.checkpoint_done(2);
}

#[test]
#[should_panic(
    expected = "a checkpoint up to block 1 knows of an entry of topic 0 in block Some(2)"
)]
fn a_checkpoint_knows_more_than_it_covers() {
    let (_, topic) = shard();
    checkpoint::encode(1, 1, &Default::default(), [&topic]);
}

#[test]
#[should_panic(expected = "entry 1:2 stands in block 1, the one before it in Some(2)")]
fn an_entry_stands_before_the_one_that_it_follows() {
    let (_, mut topic) = shard();
    let _ = topic.ledgers.push(Position::new(1, 2), 1, 1, 64);
}

#[test]
#[should_panic(expected = "block 1 was read, and was not requested")]
fn a_read_is_answered_twice() {
    let (mut shard, _) = shard();
    shard.on_block_read(1, Err(WalError::Trimmed)).unwrap();
}
