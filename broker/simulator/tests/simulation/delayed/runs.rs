//! Random runs of one subscription whose delayed messages are in memory, in the log and in tables.

use std::collections::{BTreeMap, BTreeSet};

use vela_proto::MessageIdData;
use vela_proto::base_command::Type;
use vela_proto::command_subscribe::SubType;
use vela_simulator::World;
use vela_simulator::client::transactions::{self as txn, ClientTxnId};
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_test_support::memory::TornWrite;

use super::{BOTH, LISTED, join, look_ahead, metadata};
use crate::merging;
use crate::retention::{HOUR, retain};

struct Model {
    rng: Rng,
    world: World,
    topic: String,
    kind: SubType,
    producer: ScriptedClient,
    consumers: BTreeMap<u64, ScriptedClient>,
    next_consumer: u64,
    /// When each message is due; 0 = at once.
    due: Vec<u64>,
    ids: Vec<MessageIdData>,
    txn: Option<ClientTxnId>,
    /// The messages in `acked` that were acknowledged by the open transaction.
    reserved: BTreeSet<u64>,
    acked: BTreeSet<u64>,
    held: BTreeMap<u64, (u64, DeliveredTestMessage)>,
}

impl Model {
    fn new(seed: u64) -> Model {
        let mut rng = Rng::new(seed);
        let kind = BOTH[rng.below(2) as usize];
        let mut config = merging::config();
        (config.cores, config.shards) = (2, 2);
        (config.shard.extents, config.shard.cold_bytes) = (rng.range(20, 200) as usize, 16 << 10);
        let settings = &mut config.settings;
        settings.delayed_delivery_max_entries_in_memory = rng.pick(&[1, 2, 3, 8, 30]).unwrap();
        settings.policies.delayed.tick_ms = rng.range(1, 2_000);
        settings.is_delayed_delivery_deliver_at_time_strict = rng.one_in(2);
        settings.managed_ledger_max_entries_per_ledger = 20;
        settings.policies.max_unacked_per_subscription = 0;
        settings.unload_at_once(rng.one_in(3));
        let (mut world, topic, producer) = World::new(config).with_producer(1);
        // Retain all messages, so that a seek can find them again.
        retain(&mut world, &topic, (-1, -1));
        let mut model = Model {
            rng,
            world,
            topic,
            kind,
            producer,
            consumers: BTreeMap::new(),
            next_consumer: 100,
            due: Vec::new(),
            ids: Vec::new(),
            txn: None,
            reserved: BTreeSet::new(),
            acked: BTreeSet::new(),
            held: BTreeMap::new(),
        };
        // The subscription exists before the first message.
        model.join();
        model.leave();
        model
    }

    fn tick(&self) -> u64 {
        self.world.config.settings.policies.delayed.tick_ms
    }

    fn join(&mut self) {
        let mut client = ScriptedClient::connect(&mut self.world, self.rng.below(2) as u16);
        self.next_consumer += 1;
        let id = self.next_consumer;
        join(&mut client, &mut self.world, &self.topic, id, self.kind);
        client.flow(&mut self.world, id, 1_000_000);
        self.consumers.insert(id, client);
    }

    fn leave(&mut self) {
        let ids: Vec<u64> = self.consumers.keys().copied().collect();
        if let Some(id) = self.rng.pick(&ids) {
            self.listen();
            let client = self.consumers.remove(&id).unwrap();
            self.world.cut(client.peer);
            self.held.retain(|_, (holder, _)| *holder != id);
        }
    }

    fn listen(&mut self) {
        let settings = &self.world.config.settings;
        let early = match settings.is_delayed_delivery_deliver_at_time_strict {
            true => 0,
            false => settings.policies.delayed.tick_ms,
        };
        let now = self.world.now.wall_ms;
        for (id, client) in &mut self.consumers {
            for got in client.messages(&mut self.world) {
                let number: u64 = got.text().trim().parse().unwrap();
                let due = self.due[number as usize];
                assert!(
                    due <= now + early,
                    "{number} is due at {due}, comes at {now}"
                );
                assert!(!self.acked.contains(&number), "{number} was acknowledged");
                let before = self.held.insert(number, (*id, got));
                assert!(before.is_none(), "{number} is held by {before:?}");
            }
        }
    }

    /// Checks that every due message has been delivered.
    fn check(&mut self) {
        self.listen();
        let one = self.kind == SubType::Shared || self.consumers.len() == 1;
        if self.consumers.is_empty() || !one {
            // The Key_Shared tests check which keys may move to which consumer.
            return;
        }
        let now = self.world.now.wall_ms;
        let late = (self.tick() / 8).max(1);
        for (number, due) in (0..).zip(&self.due) {
            let known = self.acked.contains(&number) || self.held.contains_key(&number);
            assert!(
                known || due + late > now,
                "{number} was due at {due} and is not there at {now}"
            );
        }
    }

    fn step(&mut self) {
        match self.rng.below(116) {
            0..=39 => self.publish(),
            40..=64 => {
                let ms = match self.rng.below(3) {
                    0 => self.rng.range(1, 50),
                    1 => self.rng.range(1, 1_000),
                    _ => self.rng.range(1, 9_000),
                };
                self.listen();
                self.world.advance(ms);
            }
            65..=79 => {
                let some: Vec<u64> = self.held.keys().copied().collect();
                for number in some {
                    if self.rng.one_in(2) {
                        let (id, got) = self.held.remove(&number).unwrap();
                        let client = self.consumers.get_mut(&id).unwrap();
                        client.ack(&mut self.world, id, vec![got.id()], false);
                        self.acked.insert(number);
                    }
                }
            }
            80..=87 => {
                let some: Vec<u64> = self.held.keys().copied().collect();
                if let Some(number) = self.rng.pick(&some) {
                    let (id, got) = self.held.remove(&number).unwrap();
                    let client = &self.consumers[&id];
                    client.say(&mut self.world, &say::redeliver(id, vec![got.id()], None));
                }
            }
            88..=96 if self.consumers.is_empty() => self.join(),
            88..=92 if self.consumers.len() < 3 => self.join(),
            93..=96 => self.leave(),
            97 | 98 => self.crash(),
            99 => self.move_shard(),
            100 => self.seek(),
            101..=108 => self.acknowledge_any(),
            109..=112 => self.transact(),
            113 | 114 => self.check_look_ahead(),
            _ => {}
        }
        self.check();
    }

    fn publish(&mut self) {
        let number = self.due.len() as u64;
        let after = match self.rng.below(5) {
            0 => 0,
            1 => self.rng.range(1, 3) * 5_000,
            2 => self.rng.range(1, 3_000),
            _ => self.rng.range(1, 69_000),
        };
        let metadata = metadata(&self.world, number, after, &format!("k{}", number % 5));
        self.due.push(metadata.deliver_at_time.unwrap_or(0) as u64);
        // The largest size is too big for a cached copy, both in memory and in the delivery-time
        // index.
        let width: usize = self.rng.pick(&[1, 1, 1, 1500, 2500]).unwrap();
        let text = format!("{number:width$}");
        self.producer
            .send_metadata(&mut self.world, metadata, text.as_bytes());
        let (_, ledger, entry) = self.producer.receipt(&mut self.world);
        self.ids.push(say::id(ledger, entry));
    }

    /// Acknowledges a random message by id, whether or not it was delivered, within the open
    /// transaction if there is one.
    fn acknowledge_any(&mut self) {
        let open = (0..self.ids.len() as u64).filter(|it| !self.acked.contains(it));
        let number = self.rng.pick(&Vec::from_iter(open));
        let Some((number, (consumer, client))) = number.zip(self.consumers.iter_mut().next())
        else {
            return;
        };
        let id = self.ids[number as usize].clone();
        if let Some(open) = self.txn {
            client.say(&mut self.world, &txn::ack(open, *consumer, id));
            assert_eq!(client.ack_response(&mut self.world).error, None);
            self.reserved.insert(number);
        } else {
            client.ack(&mut self.world, *consumer, vec![id], false);
        }
        self.held.remove(&number);
        self.acked.insert(number);
    }

    /// Begins a transaction, or ends the open one.
    fn transact(&mut self) {
        let (world, client) = (&mut self.world, &mut self.producer);
        if let Some(open) = self.txn.take() {
            let (commits, reserved) = (self.rng.one_in(3), std::mem::take(&mut self.reserved));
            client.say(world, &txn::end(open, commits));
            assert_eq!(
                txn::error(&client.expect(world, Type::EndTxnResponse).command),
                None
            );
            self.acked.retain(|it| commits || !reserved.contains(it));
        } else {
            client.say(world, &txn::begin(0, HOUR));
            let new = txn::opened(&client.expect(world, Type::NewTxnResponse).command);
            client.say(world, &txn::add_subscription(new, &self.topic, "s"));
            let added = client
                .expect(world, Type::AddSubscriptionToTxnResponse)
                .command;
            assert_eq!(txn::error(&added), None, "{added:?}");
            self.txn = Some(new);
        }
    }

    fn seek(&mut self) {
        if let Some((consumer, client)) = self.consumers.iter_mut().next()
            && self.txn.is_none()
            && !self.ids.is_empty()
        {
            let number = self.rng.below(self.ids.len() as u64);
            let id = self.ids[number as usize].clone();
            client.call(&mut self.world, |request| {
                say::seek_id(*consumer, request, id)
            });
            self.acked = (0..number).collect();
            self.reconnect();
        }
    }

    fn check_look_ahead(&mut self) {
        let now = self.world.now.wall_ms;
        let is_open = |number: &u64| !self.acked.contains(number) || self.reserved.contains(number);
        let open = (0..self.due.len() as u64).filter(is_open);
        let mut times = Vec::from_iter(open.map(|it| self.due[it as usize]).filter(|at| *at > now));
        times.sort_unstable();
        let near = times.partition_point(|at| *at < now + 10_000);
        let found = look_ahead(&mut self.world, &self.topic, &[now + 10_000]);
        assert!(found.exact);
        assert_eq!(found.counts, [near as u64, (times.len() - near) as u64]);
        times.truncate(LISTED);
        assert_eq!(
            Vec::from_iter(found.next.iter().map(|it| it.deliver_at_ms)),
            times
        );
    }

    fn move_shard(&mut self) {
        let (core, shard) = self.world.home(&self.topic);
        self.world.move_shard(shard, 1 - core).unwrap();
        self.world.wake_all();
        self.world.run_until_idle();
        self.reconnect();
    }

    fn crash(&mut self) {
        self.listen();
        self.world.crash(|_, _| TornWrite::Nothing);
        self.reconnect();
    }

    /// Reconnects the clients after the broker has closed the consumers.
    fn reconnect(&mut self) {
        self.consumers.clear();
        self.held.clear();
        self.producer = ScriptedClient::producing(&mut self.world, 0, &self.topic);
    }

    fn finish(&mut self) {
        if self.txn.is_some() {
            self.transact();
        }
        self.listen();
        let ids: Vec<u64> = self.consumers.keys().copied().collect();
        for id in ids {
            let client = self.consumers.remove(&id).unwrap();
            self.world.cut(client.peer);
        }
        self.held.clear();
        self.join();
        self.world.advance(1);
        for _ in 0..70 {
            self.check();
            self.world.advance(1_000);
        }
        self.check();
        let there = self.acked.len() + self.held.len();
        assert_eq!(there, self.due.len(), "some never came");
    }
}

/// Runs random delays, acknowledgments, transactions, seeks, shard moves and crashes, and checks
/// against a client-side model that no message is early, lost, duplicated or overdue. See [`seeds`]
/// for the choice of seeds.
#[test]
fn random_delays_keep_every_promise() {
    for seed in seeds(60) {
        let found = std::panic::catch_unwind(|| {
            let mut model = Model::new(seed);
            for _ in 0..300 {
                model.step();
            }
            model.finish();
        });
        assert!(found.is_ok(), "seed {seed}");
    }
}
