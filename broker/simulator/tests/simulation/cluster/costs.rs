//! Measures a steady producer's publish latency, and its broker's requests to the bucket and to
//! etcd.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use prost::Message;
use vela_cluster::ClusterNodeStatus;
use vela_simulator::bucket::BucketNetworkConditions;
use vela_simulator::client::say;
use vela_simulator::cluster::{InjectedClusterFault, SimClusterConfig, SimulatedCluster};

use super::membership::status;
use super::opening::open;
use super::{MINUTE, Run, config};

const BEAT_MS: u64 = 25;
/// Number of messages to publish; enough for 50 s.
const MESSAGES: u64 = 2000;

/// One broker with the default timings and sizes, and a producer that publishes one message per
/// journal write interval (beat). There is no consumer.
struct Steady {
    run: Run,
    /// How long each receipt took.
    waits: Rc<RefCell<Vec<u64>>>,
}

impl Steady {
    fn start(change: impl FnOnce(&mut vela_cluster::ClusterNodeConfig)) -> Self {
        let mut config = SimClusterConfig {
            brokers: 1,
            latency_ms: 20,
            points: Default::default(),
            shard: Default::default(),
            settings: Default::default(),
            ..config(0, InjectedClusterFault::None)
        };
        config.settings.keep_alive_interval_seconds = 0;
        (config.shard.beat_ms, config.shard.in_flight) = (BEAT_MS, 32);
        let node = &mut config.node;
        (node.shards, node.beat_ms, node.round_ms) = (1, BEAT_MS, 30_000);
        (node.held_bytes, node.segment_bytes) = (256 << 20, 4 << 20);
        change(node);
        let (cluster, waits, is_calm) = (SimulatedCluster::new(0, config), Rc::default(), false);
        cluster.spawn(produce(Rc::clone(&cluster), Rc::clone(&waits)));
        cluster.pass(5000);
        assert!(!waits.take().is_empty());
        let run = Run { cluster, is_calm };
        Self { run, waits }
    }

    fn route(&self) -> &BucketNetworkConditions {
        &self.run.cluster.machines[0].cuts.route
    }

    fn status(&self) -> ClusterNodeStatus {
        let cluster = &self.run.cluster;
        status(cluster, &cluster.processes().next().unwrap())
    }

    /// For 10 s, delays the bucket requests of one in `one_in` write intervals by 800 ms. Returns
    /// the number of uploads per 100 journal objects.
    fn stall(&self, one_in: u64) -> u64 {
        let counts = || (self.status().journal_objects, self.route().uploads.get());
        let before = counts();
        for beat in 1..=400 {
            self.route()
                .delay_ms
                .set(if beat % one_in == 0 { 800 } else { 0 });
            self.run.cluster.pass(BEAT_MS);
        }
        self.route().heal();
        self.run.cluster.pass(1000);
        let after = counts();
        100 * (after.1 - before.1) / (after.0 - before.0)
    }
}

async fn produce(cluster: Rc<SimulatedCluster>, waits: Rc<RefCell<Vec<u64>>>) {
    let (topic, servers) = ("persistent://public/default/t", &cluster.servers);
    let subscribe = say::subscribe_command(say::subscribe(topic, "s", false, 1, 1));
    open(&cluster, topic, None, &subscribe).await;
    let connection = open(&cluster, topic, None, &say::producer(topic, 1, 1, None)).await;
    let began = servers.now();
    for number in 0..MESSAGES {
        connection.send(say::send(1, number, None, 1, &[7; 100]));
        let next = began + (number + 1) * BEAT_MS;
        while let Ok(incoming) = connection.next(next).await {
            let sent = began + incoming.command.send_receipt.unwrap().sequence_id * BEAT_MS;
            waits.borrow_mut().push(servers.now() - sent);
        }
        assert!(servers.now() >= next, "the connection is closed");
    }
}

#[test]
fn a_slow_write_is_raced_and_delays_no_receipt_for_long() {
    let steady = Steady::start(|_| ());
    let (uploads, waits) = (steady.stall(50), steady.waits.take());
    assert!(
        waits.len() > 400 && waits.iter().all(|ms| *ms < 250),
        "{waits:?}"
    );
    assert!(uploads <= 103, "{uploads}");
}

#[test]
fn a_bucket_that_is_often_or_never_slow_gets_few_copies() {
    for (one_in, most) in [(1, 110), (4, 110), (u64::MAX, 100)] {
        let uploads = Steady::start(|_| ()).stall(one_in);
        assert!(uploads <= most, "{uploads} with one in {one_in}");
    }
}

#[test]
fn light_traffic_makes_one_round_in_30_seconds_and_one_sort_in_10_minutes() {
    let steady = Steady::start(|_| ());
    let before = steady.status();
    steady.run.cluster.pass(40_000);
    let after = steady.status();
    assert!(after.journal_objects - before.journal_objects > 1500);
    assert_eq!(after.rounds - before.rounds, 1);
    let cluster = &steady.run.cluster;
    for (minutes, tables) in [(9, 0), (2, 1)] {
        cluster.pass(minutes * MINUTE);
        let objects = cluster.servers.store.objects.borrow();
        assert_eq!(
            objects.keys().filter(|it| it.contains(".index")).count(),
            tables
        );
    }
}

#[test]
fn frequent_rounds_of_many_shards_write_8_kb_a_second_to_etcd() {
    let steady = Steady::start(|node| (node.shards, node.held_bytes) = (64, 2048));
    let (cluster, before) = (&steady.run.cluster, steady.status().rounds);
    let mut records = BTreeSet::new();
    for _ in 0..500 {
        cluster.pass(10);
        let record = cluster.servers.journal_record(1).unwrap();
        records.insert((record.first, record.encoded_len()));
    }
    let rounds = (steady.status().rounds - before) as usize;
    let bytes: usize = records.iter().skip(2).map(|(_, bytes)| bytes).sum();
    assert!(rounds > 2 * records.len(), "{rounds} rounds, {records:?}");
    assert!((20_000..=40_000).contains(&bytes), "{records:?}");
}
