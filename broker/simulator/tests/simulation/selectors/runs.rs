//! Random runs: overlapping selectors on batches and delayed messages, with every kind of acknowledgment. Applications keep
//! their messages over reconnects and crashes, and acknowledge them late.

use std::collections::{BTreeMap, BTreeSet};

use vela_proto::MessageIdData;
use vela_simulator::client::transactions as txn;
use vela_simulator::rng::{Rng, seeds};
use vela_test_support::memory::TornWrite;

use super::*;
use crate::topic_model::coordinate;

type Condition = (&'static str, fn(u32) -> bool);
const CONDITIONS: [Condition; 5] = [
    ("", |_| true),
    ("n % 7 > 1", |n| n % 7 > 1),
    ("n % 3 = 0", |n| n % 3 == 0),
    ("n % 3 = 1", |n| n % 3 == 1),
    ("n LIKE '%5'", |n| n % 10 == 5),
];

struct Worker {
    condition: Condition,
    client: Option<ScriptedClient>,
    held: Vec<DeliveredTestMessage>,
}

struct Run {
    rng: Rng,
    world: World,
    kind: SubType,
    is_durable: bool,
    /// Whether one worker can exhaust the subscription's limit on unacknowledged messages.
    is_limited: bool,
    drops: bool,
    own: Condition,
    workers: Vec<Worker>,
    sent: u32,
    /// The messages whose acknowledgment the broker has confirmed.
    finished: BTreeSet<u32>,
    /// The message number that each (ledger, entry, batch index) id has referred to.
    ids: BTreeMap<(u64, u64, usize), u32>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let (mut rng, mut config) = (Rng::new(seed), crate::merging::config());
        let settings = &mut config.settings;
        (
            settings.selectors_enabled,
            settings.keep_alive_interval_seconds,
        ) = (true, 0);
        settings.delayed_delivery_max_entries_in_memory = rng.pick(&[1, 3, 1000]).unwrap();
        settings.managed_ledger_max_entries_per_ledger = rng.pick(&[5, 1000]).unwrap();
        settings.policies.max_unacked_per_consumer = rng.pick(&[0, 20]).unwrap();
        settings.policies.max_unacked_per_subscription = rng.pick(&[0, 50]).unwrap();
        let kind = rng
            .pick(&[
                SubType::Shared,
                SubType::Shared,
                SubType::Failover,
                SubType::KeyShared,
            ])
            .unwrap();
        let (drops, common) = (rng.one_in(5), rng.pick(&CONDITIONS).unwrap());
        let workers = Vec::from_iter((0..4).map(|_| Worker {
            condition: match kind {
                SubType::KeyShared => CONDITIONS[0],
                _ if drops => common,
                _ => rng.pick(&CONDITIONS).unwrap(),
            },
            client: None,
            held: Vec::new(),
        }));
        let (own, is_durable) = (rng.pick(&CONDITIONS[..2]).unwrap(), !rng.one_in(4));
        println!("VELA_SIM_SEED={seed} {kind:?}, durable {is_durable}, drops {drops}");
        let mut run = Run {
            is_limited: settings.policies.max_unacked_per_subscription > 0,
            world: World::new(config),
            rng,
            kind,
            is_durable,
            drops,
            own,
            workers,
            sent: 0,
            finished: BTreeSet::new(),
            ids: BTreeMap::new(),
        };
        run.connect(0);
        run
    }

    fn connect(&mut self, index: usize) {
        let worker = &mut self.workers[index];
        let mut command = subscribe(TOPIC, worker.condition.0);
        (command.sub_type, command.durable) = (self.kind as i32, Some(self.is_durable));
        command.subscription_properties = selecting(self.own.0);
        command.metadata.extend(
            self.drops
                .then(|| pair("jms.selector.reject.action", "drop")),
        );
        let mut client = ScriptedClient::connect(&mut self.world, 0);
        client.subscribe_with(&mut self.world, command);
        if let Some(old) = worker.client.replace(client) {
            self.world.cut(old.peer);
        }
    }

    fn disconnect(&mut self, index: usize) {
        if let Some(client) = self.workers[index].client.take() {
            self.world.cut(client.peer);
        }
    }

    fn receive(&mut self) {
        for worker in &mut self.workers {
            for got in worker
                .client
                .iter_mut()
                .flat_map(|it| it.messages(&mut self.world))
            {
                for (index, n) in numbers(&got) {
                    let named = *self.ids.entry((got.ledger, got.entry, index)).or_insert(n);
                    assert!(
                        named == n || self.kind == SubType::Failover,
                        "{n} has the id of {named}"
                    );
                    assert!(
                        worker.condition.1(n) && self.own.1(n),
                        "{n} comes to {}",
                        worker.condition.0
                    );
                    assert!(!self.finished.contains(&n), "{n} comes again");
                }
                worker.held.push(got);
            }
        }
    }

    /// Acknowledges a delivery or one of its messages, perhaps in a transaction that has the given outcome.
    fn acknowledge(
        &mut self,
        index: usize,
        got: &DeliveredTestMessage,
        is_whole: bool,
        commits: Option<bool>,
    ) {
        let (world, mut id, mut done) = (&mut self.world, got.id(), numbers(got));
        let Some(client) = &mut self.workers[index].client else {
            return;
        };
        if let Some(size) = got.batch.filter(|_| !is_whole) {
            done = vec![self.rng.pick(&done).unwrap()];
            let mut ack_set = vec![0; (size as usize).div_ceil(64)];
            (0..size as usize)
                .filter(|it| *it != done[0].0)
                .for_each(|it| ack_set[it / 64] |= 1 << (it % 64));
            id = MessageIdData {
                ack_set,
                batch_size: Some(size),
                ..id
            };
        }
        let open = commits.map(|_| txn::opened(&coordinate(world, &txn::begin(0, 600_000))));
        let command = match open {
            Some(open) => {
                coordinate(world, &txn::add_subscription(open, TOPIC, "s"));
                txn::ack(open, 1, id)
            }
            None => say::ack(1, vec![id], false, Some(9)),
        };
        client.say(world, &command);
        let error = client.ack_response(world).error;
        assert_ne!(error, Some(ServerError::NotAllowedError as i32));
        if let Some((open, commits)) = open.zip(commits) {
            coordinate(world, &txn::end(open, commits));
        }
        self.receive();
        if commits != Some(false) && error.is_none() {
            self.finished.extend(done.iter().map(|it| it.1));
        }
    }

    fn step(&mut self) {
        let (rng, world) = (&mut self.rng, &mut self.world);
        let index = rng.below(4) as usize;
        let worker = &mut self.workers[index];
        let recent = worker.held.iter().rev().nth(rng.below(8) as usize).cloned();
        match (rng.below(24), &worker.client, recent) {
            (0..=5, ..) => {
                let first = self.sent;
                self.sent += rng.pick(&[1, 1, 1, 2, 5, 70]).unwrap();
                let (mut metadata, payload) = entry(first..self.sent);
                metadata.deliver_at_time = rng
                    .one_in(3)
                    .then(|| (world.now.wall_ms + rng.below(20_000)) as i64);
                publish(world, TOPIC, [(metadata, payload)]);
            }
            (6, ..) => world.pass(3000, 500),
            (7, ..) if self.is_durable && rng.one_in(2) => {
                world.crash(|_, _| TornWrite::Nothing);
                self.workers.iter_mut().for_each(|it| it.client = None);
            }
            (8, ..) if self.is_durable || index > 0 => self.disconnect(index),
            (9, ..) | (_, None, _) => self.connect(index),
            (10, Some(client), got) => client.say(
                world,
                &say::redeliver(1, got.iter().map(DeliveredTestMessage::id).collect(), None),
            ),
            (11..=19, _, Some(got)) => {
                let (is_whole, commits) = (
                    rng.one_in(2),
                    rng.pick(&[None, None, Some(true), Some(false)]).unwrap(),
                );
                self.acknowledge(index, &got, is_whole, commits);
            }
            (_, Some(client), _) => client.flow(world, 1, rng.pick(&[1, 10, 200]).unwrap()),
        }
        self.receive();
    }

    /// The connected workers finish all that they get, except the one that is `hung`.
    fn drain(&mut self, hung: Option<usize>) {
        for worker in &mut self.workers {
            worker.held.clear();
            worker.client.iter().for_each(|it| {
                it.flow(&mut self.world, 1, 1_000_000);
                it.say(&mut self.world, &say::redeliver(1, Vec::new(), None));
            });
        }
        self.world.pass(25_000, 500);
        self.receive();
        while let Some(index) =
            (0..4).find(|it| Some(*it) != hung && !self.workers[*it].held.is_empty())
        {
            let got = self.workers[index].held.remove(0);
            self.acknowledge(index, &got, true, None);
            self.world.pass(2, 1);
            self.receive();
        }
        let connected = Vec::from_iter(self.workers.iter().filter(|it| it.client.is_some()));
        let wanted = (0..self.sent)
            .filter(|n| self.own.1(*n) && connected.iter().any(|it| it.condition.1(*n)));
        let is_stuck = |n| hung.is_some_and(|it| self.workers[it].condition.1(n));
        let missing =
            BTreeSet::from_iter(wanted.filter(|n| !self.finished.contains(n) && !is_stuck(*n)));
        assert!(missing.is_empty(), "never finished: {missing:?}");
    }
}

#[test]
fn each_message_is_finished_by_a_consumer_that_selects_it() {
    for seed in seeds(100) {
        let mut run = Run::new(seed);
        (0..run.rng.range(30, 300)).for_each(|_| run.step());
        if run.kind == SubType::Shared && !run.is_limited {
            run.drain(Some(0));
        }
        if run.kind != SubType::Failover {
            run.drain(None);
        }
        if !run.drops {
            run.workers[0].condition = CONDITIONS[0];
        }
        run.connect(0);
        (1..4).for_each(|it| run.disconnect(it));
        run.drain(None);
        assert_eq!(run.world.stats(TOPIC).subscriptions["s"].backlog, 0);
    }
}
