//! A database without a synchronous standby forks, or goes back in time.

use std::rc::Rc;
use std::sync::mpsc::channel;

use bytes::Bytes;
use vela_cluster::restore::ClusterRestoreOutcome;
use vela_simulator::cluster::{
    DATABASE, RestoreTargetEtcdServer, SimulatedCluster, SimulatedProcess,
};
use vela_simulator::rng::seeds;

use super::detours::{await_database, busiest, send_for, steady, try_sending};
use super::journals::{assert_all_delivered, change, load, metadata_in_etcd, outcome};
use super::membership::status;
use super::rollbacks::{Snapshot, keep_down};
use super::{MINUTE, Run};

/// Starts a cluster in which no upload round starts automatically. The stores will lose confirmed
/// data, so only the clients' checks are active.
fn start(seed: u64) -> Run {
    println!("VELA_SIM_SEED={seed}");
    let mut config = steady(seed);
    // With a tiny index, sends would mostly wait for sorts in the bucket.
    config.shard.extents = 1 << 16;
    (
        config.node.round_ms,
        config.node.held_bytes,
        config.node.lease_ms,
    ) = (10 * MINUTE, 64 << 20, 5000);
    (config.points.interval_ms, config.points.retention_ms) = (60 * MINUTE, 600 * MINUTE);
    let run = Run {
        cluster: SimulatedCluster::new(seed, config),
        is_calm: false,
    };
    run.cluster.servers.books.borrow_mut().is_closed = true;
    run.cluster.pass(10_000);
    run.await_owners();
    await_database(&run.cluster);
    run
}

#[test]
fn a_broker_that_is_cut_off_with_a_former_primary_confirms_for_two_seconds_at_most() {
    for seed in seeds(4) {
        let run = start(seed);
        let (cluster, store) = (&run.cluster, &run.cluster.servers.store);
        send_for(cluster, 1000 + cluster.servers.below(1000));
        let (broker, fork) = (busiest(cluster), store.open("a promoted standby"));
        let (cuts, servers, (sender, rows)) = (
            Rc::clone(&broker.link.cuts),
            Rc::clone(&cluster.servers),
            channel(),
        );
        let others = Vec::from_iter(cluster.processes().filter(|it| it.name != broker.name));
        cluster.spawn(async move {
            servers.sleep(2000).await;
            fork.objects
                .replace(servers.store.open(DATABASE).objects.borrow().clone());
            for other in others {
                other.link.cuts.fork.replace(Some(Rc::clone(&fork)));
            }
            cuts.bucket_until.set(u64::MAX);
            cuts.etcd_until.set(u64::MAX);
            for ms in [0, 2100, 5000] {
                servers.sleep(ms).await;
                sender
                    .send(servers.store.open(DATABASE).objects.borrow().len())
                    .unwrap();
            }
        });
        assert_eq!(try_sending(cluster, MINUTE), None);
        let rows = Vec::from_iter(rows.try_iter());
        assert!(rows[0] < rows[1] && rows[1] == rows[2], "{rows:?}");
    }
}

#[test]
fn a_broker_notices_lost_rows_with_its_next_one_and_uploads_their_blocks() {
    for seed in seeds(4) {
        let run = start(seed);
        let (cluster, topics) = (&run.cluster, load(&run.cluster));
        let rows = &cluster.servers.store.open(DATABASE).objects;
        cluster.pass(2000);
        let earlier = rows.borrow().clone();
        send_for(cluster, 300);
        let broker = busiest(cluster);
        rows.replace(earlier);
        cluster.pass(8000);
        assert!(status(cluster, &broker).detour.unwrap().switches > 1);
        cluster.processes().for_each(|it| it.kill());
        assert_all_delivered(&run, &topics);
    }
}

/// Rolls the database back, so that metadata and journal rows lose their last seconds. Returns a
/// broker that confirmed messages in that time.
fn set_back(cluster: &Rc<SimulatedCluster>) -> Rc<SimulatedProcess> {
    let (servers, rows) = (
        &cluster.servers,
        &cluster.servers.store.open(DATABASE).objects,
    );
    let (keys, earlier) = (Snapshot::of(cluster), rows.borrow().clone());
    send_for(cluster, 3000);
    let broker = busiest(cluster);
    assert!(change(cluster, &broker, "key", Some(Bytes::new())));
    keep_down(cluster);
    servers.take_etcd_away(1, true);
    keys.restore(cluster, false);
    rows.replace(earlier);
    broker
}

pub fn restore(cluster: &SimulatedCluster) -> ClusterRestoreOutcome {
    let spare = RestoreTargetEtcdServer::new(&cluster.servers);
    let restored = outcome(cluster, spare.clone().restore(true)).unwrap();
    spare.install(&restored);
    restored
}

#[test]
fn brokers_upload_before_they_stop_so_that_a_restore_loses_nothing() {
    for seed in seeds(6) {
        let run = start(seed);
        let (cluster, topics) = (&run.cluster, load(&run.cluster));
        set_back(cluster);
        assert!(cluster.pass_until(MINUTE, || cluster.processes().next().is_none()));
        assert_eq!(restore(cluster).losses, [""; 0]);
        assert!(
            metadata_in_etcd(cluster)
                .iter()
                .any(|(key, _)| key == "key")
        );
        assert_all_delivered(&run, &topics);
    }
}

/// Shows why brokers never run a restore automatically: a broker cannot tell a slow peer from a
/// dead one.
#[test]
fn a_restore_before_all_brokers_have_stopped_loses_what_a_slow_one_has_in_memory() {
    for waits in [true, false] {
        let run = start(0);
        let cluster = &run.cluster;
        (set_back(cluster).threads.iter()).for_each(|it| it.pause(&cluster.servers, MINUTE));
        cluster.pass(if waits { 3 * MINUTE } else { MINUTE / 2 });
        assert_eq!(restore(cluster).losses.is_empty(), waits);
    }
}
