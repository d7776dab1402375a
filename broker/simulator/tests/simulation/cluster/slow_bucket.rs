//! A bucket that is slow or briefly returns errors is not treated as dead, but one that accepts no
//! writes is.

use std::rc::Rc;

use vela_cluster::format::journal_name;
use vela_simulator::bucket::BucketNetworkConditions;
use vela_simulator::cluster::{
    InjectedClusterFault, NetworkFaults, SimulatedBucketAndEtcd, SimulatedCluster,
};
use vela_simulator::rng::seeds;

use super::clients::Topic;
use super::journals::assert_all_delivered;
use super::{MINUTE, Run, config};

/// Occasionally adds bucket slowness or errors to another fault on a machine. Slowness and
/// throttling last until the machine's next fault.
pub(super) fn strike(servers: &SimulatedBucketAndEtcd, cuts: &NetworkFaults, until: u64) {
    let route = &cuts.route;
    route.heal();
    cuts.throttled_percent.set(0);
    match servers.below(16) {
        0 => route.delay_ms.set(servers.below(3000)),
        1 => route.bytes_per_second.set(1000 << servers.below(5)),
        2 => route.has_dead_pool.set(true),
        3 | 4 => servers.store.not_found_until.set(until),
        5 => cuts.throttled_percent.set(10 + servers.below(30)),
        _ => {}
    }
}

/// Applies `trouble` to the owner of a busy shard, and checks that every message is delivered
/// afterwards.
fn with_traffic(trouble: impl Fn(&SimulatedCluster, &BucketNetworkConditions)) {
    for seed in seeds(3) {
        println!("VELA_SIM_SEED={seed}");
        let mut config = config(seed, InjectedClusterFault::None);
        (config.brokers, config.node.shards, config.node.balances) = (2, 1, false);
        let (cluster, is_calm) = (SimulatedCluster::new(seed, config), false);
        let run = Run { cluster, is_calm };
        let cluster = &run.cluster;
        let topics = Vec::from_iter((0..3).map(|it| Topic::start(cluster, it, false)));
        cluster.pass(10_000);
        run.await_owners();
        let mut machines = cluster.machines.iter();
        let machine = machines.find(|it| it.process().unwrap().id.get() == owner(cluster));
        trouble(cluster, &machine.unwrap().cuts.route);
        run.heal();
        topics.iter().for_each(|it| it.is_ending.set(true));
        assert!(cluster.pass_until(5 * MINUTE, || topics.iter().all(|it| it.has_ended())));
        topics.iter().for_each(|it| it.check_order());
    }
}

fn owner(cluster: &SimulatedCluster) -> u64 {
    cluster.servers.shard_record(0).owner
}

fn assert_owner_stays(cluster: &SimulatedCluster, ms: u64) {
    let before = owner(cluster);
    assert!(!cluster.pass_until(ms, || cluster.servers.is_replaced(before)));
}

#[test]
fn a_broker_with_a_narrow_link_keeps_its_shards() {
    with_traffic(|cluster, route| {
        route.bytes_per_second.set(200);
        assert_owner_stays(cluster, 2 * MINUTE);
    });
}

#[test]
fn a_broker_whose_requests_take_seconds_keeps_its_shards() {
    with_traffic(|cluster, route| {
        route.delay_ms.set(4000);
        assert_owner_stays(cluster, MINUTE);
    });
}

#[test]
fn a_broker_whose_connections_go_silent_writes_on_new_ones() {
    with_traffic(|cluster, route| {
        route.has_dead_pool.set(true);
        let is_replaced = (0..1000).any(|_| {
            cluster.pass(10);
            !route.has_dead_pool.get()
        });
        assert!(is_replaced);
        cluster.pass(2000);
        let answers = Rc::new(std::cell::Cell::new(0));
        for process in cluster.processes() {
            let answers = Rc::clone(&answers);
            cluster.spawn(async move {
                assert!(process.handle().status().await.unwrap().journal_wait_ms < 2000);
                answers.update(|count| count + 1);
            });
        }
        assert_owner_stays(cluster, 15_000);
        assert_eq!(answers.get(), 2);
    });
}

#[test]
fn a_broker_whose_reads_pass_and_whose_writes_hang_makes_way() {
    with_traffic(|cluster, route| {
        let before = owner(cluster);
        route.loses_uploads.set(true);
        assert!(cluster.pass_until(MINUTE, || owner(cluster) != before && cluster.serves(0)));
    });
}

/// The simulated log fails a test as soon as an owner finds damage.
#[test]
fn passing_404s_damage_nothing_in_reads_jobs_and_a_take_over() {
    with_traffic(|cluster, _| {
        let (store, first) = (&cluster.servers.store, owner(cluster));
        for round in 0..8 {
            let doomed = cluster
                .processes()
                .find(|it| round == 4 && it.id.get() == first);
            doomed.inspect(|it| it.kill());
            store.not_found_until.set(store.now() + 4000);
            cluster.pass(6000);
        }
    });
}

/// One in 120 requests fails on all of its retries, so almost no pass over the journal completes
/// without an error.
#[test]
fn a_takeover_of_a_long_journal_ends_while_the_bucket_throttles() {
    for seed in seeds(3) {
        println!("VELA_SIM_SEED={seed}");
        let mut config = config(seed, InjectedClusterFault::None);
        (config.brokers, config.latency_ms) = (2, 3);
        (config.node.shards, config.node.balances) = (4, true);
        (config.node.beat_ms, config.shard.beat_ms) = (25, 25);
        (config.node.round_ms, config.node.lease_ms) = (10 * MINUTE, 5000);
        (config.node.held_bytes, config.node.segment_bytes) = (64 << 20, 4 << 20);
        (config.shard.segment_bytes, config.shard.extents) = (4 << 20, 1 << 16);
        config.settings.checkpoint_interval_bytes = 1 << 30;
        config.settings.segment_cleaning_interval_ms = 600_000;
        (config.points.interval_ms, config.points.retention_ms) = (60 * MINUTE, 600 * MINUTE);
        let (cluster, is_calm) = (SimulatedCluster::new(seed, config), false);
        let run = Run { cluster, is_calm };
        let (cluster, servers) = (&run.cluster, &run.cluster.servers);
        cluster.pass(10_000);
        run.await_owners();
        let topics = Vec::from_iter((0..16).map(|it| Topic::start(cluster, it, false)));
        let dead = owner(cluster);
        let objects = || {
            let (first, objects) = (
                servers.journal_record(dead).unwrap().first,
                servers.store.objects.borrow(),
            );
            objects
                .range(journal_name(dead, first)..journal_name(dead + 1, 0))
                .count()
        };
        let is_long = cluster.pass_until(5 * MINUTE, || objects() > 1000);
        assert!(is_long, "the journal has {} objects", objects());
        for machine in &cluster.machines {
            machine.cuts.throttled_percent.set(30);
            machine.down_until.set(u64::MAX);
        }
        let began = servers.now();
        cluster
            .processes()
            .find(|it| it.id.get() == dead)
            .unwrap()
            .kill();
        assert!(cluster.pass_until(3 * MINUTE, || (0..4).all(|shard| cluster.serves(shard))));
        println!("the takeover took {} ms", servers.now() - began);
        assert_all_delivered(&run, &topics);
    }
}
