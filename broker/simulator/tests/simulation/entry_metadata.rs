//! Broker entry metadata: the index has no gap and no repeat, and only clients that ask for the metadata receive it.

use bytes::BytesMut;
use vela_codec::batch::BatchWriter;
use vela_codec::encode;
use vela_codec::entry::{self, Entry};
use vela_config::Interceptors;
use vela_engine::admin::TopicRequest;
use vela_proto::{self as proto, BrokerEntryMetadata, MessageMetadata, base_command::Type};
use vela_test_support::memory::TornWrite;

use crate::merging;
use crate::retention::HOUR;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::{SimulatedBrokerConfig, World};

fn config() -> SimulatedBrokerConfig {
    let mut config = merging::config();
    config.settings.broker_entry_metadata = Interceptors {
        timestamp: true,
        index: true,
    };
    config
        .settings
        .exposing_broker_entry_metadata_to_client_enabled = true;
    config
}

fn connect(world: &mut World, supports: bool, version: i32) -> ScriptedClient {
    let mut command = say::connect();
    let connect = command.connect.as_mut().unwrap();
    connect.protocol_version = Some(version);
    let flags = connect.feature_flags.get_or_insert_default();
    flags.supports_broker_entry_metadata = Some(supports);
    ScriptedClient::connect_with(world, 0, &command)
}

/// Returns the broker entry metadata and the message count of each entry that the client has
/// received.
fn received(
    world: &mut World,
    client: &mut ScriptedClient,
) -> Vec<(Option<BrokerEntryMetadata>, u64)> {
    client.settle(world);
    let frames = client.inbox.drain(..);
    let frames = frames.filter(|frame| frame.command.message.is_some());
    let entries = frames.map(|frame| {
        let entry = Entry::parse(&frame.rest).unwrap();
        entry.verify_checksum().unwrap();
        let count = entry.decode_metadata().unwrap().num_messages_in_batch;
        (entry.decode_broker_metadata(), count.unwrap_or(1) as u64)
    });
    entries.collect()
}

fn read(
    world: &mut World,
    mut client: ScriptedClient,
    topic: &str,
    compacted: bool,
) -> Vec<(Option<BrokerEntryMetadata>, u64)> {
    let mut subscribe = say::subscribe(topic, "reader", false, 9, 9);
    subscribe.durable = Some(false);
    subscribe.read_compacted = Some(compacted);
    subscribe.start_message_id = Some(say::id(u64::MAX, u64::MAX));
    client.subscribe_with(world, subscribe);
    client.flow(world, 9, 100_000);
    let entries = received(world, &mut client);
    world.cut(client.peer);
    world.run_until_idle();
    entries
}

fn indexes(world: &mut World, topic: &str, compacted: bool) -> Vec<u64> {
    let client = connect(world, true, 21);
    let entries = read(world, client, topic, compacted).into_iter();
    entries.map(|each| each.0.unwrap().index.unwrap()).collect()
}

#[test]
fn the_index_is_continuous_over_batches_markers_ledgers_and_crashes() {
    for seed in seeds(8) {
        let (mut rng, mut config) = (Rng::new(seed), config());
        config.settings.managed_ledger_max_entries_per_ledger = 7;
        config.settings.policies.deduplication = seed % 2 == 0;
        let (mut world, topic) = (World::new(config), merging::topic(0));
        ScriptedClient::producing(&mut world, 0, &topic)
            .subscribe(&mut world, &topic, "keep", false, 1);
        for _ in 0..20 {
            let client = ScriptedClient::producing(&mut world, 0, &topic);
            for sequence_id in 0..rng.below(8) {
                let kind = rng.below(5) as i32;
                let metadata = MessageMetadata {
                    sequence_id,
                    marker_type: (kind == 0).then_some(10),
                    num_messages_in_batch: (kind > 1).then_some(kind),
                    ..Default::default()
                };
                client.send_metadata(&mut world, metadata, b"m");
            }
            world.run_steps(rng.below(8));
            let torn = TornWrite::Prefix(rng.below(500) as usize);
            match rng.below(3) {
                0 => world.restart(),
                1 => world.crash(|_, _| TornWrite::All),
                _ => world.crash(|_, _| torn),
            }
        }
        let client = connect(&mut world, true, 21);
        let mut next = 0;
        for (metadata, count) in read(&mut world, client, &topic, false) {
            next += count;
            assert_eq!(metadata.unwrap().index, Some(next - 1), "seed {seed}");
        }
        assert!(next > 0);
    }
}

#[test]
fn the_index_continues_after_all_entries_were_trimmed_and_after_a_time_without_it() {
    let (mut world, topic) = (World::new(config()), merging::topic(0));
    let mut client = ScriptedClient::producing(&mut world, 0, &topic);
    client.send_batch(&mut world, 1, 0, 5, "m");
    client.receipt(&mut world);
    world.pass(8 * 24 * HOUR, 6 * HOUR);
    assert_eq!(world.internal_stats(&topic).entries, 0);
    world.config.settings.broker_entry_metadata = Interceptors::default();
    world.restart();
    let mut client = ScriptedClient::producing(&mut world, 0, &topic);
    client.subscribe(&mut world, &topic, "keep", false, 1);
    client.publish(&mut world, 1, 0, "without");
    world.config.settings.broker_entry_metadata.index = true;
    world.restart();
    ScriptedClient::producing(&mut world, 0, &topic).send(&mut world, 1, 0, "with");
    let client = connect(&mut world, true, 21);
    let only_index = BrokerEntryMetadata {
        broker_timestamp: None,
        index: Some(5),
    };
    let entries = read(&mut world, client, &topic, false);
    assert_eq!(entries, [(None, 1), (Some(only_index), 1)]);
}

#[test]
fn only_a_client_that_supports_it_receives_it_and_only_if_it_is_exposed() {
    let (mut world, topic) = (World::new(config()), merging::topic(0));
    let mut client = ScriptedClient::producing(&mut world, 0, &topic);
    client.subscribe(&mut world, &topic, "keep", false, 1);
    client.publish(&mut world, 1, 0, "m");
    let stored = BrokerEntryMetadata {
        broker_timestamp: Some(world.now.wall_ms),
        index: Some(0),
    };
    for (exposed, supports, version, expected) in [
        (true, true, 18, Some(stored)),
        (true, true, 17, None),
        (true, true, 10, None),
        (true, false, 21, None),
        (false, true, 21, None),
    ] {
        let settings = &mut world.config.settings;
        settings.exposing_broker_entry_metadata_to_client_enabled = exposed;
        world.restart();
        let client = connect(&mut world, supports, version);
        assert_eq!(read(&mut world, client, &topic, false), [(expected, 1)]);
    }
}

#[test]
fn metadata_that_a_producer_sends_is_dropped() {
    for (domain, on) in [
        ("persistent", true),
        ("persistent", false),
        ("non-persistent", true),
    ] {
        let mut config = config();
        config.settings.broker_entry_metadata = Interceptors {
            timestamp: false,
            index: on,
        };
        let (mut world, topic) = (World::new(config), format!("{domain}://public/default/t"));
        let mut client = connect(&mut world, true, 21);
        client.producer(&mut world, &topic, 1);
        client.consume(&mut world, &topic, "s", false, 1, 10);
        let (mut rest, mut frame) = (BytesMut::new(), BytesMut::new());
        let own = BrokerEntryMetadata {
            broker_timestamp: Some(1),
            index: Some(99),
        };
        entry::write_broker_metadata(&own, &mut rest);
        entry::write(&MessageMetadata::default(), b"m", &mut rest);
        let mut command = say::base(Type::Send);
        command.send.get_or_insert_default().producer_id = 1;
        encode::command_with_rest(&command, rest.len(), &mut frame);
        world.feed(client.peer, &[frame, rest].concat());
        let expected = (on && domain == "persistent").then_some(BrokerEntryMetadata {
            broker_timestamp: None,
            index: Some(0),
        });
        assert_eq!(received(&mut world, &mut client), [(expected, 1)]);
    }
}

#[test]
fn compaction_keeps_the_index_of_a_message_and_of_a_batch_that_it_rewrites() {
    let (mut world, topic) = (World::new(config()), merging::topic(0));
    let client = ScriptedClient::producing(&mut world, 0, &topic);
    let mut batch = BatchWriter::new(usize::MAX, usize::MAX);
    for key in ["a", "b", "c"] {
        let single = proto::SingleMessageMetadata {
            partition_key: Some(key.into()),
            ..Default::default()
        };
        batch.push(single, b"old").unwrap();
    }
    for frame in [
        say::send_keyed(1, 0, None, 1, Some("a"), b"oldest"),
        say::send(1, 1, Some(3), 1, &batch.finish()),
        say::send_keyed(1, 4, None, 1, Some("c"), b"new"),
    ] {
        world.feed(client.peer, &frame);
    }
    world.run_until_idle();
    world.ask(&topic, TopicRequest::Compact);
    merging::wait(&mut world, 1000);
    world.crash(|_, _| TornWrite::Nothing);
    ScriptedClient::producing(&mut world, 0, &topic).send(&mut world, 1, 0, "after");
    assert_eq!(indexes(&mut world, &topic, true), [3, 4, 5]);
}

#[test]
fn a_sort_keeps_the_index_and_does_not_set_it_back() {
    let (mut world, topic) = (merging::thin_log(config()), merging::topic(0));
    merging::wait(&mut world, 5 * HOUR);
    assert!(merging::moved(&world) > 0);
    world.crash(|_, _| TornWrite::Nothing);
    ScriptedClient::producing(&mut world, 0, &topic).send(&mut world, 1, 0, "after");
    assert_eq!(indexes(&mut world, &topic, false), Vec::from_iter(0..=120));
}

#[test]
fn seek_and_expiry_use_the_time_of_the_broker() {
    let mut config = config();
    config.settings.message_expiry_check_interval_ms = 1000;
    config.settings.policies.ttl_seconds = 25;
    let (mut world, topic) = (World::new(config), merging::topic(0));
    let mut client = ScriptedClient::producing(&mut world, 0, &topic);
    client.subscribe(&mut world, &topic, "s", false, 1);
    let start = world.now.wall_ms;
    // The producer's clock is far ahead, then far behind.
    for (text, publish_time) in [("a", start * 2), ("b", 1), ("c", 1)] {
        let frame = say::send(1, 0, None, publish_time, text.as_bytes());
        world.feed(client.peer, &frame);
        merging::wait(&mut world, 10_000);
    }
    assert_eq!(client.receive_texts(&mut world, 1, 10), ["b", "c"]);
    client.say(&mut world, &say::seek_time(1, 70, start + 15_000));
    client.success(&mut world, 70);
    client.consume(&mut world, &topic, "s", false, 1, 10);
    assert_eq!(client.texts(&mut world), ["c"]);
}
