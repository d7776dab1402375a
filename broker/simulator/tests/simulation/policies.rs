//! A topic's policy wins over its namespace's, and that over the broker's setting.

use vela_proto::{ServerError, base_command::Type};

use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::scenario::{NAMESPACE, policies_key};
use vela_simulator::{SimulatedBrokerConfig, World};

/// An engine that has these settings, by Pulsar's names.
pub fn world_with(settings: &[(&str, &str)]) -> World {
    let mut all = vela_config::Settings::default();
    for (name, value) in settings {
        let definition = vela_config::definition(name).unwrap();
        assert!(definition.set(&mut all, value), "{name}={value}");
        all.sources.set(definition.name, vela_config::Source::Flag);
    }
    all.keep_alive_interval_seconds = 0;
    World::new(SimulatedBrokerConfig {
        settings: (&all).into(),
        ..SimulatedBrokerConfig::default()
    })
}

#[test]
fn limits_of_unacknowledged_messages_change_for_connected_consumers() {
    for whose in ["Consumer", "Subscription"] {
        let (mut world, topic, mut client) =
            world_with(&[(&format!("maxUnackedMessagesPer{whose}"), "2")]).with_producer(1);
        client.consume(&mut world, &topic, "s", true, 1, 100);
        (0..30).for_each(|number| client.send(&mut world, 1, number, "m"));
        assert_eq!(client.texts(&mut world).len(), 2);
        let inherited = format!(
            r#"{{"max_unacked_messages_per_{}":10}}"#,
            whose.to_lowercase()
        );
        world.apply_metadata(NAMESPACE, &inherited);
        assert_eq!(client.texts(&mut world).len(), 8);
        world.apply_metadata(
            &policies_key(&topic),
            format!(r#"{{"maxUnackedMessagesOn{whose}":0}}"#),
        );
        assert_eq!(client.texts(&mut world).len(), 20);
    }
}

#[test]
fn the_subscribe_rate_counts_each_consumer_by_itself() {
    let mut world = world_with(&[("subscribeThrottlingRatePerConsumer", "2")]);
    let topic = world.topic_on(1, "t");
    let admitted = |world: &mut World, id| {
        let attempts = (0..6).filter(|_| {
            let mut client = ScriptedClient::connect(world, 0);
            let subscribe = say::subscribe(&topic, "s", true, id, 1);
            client.send_subscribe(world, subscribe);
            let error = client.next(world).command.error;
            error
                .inspect(|error| assert_eq!(error.error, ServerError::ServiceNotReady as i32))
                .is_none()
        });
        attempts.count()
    };
    assert_eq!((admitted(&mut world, 1), admitted(&mut world, 2)), (2, 2));
    world.pass(29_000, 1000);
    assert_eq!(admitted(&mut world, 1), 0);
    world.pass(1000, 1000);
    assert_eq!(admitted(&mut world, 1), 2);
    let rate = |count| {
        format!(r#"{{"subscribeThrottlingRatePerConsumer":{count},"ratePeriodInSecond":5}}"#)
    };
    let by_cluster = format!(
        r#"{{"clusterSubscribeRate":{{"other":{},"standalone":{}}}}}"#,
        rate(1),
        rate(3)
    );
    world.apply_metadata(NAMESPACE, &by_cluster);
    assert_eq!(admitted(&mut world, 1), 3);
    world.apply_metadata(
        &policies_key(&topic),
        format!(r#"{{"subscribeRate":{}}}"#, rate(-1)),
    );
    assert_eq!(admitted(&mut world, 1), 6);
}

#[test]
fn a_topic_has_its_own_expiration_time_for_subscriptions() {
    let mut world = world_with(&[("subscriptionExpiryCheckIntervalInMinutes", "1")]);
    let topics = [world.topic_on(1, "t"), world.topic_on(1, "u")];
    let mut client = ScriptedClient::connect(&mut world, 0);
    for (id, topic) in (0..).zip(&topics) {
        client.subscribe(&mut world, topic, "s", true, id);
    }
    world.cut(client.peer);
    world.apply_metadata(
        &policies_key(&topics[0]),
        r#"{"subscriptionExpirationTimeInMinutes":1}"#,
    );
    world.pass(120_000, 60_000);
    assert_eq!(
        topics.map(|topic| world.stats(&topic).subscriptions.len()),
        [0, 1]
    );
}

#[test]
fn the_broker_has_defaults_for_quotas_and_subscription_types() {
    let (mut world, topic, mut client) = world_with(&[
        ("subscriptionTypesEnabled", "Failover, Exclusive"),
        ("backlogQuotaDefaultLimitGB", "0.5"),
        ("backlogQuotaDefaultLimitBytes", "7"),
        ("backlogQuotaDefaultLimitSecond", "-1"),
    ])
    .with_client(1);
    let subscribe = say::subscribe(&topic, "s", true, 1, 90);
    client.send_subscribe(&mut world, subscribe);
    client.expect(&mut world, Type::Error);
    world.apply_metadata(NAMESPACE, r#"{"subscription_types_enabled":["Shared"]}"#);
    client.subscribe(&mut world, &topic, "s", true, 1);
    let quota = world.stats(&topic).quota;
    assert_eq!(
        (quota.limit_bytes, quota.limit_seconds),
        (Some(1 << 29), None)
    );
}
