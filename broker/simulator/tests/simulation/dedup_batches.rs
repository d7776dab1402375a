//! Deduplication of batches that were stored before in part.

use bytes::{Bytes, BytesMut};
use vela_codec::batch::{BatchReader, BatchWriter};
use vela_codec::{compress, entry};
use vela_proto::{self as proto, CompressionType, Exact, ServerError, Strings};
use vela_test_support::memory::TornWrite;

use super::dedup::{one, open, receipts, with_named_producer};
use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};

/// Which sequence ids of a batch a client puts in SEND: the lowest and highest, only the lowest
/// (C++, Python, Node, Go), or the highest in both fields (Pulsar 5's new client).
#[derive(Copy, Clone, Debug)]
enum Naming {
    Both,
    Lowest,
    Highest,
}

/// The key of a message, which is not valid UTF-8.
fn key(id: u64) -> Strings {
    let mut key = format!("k{id}").into_bytes();
    key.push(0xff);
    Strings {
        partition_key: Some(key.into()),
        ..Default::default()
    }
}

/// How a batch is encoded.
#[derive(Copy, Clone, Default, Debug)]
pub struct Packed {
    compression: CompressionType,
    encrypted: bool,
    /// The key shared by all messages, or `None` if each has its own.
    key: Option<u64>,
}

/// A SEND of producer 1 with a batch of these messages, each with its sequence id and payload; `lowest` and `highest`
/// are what the SEND names.
pub fn batch_of(
    messages: &[(Option<u64>, Vec<u8>)],
    (lowest, highest): (u64, Option<u64>),
    packed: Packed,
) -> BytesMut {
    let mut batch = BatchWriter::new(99, 99_999);
    for (id, payload) in messages {
        let single = proto::SingleMessageMetadata {
            sequence_id: *id,
            exact: Some(Exact::ToSend(Box::new(key(packed
                .key
                .or(*id)
                .unwrap_or(0))))),
            ..Default::default()
        };
        batch.push(single, payload).unwrap();
    }
    let payload = batch.finish();
    let metadata = proto::MessageMetadata {
        producer_name: "p".into(),
        sequence_id: lowest,
        highest_sequence_id: highest,
        publish_time: 1,
        exact: Some(Exact::ToSend(Box::new(key(packed
            .key
            .or(messages[0].0)
            .unwrap_or(0))))),
        num_messages_in_batch: Some(messages.len() as i32),
        compression: Some(packed.compression as i32),
        uncompressed_size: Some(payload.len() as u32),
        encryption_keys: vec![proto::EncryptionKeys::default(); usize::from(packed.encrypted)],
        ..Default::default()
    };
    let payload = compress::compress(packed.compression, &payload).unwrap();
    let command = proto::CommandSend {
        producer_id: 1,
        sequence_id: lowest,
        highest_sequence_id: highest,
        num_messages: Some(messages.len() as i32),
        ..Default::default()
    };
    say::send_frame(command, &metadata, &payload)
}

/// Like [`batch_of`], for a client that numbers its messages. Each payload is `m` and the id.
fn batch(ids: &[u64], naming: Naming, packed: Packed) -> BytesMut {
    let messages: Vec<_> = ids
        .iter()
        .map(|id| (Some(*id), format!("m{id}").into_bytes()))
        .collect();
    let (first, last) = (ids[0], ids[ids.len() - 1]);
    let named = match naming {
        Naming::Both => (first, Some(last)),
        Naming::Lowest => (first, None),
        Naming::Highest => (last, Some(last)),
    };
    batch_of(&messages, named, packed)
}

/// All messages of a topic, and the key that each batch has.
fn unpacked(world: &mut World, topic: &str) -> (Vec<String>, Vec<Bytes>) {
    let mut reader = ScriptedClient::connect(world, 0);
    reader.consume(world, topic, "reader", false, 9, 100_000);
    reader.settle(world);
    let (mut texts, mut keys) = (Vec::new(), Vec::new());
    for incoming in reader.inbox.iter().filter(|i| i.command.message.is_some()) {
        let entry = entry::Entry::parse(&incoming.rest).unwrap();
        entry.verify_checksum().unwrap();
        let metadata = entry.decode_metadata().unwrap();
        let Some(count) = metadata.num_messages_in_batch else {
            texts.push(String::from_utf8(entry.payload.to_vec()).unwrap());
            continue;
        };
        let kind = CompressionType::try_from(metadata.compression.unwrap()).unwrap();
        let size = metadata.uncompressed_size.unwrap() as usize;
        let payload = compress::decompress(kind, entry.payload, size, 9999).unwrap();
        for message in BatchReader::new(&payload, count) {
            texts.push(String::from_utf8(message.unwrap().payload.to_vec()).unwrap());
        }
        let exact = metadata.exact.unwrap();
        keys.push(exact.strings().partition_key.clone().unwrap());
    }
    world.cut(reader.peer);
    (texts, keys)
}

/// An application that restarts at an earlier message has different batch boundaries.
#[test]
fn the_new_messages_of_a_batch_that_overlaps_are_stored_once() {
    let cases = [
        (Naming::Both, CompressionType::None),
        (Naming::Lowest, CompressionType::Lz4),
        (Naming::Lowest, CompressionType::None),
        (Naming::Highest, CompressionType::Zstd),
    ];
    for (naming, compression) in cases {
        let (mut world, topic, mut client) = with_named_producer();
        let ranges = [vec![0, 1, 2], vec![1, 2], vec![0, 1, 2], vec![1, 2, 3, 4]];
        for ids in &ranges {
            let packed = Packed {
                compression,
                encrypted: false,
                ..Packed::default()
            };
            world.feed(client.peer, &batch(ids, naming, packed));
        }
        let stored = receipts(&mut world, &mut client);
        let stored: Vec<bool> = stored.iter().map(|(_, stored)| *stored).collect();
        assert_eq!(stored, [true, false, false, true], "{naming:?}");
        world.crash(|_, _| TornWrite::Nothing);
        let mut client = ScriptedClient::connect(&mut world, 0);
        assert_eq!(open(&mut world, &mut client, &topic, 1, "p"), 4);
        let (texts, keys) = unpacked(&mut world, &topic);
        assert_eq!(texts, ["m0", "m1", "m2", "m3", "m4"], "{naming:?}");
        assert_eq!(
            keys,
            [&b"k0\xff"[..], b"k3\xff"],
            "a batch has the key of its first message"
        );
    }
}

/// Sends these batches, and returns whether each was stored at least in part.
fn send_batches(
    world: &mut World,
    client: &mut ScriptedClient,
    batches: &[&[u64]],
    naming: Naming,
    packed: Packed,
) -> Vec<bool> {
    for ids in batches {
        world.feed(client.peer, &batch(ids, naming, packed));
    }
    let receipts = receipts(world, client);
    receipts.iter().map(|(_, stored)| *stored).collect()
}

/// The first message of the batch is known and the others are new: a duplicate's receipt would lose them.
#[test]
fn the_new_messages_behind_a_known_one_are_stored() {
    let (mut world, topic, mut client) = with_named_producer();
    for sequence in 0..5 {
        one(&mut world, &client, 1, sequence);
    }
    receipts(&mut world, &mut client);
    let batches: [&[u64]; 3] = [&[3, 4, 5, 6, 7], &[4, 5, 6], &[7, 8]];
    let lowest = Naming::Lowest;
    let stored = send_batches(&mut world, &mut client, &batches, lowest, Packed::default());
    assert_eq!(stored, [true, false, true]);
    let (texts, _) = unpacked(&mut world, &topic);
    assert_eq!(texts, (0..9).map(|id| format!("m{id}")).collect::<Vec<_>>());
}

/// Ids may have gaps or repeat, as when applications use the time: the ids in the batch count, not their number.
#[test]
fn each_message_has_its_own_id() {
    for naming in [Naming::Both, Naming::Lowest, Naming::Highest] {
        let (mut world, topic, mut client) = with_named_producer();
        let batches: [&[u64]; 4] = [&[10, 20], &[20, 30, 40], &[41, 41, 41, 42], &[43, 44]];
        let packed = Packed::default();
        let stored = send_batches(&mut world, &mut client, &batches, naming, packed);
        assert_eq!(stored, [true; 4], "{naming:?}");
        let (texts, _) = unpacked(&mut world, &topic);
        let mut expected =
            Vec::from([10, 20, 30, 40, 41, 41, 41, 42, 43, 44].map(|id| format!("m{id}")));
        if matches!(naming, Naming::Highest) {
            // The batches of this client may interleave, so one with gaps is not cut.
            expected.insert(1, "m20".into());
        }
        assert_eq!(texts, expected, "{naming:?}");
    }
}

/// A client that batches by key sends ids of one flush in several batches, in the order of the id that each SEND names.
#[test]
fn what_lies_between_the_ids_of_a_batch_by_key_is_new() {
    let (a, b): (&[u64], &[u64]) = (&[0, 3, 4], &[1, 2]);
    for (naming, order) in [(Naming::Lowest, [a, b]), (Naming::Highest, [b, a])] {
        let (mut world, topic, mut client) = with_named_producer();
        for ids in order {
            let packed = Packed {
                key: Some(ids[0]),
                ..Packed::default()
            };
            let stored = send_batches(&mut world, &mut client, &[ids], naming, packed);
            assert_eq!(stored, [true], "{ids:?} {naming:?}");
        }
        let (mut texts, _) = unpacked(&mut world, &topic);
        texts.sort_unstable();
        assert_eq!(texts, ["m0", "m1", "m2", "m3", "m4"], "{naming:?}");
    }
}

/// Generates several flushes, each spread over up to four batches that are sent in the order of
/// their last sequence ids.
fn interleaved_batches(rng: &mut Rng) -> Vec<Vec<u64>> {
    let (mut all, mut id) = (Vec::new(), 0);
    for _ in 0..6 {
        let buckets = rng.range(1, 4);
        let mut flush = vec![Vec::new(); buckets as usize];
        for _ in 0..rng.range(1, 20) {
            flush[rng.below(buckets) as usize].push(id);
            id += 1 + u64::from(rng.one_in(10));
        }
        all.extend(flush.into_iter().filter(|batch| !batch.is_empty()));
    }
    all.sort_by_key(|batch| batch.last().copied());
    all
}

/// Pulsar 5's new client makes a batch for each bucket of keys, so the ids of its batches interleave.
#[test]
fn interleaved_batches_are_stored_exactly_once_through_crashes_and_resends() {
    for seed in seeds(40) {
        let mut rng = Rng::new(seed);
        let packed = Packed {
            compression: rng
                .pick(&[CompressionType::None, CompressionType::Lz4])
                .unwrap(),
            encrypted: rng.one_in(4),
            key: rng.one_in(4).then_some(0),
        };
        let batches = interleaved_batches(&mut rng);
        let (mut world, topic, mut client) = with_named_producer();
        let mut next = 0;
        while let Some(ids) = batches.get(next) {
            send_batches(&mut world, &mut client, &[ids], Naming::Highest, packed);
            next += 1;
            if rng.one_in(8) {
                world.crash(|_, _| TornWrite::Nothing);
                client = ScriptedClient::connect(&mut world, 0);
                open(&mut world, &mut client, &topic, 1, "p");
                next = next.saturating_sub(rng.below(5) as usize);
            }
        }
        let expected = Vec::from_iter(batches.iter().flatten().map(|id| format!("m{id}")));
        assert_eq!(unpacked(&mut world, &topic).0, expected, "seed {seed}");
    }
}

/// A client that numbers its SENDs rather than its messages puts no sequence ids inside a batch.
#[test]
fn a_send_with_one_id_for_all_is_known_by_it() {
    let (mut world, _, mut client) = with_named_producer();
    for id in [0, 1, 2, 1, 2, 3] {
        let messages: Vec<_> = (0..4).map(|n| (None, vec![n])).collect();
        let bytes = batch_of(&messages, (id, None), Packed::default());
        world.feed(client.peer, &bytes);
    }
    let answers = [(0, true), (1, true), (2, true), (1, false), (2, false)];
    assert_eq!(
        receipts(&mut world, &mut client),
        [&answers[..], &[(3, true)]].concat()
    );
}

/// The broker cannot read the ids in an encrypted batch.
#[test]
fn an_encrypted_batch_that_overlaps_is_refused() {
    let (mut world, topic, mut client) = with_named_producer();
    let packed = Packed {
        encrypted: true,
        ..Default::default()
    };
    let stored = send_batches(&mut world, &mut client, &[&[10, 20]], Naming::Both, packed);
    assert_eq!(stored, [true]);
    let frame = batch(&[20, 30], Naming::Both, packed);
    world.feed(client.peer, &frame);
    let error = client.send_error(&mut world);
    assert_eq!(error.error, ServerError::NotAllowedError as i32);
    let (texts, _) = unpacked(&mut world, &topic);
    assert_eq!(texts, ["m10", "m20"]);
}

#[test]
fn batches_and_delayed_messages_that_overtake_each_other_are_stored_once() {
    for seed in seeds(60) {
        let (mut rng, (mut world, topic, _)) = (Rng::new(seed), with_named_producer());
        let is_go = rng.one_in(2);
        let after_crash = |world: &mut World| {
            world.crash(|_, _| TornWrite::Nothing);
            let mut client = ScriptedClient::connect_as(
                world,
                0,
                if is_go {
                    "Pulsar Go 0.19"
                } else {
                    "Pulsar-CPP-v4"
                },
            );
            open(world, &mut client, &topic, 1, "p");
            client
        };
        let packed = Packed {
            key: rng.one_in(2).then_some(1),
            ..Packed::default()
        };
        let (mut frames, mut open_batch, mut delayed) = (Vec::new(), Vec::new(), Vec::new());
        for id in 0..60 {
            if rng.one_in(4) {
                let metadata = proto::MessageMetadata {
                    sequence_id: id,
                    deliver_at_time: Some(1),
                    ..Default::default()
                };
                delayed.push(say::send_metadata(1, metadata, format!("m{id}").as_bytes()));
            } else {
                open_batch.push(id);
            }
            if !is_go || id == 59 || rng.one_in(6) {
                frames.append(&mut delayed);
            }
            if !open_batch.is_empty() && (id == 59 || rng.one_in(5)) {
                frames.push(batch(
                    &std::mem::take(&mut open_batch),
                    Naming::Lowest,
                    packed,
                ));
            }
        }
        let (mut next, mut client) = (0, after_crash(&mut world));
        while let Some(frame) = frames.get(next) {
            world.feed(client.peer, frame);
            client.receipt(&mut world);
            next += 1;
            if rng.one_in(6) {
                client = after_crash(&mut world);
                next = next.saturating_sub(rng.below(5) as usize);
            }
        }
        let texts = unpacked(&mut world, &topic).0;
        let mut ids = Vec::from_iter(texts.iter().map(|it| it[1..].parse::<u64>().unwrap()));
        ids.sort_unstable();
        assert_eq!(ids, Vec::from_iter(0..60), "VELA_SIM_SEED={seed}");
    }
}

#[test]
fn delayed_messages_of_go_that_have_swapped_places_are_stored_once() {
    let (mut world, topic, _) = World::new(crate::dedup::config()).with_client(0);
    let mut client = ScriptedClient::connect_as(&mut world, 0, "Pulsar Go 0.19");
    open(&mut world, &mut client, &topic, 1, "p");
    for id in [0, 2, 1, 3, 2, 1, 3] {
        let metadata = proto::MessageMetadata {
            sequence_id: id,
            deliver_at_time: (id % 3 != 0).then_some(1),
            ..Default::default()
        };
        client.send_metadata(&mut world, metadata, format!("m{id}").as_bytes());
        client.receipt(&mut world);
    }
    assert_eq!(unpacked(&mut world, &topic).0, ["m0", "m2", "m1", "m3"]);
}

#[test]
fn a_replayed_batch_with_gaps_keeps_its_new_messages() {
    let (mut world, topic, mut client) = World::new(crate::dedup::config()).with_client(0);
    for ids in [&[1, 2, 4][..], &[1, 2, 4, 5, 7]] {
        client.say(&mut world, &say::producer(&topic, 1, 1, Some("p")));
        client.producer_success(&mut world);
        world.feed(
            client.peer,
            &batch(
                ids,
                Naming::Lowest,
                Packed {
                    key: Some(1),
                    ..Packed::default()
                },
            ),
        );
        client.receipt(&mut world);
        client.close_producer(&mut world, 1);
    }
    assert_eq!(
        unpacked(&mut world, &topic).0,
        ["m1", "m2", "m4", "m5", "m7"]
    );
}
