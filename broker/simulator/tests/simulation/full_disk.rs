//! A disk that is full or has failed: the errors of producers, the metrics, and what frees space.

use vela_engine::admin::{AdminResponse, CompactionStatus, TopicRequest};
use vela_engine::{PerCoreBrokerEngine as _, ShardHealth};
use vela_log::wal::{DiskSpaceState, Wal, WalError};
use vela_proto::base_command::Type;
use vela_proto::{MessageMetadata, ServerError};
use vela_test_support::memory::TornWrite;

use super::merging::wait;
use super::retention::{MINUTE, read_all, reader, retain};
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::{SimulatedBrokerConfig, World};

const TOPIC: &str = "persistent://public/default/t";

/// One shard, and a producer with id 1.
fn start() -> (World, ScriptedClient) {
    let mut config = SimulatedBrokerConfig::sized(1, 1);
    config.settings.keep_alive_interval_seconds = 0;
    config.settings.policy_grace_ms = 0;
    config.settings.retention_check_interval_ms = MINUTE;
    config.settings.managed_ledger_max_entries_per_ledger = 50_000;
    let mut world = World::new(config);
    let client = ScriptedClient::producing(&mut world, 0, TOPIC);
    (world, client)
}

/// Publishes messages of 64 KiB with two keys.
fn publish(world: &mut World, client: &mut ScriptedClient, count: u64) {
    for sequence_id in 0..count {
        let metadata = MessageMetadata {
            sequence_id,
            publish_time: world.now.wall_ms,
            partition_key: Some(format!("k{}", sequence_id % 2)),
            ..Default::default()
        };
        client.send_metadata(world, metadata, &[7; 64 << 10]);
        client.receipt(world);
    }
}

fn set_space(world: &mut World, space: DiskSpaceState) {
    let now = world.now;
    world.engine_mut(0).space_changed(0, space, now);
}

fn state(world: &World) -> ShardHealth {
    world.engine(0).stats().shards[0].state
}

fn reconnect(world: &mut World, client: &mut ScriptedClient, topic: &str, id: u64) {
    let mut command = say::producer(topic, id, client.request(), None);
    command.producer.as_mut().unwrap().epoch = Some(1);
    client.say(world, &command);
}

/// The C++ client restarts its send timer whenever it has reconnected, and all clients send their whole queue again.
#[test]
fn a_producer_cannot_reconnect_until_there_is_room() {
    let (mut world, mut client) = start();
    set_space(&mut world, DiskSpaceState::Low);
    assert_eq!(state(&world), ShardHealth::ShortOfRoom);
    reconnect(&mut world, &mut client, TOPIC, 2);
    let error = client
        .expect(&mut world, Type::Error)
        .command
        .error
        .unwrap();
    assert_eq!(error.error, ServerError::ServiceNotReady as i32);
    assert!(error.message.contains("full"), "{}", error.message);
    assert_eq!(world.engine(0).stats().counters.producers_refused, 1);
    // An application can still start, and topics that store nothing are not affected.
    client.producer(&mut world, TOPIC, 3);
    reconnect(
        &mut world,
        &mut client,
        "non-persistent://public/default/t",
        4,
    );
    client.expect(&mut world, Type::ProducerSuccess);
    set_space(&mut world, DiskSpaceState::Ok);
    reconnect(&mut world, &mut client, TOPIC, 2);
    client.expect(&mut world, Type::ProducerSuccess);
    client.publish(&mut world, 2, 0, "a");
}

/// The Java client does not close its producer after an error: it repeats PRODUCER on the same connection.
#[test]
fn a_refused_producer_starts_afresh_on_the_same_connection() {
    let (mut world, mut client) = start();
    for still_full in [false, true] {
        set_space(&mut world, DiskSpaceState::Low);
        client.send(&mut world, 1, 0, "refused");
        client.expect(&mut world, Type::SendError);
        if still_full {
            reconnect(&mut world, &mut client, TOPIC, 1);
            client.expect(&mut world, Type::Error);
        }
        set_space(&mut world, DiskSpaceState::Ok);
        reconnect(&mut world, &mut client, TOPIC, 1);
        client.expect(&mut world, Type::ProducerSuccess);
        client.publish(&mut world, 1, 0, "stored");
        assert_eq!(world.totals().producers, 1);
    }
}

#[test]
fn each_failure_of_a_log_is_shown_and_counted() {
    for (error, shown) in [
        (WalError::Full(String::new()), ShardHealth::DiskFull),
        (WalError::Exhausted(String::new()), ShardHealth::Exhausted),
        (WalError::Unavailable(String::new()), ShardHealth::Failed),
    ] {
        let (mut world, mut client) = start();
        assert_eq!(state(&world), ShardHealth::Writable);
        let heals = error.is_transient();
        world.fail_disk(0, error);
        client.send(&mut world, 1, 0, "a");
        world.run_until_idle();
        assert_eq!(state(&world), shown);
        assert_eq!(world.engine(0).stats().counters.log_write_errors, 1);
        if heals {
            world.free_disk(0);
            client.receipt(&mut world);
            assert_eq!(state(&world), ShardHealth::Writable);
        } else {
            client.say(&mut world, &say::producer(TOPIC, 2, 77, None));
            world.run_until_idle();
            assert_eq!(world.engine(0).stats().counters.producers_refused, 1);
        }
    }
}

#[test]
fn a_damaged_block_is_counted_once() {
    let (mut world, mut client) = start();
    retain(&mut world, TOPIC, (-1, -1));
    publish(&mut world, &mut client, 1);
    let seq = world.wal(0).committed();
    world.crash(|_, _| TornWrite::All);
    world.wal(0).damage(seq);
    // The audit would mistake a reader that stops at a damaged block for a stalled one.
    world.config.audits = false;
    for _ in 0..2 {
        let mut reader = reader(&mut world, TOPIC);
        reader.flow(&mut world, 1, 10);
        wait(&mut world, MINUTE);
        assert!(reader.messages(&mut world).is_empty());
        assert_eq!(world.engine(0).stats().counters.damaged_blocks, 1);
    }
}

/// Publishes `count` messages of 64 KiB to one ledger, fills the disk and lowers the retention.
/// Returns the number of remaining entries.
fn left_of(count: u64, retention: (i64, i64), subscribed: bool) -> u64 {
    let (mut world, mut client) = start();
    retain(&mut world, TOPIC, (-1, -1));
    if subscribed {
        client.subscribe(&mut world, TOPIC, "s", false, 7);
    }
    publish(&mut world, &mut client, count);
    set_space(&mut world, DiskSpaceState::Low);
    retain(&mut world, TOPIC, retention);
    wait(&mut world, 2 * MINUTE);
    let left = world.internal_stats(TOPIC).entries;
    world.crash(|_, _| TornWrite::Nothing);
    assert_eq!(world.internal_stats(TOPIC).entries, left);
    left
}

#[test]
fn a_lower_retention_frees_the_open_ledger_on_a_full_disk() {
    assert_eq!(left_of(40, (0, 0), false), 0);
    assert_eq!(left_of(40, (-1, 1), false), 0);
    // Most of the ledger is within the limit.
    assert_eq!(left_of(40, (-1, 2), false), 40);
    assert_eq!(left_of(40, (-1, -1), false), 40);
    assert_eq!(left_of(40, (60, -1), false), 40);
    // A backlog stays, and so does a small topic that waits for its first subscriber.
    assert_eq!(left_of(40, (0, 0), true), 40);
    assert_eq!(left_of(2, (0, 0), false), 2);
}

#[test]
fn a_ledger_is_closed_at_the_size_that_retention_keeps() {
    let (mut world, mut client) = start();
    retain(&mut world, TOPIC, (-1, 1));
    for _ in 0..3 {
        publish(&mut world, &mut client, 17);
        wait(&mut world, 12 * MINUTE);
    }
    assert_eq!(read_all(&mut world, TOPIC).len(), 17);
}

#[test]
fn compaction_may_use_the_headroom_but_not_the_last_room() {
    let (mut world, mut client) = start();
    publish(&mut world, &mut client, 20);
    for (space, succeeds) in [(DiskSpaceState::Scarce, false), (DiskSpaceState::Low, true)] {
        set_space(&mut world, space);
        world.expect_done(TOPIC, TopicRequest::Compact);
        wait(&mut world, 2 * MINUTE);
        let Some(AdminResponse::Compaction(status)) =
            world.ask(TOPIC, TopicRequest::CompactionStatus)
        else {
            panic!("no status");
        };
        assert_eq!(
            status == CompactionStatus::Succeeded,
            succeeds,
            "{status:?}"
        );
        let left = world.internal_stats(TOPIC).entries;
        assert_eq!(left, if succeeds { 0 } else { 20 });
    }
}
