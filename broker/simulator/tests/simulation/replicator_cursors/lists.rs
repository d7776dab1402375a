//! When a replicator's cursor is created and deleted, and how other features treat it.

use serde_json::json;
use vela_config::ReplicationStart;
use vela_engine::PerCoreBrokerEngine as _;
use vela_engine::admin::{
    AdminRequest, AdminResponse, CursorResetTarget, SubscriptionRequest, TopicRequest,
};
use vela_engine::name::TopicName;
use vela_log::Position;
use vela_log::replicators::TARGET_PROPERTY;
use vela_proto::{ServerError, base_command::Type};
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::scenario::{NAMESPACE, policies_key};
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};

use super::{
    Feed, PLENTY, REPEAT_MS, TOPIC, about, attach, config, confirm, cursors, foreign, list,
    listing, local, outbound, publish, replicating, report_connected, unsent,
};
use crate::retention::{HOUR, MINUTE};

const CURSOR: &str = "pulsar.repl.b";

fn unloading() -> SimulatedBrokerConfig {
    let mut config = config();
    config.settings.unload_at_once(true);
    config
}

fn loads(world: &World) -> u64 {
    world.engine(0).stats().counters.topic_loads
}

fn create_topics(world: &mut World, count: usize) {
    let names = (0..count).map(|it| TopicName::parse(&it.to_string()).unwrap());
    let (names, properties) = (names.collect(), Vec::new());
    world.request(0, AdminRequest::Create { names, properties });
    world.run_until_idle();
}

#[test]
fn a_replicator_starts_at_the_end_and_goes_with_its_cluster() {
    let mut world = World::new(config());
    let mut producer = ScriptedClient::producing(&mut world, 0, TOPIC);
    publish(&mut world, &mut producer, "before", local);
    list(&mut world, &["a", "b", "c"]);
    publish(&mut world, &mut producer, "after", local);
    world.restart_or_crash(false);
    let mut pump = attach(&mut world);
    assert_eq!(pump.receive_texts(&mut world, 1, PLENTY), ["after"]);

    list(&mut world, &["a", "c"]);
    pump.expect(&mut world, Type::CloseConsumer);
    assert_eq!(cursors(&world, TOPIC), ["pulsar.repl.c"]);
    pump.send_subscribe(&mut world, say::subscribe(TOPIC, CURSOR, false, 2, 99));
    pump.expect_error(&mut world, 99, ServerError::SubscriptionNotFound);
}

#[test]
fn a_list_applies_to_the_next_entry_before_the_shard_has_come_to_its_topic() {
    let mut world = World::new(SimulatedBrokerConfig {
        audits: false,
        ..config()
    });
    create_topics(&mut world, 4200);
    let mut producer = ScriptedClient::producing(&mut world, 0, TOPIC);
    publish(&mut world, &mut producer, "before", local);
    world.put_metadata(NAMESPACE, listing(&["a", "b"], json!({})).as_bytes());
    world.run_except(|step| matches!(step, SimulationStep::Turn(_)));
    producer.send(&mut world, 1, 1, "after");
    // The entry is committed after one event loop iteration, in which only 1,000 topics get their
    // policies.
    world.run_except(|step| matches!(step, SimulationStep::Turn(_)));
    world.apply(SimulationStep::Turn(0), usize::MAX);
    world.run_except(|step| matches!(step, SimulationStep::Turn(_)));
    assert_eq!(unsent(&mut world), ["after"]);

    // There are more replicators than the core's queue of reader requests can hold.
    let mut feed = Feed::open(&mut world);
    assert_eq!(feed.take(&mut world).len(), 4096);
    world.elapse(1000);
    assert_eq!(feed.take(&mut world).len(), 4201 - 4096);
}

#[test]
fn the_list_of_a_topic_replaces_that_of_its_namespace() {
    let (mut world, _) = replicating(config(), json!({}));
    let own = json!({ "replicationClusters": ["a", "c"], "confirmed_clusters": ["a", "c"] });
    world.apply_metadata(&policies_key(TOPIC), own.to_string());
    assert_eq!(cursors(&world, TOPIC), ["pulsar.repl.c"]);
    world.apply_metadata(&policies_key(TOPIC), "{}");
    assert_eq!(cursors(&world, TOPIC), [CURSOR]);
}

#[test]
fn lists_of_earlier_versions_and_most_system_topics_get_no_replicator() {
    let mut world = World::new(config());
    world.apply_metadata(NAMESPACE, r#"{"replication_clusters":["a","b"]}"#);
    ScriptedClient::producing(&mut world, 0, TOPIC);
    assert!(cursors(&world, TOPIC).is_empty());
    list(&mut world, &["a", "b"]);
    for (name, count) in [("__change_events", 1), ("__transaction_buffer_snapshot", 0)] {
        let topic = format!("persistent://public/default/{name}");
        ScriptedClient::producing(&mut world, 0, &topic);
        assert_eq!(cursors(&world, &topic).len(), count, "{name}");
    }
}

#[test]
fn a_backlog_outlasts_missing_or_unreadable_metadata_and_a_wrong_cluster_name() {
    let faults: [fn(&mut World); 4] = [
        |world| world.delete_metadata(NAMESPACE),
        |world| world.apply_metadata(NAMESPACE, "{"),
        |world| world.apply_metadata(&policies_key(TOPIC), "{"),
        |world| world.config.settings.cluster_name = "standalone".into(),
    ];
    for fault in faults {
        let (mut world, mut producer) = replicating(config(), json!({}));
        publish(&mut world, &mut producer, "kept", local);
        fault(&mut world);
        world.restart();
        world.pass(5 * MINUTE, MINUTE);
        assert_eq!(cursors(&world, TOPIC), [CURSOR]);
        list(&mut world, &["a", "b"]);
        assert_eq!(unsent(&mut world), ["kept"]);
    }
}

#[test]
fn a_shard_that_arrives_before_the_list_keeps_its_backlog() {
    let mut world = World::new(config());
    let mut producer = ScriptedClient::producing(&mut world, 0, TOPIC);
    let is_late = |step: &SimulationStep| *step == SimulationStep::Notice(1);
    world.put_metadata(NAMESPACE, listing(&["a", "b"], json!({})).as_bytes());
    world.run_except(is_late);
    producer.send(&mut world, 1, 0, "kept");
    world.run_except(is_late);
    world.move_shard(0, 1).unwrap();
    world.run_except(is_late);
    producer.receipt(&mut world);
    world.pass(REPEAT_MS, REPEAT_MS);
    assert_eq!(Feed::open(&mut world).take(&mut world), ["t>b"]);
    assert_eq!(unsent(&mut world), ["kept"]);

    // A cluster that really was removed from the replication clusters during a shard move loses its
    // cursor a minute later.
    world.move_shard(0, 0).unwrap();
    world.put_metadata(NAMESPACE, b"{}");
    world.run_except(|step| *step == SimulationStep::Arrive(0));
    world.pass(MINUTE + REPEAT_MS, REPEAT_MS);
    assert!(cursors(&world, TOPIC).is_empty());
}

#[test]
fn a_subscription_with_the_name_of_a_replicator_is_left_alone() {
    let mut world = World::new(config());
    let mut producer = ScriptedClient::producing(&mut world, 0, TOPIC);
    let create = |properties| {
        let at = CursorResetTarget {
            position: Position::EARLIEST,
            batch_index: -1,
            excluded: false,
        };
        about(
            CURSOR,
            SubscriptionRequest::Create {
                at,
                properties,
                create_topic: false,
            },
        )
    };
    let forged = world.ask(TOPIC, create(vec![(TARGET_PROPERTY.into(), "b".into())]));
    assert!(
        matches!(forged, Some(AdminResponse::NotAllowed(_))),
        "{forged:?}"
    );
    world.expect_done(TOPIC, create(Vec::new()));
    publish(&mut world, &mut producer, "before", local);
    list(&mut world, &["a", "b"]);
    publish(&mut world, &mut producer, "after", local);
    world.restart();
    assert_eq!(unsent(&mut world), ["after"]);
    list(&mut world, &["a"]);
    assert_eq!(cursors(&world, TOPIC), [CURSOR]);
    assert_eq!(world.stats(TOPIC).subscriptions[CURSOR].backlog, 2);
}

#[test]
fn a_replicator_is_no_subscription_and_the_pump_no_client() {
    let limits = json!({ "max_consumers_per_topic": 1, "max_subscriptions_per_topic": 1 });
    let (mut world, mut client) = replicating(config(), limits);
    let mut pump = attach(&mut world);
    client.send_subscribe(&mut world, say::subscribe(TOPIC, CURSOR, false, 2, 99));
    client.expect_error(&mut world, 99, ServerError::ProducerBusy);
    client.subscribe(&mut world, TOPIC, "s", false, 1);
    let names = world.ask(TOPIC, TopicRequest::Subscriptions);
    assert!(matches!(names, Some(AdminResponse::Names(names)) if names == ["s"]));
    assert_eq!(world.stats(TOPIC).subscriptions.len(), 1);
    assert_eq!(
        (world.totals().subscriptions, world.totals().consumers),
        (1, 1)
    );
    assert!(world.internal_stats(TOPIC).cursors.contains_key(CURSOR));
    for request in [
        SubscriptionRequest::Delete { force: true },
        SubscriptionRequest::ResetToTime(0),
    ] {
        let answer = world.ask(TOPIC, about(CURSOR, request));
        assert!(
            matches!(answer, Some(AdminResponse::NotAllowed(_))),
            "{answer:?}"
        );
    }

    world.cut(client.peer);
    world.run_until_idle();
    world.expect_done(TOPIC, TopicRequest::Delete { force: false });
    pump.expect(&mut world, Type::CloseConsumer);
    pump.send_subscribe(&mut world, say::subscribe(TOPIC, CURSOR, false, 2, 99));
    pump.expect_error(&mut world, 99, ServerError::TopicNotFound);
}

#[test]
fn a_backlog_outlasts_retention_compaction_and_the_expiry_of_what_is_unused() {
    for mut config in [config(), unloading()] {
        config.settings.policies.inactive.delete = true;
        config.settings.policies.expiration_minutes = 1;
        let (mut world, mut producer) = replicating(config, json!({}));
        producer.publish_keyed(&mut world, 0, "key", "old");
        producer.publish_keyed(&mut world, 1, "key", "new");
        producer.producer(&mut world, "empty", 2);
        world.expect_done(TOPIC, TopicRequest::Compact);
        world.cut(producer.peer);
        world.pass(12 * HOUR, 20 * MINUTE);
        assert_eq!(world.totals().topics, 2);
        assert_eq!(unsent(&mut world), ["old", "new"]);
    }
}

#[test]
fn a_replicator_takes_no_entries_away_from_a_reader() {
    let mut config = config();
    config.settings.retention_is_stated = true;
    let (mut world, mut client) = replicating(config, json!({}));
    client.subscribe_with(&mut world, say::reader(TOPIC, "r", 1, 99));
    publish(&mut world, &mut client, "kept", foreign);
    world.pass(12 * HOUR, 20 * MINUTE);
    assert_eq!(client.receive_texts(&mut world, 1, 10), ["kept"]);
    client.close_consumer(&mut world, 1);
    world.pass(HOUR, 20 * MINUTE);
    assert_eq!(world.internal_stats(TOPIC).entries, 0);
}

#[test]
fn a_replicator_loses_its_backlog_to_a_quota_and_only_to_calls_that_name_it() {
    let quota = json!({ "limitSize": 5000, "policy": "consumer_backlog_eviction" });
    let policies = json!({ "backlog_quota_map": { "destination_storage": quota } });
    let (mut world, mut producer) = replicating(config(), policies);
    producer.publish_many(&mut world, 0..20, &"x".repeat(1000));
    assert!(world.stats(TOPIC).backlog_size > 20_000);
    world.pass(3 * MINUTE, MINUTE);
    let stats = outbound(&mut world);
    assert!((1..5).contains(&stats.backlog), "{stats:?}");
    assert_eq!(stats.backlog + stats.expired, 20);
    world.expect_done(TOPIC, TopicRequest::ClearBacklog);
    let before_ms = u64::MAX;
    world.expect_done(TOPIC, TopicRequest::ExpireAll { before_ms });
    assert_eq!(outbound(&mut world).backlog, stats.backlog);
    world.expect_done(TOPIC, about(CURSOR, SubscriptionRequest::SkipAll));
    assert!(unsent(&mut world).is_empty());
}

#[test]
fn an_idle_topic_asks_for_a_reader_only_while_it_has_a_backlog() {
    for clean in [true, false] {
        let (mut world, mut producer) = replicating(unloading(), json!({}));
        create_topics(&mut world, 20);
        publish(&mut world, &mut producer, "late", local);
        world.cut(producer.peer);
        world.pass(2000, 500);
        world.restart_or_crash(clean);
        let mut feed = Feed::open(&mut world);
        for _ in 0..2 {
            world.pass(REPEAT_MS + 1000, 500);
            let wanted = feed.take(&mut world);
            assert!(
                !wanted.is_empty() && wanted.iter().all(|it| it == "t>b"),
                "{wanted:?}"
            );
        }
        assert!((1..=3).contains(&loads(&world)), "{}", loads(&world));
        assert_eq!(world.totals().subscriptions, 0);

        let mut pump = attach(&mut world);
        report_connected(&mut world);
        let got = pump.receive(&mut world, 1, PLENTY);
        confirm(&mut world, &mut pump, &got[0]);
        pump.close_consumer(&mut world, 1);
        world.pass(2000, 500);
        feed.take(&mut world);
        let before = loads(&world);
        world.pass(MINUTE, REPEAT_MS);
        assert_eq!(loads(&world), before);
        // As for any idle topic, the shard stores the topic in a catalog, and closes and deletes
        // its ledger.
        world.pass(48 * HOUR, 20 * MINUTE);
        let before = loads(&world);
        world.disk_paused = true;
        world.pass(10 * MINUTE, REPEAT_MS);
        assert!(feed.take(&mut world).is_empty());
        assert_eq!((loads(&world), world.log_queue(0)), (before, 0));
    }
}

#[test]
fn an_idle_topic_follows_its_list() {
    for start in [ReplicationStart::Earliest, ReplicationStart::Latest] {
        let mut config = unloading();
        config.settings.replication_start_at = start;
        let mut world = World::new(config);
        let mut producer = ScriptedClient::producing(&mut world, 0, TOPIC);
        publish(&mut world, &mut producer, "before", local);
        producer.close_producer(&mut world, 1);
        world.pass(2000, 500);
        list(&mut world, &["a", "b"]);
        world.pass(5 * MINUTE, MINUTE);
        let old = usize::from(start == ReplicationStart::Earliest);
        assert_eq!(Feed::open(&mut world).take(&mut world).len(), old);

        producer.producer(&mut world, TOPIC, 1);
        publish(&mut world, &mut producer, "after", local);
        producer.close_producer(&mut world, 1);
        assert_eq!(unsent(&mut world), ["before", "after"][1 - old..]);
        world.pass(2000, 500);
        list(&mut world, &["a"]);
        world.pass(2 * REPEAT_MS, 1000);
        assert!(cursors(&world, TOPIC).is_empty());
    }
}
