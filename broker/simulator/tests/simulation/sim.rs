//! Seeded runs: several cores, clients, disks and restarts in random order, and the invariants that must hold
//! throughout.

mod checks;

use vela_engine::PerCoreBrokerEngine as _;
use vela_engine::{CoreId, Now};
use vela_test_support::memory::TornWrite;

use super::actor::{Actor, Consumer, MAX_DELAY_MS, Shared};
use super::last_message::admin_view;
use super::model::{Keys, Published, Sub};
use vela_simulator::rng::Rng;
use vela_simulator::{InjectedEngineFault, SimulatedBrokerConfig, SimulationStep, World};

/// Counts of what a run did, to check that runs exercise the broker.
#[derive(Default, Debug, Clone, Copy)]
pub struct Outcome {
    pub steps: u64,
    pub published: u64,
    pub receipts: u64,
    pub deliveries: u64,
    pub acks: u64,
    pub crashes: u64,
    pub checkpoints: u64,
    pub dropped_segments: u64,
    pub reads: u64,
    pub seeks: u64,
    pub stats: u64,
    /// The number of times an injected fault was triggered.
    pub struck: u64,
}

impl Outcome {
    pub fn add(&mut self, other: &Outcome) {
        self.steps += other.steps;
        self.published += other.published;
        self.receipts += other.receipts;
        self.deliveries += other.deliveries;
        self.acks += other.acks;
        self.crashes += other.crashes;
        self.checkpoints += other.checkpoints;
        self.dropped_segments += other.dropped_segments;
        self.reads += other.reads;
        self.seeks += other.seeks;
        self.stats += other.stats;
        self.struck += other.struck;
    }
}

pub fn config(rng: &mut Rng, fault: InjectedEngineFault) -> SimulatedBrokerConfig {
    let mut config = SimulatedBrokerConfig {
        fault,
        ..SimulatedBrokerConfig::default()
    };
    config.cores = rng.range(1, 3) as u16;
    config.shards = u32::from(config.cores) * rng.range(1, 2) as u32;
    config.now = Now {
        ms: 1_000,
        wall_ms: 1_700_000_000_000,
    };
    let settings = &mut config.settings;
    settings.managed_ledger_max_entries_per_ledger = rng.range(1, 20) as u32;
    settings.managed_ledger_max_size_per_ledger = if rng.one_in(2) { 20_000 } else { 1 << 30 };
    settings.max_pending_publish_requests_per_connection = rng.range(2, 40) as u32;
    settings.policies.max_unacked_per_consumer = if rng.one_in(2) {
        0
    } else {
        rng.range(1, 20) as u32
    };
    settings.policies.max_unacked_per_subscription = if rng.one_in(2) {
        0
    } else {
        rng.range(1, 40) as u32
    };
    settings.dispatcher_max_round_robin_batch_size = rng.range(1, 20) as u32;
    settings.precise_dispatcher_flow_control = rng.one_in(2);
    settings.subscription_key_shared_use_consistent_hashing = rng.one_in(2);
    settings.subscription_key_shared_consistent_hashing_replica_points = rng.range(1, 100) as u32;
    settings.key_shared_look_ahead_msg_in_replay_threshold_per_consumer = if rng.one_in(2) {
        0
    } else {
        rng.range(1, 10) as u32
    };
    settings.is_delayed_delivery_deliver_at_time_strict = rng.one_in(2);
    settings.policies.delayed.tick_ms = rng.range(1, 1000);
    settings.delayed_delivery_max_entries_in_memory = if rng.one_in(2) {
        rng.range(1, 8) as u32
    } else {
        65_536
    };
    settings.checkpoint_interval_bytes = rng.range(4 << 10, 64 << 10);
    settings.checkpoint_bytes_per_ms = 1 << rng.below(12);
    // Producer names are always new, so nothing is a duplicate, but deduplication adds another kind
    // of log record.
    settings.policies.deduplication = rng.one_in(4);
    config.shard.block_bytes = 4096 << rng.below(4);
    config.shard.budget_bytes = 8 << (10 + rng.below(7));
    config.shard.cache_bytes = 8 << (10 + rng.below(5));
    config.shard.pool_bytes = 64 << 10;
    config.shard.in_flight = rng.range(1, 3) as usize;
    config.wal.segment_bytes = 256 << 10;
    config.shard.segment_bytes = config.wal.segment_bytes;
    config.settings.segment_cleaning_interval_ms = 100;
    config.wal.uncommitted_bytes_max = 512 << 10;
    config.sizes.min = 64;
    config.sizes.initial = 1 << rng.range(8, 13);
    config.sizes.max = 1 << 14;
    config.shard.extents = 4 << rng.below(8);
    config.shard.sort_bytes = 1 << rng.range(8, 16);
    config.shard.cold_bytes = 1 << rng.range(8, 20);
    config.shard.outline_bytes = 1 << rng.range(8, 16);
    config.shard.cache_growth = rng.below(2) as usize * config.shard.cache_bytes;
    config.write_pace = (rng.below(3) as usize * (32 << 10), rng.below(3) / 2 * 8);
    config
}

struct Run {
    world: World,
    rng: Rng,
    shared: Shared,
    actors: Vec<Actor>,
    crashes: u64,
    seeks: u64,
    /// Payload bytes of large messages; 0 = this run has none.
    large: u64,
    /// This run has dispatch rates.
    throttled: bool,
}

impl Run {
    fn new(seed: u64, fault: InjectedEngineFault) -> Run {
        let mut rng = Rng::new(seed);
        let mut config = config(&mut rng, fault);
        let throttled = seed % 5 == 4;
        if throttled {
            super::dispatch_rates::limit_at_random(&mut config.settings, &mut Rng::new(!seed));
        }
        if seed % 7 < 3 {
            config.settings.output_pool_max_bytes = 1 << Rng::new(!seed).range(8, 18);
        }
        config.settings.unload_at_once(seed.is_multiple_of(3));
        let mut world = World::new(config);
        if seed % 4 == 3 {
            world.move_connections_at_random(seed, 4);
        }
        let topics: Vec<String> = (0..rng.range(1, 3))
            .map(|i| format!("persistent://public/default/t{i}-{seed}"))
            .collect();
        let mut subs = Vec::new();
        for topic in 0..topics.len() {
            for name in 0..rng.range(1, 2) {
                let keys = rng.one_in(3).then(|| Keys::new(!rng.one_in(4)));
                let shared = keys.is_some() || rng.one_in(2);
                subs.push(Sub {
                    topic,
                    name: format!("s{name}"),
                    shared,
                    keys,
                    failover: !shared && rng.one_in(2),
                    ..Sub::default()
                });
            }
        }
        let shared = Shared {
            precise: world.config.settings.precise_dispatcher_flow_control,
            early: match world
                .config
                .settings
                .is_delayed_delivery_deliver_at_time_strict
            {
                true => 0,
                false => world.config.settings.policies.delayed.tick_ms,
            },
            topics,
            subs,
            published: Published::default(),
            next_key: 0,
            next_stream: 0,
            broken: false,
            receipts: 0,
            deliveries: 0,
            acks_confirmed: 0,
        };
        let actors = (0..rng.range(2, 5)).map(|_| Actor::default()).collect();
        let large = if rng.one_in(8) { 120_000 } else { 0 };
        let mut run = Run {
            world,
            rng,
            shared,
            actors,
            crashes: 0,
            seeks: 0,
            large,
            throttled,
        };
        // Subscriptions first: a topic without subscriptions may be trimmed.
        run.actors[0].connect(&mut run.world, &mut run.rng);
        run.rest();
        for sub in 0..run.shared.subs.len() {
            run.actors[0].subscribe(&mut run.world, &mut run.shared, 100 + sub as u64, sub);
        }
        run.rest();
        run.cut(0);
        run
    }

    /// One event: mostly a step of the world, sometimes a client's command or a fault.
    fn step(&mut self) {
        if self.rng.below(100) < 65 {
            let steps = self.world.steps();
            if let Some(step) = self.rng.pick(&steps) {
                let size = match self.rng.below(4) {
                    0 => self.rng.range(1, 40) as usize,
                    1 => self.rng.range(1, 5000) as usize,
                    _ => usize::MAX,
                };
                self.world.apply(step, size);
                self.after(step);
                return;
            }
        }
        match self.rng.below(400) {
            0 => self.crash(),
            1..=2 => self.rest(),
            3..=5 => {
                let shard = self.rng.below(u64::from(self.world.config.shards)) as u32;
                self.world.fill_disk(shard);
            }
            6..=12 => (0..self.world.config.shards).for_each(|shard| self.world.free_disk(shard)),
            13..=22 => {
                let ms = self.rng.range(1, 300);
                self.world.advance(ms);
            }
            23 => {
                let ms = self.rng.range(300, 31_000);
                self.world.advance(ms);
            }
            24..=27 => {
                let actor = self.rng.below(self.actors.len() as u64) as usize;
                self.cut(actor);
            }
            28..=33 => self.toggle_stuck(),
            34 if self.rng.one_in(3) => {
                let shard = self.rng.below(u64::from(self.world.config.shards)) as u32;
                self.world.break_disk(shard);
                self.shared.broken = true;
            }
            35..=37 => self.press(),
            _ => self.act(),
        }
        self.listen();
    }

    /// Simulates memory pressure on a random core, which then evicts some or all of its cache.
    fn press(&mut self) {
        let core = self.rng.below(u64::from(self.world.config.cores)) as CoreId;
        let bytes = match self.rng.below(3) {
            0 => u64::MAX,
            _ => self.rng.range(1, 50_000),
        };
        let engine = self.world.engine_mut(core);
        let before = engine.buffer_memory();
        engine.shrink_cache(bytes);
        let after = engine.buffer_memory();
        assert_eq!(after.log, before.log, "what is not durable stays");
        let most = (before.cache as u64).saturating_sub(bytes);
        assert!(
            after.cache as u64 <= most,
            "{before:?} - {bytes} -> {after:?}"
        );
    }

    fn after(&mut self, step: SimulationStep) {
        match step {
            SimulationStep::Output(_) | SimulationStep::Close(_) | SimulationStep::Read(_) => {
                self.listen()
            }
            _ => {}
        }
    }

    fn listen(&mut self) {
        // Disconnected clients first: other consumers may hold their messages by now.
        for actor in &mut self.actors {
            actor.listen_before_loss(&mut self.world, &mut self.shared);
        }
        for actor in &mut self.actors {
            actor.listen(&mut self.world, &mut self.shared);
        }
    }

    fn toggle_stuck(&mut self) {
        let actor = self.rng.below(self.actors.len() as u64) as usize;
        if let Some(peer) = self.actors[actor].peer {
            self.world.conns[peer.0].stuck ^= true;
        }
    }

    fn cut(&mut self, actor: usize) {
        if let Some(peer) = self.actors[actor].peer {
            self.world.cut(peer);
            self.actors[actor].lost(&mut self.shared);
        }
    }

    /// Makes a random client send a random command.
    fn act(&mut self) {
        let Run {
            world,
            rng,
            shared,
            actors,
            seeks,
            large,
            ..
        } = self;
        let index = rng.below(actors.len() as u64) as usize;
        let actor = &mut actors[index];
        if actor.peer.is_none() {
            return actor.connect(world, rng);
        }
        let peer = actor.peer.unwrap();
        // A client whose frames the broker has not read yet eventually stops sending.
        if world.unread(peer) > 100_000 + 3 * *large as usize {
            return;
        }
        let producers: Vec<u64> = actor.producers.keys().copied().collect();
        let consumers: Vec<u64> = actor.consumers.keys().copied().collect();
        match rng.below(100) {
            0..=34 => match rng.pick(&producers) {
                Some(id) if actor.producers[&id].failed => actor.close_producer(world, id),
                Some(id) => {
                    for _ in 0..rng.range(1, 6) {
                        let size = match rng.below(8) {
                            0 => rng.below(6000),
                            1 | 2 if *large > 0 => rng.below(*large),
                            _ => rng.below(100),
                        };
                        actor.send(world, shared, rng, id, size as usize);
                    }
                }
                None => actor.open_producer(
                    world,
                    shared,
                    1,
                    rng.below(shared.topics.len() as u64) as usize,
                ),
            },
            35..=37 => {
                let id = rng.range(1, 2);
                if actor.producers.contains_key(&id) {
                    actor.close_producer(world, id);
                }
                // Often reopen the producer directly after closing it.
                if rng.one_in(2) {
                    actor.open_producer(
                        world,
                        shared,
                        id,
                        rng.below(shared.topics.len() as u64) as usize,
                    );
                    actor.send(world, shared, rng, id, 10);
                }
            }
            38..=45 => {
                let sub = rng.below(shared.subs.len() as u64) as usize;
                let id = rng.range(1, 4);
                if actor.consumers.contains_key(&id) {
                    if rng.one_in(3) {
                        actor.close_consumer(world, shared, id);
                    } else {
                        return;
                    }
                }
                actor.subscribe(world, shared, id, sub);
                if rng.one_in(2) {
                    actor.flow(world, id, rng.range(1, 50) as u32);
                }
            }
            46..=65 => {
                if let Some(id) = rng.pick(&consumers) {
                    actor.flow(world, id, rng.range(1, 30) as u32);
                }
            }
            66..=88 => {
                if let Some(id) = rng.pick(&consumers) {
                    let all = rng.one_in(3);
                    actor.ack(world, shared, rng, id, all);
                }
            }
            89..=93 => {
                if let Some(id) = rng.pick(&consumers) {
                    actor.redeliver(world, shared, rng, id);
                }
            }
            94..=95 => {
                if let Some(id) = rng.pick(&consumers) {
                    actor.close_consumer(world, shared, id);
                }
            }
            96 => {
                if let Some(id) = rng.pick(&consumers) {
                    *seeks += 1;
                    actor.seek(world, shared, rng, id);
                }
            }
            _ => actor.ask_stats(world, shared, false),
        }
    }

    fn settle(&mut self) {
        for _ in 0..10_000 {
            self.world.run_until_idle();
            self.listen();
            // Free the disks again, because an injected write failure may have triggered only just
            // now.
            for shard in 0..self.world.config.shards {
                self.world.free_disk(shard);
            }
            if self.world.steps().is_empty() {
                return;
            }
        }
        panic!("clients and broker do not come to rest");
    }

    fn crash(&mut self) {
        self.shared.broken = false;
        self.crashes += 1;
        let rng = &mut self.rng;
        self.world.crash(|_, _| match rng.below(4) {
            0 => TornWrite::All,
            1 => TornWrite::Prefix(rng.below(20_000) as usize),
            2 => TornWrite::Prefix(4096 * rng.below(4) as usize),
            _ => TornWrite::Nothing,
        });
        for actor in &mut self.actors {
            actor.lost(&mut self.shared);
        }
        let published = self.shared.published.sent.len() as u64;
        for sub in &mut self.shared.subs {
            if sub.seeks_open > 0 {
                sub.skipped_numbers = published;
                sub.seeks_open = 0;
            }
            sub.loose = false;
            sub.holders_unknown = false;
            sub.at_rest();
            assert!(sub.held.is_empty());
        }
        assert_eq!(
            self.world.retained_bytes(),
            0,
            "receive memory outlives the engines"
        );
    }

    /// Stops injecting faults, and checks that everything is delivered and acknowledged and that
    /// nothing is then redelivered.
    fn finish(&mut self) {
        self.rest();
        for actor in 0..self.actors.len() {
            self.cut(actor);
        }
        self.rest();
        self.drain();
        for (number, sent) in (0..).zip(&self.shared.published.sent) {
            for sub in self
                .shared
                .subs
                .iter()
                .filter(|sub| sub.topic == sent.topic)
            {
                if sent.receipt {
                    let at = sent.at.unwrap();
                    assert!(
                        !sub.owed(number, at),
                        "message {number} at {at:?} has its receipt and was never delivered on {}",
                        sub.name
                    );
                }
            }
        }
        let ends = self.ends();
        self.crash();
        assert_eq!(
            self.ends(),
            ends,
            "a restart changes what is said of a topic's end"
        );
        let before = self.shared.deliveries;
        self.drain();
        assert_eq!(
            self.shared.deliveries, before,
            "something comes back although all is acknowledged"
        );
    }

    /// Returns the admin API's report on the end of each topic.
    fn ends(&mut self) -> Vec<String> {
        let topics = self.shared.topics.iter();
        topics
            .map(|topic| admin_view(&mut self.world, topic))
            .collect()
    }

    /// One client subscribes to everything, takes all there is and acknowledges it.
    fn drain(&mut self) {
        self.cut(0);
        // All delayed messages become due.
        for _ in 0..=MAX_DELAY_MS / 5_000 {
            self.world.advance(5_000);
            self.settle();
        }
        self.actors[0].connect(&mut self.world, &mut self.rng);
        for sub in 0..self.shared.subs.len() {
            self.actors[0].subscribe(&mut self.world, &mut self.shared, 100 + sub as u64, sub);
            self.actors[0].flow(&mut self.world, 100 + sub as u64, 1_000_000);
        }
        for _ in 0..10_000 {
            self.rest();
            let mut any = false;
            for sub in 0..self.shared.subs.len() {
                let id = 100 + sub as u64;
                any |= !self.actors[0].consumers[&id].holds.is_empty();
                self.actors[0].ack(&mut self.world, &mut self.shared, &mut self.rng, id, true);
            }
            if !any {
                self.cut(0);
                self.rest();
                return;
            }
        }
        panic!("the backlog never ends");
    }
}

/// Performs one randomized run with the given seed and injected fault.
pub fn run(seed: u64, fault: InjectedEngineFault) -> Outcome {
    let mut run = Run::new(seed, fault);
    let steps = run.rng.range(200, 1500);
    for step in 0..steps {
        run.step();
        if step % 8 == 0 {
            run.check();
        }
    }
    run.finish();
    Outcome {
        steps: run.world.step_count,
        published: run.shared.published.sent.len() as u64,
        receipts: run.shared.receipts,
        deliveries: run.shared.deliveries,
        acks: run.shared.acks_confirmed,
        crashes: run.crashes,
        checkpoints: run.world.checkpoints_done,
        dropped_segments: run.world.dropped_segments,
        reads: run.world.reads_done,
        seeks: run.seeks,
        stats: run.actors.iter().map(|a| a.stats_seen).sum(),
        struck: run.world.struck,
    }
}
