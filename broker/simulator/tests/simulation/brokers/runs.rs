//! Randomized tests in which shards move between brokers while producers publish and a topic list
//! watcher is active.

use std::collections::BTreeSet;

use vela_proto::{BaseCommand, ServerError, base_command::Type};

use vela_simulator::client::{ClientNetwork, ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};

use super::scripted::{ScriptedCluster, config};
use super::{lists, lookup};

const TOPICS: usize = 4;
const STEPS: usize = 6000;
/// A duration in which a shard move completes, even if one of its steps is retried.
const SETTLE_MS: u64 = 500;

/// A producer without deduplication that behaves like the official clients.
struct Producer {
    topic: String,
    /// The producer's connection to each broker.
    links: Vec<ScriptedClient>,
    /// The broker on which the producer is open.
    open_at: Option<usize>,
    sent: u64,
    receipts: u64,
    /// The number of CLOSE_PRODUCER commands that named the next broker.
    sent_on: u64,
}

impl Producer {
    fn new(cluster: &mut ScriptedCluster, topic: String, core: u16) -> Producer {
        let links = Vec::from_iter((0..3).map(|at| cluster.connect_as(at, core, "test")));
        links[0].say(cluster, &lookup(&topic, None));
        Producer {
            topic,
            links,
            open_at: None,
            sent: 0,
            receipts: 0,
            sent_on: 0,
        }
    }

    fn send(&self, cluster: &mut ScriptedCluster, at: usize, number: u64) {
        self.links[at].send(cluster, 1, number, &number.to_string());
    }

    fn open(&self, cluster: &mut ScriptedCluster, url: &str) {
        let at = (0..3).find(|at| super::url(*at) == url).unwrap();
        self.links[at].say(cluster, &say::producer(&self.topic, 1, 1, None));
    }

    /// Processes the frames received from all brokers. Returns `true` if there were any.
    fn listen(&mut self, cluster: &mut ScriptedCluster, rng: &mut Rng) -> bool {
        let mut any = false;
        for at in 0..3 {
            assert!(cluster.is_open(self.links[at].peer));
            for incoming in cluster.take(self.links[at].peer) {
                self.handle(cluster, at, incoming.command, rng);
                any = true;
            }
        }
        any
    }

    fn handle(
        &mut self,
        cluster: &mut ScriptedCluster,
        at: usize,
        command: BaseCommand,
        rng: &mut Rng,
    ) {
        match Type::try_from(command.r#type).unwrap() {
            Type::LookupResponse => {
                let url = command.lookup_topic_response.unwrap().broker_service_url;
                self.open(cluster, &url.unwrap());
            }
            Type::ProducerSuccess => {
                self.open_at = Some(at);
                (self.receipts..self.sent).for_each(|number| self.send(cluster, at, number));
            }
            Type::SendReceipt => {
                assert_eq!(command.send_receipt.unwrap().sequence_id, self.receipts);
                self.receipts += 1;
            }
            Type::CloseProducer => {
                (self.open_at, self.sent_on) = (None, self.sent_on + 1);
                let url = command.close_producer.unwrap().assigned_broker_service_url;
                match url {
                    Some(url) => self.open(cluster, &url),
                    // No URL is given if the shard has moved back before the close reached the
                    // session, so do a lookup.
                    None => self.links[at].say(cluster, &lookup(&self.topic, None)),
                }
            }
            Type::Error => {
                assert_eq!(
                    command.error.unwrap().error,
                    ServerError::ServiceNotReady as i32
                );
                let at = rng.below(3) as usize;
                self.links[at].say(cluster, &lookup(&self.topic, None));
            }
            other => panic!("{other:?}: {command:?}"),
        }
    }

    fn check_stored(&self, cluster: &mut ScriptedCluster) {
        assert_eq!(self.receipts, self.sent);
        let at = self.open_at.unwrap();
        let mut reader = cluster.connect(at);
        reader.consume(cluster, &self.topic, "s", false, 1, 100_000);
        let sent: Vec<String> = (0..self.sent).map(|number| number.to_string()).collect();
        assert_eq!(reader.texts(cluster), sent);
    }
}

/// Returns the topics reported to a watcher, each of which must be reported once. No topic is ever
/// deleted.
fn watched(cluster: &mut ScriptedCluster, watcher: &ScriptedClient) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for incoming in cluster.take(watcher.peer) {
        let new = match (
            incoming.command.watch_topic_list_success,
            incoming.command.watch_topic_update,
        ) {
            (Some(begun), _) => begun.topic,
            (_, Some(update)) if update.deleted_topics.is_empty() => update.new_topics,
            other => panic!("{other:?}"),
        };
        new.into_iter().for_each(|name| assert!(names.insert(name)));
    }
    names
}

/// Returns the number of messages, of producers that were closed by shard moves, and of connection
/// moves.
fn run(seed: u64) -> [u64; 3] {
    let mut config = config();
    config.latency_ms = 3;
    let (mut cluster, mut rng) = (ScriptedCluster::new(seed, config), Rng::new(seed));
    if seed.is_multiple_of(2) {
        // Move connections too: such a move must not lose a lookup that is waiting for a shard's
        // next owner.
        cluster.move_connections_at_random(3);
    }
    let watcher = cluster.connect(rng.below(3) as usize);
    watcher.say(&mut cluster, &lists::watch(1));
    let mut producers: Vec<Producer> = Vec::new();
    for step in 0..STEPS {
        if step % (STEPS / TOPICS) == 0 {
            let topic = format!("persistent://public/default/a{seed}-{step}");
            producers.push(Producer::new(&mut cluster, topic, rng.below(2) as u16));
        }
        let chosen = rng.below(producers.len() as u64) as usize;
        let producer = &mut producers[chosen];
        let shard = cluster.shard_of(&producer.topic);
        match (rng.below(400), producer.open_at) {
            (0, _) if !cluster.is_moving(shard) => {
                let to = cluster.owner(shard).unwrap() + 1 + rng.below(2) as usize;
                cluster.begin_move(shard, to % 3);
            }
            (1..=4, _) => cluster.pass(50),
            (5..=24, Some(at)) => {
                producer.send(&mut cluster, at, producer.sent);
                producer.sent += 1;
            }
            (25..=80, _) => _ = producer.listen(&mut cluster, &mut rng),
            _ => cluster.random_step(&mut rng),
        }
    }
    cluster.pass(SETTLE_MS);
    while producers
        .iter_mut()
        .any(|it| it.listen(&mut cluster, &mut rng))
    {
        cluster.pass(SETTLE_MS);
    }
    cluster.pass(1200);
    let topics = producers.iter().map(|it| it.topic.clone()).collect();
    assert_eq!(watched(&mut cluster, &watcher), topics);
    producers
        .iter()
        .for_each(|it| it.check_stored(&mut cluster));
    let sum = |of: fn(&Producer) -> u64| producers.iter().map(of).sum();
    [
        sum(|it| it.sent),
        sum(|it| it.sent_on),
        cluster.count("connection moves"),
    ]
}

#[test]
fn moves_between_brokers_fail_no_send_and_double_no_message() {
    let mut totals = [0; 3];
    for seed in seeds(10) {
        println!("seed {seed}: VELA_SIM_SEED={seed} repeats it");
        let counts = run(seed);
        totals = std::array::from_fn(|at| totals[at] + counts[at]);
    }
    let [messages, moves, connection_moves] = totals;
    println!("{messages} messages, {moves} producers moved, {connection_moves} connections moved");
    assert!(messages > 0 && moves > 0);
    assert!(connection_moves > 0 || seeds(10).all(|seed| seed % 2 == 1));
}
