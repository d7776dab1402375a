//! Strings of arbitrary bytes, which proto2 allows and the C++ and Go clients send, are returned unchanged.

use bytes::{Bytes, BytesMut};
use vela_codec::batch::BatchWriter;
use vela_codec::compress;
use vela_codec::text::text;
use vela_proto::{self as proto, BaseCommand, CompressionType, Exact, Strings, base_command::Type};

use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::{SimulatedBrokerConfig, World};

/// Random bytes: valid, nearly valid and invalid UTF-8.
fn string(rng: &mut Rng) -> Vec<u8> {
    const PARTS: [&[u8]; 8] = [
        b"a",
        b"caf\xe9",
        b"\xff",
        b"\xe2\x82",
        "\u{fffd}".as_bytes(),
        b"E9",
        "\u{e4}".as_bytes(),
        b"\0",
    ];
    let mut out = Vec::new();
    for _ in 0..rng.range(1, 5) {
        match rng.one_in(3) {
            true => out.push(rng.next_u64() as u8),
            false => out.extend_from_slice(rng.pick(&PARTS).unwrap()),
        }
    }
    out
}

/// Encodes a command, replacing each equally long sequence of `#` with `bytes`, because Rust
/// strings cannot hold invalid UTF-8.
fn with_bytes(command: &BaseCommand, bytes: &[u8]) -> BytesMut {
    let mut out = say::bytes(command);
    let mark = vec![b'#'; bytes.len()];
    let places = out.windows(mark.len()).enumerate();
    let places = places.filter(|(_, part)| *part == mark);
    let places: Vec<usize> = places.map(|(at, _)| at).collect();
    assert!(!places.is_empty(), "the text has a mark");
    for at in places {
        out[at..at + bytes.len()].copy_from_slice(bytes);
    }
    out
}

/// Sets the producer name in a PRODUCER command to arbitrary bytes.
fn call(command: &mut BaseCommand, name: &[u8]) {
    command.producer.as_mut().unwrap().exact = Some(Exact::ToSend(Box::new(Strings {
        producer_name: Some(name.to_vec().into()),
        ..Default::default()
    })));
}

fn subscribe(world: &mut World, client: &mut ScriptedClient, topic: &str, name: &[u8], id: u64) {
    let request = client.request();
    let subscription = "#".repeat(name.len());
    let mut command = say::subscribe(topic, &subscription, true, id, request);
    command.metadata = vec![proto::KeyValue {
        key: subscription.clone(),
        value: subscription,
    }];
    command.subscription_properties = command.metadata.clone();
    world.feed(
        client.peer,
        &with_bytes(&say::subscribe_command(command), name),
    );
    client.success(world, request);
}

/// Returns the message id and raw entry bytes of each message that a consumer has received.
fn entries(world: &mut World, client: &mut ScriptedClient) -> Vec<(proto::MessageIdData, Bytes)> {
    client.settle(world);
    let messages = client.inbox.drain(..);
    let messages = messages.filter_map(|i| Some((i.command.message?.message_id, i.rest)));
    messages.collect()
}

/// Builds a message or batch with arbitrary byte strings and a random compression. Returns the SEND
/// frame and its entry.
fn message(rng: &mut Rng, name: &[u8], sequence_id: u64) -> (BytesMut, Bytes) {
    let mut bytes = || Bytes::from(string(rng));
    let mut strings = Strings {
        producer_name: Some(name.to_vec().into()),
        partition_key: Some(bytes()),
        properties: vec![(bytes(), bytes())],
    };
    let mut metadata = proto::MessageMetadata {
        sequence_id,
        publish_time: 1,
        exact: Some(Exact::ToSend(Box::new(strings.clone()))),
        ..Default::default()
    };
    let mut payload = bytes();
    strings.producer_name = None;
    if rng.one_in(2) {
        let mut batch = BatchWriter::new(9, 9999);
        let count = rng.range(1, 4);
        for _ in 0..count {
            strings.partition_key = Some(string(rng).into());
            let single = proto::SingleMessageMetadata {
                exact: Some(Exact::ToSend(Box::new(strings.clone()))),
                ..Default::default()
            };
            batch.push(single, &string(rng)).unwrap();
        }
        metadata.num_messages_in_batch = Some(count as i32);
        payload = batch.finish().freeze();
    }
    let kinds = [
        CompressionType::None,
        CompressionType::Lz4,
        CompressionType::Zstd,
    ];
    let kind = rng.pick(&kinds).unwrap();
    metadata.compression = Some(kind as i32);
    metadata.uncompressed_size = Some(payload.len() as u32);
    let payload = compress::compress(kind, &payload).unwrap();
    let mut stored = BytesMut::new();
    vela_codec::entry::write(&metadata, &payload, &mut stored);
    (say::send_metadata(1, metadata, &payload), stored.freeze())
}

#[test]
fn any_bytes_come_back_as_they_were_sent_after_a_restart_too() {
    for seed in seeds(60) {
        let mut rng = Rng::new(seed);
        let (mut world, topic, mut client) =
            World::default().with_client(if rng.one_in(2) { 0 } else { 1 });

        let name = string(&mut rng);
        let request = client.request();
        let mut command = say::producer(&topic, 1, request, None);
        call(&mut command, &name);
        client.say(&mut world, &command);
        let success = client.producer_success(&mut world);
        let named = match &success.exact {
            Some(exact) => exact.strings().producer_name.clone().unwrap(),
            None => success.producer_name.into(),
        };
        assert_eq!(named, name, "seed {seed}");

        let one = [b"one ".as_slice(), &string(&mut rng)].concat();
        let mut other = one.clone();
        // The text form of a name that is not UTF-8 is a valid name too, and denotes the same subscription.
        while text(&other) == text(&one) {
            other = [b"one ".as_slice(), &string(&mut rng)].concat();
        }
        subscribe(&mut world, &mut client, &topic, &one, 1);
        subscribe(&mut world, &mut client, &topic, &other, 2);
        let mut sent = Vec::new();
        for sequence_id in 0..rng.range(2, 12) {
            let (frame, stored) = message(&mut rng, &name, sequence_id);
            world.feed(client.peer, &frame);
            sent.push(stored);
        }
        client.flow(&mut world, 1, 1000);
        let got = entries(&mut world, &mut client);
        let bytes = |got: &[(proto::MessageIdData, Bytes)]| -> Vec<Bytes> {
            got.iter().map(|(_, entry)| entry.clone()).collect()
        };
        assert_eq!(bytes(&got), sent, "seed {seed}");
        let first = vec![got[0].0.clone()];
        client.ack(&mut world, 1, first, false);

        world.restart_or_crash(rng.one_in(2));
        let mut client = ScriptedClient::connect(&mut world, 1);
        for (subscription, rest) in [(&one, &sent[1..]), (&other, &sent[..])] {
            subscribe(&mut world, &mut client, &topic, subscription, 1);
            client.flow(&mut world, 1, 1000);
            assert_eq!(
                bytes(&entries(&mut world, &mut client)),
                rest,
                "seed {seed}"
            );
            client.close_consumer(&mut world, 1);
        }
        let totals = world.totals().counters;
        assert_eq!((totals.entries_hidden, totals.protocol_errors), (0, 0));
    }
}

/// Uses two producer names that Pulsar decodes to the same text, so that it would treat the second
/// producer's messages as duplicates.
#[test]
fn deduplication_tells_names_apart_that_are_no_text() {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.policies.deduplication = true;
    let (mut world, topic, mut client) = World::new(config).with_client(1);
    for (id, name) in [(1, b"p\xff"), (2, b"p\xfe")] {
        let request = client.request();
        let mut command = say::producer(&topic, id, request, None);
        call(&mut command, name);
        client.say(&mut world, &command);
        client.expect(&mut world, Type::ProducerSuccess);
        let (_, ledger, _) = client.publish(&mut world, id, 0, "m");
        assert_ne!(ledger, u64::MAX, "it was taken for a duplicate");
    }
}
