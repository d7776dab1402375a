//! Restore points: their cost, what is deleted when, and the handling of lost objects. In every
//! run, the invariant checks verify that each retained restore point loads.

use std::collections::BTreeSet;
use std::rc::Rc;

use prost::Message;
use vela_backup::{BucketStatus, ObjectStoreError, RestorePointId};
use vela_cluster::MetadataRequest;
use vela_cluster::format::{BucketFileId, journal_name};
use vela_cluster::points::{
    ClusterRestorePoint, RestorePointDeletionLock, RestorePointIdSequence, RestorePointSchedule,
    VersionedMetadataEntry, choose,
};
use vela_cluster::store::{CoordinationStore, MetadataTxnOp};
use vela_log::sorted::run_to_completion;
use vela_simulator::cluster::{InjectedClusterFault, SimulatedCluster};
use vela_simulator::rng::{seeds, seeds_with_fresh};

use super::clients::Topic;
use super::{MINUTE, Run, admins, config};

const RETENTION_MS: u64 = 12_000;

/// Two brokers with a shard each.
fn start(seed: u64) -> Run {
    println!("VELA_SIM_SEED={seed}");
    let mut config = config(seed, InjectedClusterFault::None);
    (config.brokers, config.node.shards, config.node.balances) = (2, 2, true);
    (config.node.round_ms, config.latency_ms) = (1000, 10);
    config.settings.managed_ledger_max_entries_per_ledger = 4;
    config.points = RestorePointSchedule {
        interval_ms: 1000,
        retention_ms: RETENTION_MS,
    };
    let (cluster, is_calm) = (SimulatedCluster::new(seed, config), false);
    let run = Run { cluster, is_calm };
    run.await_owners();
    run
}

/// Publishes to a new topic for a while, and consumes it all.
fn load(cluster: &Rc<SimulatedCluster>, number: u64, meanwhile: impl FnOnce()) {
    let topic = Topic::start(cluster, number, false);
    cluster.pass(RETENTION_MS / 2);
    meanwhile();
    cluster.pass(RETENTION_MS / 2);
    topic.is_ending.set(true);
    assert!(cluster.pass_until(5 * MINUTE, || topic.has_ended()));
}

fn names(cluster: &SimulatedCluster, prefix: &str) -> BTreeSet<String> {
    let objects = cluster.servers.store.objects.borrow();
    objects
        .keys()
        .filter(|it| it.starts_with(prefix))
        .cloned()
        .collect()
}

fn newest(cluster: &SimulatedCluster) -> (RestorePointId, ClusterRestorePoint) {
    let bucket = cluster.servers.direct();
    let id = run_to_completion(choose(&bucket, None)).unwrap();
    (
        id,
        run_to_completion(ClusterRestorePoint::load(&bucket, id)).unwrap(),
    )
}

fn total(cluster: &SimulatedCluster, figure: fn(&BucketStatus) -> u64) -> u64 {
    cluster
        .machines
        .iter()
        .map(|it| figure(&it.cuts.status.borrow()))
        .sum()
}

fn set(cluster: &SimulatedCluster, key: &str, bytes: Option<usize>) {
    let (key, value, expected) = (key.to_owned(), bytes.map(|it| vec![7; it].into()), None);
    let process = cluster.processes().next().unwrap();
    let change = MetadataRequest::Change {
        key,
        value,
        expected,
    };
    cluster.spawn(async move { drop(admins::ask(&process, change).await.unwrap()) });
    cluster.pass(4000);
}

fn assert_has_metadata(cluster: &SimulatedCluster) {
    let stored = run_to_completion(newest(cluster).1.metadata(&cluster.servers.direct())).unwrap();
    let stored = stored
        .iter()
        .map(|VersionedMetadataEntry { key, value, .. }| (&**key, value));
    let etcd = cluster.servers.etcd.borrow();
    let keys = etcd.keys.iter();
    assert!(stored.eq(keys.filter_map(|(key, it)| Some((key.strip_prefix("meta/")?, &it.bytes)))));
}

/// No unneeded object outlives a few retention periods, so the bucket's size depends on the load
/// and not on elapsed time.
#[test]
fn under_load_with_kills_and_stops_the_bucket_stops_growing() {
    for seed in seeds(2) {
        let run = start(seed);
        let (cluster, mut needless) = (&run.cluster, Vec::new());
        let topic = Topic::start(cluster, 0, false);
        for period in 0..10 {
            set(cluster, "a", Some(period + 1));
            cluster.pass(RETENTION_MS);
            let mut passing = BTreeSet::from_iter(cluster.servers.orphans(2));
            passing.extend(
                ["points/", "metadata/", "inventories/"]
                    .into_iter()
                    .flat_map(|it| names(cluster, it)),
            );
            if let Some(old) = period.checked_sub(3).map(|it| &needless[it]) {
                assert_eq!(passing.intersection(old).next(), None);
            }
            needless.push(passing);
            let machine = cluster.any_machine();
            match period % 2 {
                0 => machine.process().unwrap().kill(),
                _ => run.stop(machine, 0),
            }
            cluster.pass(2000);
            run.await_owners();
        }
        topic.is_ending.set(true);
        assert!(cluster.pass_until(5 * MINUTE, || topic.has_ended()));
        assert!(needless.iter().flatten().any(|it| it.contains(".segment")));
        assert_eq!(total(cluster, |it| it.lost_objects), 0);
    }
}

#[test]
fn an_idle_cluster_keeps_two_points_and_writes_nothing() {
    let run = start(0);
    let cluster = &run.cluster;
    load(cluster, 0, || ());
    cluster.pass(3 * MINUTE);
    let before = names(cluster, "");
    cluster.pass(MINUTE);
    assert_eq!(names(cluster, ""), before);
    assert_eq!(
        ["points/", "inventories/"].map(|it| names(cluster, it).len()),
        [2, 0]
    );
    assert_eq!(cluster.servers.orphans(2), [""; 0]);
    let backed_up_ms = total(cluster, |it| u64::from(!it.is_passive) * it.backed_up_ms);
    assert!(cluster.servers.now().abs_diff(backed_up_ms) < 2000);
}

#[test]
fn a_point_precedes_the_first_client_and_follows_the_last_broker() {
    for seed in seeds_with_fresh(3, &[11_278_001_485_920], 0) {
        let (cluster, is_calm) = (
            SimulatedCluster::new(seed, config(seed, InjectedClusterFault::None)),
            true,
        );
        let run = Run { cluster, is_calm };
        let cluster = &run.cluster;
        while names(cluster, "points/").is_empty() {
            assert!(
                cluster.servers.now() < MINUTE
                    && !cluster.processes().any(|it| it.has_joined.get())
            );
            cluster.pass(1);
        }
        load(cluster, 0, || ());
        cluster
            .machines
            .iter()
            .for_each(|it| run.stop(it, 60 * MINUTE));
        assert!(cluster.pass_until(MINUTE, || cluster.processes().count() == 0));
        let (_, point) = newest(cluster);
        assert!(point.journals.is_empty(), "seed {seed}");
        assert!(
            (0..)
                .zip(point.shards)
                .all(|(shard, it)| it == cluster.servers.shard_record(shard))
        );
    }
}

#[test]
fn only_the_changed_parts_of_the_metadata_are_stored_again() {
    let run = start(1);
    let cluster = &run.cluster;
    (1..9).for_each(|it| set(cluster, &format!("k{it}"), Some(200_000)));
    for (key, bytes) in [
        ("k5", Some(200_001)),
        ("a", Some(1)),
        ("z", Some(1)),
        ("k1", None),
        ("k2", None),
    ] {
        let before = newest(cluster).1.parts;
        set(cluster, key, bytes);
        let new = newest(cluster)
            .1
            .parts
            .into_iter()
            .filter(|it| !before.contains(it));
        assert!(before.len() > 2 && new.count() == 1, "{key}");
        assert_has_metadata(cluster);
    }
}

#[test]
fn a_hold_keeps_its_point_until_it_is_released_or_lapses() {
    let run = start(2);
    let (cluster, bucket) = (&run.cluster, run.cluster.servers.direct());
    let take = |number| {
        load(cluster, number, || ());
        let (id, _) = newest(cluster);
        (
            id.to_string(),
            run_to_completion(RestorePointDeletionLock::take(&bucket, id, number))
                .unwrap()
                .0,
        )
    };
    let ((first, killed), (second, mut renewed)) = (take(0), take(1));
    load(cluster, 2, || ());
    for minute in 1..=16 {
        assert!(minute > 8 || names(cluster, "points/").contains(&first));
        cluster.pass(MINUTE);
        run_to_completion(renewed.renew(&bucket));
    }
    assert_eq!(names(cluster, "points/").first(), Some(&second));
    assert!(matches!(
        run_to_completion(killed.release(&bucket)),
        Err(ObjectStoreError::Refused(_))
    ));
    assert_eq!(run_to_completion(renewed.release(&bucket)), Ok(()));
    cluster.pass(RETENTION_MS);
    assert_eq!(
        ["points/", "holds/"].map(|it| names(cluster, it).len()),
        [2, 0]
    );
}

#[test]
fn no_file_is_deleted_during_a_repair_or_by_an_inventory_from_before_it() {
    let run = start(3);
    let (cluster, bucket) = (&run.cluster, run.cluster.servers.direct());
    let hold = run_to_completion(RestorePointDeletionLock::all(&bucket, 1)).unwrap();
    load(cluster, 0, || cluster.pass(2 * RETENTION_MS));
    assert!(!names(cluster, "inventories/").is_empty());
    let marks = [0, 1].map(|shard| {
        let mut record = cluster.servers.shard_record(shard);
        record.repaired = record.manifest.epoch + 1;
        MetadataTxnOp::Put(
            format!("shards/{shard}"),
            record.encode_to_vec().into(),
            None,
        )
    });
    let link = cluster.processes().next().unwrap().link.clone();
    cluster.spawn(async move { assert!(link.commit(&[], &marks).await.is_ok()) });
    cluster.pass(1000);
    run_to_completion(hold.release(&bucket)).unwrap();
    let has_deleted = || {
        cluster
            .servers
            .books
            .borrow()
            .counts
            .contains_key("deleted segments")
    };
    assert!(!cluster.pass_until(3 * RETENTION_MS, has_deleted));
    cluster.processes().for_each(|it| it.kill());
    assert!(cluster.pass_until(3 * MINUTE, has_deleted));
}

#[test]
fn damaged_points_and_inventories_only_delay_deleting() {
    let run = start(3);
    let cluster = &run.cluster;
    load(cluster, 0, || cluster.pass(2 * RETENTION_MS));
    cluster.pass(RETENTION_MS / 2);
    assert!(!names(cluster, "inventories/").is_empty());
    let damaged = &names(cluster, "points/") | &names(cluster, "inventories/");
    let garbage = damaged.iter().map(|name| (name.clone(), "garbage".into()));
    cluster.servers.store.objects.borrow_mut().extend(garbage);
    let is_clean =
        || cluster.servers.orphans(2).is_empty() && names(cluster, "").is_disjoint(&damaged);
    assert!(cluster.pass_until(10 * MINUTE, is_clean));
}

#[test]
fn a_lost_object_that_has_a_copy_is_stored_again() {
    let run = start(4);
    let (cluster, servers) = (&run.cluster, &run.cluster.servers);
    let ended = cluster.machines[0].process().unwrap().id.get();
    load(cluster, 0, || run.stop(&cluster.machines[0], 0));
    let records = || (0..2).map(|it| newest(cluster).1.shards.remove(it));
    let busy = || records().max_by_key(|it| it.manifest.last).unwrap();
    let victims: [&dyn Fn() -> String; 6] = [
        &|| "cluster".to_owned(),
        &|| newest(cluster).0.to_string(),
        &|| newest(cluster).1.parts[0].names()[0].clone(),
        &|| {
            names(cluster, &format!("journal/{ended:08}"))
                .pop_first()
                .unwrap()
        },
        &|| {
            journal_name(
                busy().owner,
                servers.journal_record(busy().owner).unwrap().first,
            )
        },
        &|| BucketFileId::from(busy().manifest.checkpoint.unwrap()).name(busy().manifest.shard, 0),
    ];
    cluster.pass(2 * MINUTE);
    for victim in victims {
        let (name, before) = (victim(), total(cluster, |it| it.lost_objects));
        servers.store.objects.borrow_mut().remove(&name).unwrap();
        assert!(
            cluster.pass_until(MINUTE, || total(cluster, |it| it.lost_objects) > before),
            "{name}"
        );
        cluster.pass(3 * RETENTION_MS);
        assert!(names(cluster, "").contains(&victim()), "{name}");
        assert_eq!(names(cluster, "points/").len(), 2);
        assert_eq!(total(cluster, |it| it.loss.is_some().into()), 0, "{name}");
    }
    cluster.processes().for_each(|it| it.kill());
    load(cluster, 1, || ());
}

#[test]
fn a_leader_that_finds_a_later_generation_deletes_no_file_and_ends() {
    let run = start(5);
    let (cluster, bucket) = (&run.cluster, run.cluster.servers.direct());
    Topic::start(cluster, 0, false);
    cluster.pass(2 * RETENTION_MS);
    cluster
        .machines
        .iter()
        .for_each(|it| it.down_until.set(u64::MAX));
    let ((id, point), (generation, number)) = (newest(cluster), (1, 1));
    run_to_completion(point.store(
        &bucket,
        RestorePointIdSequence { generation, number }.at(id.wall_ms),
        Vec::new(),
    ))
    .unwrap();
    cluster.pass(1000);
    let before = &names(cluster, "shards/") | &names(cluster, "points/");
    assert!(cluster.pass_until(MINUTE, || cluster.processes().count() == 0));
    assert!(before.is_subset(&names(cluster, "")));
}
