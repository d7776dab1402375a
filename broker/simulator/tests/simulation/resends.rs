//! A frame that a producer sends again is stored once, with or without deduplication, and a
//! producer that begins its sequence ids again loses nothing.

use std::collections::{BTreeMap, VecDeque};

use bytes::BytesMut;
use vela_log::Format;
use vela_proto as proto;
use vela_test_support::memory::TornWrite;

use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};

use crate::dedup::{config, open, receipts, stored};

fn world(deduplicates: bool, format: Format) -> (World, String) {
    let mut config = config();
    config.format = Some(format);
    config.settings.policies.deduplication = deduplicates;
    config.settings.checkpoint_interval_bytes = 2 << 10;
    config.settings.keep_alive_interval_seconds = 0;
    let world = World::new(config);
    let topic = world.topic_on(1, "t");
    (world, topic)
}

fn connect(world: &mut World, topic: &str, name: &str) -> ScriptedClient {
    let mut client = ScriptedClient::connect(world, 0);
    open(world, &mut client, topic, 1, name);
    client
}

fn frame(name: &str, sequence_id: u64, publish_time: u64, text: &str) -> BytesMut {
    let metadata = proto::MessageMetadata {
        producer_name: name.into(),
        sequence_id,
        publish_time,
        ..Default::default()
    };
    let command = proto::CommandSend {
        producer_id: 1,
        sequence_id,
        ..Default::default()
    };
    say::send_frame(command, &metadata, text.as_bytes())
}

/// Sends messages of producer `p` with ids from `first` on, and returns which were stored.
fn publish(
    world: &mut World,
    client: &mut ScriptedClient,
    first: u64,
    texts: &[&str],
) -> Vec<bool> {
    world.advance(1);
    for (id, text) in (first..).zip(texts) {
        world.feed(client.peer, &frame("p", id, world.now.wall_ms, text));
    }
    Vec::from_iter(receipts(world, client).iter().map(|it| it.1))
}

/// A producer that keeps each frame until its receipt, as the official clients do.
struct Producer {
    name: String,
    client: ScriptedClient,
    next_id: u64,
    sent: Vec<String>,
    pending: VecDeque<(String, BytesMut)>,
    positions: BTreeMap<String, (u64, u64)>,
}

impl Producer {
    fn send(&mut self, world: &mut World) {
        let text = format!("{}-{}", self.name, self.sent.len());
        let frame = frame(&self.name, self.next_id, world.now.wall_ms, &text);
        world.feed(self.client.peer, &frame);
        self.next_id += 1;
        self.sent.push(text.clone());
        self.pending.push_back((text, frame));
    }

    fn read_receipts(&mut self, world: &mut World) {
        while let Some((text, _)) = self.pending.pop_front() {
            let (_, ledger, entry) = self.client.receipt(world);
            self.positions.insert(text, (ledger, entry));
        }
    }

    fn reconnect(&mut self, world: &mut World, topic: &str) {
        self.client = connect(world, topic, &self.name);
        for (_, frame) in &self.pending {
            world.feed(self.client.peer, frame);
        }
    }
}

fn disturb(world: &mut World, rng: &mut Rng, topic: &str, producers: &mut [Producer]) {
    if rng.one_in(2) {
        world.run_until_idle();
    }
    let how = rng.below(4);
    if how < 2 {
        producers.iter().for_each(|it| world.cut(it.client.peer));
        world.run_until_idle();
    }
    let (core, shard) = world.home(topic);
    match how {
        0 => world.pass(rng.below(300_000), 20_000),
        1 => {
            world.move_shard(shard, 1 - core).unwrap();
            world.run_until_idle();
        }
        2 => world.crash(|_, _| TornWrite::Nothing),
        _ => world.restart(),
    }
    (producers.iter_mut()).for_each(|it| it.reconnect(world, topic));
}

#[test]
fn each_message_is_stored_once_whatever_happens_before_its_receipt() {
    for seed in seeds(40) {
        let (mut rng, deduplicates) = (Rng::new(seed), seed % 2 == 1);
        let (mut world, topic) = world(deduplicates, Format::NEWEST);
        let mut producers = ["a", "b", "c"].map(|name| Producer {
            name: name.into(),
            client: connect(&mut world, &topic, name),
            next_id: 0,
            sent: Vec::new(),
            pending: VecDeque::new(),
            positions: BTreeMap::new(),
        });
        for _ in 0..60 {
            let producer = &mut producers[rng.below(3) as usize];
            match rng.below(8) {
                0 => disturb(&mut world, &mut rng, &topic, &mut producers),
                1 => producer.read_receipts(&mut world),
                2 if producer.next_id > 1 => producer.next_id = 0,
                _ => (0..rng.below(20)).for_each(|_| producer.send(&mut world)),
            }
        }
        (producers.iter_mut()).for_each(|it| it.read_receipts(&mut world));
        let mut reader = ScriptedClient::connect(&mut world, 0);
        let subscribe = say::reader(&topic, "reader", 9, reader.request());
        reader.subscribe_with(&mut world, subscribe);
        let messages = reader.receive(&mut world, 9, 100_000);
        for producer in &producers {
            let own = messages
                .iter()
                .filter(|it| it.text().starts_with(&producer.name));
            let texts = Vec::from_iter(own.clone().map(|it| it.text()));
            assert_eq!(texts, producer.sent, "VELA_SIM_SEED={seed}");
            for (id, text) in own.map(|it| (it.id(), it.text())).filter(|_| !deduplicates) {
                let position = (id.ledger_id, id.entry_id);
                assert_eq!(producer.positions[&text], position, "VELA_SIM_SEED={seed}");
            }
        }
    }
}

#[test]
fn only_an_equal_frame_at_the_start_of_a_connection_is_a_resend() {
    for format in [Format::OLDEST_KEPT, Format::NEWEST] {
        let (mut world, topic) = world(false, format);
        let (a, b) = ((0, 1, "a"), (1, 1, "b"));
        for (frames, total) in [
            (vec![a, b], 2),
            (vec![a, b], 2),
            (vec![(0, 2, "a"), b], 4),
            (vec![(0, 1, "c")], 5),
            (vec![(2, 1, "a")], 6),
            // Equal frames that have followed each other are different messages.
            (vec![(7, 1, "tick"); 2], 8),
            (vec![(7, 1, "tick"); 2], 10),
        ] {
            let mut client = connect(&mut world, &topic, "p");
            for (id, time, text) in frames {
                world.feed(client.peer, &frame("p", id, time, text));
                client.receipt(&mut world);
            }
            world.cut(client.peer);
            assert_eq!(stored(&mut world, &topic).len(), total);
        }
    }
}

#[test]
fn a_producer_is_forgotten_when_it_closes_or_stays_away() {
    let (mut world, topic) = world(false, Format::NEWEST);
    let send = |world: &mut World| {
        let mut client = connect(world, &topic, "p");
        world.feed(client.peer, &frame("p", 0, 1, "m"));
        let (_, ledger, entry) = client.receipt(world);
        (client, (ledger, entry))
    };
    let (mut client, first) = send(&mut world);
    client.close_producer(&mut world, 1);
    let (client, second) = send(&mut world);
    assert!(second > first);
    world.cut(client.peer);
    world.pass(9 * 60_000, 20_000);
    // A client closes a producer whose reopening has timed out.
    connect(&mut world, &topic, "p").close_producer(&mut world, 1);
    let (client, again) = send(&mut world);
    assert_eq!(again, second);
    world.cut(client.peer);
    world.pass(12 * 60_000, 20_000);
    assert!(send(&mut world).1 > second);
}

#[test]
fn a_replay_is_dropped_and_other_messages_with_the_same_ids_are_not() {
    let (mut world, topic) = world(true, Format::NEWEST);
    for (texts, are_new) in [
        (["a", "b"], true),
        (["a", "b"], false),
        (["c", "b"], true),
        (["c", "b"], false),
    ] {
        let mut client = connect(&mut world, &topic, "p");
        assert_eq!(publish(&mut world, &mut client, 0, &texts), [are_new; 2]);
        world.crash(|_, _| TornWrite::Nothing);
    }
    assert_eq!(stored(&mut world, &topic), ["a", "b", "c", "b"]);
}

/// The C++ library does so if it has had no receipt yet.
#[test]
fn new_messages_may_get_the_ids_of_those_that_were_pending_at_a_reconnect() {
    let (mut world, topic) = world(true, Format::NEWEST);
    let mut client = connect(&mut world, &topic, "p");
    publish(&mut world, &mut client, 0, &["a", "b"]);
    world.cut(client.peer);
    let mut client = connect(&mut world, &topic, "p");
    publish(&mut world, &mut client, 0, &["a", "b", "c", "d"]);
    publish(&mut world, &mut client, 2, &["e", "f", "g"]);
    assert_eq!(stored(&mut world, &topic).concat(), "abcdefg");
}

/// Its first sends may have timed out, or have gone to other partitions.
#[test]
fn ids_below_the_lowest_stored_one_are_new() {
    let (mut world, topic) = world(true, Format::NEWEST);
    for (first, texts) in [(5, ["a", "b"]), (3, ["c", "d"]), (0, ["e", "f"])] {
        let mut client = connect(&mut world, &topic, "p");
        assert_eq!(publish(&mut world, &mut client, first, &texts), [true; 2]);
        world.crash(|_, _| TornWrite::Nothing);
    }
}

/// A library that counts for all partitions together starts at another id on each of them.
#[test]
fn a_restart_is_noticed_whichever_ids_a_partition_gets() {
    for seed in seeds(50) {
        let (rng, (mut world, topic)) = (&mut Rng::new(seed), world(true, Format::NEWEST));
        let (partitions, mut sent) = (rng.range(1, 6), Vec::new());
        for process in 0..3 {
            let ids = Vec::from_iter((rng.below(3)..150).filter(|_| rng.one_in(partitions)));
            for is_new in [true, false] {
                let mut client = connect(&mut world, &topic, "p");
                for id in &ids {
                    let text = format!("{process}-{id}");
                    let answers = publish(&mut world, &mut client, *id, &[&text]);
                    assert_eq!(answers, [is_new], "{text}; VELA_SIM_SEED={seed}");
                    sent.extend(is_new.then_some(text));
                }
                world.crash(|_, _| TornWrite::Nothing);
            }
        }
        assert_eq!(stored(&mut world, &topic), sent, "VELA_SIM_SEED={seed}");
    }
}

/// The broker expects late messages from a producer of chunks, and would let one fill the gap.
#[test]
fn a_restart_may_begin_with_an_id_that_a_producer_of_chunks_has_skipped() {
    let (mut world, topic) = world(true, Format::NEWEST);
    let mut client = connect(&mut world, &topic, "p");
    (0..2).for_each(|index| crate::jobs::send_chunk(&mut world, &client, index, 2));
    receipts(&mut world, &mut client);
    for (process, ids) in [("a", [2, 4, 6]), ("b", [1, 2, 4])] {
        for id in ids {
            assert_eq!(publish(&mut world, &mut client, id, &[process]), [true]);
        }
        client.close_producer(&mut world, 1);
        client = connect(&mut world, &topic, "p");
    }
}

#[test]
fn a_cpp_producer_may_reconnect_twice_before_its_first_receipt() {
    let (mut world, topic) = world(true, Format::NEWEST);
    // The last two messages were numbered after the first reconnect.
    let pending = [(0, "a"), (1, "b"), (2, "c"), (3, "d"), (1, "e"), (2, "f")];
    for arrived in [1, 2, 3, 6] {
        let mut client = ScriptedClient::connect_as(&mut world, 0, "Pulsar-CPP-v4.2.0");
        open(&mut world, &mut client, &topic, 1, "p");
        for (id, text) in &pending[..arrived] {
            world.feed(client.peer, &frame("p", *id, 1, text));
        }
        world.run_until_idle();
        world.cut(client.peer);
    }
    assert_eq!(stored(&mut world, &topic).concat(), "abcdef");
}

#[test]
fn a_replay_of_what_was_stored_before_the_upgrade_is_still_dropped() {
    let (mut world, topic) = world(true, Format::OLDEST_KEPT);
    let mut client = connect(&mut world, &topic, "p");
    publish(&mut world, &mut client, 0, &["a", "b"]);
    world.config.format = Some(Format::NEWEST);
    for texts in [&["a", "b", "c"][..], &["a", "b", "c", "d"]] {
        world.restart();
        let mut client = connect(&mut world, &topic, "p");
        publish(&mut world, &mut client, 0, texts);
    }
    assert_eq!(stored(&mut world, &topic).concat(), "abcd");
}
