//! Which entries the replication sender (pump) receives, when it is requested, and how its status
//! reports are handled.

use std::collections::BTreeSet;

use serde_json::json;
use vela_codec::replication::stamp;
use vela_engine::admin::replication::{ReplicationFailureStage, ReplicatorState};
use vela_engine::admin::{MessageIdToSkip, SubscriptionRequest};
use vela_engine::authorization::Authorizer;
use vela_engine::metadata::{DispatchRate, MessageAndByteRate};
use vela_log::Position;
use vela_proto::{BaseCommand, CommandGetSchema, MessageMetadata, ServerError, base_command::Type};
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say, transactions as txn};
use vela_simulator::rng::Rng;
use vela_simulator::scenario::{NAMESPACE, policies_key};

use super::{
    Feed, PLENTY, REPEAT_MS, TOPIC, about, attach, config, confirm, connect_pump, foreign, list,
    listing, local, outbound, publish, replicating, report, report_connected, unsent,
};

fn only_to(cluster: &str) -> impl FnOnce(&mut MessageMetadata) {
    move |metadata| metadata.replicate_to = vec![cluster.into()]
}

#[test]
fn entries_that_stay_leave_neither_holes_nor_a_backlog() {
    let (mut world, mut producer) = replicating(config(), json!({}));
    publish(&mut world, &mut producer, "foreign", foreign);
    assert_eq!(outbound(&mut world).backlog, 0);
    let later = world.now.wall_ms.cast_signed() + 60_000;
    publish(&mut world, &mut producer, "delayed", |it| {
        it.deliver_at_time = Some(later)
    });
    for cluster in ["__local__", "b", "c"] {
        publish(&mut world, &mut producer, cluster, only_to(cluster));
    }
    let mut pump = attach(&mut world);
    let got = pump.receive(&mut world, 1, PLENTY);
    assert_eq!(
        Vec::from_iter(got.iter().map(DeliveredTestMessage::text)),
        ["delayed", "b"]
    );
    let state = world.logged(TOPIC);
    let opened_ms = state.ledgers.current().unwrap().opened_ms;
    assert_eq!(got[0].epoch, Some(stamp(state.created_ms, opened_ms)));

    confirm(&mut world, &mut pump, &got[0]);
    assert_eq!(outbound(&mut world).backlog, 3);
    confirm(&mut world, &mut pump, &got[1]);
    let stats = outbound(&mut world);
    assert_eq!((stats.backlog, stats.messages_out), (0, 2));
    assert_eq!(world.stats(TOPIC).messages_out, 0);
}

#[test]
fn the_permits_of_the_pump_are_bytes() {
    let (mut world, mut producer) = replicating(config(), json!({}));
    producer.publish_many(&mut world, 0..10, &"x".repeat(1000));
    let mut pump = attach(&mut world);
    let cost = pump.receive(&mut world, 1, 1)[0].permits.unwrap();
    assert!((1000..1200).contains(&cost), "{cost}");
    assert!(pump.receive(&mut world, 1, cost - 1).is_empty());
    assert_eq!(pump.receive(&mut world, 1, 3 * cost).len(), 3);
    assert_eq!(world.totals().counters.messages_out, 0);
}

#[test]
fn only_markers_of_replicated_subscriptions_travel() {
    let mut config = config();
    config.settings.replication_start_at = vela_config::ReplicationStart::Earliest;
    let (mut world, mut producer) = replicating(config, json!({}));
    list(&mut world, &["a"]);
    for kind in [10, 13, 20] {
        publish(&mut world, &mut producer, &kind.to_string(), |it| {
            it.marker_type = Some(kind)
        });
    }
    list(&mut world, &["a", "b"]);
    assert_eq!(unsent(&mut world), ["10", "13"]);
}

#[test]
fn entries_of_a_transaction_travel_once_it_is_committed() {
    for (commit, expected) in [(true, &["inside", "behind"][..]), (false, &["behind"])] {
        let (mut world, mut client) = replicating(config(), json!({}));
        client.say(&mut world, &txn::begin(0, 60_000));
        let id = txn::opened(&client.next(&mut world).command);
        client.say(&mut world, &txn::add_topics(id, &[TOPIC.into()]));
        client.next(&mut world);
        world.feed(client.peer, &txn::send(id, 1, world.now.wall_ms, "inside"));
        client.receipt(&mut world);
        publish(&mut world, &mut client, "behind", local);
        let mut pump = attach(&mut world);
        assert!(pump.receive(&mut world, 1, PLENTY).is_empty());
        client.say(&mut world, &txn::end(id, commit));
        assert_eq!(pump.texts(&mut world), expected);
    }
}

#[test]
fn an_entry_that_has_outlived_the_ttl_is_not_sent() {
    let (mut world, mut producer) = replicating(config(), json!({ "message_ttl_in_seconds": 10 }));
    publish(&mut world, &mut producer, "old", local);
    world.elapse(11_000);
    publish(&mut world, &mut producer, "fresh", local);
    assert_eq!(unsent(&mut world), ["fresh"]);
    assert_eq!(outbound(&mut world).expired, 1);
}

#[test]
fn a_replicator_asks_again_and_again_while_it_has_work_and_no_reader() {
    let (mut world, mut producer) = replicating(config(), json!({}));
    let mut feed = Feed::open(&mut world);
    assert_eq!(feed.take(&mut world), ["t>b"], "it is new");
    assert!(!outbound(&mut world).connected);
    report_connected(&mut world);
    world.elapse(REPEAT_MS);
    publish(&mut world, &mut producer, "foreign", foreign);
    assert!(feed.take(&mut world).is_empty());

    publish(&mut world, &mut producer, "first", local);
    assert_eq!(feed.take(&mut world), ["t>b"]);
    producer.publish_many(&mut world, 0..50, &"x".repeat(1000));
    assert!(feed.take(&mut world).is_empty());
    world.elapse(REPEAT_MS);
    assert_eq!(feed.take(&mut world), ["t>b"]);
    assert_eq!(world.reads_done, 0, "the first entry is not read again");

    let mut pump = attach(&mut world);
    assert_eq!(pump.receive(&mut world, 1, PLENTY).len(), 51);
    world.elapse(REPEAT_MS);
    assert!(feed.take(&mut world).is_empty());
    world.cut(pump.peer);
    assert_eq!(feed.take(&mut world), ["t>b"]);
}

#[test]
fn a_refused_entry_is_named_until_it_is_skipped() {
    let (mut world, mut producer) = replicating(config(), json!({}));
    publish(&mut world, &mut producer, "refused", local);
    world.elapse(3000);
    publish(&mut world, &mut producer, "next", local);
    let mut pump = attach(&mut world);
    let got = pump.receive(&mut world, 1, PLENTY);
    let position = Position::new(got[0].ledger.cast_signed(), 0);
    let waiting = |length| ReplicatorState::Waiting {
        cause: ReplicationFailureStage::Entry,
        text: "€".repeat(length),
        entry: Some(position),
        is_over_quota: false,
    };
    let since_ms = world.now.wall_ms;
    report(&mut world, waiting(1));
    world.elapse(1000);
    report(&mut world, waiting(1000));
    let stats = outbound(&mut world);
    assert_eq!(
        (stats.connected, stats.since_ms, stats.delay_ms),
        (false, since_ms, 4000)
    );
    assert_eq!(stats.state, Some(waiting(170)));

    let id = MessageIdToSkip {
        position,
        batch_index: None,
        first_chunk: None,
    };
    world.expect_done(
        TOPIC,
        about("pulsar.repl.b", SubscriptionRequest::SkipIds(vec![id])),
    );
    pump.expect(&mut world, Type::CloseConsumer);
    let stats = outbound(&mut world);
    assert_eq!((stats.state, stats.delay_ms), (None, 1000));
    let mut pump = attach(&mut world);
    report(&mut world, waiting(1));
    assert_eq!(pump.receive_texts(&mut world, 1, PLENTY), ["next"]);
    assert_eq!(outbound(&mut world).state, None);
}

#[test]
fn a_skip_restarts_the_pump_so_that_it_drops_the_entries_that_it_holds() {
    for (request, left) in [
        (SubscriptionRequest::Skip(2), &["3"][..]),
        (SubscriptionRequest::SkipAll, &[]),
    ] {
        let (mut world, mut producer) = replicating(config(), json!({}));
        for text in ["1", "2", "3"] {
            publish(&mut world, &mut producer, text, local);
        }
        let mut pump = attach(&mut world);
        assert_eq!(pump.receive_texts(&mut world, 1, PLENTY), ["1", "2", "3"]);
        world.expect_done(TOPIC, about("pulsar.repl.b", request));
        pump.expect(&mut world, Type::CloseConsumer);
        let mut pump = attach(&mut world);
        assert_eq!(pump.receive_texts(&mut world, 1, PLENTY), left);
    }
}

#[test]
fn the_narrowest_rate_of_replicators_counts_entries_and_no_other_rate_applies() {
    let rate = |messages: u64| json!({ "dispatchThrottlingRateInMsg": messages });
    for expected in [30, 20, 10] {
        let mut config = config();
        let limit = MessageAndByteRate {
            messages: 30,
            bytes: 0,
        };
        config.settings.policies.replicator_rate = DispatchRate {
            limit,
            period_seconds: 1,
            relative: false,
        };
        config.settings.dispatch_throttling_rate.messages = 1;
        let mut policies = json!({ "topicDispatchRate": { "a": rate(1) }, "subscriptionDispatchRate": { "a": rate(1) } });
        if expected <= 20 {
            policies["replicatorDispatchRate"] = json!({ "a": rate(20), "b": rate(1) });
        }
        let (mut world, mut producer) = replicating(config, policies);
        if expected == 10 {
            let own = json!({ "replicatorDispatchRate": rate(10) });
            world.apply_metadata(&policies_key(TOPIC), own.to_string());
        }
        for _ in 0..70 {
            publish(&mut world, &mut producer, "x", |it| {
                it.num_messages_in_batch = Some(5)
            });
        }
        let mut pump = attach(&mut world);
        assert_eq!(pump.receive(&mut world, 1, PLENTY).len(), expected);
        assert!(outbound(&mut world).throttled.is_some());
        world.pass(8000, 500);
        assert_eq!(pump.messages(&mut world).len(), 70 - expected);
    }
}

#[test]
fn the_pump_needs_no_credentials_and_meets_no_limit_of_consumers() {
    let policies = json!({
        "clusterSubscribeRate": { "a": { "subscribeThrottlingRatePerConsumer": 1, "ratePeriodInSecond": 60 } },
        "subscription_types_enabled": ["Shared"],
        "max_unacked_messages_per_consumer": 1,
    });
    let (mut world, mut producer) = replicating(config(), policies.clone());
    producer.publish_many(&mut world, 0..3, "x");
    let settings = &mut world.config.settings;
    (
        settings.authentication_enabled,
        settings.max_clients_per_connection,
    ) = (true, 1);
    settings.authorizer = Authorizer::of(&vela_config::Settings {
        authorization_enabled: true,
        ..Default::default()
    });
    world.restart();
    assert_eq!(unsent(&mut world).len(), 3);

    let mut pump = attach(&mut world);
    world.apply_metadata("tenant/public", r#"{"adminRoles":["admin"]}"#);
    world.apply_metadata(NAMESPACE, listing(&["a", "b", "c"], policies));
    pump.subscribe(&mut world, TOPIC, "pulsar.repl.c", false, 2);
    assert_eq!(pump.receive(&mut world, 1, PLENTY).len(), 3);
    let request = CommandGetSchema {
        topic: TOPIC.into(),
        ..Default::default()
    };
    pump.say(
        &mut world,
        &BaseCommand {
            get_schema: Some(request),
            ..say::base(Type::GetSchema)
        },
    );
    let answer = pump.next(&mut world).command.get_schema_response.unwrap();
    assert_eq!(answer.error_code, Some(ServerError::TopicNotFound as i32));
}

#[test]
fn a_non_persistent_topic_sends_what_the_pump_can_take_now() {
    let topic = "non-persistent://public/default/n";
    let (mut world, _) = replicating(config(), json!({}));
    report_connected(&mut world);
    let mut feed = Feed::open(&mut world);
    feed.take(&mut world);
    let mut producer = ScriptedClient::producing(&mut world, 0, topic);
    let mut pump = connect_pump(&mut world);
    for _ in 0..2 {
        assert_eq!(feed.take(&mut world), ["n>b"]);
        publish(&mut world, &mut producer, "dropped", local);
        pump.consume(&mut world, topic, "pulsar.repl.b", false, 1, PLENTY);
        world.elapse(REPEAT_MS);
        publish(&mut world, &mut producer, "foreign", foreign);
        publish(&mut world, &mut producer, "sent", local);
        assert_eq!(pump.texts(&mut world), ["sent"]);
        pump.close_consumer(&mut world, 1);
    }
    assert_eq!(world.totals().counters.messages_dropped, 2);
    list(&mut world, &["a"]);
    assert!(world.stats(topic).replicators.is_empty());
}

#[test]
fn the_cursor_passes_no_unconfirmed_entry_through_crashes_moves_and_unloads() {
    for seed in 0..12 {
        let (mut rng, mut config) = (Rng::new(seed), config());
        config.settings.unload_at_once(seed % 2 == 0);
        let (mut world, first) = replicating(config, json!({}));
        world.cut(first.peer);
        let mut owed = BTreeSet::new();
        for round in 0..8 {
            let mut producer = ScriptedClient::producing(&mut world, 0, TOPIC);
            let mut pump = attach(&mut world);
            for step in 0..20 {
                let text = format!("{round} {step:02} {:500}", "");
                match rng.below(4) {
                    0 => publish(&mut world, &mut producer, &text, foreign),
                    1 => {
                        let permits = 1 << rng.below(12);
                        let got = pump.receive(&mut world, 1, permits);
                        if let Some(last) = got.get(rng.below(4) as usize) {
                            confirm(&mut world, &mut pump, last);
                            owed.retain(|it| *it > last.text());
                        }
                    }
                    _ => {
                        publish(&mut world, &mut producer, &text, local);
                        owed.insert(text);
                    }
                }
            }
            world.cut(producer.peer);
            world.cut(pump.peer);
            match rng.below(3) {
                0 => world.restart_or_crash(false),
                1 => world.move_shard(0, 1 - world.routing.owner(0)).unwrap(),
                _ => {}
            }
            world.pass(2000, 1000);
            assert!(unsent(&mut world).iter().eq(&owed), "seed {seed}");
        }
    }
}
