//! Deduplication: a resent message is stored once, whatever happens in between.

use bytes::BytesMut;
use vela_proto::{self as proto, ServerError, base_command::Type};
use vela_test_support::memory::TornWrite;

use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::scenario::{NAMESPACE, policies_key};
use vela_simulator::{SimulatedBrokerConfig, World};

const NONE: u64 = u64::MAX;

pub fn config() -> SimulatedBrokerConfig {
    let mut config = SimulatedBrokerConfig {
        format: Some(vela_log::Format::NEWEST),
        ..SimulatedBrokerConfig::default()
    };
    config.settings.policies.deduplication = true;
    config.settings.checkpoint_interval_bytes = 64 << 10;
    config
}

/// Opens a named producer, and returns its last sequence id.
pub fn open(
    world: &mut World,
    client: &mut ScriptedClient,
    topic: &str,
    id: u64,
    name: &str,
) -> i64 {
    let request = client.request();
    let mut command = say::producer(topic, id, request, Some(name));
    // Set the epoch that a client sends after a reconnect.
    command.producer.as_mut().unwrap().epoch = Some(1);
    client.say(world, &command);
    client.producer_success(world).last_sequence_id.unwrap()
}

/// A world that deduplicates, with producer 1, named `p`, on a topic of core 1.
pub fn with_named_producer() -> (World, String, ScriptedClient) {
    let (mut world, topic, mut client) = World::new(config()).with_client(1);
    open(&mut world, &mut client, &topic, 1, "p");
    (world, topic, client)
}

/// Builds a SEND frame with the fields that deduplication uses.
fn frame(
    producer: u64,
    (lowest, highest): (u64, Option<u64>),
    chunk: Option<(i32, i32)>,
    payload: &[u8],
    publish_time: u64,
) -> BytesMut {
    let command = proto::CommandSend {
        producer_id: producer,
        sequence_id: lowest,
        highest_sequence_id: highest,
        num_messages: highest.map(|highest| (highest - lowest + 1) as i32),
        is_chunk: chunk.map(|_| true),
        ..Default::default()
    };
    let metadata = proto::MessageMetadata {
        producer_name: "somebody".into(),
        sequence_id: lowest,
        publish_time,
        chunk_id: chunk.map(|(chunk, _)| chunk),
        num_chunks_from_msg: chunk.map(|(_, chunks)| chunks),
        uuid: chunk.map(|_| "u".into()),
        ..Default::default()
    };
    say::send_frame(command, &metadata, payload)
}

fn send(
    world: &mut World,
    client: &ScriptedClient,
    producer: u64,
    range: (u64, Option<u64>),
    chunk: Option<(i32, i32)>,
    text: &str,
) {
    let bytes = frame(producer, range, chunk, text.as_bytes(), world.now.wall_ms);
    world.feed(client.peer, &bytes);
}

pub fn one(world: &mut World, client: &ScriptedClient, producer: u64, sequence: u64) {
    let text = format!("m{sequence}");
    send(world, client, producer, (sequence, None), None, &text);
}

/// Returns, for every receipt so far, the sequence id and whether the message was stored.
pub fn receipts(world: &mut World, client: &mut ScriptedClient) -> Vec<(u64, bool)> {
    client.settle(world);
    let receipts = client
        .inbox
        .iter()
        .filter_map(|i| i.command.send_receipt.clone());
    let receipts = receipts
        .map(|receipt| {
            let id = receipt.message_id.unwrap();
            assert_eq!(id.ledger_id == NONE, id.entry_id == NONE);
            (receipt.sequence_id, id.ledger_id != NONE)
        })
        .collect();
    client.inbox.retain(|i| i.command.send_receipt.is_none());
    receipts
}

/// Everything that a topic holds.
pub fn stored(world: &mut World, topic: &str) -> Vec<String> {
    let mut reader = ScriptedClient::connect(world, 0);
    let subscribe = say::reader(topic, "reader", 9, reader.request());
    reader.subscribe_with(world, subscribe);
    let texts = reader.receive_texts(world, 9, 100_000);
    world.cut(reader.peer);
    texts
}

#[test]
fn a_repeat_gets_a_receipt_without_a_place_and_is_not_stored() {
    for home in [0, 1] {
        let (mut world, topic, mut client) = World::new(config()).with_client(home);
        assert_eq!(open(&mut world, &mut client, &topic, 1, "p"), -1);
        for sequence in [0, 1, 2, 1, 3] {
            one(&mut world, &client, 1, sequence);
        }
        let answers = [(0, true), (1, true), (2, true), (1, false), (3, true)];
        assert_eq!(receipts(&mut world, &mut client), answers);
        // A producer with another name has its own sequence ids.
        assert_eq!(open(&mut world, &mut client, &topic, 2, "q"), -1);
        one(&mut world, &client, 2, 1);
        assert_eq!(receipts(&mut world, &mut client), [(1, true)]);
        assert_eq!(stored(&mut world, &topic), ["m0", "m1", "m2", "m3", "m1"]);
    }
}

/// Sequence ids are known after a clean stop, and after a crash at any moment.
#[test]
fn names_and_ids_outlive_connections_crashes_and_restarts() {
    let mut world = World::new(config());
    let topic = world.topic_on(1, "t");
    let mut next = 0_u64;
    for round in 0..8 {
        let mut client = ScriptedClient::connect(&mut world, 0);
        let last = open(&mut world, &mut client, &topic, 1, "p");
        assert_eq!(last, next as i64 - 1);
        for id in next.saturating_sub(2)..next + 10 {
            let text = format!("m{id}").repeat(if id.is_multiple_of(3) { 300 } else { 1 });
            send(&mut world, &client, 1, (id, None), None, &text);
        }
        next += 10;
        let answers = receipts(&mut world, &mut client);
        let fresh = answers.iter().filter(|(_, stored)| *stored).count();
        assert_eq!(
            (fresh, answers.len()),
            (10, if round == 0 { 10 } else { 12 })
        );
        match round % 3 {
            0 => world.restart(),
            1 => world.crash(|_, _| TornWrite::Nothing),
            _ => world.cut(client.peer),
        }
    }
    assert!(world.checkpoints_done > 0);
    let texts = stored(&mut world, &topic);
    assert_eq!(texts.len(), next as usize);
    for (sequence, text) in texts.iter().enumerate() {
        assert!(text.starts_with(&format!("m{sequence}")), "{text}");
    }
}

/// A duplicate waits until its original is committed; if that write fails, both are refused.
#[test]
fn a_repeat_is_answered_when_the_original_is_safe() {
    let (mut world, topic, client) = with_named_producer();
    world.disk_paused = true;
    one(&mut world, &client, 1, 0);
    world.run_until_idle();
    world.cut(client.peer);
    let mut client = ScriptedClient::connect(&mut world, 0);
    let request = client.request();
    client.say(&mut world, &say::producer(&topic, 1, request, Some("p")));
    one(&mut world, &client, 1, 0);
    client.expect_silence(&mut world);
    world.disk_paused = false;
    world.run_until_idle();
    let answer = client.expect(&mut world, Type::ProducerSuccess).command;
    assert_eq!(answer.producer_success.unwrap().last_sequence_id, Some(0));
    assert_eq!(receipts(&mut world, &mut client), [(0, false)]);
    world.break_disk(world.home(&topic).1);
    one(&mut world, &client, 1, 1);
    one(&mut world, &client, 1, 1);
    assert_eq!(
        client.settled_kinds(&mut world),
        [Type::SendError, Type::SendError]
    );
    for error in client.inbox.drain(..) {
        let error = error.command.send_error.unwrap();
        assert_eq!(error.error, ServerError::ServiceNotReady as i32);
    }
    world.crash(|_, _| TornWrite::Nothing);
    let mut client = ScriptedClient::connect(&mut world, 0);
    assert_eq!(open(&mut world, &mut client, &topic, 1, "p"), 0);
    one(&mut world, &client, 1, 1);
    assert_eq!(receipts(&mut world, &mut client), [(1, true)]);
}

/// apache/pulsar#6273: new messages of an overlapping batch must not be answered as if they were stored.
#[test]
fn batches_that_overlap_and_cannot_be_taken_apart_are_refused_as_a_whole() {
    let (mut world, topic, mut client) = with_named_producer();
    for (lowest, highest) in [(0, 5), (6, 8), (7, 10), (12, 15)] {
        let text = format!("{lowest}-{highest}");
        send(&mut world, &client, 1, (lowest, Some(highest)), None, &text);
    }
    client.settle(&mut world);
    let error = client.send_error(&mut world);
    assert_eq!(
        (error.sequence_id, error.error),
        (10, ServerError::NotAllowedError as i32)
    );
    assert_eq!(
        receipts(&mut world, &mut client),
        [(0, true), (6, true), (12, true)]
    );
    for crash in [false, true] {
        if crash {
            world.crash(|_, _| TornWrite::Nothing);
        } else {
            world.cut(client.peer);
        }
        client = ScriptedClient::connect(&mut world, 0);
        open(&mut world, &mut client, &topic, 1, "p");
        send(&mut world, &client, 1, (12, Some(15)), None, "12-15");
        let next = if crash { 17 } else { 16 };
        send(
            &mut world,
            &client,
            1,
            (next, None),
            None,
            &next.to_string(),
        );
        assert_eq!(
            receipts(&mut world, &mut client),
            [(12, false), (next, true)]
        );
    }
    assert_eq!(
        stored(&mut world, &topic),
        ["0-5", "6-8", "12-15", "16", "17"]
    );
}

/// All chunks of a message share its sequence id, and only the last chunk advances the stored id.
#[test]
fn each_chunk_is_stored_once_also_after_a_crash() {
    let (mut world, topic, mut client) = with_named_producer();
    // The second message is from an application that has restarted.
    for (published, chunks, first_new) in [
        (1, 0..2, 0),
        (2, 0..2, 0),
        (2, 0..3, 2),
        (2, 1..4, 3),
        (2, 0..4, 4),
    ] {
        for chunk in chunks {
            world.feed(
                client.peer,
                &frame(1, (5, None), Some((chunk, 4)), b"c", published),
            );
            assert_eq!(receipts(&mut world, &mut client), [(5, chunk >= first_new)]);
        }
        world.crash(|_, _| TornWrite::Nothing);
        client = ScriptedClient::connect(&mut world, 0);
        open(&mut world, &mut client, &topic, 1, "p");
    }
    send(&mut world, &client, 1, (5, None), None, "c");
    one(&mut world, &client, 1, 6);
    assert_eq!(receipts(&mut world, &mut client), [(5, false), (6, true)]);
}

#[test]
fn policies_switch_it_on_and_off_while_producers_are_connected() {
    let (mut world, topic, mut client) = World::default().with_client(1);
    assert_eq!(open(&mut world, &mut client, &topic, 1, "p"), -1);
    let twice = |world: &mut World, client: &mut ScriptedClient, sequence| {
        one(world, client, 1, sequence);
        one(world, client, 1, sequence);
        receipts(world, client)
    };
    let off = [(5, true), (5, true)];
    let on = [(5, true), (5, false)];
    assert_eq!(twice(&mut world, &mut client, 5), off);
    world.apply_metadata(NAMESPACE, br#"{"deduplicationEnabled": true}"#);
    assert_eq!(twice(&mut world, &mut client, 5), on);
    world.apply_metadata(NAMESPACE, br#"{"deduplicationEnabled": false}"#);
    assert_eq!(twice(&mut world, &mut client, 5), off);
    // Earlier sequence ids are forgotten: the producer may have restarted its numbering.
    world.apply_metadata(NAMESPACE, br#"{"deduplicationEnabled": true}"#);
    assert_eq!(twice(&mut world, &mut client, 5), on);
    // A topic's own policy wins.
    let key = policies_key(&topic);
    world.apply_metadata(&key, br#"{"deduplicationEnabled": false}"#);
    assert_eq!(twice(&mut world, &mut client, 5), off);
}

/// A start with deduplication disabled forgets all sequence ids.
#[test]
fn a_start_without_it_forgets() {
    let (mut world, topic, mut client) = with_named_producer();
    one(&mut world, &client, 1, 5);
    receipts(&mut world, &mut client);
    for (enabled, last) in [(true, 5), (false, -1), (true, -1)] {
        world.config.settings.policies.deduplication = enabled;
        world.restart();
        world.wake_all();
        world.run_until_idle();
        let mut client = ScriptedClient::connect(&mut world, 0);
        assert_eq!(open(&mut world, &mut client, &topic, 1, "p"), last);
    }
}

#[test]
fn names_are_bounded_and_the_one_gone_the_longest_makes_room() {
    let mut config = config();
    config.settings.broker_deduplication_max_number_of_producers = 3;
    let (mut world, topic, mut client) = World::new(config).with_client(1);
    for id in 0..3 {
        open(&mut world, &mut client, &topic, id, &format!("p{id}"));
        one(&mut world, &client, id, 7);
        receipts(&mut world, &mut client);
    }
    let request = client.request();
    client.say(&mut world, &say::producer(&topic, 9, request, Some("p9")));
    let text = client.expect_error(&mut world, request, ServerError::ProducerBusy);
    assert!(
        text.contains("brokerDeduplicationMaxNumberOfProducers is 3"),
        "{text}"
    );
    for id in [1, 0] {
        client.close_producer(&mut world, id);
        world.advance(10);
    }
    // This evicts p1, which disconnected first.
    assert_eq!(open(&mut world, &mut client, &topic, 9, "p9"), -1);
    assert_eq!(open(&mut world, &mut client, &topic, 0, "p0"), 7);
    client.close_producer(&mut world, 9);
    world.crash(|_, _| TornWrite::Nothing);
    let mut client = ScriptedClient::connect(&mut world, 0);
    assert_eq!(open(&mut world, &mut client, &topic, 2, "p2"), 7);
    assert_eq!(open(&mut world, &mut client, &topic, 0, "p0"), 7);
    assert_eq!(open(&mut world, &mut client, &topic, 1, "p1"), -1);
}

#[test]
fn who_is_gone_for_long_is_forgotten_and_who_is_connected_is_not() {
    let mut config = config();
    config
        .settings
        .broker_deduplication_producer_inactivity_timeout_ms = 120_000;
    config.settings.keep_alive_interval_seconds = 0;
    let (mut world, topic, mut client) = World::new(config).with_client(1);
    for (id, name) in [(1, "stays"), (2, "goes")] {
        open(&mut world, &mut client, &topic, id, name);
        one(&mut world, &client, id, 3);
    }
    receipts(&mut world, &mut client);
    client.close_producer(&mut world, 2);
    let age = |world: &mut World, client: &mut ScriptedClient, ms: u64| {
        for _ in 0..ms / 10_000 {
            world.elapse(10_000);
        }
        let last = open(world, client, &topic, 2, "goes");
        client.close_producer(world, 2);
        last
    };
    assert_eq!(age(&mut world, &mut client, 110_000), 3);
    assert_eq!(
        age(&mut world, &mut client, 110_000),
        3,
        "its time begins anew"
    );
    assert_eq!(age(&mut world, &mut client, 190_000), -1);
    one(&mut world, &client, 1, 3);
    assert_eq!(receipts(&mut world, &mut client), [(3, false)]);
}

/// Without deduplication a message is stored whatever its sequence id.
#[test]
fn without_it_ids_mean_nothing() {
    let (mut world, topic, mut client) = World::default().with_client(0);
    assert_eq!(open(&mut world, &mut client, &topic, 1, "p"), -1);
    for sequence in [5, 4, 4] {
        one(&mut world, &client, 1, sequence);
    }
    assert_eq!(
        receipts(&mut world, &mut client),
        [(5, true), (4, true), (4, true)]
    );
}

/// The Java client repeats PRODUCER after a temporary SEND_ERROR, and neither closes the producer nor the connection.
#[test]
fn a_producer_that_is_opened_again_on_its_connection_continues_after_a_full_disk() {
    let mut world = World::new(config());
    let topic = world.topic_on(1, "t");
    let shard = world.home(&topic).1;
    let mut client = ScriptedClient::connect(&mut world, 0);
    open(&mut world, &mut client, &topic, 1, "p");
    world.fill_disk(shard);
    one(&mut world, &client, 1, 0);
    world.run_until_idle();
    one(&mut world, &client, 1, 1);
    client.expect(&mut world, Type::SendError);
    world.free_disk(shard);
    assert_eq!(receipts(&mut world, &mut client), [(0, true)]);
    one(&mut world, &client, 1, 2);
    client.expect(&mut world, Type::SendError);
    assert_eq!(open(&mut world, &mut client, &topic, 1, "p"), 0);
    one(&mut world, &client, 1, 1);
    one(&mut world, &client, 1, 2);
    assert_eq!(receipts(&mut world, &mut client), [(1, true), (2, true)]);
}

#[test]
fn a_cpp_producer_that_reconnects_does_not_number_over_its_pending_messages() {
    for (is_named, expected) in [(true, -1), (false, (1 << 32) - 1)] {
        let (mut world, topic, _) = World::new(config()).with_client(0);
        let mut client = ScriptedClient::connect_as(&mut world, 0, "Pulsar-CPP-v4.2.0");
        let mut command = say::producer(&topic, 1, 1, Some("p"));
        command
            .producer
            .as_mut()
            .unwrap()
            .user_provided_producer_name = Some(is_named);
        client.say(&mut world, &command);
        assert_eq!(
            client.producer_success(&mut world).last_sequence_id(),
            expected
        );
    }
}

/// Reconnects a producer with a generated name.
fn reopen(world: &mut World, topic: &str, library: &str) -> ScriptedClient {
    let mut client = ScriptedClient::connect_as(world, 0, library);
    let mut command = say::producer(topic, 1, 1, Some("p"));
    command
        .producer
        .as_mut()
        .unwrap()
        .user_provided_producer_name = Some(false);
    client.say(world, &command);
    client.producer_success(world);
    client
}

#[test]
fn ids_that_threads_send_out_of_order_are_stored_once() {
    for seed in seeds(40) {
        let (mut rng, (mut world, topic, _)) =
            (Rng::new(seed), World::new(config()).with_client(0));
        let mut ids = Vec::from_iter(0..100);
        ids.sort_by_cached_key(|id| id + rng.below(12));
        let (mut client, mut next) = (reopen(&mut world, &topic, "test"), 0);
        while let Some(id) = ids.get(next) {
            one(&mut world, &client, 1, *id);
            client.receipt(&mut world);
            next += 1;
            if rng.one_in(10) {
                world.cut(client.peer);
                client = reopen(&mut world, &topic, "test");
                next = next.saturating_sub(rng.below(5) as usize);
            }
        }
        assert_eq!(
            stored(&mut world, &topic),
            Vec::from_iter(ids.iter().map(|id| format!("m{id}"))),
            "VELA_SIM_SEED={seed}"
        );
    }
}

#[test]
fn own_ids_may_follow_the_one_that_python_puts_in_the_place_of_zero() {
    let (mut world, topic, _) = World::new(config()).with_client(0);
    for (id, is_new) in [
        (1 << 32, true),
        (1 << 32, false),
        (1, true),
        (2, true),
        (1, false),
        (3, true),
    ] {
        let mut client = reopen(&mut world, &topic, "Pulsar-CPP-v4.2.0");
        one(&mut world, &client, 1, id);
        assert_eq!(receipts(&mut world, &mut client), [(id, is_new)]);
        world.crash(|_, _| TornWrite::Nothing);
    }
}

/// Sends a batch as the C++ library does, with only the first sequence id in the command. Returns
/// `true` if it is stored.
fn cpp_batch(
    world: &mut World,
    client: &mut ScriptedClient,
    ids: &[u64],
    replicate_to: &[&str],
) -> bool {
    let mut batch = vela_codec::batch::BatchWriter::new(usize::MAX, usize::MAX);
    for id in ids {
        let single = proto::SingleMessageMetadata {
            sequence_id: Some(*id),
            ..Default::default()
        };
        batch.push(single, b"m").unwrap();
    }
    let (payload, count) = (batch.finish(), Some(ids.len() as i32));
    let command = proto::CommandSend {
        producer_id: 1,
        sequence_id: ids[0],
        num_messages: count,
        ..Default::default()
    };
    let metadata = proto::MessageMetadata {
        sequence_id: ids[0],
        num_messages_in_batch: count,
        uncompressed_size: Some(payload.len() as u32),
        replicate_to: replicate_to.iter().map(|it| (*it).into()).collect(),
        ..Default::default()
    };
    world.feed(client.peer, &say::send_frame(command, &metadata, &payload));
    client.receipt(world).1 != NONE
}

#[test]
fn own_ids_may_follow_a_batch_that_python_has_renumbered() {
    let (mut world, topic, _) = World::new(config()).with_client(0);
    for (ids, is_new) in [
        ([1 << 32, 1], true),
        ([2, 3], true),
        ([2, 3], false),
        ([4, 5], true),
    ] {
        let mut client = reopen(&mut world, &topic, "Pulsar-CPP-v4.2.0");
        assert_eq!(
            cpp_batch(&mut world, &mut client, &ids, &[]),
            is_new,
            "{ids:?}"
        );
        world.crash(|_, _| TornWrite::Nothing);
    }
}

#[test]
fn a_batch_of_one_local_message_may_follow_the_delayed_message_that_overtook_it() {
    for format in [vela_log::Format::OLDEST_KEPT, vela_log::Format::NEWEST] {
        let config = SimulatedBrokerConfig {
            format: Some(format),
            ..config()
        };
        overtake_and_crash(World::new(config));
    }
}

fn overtake_and_crash(world: World) {
    let (mut world, topic, mut client) = world.with_client(1);
    open(&mut world, &mut client, &topic, 1, "p");
    let command = proto::CommandSend {
        producer_id: 1,
        sequence_id: 1,
        ..Default::default()
    };
    let delayed = proto::MessageMetadata {
        sequence_id: 1,
        deliver_at_time: Some(i64::MAX),
        ..Default::default()
    };
    world.feed(client.peer, &say::send_frame(command, &delayed, b"later"));
    assert_ne!(client.receipt(&mut world).1, NONE);
    world.crash(|_, _| TornWrite::Nothing);
    let mut client = ScriptedClient::connect(&mut world, 0);
    open(&mut world, &mut client, &topic, 1, "p");
    for is_new in [true, false] {
        assert_eq!(
            cpp_batch(&mut world, &mut client, &[0], &["__local__"]),
            is_new
        );
    }
}

#[test]
fn a_thousand_threads_may_send_their_ids_in_any_order() {
    let (mut rng, (mut world, topic, _)) = (Rng::new(1), World::new(config()).with_client(0));
    let mut ids = Vec::from_iter(0..1000);
    ids.sort_by_cached_key(|_| rng.below(1 << 20));
    let mut client = reopen(&mut world, &topic, "test");
    for id in ids {
        one(&mut world, &client, 1, id);
        assert_eq!(receipts(&mut world, &mut client), [(id, true)]);
    }
}
