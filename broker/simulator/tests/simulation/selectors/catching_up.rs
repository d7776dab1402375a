//! One consumer's catching up delays no other consumer, and each keeps the order of its messages.

use vela_engine::PerCoreBrokerEngine;
use vela_simulator::SimulationStep;

use super::*;

const WORKERS: u32 = 50;
/// The numbers of the messages that wait for an absent worker, in batches of ten.
const BACKLOG: Range<u32> = 1000..21_000;

fn single_core(mut config: SimulatedBrokerConfig) -> World {
    (config.cores, config.shards, config.audits) = (1, 1, false);
    config.settings.selectors_enabled = true;
    config.settings.keep_alive_interval_seconds = 0;
    World::new(config)
}

fn send(world: &mut World, producer: &mut ScriptedClient, numbers: Range<u32>) {
    let (metadata, payload) = entry(numbers);
    producer.send_metadata(world, metadata, &payload);
}

/// Returns the messages that have arrived, without running the broker.
fn arrived(world: &mut World, client: &ScriptedClient) -> Vec<DeliveredTestMessage> {
    let frames = world.take(client.peer);
    Vec::from_iter(frames.iter().filter_map(DeliveredTestMessage::from))
}

fn numbers_of(got: &[DeliveredTestMessage]) -> Vec<u32> {
    Vec::from_iter(got.iter().flat_map(numbers).map(|it| it.1))
}

/// Workers that each select one number, and the backlog, which the message 0 follows.
struct Site {
    world: World,
    producer: ScriptedClient,
    workers: Vec<ScriptedClient>,
}

impl Site {
    fn new(config: SimulatedBrokerConfig) -> Site {
        let mut world = single_core(config);
        let worker = |n| join(&mut world, subscribe(TOPIC, &format!("n = {n}")));
        let workers = Vec::from_iter((1..=WORKERS).map(worker));
        let backlog = BACKLOG.step_by(10).map(|n| entry(n..n + 10));
        publish(&mut world, TOPIC, backlog.chain([entry(0..1)]));
        let producer = ScriptedClient::producing(&mut world, 0, TOPIC);
        Site {
            world,
            producer,
            workers,
        }
    }

    /// Adds a worker, whose permits the broker has not read yet.
    fn add(&mut self, selector: &str) -> ScriptedClient {
        let mut client = ScriptedClient::connect(&mut self.world, 0);
        client.subscribe_with(&mut self.world, subscribe(TOPIC, selector));
        client.flow(&mut self.world, 1, 100_000);
        client
    }

    /// Runs some event loop iterations, in which no read from storage ends.
    fn turns(&mut self, count: u32) {
        let is_held = |it: &_| matches!(it, SimulationStep::Turn(_) | SimulationStep::ReadBack(_));
        for _ in 0..count {
            self.world.run_except(is_held);
            self.world.apply(SimulationStep::Turn(0), usize::MAX);
        }
        self.world.run_except(is_held);
    }

    /// Checks that a new message for the first worker arrives within a few iterations.
    fn assert_prompt(&mut self) {
        self.turns(1);
        send(&mut self.world, &mut self.producer, 1..2);
        self.turns(4);
        assert_eq!(numbers_of(&arrived(&mut self.world, &self.workers[0])), [1]);
    }
}

fn warm_and_cold() -> [Site; 2] {
    [Default::default(), SimulatedBrokerConfig::small_cache()].map(Site::new)
}

#[test]
fn a_new_selector_delays_only_its_own_new_messages() {
    for mut site in warm_and_cold() {
        let mut late = site.add("n = 0 OR n = 100");
        site.turns(1);
        send(&mut site.world, &mut site.producer, 100..101);
        site.assert_prompt();
        assert!(arrived(&mut site.world, &late).is_empty());
        assert_eq!(received(&mut site.world, &mut late), [0, 100]);
    }
}

#[test]
fn a_worker_that_takes_its_backlog_delays_no_other() {
    for mut site in warm_and_cold() {
        let mut late = site.add("n >= 1000");
        site.assert_prompt();
        let mut got = numbers_of(&arrived(&mut site.world, &late));
        assert!(got.len() < BACKLOG.len() / 4);
        got.extend(received(&mut site.world, &mut late));
        assert!(got.into_iter().eq(BACKLOG));
    }
}

#[test]
fn a_new_selector_of_the_subscription_delays_no_worker() {
    for mut site in warm_and_cold() {
        let properties = selecting("n < 1000")
            .into_iter()
            .map(|it| (it.key, it.value));
        let (name, request) = (
            "s".into(),
            SubscriptionRequest::SetProperties(properties.collect()),
        );
        let change = TopicRequest::Subscription { name, request };
        let _answer = site.world.request_topic(TOPIC, change);
        site.assert_prompt();
        site.world.pass(100, 1);
        let discarded = site.world.stats(TOPIC).discarded["selector"];
        assert_eq!(discarded, BACKLOG.len() as u64);
    }
}

#[test]
fn catching_up_evaluates_only_the_new_selector_and_yields() {
    let mut site = Site::new(SimulatedBrokerConfig::default());
    let late = site.add("n = 0");
    site.world.engine_mut(0).take_work();
    let mut works = Vec::new();
    while arrived(&mut site.world, &late).is_empty() {
        assert!(works.len() < 1000);
        site.turns(1);
        works.push(site.world.engine_mut(0).take_work());
    }
    assert!(works.iter().all(|it| *it < 1500), "{works:?}");
    // All selectors together take about eight units for each message.
    assert!(works.iter().sum::<usize>() < BACKLOG.len(), "{works:?}");
}

#[test]
fn the_selectors_of_many_subscriptions_take_turns() {
    let mut site = Site::new(SimulatedBrokerConfig::default());
    let clients = Vec::from_iter((0..40).map(|it| {
        let command = CommandSubscribe {
            subscription: format!("s{it}"),
            initial_position: None,
            ..subscribe(TOPIC, "n = 100")
        };
        join(&mut site.world, command)
    }));
    send(&mut site.world, &mut site.producer, 100..2100);
    let served = Vec::from_iter((0..50).map(|_| {
        site.turns(1);
        let got = clients.iter().map(|it| arrived(&mut site.world, it).len());
        got.sum::<usize>()
    }));
    assert_eq!(served.iter().sum::<usize>(), clients.len());
    assert!(served.iter().all(|it| *it <= 5), "{served:?}");
}

/// Workers with different selectors come and go while messages arrive. The broker is rarely idle.
#[test]
fn each_worker_gets_all_its_messages_in_order() {
    for seed in seeds(60) {
        let rng = &mut Rng::new(seed);
        let mut config = SimulatedBrokerConfig::small_cache();
        config.shard.cache_bytes = rng.pick(&[8 << 10, 1 << 20]).unwrap();
        let world = &mut single_core(config);
        world.config.audits = true;
        let selector = |index: usize| subscribe(TOPIC, &format!("n / 7 % 4 = {index}"));
        let mut clients = [0, 1, 2, 3].map(|it| join(world, selector(it)));
        let mut producer = ScriptedClient::producing(world, 0, TOPIC);
        let mut sent = 0;
        for _ in 0..200 {
            let index = rng.below(4) as usize;
            match rng.below(10) {
                0 => {
                    // What the worker has not acknowledged comes again.
                    world.cut(clients[index].peer);
                    world.run_until_idle();
                    clients[index] = ScriptedClient::connect(world, 0);
                    clients[index].subscribe_with(world, selector(index));
                }
                1..=3 => clients[index].flow(world, 1, rng.pick(&[1, 20, 500]).unwrap()),
                _ => {
                    let first = sent;
                    sent += rng.pick(&[1, 1, 5, 40]).unwrap();
                    send(world, &mut producer, first..sent);
                }
            }
            (0..rng.below(8)).for_each(|_| world.random_step(rng));
        }
        for (index, client) in clients.iter_mut().enumerate() {
            client.flow(world, 1, 100_000);
            let got = received(world, client);
            let expected = Vec::from_iter((0..sent).filter(|n| (n / 7 % 4) as usize == index));
            assert_eq!(got, expected, "seed {seed}, worker {index}");
        }
    }
}
