//! Counters and gauges stay correct when messages, clients, subscriptions and topics are removed.

use serde_json::json;
use vela_engine::PerCoreBrokerEngine as _;
use vela_engine::admin::{
    AdminRequest, AdminResponse, CursorResetTarget, MetricValues, SubscriptionRequest,
    TopicRequest, TopicStats, TrafficTotals,
};
use vela_log::Position;
use vela_proto::KeyValue;

use super::metrics::page;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::scenario::NAMESPACE;
use vela_simulator::{SimulatedBrokerConfig, World};

const MESSAGES: u64 = 10;
const CONSUMER: u64 = 7;

/// A topic with one subscription `s` that was sent every message and has acknowledged none.
struct Scene {
    world: World,
    topic: String,
    client: ScriptedClient,
}

impl Scene {
    fn new(durable: bool, domain: &str) -> Scene {
        let mut config = SimulatedBrokerConfig::default();
        config.settings.keep_alive_interval_seconds = 0;
        let mut world = World::new(config);
        let topic = format!("{domain}://public/default/t");
        let mut client = ScriptedClient::producing(&mut world, 0, &topic);
        let request_id = client.request();
        let mut subscribe = say::subscribe(&topic, "s", durable, CONSUMER, request_id);
        subscribe.durable = Some(durable);
        subscribe.subscription_properties = vec![KeyValue {
            key: "k".into(),
            value: "v".into(),
        }];
        client.subscribe_with(&mut world, subscribe);
        client.flow(&mut world, CONSUMER, MESSAGES as u32);
        for number in 0..MESSAGES {
            client.send(&mut world, 1, number, "hello");
            world.run_until_idle();
        }
        assert_eq!(client.messages(&mut world).len() as u64, MESSAGES);
        Scene {
            world,
            topic,
            client,
        }
    }

    fn ask(&mut self, request: TopicRequest) {
        self.world.expect_done(&self.topic, request);
    }

    fn ask_subscription(&mut self, request: SubscriptionRequest) {
        let name = "s".to_owned();
        self.ask(TopicRequest::Subscription { name, request });
    }

    fn stats(&mut self) -> Option<Box<TopicStats>> {
        match self
            .world
            .ask(&self.topic, TopicRequest::Stats { oldest: false })
        {
            Some(AdminResponse::Stats(stats)) => Some(stats),
            _ => None,
        }
    }

    /// The topic's metrics, with those of its subscriptions added.
    fn values(&mut self) -> MetricValues {
        let (home, _) = self.world.home(&self.topic);
        let topic = page(&mut self.world, home).topics.remove(0);
        let mut values = topic.own.unwrap();
        for sub in &topic.subscriptions {
            values.add_subscription(&sub.values);
        }
        values
    }

    /// The counters of the namespace, and of the core.
    fn totals(&mut self) -> (Option<TrafficTotals>, TrafficTotals) {
        let (home, _) = self.world.home(&self.topic);
        let totals = page(&mut self.world, home).totals.unwrap();
        (
            totals.namespaces.get("public/default").copied(),
            totals.core,
        )
    }
}

type Event = fn(&mut Scene);

/// Each kind of removal, and whether the topic keeps its counters afterwards.
const DEPARTURES: [(&str, bool, Event); 6] = [
    ("close", true, |s| {
        s.client
            .say(&mut s.world, &say::close_consumer(CONSUMER, 90))
    }),
    ("disconnect", true, |s| s.world.hang_up(s.client.peer)),
    ("unsubscribe", true, |s| {
        s.client
            .say(&mut s.world, &say::unsubscribe(CONSUMER, 90, false))
    }),
    ("delete subscription", true, |s| {
        s.ask_subscription(SubscriptionRequest::Delete { force: true })
    }),
    ("unload", false, |s| s.ask(TopicRequest::Unload)),
    ("delete topic", false, |s| {
        s.ask(TopicRequest::Delete { force: true })
    }),
];

#[test]
fn counters_survive_every_departure() {
    for (durable, domain) in [
        (true, "persistent"),
        (false, "persistent"),
        (false, "non-persistent"),
    ] {
        for ((what, kept, event), scraped) in DEPARTURES
            .iter()
            .flat_map(|each| [(each, true), (each, false)])
        {
            let case = format!("{what}, durable: {durable}, {domain}, scraped before: {scraped}");
            let mut scene = Scene::new(durable, domain);
            let before = scene.stats().unwrap();
            assert!(before.bytes_out > 0, "{case}");
            let expected = TrafficTotals {
                messages_in: MESSAGES,
                messages_out: MESSAGES,
                bytes_in: before.bytes_in,
                bytes_out: before.bytes_out,
                evictions: [0; 2],
            };
            if scraped {
                assert_eq!(scene.totals(), (Some(expected), expected), "{case}");
            }
            event(&mut scene);
            scene.world.run_until_idle();
            for _ in 0..2 {
                assert_eq!(scene.totals(), (Some(expected), expected), "{case}");
            }
            let Some(after) = scene.stats() else {
                assert!(!kept, "{case}");
                continue;
            };
            let out = if *kept {
                (MESSAGES, before.bytes_out)
            } else {
                (0, 0)
            };
            let values = scene.values();
            assert_eq!((after.messages_out, after.bytes_out), out, "{case}");
            assert_eq!((values.messages_out, values.bytes_out), out, "{case}");
            assert_eq!((values.consumers, values.unacked), (0, 0), "{case}");
        }
    }
}

#[test]
fn the_namespace_counts_on_after_an_unload_and_the_core_after_the_namespace() {
    let mut scene = Scene::new(true, "persistent");
    scene.ask(TopicRequest::Unload);
    let mut client = ScriptedClient::producing(&mut scene.world, 0, &scene.topic);
    client.publish(&mut scene.world, 1, 0, "more");
    let (namespace, core) = scene.totals();
    assert_eq!((namespace, core.messages_in), (Some(core), MESSAGES + 1));
    scene.ask(TopicRequest::Delete { force: true });
    let (home, _) = scene.world.home(&scene.topic);
    scene
        .world
        .engine_mut(home)
        .metadata_changed(NAMESPACE, None);
    assert_eq!(scene.totals(), (None, core));
}

#[test]
fn a_topic_that_is_deleted_between_two_pages_is_counted_once() {
    let mut scene = Scene::new(true, "persistent");
    let (core, _) = scene.world.home(&scene.topic);
    let mut next_page = |from| {
        let request = AdminRequest::Metrics {
            from,
            clients: false,
            things: 1,
        };
        let answer = scene.world.request(core, request);
        scene.world.run_until_idle();
        scene
            .world
            .ask(&scene.topic, TopicRequest::Delete { force: true });
        match answer.try_recv() {
            Ok(AdminResponse::Metrics(page)) => page,
            other => panic!("{other:?}"),
        }
    };
    let next = next_page(None).next;
    assert!(next.is_some());
    let totals = next_page(next).totals.unwrap().core;
    assert_eq!(
        (totals.messages_in, totals.messages_out),
        (MESSAGES, MESSAGES)
    );
}

#[test]
fn gauges_follow_messages_that_go_away_and_counters_do_not() {
    const END: CursorResetTarget = CursorResetTarget {
        position: Position::LATEST,
        batch_index: -1,
        excluded: false,
    };
    let removals: [(&str, Event); 6] = [
        ("skip", |s| {
            s.ask_subscription(SubscriptionRequest::Skip(MESSAGES))
        }),
        ("skip all", |s| {
            s.ask_subscription(SubscriptionRequest::SkipAll)
        }),
        ("expire", |s| {
            s.ask_subscription(SubscriptionRequest::ExpireBefore(u64::MAX))
        }),
        ("reset", |s| {
            s.ask_subscription(SubscriptionRequest::ResetTo(END))
        }),
        ("clear", |s| s.ask(TopicRequest::ClearBacklog)),
        ("truncate", |s| s.ask(TopicRequest::Truncate)),
    ];
    for (what, removal) in removals {
        let mut scene = Scene::new(true, "persistent");
        let (totals, before) = (scene.totals(), scene.values());
        assert_eq!((before.backlog, before.unacked), (MESSAGES, MESSAGES));
        removal(&mut scene);
        let (stats, after) = (scene.stats().unwrap(), scene.values());
        let gauges = [
            after.backlog,
            after.backlog_size,
            after.unacked,
            after.in_replay,
            after.oldest_ms,
            stats.backlog_size,
        ];
        assert_eq!(gauges, [0; 6], "{what}");
        assert_eq!(
            (stats.messages_out, scene.totals()),
            (MESSAGES, totals),
            "{what}"
        );
    }
}

#[test]
fn evictions_stay_counted_when_their_topic_is_deleted() {
    let mut scene = Scene::new(true, "persistent");
    let quota = json!({"limitSize": 100, "limitTime": -1, "policy": "consumer_backlog_eviction"});
    scene.world.apply_metadata(
        NAMESPACE,
        json!({"backlog_quota_map": {"destination_storage": quota}}).to_string(),
    );
    scene.world.pass(61_000, 1000);
    let evictions = scene.stats().unwrap().quota.evictions;
    assert!(evictions[0] > 0);
    let (home, _) = scene.world.home(&scene.topic);
    assert!(scene.world.engine(home).stats().quota_checks.count() > 0);
    scene.ask(TopicRequest::Delete { force: true });
    assert_eq!(scene.totals().1.evictions, evictions);
}

#[test]
fn a_reader_has_properties_and_adds_nothing_to_the_backlog_size_of_its_topic() {
    for durable in [true, false] {
        let mut scene = Scene::new(durable, "persistent");
        let (stats, values) = (scene.stats().unwrap(), scene.values());
        let sub = &stats.subscriptions["s"];
        assert_eq!(sub.properties, [("k".to_owned(), "v".to_owned())]);
        assert!(sub.backlog_size > 0);
        let size = if durable { sub.backlog_size } else { 0 };
        assert_eq!((stats.backlog_size, values.backlog_size), (size, size));
        assert_eq!(values.oldest_ms > 0, durable);
    }
}

#[test]
fn time_stamps_do_not_follow_the_rounding_of_the_clocks() {
    let mut scene = Scene::new(true, "persistent");
    let consumed = |scene: &mut Scene| scene.stats().unwrap().subscriptions["s"].last_consumed_ms;
    let first = consumed(&mut scene);
    scene.world.now.wall_ms += 1;
    assert_eq!(consumed(&mut scene), first);
    scene.world.now.wall_ms += 60_000;
    assert_eq!(consumed(&mut scene), first + 60_001);
}

#[test]
fn a_rate_in_both_units_counts_events_of_both() {
    let mut scene = Scene::new(true, "persistent");
    let rate = json!({"dispatchThrottlingRateInMsg": 2, "dispatchThrottlingRateInByte": 1000, "ratePeriodInSecond": 1});
    scene.world.apply_metadata(
        "topic-policies/persistent/public/default/t",
        json!({"subscriptionDispatchRate": rate}).to_string(),
    );
    scene.client.say(
        &mut scene.world,
        &say::redeliver(CONSUMER, Vec::new(), None),
    );
    scene.client.flow(&mut scene.world, CONSUMER, 100);
    scene.world.run_until_idle();
    let events = scene.stats().unwrap().subscriptions["s"].throttle.events;
    assert_eq!(events, [[1, 1], [0, 0], [0, 0]]);
}

#[test]
fn connections_are_counted_by_how_their_handshake_ended() {
    let mut world = World::default();
    let good = ScriptedClient::connect_with(&mut world, 0, &say::connect());
    let (silent, wrong) = (
        ScriptedClient::open(&mut world, 0),
        ScriptedClient::open(&mut world, 0),
    );
    wrong.say(&mut world, &say::flow(1, 1));
    world.run_until_idle();
    for client in [good, silent] {
        world.hang_up(client.peer);
    }
    world.run_until_idle();
    let counters = world.engine(0).stats().counters;
    let counted = [
        counters.connections_created,
        counters.connections_established,
        counters.connections_failed,
    ];
    assert_eq!(counted, [3, 1, 2]);
}
