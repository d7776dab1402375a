//! Diagnosis: a cause of waiting is reported while it lasts, with its limit and its start time, and not afterwards.

use std::sync::Arc;

use vela_engine::PerCoreBrokerEngine as _;
use vela_engine::admin::diagnosis::{
    DiagnosisFilter, DiagnosisFinding, DiagnosisQuery, LimitConfigLevel, LimitUnit, WaitDiagnosis,
    WaitReason, WaitSeverity,
};
use vela_engine::admin::{AdminRequest, AdminResponse, BacklogQuotaKind, DispatchRateScope};
use vela_engine::contract::InboundStatus;
use vela_engine::name::TopicName;
use vela_log::Position;
use vela_proto::command_subscribe::SubType;
use vela_proto::{MessageMetadata, ProducerAccessMode};

use super::key_shared::{HIGH, wanting};
use super::quotas::quota;
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::scenario::NAMESPACE;
use vela_simulator::{SimulatedBrokerConfig, World};

/// A connection to core 0 with producer 1 on a topic of core 1.
fn setup(configure: impl FnOnce(&mut SimulatedBrokerConfig)) -> (World, String, ScriptedClient) {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.keep_alive_interval_seconds = 0;
    configure(&mut config);
    World::new(config).with_producer(1)
}

fn publish(world: &mut World, client: &ScriptedClient, count: u64, size: usize) {
    client.send_many(world, 0..count, &"x".repeat(size));
    world.run_until_idle();
}

pub(crate) fn ask(world: &mut World, core: u16, request: AdminRequest) -> AdminResponse {
    let answer = world.request(core, request);
    world.run_until_idle();
    answer.try_recv().unwrap()
}

/// Queries the cores as HTTP does. Returns the findings, page by page.
fn pages(world: &mut World, filter: DiagnosisFilter) -> Vec<Vec<DiagnosisFinding>> {
    world.run_until_idle();
    let AdminResponse::Held(page) = ask(
        world,
        0,
        AdminRequest::Held {
            from: 0,
            role: None,
        },
    ) else {
        panic!("no connections");
    };
    let held = page.held.into_iter().collect();
    let query = Arc::new(DiagnosisQuery {
        filter,
        held,
        ..DiagnosisQuery::default()
    });
    let mut pages = Vec::new();
    for core in 0..world.config.cores {
        let mut next = Some(None);
        while let Some(from) = next {
            let query = Arc::clone(&query);
            let AdminResponse::Findings(page) =
                ask(world, core, AdminRequest::Diagnose { query, from })
            else {
                panic!("no findings");
            };
            pages.push(page.findings);
            next = page.next.map(Some);
        }
    }
    pages
}

pub(crate) fn causes_of(world: &mut World, filter: DiagnosisFilter) -> Vec<WaitReason> {
    let findings = pages(world, filter).into_iter().flatten();
    findings.map(|finding| finding.wait.cause).collect()
}

fn causes(world: &mut World) -> Vec<WaitReason> {
    causes_of(world, DiagnosisFilter::default())
}

/// Checks that there is exactly one finding, with this cause.
#[track_caller]
fn only(world: &mut World, cause: &WaitReason) -> WaitDiagnosis {
    let mut findings = pages(world, DiagnosisFilter::default()).concat();
    assert!(
        findings.len() == 1 && findings[0].wait.cause == *cause,
        "not {cause:?}: {findings:#?}"
    );
    findings.remove(0).wait
}

type Configure = fn(&mut SimulatedBrokerConfig);

#[test]
fn a_rate_is_one_episode_however_often_it_releases() {
    let topic_rate = WaitReason::TopicRate(Some(LimitConfigLevel::Setting));
    let cases: [(Configure, _, _); 3] = [
        (
            |c| c.settings.policies.publish_rate.messages = 10,
            topic_rate.clone(),
            (10, LimitUnit::Messages),
        ),
        (
            |c| {
                c.settings.policies.publish_rate.messages = 500;
                c.settings.policies.publish_rate.bytes = 10_000;
            },
            topic_rate,
            (10_000, LimitUnit::Bytes),
        ),
        (
            |c| c.settings.broker_publisher_throttling_max_message_rate = 10,
            WaitReason::BrokerRate,
            (10, LimitUnit::Messages),
        ),
    ];
    for (configure, cause, limit) in cases {
        let (mut world, _, client) = setup(configure);
        for _episode in 0..2 {
            assert_eq!(causes(&mut world), []);
            let began = world.now.wall_ms;
            publish(&mut world, &client, 100, 1000);
            world.pass(7000, 50);
            let wait = only(&mut world, &cause);
            assert_eq!(
                (wait.since_ms, wait.severity),
                (began, WaitSeverity::Slowed)
            );
            assert_eq!(
                wait.usage.map(|usage| (usage.limit, usage.unit)),
                Some(limit)
            );
            world.pass(7000, 50);
        }
    }
}

#[test]
fn a_producer_without_a_limit_is_told_of_its_connection() {
    let (mut world, _, mut client) = setup(|config| config.namespaces.push("public/free".into()));
    world.put_metadata("resource-group/g", br#"{"publishRateInMsgs":10}"#);
    world.put_metadata(NAMESPACE, br#"{"resource_group_name":"g"}"#);
    client.producer(&mut world, "persistent://public/free/t", 2);
    publish(&mut world, &client, 100, 1);
    let causes = causes(&mut world);
    assert_eq!(causes.len(), 2);
    assert!(
        causes.contains(&WaitReason::GroupRate(Some("g".into()))),
        "{causes:?}"
    );
    assert!(
        causes.contains(&WaitReason::SharedConnection(None)),
        "{causes:?}"
    );
}

#[test]
fn missing_acks_are_blamed_on_a_held_connection() {
    let (mut world, topic, mut client) = setup(|c| c.settings.policies.publish_rate.messages = 10);
    client.consume(&mut world, &topic, "s", false, 7, 1000);
    publish(&mut world, &client, 100, 1);
    let rate = WaitReason::TopicRate(Some(LimitConfigLevel::Setting));
    only(&mut world, &rate);
    world.pass(7500, 100);
    let found = causes(&mut world);
    assert!(
        matches!(
            &found[..],
            [first, WaitReason::AwaitingAcks { .. }, WaitReason::SharedConnection(None)] if *first == rate
        ),
        "{found:?}"
    );
}

#[test]
fn a_disk_that_stands_still_fills_the_smallest_buffer() {
    let cases: [(Configure, _, _); 3] = [
        (
            |c| c.settings.max_pending_publish_requests_per_connection = 20,
            WaitReason::PendingRequests,
            20,
        ),
        (
            |c| c.settings.max_message_publish_buffer_bytes = 100_000,
            WaitReason::PublishBuffer,
            50_000,
        ),
        (
            |c| c.shard.budget_bytes = 65_536,
            WaitReason::LogBuffer,
            65_536,
        ),
    ];
    for (configure, cause, limit) in cases {
        let (mut world, _, client) = setup(configure);
        world.disk_paused = true;
        let began = world.now.wall_ms;
        publish(&mut world, &client, 100, 2000);
        world.advance(100);
        let wait = only(&mut world, &cause);
        let usage = wait.usage.unwrap();
        assert!(usage.limit == limit && usage.value >= limit, "{wait:?}");
        assert_eq!(wait.since_ms, began);
        world.advance(6000);
        assert_eq!(causes(&mut world), [cause, WaitReason::SlowDisk]);
        world.disk_paused = false;
        world.pass(3000, 500);
        assert_eq!(causes(&mut world), []);
    }
}

#[test]
fn a_consumer_whose_read_hangs_is_told_so() {
    let (mut world, topic, mut client) = setup(|c| c.shard.cache_bytes = 0);
    client.subscribe(&mut world, &topic, "s", false, 7);
    for first in 0..20 {
        client.send(&mut world, 1, first, "x");
        world.run_until_idle();
    }
    world.reads_paused = true;
    client.flow(&mut world, 7, 100);
    assert_eq!(causes(&mut world), []);
    world.advance(5000);
    let wait = only(&mut world, &WaitReason::Reading);
    assert_eq!(wait.severity, WaitSeverity::Stopped);
    world.reads_paused = false;
    assert_eq!(causes(&mut world), []);
}

#[test]
fn only_the_connection_over_its_share_is_named() {
    let (mut world, topic, greedy) = setup(|_| {});
    let modest = ScriptedClient::producing(&mut world, 0, &topic);
    world.disk_paused = true;
    publish(&mut world, &modest, 1, 1);
    publish(&mut world, &greedy, 15, 100_000);
    assert_eq!(
        only(&mut world, &WaitReason::FairShare)
            .usage
            .unwrap()
            .limit,
        1 << 20
    );
}

#[test]
fn a_producer_that_does_not_read_its_receipts_is_told_so() {
    let (mut world, _, client) = setup(|config| {
        config.settings.pause_receiving_if_unwritable = true;
        config.settings.write_buffer_high_water_mark = 1000;
    });
    world.conns[client.peer.0].stuck = true;
    publish(&mut world, &client, 100, 1);
    let (conn, now) = (world.conns[client.peer.0].id, world.now);
    world.engine_mut(0).blocked(conn, now);
    world.advance(2000);
    let wait = only(&mut world, &WaitReason::OutboundFull);
    assert_eq!(
        (wait.since_ms, wait.usage.unwrap().limit),
        (now.wall_ms, 1000)
    );
}

#[test]
fn memory_and_a_full_disk_are_named() {
    let (mut world, topic, client) = setup(|_| {});
    let conn = world.conns[client.peer.0].id;
    let hold = |world: &mut World, status| {
        let now = world.now;
        world.engine_mut(0).set_inbound_status(conn, status, now);
        world.advance(6000);
    };
    for (status, cause) in [
        (InboundStatus::Throttled, WaitReason::Memory),
        (InboundStatus::Waiting, WaitReason::FrameMemory),
        (InboundStatus::Blocking, WaitReason::SlowFrame),
    ] {
        hold(&mut world, status);
        assert_eq!(only(&mut world, &cause).severity, WaitSeverity::Stopped);
    }
    hold(&mut world, InboundStatus::Unaffected);
    assert_eq!(causes(&mut world), []);
    world.fill_disk(world.home(&topic).1);
    publish(&mut world, &client, 1, 1);
    assert!(
        matches!(causes(&mut world)[0], WaitReason::LogFailed(text) if text.contains("is full"))
    );
}

#[test]
fn a_producer_in_line_is_told_who_has_the_topic() {
    let (mut world, topic, client) = setup(|_| {});
    let mut command = say::producer(&topic, 2, 99, Some("next"));
    command.producer.as_mut().unwrap().producer_access_mode =
        Some(ProducerAccessMode::WaitForExclusive as i32);
    client.say(&mut world, &command);
    assert!(matches!(
        causes(&mut world)[..],
        [WaitReason::ExclusiveAccess(Some(_))]
    ));
    client.say(&mut world, &say::close_producer(1, 100));
    assert_eq!(causes(&mut world), []);
}

#[test]
fn a_subscription_lacks_permits_then_acks_then_consumers() {
    for shared in [false, true] {
        let (mut world, topic, mut client) = setup(|_| {});
        client.subscribe(&mut world, &topic, "s", shared, 7);
        assert_eq!(causes(&mut world), [], "there is nothing to deliver");
        world.advance(60_000);
        let ran_out = world.now.wall_ms;
        client.flow(&mut world, 7, 2);
        publish(&mut world, &client, 5, 1);
        assert_eq!(
            only(&mut world, &WaitReason::NoPermits(0)).severity,
            WaitSeverity::Slowed
        );
        world.advance(5000);
        let wait = only(&mut world, &WaitReason::NoPermits(0));
        assert_eq!(
            (wait.severity, wait.since_ms),
            (WaitSeverity::Stopped, ran_out)
        );
        client.flow(&mut world, 7, 100);
        let (entries, messages) = (5, 5);
        let wait = only(
            &mut world,
            &WaitReason::AwaitingAcks {
                entries,
                messages,
                is_estimate: false,
            },
        );
        assert_eq!(wait.since_ms, ran_out, "the oldest message counts");
        client.say(&mut world, &say::close_consumer(7, 99));
        assert_eq!(
            only(&mut world, &WaitReason::NoConsumer(5)).since_ms,
            world.now.wall_ms
        );
    }
}

#[test]
fn traffic_does_not_hide_a_consumer_that_never_acknowledges() {
    for shared in [false, true] {
        let (mut world, topic, mut client) = setup(|_| {});
        client.consume(&mut world, &topic, "s", shared, 7, 1000);
        let began = world.now.wall_ms;
        for number in 0..70 {
            client.publish(&mut world, 1, number, "x");
            // The oldest message is sampled every 2 s.
            if !(5..7).contains(&number) {
                assert_eq!(causes(&mut world).is_empty(), number < 5);
            }
            world.advance(1000);
        }
        let (entries, messages) = (70, 70);
        let wait = only(
            &mut world,
            &WaitReason::AwaitingAcks {
                entries,
                messages,
                is_estimate: false,
            },
        );
        assert_eq!(wait.severity, WaitSeverity::Slowed);
        assert!(wait.since_ms < began + 3000);
        for number in 70..100 {
            client.publish(&mut world, 1, number, "x");
            world.advance(20_000);
        }
        let cause = WaitReason::AwaitingAcks {
            entries: 100,
            messages: 100,
            is_estimate: false,
        };
        assert_eq!(only(&mut world, &cause).severity, WaitSeverity::Stopped);
    }
}

#[test]
fn each_limit_of_unacknowledged_messages_is_told_apart() {
    let cases: [(Configure, _); 3] = [
        (
            |c| c.settings.policies.max_unacked_per_consumer = 10,
            WaitReason::ConsumerUnacked,
        ),
        (
            |c| c.settings.policies.max_unacked_per_subscription = 10,
            WaitReason::SubscriptionUnacked,
        ),
        (
            |c| c.settings.max_unacked_messages_per_broker = 20,
            WaitReason::BrokerUnacked,
        ),
    ];
    for (configure, cause) in cases {
        let (mut world, topic, mut client) = setup(configure);
        client.consume(&mut world, &topic, "s", true, 7, 100);
        publish(&mut world, &client, 12, 1);
        let usage = only(&mut world, &cause).usage.unwrap();
        assert_eq!((usage.value, usage.limit), (10, 10));
        let ids = client
            .messages(&mut world)
            .iter()
            .map(DeliveredTestMessage::id)
            .collect();
        client.ack(&mut world, 7, ids, false);
        assert_eq!(causes(&mut world), []);
    }
}

#[test]
fn a_dispatch_rate_is_named_until_the_backlog_is_out() {
    let (mut world, topic, mut client) =
        setup(|c| c.settings.dispatch_throttling_rate.messages = 10);
    publish(&mut world, &client, 50, 1);
    client.consume(&mut world, &topic, "s", true, 7, 100);
    world.run_until_idle();
    let began = world.now.wall_ms;
    world.pass(2500, 50);
    let wait = only(
        &mut world,
        &WaitReason::DispatchRate(DispatchRateScope::Broker, 1),
    );
    assert_eq!((wait.since_ms, wait.usage.unwrap().limit), (began, 10));
    world.pass(4000, 50);
    assert_eq!(causes(&mut world), []);
}

#[test]
fn a_backlog_quota_explains_the_producer_that_it_has_closed() {
    let (mut world, topic, mut client) =
        setup(|c| c.settings.backlog_quota_check_interval_ms = Some(1000));
    client.subscribe(&mut world, &topic, "slow", true, 7);
    world.apply_metadata(
        NAMESPACE,
        quota(BacklogQuotaKind::Size, 5000, "producer_request_hold"),
    );
    publish(&mut world, &client, 10, 1000);
    world.pass(3000, 500);
    let filter = DiagnosisFilter {
        topic: TopicName::parse(&topic).ok(),
        producer: Some("closed".into()),
        ..DiagnosisFilter::default()
    };
    let wait = pages(&mut world, filter).concat().remove(0).wait;
    assert_eq!(wait.cause, WaitReason::BacklogQuota("slow".into()));
    assert!(
        wait.usage
            .is_some_and(|usage| usage.limit == 5000 && usage.value >= 10_000),
        "{wait:?}"
    );
}

#[test]
fn a_consumer_that_does_not_read_fills_its_window() {
    let (mut world, topic, producer) = setup(|_| {});
    let mut consumer = ScriptedClient::connect(&mut world, 0);
    consumer.consume(&mut world, &topic, "s", true, 7, 100);
    world.conns[consumer.peer.0].stuck = true;
    publish(&mut world, &producer, 15, 100_000);
    assert_eq!(
        only(&mut world, &WaitReason::DeliveryWindow)
            .usage
            .unwrap()
            .limit,
        1 << 20
    );
}

#[test]
fn draining_keys_name_their_holder() {
    let (mut world, topic, mut client) = setup(|_| {});
    for (id, name) in [(7, "old"), (8, "new")] {
        assert_eq!(causes(&mut world), []);
        client.join(&mut world, &topic, SubType::KeyShared, id, name);
        client.flow(&mut world, id, 100);
        for key in 0..20 {
            client.publish_keyed(&mut world, id * 20 + key, &format!("k{key}"), "x");
        }
    }
    only(&mut world, &WaitReason::KeysDraining(Some("old".into())));
    client.say(&mut world, &say::close_consumer(7, 99));
    assert_eq!(causes(&mut world), []);
}

#[test]
fn keys_without_an_owner_are_not_called_draining() {
    let (mut world, topic, mut client) = setup(|_| {});
    client.say(&mut world, &wanting(&topic, 7, 99, 0, 100));
    client.flow(&mut world, 7, 100);
    client.publish_keyed(&mut world, 0, HIGH, "x");
    only(&mut world, &WaitReason::KeysUnassigned);
}

#[test]
fn delayed_messages_say_until_when() {
    let (mut world, topic, mut client) = setup(|_| {});
    client.consume(&mut world, &topic, "s", true, 7, 100);
    let until_ms = world.now.wall_ms + 30_000;
    for at in [until_ms + 5000, until_ms] {
        let metadata = MessageMetadata {
            deliver_at_time: Some(at as i64),
            ..Default::default()
        };
        client.send_metadata(&mut world, metadata, b"x");
    }
    only(
        &mut world,
        &WaitReason::Delayed {
            entries: 2,
            until_ms,
        },
    );
}

#[test]
fn a_standby_is_mentioned_only_to_those_who_ask() {
    let (mut world, topic, client) = setup(|_| {});
    for id in [7, 8] {
        let mut subscribe = say::subscribe(&topic, "s", false, id, id);
        subscribe.sub_type = SubType::Failover as i32;
        subscribe.consumer_name = Some("c".into());
        client.send_subscribe(&mut world, subscribe);
        client.flow(&mut world, id, 100);
    }
    world.pass(3000, 1000);
    assert_eq!(causes(&mut world), []);
    let consumer = Some("c".into());
    let found = causes_of(
        &mut world,
        DiagnosisFilter {
            consumer,
            ..DiagnosisFilter::default()
        },
    );
    assert!(
        found.len() == 2
            && found.contains(&WaitReason::None)
            && found.contains(&WaitReason::Standby),
        "{found:?}"
    );
}

#[test]
fn pages_cover_each_subscription_of_the_named_topic_once() {
    let (mut world, topic, mut client) = setup(|_| {});
    client.subscribe(&mut world, &format!("{topic}-other"), "other", true, 1000);
    let names: Vec<_> = (0..300).map(|id| format!("s{id:03}")).collect();
    for (id, name) in (0..).zip(&names) {
        let subscribe = say::subscribe(&topic, name, true, id, 100 + id);
        client.send_subscribe(&mut world, subscribe);
        client.flow(&mut world, id, 1);
    }
    let topic = TopicName::parse(&topic).ok();
    let pages = pages(
        &mut world,
        DiagnosisFilter {
            topic,
            ..DiagnosisFilter::default()
        },
    );
    assert!(pages.iter().all(|page| page.len() < 300));
    let findings = pages.concat();
    assert_eq!(findings.len(), 301, "with the producer");
    let found: Vec<_> = findings
        .into_iter()
        .filter_map(|each| each.subject.subscription)
        .collect();
    assert_eq!(found, names);
}

#[test]
fn an_entry_that_is_rejected_again_and_again_is_a_poison_message() {
    let (mut world, topic, mut client) = setup(|_| {});
    client.consume(&mut world, &topic, "s", true, 7, 1000);
    publish(&mut world, &client, 5, 10);
    let mut ids: Vec<_> = client
        .messages(&mut world)
        .iter()
        .map(DeliveredTestMessage::id)
        .collect();
    let poison = ids.remove(1);
    client.ack(&mut world, 7, ids, false);
    for times in 1..=12 {
        client.say(&mut world, &say::redeliver(7, vec![poison.clone()], None));
        assert_eq!(client.messages(&mut world).len(), 1);
        let position = Position::new(poison.ledger_id as i64, poison.entry_id as i64);
        let cause = WaitReason::Redelivered {
            position,
            times,
            published_ms: 0,
        };
        assert_eq!(
            causes(&mut world),
            Vec::from_iter((times >= 10).then_some(cause))
        );
    }
    client.ack(&mut world, 7, vec![poison], false);
    assert_eq!(causes(&mut world), []);
}

#[test]
fn a_small_backlog_of_an_idle_topic_is_reported() {
    let (mut world, topic, mut client) = setup(|config| config.settings.unload_at_once(true));
    client.subscribe(&mut world, &topic, "s", true, 1);
    publish(&mut world, &client, 2, 1);
    world.cut(client.peer);
    world.elapse(10_000);
    let found = pages(&mut world, DiagnosisFilter::default()).concat();
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].wait.cause, WaitReason::NoConsumer(2));
    assert_eq!(found[0].subject.subscription, None, "the topic is idle");
}
