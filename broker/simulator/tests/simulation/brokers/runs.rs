//! Randomized tests in which shards move between brokers while producers publish and a topic list
//! watcher is active.

use std::collections::BTreeSet;

use vela_proto::{BaseCommand, ServerError, base_command::Type};

use vela_simulator::brokers::MultiBrokerSimulation;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};

use super::{Visitor, cluster, lists, lookup};

const TOPICS: usize = 4;
const STEPS: usize = 6000;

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
    fn new(cluster: &mut MultiBrokerSimulation, topic: String, core: u16) -> Producer {
        let worlds = cluster.worlds.iter_mut();
        let links: Vec<ScriptedClient> = worlds
            .map(|world| ScriptedClient::connect(world, core))
            .collect();
        links[0].say(&mut cluster.worlds[0], &lookup(&topic, None));
        Producer {
            topic,
            links,
            open_at: None,
            sent: 0,
            receipts: 0,
            sent_on: 0,
        }
    }

    fn send(&self, cluster: &mut MultiBrokerSimulation, at: usize, number: u64) {
        self.links[at].send(&mut cluster.worlds[at], 1, number, &number.to_string());
    }

    fn open(&self, cluster: &mut MultiBrokerSimulation, url: &str) {
        let at = (0..3).find(|at| super::url(*at) == url).unwrap();
        self.links[at].say(
            &mut cluster.worlds[at],
            &say::producer(&self.topic, 1, 1, None),
        );
    }

    /// Processes the frames received from all brokers. Returns `true` if there were any.
    fn listen(&mut self, cluster: &mut MultiBrokerSimulation, rng: &mut Rng) -> bool {
        let mut any = false;
        for at in 0..3 {
            assert!(cluster.worlds[at].is_open(self.links[at].peer));
            for incoming in cluster.worlds[at].take(self.links[at].peer) {
                self.handle(cluster, at, incoming.command, rng);
                any = true;
            }
        }
        any
    }

    fn handle(
        &mut self,
        cluster: &mut MultiBrokerSimulation,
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
                    None => self.links[at].say(&mut cluster.worlds[at], &lookup(&self.topic, None)),
                }
            }
            Type::Error => {
                assert_eq!(
                    command.error.unwrap().error,
                    ServerError::ServiceNotReady as i32
                );
                let at = rng.below(3) as usize;
                self.links[at].say(&mut cluster.worlds[at], &lookup(&self.topic, None));
            }
            other => panic!("{other:?}: {command:?}"),
        }
    }

    fn check_stored(&self, cluster: &mut MultiBrokerSimulation) {
        assert_eq!(self.receipts, self.sent);
        let at = self.open_at.unwrap();
        let mut reader = Visitor::new(cluster, at).client;
        let world = &mut cluster.worlds[at];
        reader.consume(world, &self.topic, "s", false, 1, 100_000);
        let sent: Vec<String> = (0..self.sent).map(|number| number.to_string()).collect();
        assert_eq!(reader.texts(world), sent);
    }
}

/// Returns the topics reported to a watcher, each of which must be reported once. No topic is ever
/// deleted.
fn watched(cluster: &mut MultiBrokerSimulation, watcher: &Visitor) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for incoming in cluster.worlds[watcher.at].take(watcher.client.peer) {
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

/// Returns the number of messages, and of producers that were closed by moves.
fn run(seed: u64) -> (u64, u64) {
    let (mut cluster, mut rng) = (cluster(), Rng::new(seed));
    if seed % 2 == 1 {
        // Move connections too: such a move must not lose a lookup that is waiting for a shard's
        // next owner.
        for world in &mut cluster.worlds {
            world.move_connections_at_random(7, 3);
        }
    }
    let watcher = Visitor::new(&mut cluster, rng.below(3) as usize);
    watcher.say(&mut cluster, &lists::watch(1));
    let mut producers: Vec<Producer> = Vec::new();
    for step in 0..STEPS {
        if step % (STEPS / TOPICS) == 0 {
            let topic = format!("persistent://public/default/a{seed}-{step}");
            producers.push(Producer::new(&mut cluster, topic, rng.below(2) as u16));
        }
        let chosen = rng.below(producers.len() as u64) as usize;
        let producer = &mut producers[chosen];
        let shard = cluster.worlds[0].home(&producer.topic).1;
        let placement = cluster.placement(shard);
        match (rng.below(400), producer.open_at) {
            (0, _) if placement.next.is_none() => {
                let to = (placement.owner.unwrap() + 1 + rng.below(2)) % 3;
                cluster.begin_move(shard, to as usize);
            }
            (1..=4, _) => cluster.advance(50),
            (5..=24, Some(at)) => {
                producer.send(&mut cluster, at, producer.sent);
                producer.sent += 1;
            }
            (25..=80, _) => _ = producer.listen(&mut cluster, &mut rng),
            _ => cluster.random_step(&mut rng),
        }
    }
    cluster.settle();
    while producers
        .iter_mut()
        .any(|it| it.listen(&mut cluster, &mut rng))
    {
        cluster.settle();
    }
    cluster.pass(1200);
    let topics = producers.iter().map(|it| it.topic.clone()).collect();
    assert_eq!(watched(&mut cluster, &watcher), topics);
    producers
        .iter()
        .for_each(|it| it.check_stored(&mut cluster));
    let sum = |of: fn(&Producer) -> u64| producers.iter().map(of).sum();
    (sum(|it| it.sent), sum(|it| it.sent_on))
}

#[test]
fn moves_between_brokers_fail_no_send_and_double_no_message() {
    let (mut messages, mut moves) = (0, 0);
    for seed in seeds(10) {
        println!("seed {seed}: VELA_SIM_SEED={seed} repeats it");
        let outcome = run(seed);
        (messages, moves) = (messages + outcome.0, moves + outcome.1);
    }
    println!("{messages} messages, {moves} producers moved");
    assert!(messages > 0 && moves > 0);
}
