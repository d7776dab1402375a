//! A metadata store with the behaviour of PostgreSQL.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::join_all;
use vela_cluster::{ClusterNodeExitReason, MetadataError, MetadataReply, MetadataRequest};
use vela_simulator::client::say;
use vela_simulator::cluster::postgres::LAG;
use vela_simulator::cluster::{InjectedClusterFault, SimulatedCluster, SimulatedProcess};
use vela_simulator::rng::seeds;

use super::admins::ask;
use super::detours::steady;
use super::journals::{assert_all_delivered, change, load, metadata_in_etcd, outcome};
use super::opening::{self, connect_any, try_open};
use super::rollbacks::keep_down;
use super::{MINUTE, Run};

const LEASE_MS: u64 = 5000;

pub(super) fn start(seed: u64, planted: InjectedClusterFault, latency_ms: u64) -> Run {
    println!("VELA_SIM_SEED={seed}");
    let mut config = steady(seed);
    (config.brokers, config.planted, config.latency_ms) = (3, planted, latency_ms);
    (
        config.node.shards,
        config.node.lease_ms,
        config.node.balances,
    ) = (6, LEASE_MS, true);
    (config.points.interval_ms, config.points.retention_ms) = (60 * MINUTE, 600 * MINUTE);
    config.format = vela_log::Format::NEWEST;
    config.node.round_ms = 30_000;
    config.shard.extents = 1 << 16;
    config.settings.policies.auto_creation.partitions = 4;
    let run = Run {
        cluster: SimulatedCluster::new(seed, config),
        is_calm: false,
    };
    run.cluster.servers.use_postgres(5);
    // The store may lose confirmed changes, so disable the store checks and rely on the clients'
    // checks.
    run.cluster.servers.books.borrow_mut().is_closed = true;
    run.cluster.pass(10_000);
    run.await_owners();
    run
}

fn create(key: String) -> MetadataRequest {
    MetadataRequest::Change {
        key,
        value: Some(Bytes::new()),
        expected: Some(0),
    }
}

/// Promotes a standby while shard moves, stops, kills and metadata changes are in progress. Brokers
/// lose and regain the database at different times.
fn fail_over(run: &Run, lost: u64) {
    let (cluster, servers) = (&run.cluster, &run.cluster.servers);
    for number in 0..=servers.below(2) {
        match (servers.below(5), cluster.any_machine().process()) {
            (0, Some(broker)) => broker.kill(),
            (1, Some(broker)) => cluster
                .spawn(async move { drop(ask(&broker, create(format!("key/{number}"))).await) }),
            _ => run.plan(),
        }
    }
    let revision = || servers.etcd.borrow().revision;
    let goal = revision() + servers.below(6);
    (0..4000)
        .take_while(|_| revision() < goal)
        .for_each(|_| cluster.pass(2));
    cluster.any_machine().cuts.etcd_until.set(u64::MAX);
    cluster.pass(servers.below([30, 1500][servers.below(2) as usize]));
    servers.fail_over(lost, LEASE_MS);
    for machine in &cluster.machines {
        machine
            .cuts
            .etcd_until
            .set(servers.now() + servers.below(2) * servers.below(8000));
        if let Some(broker) = machine.process().filter(|_| servers.below(5) == 0) {
            broker.kill();
        }
    }
}

fn has_noticed(broker: &SimulatedProcess) -> bool {
    matches!(&*broker.end.borrow(), Some(ClusterNodeExitReason::Fenced(text) | ClusterNodeExitReason::Refused(text)) if text.contains("older than the bucket"))
}

fn assert_brokers_agree(cluster: &SimulatedCluster) {
    assert!(change(
        cluster,
        &cluster.processes().next().unwrap(),
        "last",
        Some(Bytes::new())
    ));
    for broker in cluster.processes() {
        let Ok(MetadataReply::Found(keys)) = outcome(cluster, async move {
            ask(&broker, MetadataRequest::List(String::new())).await
        }) else {
            panic!("a broker lists no keys");
        };
        assert_eq!(
            Vec::from_iter(keys.into_iter().map(|it| (it.0, it.1))),
            metadata_in_etcd(cluster)
        );
    }
}

#[test]
fn refused_logins_after_a_restart_of_the_database_stop_no_broker() {
    for seed in seeds(5) {
        let run = start(seed, InjectedClusterFault::default(), 3);
        let (cluster, topics) = (&run.cluster, load(&run.cluster));
        let (servers, brokers) = (&cluster.servers, Vec::from_iter(cluster.processes()));
        servers.etcd.borrow_mut().refuses_until = servers.now() + 3000;
        servers.fail_over(0, LEASE_MS);
        cluster.pass(25_000);
        assert!(brokers.iter().all(|it| it.end.borrow().is_none()));
        assert_all_delivered(&run, &topics);
    }
}

fn run_with_failover(seed: u64, planted: InjectedClusterFault) {
    let run = start(seed, planted, [3, 20][seed as usize % 2]);
    let (cluster, topics) = (&run.cluster, load(&run.cluster));
    let lost = cluster.servers.below(LAG + 1);
    cluster.pass(1000);
    fail_over(&run, lost);
    let brokers = Vec::from_iter(cluster.processes().filter(|it| it.has_joined.get()));
    cluster.pass(25_000);
    let is_serving = cluster.processes().any(|it| it.has_joined.get());
    assert!(
        is_serving || lost > 0,
        "brokers have stopped without a loss"
    );
    assert!(
        !(is_serving && brokers.iter().any(|it| has_noticed(it))),
        "only some brokers have stopped"
    );
    if !is_serving {
        keep_down(cluster);
        cluster.processes().for_each(|it| it.kill());
        assert_eq!(super::forks::restore(cluster).losses, [""; 0]);
    }
    assert_all_delivered(&run, &topics);
    assert!(cluster.pass_until(MINUTE, || cluster.processes().all(|it| it.has_joined.get())));
    assert_brokers_agree(cluster);
}

#[test]
fn a_failover_loses_no_message_and_stops_all_brokers_or_none() {
    seeds(24).for_each(|seed| run_with_failover(seed, InjectedClusterFault::None));
}

#[test]
fn revision_numbers_alone_do_not_show_every_fork() {
    assert!((0..100).any(|seed| {
        catch_unwind(AssertUnwindSafe(|| {
            run_with_failover(seed, InjectedClusterFault::UnverifiedServer)
        }))
        .is_err()
    }));
}

#[test]
fn a_wave_of_changes_does_not_delay_a_takeover() {
    for seed in seeds(2) {
        let [at_rest, in_wave] = [0, 1000].map(|clients| {
            let run = start(seed, InjectedClusterFault::None, 3);
            let (cluster, mut brokers) = (&run.cluster, Vec::from_iter(run.cluster.processes()));
            let dead = brokers.pop().unwrap();
            keep_down(cluster);
            for (broker, client) in brokers
                .iter()
                .flat_map(|it| (0..clients).map(move |n| (Rc::clone(it), n)))
            {
                cluster.spawn(async move {
                    for round in 0..2 {
                        ask(&broker, create(format!("{}/{client}/{round}", broker.name)))
                            .await
                            .unwrap();
                    }
                });
            }
            let began = cluster.servers.now();
            dead.kill();
            assert!(cluster.pass_until(5 * MINUTE, || (0..6).all(|shard| cluster.serves(shard))));
            cluster.servers.now() - began
        });
        assert!(
            in_wave <= 2 * at_rest,
            "{in_wave} ms in the wave, and {at_rest} ms at rest"
        );
    }
}

#[test]
fn of_changes_that_share_a_transaction_only_the_conflicting_ones_fail() {
    for seed in seeds(4) {
        let run = start(seed, InjectedClusterFault::None, 3);
        let cluster = &run.cluster;
        let keys = Vec::from_iter((0..300).map(|_| cluster.servers.below(400)));
        let requests = keys.iter().map(|key| {
            let (broker, request) = (
                cluster.any_machine().process().unwrap(),
                create(format!("key/{key}")),
            );
            async move { ask(&broker, request).await }
        });
        let outcomes = outcome(cluster, join_all(requests));
        assert!(
            outcomes
                .iter()
                .all(|it| matches!(it, Ok(_) | Err(MetadataError::Conflict(1..))))
        );
        for key in &keys {
            assert_eq!(
                keys.iter()
                    .zip(&outcomes)
                    .filter(|it| it.0 == key && it.1.is_ok())
                    .count(),
                1
            );
        }
    }
}

#[test]
fn no_broker_denies_a_partition_that_another_has_named() {
    let run = start(0, InjectedClusterFault::None, 3);
    let clients = (0..120).map(|number| {
        let cluster = Rc::clone(&run.cluster);
        async move {
            let topic = format!("persistent://public/default/t{}", number / 6);
            cluster
                .servers
                .sleep(number / 6 * 500 + cluster.servers.below(100))
                .await;
            let connection = connect_any(&cluster).await.unwrap();
            let answer = opening::ask(
                &cluster,
                &connection,
                &say::partitioned_metadata(&topic, 1, None),
            )
            .await
            .unwrap();
            assert_eq!(
                answer.partition_metadata_response.unwrap().partitions,
                Some(4)
            );
            let partition = format!("{topic}-partition-{}", number % 4);
            try_open(
                &cluster,
                &partition,
                None,
                &say::producer(&partition, 1, 1, None),
            )
            .await
            .is_some()
        }
    });
    assert_eq!(outcome(&run.cluster, join_all(clients)), [true; 120]);
}
