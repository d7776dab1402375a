//! Chunked messages among scarce permits, negative acknowledgments and joining consumers.

mod interleaving;

use std::collections::{BTreeMap, BTreeSet};

use vela_proto::command_subscribe::SubType;
use vela_proto::{KeySharedMeta, MessageMetadata};
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::{SimulatedBrokerConfig, World};

use crate::consume::filled;
use crate::jobs::chunk;

const MESSAGES: u64 = 20;

/// A randomized run with the consumers of one client, which reassemble chunks as the official
/// libraries do.
struct Run {
    seed: u64,
    rng: Rng,
    world: World,
    topic: String,
    client: ScriptedClient,
    kind: SubType,
    is_unordered: bool,
    /// Whether the client is an official library; only those get a message's remaining chunks
    /// without permits.
    is_official: bool,
    /// The available permits, by consumer id.
    permits: Vec<i64>,
    /// The received chunks of incomplete messages, by consumer id and message number.
    incomplete: BTreeMap<(u64, u64), Vec<DeliveredTestMessage>>,
    complete: Vec<(u64, Vec<DeliveredTestMessage>)>,
    acknowledged: BTreeSet<u64>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let (mut rng, (mut world, topic, mut producer)) = (Rng::new(seed), filled(&[]));
        for number in 0..MESSAGES {
            let (count, key) = (1 + rng.below(4) as i32, rng.below(3));
            for index in 0..count {
                let metadata = MessageMetadata {
                    partition_key: Some(format!("{seed}-{key}")),
                    ..chunk(&number.to_string(), index, count)
                };
                let text = format!("{number} {index} {count}");
                producer.send_metadata(&mut world, metadata, text.as_bytes());
                producer.receipt(&mut world);
            }
        }
        let is_official = rng.one_in(2);
        let library = ["unknown", "Pulsar-Java-v4.2.4"][usize::from(is_official)];
        Run {
            client: ScriptedClient::connect_as(&mut world, 0, library),
            kind: [SubType::Exclusive, SubType::Shared, SubType::KeyShared]
                [rng.below(4).min(2) as usize],
            is_unordered: rng.one_in(2),
            permits: Vec::new(),
            incomplete: BTreeMap::new(),
            complete: Vec::new(),
            acknowledged: BTreeSet::new(),
            is_official,
            seed,
            rng,
            world,
            topic,
        }
    }

    fn join(&mut self) {
        let id = self.permits.len() as u64;
        let mut subscribe = say::subscribe(&self.topic, "s", true, id, self.client.request());
        subscribe.sub_type = self.kind as i32;
        subscribe.consumer_name = Some(id.to_string());
        subscribe.key_shared_meta = (self.kind == SubType::KeyShared).then(|| KeySharedMeta {
            allow_out_of_order_delivery: Some(self.is_unordered),
            ..Default::default()
        });
        self.client.subscribe_with(&mut self.world, subscribe);
        self.permits.push(0);
    }

    fn act(&mut self) {
        let (is_shared, world) = (self.kind != SubType::Exclusive, &mut self.world);
        match self.rng.below(8) {
            0 if is_shared && self.permits.len() < 6 => self.join(),
            action @ 1..=3 if !self.complete.is_empty() => {
                let (number, chunks) = self.complete.remove(0);
                let last = chunks.last().unwrap();
                if action == 1 && is_shared {
                    let named = &chunks[self.rng.below(chunks.len() as u64) as usize];
                    let nack = say::redeliver(last.consumer, vec![named.id()], None);
                    self.client.say(world, &nack);
                } else {
                    // Java sometimes names only the last chunk.
                    let first = self.rng.below(chunks.len() as u64) as usize;
                    self.client.ack_all(world, last.consumer, &chunks[first..]);
                    self.acknowledged.insert(number);
                }
            }
            _ => {
                let (id, count) = (
                    self.rng.below(self.permits.len() as u64),
                    1 + self.rng.below(2),
                );
                self.client.flow(world, id, count as u32);
                self.permits[id as usize] += count as i64;
            }
        }
    }

    fn receive(&mut self) {
        let seed = self.seed;
        for got in self.client.messages(&mut self.world) {
            let parts = Vec::from_iter(got.text().split(' ').map(|it| it.parse::<u64>().unwrap()));
            let (key, index, count) = ((got.consumer, parts[0]), parts[1], parts[2]);
            let permits = &mut self.permits[got.consumer as usize];
            let may_overdraw = self.is_official && index > 0;
            assert!(
                *permits > 0 || may_overdraw,
                "no permit; VELA_SIM_SEED={seed}"
            );
            *permits -= 1;
            let mut chunks = self.incomplete.remove(&key).unwrap_or_default();
            assert_eq!(
                chunks.len() as u64,
                index,
                "a stray chunk; VELA_SIM_SEED={seed}"
            );
            chunks.push(got);
            match index + 1 == count {
                true => self.complete.push((key.1, chunks)),
                false => _ = self.incomplete.insert(key, chunks),
            }
        }
        let can_expire = self.is_official && !self.incomplete.is_empty();
        assert!(
            !can_expire,
            "half a message waits for permits; VELA_SIM_SEED={seed}"
        );
    }
}

#[test]
fn each_chunked_message_reaches_one_consumer_whole() {
    for seed in seeds(200) {
        let mut run = Run::new(seed);
        run.join();
        for step in 0.. {
            if run.acknowledged.len() as u64 == MESSAGES {
                break;
            }
            assert!(step < 10_000, "delivery has stopped; VELA_SIM_SEED={seed}");
            run.act();
            run.receive();
        }
        let backlog = run.world.stats(&run.topic).subscriptions["s"].backlog;
        assert_eq!(backlog, 0, "VELA_SIM_SEED={seed}");
    }
}

/// Publishes messages of up to three chunks from three producers at once. Returns each entry's
/// message, and whether it is the last entry of that message.
fn interleave(world: &mut World, producer: &mut ScriptedClient, rng: &mut Rng) -> Vec<(u64, bool)> {
    let (mut entries, mut open, mut begun) = (Vec::new(), Vec::new(), 0);
    while begun < MESSAGES || !open.is_empty() {
        if begun < MESSAGES && open.len() < 3 {
            open.push((begun, 0, 1 + rng.below(3) as i32));
            begun += 1;
        }
        let (number, index, count) = open.swap_remove(rng.below(open.len() as u64) as usize);
        let text = if index + 1 == count { b"last" } else { b"part" };
        producer.send_metadata(world, chunk(&number.to_string(), index, count), text);
        producer.receipt(world);
        entries.push((number, index + 1 == count));
        open.extend((index + 1 < count).then_some((number, index + 1, count)));
    }
    entries
}

#[test]
fn a_cumulative_acknowledgment_spares_the_messages_that_end_after_it() {
    for seed in seeds(100) {
        let (rng, (mut world, topic, mut producer)) = (&mut Rng::new(seed), filled(&[]));
        let entries = interleave(&mut world, &mut producer, rng);
        let (world, mut left) = (&mut world, Vec::from_iter(0..entries.len()));
        while !left.is_empty() {
            let mut client = ScriptedClient::connect(world, 0);
            client.subscribe(world, &topic, "s", false, 1);
            let got = client.receive(world, 1, 1 + rng.below(30) as u32);
            let mut lasts = left.iter().filter(|it| entries[**it].1);
            let is_in_order =
                |it: &DeliveredTestMessage| lasts.next() == Some(&(it.entry as usize));
            let got = Vec::from_iter(got.into_iter().filter(|it| it.text() == "last"));
            assert!(got.iter().all(is_in_order), "VELA_SIM_SEED={seed}");
            for last in &got {
                client.ack(world, 1, vec![last.id()], true);
                let is_done = |number| entries[..=last.entry as usize].contains(&(number, true));
                left.retain(|it| !is_done(entries[*it].0));
                if rng.one_in(3) {
                    break;
                }
            }
            let backlog = world.stats(&topic).subscriptions["s"].backlog;
            assert_eq!(backlog, left.len() as u64, "VELA_SIM_SEED={seed}");
            client.close_consumer(world, 1);
            if rng.one_in(3) {
                world.restart();
            }
        }
    }
}

#[test]
fn a_message_is_abandoned_only_after_ten_minutes_without_a_chunk() {
    let (mut world, topic, mut client) = filled(&[]);
    let world = &mut world;
    world.configure(|it| it.keep_alive_interval_seconds = 0);
    client.consume(world, &topic, "s", false, 7, 10);
    client.send_metadata(world, chunk("abandoned", 0, 2), b"never");
    for index in 0..4 {
        client.send_metadata(world, chunk("slow", index, 5), b"part");
        client.send_metadata(world, MessageMetadata::default(), b"whole");
        let got = client.messages(world);
        assert_eq!(got.len(), 1);
        client.ack(world, 7, vec![got[0].id()], true);
        world.pass(590_000, 10_000);
        let backlog = world.stats(&topic).subscriptions["s"].backlog;
        assert_eq!(backlog, 1 + index as u64 + u64::from(index == 0));
    }
    client.send_metadata(world, chunk("slow", 4, 5), b"part");
    assert_eq!(client.texts(world), ["part"; 5]);
}

#[test]
fn a_message_is_spared_while_its_last_chunk_waits_for_permits_or_a_reconnect() {
    for reconnects in [false, true] {
        let (mut world, topic, mut client) = filled(&[]);
        let world = &mut world;
        world.configure(|it| it.keep_alive_interval_seconds = 0);
        let whole = MessageMetadata::default;
        for metadata in [chunk("u", 0, 2), whole(), whole(), chunk("u", 1, 2)] {
            client.send_metadata(world, metadata, b"part");
            client.receipt(world);
        }
        client.subscribe(world, &topic, "s", false, 7);
        let got = client.receive(world, 7, 1);
        world.pass(1_300_000, 10_000);
        if reconnects {
            client.close_consumer(world, 7);
            client.subscribe(world, &topic, "s", false, 7);
        }
        client.ack(world, 7, vec![got[0].id()], true);
        assert_eq!(world.stats(&topic).subscriptions["s"].backlog, 3);
    }
}

#[test]
fn a_transfer_is_completed_before_its_message_is_redelivered() {
    let (mut world, topic, mut client) = filled(&[]);
    client.consume(&mut world, &topic, "s", true, 7, 2);
    (0..3).for_each(|index| client.send_metadata(&mut world, chunk("u", index, 3), b"part"));
    assert_eq!(client.messages(&mut world).len(), 2);
    client.say(&mut world, &say::redeliver(7, Vec::new(), None));
    let again = client.receive(&mut world, 7, 10);
    assert!(again.iter().map(|it| it.entry).eq([2, 0, 1, 2]));
}

/// Publishes a message of two chunks with another message between them.
fn interleaved_pair() -> (World, String) {
    let (mut world, topic, mut client) = filled(&[]);
    for metadata in [
        chunk("u", 0, 2),
        MessageMetadata::default(),
        chunk("u", 1, 2),
    ] {
        client.send_metadata(&mut world, metadata, b"part");
        client.receipt(&mut world);
    }
    (world, topic)
}

#[test]
fn only_clients_that_drop_passed_chunks_get_the_last_id_and_a_copy_gets_the_log() {
    for (library, name, ids) in [
        ("Pulsar-Java-v4.2.4", "r", [1, 2, 2]),
        ("Pulsar Go v0.19.0", "r", [1, 0, 2]),
        ("Vela-0.4.0", "vela-copy-1", [0, 1, 2]),
    ] {
        let (mut world, topic) = interleaved_pair();
        let mut client = ScriptedClient::connect_as(&mut world, 0, library);
        client.subscribe_with(&mut world, say::reader(&topic, name, 1, 1));
        let got = client.receive(&mut world, 1, 10);
        assert_eq!(Vec::from_iter(got.iter().map(|it| it.entry)), ids);
    }
}

#[test]
fn an_acknowledgment_of_only_the_first_chunk_leaves_the_message_whole() {
    let (mut world, topic) = interleaved_pair();
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.subscribe(&mut world, &topic, "s", true, 1);
    let got = client.receive(&mut world, 1, 10);
    client.ack_all(&mut world, 1, &got[..2]);
    assert_eq!(world.stats(&topic).subscriptions["s"].backlog, 2);
}

#[test]
fn the_last_message_id_passes_over_chunks_that_complete_no_message() {
    for (indexes, last) in [
        (&[0][..], 0),
        (&[2], 0),
        (&[0, 1, 2], 3),
        (&[0, 1, 2, 2], 3),
        (&[0, 1, 2, 1, 2], 3),
    ] {
        let (mut world, topic, mut client) =
            World::new(SimulatedBrokerConfig::small_cache()).with_producer(1);
        client.publish(&mut world, 1, 0, "whole");
        for index in indexes {
            client.send_metadata(&mut world, chunk("u", *index, 3), &[0; 4000]);
            client.receipt(&mut world);
        }
        client.subscribe(&mut world, &topic, "s", false, 7);
        for request in [50, 51] {
            let answer = client.last_message_id(&mut world, 7, request);
            assert_eq!(answer.last_message_id.entry_id, last, "{indexes:?}");
        }
    }
}

#[test]
fn java_does_not_lose_a_message_by_giving_up_its_half_after_a_reconnect() {
    let (mut world, topic) = interleaved_pair();
    let (mut client, world) = (
        ScriptedClient::connect_as(&mut world, 0, "Pulsar-Java-v4.2.4"),
        &mut world,
    );
    client.subscribe(world, &topic, "s", false, 1);
    let got = client.receive(world, 1, 10);
    client.close_consumer(world, 1);
    client.subscribe(world, &topic, "s", false, 1);
    let ids = Vec::from_iter(got[..2].iter().map(DeliveredTestMessage::id));
    client.say(world, &say::ack(1, ids, false, None));
    let again = client.receive(world, 1, 10);
    assert_eq!(again.len(), 2);
    client.ack_all(world, 1, &again);
    assert_eq!(world.stats(&topic).subscriptions["s"].backlog, 0);
}

#[test]
fn an_abandoned_chunk_does_not_shorten_a_large_cumulative_acknowledgment() {
    for (count, backlog) in [(20_000, 1), (70_000, 0)] {
        let (mut world, topic, mut client) = filled(&[]);
        world.configure(|it| it.keep_alive_interval_seconds = 0);
        client.consume(&mut world, &topic, "s", false, 7, 100_000);
        client.send_metadata(&mut world, chunk("u", 0, 2), b"half");
        client.send_many(&mut world, 1..count, "m");
        let last = client.messages(&mut world).pop().unwrap();
        world.advance(60_000);
        client.ack(&mut world, 7, vec![last.id()], true);
        assert_eq!(world.stats(&topic).subscriptions["s"].backlog, backlog);
    }
}

#[test]
fn a_terminated_topic_gives_up_an_incomplete_message_after_its_delayed_ones() {
    let (mut world, topic, mut client) = filled(&[]);
    client.consume(&mut world, &topic, "s", true, 7, 10);
    let delayed = MessageMetadata {
        deliver_at_time: Some(world.now.wall_ms.cast_signed() + 5000),
        ..Default::default()
    };
    client.send_metadata(&mut world, delayed, b"later");
    client.send_metadata(&mut world, chunk("u", 0, 2), b"half");
    world.run_until_idle();
    world.ask(&topic, vela_engine::admin::TopicRequest::Terminate);
    world.pass(8000, 1000);
    let got = client.messages(&mut world);
    client.ack_all(&mut world, 7, &got);
    world.pass(8000, 1000);
    assert_eq!(world.stats(&topic).subscriptions["s"].backlog, 0);
}

#[test]
fn a_reader_that_forgets_its_chunks_finds_them_again() {
    const CHUNKS: i32 = 120_000;
    let (mut world, topic, mut client) = filled(&[]);
    client.subscribe_with(&mut world, say::reader(&topic, "s", 7, 99));
    client.flow(&mut world, 7, 1);
    for index in 0..CHUNKS {
        let frame = say::send_metadata(1, chunk("u", index, CHUNKS), &index.to_le_bytes());
        world.feed(client.peer, &frame);
    }
    let got = client.receive(&mut world, 7, CHUNKS as u32);
    assert!(
        got.iter()
            .map(|it| &it.payload[..])
            .eq((0..CHUNKS).map(i32::to_le_bytes))
    );
    client.ack_all(&mut world, 7, &got[got.len() - 1..]);
    assert_eq!(world.stats(&topic).subscriptions["s"].backlog, 0);
}
