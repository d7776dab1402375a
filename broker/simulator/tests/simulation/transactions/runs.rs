//! Runs from a seed: workers consume, transform and produce while brokers crash and shards move.

use std::collections::BTreeSet;

use super::site::{Site, describe};
use super::worker::{INPUT, OUTPUTS, TIMEOUT_MS, Worker};
use vela_simulator::brokers::MultiBrokerSimulation;
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::{SimulatedBrokerConfig, World};

const INPUTS: u64 = 16;

/// A randomized run: the faults applied to the brokers, and the messages that they have delivered
/// meanwhile.
struct Run {
    site: Site,
    rng: Rng,
    now: u64,
    workers: [Worker; 3],
    /// A consumer of an output, with its broker.
    observer: Option<(usize, ScriptedClient)>,
    observed: BTreeSet<String>,
    crashes: u64,
    moves: u64,
}

impl Run {
    fn new(mut site: Site, seed: u64) -> Run {
        for topic in [INPUT, OUTPUTS[0], OUTPUTS[1]] {
            let world = site.world(site.owner(topic));
            let mut client = ScriptedClient::producing(world, 0, topic);
            client.subscribe(world, topic, "s", true, 1);
            for number in (0..INPUTS).filter(|_| topic == INPUT) {
                client.send(world, 1, number, &number.to_string());
                client.receipt(world);
            }
            world.cut(client.peer);
            site.settle();
        }
        if seed % 2 == 1 {
            for broker in site.alive().to_vec() {
                site.world(broker).move_connections_at_random(seed, 4);
            }
        }
        Run {
            site,
            rng: Rng::new(seed),
            now: 0,
            workers: Default::default(),
            observer: None,
            observed: BTreeSet::new(),
            crashes: 0,
            moves: 0,
        }
    }

    fn advance(&mut self, ms: u64) {
        self.now += ms;
        self.site.advance(ms);
    }

    /// Records the messages that the observer received, and starts reading an output topic again.
    fn observe(&mut self) {
        if let Some((at, client)) = self.observer.take() {
            let got = self.site.world(at).take(client.peer);
            self.observed.extend(
                got.iter()
                    .filter_map(DeliveredTestMessage::from)
                    .map(|it| it.text()),
            );
            if self.site.alive().contains(&at) {
                self.site.world(at).cut(client.peer);
            }
        }
        let topic = self.rng.pick(&OUTPUTS).unwrap();
        let at = self.site.owner(topic);
        let world = self.site.world(at);
        let client = ScriptedClient::open(world, 0);
        let subscribe = say::subscribe_command(say::subscribe(topic, "s", true, 1, 1));
        for command in [say::connect(), subscribe, say::flow(1, 1000)] {
            client.say(world, &command);
        }
        self.observer = Some((at, client));
    }

    fn disturb(&mut self, steps: u64) {
        // Scale the fault rate, so that a step of one broker and a round over several brokers have
        // the same chance of a fault.
        let pace = self.site.alive().len() as u64 * 2 - 1;
        for _ in 0..steps {
            match self.rng.below(1500) {
                0 => self.crashes += u64::from(self.site.crash(&mut self.rng)),
                1 | 2 => self.moves += u64::from(self.site.move_shard(&mut self.rng)),
                3..=8 => self.observe(),
                9..=60 => self.advance(100),
                61..=400 => self.workers[self.rng.below(3) as usize].act(
                    &mut self.site,
                    &mut self.rng,
                    self.now,
                ),
                _ => (0..pace).for_each(|_| self.site.step(&mut self.rng)),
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
        let deadline = self.now + 100 * TIMEOUT_MS;
        while self.committed().len() < INPUTS as usize
            || self.workers.iter().any(Worker::is_committing)
        {
            assert!(self.now < deadline, "only {:?}", self.committed());
            for worker in &mut self.workers {
                worker.act(&mut self.site, &mut self.rng, self.now);
            }
            self.advance(100);
            self.site.settle();
        }
        self.workers
            .iter_mut()
            .for_each(|it| it.hang_up(&mut self.site));
        // A topic that joined after its transaction ended asks the coordinator for the outcome
        // within a minute.
        for _ in 0..70 {
            self.advance(1000);
            self.site.settle();
        }
        self.observe();
    }

    fn check(&mut self) {
        let committed = self.committed();
        let inputs: BTreeSet<_> = committed.iter().map(|it| it.split(' ').next()).collect();
        assert_eq!(
            [inputs.len(), committed.len()],
            [INPUTS as usize; 2],
            "{committed:?}"
        );
        let phantom = self.observed.iter().find(|text| !committed.contains(text));
        assert_eq!(phantom, None, "it was delivered and not committed");
        let opened: Vec<_> = self.workers.iter().flat_map(|it| &it.opened).collect();
        assert_eq!(opened.iter().collect::<BTreeSet<_>>().len(), opened.len());
        for topic in OUTPUTS {
            let world = self.site.world(self.site.owner(topic));
            let mut client = ScriptedClient::connect(world, 0);
            client.consume(world, topic, "new", false, 1, 1000);
            let mut texts = client.texts(world);
            texts.sort();
            assert_eq!(texts, committed);
            assert!(describe(world, topic).open.is_empty());
        }
        let world = self.site.world(self.site.owner(INPUT));
        assert!(describe(world, INPUT).open.is_empty());
        let subscription = &world.stats(INPUT).subscriptions["s"];
        assert_eq!((subscription.backlog, subscription.unacked), (0, 0));
    }
}

fn runs(usual: u64, site: impl Fn(SimulatedBrokerConfig) -> Site) {
    let (mut crashes, mut moves, mut committed, mut observed) = (0, 0, 0, 0);
    for seed in seeds(usual) {
        println!("seed {seed}: VELA_SIM_SEED={seed} repeats it");
        let mut config = super::config();
        config.settings.checkpoint_interval_bytes = 2048;
        config.settings.unload_at_once(seed % 3 == 2);
        let mut run = Run::new(site(config), seed);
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
    runs(30, |config| Site::One(Box::new(World::new(config))));
}

#[test]
fn each_input_gives_one_output_through_deaths_and_moves_between_brokers() {
    runs(12, |config| {
        Site::Many(
            Box::new(MultiBrokerSimulation::new(3, &config)),
            vec![0, 1, 2],
        )
    });
}
