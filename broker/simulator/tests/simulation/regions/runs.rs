//! Random runs: all regions publish, while brokers crash, shards move and connections fail.

use std::collections::BTreeSet;

use vela_engine::admin::TopicRequest;
use vela_proto::MessageMetadata;
use vela_simulator::SimulatedBrokerConfig;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::regions::{NAMES, SimulatedRegions};
use vela_simulator::rng::{Rng, seeds};
use vela_test_support::memory::TornWrite;

use super::{PATIENCE, TOPICS, outbound, stored, subscribed};

struct Message {
    origin: usize,
    /// The only region in the message's `replicate_to`, if that is set.
    only: Option<usize>,
}

#[derive(Default)]
struct Producer {
    client: Option<ScriptedClient>,
    is_ready: bool,
}

struct Run {
    rng: Rng,
    regions: SimulatedRegions,
    /// The producers, by region and topic.
    producers: Vec<[Producer; 2]>,
    /// The messages, indexed by their number, which is also the sequence id and the payload.
    messages: Vec<Message>,
    confirmed: BTreeSet<usize>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let mut config = match rng.below(3) {
            0 => SimulatedBrokerConfig::default(),
            1 => SimulatedBrokerConfig::small_cache(),
            _ => crate::merging::config(),
        };
        (config.cores, config.shards) = (2, 2);
        let settings = &mut config.settings;
        settings.managed_ledger_max_entries_per_ledger = 20;
        settings.policies.deduplication = rng.one_in(3);
        settings.unload_at_once(rng.one_in(3));
        let count = rng.range(2, 3) as usize;
        let mut regions = subscribed(count, &config);
        for region in 0..count {
            regions.world(region).now.wall_ms += rng.below(100_000);
            regions.world(region).move_connections_at_random(seed, 40);
        }
        Self {
            rng,
            regions,
            producers: (0..count).map(|_| Default::default()).collect(),
            messages: Vec::new(),
            confirmed: BTreeSet::new(),
        }
    }

    fn any_region(&mut self) -> usize {
        self.rng.below(self.producers.len() as u64) as usize
    }

    /// Processes a producer's responses, and reopens it if it is closed. Returns whether it may
    /// send.
    fn listen(&mut self, region: usize, topic: usize) -> bool {
        let (world, producer) = (
            self.regions.world(region),
            &mut self.producers[region][topic],
        );
        let client = producer.client.get_or_insert_with(|| {
            let client = ScriptedClient::open(world, self.rng.below(2) as u16);
            client.say(world, &say::connect());
            client.say(world, &say::producer(TOPICS[topic], 1, 1, None));
            client
        });
        let (peer, mut is_closed) = (client.peer, !world.is_open(client.peer));
        for command in world.take(peer).into_iter().map(|it| it.command) {
            producer.is_ready |= command.producer_success.is_some();
            is_closed |= command.close_producer.is_some() || command.error.is_some();
            let confirmed = command.send_receipt.map(|it| it.sequence_id as usize);
            self.confirmed.extend(confirmed);
        }
        if is_closed {
            world.cut(peer);
            *producer = Producer::default();
        }
        producer.is_ready
    }

    fn publish(&mut self, origin: usize, topic: usize) {
        let (number, only) = (
            self.messages.len(),
            self.rng.one_in(6).then(|| self.any_region()),
        );
        self.messages.push(Message { origin, only });
        let world = self.regions.world(origin);
        let metadata = MessageMetadata {
            producer_name: "p".into(),
            sequence_id: number as u64,
            publish_time: world.now.wall_ms,
            num_messages_in_batch: self.rng.one_in(4).then_some(1),
            replicate_to: Vec::from_iter(only.map(|it| NAMES[it].to_owned())),
            ..MessageMetadata::default()
        };
        let width = self.rng.pick(&[1, 1, 100, 3000]).unwrap();
        let client = self.producers[origin][topic].client.as_ref().unwrap();
        client.send_metadata(world, metadata, format!("{number:width$}").as_bytes());
    }

    fn act(&mut self) {
        let (region, other, topic) = (
            self.any_region(),
            self.any_region(),
            self.rng.below(2) as usize,
        );
        let (regions, rng) = (&mut self.regions, &mut self.rng);
        match rng.below(100) {
            0 => regions.crash(region, |_, _| {
                let kept = [TornWrite::Nothing, TornWrite::All, TornWrite::Prefix(40)];
                rng.pick(&kept).unwrap()
            }),
            1..=3 => regions.cut(region, other),
            4 if region != other && rng.one_in(3) => regions.silence(region, other),
            5..=7 if region != other => regions.set_reachable(region, other, !rng.one_in(4)),
            8 => drop(
                regions
                    .world(region)
                    .request_topic(TOPICS[topic], TopicRequest::Unload),
            ),
            // Ignore the error from a shard that is already moving.
            9 => drop(
                regions
                    .world(region)
                    .move_shard(topic as u32, rng.below(2) as u16),
            ),
            10 if rng.one_in(3) => regions.pass(70_000, 5000),
            11..=30 => regions.advance(rng.below(1000)),
            _ if self.listen(region, topic) => {
                (0..self.rng.range(1, 4)).for_each(|_| self.publish(region, topic));
            }
            _ => {}
        }
        for _ in 0..self.rng.below(120) {
            self.regions.random_step(&mut self.rng);
        }
    }

    /// Checks that each region has exactly the messages that every other region stored for it, in
    /// the same order.
    fn check(&mut self) {
        let count = self.producers.len();
        let pairs = (0..count).flat_map(|from| (0..count).map(move |to| (from, to)));
        let pairs = Vec::from_iter(pairs.filter(|(from, to)| from != to));
        for &(from, to) in &pairs {
            self.regions.set_reachable(from, to, true);
        }
        self.regions.pass(PATIENCE, 1000);
        for topic in TOPICS {
            let logs = Vec::from_iter((0..count).map(|region| {
                let texts = stored(&mut self.regions, region, topic).into_iter();
                Vec::from_iter(texts.map(|it| it.parse::<usize>().unwrap()))
            }));
            for &(from, to) in &pairs {
                let is_own = |number: &usize| self.messages[*number].origin == from;
                let [mut own, copy] =
                    [from, to].map(|it| Vec::from_iter(logs[it].iter().copied().filter(is_own)));
                let distinct = BTreeSet::from_iter(&own);
                assert_eq!(distinct.len(), own.len(), "a message has come back");
                self.confirmed.retain(|it| !distinct.contains(it));
                own.retain(|it| self.messages[*it].only.is_none_or(|only| only == to));
                let stats = outbound(&mut self.regions, from, NAMES[to], topic);
                assert_eq!(
                    (copy, stats.backlog),
                    (own, 0),
                    "{topic} from {from} to {to}: {stats:?}"
                );
            }
        }
        assert_eq!(self.confirmed, BTreeSet::new(), "these are lost");
    }
}

#[test]
fn each_message_arrives_once_and_in_order_through_crashes_and_cuts() {
    for seed in seeds(24) {
        println!("VELA_SIM_SEED={seed}");
        let mut run = Run::new(seed);
        (0..500).for_each(|_| run.act());
        assert!(run.confirmed.len() > 50, "the run has tried too little");
        run.check();
    }
}
