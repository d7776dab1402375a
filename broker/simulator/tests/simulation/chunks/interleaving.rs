//! Chunked messages of many producers at once, which abandon uploads, resend chunks and repeat uuids.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use vela_proto::command_subscribe::SubType;
use vela_proto::{MessageIdData, MessageMetadata};
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::{SimulatedBrokerConfig, World};

use crate::jobs::chunk;

const MESSAGES: u64 = 40;
const JAVA: &str = "Pulsar-Java-v4.2.4";

/// A chunk: its message, its index, and the message's number of chunks.
type Part = (u64, i32, i32);

/// Returns the entries of a topic with their producers, and the messages that are complete.
fn draw(rng: &mut Rng) -> (VecDeque<(usize, Part)>, BTreeSet<u64>) {
    let mut producers = vec![VecDeque::new(); rng.pick(&[1, 3, 14]).unwrap()];
    let mut complete = BTreeSet::new();
    for number in 0..MESSAGES {
        let count = rng.range(1, 4) as i32;
        let mut indexes = Vec::from_iter(0..count);
        let first_resent = rng.below(count as u64) as i32;
        match rng.below(8) {
            0 if count > 1 => _ = indexes.pop(),
            1 if count > 1 => indexes.extend(first_resent.max(1)..count),
            2 => {
                _ = indexes.splice(
                    count as usize - 1..,
                    (first_resent..count).collect::<Vec<_>>(),
                )
            }
            _ => {}
        }
        complete.extend(indexes.contains(&(count - 1)).then_some(number));
        let producer = rng.below(producers.len() as u64) as usize;
        producers[producer].extend(indexes.into_iter().map(|it| (number, it, count)));
    }
    let mut entries = VecDeque::new();
    while producers.iter().any(|it| !it.is_empty()) {
        let producer = rng.below(producers.len() as u64) as usize;
        entries.extend(producers[producer].pop_front().map(|it| (producer, it)));
    }
    (entries, complete)
}

#[derive(Copy, Clone, PartialEq, Debug)]
enum Style {
    Reader,
    Cumulative,
    Individual(SubType),
}

struct Run {
    seed: u64,
    rng: Rng,
    world: World,
    topic: String,
    style: Style,
    library: &'static str,
    client: ScriptedClient,
    consumers: u64,
    incomplete: BTreeMap<u64, Vec<DeliveredTestMessage>>,
    /// The complete messages that the application has not taken.
    queue: VecDeque<(u64, Vec<DeliveredTestMessage>)>,
    /// The last message that a reader has taken, or that was acknowledged cumulatively.
    passed: Option<MessageIdData>,
    processed: BTreeSet<u64>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let (mut rng, mut config) = (Rng::new(seed), SimulatedBrokerConfig::small_cache());
        config.settings.keep_alive_interval_seconds = 0;
        let (mut world, topic, _) = World::new(config).with_producer(1);
        let individual = [SubType::Exclusive, SubType::Shared, SubType::KeyShared];
        let individual = Style::Individual(rng.pick(&individual).unwrap());
        let styles = [Style::Reader, Style::Cumulative, individual, individual];
        let mut run = Run {
            style: rng.pick(&styles).unwrap(),
            library: rng.pick(&[JAVA, "unknown"]).unwrap(),
            client: ScriptedClient::connect(&mut world, 0),
            consumers: 0,
            incomplete: BTreeMap::new(),
            queue: VecDeque::new(),
            passed: None,
            processed: BTreeSet::new(),
            seed,
            rng,
            world,
            topic,
        };
        run.connect();
        run
    }

    fn connect(&mut self) {
        self.client = ScriptedClient::connect_as(&mut self.world, 0, self.library);
        (self.incomplete, self.queue) = Default::default();
        let kind = match self.style {
            Style::Individual(kind) => kind,
            _ => SubType::Exclusive,
        };
        self.consumers = if kind == SubType::Exclusive { 1 } else { 3 };
        for id in 0..self.consumers {
            let mut command = say::subscribe(&self.topic, "s", false, id, self.client.request());
            command.set_sub_type(kind);
            if self.style == Style::Reader {
                command = say::reader(&self.topic, "r", id, command.request_id);
                command.start_message_id = self.passed.clone().or(command.start_message_id);
            }
            self.client.subscribe_with(&mut self.world, command);
        }
    }

    fn publish(&mut self, (producer, (number, index, count)): (usize, Part)) {
        let metadata = MessageMetadata {
            partition_key: Some((number % 5).to_string()),
            // Some clients set the time for each chunk.
            publish_time: 100 * (number + 1) + (self.seed % 2) * index as u64,
            ..chunk(&producer.to_string(), index, count)
        };
        let text = format!("{number} {index} {count}{:1000}", "");
        let mut client = ScriptedClient::producing(&mut self.world, 0, &self.topic);
        client.send_metadata(&mut self.world, metadata, text.as_bytes());
        client.receipt(&mut self.world);
        client.close_producer(&mut self.world, 1);
    }

    /// Reassembles as Java does, which drops each chunk up to its last cumulative acknowledgment.
    fn receive(&mut self) {
        let (seed, style) = (self.seed, self.style);
        let passed = self.passed.as_ref().map(|it| (it.ledger_id, it.entry_id));
        for got in self.client.messages(&mut self.world) {
            let is_passed = Some((got.ledger, got.entry)) <= passed;
            if style == Style::Cumulative && is_passed {
                continue;
            }
            let words = |it: &DeliveredTestMessage| {
                Vec::from_iter(
                    it.text()
                        .split_whitespace()
                        .map(|it| it.parse::<u64>().unwrap()),
                )
            };
            let (own, chunks) = (
                words(&got),
                self.incomplete.entry(got.consumer).or_default(),
            );
            let expected = [
                chunks.first().map_or(own[0], |it| words(it)[0]),
                chunks.len() as u64,
            ];
            assert_eq!(own[..2], expected, "{style:?}; VELA_SIM_SEED={seed}");
            chunks.push(got);
            if own[1] + 1 == own[2] {
                let chunks = std::mem::take(chunks);
                self.queue.extend((!is_passed).then_some((own[0], chunks)));
            }
        }
    }

    fn process(&mut self, may_fail: bool) {
        let Some((number, chunks)) = self.queue.pop_front() else {
            return;
        };
        let (last, world) = (chunks.last().unwrap(), &mut self.world);
        let fails = may_fail && self.rng.one_in(4);
        let named = &chunks[self.rng.below(chunks.len() as u64) as usize..];
        match self.style {
            Style::Individual(SubType::Shared | SubType::KeyShared) if fails => {
                let nack = say::redeliver(last.consumer, vec![named[0].id()], None);
                return self.client.say(world, &nack);
            }
            Style::Individual(_) => self.client.ack_all(world, last.consumer, named),
            // An acknowledgment can be lost.
            Style::Reader | Style::Cumulative => {
                self.passed = Some(last.id());
                if !fails {
                    self.client.ack(world, 0, vec![last.id()], true);
                }
            }
        }
        self.processed.insert(number);
    }

    fn act(&mut self) {
        match self.rng.below(20) {
            0 => {
                (0..self.consumers).for_each(|it| self.client.close_consumer(&mut self.world, it));
                self.connect();
            }
            1 => {
                self.world.restart();
                self.connect();
            }
            2..10 => self.process(true),
            _ => {
                let (consumer, count) = (self.rng.below(self.consumers), self.rng.range(1, 5));
                self.client.flow(&mut self.world, consumer, count as u32);
            }
        }
        self.receive();
    }

    fn finish(&mut self) {
        (0..self.consumers).for_each(|it| self.client.flow(&mut self.world, it, 10_000));
        self.receive();
        while !self.queue.is_empty() {
            self.process(false);
            self.receive();
        }
        if let Some(passed) = self.passed.clone() {
            self.client.ack(&mut self.world, 0, vec![passed], true);
        }
        self.world.pass(1_300_000, 10_000);
    }
}

#[test]
fn each_complete_message_arrives_in_one_piece_and_nothing_else_stays() {
    for seed in seeds(150) {
        let mut run = Run::new(seed);
        let (mut entries, complete) = draw(&mut run.rng);
        let haste = run.rng.range(1, 4);
        while !entries.is_empty() {
            match run.rng.one_in(haste) {
                true => run.publish(entries.pop_front().unwrap()),
                false => run.act(),
            }
        }
        (0..run.rng.below(200)).for_each(|_| run.act());
        run.finish();
        let context = format!("{:?}; VELA_SIM_SEED={seed}", run.style);
        assert_eq!(run.processed, complete, "{context}");
        let stats = run.world.stats(&run.topic);
        let backlog = stats.subscriptions.get("s").map_or(0, |it| it.backlog);
        assert_eq!(backlog, 0, "{context}");
    }
}
