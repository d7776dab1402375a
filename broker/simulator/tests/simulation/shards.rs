//! Moving shards between cores: what a move preserves and rejects, what idle shards cost, and which
//! topics a policy change affects.

use vela_engine::admin::{AdminRequest, AdminResponse, TopicRequest};
use vela_engine::name::TopicName;
use vela_engine::{PerCoreBrokerEngine as _, ShardParts};
use vela_proto::ServerError;
use vela_proto::base_command::Type;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};

#[test]
fn the_parts_of_a_shard_can_be_sent_to_another_thread() {
    fn is_send<T: Send>() {}
    is_send::<ShardParts>();
}

#[test]
fn idle_shards_have_no_timers() {
    let mut world = World::new(SimulatedBrokerConfig {
        cores: 1,
        shards: 256,
        ..SimulatedBrokerConfig::default()
    });
    world.pass(1000, 1000);
    assert_eq!(world.engine(0).next_wakeup(), None);
}

#[test]
fn a_producer_gets_its_receipts_before_a_move_closes_it() {
    let mut world = World::new(SimulatedBrokerConfig::default());
    let topic = world.topic_on(0, "t");
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.producer(&mut world, &topic, 1);
    world.disk_paused = true;
    client.send(&mut world, 1, 0, "stored");
    world.run_until_idle();
    world.move_shard(0, 1).unwrap();
    client.send(&mut world, 1, 1, "ignored");
    let parked = world.request_topic(&topic, TopicRequest::InternalStats);
    client.expect_silence(&mut world);
    assert_eq!(world.home(&topic).0, 0);
    for to in [0, 1] {
        let again = world.request(0, AdminRequest::MoveShard { shard: 0, to });
        world.run_until_idle();
        assert!(
            matches!(again.try_recv(), Ok(AdminResponse::Conflict(why)) if why.contains("already"))
        );
    }

    world.disk_paused = false;
    assert_eq!(
        client.next(&mut world).command.r#type,
        Type::SendReceipt as i32
    );
    assert_eq!(
        client.next(&mut world).command.r#type,
        Type::CloseProducer as i32
    );
    client.expect_silence(&mut world);
    assert_eq!(world.home(&topic).0, 1);
    assert!(matches!(parked.try_recv(), Ok(AdminResponse::Internal(stats)) if stats.entries == 1));
}

#[test]
fn a_shard_whose_write_fails_stays_where_it_is() {
    let mut world = World::new(SimulatedBrokerConfig::default());
    let topic = world.topic_on(0, "t");
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.producer(&mut world, &topic, 1);
    world.disk_paused = true;
    client.send(&mut world, 1, 0, "lost");
    world.run_until_idle();
    world.move_shard(0, 1).unwrap();
    world.break_disk(0);
    world.disk_paused = false;
    assert_eq!(
        client.next(&mut world).command.r#type,
        Type::SendError as i32
    );
    assert_eq!(world.home(&topic).0, 0, "its memory is ahead of its log");
    assert!(world.move_shard(0, 1).unwrap_err().contains("cannot move"));
    assert!(matches!(
        world.ask(&topic, TopicRequest::Clients),
        Some(AdminResponse::Clients { .. })
    ));
}

#[test]
fn a_move_that_a_full_disk_cancels_closes_no_producer_before_its_receipt() {
    let mut world = World::new(SimulatedBrokerConfig::default());
    let topic = world.topic_on(0, "t");
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.producer(&mut world, &topic, 1);
    world.disk_paused = true;
    client.send(&mut world, 1, 0, "late");
    world.run_until_idle();
    world.move_shard(0, 1).unwrap();
    world.fill_disk(0);
    world.disk_paused = false;
    client.expect_silence(&mut world);
    world.free_disk(0);
    assert_eq!(
        client.next(&mut world).command.r#type,
        Type::SendReceipt as i32
    );
    assert_eq!(
        client.next(&mut world).command.r#type,
        Type::CloseProducer as i32
    );
    assert_eq!(world.home(&topic).0, 0);
}

#[test]
fn a_move_keeps_what_a_reader_has_not_read_until_it_is_back() {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.managed_ledger_max_entries_per_ledger = 1;
    config.settings.keep_alive_interval_seconds = 0;
    config.settings.retention_is_stated = true;
    let mut world = World::new(config);
    let topic = world.topic_on(0, "t");
    let mut client = ScriptedClient::connect(&mut world, 0);
    let (request, mut reader) = (
        client.request(),
        say::subscribe(&topic, "reader", false, 1, 0),
    );
    (reader.request_id, reader.durable) = (request, Some(false));
    client.say(&mut world, &say::subscribe_command(reader));
    client.success(&mut world, request);
    client.producer(&mut world, &topic, 1);
    (0..3).for_each(|id| client.send(&mut world, 1, id, "unread"));
    world.pass(3_600_000, 60_000);
    world.move_shard(0, 1).unwrap();
    let mut entries_after = |ms| {
        world.pass(ms, 1000);
        world.ask(&topic, TopicRequest::Trim);
        match world.ask(&topic, TopicRequest::InternalStats) {
            Some(AdminResponse::Internal(stats)) => stats.entries,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!([entries_after(1000), entries_after(60_000)], [3, 0]);
}

#[test]
fn a_cpp_client_whose_subscribe_meets_a_move_is_told_to_subscribe_again() {
    // The move begins before the SUBSCRIBE, or while the new subscription is written.
    for is_first in [true, false] {
        let (mut world, topic, producer) = World::default().with_producer(0);
        let mut client = ScriptedClient::connect_as(&mut world, 1, "Pulsar-CPP-v4.2.0");
        world.disk_paused = true;
        producer.send(&mut world, 1, 0, "m");
        world.run_until_idle();
        client.send_subscribe(&mut world, say::subscribe(&topic, "s", false, 1, 1));
        if !is_first {
            world.run_until_idle();
        }
        world.move_shard(0, 1).unwrap();
        world.run_until_idle();
        world.disk_paused = false;
        assert_eq!(
            client.settled_kinds(&mut world),
            [Type::Error, Type::CloseConsumer]
        );
        client.discard(&mut world);
        client.subscribe(&mut world, &topic, "s", false, 1);
    }
}

#[test]
fn a_move_waits_some_seconds_for_the_reads_of_a_last_message_id() {
    for (read_ms, is_answered) in [(1000, true), (6000, false)] {
        let (mut world, topic, mut client) =
            World::new(SimulatedBrokerConfig::small_cache()).with_producer(0);
        client.subscribe(&mut world, &topic, "s", false, 1);
        client.publish_many(&mut world, 0..3, "m");
        // Publish markers, which the search for the last message must skip with one read each.
        for sequence_id in 3..9 {
            let marker = vela_proto::MessageMetadata {
                sequence_id,
                marker_type: Some(10),
                ..Default::default()
            };
            world.feed(client.peer, &say::send_metadata(1, marker, &[0; 3000]));
            client.receipt(&mut world);
        }
        world.restart();
        let mut client = ScriptedClient::connect(&mut world, 1);
        client.subscribe_with(&mut world, say::reader(&topic, "r", 1, 1));
        client.say(&mut world, &say::last_message_id(1, 2));
        world.run_except(|step| matches!(step, SimulationStep::ReadBack(_)));
        world.move_shard(0, 1).unwrap();
        world.advance(read_ms);
        assert!(client.next(&mut world).command.close_consumer.is_some());
        if is_answered {
            let answer = client.next(&mut world).command.get_last_message_id_response;
            assert_eq!(answer.unwrap().last_message_id.entry_id, 2);
        } else {
            assert_eq!(client.error(&mut world, 2).0, ServerError::ServiceNotReady);
        }
        assert_eq!(world.home(&topic).0, 1);
    }
}

#[test]
fn a_move_to_nowhere_is_refused() {
    let mut world = World::new(SimulatedBrokerConfig::default());
    for (shard, to, text) in [(2, 0, "there is no shard 2"), (1, 2, "there is no core 2")] {
        let answer = world.request(0, AdminRequest::MoveShard { shard, to });
        world.run_until_idle();
        assert!(
            matches!(answer.try_recv(), Ok(AdminResponse::Conflict(why)) if why.starts_with(text))
        );
    }
}

#[test]
fn the_limit_of_topics_counts_a_shard_once_wherever_it_is() {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.policies.max_topics = 2;
    let mut world = World::new(config);
    let mut client = ScriptedClient::connect(&mut world, 0);
    let topics = ["a", "b", "c"].map(|name| world.topic_on(0, name));
    client.producer(&mut world, &topics[0], 1);
    world.move_shard(0, 1).unwrap();
    client.expect(&mut world, Type::CloseProducer);
    client.producer(&mut world, &topics[1], 2);
    let request = client.request();
    client.say(&mut world, &say::producer(&topics[2], 3, request, None));
    assert_eq!(client.error(&mut world, request).1, vela_engine::TOO_MANY);
}

/// Changes a metadata key, and returns the number of event loop iterations needed to apply the
/// change.
fn turns_after(world: &mut World, key: &str, value: &str) -> usize {
    world.put_metadata(key, value.as_bytes());
    let mut turns = 0;
    while let Some(step) = world.steps().pop() {
        turns += usize::from(matches!(step, SimulationStep::Turn(_)));
        world.apply(step, usize::MAX);
    }
    turns
}

#[test]
fn a_policy_change_reaches_only_its_topics_a_part_in_each_turn() {
    let namespaces = vec!["public/large".into(), "public/large2".into()];
    let mut world = World::new(SimulatedBrokerConfig {
        cores: 1,
        shards: 1,
        namespaces,
        audits: false,
        ..SimulatedBrokerConfig::default()
    });
    let name = |index| format!("persistent://public/large/t{index}");
    let names = (0..5000)
        .map(|index| TopicName::parse(&name(index)).unwrap())
        .collect();
    world.request(
        0,
        AdminRequest::Create {
            names,
            properties: Vec::new(),
        },
    );
    world.run_until_idle();
    let deduplicates = |world: &mut World, index| match world
        .ask(&name(index), TopicRequest::Stats { oldest: false })
    {
        Some(AdminResponse::Stats(stats)) => stats.deduplication,
        other => panic!("{other:?}"),
    };

    let on = r#"{"deduplicationEnabled":true}"#;
    assert!(turns_after(&mut world, "namespace/public/large2", on) <= 2);
    assert!(turns_after(&mut world, "topic-policies/persistent/public/large/t1", on) <= 2);
    assert_eq!(
        [1, 10].map(|index| deduplicates(&mut world, index)),
        [true, false]
    );

    assert!(turns_after(&mut world, "namespace/public/large", on) >= 5);
    assert_eq!(
        [0, 10, 4999].map(|index| deduplicates(&mut world, index)),
        [true; 3]
    );

    // A constant stream of policy changes must not starve the last topic of its update.
    let mut producer = ScriptedClient::connect(&mut world, 0);
    producer.producer(&mut world, &name(999), 1);
    for _ in 0..32 {
        world.put_metadata("namespace/public/large", br#"{"encryption_required":true}"#);
        world.apply(SimulationStep::Notice(0), 1);
        world.apply(SimulationStep::Turn(0), 1);
    }
    assert_eq!(world.totals().producers, 0);
}
