//! etcd is restored from a snapshot, or emptied.

use std::collections::BTreeMap;

use bytes::Bytes;
use vela_backup::{BucketClient, ObjectStoreError};
use vela_cluster::format::{CLUSTER, ClusterRecord};
use vela_cluster::{NewClusterParams, create_or_read_cluster};
use vela_simulator::cluster::etcd::EtcdValue;
use vela_simulator::cluster::{InjectedClusterFault, SimulatedCluster, SimulatedProcess};
use vela_simulator::rng::seeds;

use super::journals::{assert_all_delivered, change, load, metadata_in_etcd, outcome};
use super::membership::{start, start_with};
use super::{MINUTE, config};

#[derive(Default)]
pub struct Snapshot {
    keys: BTreeMap<String, EtcdValue>,
    revision: u64,
}

impl Snapshot {
    pub fn of(cluster: &SimulatedCluster) -> Self {
        let etcd = cluster.servers.etcd.borrow();
        let (keys, revision) = (etcd.keys.clone(), etcd.revision);
        Self { keys, revision }
    }

    /// Rolls etcd back to this snapshot. With `bumps`, the revision keeps increasing, as with
    /// `--bump-revision` or in an etcd that others write to.
    pub fn restore(&self, cluster: &SimulatedCluster, bumps: bool) {
        let mut etcd = cluster.servers.etcd.borrow_mut();
        etcd.keys.clone_from(&self.keys);
        etcd.history
            .retain(|revision, _| *revision <= self.revision);
        etcd.revision = self.revision + u64::from(bumps) * 1_000_000;
    }

    fn lasting(&self) -> Vec<(&String, u64)> {
        let lasting = self.keys.iter().filter(|(_, it)| it.lease.is_none());
        lasting.map(|(key, it)| (key, it.changed)).collect()
    }
}

/// Returns whether starting a broker on this broker's machine fails with an error that names the
/// command to fix it.
fn is_refused(cluster: &SimulatedCluster, broker: &SimulatedProcess) -> bool {
    let (link, record, metadata) = (broker.link.clone(), ClusterRecord::default(), Vec::new());
    let found = outcome(cluster, async move {
        let bucket = BucketClient(link.clone());
        create_or_read_cluster(
            &link,
            &bucket,
            &bucket,
            &NewClusterParams { record, metadata },
        )
        .await
    });
    match found {
        Ok(_) => false,
        Err(ObjectStoreError::Refused(text)) if text.contains("`vela restore`") => true,
        Err(error) => panic!("{error}"),
    }
}

pub fn keep_down(cluster: &SimulatedCluster) {
    (cluster.machines.iter()).for_each(|it| it.down_until.set(u64::MAX));
}

#[test]
fn a_start_refuses_each_earlier_revision_of_etcd_that_would_lose_anything() {
    for seed in seeds(6) {
        let (run, brokers) = start(seed);
        let (cluster, _topics, mut snapshots) = (&run.cluster, load(&run.cluster), BTreeMap::new());
        let mut pass = |ms| {
            for _ in 0..ms {
                let revision = cluster.servers.etcd.borrow().revision;
                snapshots
                    .entry(revision)
                    .or_insert_with(|| Snapshot::of(cluster));
                cluster.pass(1);
            }
        };
        for _ in 0..3 {
            run.plan();
            pass(2000);
        }
        pass(5000);
        let broker = cluster.processes().next().unwrap();
        assert!(change(cluster, &broker, "key", Some(Bytes::new())));
        pass(cluster.servers.below(3000));
        match seed % 2 {
            0 => cluster.processes().for_each(|it| it.kill()),
            _ => cluster.machines.iter().for_each(|it| run.stop(it, 0)),
        }
        keep_down(cluster);
        pass(10_000);
        assert!(cluster.processes().next().is_none() && !is_refused(cluster, &brokers[0]));
        let metadata = metadata_in_etcd(cluster);
        for snapshot in snapshots.values() {
            snapshot.restore(cluster, true);
            if !is_refused(cluster, &brokers[0]) {
                assert_eq!(metadata_in_etcd(cluster), metadata);
                cluster.check_shards();
            }
        }
        Snapshot::default().restore(cluster, false);
        cluster.servers.store.objects.borrow_mut().remove(CLUSTER);
        assert!(is_refused(cluster, &brokers[0]));
    }
}

#[test]
fn running_brokers_end_before_they_change_an_etcd_that_has_gone_back() {
    for seed in seeds(8) {
        // Ensure that no restore point is written after the snapshot, and that none expires.
        let mut config = config(seed, InjectedClusterFault::None);
        (config.points.interval_ms, config.points.retention_ms) = (60 * MINUTE, 600 * MINUTE);
        let (run, brokers) = start_with(seed, config);
        let (cluster, servers, topics) = (&run.cluster, &run.cluster.servers, load(&run.cluster));
        cluster.pass(2000);
        assert_all_delivered(&run, &topics);
        cluster.pass(MINUTE);
        let snapshot = match seed % 3 {
            0 => Snapshot::default(),
            _ => Snapshot::of(cluster),
        };
        assert!(change(cluster, &brokers[0], "key", Some(Bytes::new())));
        keep_down(cluster);
        // Wait for the requests in flight, which in reality would be lost with the old etcd. Wait
        // for their responses too: a rollback between a broker's check and its commit is a known
        // fault (docs/guarantees.md).
        while servers.last_effect.get() + servers.latency_ms >= servers.now() {
            cluster.pass(1);
        }
        // Break the connections for only some seeds, because behind a proxy they would survive.
        if seed % 4 < 2 {
            servers.take_etcd_away(1, true);
        }
        let (current, objects) = (
            Snapshot::of(cluster),
            servers.store.objects.borrow().clone(),
        );
        snapshot.restore(cluster, seed % 2 == 0);
        servers.books.borrow_mut().is_etcd_behind = true;
        assert!(!change(cluster, &brokers[1], "other", Some(Bytes::new())));
        assert!(cluster.pass_until(7000, || brokers.iter().all(|it| it.is_dead())));
        assert_eq!(Snapshot::of(cluster).lasting(), snapshot.lasting());
        assert!(
            objects
                .keys()
                .all(|it| servers.store.objects.borrow().contains_key(it))
        );
        assert!(is_refused(cluster, &brokers[0]));
        current.restore(cluster, true);
        servers.books.borrow_mut().is_etcd_behind = false;
        assert!(!is_refused(cluster, &brokers[0]));
        cluster.check_shards();
    }
}
