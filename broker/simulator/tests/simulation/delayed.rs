//! Delayed delivery: when delayed messages are dispatched, and how they interact with other features.

mod backlog;
mod runs;

use std::collections::BTreeMap;

use vela_engine::Settings;
use vela_engine::admin::{AdminResponse, DelayedEntrySummary, SubscriptionRequest, TopicRequest};
use vela_proto::MessageMetadata;
use vela_proto::command_subscribe::SubType;
use vela_test_support::memory::TornWrite;

use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::scenario::NAMESPACE;
use vela_simulator::{SimulatedBrokerConfig, World};

const BOTH: [SubType; 2] = [SubType::Shared, SubType::KeyShared];
/// Number of upcoming delayed entries that a look-ahead request lists.
const LISTED: usize = 3;

fn world(change: impl Fn(&mut Settings)) -> (World, String, ScriptedClient) {
    let mut config = SimulatedBrokerConfig::default();
    // These tests advance the clock without answering PINGs.
    config.settings.keep_alive_interval_seconds = 1_000_000;
    change(&mut config.settings);
    World::new(config).with_producer(1)
}

fn strict(settings: &mut Settings) {
    settings.is_delayed_delivery_deliver_at_time_strict = true;
}

/// The metadata of a message that is due in `after` milliseconds.
fn metadata(world: &World, number: u64, after: u64, key: &str) -> MessageMetadata {
    MessageMetadata {
        producer_name: "p".into(),
        sequence_id: number,
        publish_time: world.now.wall_ms,
        deliver_at_time: (after > 0).then_some((world.now.wall_ms + after) as i64),
        partition_key: Some(key.into()),
        ..Default::default()
    }
}

/// Publishes a message that is due in `after` milliseconds, and returns its delivery time.
fn send(client: &mut ScriptedClient, world: &mut World, number: u64, after: u64, key: &str) -> u64 {
    let metadata = metadata(world, number, after, key);
    client.send_metadata(world, metadata, number.to_string().as_bytes());
    client.receipt(world);
    world.now.wall_ms + after
}

fn look_ahead(world: &mut World, topic: &str, bounds_ms: &[u64]) -> DelayedEntrySummary {
    let (name, bounds_ms, next) = ("s".into(), bounds_ms.to_vec(), LISTED as u32);
    let request = SubscriptionRequest::Scheduled { bounds_ms, next };
    match world.ask(topic, TopicRequest::Subscription { name, request }) {
        Some(AdminResponse::Scheduled(found)) => found,
        other => panic!("{other:?}"),
    }
}

fn join(client: &mut ScriptedClient, world: &mut World, topic: &str, id: u64, kind: SubType) {
    client.join(world, topic, kind, id, &format!("c{id}"));
}

/// A world with the default settings in which consumer 7 has subscribed and granted permits.
fn subscribed(kind: SubType, permits: u32) -> (World, String, ScriptedClient) {
    let (mut world, topic, mut client) = world(|_| {});
    join(&mut client, &mut world, &topic, 7, kind);
    client.flow(&mut world, 7, permits);
    (world, topic, client)
}

/// Available permits of a consumer.
fn permits(client: &mut ScriptedClient, world: &mut World, consumer: u64) -> i64 {
    let stats = client.consumer_stats(world, consumer);
    stats.available_permits.unwrap() as i64
}

#[test]
fn a_delayed_message_costs_nothing_until_its_time_and_lets_others_pass() {
    for kind in BOTH {
        let (mut world, _, mut client) = subscribed(kind, 10);
        send(&mut client, &mut world, 0, 5_000, "k");
        send(&mut client, &mut world, 1, 0, "k");
        assert_eq!(client.texts(&mut world), ["1"]);
        assert_eq!(permits(&mut client, &mut world, 7), 9);
        world.advance(4_999);
        client.expect_silence(&mut world);
        world.advance(126);
        assert_eq!(client.texts(&mut world), ["0"]);
        assert_eq!(permits(&mut client, &mut world, 7), 8);
        world.advance(100_000);
        client.expect_silence(&mut world);
    }
}

#[test]
fn with_one_consumer_for_all_nothing_is_delayed() {
    for kind in [SubType::Exclusive, SubType::Failover] {
        let (mut world, topic, mut client) = world(strict);
        join(&mut client, &mut world, &topic, 7, kind);
        world.advance(1000);
        client.flow(&mut world, 7, 10);
        send(&mut client, &mut world, 0, 3_600_000, "k");
        assert_eq!(client.texts(&mut world), ["0"]);
    }
}

#[test]
fn what_is_due_within_a_tick_goes_at_once_unless_the_time_is_strict() {
    for kind in BOTH {
        let (mut world, _, mut client) = subscribed(kind, 10);
        send(&mut client, &mut world, 0, 1_000, "k");
        send(&mut client, &mut world, 1, 1_001, "k");
        assert_eq!(client.texts(&mut world), ["0"]);
        world.configure(strict);
        send(&mut client, &mut world, 2, 1, "k");
        client.expect_silence(&mut world);
        world.advance(125);
        assert_eq!(client.texts(&mut world), ["2"]);
    }
}

#[test]
fn messages_with_the_same_time_keep_their_order() {
    for kind in BOTH {
        let (mut world, _, mut client) = subscribed(kind, 1000);
        for number in 0..100 {
            send(&mut client, &mut world, number, 3000 - 30 * number, "k");
            world.advance(30);
        }
        world.advance(125);
        let all: Vec<String> = (0..100).map(|n| n.to_string()).collect();
        assert_eq!(client.texts(&mut world), all);
    }
}

#[test]
fn what_is_due_goes_in_the_order_of_the_log() {
    for kind in BOTH {
        let (mut world, _, mut client) = subscribed(kind, 1);
        for number in 0..20 {
            send(
                &mut client,
                &mut world,
                number,
                30_000 - number * 1_000,
                "k",
            );
        }
        // The consumer has no permits until all of them are due.
        send(&mut client, &mut world, 20, 0, "k");
        assert_eq!(client.texts(&mut world), ["20"]);
        world.advance(30_000);
        client.expect_silence(&mut world);
        assert_eq!(
            client.receive_texts(&mut world, 7, 5),
            ["0", "1", "2", "3", "4"]
        );
        client.flow(&mut world, 7, 100);
        let rest: Vec<String> = (5..20).map(|n| n.to_string()).collect();
        assert_eq!(client.texts(&mut world), rest);
    }
}

/// Delayed messages across a restart, a time without consumers, and acknowledgments.
#[test]
fn restarts_and_empty_rooms_lose_nothing_and_hurry_nothing() {
    for kind in BOTH {
        let (mut world, topic, mut client) = subscribed(kind, 100);
        for number in 0..20 {
            let after = if number < 10 { 2_000 } else { 8_000 };
            send(&mut client, &mut world, number, after, "k");
        }
        world.advance(2_125);
        let got = client.messages(&mut world);
        assert_eq!(got.len(), 10);
        client.ack_all(&mut world, 7, &got);
        world.crash(|_, _| TornWrite::Nothing);
        let mut client = ScriptedClient::connect(&mut world, 1);
        join(&mut client, &mut world, &topic, 7, kind);
        client.flow(&mut world, 7, 100);
        client.expect_silence(&mut world);
        world.advance(4_000);
        client.expect_silence(&mut world);
        // The messages become due while no consumer is connected.
        client.close_consumer(&mut world, 7);
        world.advance(5_000);
        client.expect_silence(&mut world);
        join(&mut client, &mut world, &topic, 8, kind);
        client.flow(&mut world, 8, 100);
        let rest: Vec<String> = (10..20).map(|n| n.to_string()).collect();
        assert_eq!(client.texts(&mut world), rest);
    }
}

#[test]
fn a_seek_forgets_what_was_delayed() {
    let (mut world, topic, mut client) = subscribed(SubType::Shared, 100);
    send(&mut client, &mut world, 0, 5_000, "k");
    send(&mut client, &mut world, 1, 0, "k");
    let got = client.messages(&mut world);
    client.call(&mut world, |request| say::seek_id(7, request, got[0].id()));
    client.discard(&mut world);
    join(&mut client, &mut world, &topic, 8, SubType::Shared);
    assert_eq!(client.receive_texts(&mut world, 8, 100), ["1"]);
    world.advance(10_000);
    client.expect_silence(&mut world);
}

#[test]
fn an_acknowledged_message_does_not_come_when_it_is_due() {
    for kind in BOTH {
        let (mut world, _, mut client) = subscribed(kind, 100);
        let metadata = MessageMetadata {
            producer_name: "p".into(),
            publish_time: world.now.wall_ms,
            deliver_at_time: Some(world.now.wall_ms as i64 + 5_000),
            ..Default::default()
        };
        client.send_metadata(&mut world, metadata, b"0");
        let (_, ledger, entry) = client.receipt(&mut world);
        client.expect_silence(&mut world);
        client.ack(&mut world, 7, vec![say::id(ledger, entry)], false);
        world.advance(10_000);
        client.expect_silence(&mut world);
    }
}

#[test]
fn switched_off_everything_goes_at_once() {
    let (mut world, _, mut client) = subscribed(SubType::Shared, 100);
    send(&mut client, &mut world, 0, 3_600_000, "k");
    client.expect_silence(&mut world);
    world.configure(|settings| settings.policies.delayed.active = Some(false));
    assert_eq!(client.texts(&mut world), ["0"]);
    send(&mut client, &mut world, 1, 3_600_000, "k");
    assert_eq!(client.texts(&mut world), ["1"]);
    // A namespace policy overrides the setting.
    world.apply_metadata(NAMESPACE, br#"{"delayed_delivery_policies": {"active": true, "tickTime": 8, "maxDeliveryDelayInMillis": 0}}"#);
    send(&mut client, &mut world, 2, 8, "k");
    assert_eq!(client.texts(&mut world), ["2"]);
    send(&mut client, &mut world, 3, 9, "k");
    client.expect_silence(&mut world);
    world.advance(9);
    assert_eq!(client.texts(&mut world), ["3"]);
}

/// Messages that become due count against the limit of unacknowledged messages.
#[test]
fn what_is_due_respects_the_limit_of_a_subscription() {
    let (mut world, topic, mut client) = world(|settings| {
        settings.policies.max_unacked_per_subscription = 2;
    });
    join(&mut client, &mut world, &topic, 7, SubType::Shared);
    client.flow(&mut world, 7, 100);
    for number in 0..4 {
        send(&mut client, &mut world, number, 2_000, "k");
    }
    world.advance(3_000);
    let got = client.messages(&mut world);
    assert_eq!(got.len(), 2);
    client.ack_all(&mut world, 7, &got);
    assert_eq!(client.texts(&mut world), ["2", "3"]);
}

/// Tests more delayed messages than fit in memory, both with equal delivery times and with times in
/// reverse log order.
#[test]
fn more_than_memory_has_room_for() {
    for kind in BOTH {
        for together in [true, false] {
            let (mut world, topic, mut client) = world(|settings| {
                strict(settings);
                settings.delayed_delivery_max_entries_in_memory = 8;
            });
            join(&mut client, &mut world, &topic, 7, kind);
            client.flow(&mut world, 7, 10_000);
            let mut due: BTreeMap<u64, u64> = BTreeMap::new();
            for number in 0..300 {
                let after = if together {
                    60_000
                } else {
                    400_000 - number * 1_000
                };
                due.insert(number, send(&mut client, &mut world, number, after, "k"));
            }
            client.expect_silence(&mut world);
            while !due.is_empty() {
                world.advance(500);
                for got in client.messages(&mut world) {
                    let number = got.text().parse().unwrap();
                    let at = due.remove(&number).expect("delivered once");
                    assert!(at <= world.now.wall_ms, "{number} comes early");
                }
                let late = due.values().any(|at| at + 125 <= world.now.wall_ms);
                assert!(!late, "{due:?} at {}", world.now.wall_ms);
            }
        }
    }
}

#[test]
fn waiting_messages_leave_memory_before_a_refusal_and_still_come() {
    use vela_limiter::{Kind, Level, Owner};
    let (mut world, topic, mut client) = world(|_| {});
    let account = world.account();
    account.set_limit(16 << 20);
    for id in 0..20 {
        client.consume(&mut world, &topic, &format!("s{id}"), true, id, 1000);
    }
    for number in 0..100 {
        let metadata = metadata(&world, number, 600_000, "k");
        client.send_metadata(&mut world, metadata, &[0; 1800]);
        client.receipt(&mut world);
    }
    assert!((1 << 20..5 << 19).contains(&account.held(Kind::Deliveries)));
    let _others = account.charge(Kind::Topics, Owner::BROKER, 9 << 20);
    assert!(account.level() < Level::Full);
    world.advance(100);
    world.wake_all();
    world.run_until_idle();
    assert!(account.held(Kind::Deliveries) <= 256 << 10);
    world.pass(610_000, 5000);
    assert_eq!(client.messages(&mut world).len(), 20 * 100);
}

#[test]
fn a_bookmark_keeps_a_due_message_before_a_later_one_of_its_key() {
    let (mut world, topic, mut client) = subscribed(SubType::KeyShared, 100);
    for number in 0..2000 {
        send(&mut client, &mut world, number, 86_400_000, "other");
    }
    send(&mut client, &mut world, 2000, 3000, "key");
    world.pass(5000, 500);
    let mut first = client.messages(&mut world);
    send(&mut client, &mut world, 2001, 0, "key");
    first.extend(client.messages(&mut world));
    assert_eq!(first.len(), 2);
    client.close_consumer(&mut world, 7);
    world.restart();
    let mut client = ScriptedClient::connect(&mut world, 0);
    join(&mut client, &mut world, &topic, 7, SubType::KeyShared);
    client.flow(&mut world, 7, 100);
    world.pass(5000, 500);
    let again = client.messages(&mut world);
    assert!(
        again
            .iter()
            .map(|it| it.id())
            .eq(first.iter().map(|it| it.id()))
    );
}
