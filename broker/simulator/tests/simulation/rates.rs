//! Publish rates on a virtual clock: everything read is charged in full, a limiter in debt pauses
//! later reads, and every pause is matched by a resume.

use vela_engine::PerCoreBrokerEngine as _;
use vela_limiter::{HoldCounts, Reason};
use vela_proto::base_command::Type;

use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::scenario::NAMESPACE;
use vela_simulator::{SimulatedBrokerConfig, World};

fn world(configure: impl FnOnce(&mut SimulatedBrokerConfig)) -> World {
    let mut config = SimulatedBrokerConfig::default();
    configure(&mut config);
    World::new(config)
}

fn set(world: &mut World, change: impl Fn(&mut vela_engine::Settings)) {
    world.configure(change);
    world.wake_all();
    world.run_until_idle();
}

/// Receipts that have arrived by now.
fn receipts(world: &mut World, client: &mut ScriptedClient) -> usize {
    client.settle(world);
    let before = client.inbox.len();
    client
        .inbox
        .retain(|incoming| incoming.command.send_receipt.is_none());
    before - client.inbox.len()
}

pub fn held(world: &World, core: u16, reason: Reason) -> u64 {
    world.engine(core).stats().counters.holds.held(reason)
}

fn counts(world: &World, core: u16) -> HoldCounts {
    world.engine(core).stats().counters.holds
}

#[test]
fn a_topic_rate_lets_a_burst_through_and_then_its_rate() {
    let mut world = World::with_settings(|s| s.policies.publish_rate.messages = 10);
    let mut client = ScriptedClient::producing(&mut world, 0, "t");
    client.send_many(&mut world, 0..100, "x");
    let burst = receipts(&mut world, &mut client);
    assert!(
        (10..=11).contains(&burst),
        "a bucket's worth at once, not {burst}"
    );
    assert_eq!(held(&world, 0, Reason::TopicRate), 1);
    assert_eq!(counts(&world, 0).holds(Reason::TopicRate), 1);
    assert_eq!(counts(&world, 0).releases(Reason::TopicRate), 0);
    let mut sum = burst;
    for second in 1..=8_usize {
        for _ in 0..1000 {
            world.advance(1);
            sum += receipts(&mut world, &mut client);
        }
        let right = 10 + 10 * second;
        assert!(
            sum.abs_diff(right) <= 1,
            "{sum} after {second} s, not {right}"
        );
    }
    // The connection was resumed for each later message, or for a few at a time, and is now paused
    // again.
    let counts = counts(&world, 0);
    let (holds, releases) = (
        counts.holds(Reason::TopicRate),
        counts.releases(Reason::TopicRate),
    );
    assert_eq!(holds, releases + 1);
    assert!((20..=81).contains(&releases), "{releases} releases");
    assert_eq!((counts.paused, counts.resumed), (holds, releases));
    let hits = (0..2).map(|core| world.engine(core).stats().counters.topic_rate_holds);
    assert_eq!(hits.sum::<u64>(), holds);
    // A pause that ends because the connection closes counts as resumed.
    world.cut(client.peer);
    world.run_until_idle();
    let counts = self::counts(&world, 0);
    assert_eq!((counts.paused, counts.resumed), (holds, holds));
    assert_eq!(counts.releases(Reason::TopicRate), holds);
}

#[test]
fn a_publish_to_another_core_is_held_for_its_charge_and_is_no_pause() {
    let (mut world, _, mut client) = world(|config| {
        config.cores = 2;
        config.shards = 2;
        config.settings.policies.publish_rate.messages = 1000;
    })
    .with_producer(1);
    client.send_many(&mut world, 0..10, "x");
    assert_eq!(receipts(&mut world, &mut client), 10);
    let counts = counts(&world, 0);
    assert_eq!(counts.holds(Reason::PublishCharge), 10);
    assert_eq!(counts.releases(Reason::PublishCharge), 10);
    assert_eq!(counts.holds(Reason::TopicRate), 0);
    assert_eq!((counts.paused, counts.resumed), (0, 0));
}

#[test]
fn a_rate_that_is_removed_or_raised_lets_its_waiters_go_at_once() {
    for rate in [0, 1_000_000] {
        let mut world = World::with_settings(|s| s.policies.publish_rate.messages = 10);
        let mut client = ScriptedClient::producing(&mut world, 0, "t");
        client.send_many(&mut world, 0..500, "x");
        assert!(receipts(&mut world, &mut client) < 20);
        set(&mut world, |settings| {
            settings.policies.publish_rate.messages = rate
        });
        let rest = receipts(&mut world, &mut client);
        assert!(rest >= 480, "{rest} receipts after the rate became {rate}");
        assert_eq!(held(&world, 0, Reason::TopicRate), 0);
    }
}

#[test]
fn ping_flow_and_ack_pass_publishes_that_a_rate_holds() {
    let mut world = World::with_settings(|s| s.policies.publish_rate.messages = 10);
    let mut client = ScriptedClient::producing(&mut world, 0, "t");
    client.subscribe(&mut world, "other", "s", true, 7);
    let feeder = ScriptedClient::producing(&mut world, 0, "other");
    feeder.send(&mut world, 1, 0, "m");
    world.run_until_idle();
    client.send_many(&mut world, 0..60, "x");
    assert!(receipts(&mut world, &mut client) < 20);
    client.flow(&mut world, 7, 1);
    client.say(&mut world, &say::ping());
    client.settle(&mut world);
    let kinds = client.kinds();
    assert!(kinds.contains(&Type::Pong), "{kinds:?}");
    assert!(kinds.contains(&Type::Message), "{kinds:?}");
    assert_eq!(
        held(&world, 0, Reason::TopicRate),
        1,
        "and the publishes still wait"
    );
}

/// When a rate limit is the only remaining reason to pause a connection, the session must resume
/// reading ahead, or a PING would wait as long as the rate limit.
#[test]
fn a_hold_that_shrinks_to_a_rate_is_read_ahead_at_once() {
    let mut world = world(|config| {
        config.settings.policies.publish_rate.messages = 1;
        config.settings.max_pending_publish_requests_per_connection = 1;
    });
    let mut client = ScriptedClient::producing(&mut world, 0, "t");
    world.disk_paused = true;
    client.send_batch(&mut world, 1, 0, 1000, "x");
    world.run_until_idle();
    assert_eq!(held(&world, 0, Reason::PendingRequests), 1);
    client.say(&mut world, &say::ping());
    assert_eq!(
        client.settled_kinds(&mut world),
        [],
        "it is not read: its SEND has no receipt"
    );
    world.disk_paused = false;
    world.run_until_idle();
    assert_eq!(held(&world, 0, Reason::PendingRequests), 0);
    assert_eq!(held(&world, 0, Reason::TopicRate), 1);
    client.listen(&mut world);
    assert_eq!(client.kinds(), [Type::SendReceipt, Type::Pong]);
}

#[test]
fn the_broker_rate_is_shared_by_all_cores() {
    let mut world = world(|config| {
        config.cores = 2;
        config.shards = 2;
        config.settings.broker_publisher_throttling_max_message_rate = 100;
    });
    let mut clients = Vec::new();
    for core in 0..2 {
        let topic = world.topic_on(core, "t");
        let client = ScriptedClient::producing(&mut world, core, &topic);
        client.send_many(&mut world, 0..2000, "x");
        clients.push(client);
    }
    let mut by_core = [0, 0];
    for _ in 0..10_000 {
        world.advance(1);
        for (core, client) in clients.iter_mut().enumerate() {
            by_core[core] += receipts(&mut world, client);
        }
    }
    let sum: usize = by_core.iter().sum();
    assert!(
        sum.abs_diff(1100) <= 22,
        "{sum} in 10 s and a burst, at 100 per second"
    );
    assert!(
        by_core.iter().all(|count| *count > 200),
        "{by_core:?}: both have their share"
    );
}

#[test]
fn several_publishes_over_the_rate_are_all_charged_and_leave_one_release() {
    // All frames of a completed read are processed; the debt is paid before the next read.
    let mut world = world(|config| {
        config.settings.policies.publish_rate.messages = 10;
        config.settings.publish_pacing = vela_engine::PublishThrottleMode::Read;
    });
    let mut client = ScriptedClient::producing(&mut world, 0, "t");
    let time = world.now.wall_ms;
    let mut both = say::send(1, 0, Some(20), time, b"a").to_vec();
    both.extend_from_slice(&say::send(1, 20, Some(20), time, b"b"));
    world.feed(client.peer, &both);
    assert_eq!(receipts(&mut world, &mut client), 2);
    assert_eq!(held(&world, 0, Reason::TopicRate), 1);
    // 40 messages against a limit of 10 per second leave a debt of 30, so the pause lasts 3 seconds
    // plus one token.
    let mut waited = 0;
    while held(&world, 0, Reason::TopicRate) == 1 {
        world.elapse(1);
        waited += 1;
        assert!(waited < 10_000);
    }
    assert!((3000..=3200).contains(&waited), "held for {waited} ms");
    // An immediate new burst pauses the connection again, and no timer from the first burst resumes
    // it early.
    client.send_batch(&mut world, 1, 40, 20, "c");
    assert_eq!(receipts(&mut world, &mut client), 1);
    assert_eq!(held(&world, 0, Reason::TopicRate), 1);
    world.elapse(1000);
    assert_eq!(held(&world, 0, Reason::TopicRate), 1, "still in debt");
}

#[test]
fn two_topics_with_their_own_rates_hold_one_connection_until_both_allow() {
    let mut world = world(|config| {
        config.namespaces.push("public/slow".into());
        config.settings.policies.publish_rate.messages = 50;
    });
    let policy = br#"{"publishMaxMessageRate":{"standalone":{"publishThrottlingRateInMsg":10,"publishThrottlingRateInByte":0}}}"#;
    world.apply_metadata("namespace/public/slow", policy);
    let mut client = ScriptedClient::producing(&mut world, 0, "persistent://public/slow/t");
    client.producer(&mut world, "fast", 2);
    for n in 0..400 {
        client.send(&mut world, 1, n, "x");
        client.send(&mut world, 2, n, "x");
    }
    let mut sum = receipts(&mut world, &mut client);
    for _ in 0..10_000 {
        world.advance(1);
        sum += receipts(&mut world, &mut client);
    }
    // One connection, in order: the slower topic sets the pace of both.
    assert!(sum.abs_diff(2 * 110) <= 6, "{sum} in 10 s");
}

#[test]
fn a_resource_group_limits_the_topics_of_its_namespaces_together() {
    let mut world = world(|config| {
        config.cores = 2;
        config.shards = 2;
    });
    world.put_metadata(
        "resource-group/g",
        br#"{"publishRateInMsgs":100,"publishRateInBytes":0}"#,
    );
    world.apply_metadata(NAMESPACE, br#"{"resource_group_name":"g"}"#);
    let mut clients: Vec<ScriptedClient> = (0..2)
        .map(|core| {
            let topic = world.topic_on(core, "t");
            let client = ScriptedClient::producing(&mut world, core, &topic);
            client.send_many(&mut world, 0..1500, "x");
            client
        })
        .collect();
    let mut sum = 0;
    for _ in 0..5000 {
        world.advance(1);
        for client in &mut clients {
            sum += receipts(&mut world, client);
        }
    }
    assert!(
        sum.abs_diff(600) <= 12,
        "{sum} in 5 s and a burst, at 100 per second"
    );
}

#[test]
fn large_batches_of_five_producers_are_all_charged_and_all_delivered_once() {
    let mut world = World::with_settings(|s| s.policies.publish_rate.messages = 500);
    let mut producers: Vec<ScriptedClient> = (0..5)
        .map(|_| ScriptedClient::producing(&mut world, 0, "t"))
        .collect();
    let mut reader = ScriptedClient::connect(&mut world, 0);
    reader.consume(&mut world, "t", "s", true, 1, 10_000);
    for client in &mut producers {
        client.send_batch(&mut world, 1, 0, 600, "batch");
        client.send(&mut world, 1, 600, "single");
    }
    let mut messages = 0;
    let mut ms = 0;
    while messages < 3005 {
        world.run_until_idle();
        for got in reader.messages(&mut world) {
            messages += got.permits.unwrap();
        }
        world.advance(10);
        ms += 10;
        assert!(ms < 60_000, "{messages} of 3,005 after a minute");
    }
    assert_eq!(messages, 3005);
    // 3,005 messages, less the initial bucket of 500, take at least 5 s at 500 per second.
    assert!(ms >= 5000, "{ms} ms: a burst was not charged");
}
