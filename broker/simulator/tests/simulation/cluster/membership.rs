//! Tests which failures terminate a broker and which do not, which brokers get shards, and what is
//! reported.

use std::rc::Rc;

use vela_cluster::ClusterNodeStatus;
use vela_simulator::cluster::{
    InjectedClusterFault, SimClusterConfig, SimulatedCluster, SimulatedMachine, SimulatedProcess,
    SimulatedServerConnection,
};
use vela_simulator::rng::seeds;
use vela_test_support::coordination_contract::violations;

use super::clients::Topic;
use super::journals::outcome;
use super::{MINUTE, Run, config};

/// Starts three brokers with one shard each, and returns their processes, oldest first.
pub fn start(seed: u64) -> (Run, Vec<Rc<SimulatedProcess>>) {
    start_with(seed, config(seed, InjectedClusterFault::None))
}

pub fn start_with(seed: u64, mut config: SimClusterConfig) -> (Run, Vec<Rc<SimulatedProcess>>) {
    println!("VELA_SIM_SEED={seed}");
    (config.brokers, config.node.shards, config.node.balances) = (3, 3, true);
    (config.node.lease_ms, config.node.round_ms) = (5000, 2000);
    let (cluster, is_calm) = (SimulatedCluster::new(seed, config), false);
    let run = Run { cluster, is_calm };
    run.cluster.pass(10_000);
    run.await_owners();
    let mut brokers = Vec::from_iter(run.cluster.processes());
    brokers.sort_by_key(|it| it.id.get());
    (run, brokers)
}

pub fn machine<'a>(
    cluster: &'a SimulatedCluster,
    broker: &SimulatedProcess,
) -> &'a SimulatedMachine {
    let mut machines = cluster.machines.iter();
    machines.find(|it| it.name == broker.name).unwrap()
}

fn shard_of(broker: &SimulatedProcess) -> Option<u32> {
    (0..3).find(|shard| broker.routing.is_here(*shard))
}

pub fn status(cluster: &SimulatedCluster, broker: &SimulatedProcess) -> ClusterNodeStatus {
    let (handle, (sender, answer)) = (broker.handle(), std::sync::mpsc::channel());
    cluster.spawn(async move { sender.send(handle.status().await).unwrap() });
    cluster.pass(10);
    answer.try_recv().unwrap().unwrap()
}

#[test]
fn a_broker_without_etcd_and_the_bucket_lets_its_clients_go() {
    for seed in seeds(6) {
        let (run, brokers) = start(seed);
        let cut = &brokers[seed as usize % 3];
        cut.link.cuts.etcd_until.set(u64::MAX);
        cut.link.cuts.bucket_until.set(u64::MAX);
        run.cluster.pass(25_000);
        assert!(brokers.iter().all(|it| it.is_dead() == Rc::ptr_eq(it, cut)));
        assert!((0..3).all(|shard| run.cluster.serves(shard)));
    }
}

/// One topic keeps one broker busy, which is the leader only in some runs.
#[test]
fn an_outage_of_the_bucket_for_all_ends_no_broker() {
    for seed in seeds(6) {
        let (run, brokers) = start(seed);
        let (cluster, servers) = (&run.cluster, &run.cluster.servers);
        let topic = Topic::start(cluster, seed, false);
        cluster.pass(2000);
        // The leases expire at intervals of 10 s. Avoid ending the outage just then, when it would
        // look as if only one broker had been cut off.
        let ms = 14_000 + 10_000 * servers.below(3) + servers.below(3000);
        servers.store.away_until.set(servers.now() + ms);
        cluster.pass(ms);
        topic.is_ending.set(true);
        cluster.pass(MINUTE);
        assert!(!brokers.iter().any(|it| it.is_dead()));
        // The slow consumer may wait and sleep for a minute before it looks again.
        assert!(cluster.pass_until(MINUTE, || topic.has_ended()));
    }
}

#[test]
fn a_round_trip_to_etcd_that_is_longer_than_the_lease_ends_no_broker() {
    for seed in seeds(3) {
        let (run, brokers) = start(seed);
        let slow = &brokers[seed as usize % 3];
        slow.link.cuts.etcd_delay_ms.set(3000);
        run.cluster.pass(MINUTE);
        assert!(!brokers.iter().any(|it| it.is_dead()));
        assert_eq!(status(&run.cluster, slow).etcd_error, None);
    }
}

#[test]
fn a_new_broker_gets_shards_when_it_is_reached_or_is_the_last() {
    for seed in seeds(4) {
        let (run, brokers) = start(seed);
        let (cluster, moved) = (&run.cluster, machine(&run.cluster, &brokers[2]));
        for broker in &brokers {
            let mut unreachable = broker.link.cuts.unreachable.borrow_mut();
            unreachable.insert(moved.name.clone());
        }
        run.stop(moved, 0);
        cluster.pass(2 * MINUTE);
        run.await_owners();
        let new = moved.process().unwrap();
        assert_eq!(shard_of(&new), None);
        for broker in &brokers[..2] {
            match seed % 2 {
                0 => broker.link.cuts.unreachable.borrow_mut().clear(),
                _ => run.stop(machine(cluster, broker), MINUTE),
            }
        }
        assert!(cluster.pass_until(10_000, || shard_of(&new).is_some()));
    }
}

#[test]
fn a_full_etcd_is_reported_until_it_has_room() {
    let (run, brokers) = start(0);
    let cluster = &run.cluster;
    let topic = Topic::start(cluster, 0, false);
    let error = || brokers.iter().find_map(|it| status(cluster, it).etcd_error);
    cluster.servers.etcd.borrow_mut().is_full = true;
    cluster.pass(10_000);
    topic.is_ending.set(true);
    for _ in 0..60 {
        assert!(error().unwrap().contains("space exceeded"));
        cluster.pass(700);
    }
    cluster.servers.etcd.borrow_mut().is_full = false;
    assert!(cluster.pass_until(20_000, || error().is_none()));
}

#[test]
fn a_take_over_keeps_the_journal_of_a_shard_whose_record_is_missing() {
    let (run, brokers) = start(0);
    let (cluster, servers, dead) = (&run.cluster, &run.cluster.servers, &brokers[2]);
    let key = format!("shards/{}", shard_of(dead).unwrap());
    let record = servers.etcd.borrow_mut().keys.remove(&key).unwrap();
    dead.kill();
    cluster.pass(10_000);
    assert!(servers.journal_record(dead.id.get()).is_some());
    let errors = status(cluster, &brokers[0]).take_over_errors;
    assert!(errors[0].1.contains("journal is kept"), "{errors:?}");
    servers.etcd.borrow_mut().keys.insert(key, record);
    run.await_owners();
}

/// Makes all other brokers observe that `broker`'s port refuses connections.
pub fn refuse(cluster: &SimulatedCluster, broker: &SimulatedProcess) {
    for other in cluster.processes().filter(|it| it.name != broker.name) {
        other.handle().note_refusal(broker.id.get(), true);
    }
}

#[test]
fn a_broker_whose_port_refuses_is_taken_over_at_once_but_not_twice_in_a_minute() {
    for seed in seeds(4) {
        let (run, brokers) = start_with(
            seed,
            SimClusterConfig {
                latency_ms: 25,
                ..config(seed, InjectedClusterFault::None)
            },
        );
        let (cluster, machine) = (
            &run.cluster,
            machine(&run.cluster, &brokers[seed as usize % 3]),
        );
        for is_quick in [true, false] {
            let dead = machine.process().unwrap();
            machine.down_until.set(u64::MAX);
            dead.kill();
            refuse(cluster, &dead);
            assert_eq!(
                cluster.pass_until(1000, || (0..3).all(|it| cluster.serves(it))),
                is_quick
            );
            run.heal();
            cluster.pass(10_000);
        }
    }
}

#[test]
fn a_broker_that_all_others_refuse_ends_no_lease() {
    let (run, brokers) = start(0);
    let granted = || run.cluster.servers.etcd.borrow().granted;
    let before = granted();
    (brokers[..2].iter()).for_each(|it| brokers[2].handle().note_refusal(it.id.get(), true));
    run.cluster.pass(10_000);
    assert_eq!(granted(), before);
}

#[test]
fn the_simulated_stores_keep_the_contract_of_a_metadata_store() {
    for seed in seeds(4) {
        let cluster = SimulatedCluster::new(
            seed,
            SimClusterConfig {
                brokers: 0,
                ..config(seed, InjectedClusterFault::None)
            },
        );
        let link = SimulatedServerConnection::new(&cluster.servers);
        assert_eq!(
            outcome(&cluster, async move { violations(&link).await }),
            Ok(vec![])
        );
    }
}
