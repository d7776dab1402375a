//! The loss of etcd, and `vela restore` in place.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;

use prost::Message;
use vela_backup::ObjectStoreError;
use vela_cluster::format::{ClusterRecord, JournalObject, parse_journal_name};
use vela_cluster::restore::ClusterRestoreOutcome;
use vela_simulator::cluster::{
    DATABASE, DisasterRecoveryBucketSnapshot, InjectedClusterFault, RestoreTargetEtcdServer,
    SimClusterConfig, SimulatedBucketAndEtcd, SimulatedCluster,
};
use vela_simulator::rng::seeds;

use super::admins::Admins;
use super::clients::Topic;
use super::journals::assert_all_delivered;
use super::pauses::with_pause;
use super::{Counts, MINUTE, Run, config, detours, run_all};

type Outcome = Result<ClusterRestoreOutcome, ObjectStoreError>;

fn names(servers: &SimulatedBucketAndEtcd, prefix: &str) -> Vec<String> {
    let objects = servers.store.objects.borrow();
    objects
        .keys()
        .filter(|it| it.starts_with(prefix))
        .cloned()
        .collect()
}

fn assert_whole(restored: &ClusterRestoreOutcome) {
    assert!(
        restored.losses.is_empty()
            && restored.waiting.is_empty()
            && restored.lost_revisions.is_none(),
        "{restored:?}"
    );
}

/// Checks that a restore from the bucket's current contents recovers everything that was confirmed.
pub(super) fn check_remains(cluster: &SimulatedCluster, admins: &Admins) {
    let (servers, remains) = (
        &cluster.servers,
        DisasterRecoveryBucketSnapshot::of(&cluster.servers),
    );
    if names(servers, "points/").is_empty() {
        assert!(matches!(
            remains.restore(),
            Err(ObjectStoreError::Refused(_))
        ));
        assert!(!servers.books.borrow().counts.contains_key("receipts"));
    } else {
        assert_whole(&remains.restore().unwrap());
        servers.count("restored copies");
    }
    admins.check_restored(&remains.0);
}

/// Runs `vela restore` into all `spares` concurrently. Each run is killed after `waits` awaits, and
/// then has no outcome.
fn command(
    cluster: &SimulatedCluster,
    spares: &[RestoreTargetEtcdServer],
    force: bool,
    waits: u64,
) -> Vec<Option<Outcome>> {
    let outcomes = Rc::new(RefCell::new(vec![None; spares.len()]));
    for (place, spare) in spares.iter().cloned().enumerate() {
        let (outcomes, mut left) = (Rc::clone(&outcomes), waits);
        cluster.spawn(async move {
            let mut work = pin!(spare.restore(force));
            let outcome = poll_fn(|cx| {
                left = left.saturating_sub(1);
                match left {
                    0 => Poll::Ready(None),
                    _ => work.as_mut().poll(cx).map(Some),
                }
            });
            let outcome = outcome.await;
            outcomes.borrow_mut()[place] = outcome;
        });
        cluster.pass(cluster.servers.below(60 * cluster.config.latency_ms));
    }
    assert!(cluster.pass_until(30 * MINUTE, || Rc::strong_count(&outcomes) == 1));
    outcomes.take()
}

/// An empty etcd, or one with the keys that the cluster has now.
fn spare(servers: &Rc<SimulatedBucketAndEtcd>, is_stale: bool) -> RestoreTargetEtcdServer {
    let spare = RestoreTargetEtcdServer::new(servers);
    if is_stale {
        let (mut state, etcd) = (spare.state.borrow_mut(), servers.etcd.borrow());
        (state.keys, state.revision) = (etcd.keys.clone(), etcd.revision);
    }
    spare
}

/// Whether brokers can start on an etcd.
fn is_current(servers: &SimulatedBucketAndEtcd, spare: &RestoreTargetEtcdServer) -> bool {
    let record = spare.state.borrow().record::<ClusterRecord>("cluster");
    record.is_some_and(|it| it.generation == names(servers, "generations/").len() as u64)
}

/// Replaces etcd with a restored one. Brokers are killed, paused or keep running, and the old etcd
/// may still serve them meanwhile.
pub(super) fn lose_etcd(run: &Run) {
    let (cluster, servers) = (&run.cluster, &run.cluster.servers);
    assert!(cluster.pass_until(10 * MINUTE, || !names(servers, "points/").is_empty()));
    if servers.below(2) == 0 {
        servers.take_etcd_away(10 * MINUTE, false);
    }
    let mut sleepers = Vec::new();
    for process in cluster.processes() {
        match servers.below(3) {
            0 => process.kill(),
            1 => sleepers.extend(process.threads.clone()),
            _ => servers.count("brokers that run during a restore"),
        }
    }
    sleepers
        .iter()
        .for_each(|it| it.pause(servers, 30 * MINUTE));
    let spares = [false, true].map(|is_stale| spare(servers, is_stale));
    let attempt = |_| {
        let chosen = Vec::from_iter(
            (0..=servers.below(2)).map(|_| spares[servers.below(2) as usize].clone()),
        );
        let waits = [servers.below(150), u64::MAX][servers.below(2) as usize];
        let mut done = None;
        for (outcome, spare) in command(cluster, &chosen, true, waits)
            .into_iter()
            .zip(chosen)
        {
            match outcome {
                None => servers.count("interrupted restores"),
                Some(Ok(restored)) => done = Some((restored, spare)),
                Some(Err(ObjectStoreError::Refused(text))) => {
                    assert!(text.contains("another `vela restore`"), "{text}");
                    servers.count("overtaken restores");
                }
                Some(Err(_)) => servers.count("failed restores"),
            }
        }
        // Give the old cluster time to interfere.
        cluster.pass(run.duration());
        done.filter(|(_, spare)| is_current(servers, spare))
    };
    let (restored, spare) = (0..100).find_map(attempt).expect("a restore ends");
    assert_whole(&restored);
    spare.install(&restored);
    let ms = run.duration();
    sleepers.iter().for_each(|it| it.pause(servers, ms));
    servers.count("restores");
}

fn start(seed: u64) -> (Run, Vec<Rc<Topic>>, Rc<Admins>) {
    start_with(seed, config(seed, InjectedClusterFault::None))
}

fn start_with(seed: u64, config: SimClusterConfig) -> (Run, Vec<Rc<Topic>>, Rc<Admins>) {
    let (cluster, is_calm) = (SimulatedCluster::new(seed, config), false);
    let topics = Vec::from_iter((0..3).map(|it| Topic::start(&cluster, it, is_calm)));
    let admins = Admins::start(&cluster);
    (Run { cluster, is_calm }, topics, admins)
}

fn run(seed: u64, config: SimClusterConfig) -> Counts {
    let (run, topics, admins) = start_with(seed, config);
    let (cluster, servers) = (&run.cluster, &run.cluster.servers);
    servers
        .store
        .fault_one_in
        .set([0, 40, 150][servers.below(3) as usize]);
    for _ in 0..3 {
        for _ in 0..servers.below(8) {
            cluster.pass(servers.below(8000));
            run.strike();
            check_remains(cluster, &admins);
        }
        lose_etcd(&run);
        admins.check_restored(servers);
    }
    run.heal();
    run.await_owners();
    cluster.pass(10_000);
    admins.is_ending.set(true);
    topics.iter().for_each(|it| it.is_ending.set(true));
    let has_ended = || topics.iter().all(|it| it.has_ended());
    assert!(
        cluster.pass_until(5 * MINUTE, has_ended),
        "a message is lost"
    );
    topics.iter().for_each(|it| it.check_order());
    cluster.pass(servers.last_effect.get().saturating_sub(servers.now()) + 10_000);
    run.await_owners();
    admins.check();
    check_remains(cluster, &admins);
    std::mem::take(&mut servers.books.borrow_mut().counts)
}

#[test]
fn a_cluster_goes_on_after_restores_whatever_its_former_brokers_do() {
    let expected = [
        "brokers that run during a restore",
        "interrupted restores",
        "overtaken restores",
        "receipts",
    ];
    run_all(
        8,
        |seed| run(seed, config(seed, InjectedClusterFault::None)),
        &expected,
    );
}

#[test]
fn no_former_broker_escapes_a_restore_by_a_switch() {
    let expected = ["brokers that run during a restore", "ranges of rows"];
    run_all(
        4,
        |seed| run(seed, detours::config(seed, InjectedClusterFault::None)),
        &expected,
    );
}

#[test]
fn the_stores_have_everything_at_each_moment_of_a_switch_and_back() {
    for seed in seeds(1) {
        let (run, _topics, admins) =
            start_with(seed, detours::config(seed, InjectedClusterFault::None));
        let (cluster, servers) = (&run.cluster, &run.cluster.servers);
        run.await_owners();
        cluster.pass(2000);
        servers
            .store
            .open(DATABASE)
            .away_until
            .set(servers.now() + 600);
        for _ in 0..120 {
            cluster.pass(servers.below(100));
            check_remains(cluster, &admins);
        }
    }
}

#[test]
fn a_restore_finds_the_journals_at_each_step_from_a_journal_bucket_to_a_database() {
    let mut config = detours::config(0, InjectedClusterFault::None);
    config.detour.as_mut().unwrap().url = "express".into();
    let (run, topics, admins) = start_with(0, config);
    let cluster = &run.cluster;
    // The store checks do not support a separate journal bucket, so disable them.
    cluster.servers.books.borrow_mut().is_closed = true;
    for machine in &cluster.machines {
        run.await_owners();
        machine.journal_url.replace(DATABASE.into());
        run.stop(machine, 0);
        for _ in 0..12 {
            cluster.pass(500);
            check_remains(cluster, &admins);
        }
        lose_etcd(&run);
        run.heal();
    }
    assert_all_delivered(&run, &topics);
}

#[test]
fn the_bucket_has_everything_at_each_moment_of_the_first_start_and_of_a_clean_stop() {
    for seed in seeds(2) {
        let (run, _topics, admins) = start(seed);
        let cluster = &run.cluster;
        let step = || {
            cluster.pass(4 * cluster.config.latency_ms.max(10));
            check_remains(cluster, &admins);
        };
        (0..30).for_each(|_| step());
        run.await_owners();
        cluster.pass(5000);
        cluster
            .machines
            .iter()
            .for_each(|it| run.stop(it, 10 * MINUTE));
        while cluster.processes().next().is_some() {
            step();
        }
    }
}

/// Returns whether a later journal object records that this object was committed.
fn is_attested(servers: &SimulatedBucketAndEtcd, name: &str) -> bool {
    let (_, number) = parse_journal_name(name).unwrap();
    let read =
        |name: &String| JournalObject::read(name, &servers.store.objects.borrow()[name]).unwrap();
    let journal = names(servers, name.rsplit_once('/').unwrap().0);
    journal.iter().rev().any(|it| read(it).committed > number)
}

#[test]
fn one_bad_object_costs_nothing_or_is_named_and_its_shards_wait() {
    let mut waits = 0;
    for seed in seeds(3) {
        let (run, _topics, admins) = start(seed);
        let (cluster, servers) = (&run.cluster, &run.cluster.servers);
        for _ in 0..5 {
            run.plan();
            cluster.pass(5000);
        }
        let mut journals = names(servers, "journal/");
        journals.retain(|it| is_attested(servers, it));
        let some = journals
            .iter()
            .rev()
            .step_by(1 + journals.len() / 16)
            .cloned();
        let others =
            ["cluster", "points/", "metadata/"].map(|it| names(servers, it).pop().unwrap());
        for name in some.chain(others) {
            let remains = DisasterRecoveryBucketSnapshot::of(servers);
            let stored = remains.0.store.objects.borrow_mut().remove(&name).unwrap();
            if servers.below(2) == 0 {
                remains
                    .0
                    .store
                    .objects
                    .borrow_mut()
                    .insert(name.clone(), stored.slice(1..));
            }
            let restored = remains.restore().unwrap();
            if restored.losses.is_empty() {
                assert_whole(&restored);
                admins.check_restored(&remains.0);
            } else {
                assert!(
                    restored.losses.concat().contains(&name),
                    "{name}: {restored:?}"
                );
                assert_eq!(remains.restore().unwrap().waiting, restored.waiting);
                waits += restored.waiting.len();
            }
        }
    }
    assert!(waits > 0);
}

#[test]
fn a_refused_restore_fences_no_broker() {
    let (run, _topics, _admins) = start(0);
    let (cluster, servers) = (&run.cluster, &run.cluster.servers);
    cluster.pass(10_000);
    let (brokers, foreign) = (Vec::from_iter(cluster.processes()), spare(servers, true));
    let record = ClusterRecord {
        id: 1,
        ..ClusterRecord::default()
    };
    foreign
        .state
        .borrow_mut()
        .keys
        .get_mut("cluster")
        .unwrap()
        .bytes = record.encode_to_vec().into();
    for (spare, force, reason) in [
        (spare(servers, false), false, "are writing"),
        (spare(servers, true), false, "the metadata store has keys"),
        (foreign, true, "another cluster"),
    ] {
        let outcome = command(cluster, &[spare], force, u64::MAX);
        assert!(
            matches!(&outcome[0], Some(Err(ObjectStoreError::Refused(it))) if it.contains(reason)),
            "{outcome:?}"
        );
    }
    assert!(names(servers, "generations/").is_empty() && brokers.iter().all(|it| !it.is_dead()));
}

/// The broker's start is paused at varying points. The restore may not know about the broker, and
/// the old etcd does not know about the restore.
#[test]
fn a_broker_that_starts_on_the_old_etcd_during_a_restore_confirms_nothing() {
    for moment in 0..20 {
        let mut config = config(moment, InjectedClusterFault::None);
        (config.brokers, config.latency_ms) = (1, 3);
        let (cluster, is_calm) = (SimulatedCluster::new(moment, config), false);
        let run = Run { cluster, is_calm };
        let (cluster, servers) = (&run.cluster, &run.cluster.servers);
        let _topic = Topic::start(cluster, 0, is_calm);
        cluster.pass(2000);
        cluster.processes().for_each(|it| it.kill());
        cluster.pass(8 * moment);
        let threads = cluster.processes().next().unwrap().threads.clone();
        threads.iter().for_each(|it| it.pause(servers, MINUTE));
        let spares = [spare(servers, false)];
        let restored = command(cluster, &spares, true, u64::MAX)
            .remove(0)
            .unwrap()
            .unwrap();
        threads.iter().for_each(|it| it.pause(servers, 0));
        cluster.pass(20_000);
        spares[0].install(&restored);
        run.await_owners();
    }
}

/// Pauses a restore at each of its first steps, and at increasing intervals after that. Returns the
/// errors with their step numbers.
fn errors_after_pauses(meanwhile: fn(&Run)) -> Vec<(u64, String)> {
    let mut errors = Vec::new();
    for waits in std::iter::successors(Some(1), |it| Some(it + 1 + it / 30)) {
        let mut config = detours::steady(0);
        (config.brokers, config.node.round_ms) = (2, 4000);
        (config.points.interval_ms, config.points.retention_ms) = (1000, 4000);
        let (run, _topics, admins) = start_with(0, config);
        run.await_owners();
        detours::await_database(&run.cluster);
        run.cluster.pass(2000);
        let (servers, spare) = (
            &run.cluster.servers,
            RestoreTargetEtcdServer::new(&run.cluster.servers),
        );
        let restore = spare.clone().restore(true);
        match with_pause(&run.cluster, restore, waits, || meanwhile(&run)).map(|(it, ())| it) {
            None => break,
            Some(Ok(restored)) if is_current(servers, &spare) => {
                assert_whole(&restored);
                spare.install(&restored);
                admins.check_restored(servers);
            }
            Some(Ok(_)) => {}
            Some(Err(error)) => errors.push((waits, error.to_string())),
        }
    }
    errors
}

#[test]
fn a_slow_restore_reports_no_loss_when_a_leader_deletes_old_points_and_journals() {
    let errors = errors_after_pauses(|run| {
        run.cluster.processes().next().inspect(|it| it.kill());
        run.cluster.pass(25_000);
    });
    assert_eq!(errors, []);
}

#[test]
fn a_slow_restore_reports_no_loss_when_another_has_brought_the_cluster_back() {
    let mut errors = errors_after_pauses(|run| {
        let spares = [RestoreTargetEtcdServer::new(&run.cluster.servers)];
        let outcome = command(&run.cluster, &spares, true, u64::MAX).remove(0);
        spares[0].install(&outcome.unwrap().unwrap());
        run.cluster.processes().for_each(|it| it.kill());
        run.await_owners();
        run.cluster.pass(15_000);
    });
    assert!(!errors.is_empty());
    errors.retain(|(_, text)| !text.contains("another `vela restore`"));
    assert_eq!(errors, []);
}
