//! Chunked messages among scarce permits, negative acknowledgments and joining consumers.

use std::collections::{BTreeMap, BTreeSet};

use vela_proto::command_subscribe::SubType;
use vela_proto::{KeySharedMeta, MessageMetadata};
use vela_simulator::World;
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};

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
                    let nack = say::redeliver(last.consumer, vec![last.id()], None);
                    self.client.say(world, &nack);
                } else {
                    self.client.ack_all(world, last.consumer, &chunks);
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
    }
}
