//! Runs from a seed: workers consume, transform and produce while brokers crash and shards move.

use std::collections::BTreeSet;

use vela_engine::admin::{AdminResponse, TopicRequest};

use super::site::{Site, describe};
use super::worker::{INPUT, OUTPUTS, TIMEOUT_MS, Worker};
use crate::brokers::scripted::{self, ScriptedCluster};
use vela_simulator::client::{ClientNetwork, DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::{SimulatedBrokerConfig, World};

/// A randomized run: the faults applied to the brokers, and the messages that they have delivered
/// meanwhile.
struct Run {
    site: Site,
    rng: Rng,
    /// The number of input messages, which must keep the workers busy while the faults last.
    inputs: usize,
    workers: [Worker; 3],
    /// A consumer of an output.
    observer: Option<ScriptedClient>,
    observed: BTreeSet<String>,
    crashes: u64,
    moves: u64,
}

impl Run {
    fn new(mut site: Site, seed: u64, inputs: usize) -> Run {
        for topic in [INPUT, OUTPUTS[0], OUTPUTS[1]] {
            let mut client = site.connect(topic);
            client.producer(&mut site, topic, 1);
            client.subscribe(&mut site, topic, "s", true, 1);
            for number in (0..inputs as u64).filter(|_| topic == INPUT) {
                client.publish(&mut site, 1, number, &number.to_string());
            }
            site.cut(client.peer);
            site.run_until_idle();
        }
        if seed % 2 == 1 {
            site.move_connections_at_random(seed, 4);
        }
        Run {
            site,
            rng: Rng::new(seed),
            inputs,
            workers: Default::default(),
            observer: None,
            observed: BTreeSet::new(),
            crashes: 0,
            moves: 0,
        }
    }

    /// Records the messages that the observer received, and starts reading an output topic again.
    fn observe(&mut self) {
        if let Some(client) = self.observer.take() {
            let got = self.site.take(client.peer);
            self.observed.extend(
                got.iter()
                    .filter_map(DeliveredTestMessage::from)
                    .map(|it| it.text()),
            );
            self.site.cut(client.peer);
        }
        let topic = self.rng.pick(&OUTPUTS).unwrap();
        let client = self.site.open(self.site.owner(topic), 0);
        client.send_subscribe(&mut self.site, say::subscribe(topic, "s", true, 1, 1));
        client.flow(&mut self.site, 1, 1000);
        self.observer = Some(client);
    }

    fn disturb(&mut self, steps: u64) {
        for _ in 0..steps {
            match self.rng.below(1500) {
                0 => self.crashes += u64::from(self.site.crash(&mut self.rng)),
                1 | 2 => self.moves += u64::from(self.site.move_shard(&mut self.rng)),
                3..=8 => self.observe(),
                9..=60 => self.site.advance(100),
                61..=400 => {
                    self.workers[self.rng.below(3) as usize].act(&mut self.site, &mut self.rng)
                }
                _ => self.site.step(&mut self.rng),
            }
        }
    }

    fn committed(&self) -> Vec<String> {
        let mut all: Vec<_> = self
            .workers
            .iter()
            .flat_map(|it| it.committed.clone())
            .collect();
        all.sort();
        all
    }

    /// Lets the workers run without faults until every input is committed.
    fn finish(&mut self) {
        let deadline = self.site.wall_ms() + 100 * TIMEOUT_MS;
        while self.committed().len() < self.inputs || self.workers.iter().any(Worker::is_committing)
        {
            assert!(
                self.site.wall_ms() < deadline,
                "only {:?}",
                self.committed()
            );
            for worker in &mut self.workers {
                worker.act(&mut self.site, &mut self.rng);
            }
            self.site.advance(100);
            self.site.run_until_idle();
        }
        self.workers
            .iter_mut()
            .for_each(|it| it.hang_up(&mut self.site));
        // A topic that joined after its transaction ended asks the coordinator for the outcome
        // within a minute.
        for _ in 0..70 {
            self.site.advance(1000);
            self.site.run_until_idle();
        }
        self.observe();
    }

    fn check(&mut self) {
        let committed = self.committed();
        let inputs: BTreeSet<_> = committed.iter().map(|it| it.split(' ').next()).collect();
        assert_eq!(
            [inputs.len(), committed.len()],
            [self.inputs; 2],
            "{committed:?}"
        );
        let phantom = self.observed.iter().find(|text| !committed.contains(text));
        assert_eq!(phantom, None, "it was delivered and not committed");
        let opened: Vec<_> = self.workers.iter().flat_map(|it| &it.opened).collect();
        assert_eq!(opened.iter().collect::<BTreeSet<_>>().len(), opened.len());
        let site = &mut self.site;
        for topic in OUTPUTS {
            let mut client = site.connect(topic);
            client.consume(site, topic, "new", false, 1, 1000);
            let mut texts = client.texts(site);
            texts.sort();
            assert_eq!(texts, committed);
            assert!(describe(|it| site.ask(topic, it)).open.is_empty());
        }
        assert!(describe(|it| site.ask(INPUT, it)).open.is_empty());
        let answer = site.ask(INPUT, TopicRequest::Stats { oldest: false });
        let Some(AdminResponse::Stats(stats)) = answer else {
            panic!("{answer:?}");
        };
        let subscription = &stats.subscriptions["s"];
        assert_eq!((subscription.backlog, subscription.unacked), (0, 0));
    }
}

fn runs(usual: u64, inputs: usize, site: impl Fn(u64, SimulatedBrokerConfig) -> Site) {
    let (mut crashes, mut moves, mut committed, mut observed) = (0, 0, 0, 0);
    for seed in seeds(usual) {
        println!("seed {seed}: VELA_SIM_SEED={seed} repeats it");
        let mut config = super::config();
        config.settings.checkpoint_interval_bytes = 2048;
        config.settings.unload_at_once(seed % 3 == 2);
        let mut run = Run::new(site(seed, config), seed, inputs);
        run.disturb(5000);
        committed += run.committed().len();
        run.finish();
        run.check();
        (crashes, moves, observed) = (
            crashes + run.crashes,
            moves + run.moves,
            observed + run.observed.len(),
        );
    }
    println!(
        "{committed} commits among {crashes} crashes and {moves} moves; {observed} outputs observed"
    );
    assert!(crashes > 0 && moves > 0 && committed > 0 && observed > 0);
}

#[test]
fn each_input_gives_one_output_through_crashes_and_moves_between_cores() {
    runs(30, 16, |_, config| Site::One(Box::new(World::new(config))));
}

#[test]
fn each_input_gives_one_output_through_deaths_and_moves_between_brokers() {
    runs(8, 32, |seed, broker| {
        let mut config = scripted::config();
        (config.node.shards, config.settings) = (broker.shards, broker.settings);
        config.shard.block_bytes = broker.shard.block_bytes;
        config.shard.cache_bytes = broker.shard.cache_bytes;
        Site::Many(ScriptedCluster::new(seed, config))
    });
}
