//! A subscription's per-message state is charged to the memory account, pauses the subscription
//! when memory is full, and is processed incrementally.

mod cold;
mod counts;

use std::collections::BTreeMap;

use vela_engine::PerCoreBrokerEngine as _;
use vela_engine::admin::diagnosis::{DiagnosisFilter, WaitReason};
use vela_engine::admin::{AdminResponse, SubscriptionRequest, TopicRequest};
use vela_limiter::{Charge, Kind, Owner};
use vela_proto::command_subscribe::SubType;
use vela_proto::{MessageIdData, MessageMetadata, ServerError};
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};

use super::diagnosis::causes_of;

/// A topic with `count` numbered entries, by default of 7 keys, and their ids.
fn backlog(
    count: u64,
    metadata: impl Fn(u64) -> MessageMetadata,
) -> (World, String, ScriptedClient, Vec<MessageIdData>) {
    let mut config = SimulatedBrokerConfig::sized(1, 1);
    config.settings.keep_alive_interval_seconds = 0;
    let (mut world, topic, mut client) = World::new(config).with_producer(0);
    for n in 0..count {
        let mut metadata = metadata(n);
        metadata.sequence_id = n;
        metadata.partition_key.get_or_insert((n % 7).to_string());
        client.send_metadata(&mut world, metadata, b"x");
    }
    let (_, ledger, _) = client.receipt(&mut world);
    client.discard(&mut world);
    (
        world,
        topic,
        client,
        (0..count).map(|n| say::id(ledger, n)).collect(),
    )
}

fn plain(_: u64) -> MessageMetadata {
    MessageMetadata::default()
}

/// Uses up all of the broker's memory.
fn exhaust(world: &mut World) {
    world.account().set_limit(128 << 20);
    world.account().set_other(128 << 20);
}

/// Simulates other subscriptions of the tenant using a quarter of the memory headroom.
fn crowd(world: &mut World) -> Charge {
    let account = world.account();
    account.set_limit(128 << 20);
    account.set_other(96 << 20);
    let charge = account.charge(Kind::Deliveries, Owner::tenant("public"), 8 << 20);
    world.elapse(100);
    charge
}

fn is_paused(world: &mut World) -> bool {
    let causes = causes_of(world, DiagnosisFilter::default());
    causes
        .iter()
        .any(|it| matches!(it, WaitReason::SubscriptionMemory(_)))
}

fn entries(messages: &[DeliveredTestMessage]) -> Vec<u64> {
    messages.iter().map(|got| got.entry).collect()
}

fn try_ack(world: &mut World, client: &mut ScriptedClient, ids: &[MessageIdData]) -> Option<i32> {
    client.say(world, &say::ack(7, ids.to_vec(), false, Some(99)));
    client.ack_response(world).error
}

const REFUSED: Option<i32> = Some(ServerError::ServiceNotReady as i32);

#[test]
fn a_large_cursor_gets_only_its_holes_until_they_are_closed() {
    let (mut world, topic, mut client, ids) = backlog(4010, plain);
    client.join(&mut world, &topic, SubType::Exclusive, 7, "a");
    let odd = ids[1..4000].iter().step_by(2).cloned().collect();
    client.ack(&mut world, 7, odd, false);
    world.restart_or_crash(false);
    let mut client = ScriptedClient::connect(&mut world, 0);
    let held = world.account().held(Kind::Acknowledgments);
    assert!((4000..8000).contains(&held), "{held}");
    client.join(&mut world, &topic, SubType::Exclusive, 7, "a");
    client.subscribe(&mut world, &topic, "small", false, 8);

    exhaust(&mut world);
    client.flow(&mut world, 8, 5000);
    assert_eq!(client.messages(&mut world).len(), 4010);
    let mut holes = client.receive(&mut world, 7, 100);
    // Neither range was delivered, but only acknowledging the first would open a new acknowledgment
    // hole.
    assert_eq!(try_ack(&mut world, &mut client, &ids[4005..4007]), REFUSED);
    assert_eq!(try_ack(&mut world, &mut client, &ids[3998..3999]), None);
    client.flow(&mut world, 7, 5000);
    holes.extend(client.messages(&mut world));
    assert_eq!(entries(&holes), Vec::from_iter((0..3998).step_by(2)));
    assert!(is_paused(&mut world));

    client.ack_all(&mut world, 7, &holes);
    assert_eq!(
        entries(&client.messages(&mut world)),
        Vec::from_iter(4000..4010)
    );
    assert!(!is_paused(&mut world) && world.account().held(Kind::Acknowledgments) < 1024);
}

#[test]
fn many_pending_acks_pause_new_entries_but_not_redeliveries() {
    for kind in [SubType::Shared, SubType::KeyShared] {
        let (mut world, topic, mut client, ids) = backlog(500, plain);
        client.join(&mut world, &topic, kind, 7, "a");
        exhaust(&mut world);
        assert_eq!(client.receive(&mut world, 7, 400).len(), 400);
        assert!(world.account().held(Kind::Deliveries) > 400 * 16);
        client.say(&mut world, &say::redeliver(7, ids[3..5].to_vec(), None));
        assert_eq!(entries(&client.receive(&mut world, 7, 1000)), [3, 4]);
        assert_eq!(try_ack(&mut world, &mut client, &ids[9..10]), None);
        world.pass(1000, 100);
        assert!(is_paused(&mut world));

        world.account().set_other(0);
        world.elapse(1000);
        assert_eq!(client.messages(&mut world).len(), 100);
        client.close_consumer(&mut world, 7);
        assert_eq!(world.account().held(Kind::Deliveries), 0);
    }
}

#[test]
fn deliveries_that_crowd_the_headroom_go_on_a_few_at_a_time() {
    for kind in [SubType::Shared, SubType::KeyShared] {
        let (mut world, topic, mut client, _) = backlog(500, plain);
        client.join(&mut world, &topic, kind, 7, "a");
        let _of_others = crowd(&mut world);
        client.flow(&mut world, 7, 1000);
        let mut received = Vec::new();
        while received.len() < 500 {
            let messages = client.messages(&mut world);
            assert!((1..24).contains(&messages.len()), "{}", messages.len());
            received.extend(entries(&messages));
            client.ack_all(&mut world, 7, &messages);
        }
        assert_eq!(received, Vec::from_iter(0..500));
    }
}

#[test]
fn a_chunked_message_is_completed_while_deliveries_crowd_the_headroom() {
    for kind in [SubType::Shared, SubType::KeyShared] {
        let (mut world, topic, mut client, _) = backlog(60, |n| MessageMetadata {
            partition_key: Some("key".into()),
            uuid: Some("large".into()),
            chunk_id: Some(n as i32),
            num_chunks_from_msg: Some(60),
            total_chunk_msg_size: Some(60),
            ..plain(n)
        });
        client.join(&mut world, &topic, kind, 7, "a");
        let _of_others = crowd(&mut world);
        assert_eq!(client.receive(&mut world, 7, 100).len(), 60);
    }
}

#[test]
fn the_memory_of_a_first_use_is_promised_until_it_is_taken() {
    let promised = |world: &World| world.account().committed() - world.account().used();
    let (mut world, topic, mut client) =
        World::new(SimulatedBrokerConfig::sized(1, 1)).with_producer(0);
    assert_eq!(promised(&world), 768);
    client.join(&mut world, &topic, SubType::Shared, 7, "a");
    assert_eq!(promised(&world), 768 + 2048);
    client.publish(&mut world, 1, 0, "first");
    assert_eq!(promised(&world), 2048);
    assert_eq!(client.receive(&mut world, 7, 1).len(), 1);
    assert!((1..1024).contains(&promised(&world)));
    client.close_consumer(&mut world, 7);
    assert_eq!(promised(&world), 0);
}

#[test]
fn tables_of_keys_shrink_when_memory_is_short() {
    let (mut world, topic, mut client, ids) = backlog(2000, |n| MessageMetadata {
        partition_key: Some(n.to_string()),
        ..plain(n)
    });
    client.join(&mut world, &topic, SubType::KeyShared, 7, "a");
    assert_eq!(client.receive(&mut world, 7, 2000).len(), 2000);
    exhaust(&mut world);
    assert_eq!(try_ack(&mut world, &mut client, &ids), None);
    assert!(world.account().held(Kind::Deliveries) < 1024);
}

#[test]
fn long_ack_sets_are_refused_without_memory_but_their_batches_can_be_completed() {
    let (mut world, topic, mut client, whole) = backlog(30, |n| MessageMetadata {
        num_messages_in_batch: Some(65_536),
        ..plain(n)
    });
    let mut parts = whole.clone();
    parts.iter_mut().for_each(|id| id.ack_set = vec![1; 1024]);
    client.join(&mut world, &topic, SubType::Exclusive, 7, "a");
    assert_eq!(client.receive(&mut world, 7, 30 << 16).len(), 30);
    assert_eq!(try_ack(&mut world, &mut client, &parts[..10]), None);
    let held = world.account().held(Kind::Acknowledgments);
    assert!(held > 10 * 8192, "{held}");

    exhaust(&mut world);
    assert_eq!(try_ack(&mut world, &mut client, &parts[10..]), REFUSED);
    assert_eq!(world.account().held(Kind::Acknowledgments), held);
    assert_eq!(try_ack(&mut world, &mut client, &whole[3..10]), None);
    assert_eq!(try_ack(&mut world, &mut client, &parts[10..12]), None);
}

#[test]
fn delivery_times_give_way_to_full_memory_and_all_messages_come() {
    let due_ms = World::default().now.wall_ms + 60_000;
    let (mut world, topic, mut client, _) = backlog(3000, |n| MessageMetadata {
        deliver_at_time: Some((due_ms + n) as i64),
        ..plain(n)
    });
    client.join(&mut world, &topic, SubType::Shared, 7, "a");
    client.flow(&mut world, 7, 5000);
    assert!(client.messages(&mut world).is_empty());
    let held = world.account().held(Kind::Deliveries);
    world.account().set_limit(held / 2);
    let metadata = MessageMetadata {
        deliver_at_time: Some(due_ms as i64),
        ..plain(0)
    };
    client.send_metadata(&mut world, metadata, b"x");
    client.receipt(&mut world);
    assert!(world.account().held(Kind::Deliveries) < held * 2 / 3);

    world.elapse(70_000);
    let mut left = 3001;
    while left > 0 {
        let due = client.messages(&mut world);
        assert!(!due.is_empty(), "{left} are left");
        client.ack_all(&mut world, 7, &due);
        left -= due.len();
    }
}

#[test]
fn a_consumer_gives_its_messages_back_in_steps_and_in_order() {
    for (kind, closes) in [
        (SubType::Shared, true),
        (SubType::KeyShared, true),
        (SubType::KeyShared, false),
    ] {
        let (mut world, topic, mut client, ids) = backlog(5010, plain);
        client.join(&mut world, &topic, kind, 7, "a");
        client.flow(&mut world, 7, 5000);
        assert_eq!(client.messages(&mut world).len(), 5000);
        client.join(&mut world, &topic, kind, 8, "b");
        let command = match closes {
            true => say::close_consumer(7, 50),
            false => say::redeliver(7, Vec::new(), None),
        };
        client.say(&mut world, &command);
        client.say(
            &mut world,
            &say::ack(8, ids[4999..5000].to_vec(), false, None),
        );
        world.run_except(|step| matches!(step, SimulationStep::Turn(_)));
        assert!(unacked_now(&mut world, &topic) > 2000);
        if closes {
            client.success(&mut world, 50);
            client.join(&mut world, &topic, kind, 7, "c");
        }
        client.flow(&mut world, 7, 6000);
        client.flow(&mut world, 8, 6000);
        let (again, mut last) = (client.messages(&mut world), BTreeMap::new());
        for got in &again {
            assert!(last.insert((got.consumer, got.entry % 7), got.entry) < Some(got.entry));
            assert_eq!(got.redelivery_count, 0);
        }
        let mut again = entries(&again);
        again.sort_unstable();
        assert_eq!(again, Vec::from_iter((0..4999).chain(5000..5010)));
    }
}

/// Returns the number of unacknowledged messages as of now, before any further event loop
/// iteration.
fn unacked_now(world: &mut World, topic: &str) -> u64 {
    let answer = world.request_topic(topic, TopicRequest::Stats { oldest: false });
    world.run_until_idle();
    match answer.try_recv().unwrap() {
        AdminResponse::Stats(stats) => stats.subscriptions["s"].unacked,
        other => panic!("{other:?}"),
    }
}

#[test]
fn skipping_counts_only_the_holes() {
    let (mut world, topic, mut client, ids) = backlog(900, plain);
    client.subscribe(&mut world, &topic, "s", false, 7);
    let acked = ids.iter().filter(|id| id.entry_id % 3 != 1).cloned();
    client.ack(&mut world, 7, acked.collect(), false);
    let (name, request) = ("s".into(), SubscriptionRequest::Skip(100));
    world.expect_done(&topic, TopicRequest::Subscription { name, request });
    let left = &world.stats(&topic).subscriptions["s"];
    assert_eq!((left.backlog, left.ack_ranges), (200, 200));
}

#[test]
fn a_delivered_batch_is_acknowledged_without_its_cache_and_without_memory() {
    let (mut world, topic, mut client, whole) = backlog(30, |n| MessageMetadata {
        num_messages_in_batch: Some(65_536),
        ..plain(n)
    });
    let mut parts = whole.clone();
    parts.iter_mut().for_each(|id| id.ack_set = vec![1; 1024]);
    client.join(&mut world, &topic, SubType::Exclusive, 7, "a");
    assert_eq!(client.receive(&mut world, 7, 30 << 16).len(), 30);
    world.engine_mut(0).shrink_cache(1 << 30);
    assert_eq!(try_ack(&mut world, &mut client, &parts[..10]), None);
    exhaust(&mut world);
    assert_eq!(try_ack(&mut world, &mut client, &whole[20..21]), None);
}

#[test]
fn thousands_of_waiting_keys_follow_joins_and_leaves_in_order() {
    let (mut world, topic, mut client, _) = backlog(4000, |n| MessageMetadata {
        partition_key: Some((n % 3000).to_string()),
        ..plain(n)
    });
    client.join(&mut world, &topic, SubType::KeyShared, 7, "a");
    client.flow(&mut world, 7, 4000);
    assert_eq!(client.messages(&mut world).len(), 4000);
    client.say(&mut world, &say::redeliver(7, Vec::new(), None));
    client.join(&mut world, &topic, SubType::KeyShared, 8, "b");
    client.flow(&mut world, 8, 4000);
    let mut again = entries(&client.messages(&mut world));
    assert!((1000..3000).contains(&again.len()), "{}", again.len());
    client.close_consumer(&mut world, 7);
    again.extend(entries(&client.messages(&mut world)));
    let mut last = BTreeMap::new();
    assert!(again.iter().all(|n| last.insert(n % 3000, n) < Some(n)));
    assert_eq!(again.len(), 4000);
}

#[test]
fn a_long_ack_is_taken_in_parts_without_memory_and_answered_once() {
    let (mut world, topic, mut client, ids) = backlog(100, plain);
    client.join(&mut world, &topic, SubType::Shared, 7, "a");
    assert_eq!(client.receive(&mut world, 7, 100).len(), 100);
    exhaust(&mut world);
    let mut long = Vec::from_iter(ids.iter().flat_map(|id| vec![id.clone(); 150]));
    long[0].entry_id = 1000;
    client.say(&mut world, &say::ack(7, long.clone(), false, Some(98)));
    world.run_except(|step| matches!(step, SimulationStep::Turn(_)));
    assert!((50..100).contains(&unacked_now(&mut world, &topic)));
    assert!(client.ack_response(&mut world).error.is_some());
    assert_eq!(world.stats(&topic).subscriptions["s"].backlog, 0);
    assert_eq!(try_ack(&mut world, &mut client, &long[1..]), None);
}

#[test]
fn chunked_messages_are_redelivered_while_memory_is_full() {
    let (mut world, topic, mut client, _) = backlog(8000, |n| {
        crate::jobs::chunk(&(n / 2).to_string(), (n % 2) as i32, 2)
    });
    client.join(&mut world, &topic, SubType::Shared, 7, "a");
    assert_eq!(client.receive(&mut world, 7, 8000).len(), 8000);
    exhaust(&mut world);
    client.say(&mut world, &say::redeliver(7, Vec::new(), None));
    assert_eq!(client.receive(&mut world, 7, 8000).len(), 8000);
}
