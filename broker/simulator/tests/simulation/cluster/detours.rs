//! Journals that switch between a database and the bucket, and `journalUrl` in rolling restarts.

use std::rc::Rc;

use vela_cluster::format::{CLUSTER, ClusterRecord, journal_name, parse_journal_name};
use vela_cluster::{BrokerId, JournalFallbackReason, LowLatencyStoreConfig};
use vela_simulator::client::say;
use vela_simulator::cluster::{
    DATABASE, InjectedClusterFault, SimClusterConfig, SimulatedCluster, SimulatedMachine,
    SimulatedProcess,
};
use vela_simulator::rng::{Rng, seeds};

use super::journals::{assert_all_delivered, kill_busiest, load, outcome};
use super::membership::{machine, start_with, status};
use super::opening::open;
use super::{MINUTE, Run, assert_is_found, run_all, run_with};

const RETURN_MS: u64 = 3000;

pub fn database() -> LowLatencyStoreConfig {
    LowLatencyStoreConfig {
        url: DATABASE.into(),
        beat_ms: 0,
        bytes_per_second_max: 0,
        timeout_ms: 500,
        return_ms: RETURN_MS,
    }
}

/// Returns the configuration of a cluster whose journals constantly switch between the database and
/// the bucket.
pub fn config(seed: u64, planted: InjectedClusterFault) -> SimClusterConfig {
    let (mut config, mut rng) = (super::config(seed, planted), Rng::new(seed));
    config.detour = Some(LowLatencyStoreConfig {
        beat_ms: [0, 0, 0, 10][rng.below(4) as usize],
        bytes_per_second_max: [0, 0, 20_000][rng.below(3) as usize],
        return_ms: 1000 * rng.below(3),
        ..database()
    });
    config.node.beat_ms *= rng.below(4).min(1);
    config
}

pub fn steady(seed: u64) -> SimClusterConfig {
    let mut config = super::config(seed, InjectedClusterFault::None);
    (config.detour, config.shard.beat_ms) = (Some(database()), 0);
    (
        config.latency_ms,
        config.node.beat_ms,
        config.node.held_bytes,
    ) = (50, 25, 1 << 20);
    config
}

/// Starts three brokers and waits until their journals are in the database.
pub fn start(seed: u64) -> (Run, Vec<Rc<SimulatedProcess>>) {
    let (run, brokers) = start_with(seed, steady(seed));
    await_database(&run.cluster);
    (run, brokers)
}

pub fn avoided(
    cluster: &SimulatedCluster,
    broker: &SimulatedProcess,
) -> Option<JournalFallbackReason> {
    status(cluster, broker).detour.unwrap().avoided
}

pub fn await_database(cluster: &SimulatedCluster) {
    let is_used = || {
        cluster
            .processes()
            .all(|it| avoided(cluster, &it).is_none())
    };
    assert!(
        cluster.pass_until(MINUTE, is_used),
        "a journal stays in the bucket"
    );
}

fn take_database_away(cluster: &SimulatedCluster, until: u64) {
    cluster.servers.store.open(DATABASE).away_until.set(until);
}

/// Occasionally makes the database unavailable shortly before another fault hits the machine.
pub fn strike(run: &Run, machine: &SimulatedMachine) {
    let (cluster, servers) = (&run.cluster, &run.cluster.servers);
    match cluster.config.detour.as_ref().map(|_| servers.below(6)) {
        Some(0) => take_database_away(cluster, servers.now() + run.duration()),
        Some(1) => machine
            .cuts
            .database_until
            .set(servers.now() + run.duration()),
        _ => return,
    }
    cluster.pass(servers.below(700));
}

fn rows(cluster: &SimulatedCluster, broker: BrokerId) -> Vec<u64> {
    let store = cluster.servers.store.open(DATABASE);
    let objects = store.objects.borrow();
    let places = objects.keys().filter_map(|it| parse_journal_name(it));
    places.filter(|it| it.0 == broker).map(|it| it.1).collect()
}

/// Sends messages one at a time for `ms`. Returns their latencies in ascending order.
pub fn send_for(cluster: &Rc<SimulatedCluster>, ms: u64) -> Vec<u64> {
    let mut times = try_sending(cluster, ms).expect("a send has failed");
    times.sort_unstable();
    times
}

pub fn try_sending(cluster: &Rc<SimulatedCluster>, ms: u64) -> Option<Vec<u64>> {
    let own = Rc::clone(cluster);
    outcome(cluster, async move {
        let (servers, topic) = (&own.servers, "persistent://public/default/timed");
        let connection = open(&own, topic, None, &say::producer(topic, 1, 1, None)).await;
        let (end, mut times) = (servers.now() + ms, Vec::new());
        while servers.now() < end {
            let sent = servers.now();
            connection.send(say::send(1, times.len() as u64, None, 1, &[7; 100]));
            let answer = connection.next(sent + MINUTE).await.ok()?;
            answer.command.send_receipt?;
            times.push(servers.now() - sent);
        }
        Some(times)
    })
}

pub fn busiest(cluster: &SimulatedCluster) -> Rc<SimulatedProcess> {
    let objects = |it: &Rc<SimulatedProcess>| status(cluster, it).journal_objects;
    cluster.processes().max_by_key(objects).unwrap()
}

#[test]
fn no_order_of_faults_and_switches_loses_a_message_or_leaves_a_row() {
    let expected = [
        "abandoned rows",
        "deleted rows",
        "restored copies",
        "take-overs during a detour",
    ];
    run_all(
        12,
        |seed| run_with(seed, false, config(seed, InjectedClusterFault::None)),
        &expected,
    );
}

#[test]
fn planned_moves_and_stops_fail_no_send_during_detours() {
    run_all(
        3,
        |seed| run_with(seed, true, config(seed, InjectedClusterFault::None)),
        &["stops", "deleted rows"],
    );
}

/// While a producer is sending, its broker's journal leaves the database and returns, and the
/// broker is then taken over without noticing.
fn switch_and_fence(seed: u64, planted: InjectedClusterFault) {
    let (run, _) = start_with(
        seed,
        SimClusterConfig {
            planted,
            ..steady(seed)
        },
    );
    let cluster = &run.cluster;
    send_for(cluster, 1000);
    let broker = busiest(cluster);
    take_database_away(cluster, cluster.servers.now() + 500);
    send_for(cluster, 2 * RETURN_MS);
    broker.link.cuts.etcd_until.set(u64::MAX);
    cluster.pass(cluster.config.node.lease_ms / 2);
    try_sending(cluster, 20_000);
    assert!(cluster.pass_until(MINUTE, || broker.is_dead()));
}

#[test]
fn the_planted_faults_of_the_switch_are_found() {
    switch_and_fence(0, InjectedClusterFault::None);
    for planted in [
        InjectedClusterFault::UnguardedSwitch,
        InjectedClusterFault::SwitchWithoutUpload,
        InjectedClusterFault::ReceiptBeforeSwitch,
    ] {
        assert_is_found(planted, switch_and_fence, &["is lost", "two contents"]);
    }
}

#[test]
fn a_send_waits_under_a_second_when_the_database_goes_away_even_without_etcd() {
    for seed in seeds(4) {
        let (run, _) = start(seed);
        let (cluster, servers) = (&run.cluster, &run.cluster.servers);
        let (own, at) = (Rc::clone(cluster), 1000 + servers.below(2000));
        cluster.spawn(async move {
            own.servers.sleep(at).await;
            take_database_away(&own, u64::MAX);
            own.servers.take_etcd_away(4000 * (seed % 2), true);
        });
        let times = send_for(cluster, 5000);
        assert!(times.last() < Some(&1000), "{times:?}");
        let broker = busiest(cluster);
        take_database_away(cluster, 0);
        assert!(matches!(
            avoided(cluster, &broker),
            Some(JournalFallbackReason::Failed(_) | JournalFallbackReason::Slow)
        ));
        await_database(cluster);
        assert_eq!(status(cluster, &broker).detour.unwrap().switches, 3);
    }
}

#[test]
fn a_broker_that_dies_during_a_switch_loses_nothing() {
    let (run, _) = start(0);
    let (cluster, servers, topics) = (&run.cluster, &run.cluster.servers, load(&run.cluster));
    for delay_ms in [0, 20, 60, 150] {
        await_database(cluster);
        cluster.pass(1500);
        let broker = busiest(cluster);
        broker.link.cuts.database_until.set(u64::MAX);
        assert!((0..1000).any(|_| avoided(cluster, &broker).is_some()));
        cluster.pass(delay_ms);
        broker.kill();
        run.heal();
        run.await_owners();
    }
    assert_all_delivered(&run, &topics);
    let counts = &servers.books.borrow().counts;
    assert!(counts.contains_key("take-overs during a switch"));
}

#[test]
fn rows_cause_no_rounds_and_go_without_restore_points() {
    let mut config = steady(0);
    config.points.interval_ms = 60 * MINUTE;
    let (run, _) = start_with(0, config);
    let cluster = &run.cluster;
    let sends = send_for(cluster, 12_000).len();
    let broker = busiest(cluster);
    let status = status(cluster, &broker);
    let in_bucket = status.journal_objects - status.detour.unwrap().objects;
    assert!(
        sends > 150 && status.rounds <= 10 && in_bucket < 40,
        "{sends} {in_bucket}"
    );
    assert!(rows(cluster, broker.id.get()).len() < sends / 2);
    run.stop(machine(cluster, &broker), MINUTE);
    assert!(cluster.pass_until(MINUTE, || broker.is_dead()));
    assert_eq!(rows(cluster, broker.id.get()), [0; 0]);
}

#[test]
fn a_high_rate_keeps_the_journal_in_the_bucket_for_as_long_as_it_lasts() {
    let mut config = steady(0);
    config.detour.as_mut().unwrap().bytes_per_second_max = 500;
    let (run, _) = start_with(0, config);
    let cluster = &run.cluster;
    send_for(cluster, 3 * RETURN_MS);
    let detour = status(cluster, &busiest(cluster)).detour.unwrap();
    assert_eq!(
        (detour.avoided, detour.switches),
        (Some(JournalFallbackReason::Rate), 2)
    );
    await_database(cluster);
}

#[test]
fn an_idle_broker_writes_nothing_to_the_bucket_and_leaves_a_database_that_is_away() {
    let (run, brokers) = start(0);
    let cluster = &run.cluster;
    let in_bucket = || {
        let status = status(cluster, &brokers[0]);
        status.journal_objects - status.detour.unwrap().objects
    };
    cluster.pass(MINUTE);
    let before = in_bucket();
    cluster.pass(MINUTE);
    assert_eq!(in_bucket(), before);
    take_database_away(cluster, u64::MAX);
    cluster.pass(8000);
    brokers.iter().for_each(|it| it.kill());
    run.await_owners();
}

#[test]
fn brokers_start_and_take_over_without_the_database() {
    let (cluster, is_calm) = (SimulatedCluster::new(1, steady(1)), false);
    take_database_away(&cluster, u64::MAX);
    let run = Run { cluster, is_calm };
    let (cluster, topics) = (&run.cluster, load(&run.cluster));
    for _ in 0..2 {
        cluster.processes().for_each(|it| it.kill());
        run.await_owners();
        send_for(cluster, 1000);
    }
    assert_all_delivered(&run, &topics);
    await_database(cluster);
}

#[test]
fn another_broker_takes_over_if_the_leader_cannot_reach_the_database() {
    let (run, brokers) = start(0);
    let (cluster, topics) = (&run.cluster, load(&run.cluster));
    cluster.pass(3000);
    brokers[0].link.cuts.database_until.set(u64::MAX);
    machine(cluster, &brokers[2]).down_until.set(u64::MAX);
    brokers[2].kill();
    assert!(cluster.pass_until(30_000, || (0..3).all(|it| cluster.serves(it))));
    assert_eq!(status(cluster, &brokers[1]).take_overs, 1);
    assert_all_delivered(&run, &topics);
}

#[test]
fn shards_wait_for_a_database_that_is_empty_or_lacks_its_last_seconds() {
    for seed in seeds(4) {
        let (run, _) = start(seed);
        let (cluster, topics) = (&run.cluster, load(&run.cluster));
        let store = cluster.servers.store.open(DATABASE);
        cluster.pass(4000);
        let mut earlier = store.objects.borrow().clone();
        cluster.pass(3000);
        let dead = kill_busiest(cluster);
        earlier.retain(|_, _| seed % 2 == 0);
        let own = journal_name(dead, 0)..journal_name(dead + 1, 0);
        let mut lost = store.objects.borrow().clone();
        lost.retain(|name, _| own.contains(name) && !earlier.contains_key(name));
        (store.objects.borrow_mut()).retain(|name, _| !lost.contains_key(name));
        cluster.pass(15_000);
        let leader = cluster.processes().min_by_key(|it| it.id.get()).unwrap();
        let (_, error) = &status(cluster, &leader).take_over_errors[0];
        assert!(
            error.contains("has a gap") && error.contains(DATABASE),
            "{error}"
        );
        store.objects.borrow_mut().extend(lost);
        assert_all_delivered(&run, &topics);
    }
}

#[test]
fn journal_url_is_added_changed_and_removed_by_rolling_restarts() {
    for seed in seeds(3) {
        println!("VELA_SIM_SEED={seed}");
        let mut urls = [DATABASE, "", "another bucket", "database 2", "bucket"];
        urls.rotate_left(seed as usize % 3);
        let mut config = steady(seed);
        config.detour.as_mut().unwrap().url = "bucket".into();
        let (cluster, is_calm) = (SimulatedCluster::new(seed, config), false);
        // The store checks support only journals that begin in the main bucket, so disable them and
        // rely on the clients' checks.
        cluster.servers.books.borrow_mut().is_closed = true;
        let run = Run { cluster, is_calm };
        let (cluster, servers, topics) = (&run.cluster, &run.cluster.servers, load(&run.cluster));
        let founding = || {
            servers
                .etcd
                .borrow()
                .record::<ClusterRecord>(CLUSTER)
                .unwrap()
                .journal_url
        };
        run.await_owners();
        assert_eq!(founding(), "bucket");
        for url in urls {
            for machine in &cluster.machines {
                cluster.pass(3000);
                let process = machine.process().unwrap();
                machine.journal_url.replace(url.into());
                match servers.below(2) {
                    0 => process.kill(),
                    _ => run.stop(machine, 0),
                }
                assert!(cluster.pass_until(MINUTE, || process.is_dead()));
                run.await_owners();
            }
            assert!(cluster.pass_until(MINUTE, || founding().is_empty()));
        }
        assert_all_delivered(&run, &topics);
    }
}

#[test]
fn a_broker_registers_after_an_error_of_etcd_though_the_former_journal_bucket_is_gone() {
    let mut config = steady(0);
    config.detour.as_mut().unwrap().url = "bucket".into();
    let (cluster, is_calm) = (SimulatedCluster::new(0, config), false);
    cluster.servers.books.borrow_mut().is_closed = true;
    let run = Run { cluster, is_calm };
    let (cluster, servers) = (&run.cluster, &run.cluster.servers);
    run.await_owners();
    for machine in &cluster.machines {
        machine.down_until.set(u64::MAX);
        machine.process().unwrap().kill();
    }
    cluster.pass(MINUTE);
    servers.store.open("bucket").away_until.set(u64::MAX);
    let (machine, granted) = (&cluster.machines[0], servers.etcd.borrow().granted);
    machine.journal_url.replace(String::new());
    machine.down_until.set(0);
    // Lose etcd's response that grants the broker's first lease.
    assert!((0..MINUTE).any(|_| {
        cluster.pass(1);
        servers.etcd.borrow().granted > granted
    }));
    machine.cuts.etcd_until.set(servers.now() + 1000);
    assert!(cluster.pass_until(2 * MINUTE, || {
        machine.process().is_some_and(|it| it.id.get() > 0)
    }));
}
