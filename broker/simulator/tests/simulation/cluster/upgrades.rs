//! Upgrades of a cluster's storage format. An older broker version is simulated by rewriting what a
//! broker has stored.

use std::rc::Rc;

use prost::Message;
use vela_cluster::format::{
    CLUSTER, ClusterRecord, JOURNALS, JournalObject, JournalRecord, key, parse_starts,
};
use vela_cluster::points::ClusterRestorePoint;
use vela_cluster::store::{MetadataTxnCheck, MetadataTxnOp};
use vela_cluster::{BrokerId, CoordinationStore};
use vela_log::Format;
use vela_simulator::client::say;
use vela_simulator::cluster::etcd::EtcdValue;
use vela_simulator::cluster::{InjectedClusterFault, SimulatedCluster, SimulatedServerConnection};
use vela_simulator::rng::seeds;

use super::journals::{
    assert_all_delivered, assert_waits_for, journal, kill_busiest, load, outcome,
};
use super::opening::open;
use super::{MINUTE, Run, config};

fn start(seed: u64, format: u32) -> Run {
    println!("VELA_SIM_SEED={seed}");
    let mut config = config(seed, InjectedClusterFault::None);
    (config.brokers, config.node.shards, config.node.balances) = (3, 3, true);
    (config.node.lease_ms, config.node.round_ms) = (5000, 2000);
    config.settings.unload_at_once(true);
    let (cluster, is_calm) = (SimulatedCluster::new(seed, config), false);
    let record = ClusterRecord {
        format,
        shards: 3,
        ..ClusterRecord::default()
    };
    for (key, bytes) in [
        (CLUSTER, record.encode_to_vec().into()),
        ("meta/namespace/public/default", "{}".into()),
    ] {
        let value = EtcdValue {
            bytes,
            created: 1,
            changed: 1,
            version: 1,
            lease: None,
        };
        cluster
            .servers
            .etcd
            .borrow_mut()
            .keys
            .insert(key.into(), value);
    }
    let run = Run { cluster, is_calm };
    run.await_owners();
    run.cluster.pass(1000);
    run
}

/// Starts a cluster of format 11 whose brokers count as those of the release with that format.
fn start_released(seed: u64) -> Run {
    let run = start(seed, 11);
    for broker in run.cluster.processes() {
        outdate_record(&run.cluster, broker.id.get(), 11);
    }
    run
}

fn record(cluster: &SimulatedCluster) -> Option<ClusterRecord> {
    cluster.servers.etcd.borrow().record(CLUSTER)
}

fn format(cluster: &SimulatedCluster) -> u32 {
    record(cluster).unwrap().format
}

/// Checks that neither of the restore points that a restore may start from has an older format than
/// the brokers write.
fn check_points(cluster: &SimulatedCluster) {
    let objects = cluster.servers.store.objects.borrow();
    let points = objects
        .iter()
        .filter(|(name, _)| name.starts_with("points/"));
    for (name, stored) in points.rev().take(2) {
        let point: ClusterRestorePoint = vela_backup::format::unseal(name, stored).unwrap();
        assert!(
            point.cluster.format() >= record(cluster).unwrap().written_format(),
            "{name}"
        );
    }
}

/// Performs one upgrade step of a randomized run. `wants` says whether the operator has asked for
/// the newest format.
pub(super) fn step(cluster: &Rc<SimulatedCluster>, wants: bool) {
    let Some(record) = record(cluster) else {
        return;
    };
    assert!(wants || record.format() == cluster.config.format);
    check_points(cluster);
    let process = cluster.processes().filter(|it| it.has_joined.get()).last();
    if let Some(process) = process.filter(|_| wants && record.format() < Format::NEWEST) {
        let upgraded = Rc::clone(cluster);
        cluster.spawn(async move {
            if process.handle().upgrade().await.is_ok() {
                check_points(&upgraded);
                upgraded.servers.count("upgrades");
            }
        });
    }
}

fn upgrade(cluster: &SimulatedCluster) -> Result<(), String> {
    let handle = cluster.processes().last().unwrap().handle();
    outcome(cluster, async move { handle.upgrade().await })
}

#[test]
fn the_newest_format_waits_for_the_command_and_that_for_the_last_earlier_broker() {
    let run = start_released(0);
    let (cluster, topics) = (&run.cluster, load(&run.cluster));
    for earlier in Vec::from_iter(cluster.processes()) {
        let refusal = upgrade(cluster).unwrap_err();
        assert!(
            refusal.contains(&format!("{} runs an earlier", earlier.name)),
            "{refusal}"
        );
        earlier.kill();
        cluster.pass(30_000);
        assert_eq!(format(cluster), 11);
    }
    upgrade(cluster).unwrap();
    assert_eq!(record(cluster).unwrap().written_format(), Format::NEWEST);
    check_points(cluster);
    let starts = cluster.servers.etcd.borrow().keys["starts"].bytes.clone();
    assert!(starts.ends_with(format!(" format {}", Format::NEWEST).as_bytes()));
    assert_all_delivered(&run, &topics);
}

#[test]
fn an_upgrade_without_the_bucket_is_completed_by_a_later_leader() {
    let run = start_released(0);
    let (cluster, store) = (&run.cluster, &run.cluster.servers.store);
    cluster.processes().for_each(|it| it.kill());
    cluster.pass(MINUTE);
    store.away_until.set(u64::MAX);
    assert!(upgrade(cluster).unwrap_err().contains("can no longer join"));
    let written = || record(cluster).unwrap().written_format();
    assert_eq!(written(), Format::OLDEST_KEPT);
    cluster.processes().for_each(|it| it.kill());
    store.away_until.set(0);
    assert!(cluster.pass_until(MINUTE, || written() == Format::NEWEST));
    check_points(cluster);
}

fn rewrite(cluster: &SimulatedCluster, key: String, record: &impl Message) {
    let servers = Rc::clone(&cluster.servers);
    let check = MetadataTxnCheck::Revision(key.clone(), servers.etcd.borrow().keys[&key].changed);
    let put = MetadataTxnOp::Put(key, record.encode_to_vec().into(), None);
    let link = SimulatedServerConnection::new(&servers);
    let commit = async move { link.commit(&[check], &[put]).await };
    assert!(outcome(cluster, commit).unwrap().is_some());
}

/// Rewrites a journal's etcd record as a broker stores it whose newest format is `format`.
fn outdate_record(cluster: &SimulatedCluster, broker: BrokerId, format: u32) {
    let whole = cluster.servers.journal_record(broker).unwrap();
    let record = match format {
        1 => JournalRecord {
            name: whole.name,
            first: whole.first,
            ..JournalRecord::default()
        },
        format => JournalRecord { format, ..whole },
    };
    rewrite(cluster, key(JOURNALS, broker), &record);
}

/// Rewrites a journal's objects to contain only the fields of format 1.
fn outdate_objects(cluster: &SimulatedCluster, broker: BrokerId) {
    for (name, stored) in journal(cluster, broker, 0) {
        let JournalObject {
            manifests,
            blocks,
            kind,
            ..
        } = JournalObject::read(&name, &stored).unwrap();
        let object = JournalObject {
            manifests,
            blocks,
            kind,
            ..JournalObject::default()
        };
        let stored = vela_backup::object::encode(&name, &object.encode_to_vec());
        cluster
            .servers
            .store
            .objects
            .borrow_mut()
            .insert(name, stored);
    }
}

/// Waits until the cluster has completed its rise to `format`.
fn await_format(cluster: &SimulatedCluster, format: u32) {
    let is_done =
        || record(cluster).is_some_and(|it| (it.format, it.earlier_format) == (format, 0));
    assert!(cluster.pass_until(MINUTE, is_done));
    check_points(cluster);
    // An earlier version can register only if it knows the suffix of the `starts` key.
    let starts = cluster.servers.etcd.borrow().keys["starts"].bytes.clone();
    assert!(starts.ends_with(format!(" format {format}").as_bytes()));
    assert!(
        cluster
            .processes()
            .all(|it| Some(it.id.get()) <= parse_starts(&starts))
    );
}

#[test]
fn a_cluster_below_format_9_rises_to_the_newest_and_takes_over_a_journal_of_format_1() {
    for seed in seeds(3) {
        let run = start(seed, 1);
        let (cluster, servers, topics) = (&run.cluster, &run.cluster.servers, load(&run.cluster));
        await_format(cluster, Format::NEWEST.number());
        cluster.pass(12_000);
        let dead = kill_busiest(cluster);
        outdate_record(cluster, dead, 1);
        outdate_objects(cluster, dead);
        cluster.processes().for_each(|it| it.kill());
        let first = servers.journal_record(dead).unwrap().first;
        assert_waits_for(cluster, dead, first, false);
        assert_all_delivered(&run, &topics);
    }
}

#[test]
fn a_roll_amid_faults_raises_format_9_to_11_and_loses_nothing() {
    for seed in seeds(4) {
        let run = start_released(seed);
        let (cluster, servers) = (&run.cluster, &run.cluster.servers);
        let outdated = ClusterRecord {
            format: 7,
            ..record(cluster).unwrap()
        };
        rewrite(cluster, CLUSTER.into(), &outdated);
        let (earlier, topics) = (Vec::from_iter(cluster.processes()), load(cluster));
        let last = earlier.iter().map(|it| it.id.get()).max();
        servers.store.fault_one_in.set(100);
        for step in 0..16 {
            run.strike();
            cluster.pass(servers.below(4000));
            let has_joined = cluster.processes().any(|it| Some(it.id.get()) > last);
            assert!(format(cluster) == 11 || !has_joined);
            earlier.iter().take(step / 3).for_each(|it| it.kill());
        }
        assert_all_delivered(&run, &topics);
        await_format(cluster, 11);
    }
}

const JOBS: &str = "persistent://public/default/jobs";

/// Receives the first message of [`JOBS`] with a new consumer, and negatively acknowledges it.
/// Returns its redelivery count.
async fn reject(cluster: Rc<SimulatedCluster>) -> u32 {
    let subscribe = say::subscribe_command(say::subscribe(JOBS, "s", true, 1, 1));
    let consumer = open(&cluster, JOBS, None, &subscribe).await;
    let producer = open(&cluster, JOBS, None, &say::producer(JOBS, 1, 1, None)).await;
    producer.send(say::send(1, 0, None, 1, b"job"));
    consumer.say(&say::flow(1, 1));
    let incoming = consumer.next(cluster.servers.now() + MINUTE).await.ok();
    let message = incoming.and_then(|it| it.command.message).unwrap();
    consumer.say(&say::redeliver(1, vec![message.message_id], None));
    cluster.servers.sleep(2000).await;
    message.redelivery_count.unwrap_or(0)
}

#[test]
fn redelivery_counts_survive_each_take_over_in_a_cluster_that_began_without_them() {
    let run = start(0, 4);
    let cluster = &run.cluster;
    let next_count = || {
        cluster.pass(MINUTE);
        outcome(cluster, reject(Rc::clone(cluster)))
    };
    for count in 0..3 {
        cluster.processes().for_each(|it| it.kill());
        assert_eq!(next_count(), count);
    }
}
