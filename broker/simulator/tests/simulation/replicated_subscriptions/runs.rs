//! Randomized runs with two or three replicating brokers: no region's cursor passes a message that
//! no consumer has acknowledged.

use std::collections::BTreeSet;

use vela_engine::admin::TopicRequest;
use vela_proto::MessageMetadata;
use vela_test_support::memory::TornWrite;

use super::{config, consume};
use vela_simulator::World;
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say, transactions as txn};
use vela_simulator::regions::{NAMES, SimulatedRegions};
use vela_simulator::rng::{Rng, seeds};

const TOPIC: &str = "persistent://public/default/t";

struct Run {
    regions: SimulatedRegions,
    count: usize,
    rng: Rng,
    acknowledged: BTreeSet<String>,
    /// Open transactions, and their regions.
    open: Vec<(usize, txn::ClientTxnId)>,
}

impl Run {
    fn region(&mut self) -> usize {
        self.rng.below(self.count as u64) as usize
    }

    fn publish(&mut self, region: usize, text: &str) {
        let (only, world) = (NAMES[self.region()], self.regions.world(region));
        let (mut client, now) = (
            ScriptedClient::producing(world, 0, TOPIC),
            world.now.wall_ms,
        );
        if self.rng.one_in(12) {
            client.say(world, &txn::begin(0, 5000));
            let id = txn::opened(&client.next(world).command);
            client.say(world, &txn::add_topics(id, &[TOPIC.to_owned()]));
            client.next(world);
            world.feed(client.peer, &txn::send(id, 1, now, text));
            self.open.push((region, id));
        } else {
            let metadata = MessageMetadata {
                publish_time: now,
                deliver_at_time: self.rng.one_in(10).then_some(now as i64 + 4000),
                replicate_to: Vec::from_iter(self.rng.one_in(10).then(|| only.to_owned())),
                ..Default::default()
            };
            let text = format!("{text}{}", metadata.replicate_to.concat());
            client.send_metadata(world, metadata, text.as_bytes());
        }
        client.receipt(world);
        world.cut(client.peer);
    }

    fn end_transaction(&mut self) {
        if let Some((region, id)) = self.open.pop() {
            let world = self.regions.world(region);
            let mut client = ScriptedClient::connect(world, 0);
            client.say(world, &txn::end(id, !self.rng.one_in(3)));
            client.next(world);
            world.cut(client.peer);
        }
    }

    fn work(&mut self, region: usize, permits: u32, leaves_holes: bool) {
        let world = self.regions.world(region);
        let (mut client, mut got) = consume(world, TOPIC, permits);
        got.retain(|_| !(leaves_holes && self.rng.one_in(8)));
        self.acknowledged
            .extend(got.iter().map(DeliveredTestMessage::text));
        if !got.is_empty() {
            client.ack_all(world, 1, &got);
        }
        world.cut(client.peer);
    }

    /// Checks a region's cursor against its messages, and returns those that it has not passed.
    fn check(&mut self, region: usize, seed: u64) -> Vec<String> {
        let world = self.regions.world(region);
        let mut client = ScriptedClient::connect(world, 0);
        client.subscribe_with(world, say::subscribe(TOPIC, "keep", false, 1, 9));
        let (stored, logged) = (client.receive(world, 1, 10_000), world.logged(TOPIC));
        client.close_consumer(world, 1);
        world.cut(client.peer);
        let cursor = logged.cursors.values().find(|it| it.name == "r");
        let (passed, left): (Vec<_>, Vec<_>) = stored.into_iter().partition(|it| {
            let at = vela_log::Position::new(it.ledger as i64, it.entry as i64);
            cursor.is_some_and(|cursor| cursor.acks.is_acked(at))
        });
        for text in passed.iter().map(DeliveredTestMessage::text) {
            assert!(
                self.acknowledged.contains(&text),
                "seed {seed}: region {region} has passed {text}"
            );
        }
        left.iter().map(DeliveredTestMessage::text).collect()
    }
}

fn move_shard(world: &mut World) {
    world.run_until_idle();
    let (core, shard) = world.home(TOPIC);
    world.move_shard(shard, 1 - core).unwrap();
    world.run_until_idle();
    assert_ne!(world.home(TOPIC).0, core);
}

fn run(seed: u64, count: usize) {
    let mut config = config();
    config.settings.managed_ledger_max_entries_per_ledger = 20;
    let (regions, rng) = (SimulatedRegions::new(count, &config), Rng::new(seed));
    let mut run = Run {
        regions,
        count,
        rng,
        acknowledged: BTreeSet::new(),
        open: Vec::new(),
    };
    for region in 0..count {
        run.check(region, seed);
    }
    let mut active = 0;
    for step in 0..150 {
        let (region, other) = (run.region(), run.region());
        match run.rng.below(40) {
            0 => active = region,
            1 => run.regions.crash(region, |_, _| TornWrite::Nothing),
            2 => run.regions.cut(region, other),
            3..=5 => run.end_transaction(),
            6..=9 => run.work(active, 6, true),
            10..=13 => _ = run.check(region, seed),
            14..=24 => run.publish(region, &step.to_string()),
            25..=28 => run.regions.pass(1000, 1000),
            29 => move_shard(run.regions.world(region)),
            _ => run.regions.advance(500),
        }
        for _ in 0..run.rng.below(60) {
            run.regions.random_step(&mut run.rng);
        }
    }
    run.regions.pass(40_000, 2000);
    for region in 0..count {
        run.check(region, seed);
    }
    run.work(active, 10_000, false);
    run.regions.pass(20_000, 2000);
    for region in 0..count {
        // Only messages restricted to a single cluster may remain; their payload is that cluster's
        // name.
        let left = run.check(region, seed);
        assert!(
            left.iter().all(|it| it.parse::<u32>().is_err()),
            "seed {seed}: region {region} keeps {left:?}"
        );
    }
}

#[test]
fn regions_follow_a_moving_consumer_and_never_overtake_it() {
    for seed in seeds(8) {
        run(seed, 2 + (seed % 2) as usize);
    }
}

#[test]
fn a_message_that_reaches_the_third_region_late_is_acknowledged_there_too() {
    let mut regions = SimulatedRegions::new(3, &config());
    let (mut consumer, _) = consume(regions.world(0), TOPIC, 1);
    regions.set_reachable(1, 2, false);
    ScriptedClient::producing(regions.world(1), 0, TOPIC).publish(regions.world(1), 1, 0, "m");
    regions.pass(3000, 1000);
    let got = consumer.messages(regions.world(0));
    consumer.ack_all(regions.world(0), 1, &got);
    regions.pass(5000, 1000);
    regions.set_reachable(1, 2, true);
    regions.pass(30_000, 1000);
    let stats = regions.world(2).stats(TOPIC);
    assert_eq!(stats.subscriptions["r"].backlog, 0);

    let ends = |regions: &mut SimulatedRegions| {
        [0, 1, 2].map(|it| regions.world(it).logged(TOPIC).ledgers.end())
    };
    let before = ends(&mut regions);
    regions.pass(40_000, 2000);
    assert_eq!(ends(&mut regions), before);

    let world = regions.world(2);
    let mut reader = ScriptedClient::connect(world, 0);
    reader.consume(world, TOPIC, "all", false, 1, 10);
    assert_eq!(reader.texts(world), ["m"]);
}

#[test]
fn a_subscription_is_carried_over_across_moves_and_compactions_and_ends_without_a_backlog() {
    let events: [fn(&mut World); 2] = [move_shard, |world| {
        world.expect_done(TOPIC, TopicRequest::Compact)
    }];
    for event in events {
        let mut regions = SimulatedRegions::new(2, &config());
        let pass = |regions: &mut SimulatedRegions| {
            for region in 0..2 {
                event(regions.world(region));
            }
            regions.pass(20_000, 1000);
        };
        for region in 0..2 {
            let (client, _) = consume(regions.world(region), TOPIC, 1);
            regions.world(region).cut(client.peer);
        }
        for text in ["old", "new"] {
            let world = regions.world(0);
            ScriptedClient::producing(world, 0, TOPIC).publish_keyed(world, 0, "key", text);
            // The request for a snapshot is written, and not answered.
            world.elapse(1000);
            pass(&mut regions);
        }
        for (region, text) in [(0, "old"), (1, "new")] {
            let world = regions.world(region);
            let (mut client, got) = consume(world, TOPIC, 1);
            assert_eq!(got[0].text(), text);
            client.ack_all(world, 1, &got);
            client.close_consumer(world, 1);
            pass(&mut regions);
        }
        for region in 0..2 {
            assert_eq!(
                regions.world(region).stats(TOPIC).subscriptions["r"].backlog,
                0
            );
        }
    }
}

#[test]
fn an_update_leaves_the_compacted_view_unacknowledged() {
    let mut config = config();
    config.settings.managed_ledger_max_entries_per_ledger = 1;
    let mut regions = SimulatedRegions::new(2, &config);
    let work = |world: &mut World, permits| {
        let mut client = ScriptedClient::connect(world, 0);
        let mut subscribe = say::subscribe(TOPIC, "r", false, 1, client.request());
        (
            subscribe.replicate_subscription_state,
            subscribe.read_compacted,
        ) = (Some(true), Some(true));
        client.subscribe_with(world, subscribe);
        let got = client.receive(world, 1, permits);
        if let Some(last) = got.last() {
            client.ack(world, 1, vec![last.id()], true);
        }
        client.close_consumer(world, 1);
        Vec::from_iter(got.iter().map(DeliveredTestMessage::text))
    };
    (0..2).for_each(|region| _ = work(regions.world(region), 1));
    let mut producer = ScriptedClient::producing(regions.world(0), 0, TOPIC);
    for (id, text) in (0..).zip(["x1", "x2", "y1", "y2"]) {
        producer.publish_keyed(regions.world(0), id, &text[..1], text);
        regions.pass(3000, 1000);
    }
    (0..2).for_each(|region| {
        regions
            .world(region)
            .expect_done(TOPIC, TopicRequest::Compact)
    });
    for (region, permits, expected) in [(0, 1, &["x2"][..]), (1, 9, &["x2", "y2"])] {
        regions.pass(10_000, 1000);
        assert_eq!(work(regions.world(region), permits), expected);
    }
}
