//! Subscriptions without consumers are deleted after their expiration time, and not before.

use vela_engine::admin::{AdminResponse, CursorResetTarget, SubscriptionRequest, TopicRequest};
use vela_log::Position;
use vela_test_support::memory::TornWrite;

use vela_simulator::client::ScriptedClient;
use vela_simulator::scenario::NAMESPACE;
use vela_simulator::{SimulatedBrokerConfig, World};

/// The interval between two checks.
const EVERY: u64 = 1000;
const MINUTE: u64 = 60_000;

fn config() -> SimulatedBrokerConfig {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.subscription_expiry_check_interval_ms = EVERY;
    config
}

fn names(world: &mut World, topic: &str) -> Vec<String> {
    match world.ask(topic, TopicRequest::Subscriptions) {
        Some(AdminResponse::Names(names)) => names,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_subscription_goes_when_nobody_was_connected_for_its_time() {
    let mut config = config();
    config.settings.policies.expiration_minutes = 1;
    let (mut world, topic, mut client) = World::new(config).with_producer(1);
    client.subscribe(&mut world, &topic, "used", true, 1);
    let visit = |world: &mut World, client: &mut ScriptedClient| {
        client.subscribe(world, &topic, "left", true, 2);
        client.close_consumer(world, 2);
    };
    visit(&mut world, &mut client);
    client.publish(&mut world, 1, 0, "a backlog does not keep it");
    world.pass(MINUTE - EVERY, EVERY);
    assert_eq!(names(&mut world, &topic), ["left", "used"]);
    visit(&mut world, &mut client);
    world.pass(MINUTE - EVERY, EVERY);
    assert_eq!(names(&mut world, &topic), ["left", "used"], "somebody came");
    world.pass(3 * EVERY, EVERY);
    assert_eq!(names(&mut world, &topic), ["used"]);
    // A deleted subscription stays deleted, and the time of the others counts from the restart.
    world.crash(|_, _| TornWrite::Nothing);
    assert_eq!(names(&mut world, &topic), ["used"]);
    world.pass(MINUTE, EVERY);
    assert_eq!(names(&mut world, &topic), ["used"]);
    world.pass(3 * EVERY, EVERY);
    assert!(names(&mut world, &topic).is_empty());
    world.crash(|_, _| TornWrite::Nothing);
    assert!(names(&mut world, &topic).is_empty());
}

/// The namespace's policy overrides the setting, even with 0; a restart does not suspend it.
#[test]
fn the_time_of_the_namespace_wins() {
    let mut config = config();
    config.settings.policies.expiration_minutes = 1;
    config.settings.policy_grace_ms = 5 * MINUTE;
    let mut world = World::new(config);
    let topic = world.topic_on(1, "t");
    let set = |world: &mut World, minutes: u64| {
        let policy = format!(r#"{{"subscription_expiration_time_minutes": {minutes}}}"#);
        world.apply_metadata(NAMESPACE, policy);
    };
    set(&mut world, 0);
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.subscribe(&mut world, &topic, "s", true, 1);
    world.cut(client.peer);
    world.pass(2 * MINUTE, EVERY);
    assert_eq!(names(&mut world, &topic), ["s"]);
    set(&mut world, 3);
    world.pass(MINUTE - 2 * EVERY, EVERY);
    assert_eq!(names(&mut world, &topic), ["s"]);
    world.crash(|_, _| TornWrite::Nothing);
    world.pass(3 * MINUTE + 3 * EVERY, EVERY);
    assert!(names(&mut world, &topic).is_empty());
}

#[test]
fn the_time_counts_from_the_creation_or_the_start_and_not_from_the_first_check() {
    for restarts in [false, true] {
        let mut config = config();
        config.settings.subscription_expiry_check_interval_ms = MINUTE;
        config.settings.policies.expiration_minutes = 1;
        let mut world = World::new(config);
        let topic = world.topic_on(1, "t");
        world.pass(10 * MINUTE + EVERY, EVERY);
        let request = SubscriptionRequest::Create {
            at: CursorResetTarget {
                position: Position::LATEST,
                batch_index: -1,
                excluded: false,
            },
            properties: Vec::new(),
            create_topic: true,
        };
        let name = "s".into();
        world.ask(&topic, TopicRequest::Subscription { name, request });
        if restarts {
            world.crash(|_, _| TornWrite::Nothing);
        }
        world.pass(MINUTE, EVERY);
        assert_eq!(names(&mut world, &topic), ["s"]);
        world.pass(MINUTE, EVERY);
        assert!(names(&mut world, &topic).is_empty());
    }
}
