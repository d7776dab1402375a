//! Redelivery counts last as long as their entries are unacknowledged.

use vela_engine::admin::{SubscriptionRequest, TopicRequest};
use vela_limiter::Kind;
use vela_log::wal::DiskSpaceState;
use vela_proto::MessageIdData;
use vela_proto::command_subscribe::SubType;
use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say};
use vela_test_support::memory::TornWrite;

use super::{backlog, exhaust, plain};
use crate::catalogs::set_space;
use crate::merging::wait;
use crate::retention::MINUTE;

/// Returns the redelivery counts of the received messages, in entry order.
fn counts(world: &mut World, client: &mut ScriptedClient) -> Vec<u32> {
    let mut messages = client.messages(world);
    messages.sort_by_key(|it| it.entry);
    messages.iter().map(|it| it.redelivery_count).collect()
}

fn reject(world: &mut World, client: &mut ScriptedClient, ids: &[MessageIdData]) -> Vec<u32> {
    client.say(world, &say::redeliver(7, ids.to_vec(), None));
    counts(world, client)
}

/// Connects a new consumer, and returns it with the redelivery counts of all messages that it
/// receives.
fn attach(world: &mut World, topic: &str, kind: SubType) -> (ScriptedClient, Vec<u32>) {
    let mut client = ScriptedClient::connect(world, 0);
    client.join(world, topic, kind, 7, "a");
    client.flow(world, 7, 1 << 20);
    let found = counts(world, &mut client);
    (client, found)
}

#[test]
fn counts_survive_the_last_consumer_an_unload_a_restart_and_a_crash() {
    let events: [fn(&mut World, &str); 4] = [
        |_, _| {},
        |world, topic| world.expect_done(topic, TopicRequest::Unload),
        |world, _| world.restart(),
        |world, _| world.crash(|_, _| TornWrite::Nothing),
    ];
    for kind in [SubType::Shared, SubType::KeyShared] {
        let (mut world, topic, _, ids) = backlog(3, plain);
        for (round, event) in (0..).zip(events) {
            let (mut client, found) = attach(&mut world, &topic, kind);
            assert_eq!(found, [0, round, 0]);
            assert_eq!(reject(&mut world, &mut client, &ids[1..2]), [round + 1]);
            client.close_consumer(&mut world, 7);
            world.pass(1000, 100);
            event(&mut world, &topic);
        }
        assert_eq!(attach(&mut world, &topic, kind).1, [0, 4, 0]);
    }
}

#[test]
fn many_counts_are_charged_leave_memory_with_their_topic_and_end_with_their_entries() {
    let (mut world, topic, producer, ids) = backlog(5000, plain);
    let held = |world: &World| {
        world.account().held(Kind::Acknowledgments) + world.account().held(Kind::PackedTopics)
    };
    let (mut client, _) = attach(&mut world, &topic, SubType::Shared);
    assert_eq!(held(&world), 0);
    assert_eq!(reject(&mut world, &mut client, &ids), vec![1; 5000]);
    assert_eq!(reject(&mut world, &mut client, &ids), vec![2; 5000]);
    assert!((50_000..100_000).contains(&held(&world)));

    world.cut(client.peer);
    world.cut(producer.peer);
    world.account().set_limit(128 << 20);
    world.account().set_other(60 << 20);
    wait(&mut world, 3 * MINUTE);
    assert_eq!(held(&world), 0);
    world.crash(|_, _| TornWrite::Nothing);
    assert_eq!(attach(&mut world, &topic, SubType::Shared).1, vec![2; 5000]);

    let (name, request) = ("s".into(), SubscriptionRequest::Skip(4999));
    world.expect_done(&topic, TopicRequest::Subscription { name, request });
    assert!(held(&world) < 1024);
}

#[test]
fn without_memory_some_entries_are_counted_and_the_others_after_them() {
    let (mut world, topic, _, ids) = backlog(1100, plain);
    let (mut client, _) = attach(&mut world, &topic, SubType::Shared);
    exhaust(&mut world);
    for round in 1..3 {
        let expected = [vec![round; 1024], vec![0; 76]].concat();
        assert_eq!(reject(&mut world, &mut client, &ids), expected);
    }
    client.ack(&mut world, 7, ids[..1024].to_vec(), false);
    assert_eq!(reject(&mut world, &mut client, &ids), [1; 76]);
}

#[test]
fn no_count_rises_while_the_disk_is_short_of_room() {
    let (mut world, topic, _, ids) = backlog(1, plain);
    let (mut client, _) = attach(&mut world, &topic, SubType::Shared);
    for (space, count) in [
        (DiskSpaceState::Ok, 1),
        (DiskSpaceState::Scarce, 1),
        (DiskSpaceState::Ok, 2),
    ] {
        set_space(&mut world, space);
        assert_eq!(reject(&mut world, &mut client, &ids), [count]);
    }
}

#[test]
fn a_request_to_redeliver_everything_counts_no_prefetched_message() {
    for kind in [SubType::Shared, SubType::KeyShared] {
        let (mut world, topic, _, ids) = backlog(3, plain);
        let (mut client, _) = attach(&mut world, &topic, kind);
        assert_eq!(reject(&mut world, &mut client, &ids[..1]), [1]);
        assert_eq!(reject(&mut world, &mut client, &[]), [1, 0, 0]);
        client.close_consumer(&mut world, 7);
        assert_eq!(attach(&mut world, &topic, kind).1, [1, 0, 0]);
    }
}
