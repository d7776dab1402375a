//! Ledgers, checkpoints, and what a restart finds.

use vela_log::wal::Wal;
use vela_test_support::memory::TornWrite;

use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::{SimulatedBrokerConfig, World};

pub(crate) fn small() -> SimulatedBrokerConfig {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.managed_ledger_max_entries_per_ledger = 10;
    config.settings.checkpoint_interval_bytes = 64 << 10;
    config.shard.block_bytes = 4096;
    config.shard.cache_bytes = 64 << 10;
    config.wal.segment_bytes = 64 << 10;
    config.wal.uncommitted_bytes_max = 1 << 20;
    config
}

#[test]
fn ledgers_roll_and_are_trimmed_when_every_cursor_has_passed() {
    let (mut world, topic, mut client) = World::new(small()).with_producer(1);
    let (_, shard) = world.home(&topic);
    client.subscribe(&mut world, &topic, "s", false, 7);
    client.subscribe(&mut world, &topic, "slow", false, 8);
    client.flow(&mut world, 7, 100_000);
    let text = "w".repeat(3000);
    let mut ledgers = std::collections::BTreeSet::new();
    for i in 0..200 {
        let (_, ledger, entry) = client.publish(&mut world, 1, i, &text);
        ledgers.insert(ledger);
        assert_eq!(entry, i % 10);
        let got = client.messages(&mut world);
        client.ack_all(&mut world, 7, &got);
    }
    assert_eq!(ledgers.len(), 20);
    assert!(world.checkpoints_done > 3, "{}", world.checkpoints_done);
    assert_eq!(
        world.dropped_segments, 0,
        "the slow subscription holds them"
    );
    // The slow subscription reads entries that are no longer cached.
    let got = client.receive(&mut world, 8, 100_000);
    assert_eq!(got.len(), 200);
    assert!(world.reads_done > 10, "{}", world.reads_done);
    client.ack(&mut world, 8, vec![got[199].id()], true);
    for i in 200..260 {
        client.publish(&mut world, 1, i, &text);
        let got = client.messages(&mut world);
        for consumer in [7, 8] {
            client.ack(
                &mut world,
                consumer,
                got.iter()
                    .filter(|m| m.consumer == consumer)
                    .map(|m| m.id())
                    .collect(),
                false,
            );
        }
    }
    assert!(world.dropped_segments > 8, "{}", world.dropped_segments);
    let left: u64 = world
        .wal(shard)
        .segments()
        .iter()
        .map(|segment| segment.bytes)
        .sum();
    assert!(left < 400 << 10, "{left} bytes are left");
    world.restart();
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.consume(&mut world, &topic, "s", false, 7, 100);
    client.expect_silence(&mut world);
}

#[test]
fn a_restart_keeps_topics_subscriptions_cursors_and_batches() {
    for clean in [true, false] {
        let (mut world, topic, mut client) = World::new(small()).with_client(1);
        let name = client.producer(&mut world, &topic, 1);
        // Without a subscription nothing would be kept beyond the ledger.
        client.subscribe(&mut world, &topic, "s", true, 7);
        for i in 0..25 {
            client.send_batch(&mut world, 1, i, 10, &format!("m{i:02}"));
        }
        let got = client.receive(&mut world, 7, 1000);
        assert_eq!(got.len(), 25);
        // Acknowledges all batches except 3, 4 and 20, and half of batch 4.
        let mut acks: Vec<_> = got
            .iter()
            .enumerate()
            .filter(|(i, _)| ![3, 4, 20].contains(i))
            .map(|(_, m)| m.id())
            .collect();
        let mut half = got[4].id();
        half.ack_set = vec![0b11111];
        acks.push(half);
        client.ack(&mut world, 7, acks, false);
        world.restart_or_crash(clean);
        assert_eq!(
            (world.totals().topics, world.totals().subscriptions),
            (1, 1)
        );
        let mut client = ScriptedClient::connect(&mut world, 1);
        client.consume(&mut world, &topic, "s", true, 7, 1000);
        let got = client.messages(&mut world);
        let seen: Vec<_> = got
            .iter()
            .map(|m| (m.text(), m.permits.unwrap(), m.ack_set.clone()))
            .collect();
        let whole = Vec::<i64>::new();
        let expected = [
            ("m03".to_owned(), 10, whole.clone()),
            ("m04".to_owned(), 5, vec![0b11111]),
            ("m20".to_owned(), 10, whole),
        ];
        assert_eq!(seen, expected);
        assert_ne!(
            client.producer(&mut world, &topic, 1),
            name,
            "a generated name is never used again"
        );
        client.send(&mut world, 1, 0, "new");
        assert_eq!(client.texts(&mut world), ["new"]);
    }
}

/// A message with a receipt must survive a crash; a message without one may or may not.
#[test]
fn what_was_not_synced_was_not_acknowledged() {
    for keep in [
        TornWrite::Nothing,
        TornWrite::Prefix(4096),
        TornWrite::Prefix(200),
        TornWrite::All,
    ] {
        let (mut world, topic, mut client) = World::new(small()).with_producer(1);
        client.publish(&mut world, 1, 0, "safe");
        world.disk_paused = true;
        client.send_many(&mut world, 1..5, "unsafe");
        client.expect_silence(&mut world);
        world.crash(|_, _| keep);
        world.disk_paused = false;
        let mut client = ScriptedClient::connect(&mut world, 0);
        client.consume(&mut world, &topic, "s", false, 7, 100);
        let texts = client.texts(&mut world);
        assert_eq!(texts[0], "safe");
        match keep {
            TornWrite::Nothing => assert_eq!(texts.len(), 1),
            TornWrite::All => assert_eq!(texts.len(), 5),
            TornWrite::Prefix(_) => assert!(texts.len() <= 5),
        }
    }
}

#[test]
fn sixty_thousand_holes_survive() {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.policies.max_unacked_per_consumer = 0;
    config.settings.policies.max_unacked_per_subscription = 0;
    config.settings.max_pending_publish_requests_per_connection = 0;
    let (mut world, topic, mut client) = World::new(config).with_producer(1);
    client.consume(&mut world, &topic, "s", true, 7, 1_000_000);
    client.send_many(&mut world, 0..120_000, "h");
    let got = client.messages(&mut world);
    assert_eq!(got.len(), 120_000);
    client.inbox.clear();
    for part in got.chunks(10_000) {
        client.ack(
            &mut world,
            7,
            part.iter().skip(1).step_by(2).map(|m| m.id()).collect(),
            false,
        );
    }
    for clean in [false, true] {
        world.restart_or_crash(clean);
        let mut client = ScriptedClient::connect(&mut world, 0);
        client.consume(&mut world, &topic, "s", true, 7, 1_000_000);
        let again = client.messages(&mut world);
        assert_eq!(again.len(), 60_000);
        assert!(
            again
                .iter()
                .zip(got.iter().step_by(2))
                .all(|(a, b)| (a.ledger, a.entry) == (b.ledger, b.entry))
        );
        let stats = client.consumer_stats(&mut world, 7);
        assert_eq!(stats.msg_backlog, Some(60_000));
    }
}

/// A cumulative acknowledgment whose set leaves the last messages of a batch out clears nothing below its highest open
/// message.
#[test]
fn a_cumulative_ack_of_the_end_of_a_batch_is_kept() {
    for clean in [true, false] {
        let (mut world, topic, mut client) = World::new(small()).with_producer(1);
        client.subscribe(&mut world, &topic, "s", false, 7);
        for i in 0..2 {
            client.send_batch(&mut world, 1, i, 10, "m");
        }
        let got = client.receive(&mut world, 7, 1000);
        // The entry before the batch is already acknowledged.
        client.ack(&mut world, 7, vec![got[0].id()], true);
        let mut id = got[1].id();
        id.ack_set = vec![0b1_1111];
        client.ack(&mut world, 7, vec![id.clone()], true);
        // Repeating the acknowledgment changes nothing and loses nothing.
        client.ack(&mut world, 7, vec![id], true);
        world.restart_or_crash(clean);
        let mut client = ScriptedClient::connect(&mut world, 1);
        client.consume(&mut world, &topic, "s", false, 7, 1000);
        let got = client.messages(&mut world);
        assert_eq!(got.len(), 1);
        assert_eq!(
            (got[0].permits, got[0].ack_set.clone()),
            (Some(5), vec![0b1_1111])
        );
    }
}

/// The messages that a seek into a batch skips are neither delivered nor counted.
#[test]
fn a_seek_into_a_batch_counts_what_is_delivered() {
    let (mut world, topic, mut client) = World::new(small()).with_producer(1);
    client.subscribe(&mut world, &topic, "s", true, 7);
    for i in 0..5 {
        client.send_batch(&mut world, 1, i, 10, "m");
    }
    client.flow(&mut world, 7, 1000);
    let mut id = client.messages(&mut world)[0].id();
    id.ack_set = vec![0b11_1110_0000];
    client.call(&mut world, |request| say::seek_id(7, request, id));
    client.consume(&mut world, &topic, "s", true, 8, 1000);
    let got = client.messages(&mut world);
    assert_eq!(got.iter().map(|m| m.permits.unwrap()).sum::<u32>(), 45);
    let stats = client.consumer_stats(&mut world, 8);
    assert_eq!(stats.unacked_messages, Some(45));
}

#[test]
fn an_unload_and_a_stop_first_answer_what_they_store() {
    use vela_engine::PerCoreBrokerEngine;
    use vela_engine::admin::TopicRequest;
    use vela_simulator::SimulationStep;

    let is_write = |step: &SimulationStep| {
        matches!(
            step,
            SimulationStep::Write(_) | SimulationStep::WriteYounger(_)
        )
    };
    for stops in [false, true] {
        let (mut world, topic, mut client) = World::default().with_producer(1);
        client.send_many(&mut world, 0..3, "m");
        world.run_except(is_write);
        match stops {
            true => (0..2).for_each(|core| world.engine_mut(core).shutdown()),
            false => _ = world.request_topic(&topic, TopicRequest::Unload),
        }
        world.run_except(is_write);
        client.send(&mut world, 1, 3, "too late");
        for n in 0..3 {
            let receipt = client.next(&mut world).command.send_receipt;
            assert_eq!(receipt.map(|it| it.sequence_id), Some(n));
        }
        match stops {
            true => assert!(!world.is_open(client.peer)),
            false => assert!(client.next(&mut world).command.close_producer.is_some()),
        }
        assert_eq!(world.logged(&topic).ledgers.entries(), 3);
    }
}
