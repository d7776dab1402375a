//! Migrating clients to another cluster: which clients are redirected when, and that no confirmed
//! message is left behind.

use serde_json::{Value, json};
use vela_engine::admin::{SubscriptionRequest, TopicRequest};
use vela_proto::command_topic_migrated::ResourceType::{self, Consumer, Producer};
use vela_proto::{ServerError, base_command::Type};

use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::scenario::NAMESPACE;

const URL: &str = "pulsar://green:6650";

fn moved() -> Value {
    json!({ "migration": { "moved": { "plain": URL } } })
}

fn expect_sent_away(world: &mut World, client: &mut ScriptedClient, kind: ResourceType, id: u64) {
    let told = client.next(world).command.topic_migrated.unwrap();
    assert_eq!(
        (
            told.resource_type(),
            told.resource_id,
            told.broker_service_url()
        ),
        (kind, id, URL)
    );
    let close = match kind {
        Producer => Type::CloseProducer,
        Consumer => Type::CloseConsumer,
    };
    client.expect(world, close);
    client.expect_silence(world);
}

fn ask_to_produce(world: &mut World, topic: &str) -> ScriptedClient {
    let client = ScriptedClient::connect(world, 0);
    client.say(world, &say::producer(topic, 1, 90, None));
    client
}

fn ask_for_new_subscription(world: &mut World, topic: &str) -> ScriptedClient {
    let client = ScriptedClient::connect(world, 0);
    client.send_subscribe(world, say::subscribe(topic, "new", false, 1, 90));
    client
}

#[test]
fn a_consumer_leaves_when_it_has_acknowledged_all_that_its_producer_was_confirmed() {
    for seed in seeds(12) {
        let mut rng = Rng::new(seed);
        let (mut world, topic, mut producer) = World::default().with_producer(1);
        let mut consumer = ScriptedClient::connect(&mut world, 0);
        consumer.subscribe(&mut world, &topic, "s", true, 7);
        producer.publish(&mut world, 1, 0, "first");
        let turn = 1 + rng.below(10);
        for number in 1..12 {
            producer.send(&mut world, 1, number, "more");
            world.run_steps(rng.below(4));
            if number == turn {
                world.put_metadata(NAMESPACE, moved().to_string().as_bytes());
            }
        }
        let mut kinds = producer.settled_kinds(&mut world);
        assert_eq!(kinds.pop(), Some(Type::CloseProducer));
        assert!(kinds.iter().all(|kind| *kind == Type::SendReceipt));
        producer.inbox.clear();
        producer.say(&mut world, &say::producer(&topic, 1, 90, None));
        expect_sent_away(&mut world, &mut producer, Producer, 1);

        let got = consumer.receive(&mut world, 7, 100);
        assert_eq!(got.len(), 1 + kinds.len(), "seed {seed}");
        consumer.ack_all(&mut world, 7, &got[1..]);
        consumer.expect_silence(&mut world);
        consumer.ack_all(&mut world, 7, &got[..1]);
        expect_sent_away(&mut world, &mut consumer, Consumer, 7);
        assert!(world.stats(&topic).subscriptions["s"].consumers.is_empty());
    }
}

#[test]
fn a_producer_leaves_only_between_two_chunked_messages() {
    for turn in 0..7 {
        let (mut world, topic, mut producer) = World::default().with_producer(1);
        let mut consumer = ScriptedClient::connect(&mut world, 0);
        consumer.subscribe(&mut world, &topic, "s", true, 7);
        for number in 0..9 {
            crate::jobs::send_chunk(&mut world, &producer, number, 3);
            if number == turn {
                world.apply_metadata(NAMESPACE, moved().to_string());
            }
        }
        let mut kinds = producer.settled_kinds(&mut world);
        assert_eq!(kinds.pop(), Some(Type::CloseProducer));
        assert_eq!(kinds, vec![Type::SendReceipt; (turn as usize / 3 + 1) * 3]);
        assert_eq!(consumer.receive(&mut world, 7, 100).len(), kinds.len());
    }
}

#[test]
fn an_idle_topic_has_migrated_after_a_crash_until_that_is_taken_back() {
    let world = World::with_settings(|it| it.unload_at_once(true));
    let (mut world, topic, mut client) = world.with_producer(1);
    client.subscribe(&mut world, &topic, "s", false, 1);
    client.publish(&mut world, 1, 0, "blue");
    world.cut(client.peer);
    world.pass(10_000, 1000);
    world.apply_metadata(NAMESPACE, moved().to_string());
    world.restart_or_crash(false);
    let mut client = ask_to_produce(&mut world, &topic);
    expect_sent_away(&mut world, &mut client, Producer, 1);
    for backlog in [1, 0] {
        client.subscribe(&mut world, &topic, "s", false, 2);
        let got = client.receive(&mut world, 2, 10);
        assert_eq!(got.len(), backlog);
        if backlog > 0 {
            client.ack_all(&mut world, 2, &got);
        }
        expect_sent_away(&mut world, &mut client, Consumer, 2);
    }
    world.apply_metadata(NAMESPACE, "{}");
    client.subscribe(&mut world, &topic, "s", false, 2);
    client.producer(&mut world, &topic, 1);
    client.publish(&mut world, 1, 1, "again");
    assert_eq!(client.receive_texts(&mut world, 2, 10), ["again"]);
}

#[test]
fn a_new_subscription_waits_for_the_copy_and_is_then_made_on_the_new_cluster() {
    let (mut world, topic, mut client) = World::default().with_producer(1);
    client.subscribe(&mut world, &topic, "s", true, 1);
    world.apply_metadata(NAMESPACE, r#"{"migration": "copying"}"#);
    ask_for_new_subscription(&mut world, &topic).expect_error(
        &mut world,
        90,
        ServerError::ServiceNotReady,
    );
    client.subscribe(&mut world, &topic, "s", true, 2);
    client.publish(&mut world, 1, 0, "blue");
    world.apply_metadata(NAMESPACE, moved().to_string());
    let mut late = ask_for_new_subscription(&mut world, &topic);
    expect_sent_away(&mut world, &mut late, Consumer, 1);
    assert_eq!(world.stats(&topic).subscriptions.len(), 1);
}

#[test]
fn producers_wait_for_the_backlog_of_a_replicator() {
    let world = World::with_settings(|it| it.cluster_name = "a".into());
    let (mut world, topic, mut client) = world.with_producer(1);
    let mut policies =
        json!({ "replication_clusters": ["a", "b"], "confirmed_clusters": ["a", "b"] });
    world.apply_metadata(NAMESPACE, policies.to_string());
    client.publish(&mut world, 1, 0, "blue");
    policies["migration"] = moved()["migration"].take();
    world.apply_metadata(NAMESPACE, policies.to_string());
    client.expect(&mut world, Type::CloseProducer);
    ask_to_produce(&mut world, &topic).expect_error(&mut world, 90, ServerError::ServiceNotReady);
    let (name, request) = ("pulsar.repl.b".into(), SubscriptionRequest::Skip(1));
    world.ask(&topic, TopicRequest::Subscription { name, request });
    let mut client = ask_to_produce(&mut world, &topic);
    expect_sent_away(&mut world, &mut client, Producer, 1);
    // A replicator is not redirected, because it would then publish to its own cluster.
    client.say(
        &mut world,
        &say::producer(&topic, 2, 91, Some("pulsar.repl.b-->a")),
    );
    client.expect_error(&mut world, 91, ServerError::ServiceNotReady);
}

#[test]
fn a_client_that_cannot_follow_is_told_the_address_in_an_error() {
    let (mut world, mut connect) = (World::default(), say::connect());
    let topic = world.topic_on(1, "t");
    connect.connect.as_mut().unwrap().protocol_version = Some(19);
    let mut old = ScriptedClient::connect_with(&mut world, 0, &connect);
    old.subscribe(&mut world, &topic, "s", false, 1);
    world.apply_metadata(NAMESPACE, moved().to_string());
    old.expect_silence(&mut world);
    old.say(&mut world, &say::producer(&topic, 1, 90, None));
    assert!(
        old.expect_error(&mut world, 90, ServerError::TopicTerminatedError)
            .contains(URL)
    );
}

#[test]
fn non_persistent_topics_move_and_terminated_and_system_topics_stay() {
    let (mut world, ended, _) = World::default().with_producer(1);
    world.terminate(&ended);
    let topic = "non-persistent://public/default/t";
    let (mut producer, mut consumer) = (
        ScriptedClient::producing(&mut world, 0, topic),
        ScriptedClient::connect(&mut world, 0),
    );
    consumer.subscribe(&mut world, topic, "s", true, 1);
    world.apply_metadata(NAMESPACE, moved().to_string());
    producer.expect(&mut world, Type::CloseProducer);
    expect_sent_away(&mut world, &mut consumer, Consumer, 1);
    ask_to_produce(&mut world, &ended).expect_error(
        &mut world,
        90,
        ServerError::TopicTerminatedError,
    );
    ask_to_produce(&mut world, "persistent://public/default/__change_events")
        .producer_success(&mut world);
}
