//! Randomized tests of whole clusters, in which brokers are killed, paused, partitioned and
//! stopped, and requests are late or lost.
//!
//! The simulated stores check their contents after each change, and the clients check the responses
//! they get. This file has the fault injection, and the checks on a quiescent cluster.

mod admins;
mod clients;
mod control;
mod costs;
mod detours;
mod features;
mod forks;
mod journals;
mod membership;
mod opening;
mod pauses;
mod points;
mod postgres;
mod refusals;
mod repairs;
mod restores;
mod rollbacks;
mod slow_bucket;
mod unreadable;
mod upgrades;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

use vela_cluster::points::RestorePointSchedule;
use vela_cluster::{MetadataError, MetadataRequest};
use vela_engine::Settings;
use vela_log::{Format, ShardLogConfig};
use vela_simulator::SimulatedBrokerConfig;
use vela_simulator::cluster::{
    DATABASE, InjectedClusterFault, SimClusterConfig, SimulatedCluster, SimulatedMachine,
};
use vela_simulator::rng::{Rng, seeds, seeds_with_fresh};

use self::admins::Admins;
use self::clients::Topic;

const MINUTE: u64 = 60_000;
/// Number of faults or planned shard moves in one run.
const STEPS: u64 = 24;

type Counts = BTreeMap<&'static str, u64>;

/// Returns a random configuration with small sizes, so that upload rounds, checkpoints, sorts,
/// merges and deletions happen constantly.
pub(crate) fn config(seed: u64, planted: InjectedClusterFault) -> SimClusterConfig {
    let mut rng = Rng::new(!seed);
    let (beat_ms, segment_bytes) = (rng.range(5, 100), 2048 << rng.below(6));
    let node = vela_cluster::ClusterNodeConfig {
        name: String::new(),
        address: bytes::Bytes::new(),
        shards: rng.range(1, 5) as u32,
        lease_ms: 1000 * rng.range(2, 5),
        beat_ms,
        round_ms: 250 << rng.below(7),
        held_bytes: 8192 << rng.below(6),
        segment_bytes,
        balances: !rng.one_in(4),
        pin_ms: rng.below(20_000),
        ledger_floor: 0,
        salt: 7,
    };
    let shard = ShardLogConfig {
        block_bytes: 4096 << rng.below(3),
        segment_bytes: segment_bytes as usize,
        cache_bytes: 8 << (10 + rng.below(4)),
        cold_bytes: 1 << rng.range(10, 15),
        extents: 16 << rng.below(4),
        sort_bytes: 1 << rng.range(10, 15),
        pool_bytes: 64 << 10,
        in_flight: rng.range(2, 32) as usize,
        beat_ms,
        ..ShardLogConfig::default()
    };
    let settings = Settings {
        managed_ledger_max_entries_per_ledger: 1 << rng.below(7),
        checkpoint_interval_bytes: 32 << (10 + rng.below(5)),
        segment_cleaning_interval_ms: 1000 << rng.below(4),
        policies: vela_metadata::policy::AppliedPolicies {
            deduplication: rng.one_in(3),
            ..Settings::default().policies
        },
        keep_alive_interval_seconds: 0,
        policy_grace_ms: 0,
        ..Settings::default()
    };
    SimClusterConfig {
        brokers: rng.range(2, 4) as usize,
        cores: rng.range(1, 2) as u16,
        latency_ms: [3, 20, 60][rng.below(3) as usize],
        points: RestorePointSchedule {
            interval_ms: 1000 << rng.below(3),
            retention_ms: 4000 << rng.below(4),
        },
        format: [Format::OLDEST_KEPT, Format::NEWEST][seed as usize % 2],
        node,
        detour: None,
        jobs: None,
        shard,
        settings,
        service: SimulatedBrokerConfig::default().service,
        audits: false,
        planted,
    }
}

struct Run {
    cluster: Rc<SimulatedCluster>,
    /// Whether the run has only planned shard moves and no faults.
    is_calm: bool,
}

impl Drop for Run {
    fn drop(&mut self) {
        self.cluster.end();
    }
}

impl Run {
    /// Returns a random duration for a fault, mostly close to the lease duration, where races are
    /// most likely.
    fn duration(&self) -> u64 {
        let (servers, lease) = (&self.cluster.servers, self.cluster.config.node.lease_ms);
        servers.below([lease, 2 * lease, 3 * lease, 30_000][servers.below(4) as usize])
    }

    /// Stops a broker gracefully, as a signal would. A broker that cannot hand over its shards
    /// still exits.
    fn stop(&self, machine: &SimulatedMachine, down_ms: u64) {
        let (servers, is_calm) = (&self.cluster.servers, self.is_calm);
        let Some(process) = machine.process().filter(|it| it.has_joined.get()) else {
            return;
        };
        machine.down_until.set(servers.now() + down_ms);
        self.cluster.spawn(async move {
            if let Err(error) = process.handle().leave().await {
                assert!(!is_calm || process.is_dead(), "{error}");
                process.kill();
            }
        });
    }

    fn plan(&self) {
        let (cluster, servers) = (&self.cluster, Rc::clone(&self.cluster.servers));
        if servers.below(3) == 0 {
            return self.stop(cluster.any_machine(), servers.below(4000));
        }
        let shard = servers.below(cluster.config.node.shards.into()) as u32;
        let to = cluster.any_machine().process().map(|it| it.id.get());
        let to = to.filter(|_| servers.below(2) == 0);
        if let Some(process) = cluster
            .any_machine()
            .process()
            .filter(|it| it.has_joined.get())
        {
            cluster.spawn(async move {
                if process.handle().move_shard(shard, to).await.is_ok() {
                    servers.count("moves on request");
                }
            });
        }
    }

    /// Waits for a take-over or a move. Returns the machine of the leader, or that of the shard's owner.
    fn await_action(&self) -> Option<&SimulatedMachine> {
        let (cluster, servers) = (&self.cluster, &self.cluster.servers);
        let busy = || {
            let mut records = (0..cluster.config.node.shards).map(|it| servers.shard_record(it));
            records.find_map(|record| match servers.journal_record(record.owner)? {
                journal if journal.taken => {
                    let ids = cluster.processes().map(|it| it.id.get());
                    ids.filter(|id| !servers.is_replaced(*id)).min()
                }
                _ => (record.next != 0).then_some(record.owner),
            })
        };
        let id = (0..300).find_map(|_| {
            cluster.pass(cluster.config.latency_ms.max(10));
            busy()
        })?;
        cluster.pass(servers.below(12 * cluster.config.latency_ms));
        let has_it =
            |machine: &&SimulatedMachine| machine.process().is_some_and(|it| it.id.get() == id);
        cluster.machines.iter().find(has_it)
    }

    fn strike(&self) {
        let servers = &self.cluster.servers;
        let aimed = (servers.below(2) == 0)
            .then(|| self.await_action())
            .flatten();
        aimed.inspect(|_| servers.count("faults in a take-over or a move"));
        let machine = aimed.unwrap_or_else(|| self.cluster.any_machine());
        detours::strike(self, machine);
        let (ms, cuts) = (self.duration(), &machine.cuts);
        let (until, threads) = (
            servers.now() + ms,
            machine.process().map(|it| it.threads.clone()),
        );
        let threads = threads.unwrap_or_default();
        // The broker's port refuses connections, whether or not the broker is about to die.
        if let Some(process) = machine.process().filter(|_| ms.is_multiple_of(5)) {
            membership::refuse(&self.cluster, &process);
        }
        match servers.below(16) {
            0 | 1 => {
                machine.down_until.set(until * servers.below(2));
                machine.process().inspect(|it| it.kill());
            }
            2 | 3 => threads.iter().for_each(|it| it.pause(servers, ms)),
            4 => threads
                .iter()
                .filter(|_| servers.below(2) == 0)
                .for_each(|it| it.pause(servers, ms)),
            // The broker resumes but cannot reach etcd, so it does not learn that it was taken
            // over.
            5 | 6 => {
                threads.iter().for_each(|it| it.pause(servers, ms));
                cuts.etcd_until.set(until + self.duration());
            }
            7 | 8 => cuts.etcd_until.set(until),
            9 => cuts.bucket_until.set(until),
            10 => servers.store.away_until.set(until),
            11 => servers.take_etcd_away(ms, servers.below(2) == 0),
            12 => {
                let key = machine
                    .process()
                    .map(|it| format!("brokers/{}", it.id.get()));
                let lease = key.and_then(|key| servers.etcd.borrow().keys.get(&key)?.lease);
                lease.inspect(|lease| servers.end_lease(*lease));
            }
            _ => self.plan(),
        }
        slow_bucket::strike(servers, cuts, until);
        if servers.below(3) == 0 {
            servers.etcd.borrow_mut().compact();
        }
        servers.etcd.borrow_mut().stir();
    }

    fn heal(&self) {
        let servers = &self.cluster.servers;
        servers.store.fault_one_in.set(0);
        servers.store.away_until.set(0);
        servers.store.open(DATABASE).away_until.set(0);
        servers.store.not_found_until.set(0);
        servers.etcd.borrow_mut().away_until = 0;
        for machine in &self.cluster.machines {
            let times = [
                &machine.cuts.bucket_until,
                &machine.cuts.database_until,
                &machine.cuts.etcd_until,
                &machine.down_until,
            ];
            times.into_iter().for_each(|it| it.set(0));
            machine.cuts.route.heal();
            machine.cuts.throttled_percent.set(0);
        }
        for process in self.cluster.processes() {
            process.threads.iter().for_each(|it| it.pause(servers, 0));
        }
    }

    fn await_owners(&self) {
        let cluster = &self.cluster;
        let is_served = || (0..cluster.config.node.shards).all(|shard| cluster.serves(shard));
        let has_all = || {
            cluster.processes().filter(|it| it.has_joined.get()).count() == cluster.machines.len()
        };
        assert!(
            cluster.pass_until(MINUTE, || is_served() && has_all()),
            "a shard gets no owner, or a broker does not join"
        );
    }

    /// Checks that the bucket has no orphaned objects. A checkpoint whose upload failed remains
    /// until the next checkpoint, which a new owner writes.
    fn check_orphans(&self) {
        let (cluster, shards) = (&self.cluster, self.cluster.config.node.shards);
        for machine in cluster.machines.iter().filter(|_| !self.is_calm) {
            let process = machine.process().unwrap();
            self.stop(machine, 0);
            assert!(cluster.pass_until(MINUTE, || process.is_dead()));
            self.await_owners();
        }
        let orphans = || cluster.servers.orphans(shards);
        cluster.pass_until(25 * MINUTE, || orphans().is_empty());
        assert_eq!(orphans(), [""; 0], "orphans are left");
        let etcd = cluster.servers.etcd.borrow();
        let journals = etcd.keys.keys().filter(|it| it.starts_with("journals/"));
        assert_eq!(
            journals.count(),
            cluster.machines.len(),
            "a journal is never taken over"
        );
    }
}

fn run(seed: u64, is_calm: bool, planted: InjectedClusterFault) -> Counts {
    let unloads = seed % 3 == 2 && matches!(planted, InjectedClusterFault::None);
    let mut config = config(seed, planted);
    config.settings.unload_at_once(unloads);
    run_with(seed, is_calm, config)
}

fn run_with(seed: u64, is_calm: bool, config: SimClusterConfig) -> Counts {
    let (planted, cluster) = (config.planted, SimulatedCluster::new(seed, config));
    let run = Run { cluster, is_calm };
    let (cluster, servers) = (&run.cluster, &run.cluster.servers);
    let fault_one_in = [0, 12, 40, 150][servers.below(4) as usize];
    servers
        .store
        .fault_one_in
        .set(u64::from(!is_calm) * fault_one_in);
    let topics =
        Vec::from_iter((0..2 + servers.below(3)).map(|it| Topic::start(cluster, it, is_calm)));
    let admins = Admins::start(cluster);
    for step in 0..STEPS {
        cluster.pass(servers.below([200, 2000, 8000][servers.below(3) as usize]));
        if planted == InjectedClusterFault::None {
            restores::check_remains(cluster, &admins);
            upgrades::step(cluster, step >= seed * 7 % STEPS);
        }
        if is_calm { run.plan() } else { run.strike() }
    }
    cluster.pass(run.duration());
    run.heal();
    run.await_owners();
    admins.is_ending.set(true);
    topics.iter().for_each(|it| it.is_ending.set(true));
    let has_ended = || topics.iter().all(|it| it.has_ended());
    assert!(
        cluster.pass_until(5 * MINUTE, has_ended),
        "a message is lost, or is never answered"
    );
    topics.iter().for_each(|it| it.check_order());
    cluster.pass(servers.last_effect.get().saturating_sub(servers.now()) + 10_000);
    run.await_owners();
    admins.check();
    run.check_orphans();
    std::mem::take(&mut servers.books.borrow_mut().counts)
}

/// Runs all seeds, and checks that together they have triggered every event in `expected`.
fn run_all(usual: u64, run: fn(u64) -> Counts, expected: &[&str]) {
    let (mut total, mut failed) = (Counts::new(), Vec::new());
    for seed in seeds_with_fresh(usual, &[], usual / 10) {
        println!("VELA_SIM_SEED={seed}");
        match catch_unwind(|| run(seed)) {
            Ok(counts) => counts
                .iter()
                .for_each(|(what, n)| *total.entry(what).or_default() += n),
            Err(_) => failed.push(seed),
        }
    }
    println!("{total:#?}");
    assert!(failed.is_empty(), "seeds {failed:?} failed");
    for what in expected
        .iter()
        .filter(|_| seeds(usual).count() as u64 >= usual)
    {
        assert!(total.contains_key(what), "no run has {what}");
    }
}

#[test]
fn no_order_of_faults_loses_a_message_or_an_ack_or_leaves_a_shard_without_an_owner() {
    let expected = [
        "answered acks",
        "changes by compare-and-set",
        "changes under the lock",
        "conflicts",
        "deleted checkpoints",
        "deleted files of tables",
        "deleted objects of ended journals",
        "deleted segments",
        "expired points",
        "faults in a take-over or a move",
        "fenced brokers",
        "full journals",
        "merges",
        "reads of blocks",
        "reads of tables",
        "restored copies",
        "sorts",
        "trimmed journal objects",
        "upgrades",
    ];
    run_all(
        24,
        |seed| run(seed, false, InjectedClusterFault::None),
        &expected,
    );
}

#[test]
fn a_restore_point_keeps_a_segment_that_is_freed_during_a_checkpoint() {
    let counts = run(16_172_759_799_497, false, InjectedClusterFault::None);
    assert!(counts.contains_key("points"));
}

#[test]
fn planned_moves_and_stops_fail_no_send_and_double_no_message() {
    run_all(
        10,
        |seed| run(seed, true, InjectedClusterFault::None),
        &["assigned addresses", "moves on request", "stops"],
    );
}

/// An idle broker writes nothing, so only its attempts to load or take over shards can reveal that
/// it is cut off from the bucket.
#[test]
fn an_idle_broker_that_cannot_reach_the_bucket_makes_way() {
    for seed in seeds(6) {
        let mut config = config(seed, InjectedClusterFault::None);
        (config.brokers, config.node.shards, config.node.balances) = (3, 6, true);
        let (cluster, is_calm) = (SimulatedCluster::new(seed, config), false);
        let run = Run { cluster, is_calm };
        let cluster = &run.cluster;
        cluster.pass(10_000);
        run.await_owners();
        let mut machines = Vec::from_iter(&cluster.machines);
        machines.sort_by_key(|it| it.process().unwrap().id.get());
        // Cut off either the leader, which must perform the takeover, or another broker, which must
        // load shards.
        let (cut, dead) = (machines[seed as usize % 2], machines[2]);
        cut.cuts.bucket_until.set(u64::MAX);
        dead.down_until.set(u64::MAX);
        dead.process().unwrap().kill();
        let is_served = || (0..6).all(|shard| cluster.serves(shard));
        assert!(cluster.pass_until(MINUTE, is_served), "seed {seed}");
    }
}

/// The newer broker revokes the older one's lease, and is then so slow that the older one registers
/// again.
#[test]
fn of_two_brokers_with_one_name_the_earlier_ends() {
    for seed in seeds(6) {
        let mut config = config(seed, InjectedClusterFault::None);
        (config.brokers, config.latency_ms) = (2, 20);
        let mut cluster = SimulatedCluster::new(seed, config);
        let machines = &mut Rc::get_mut(&mut cluster).unwrap().machines;
        machines[1].name = machines[0].name.clone();
        machines[1].down_until.set(5000);
        let is_calm = false;
        let run = Run { cluster, is_calm };
        let (cluster, machines) = (&run.cluster, &run.cluster.machines);
        cluster.pass(4000);
        let earlier = machines[0].process().unwrap();
        machines[0].down_until.set(u64::MAX);
        let key = format!("brokers/{}", earlier.id.get());
        let is_registered = || cluster.servers.etcd.borrow().keys.contains_key(&key);
        while is_registered() {
            assert!(cluster.servers.now() < MINUTE, "seed {seed}");
            cluster.pass(1);
        }
        let pause_ms = cluster.config.node.lease_ms / 2;
        for thread in &machines[1].process().unwrap().threads {
            thread.pause(&cluster.servers, pause_ms);
        }
        assert!(cluster.pass_until(pause_ms, is_registered), "seed {seed}");
        let is_served = || (0..cluster.config.node.shards).all(|shard| cluster.serves(shard));
        let is_replaced = || earlier.is_dead() && is_served();
        assert!(cluster.pass_until(MINUTE, is_replaced), "seed {seed}");
    }
}

/// All leases expire while etcd is unavailable. The brokers register again, and one of them wrongly
/// believes that it still holds the lock.
#[test]
fn a_broker_whose_lock_has_ended_with_its_lease_changes_nothing() {
    let (cluster, is_calm) = (
        SimulatedCluster::new(0, config(0, InjectedClusterFault::None)),
        false,
    );
    let run = Run { cluster, is_calm };
    let cluster = &run.cluster;
    run.await_owners();
    let (process, servers) = (
        cluster.machines[0].process().unwrap(),
        Rc::clone(&cluster.servers),
    );
    let (sender, outcomes) = std::sync::mpsc::channel();
    cluster.spawn(async move {
        let change = MetadataRequest::Change {
            key: "a".into(),
            value: Some("1".into()),
            expected: None,
        };
        let lock = process.handle().lock().await.unwrap();
        servers.take_etcd_away(8000, false);
        servers.sleep(20_000).await;
        assert!(!process.is_dead());
        sender
            .send(admins::ask(&process, change.clone()).await)
            .unwrap();
        drop(lock);
        let _lock = process.handle().lock().await.unwrap();
        sender.send(admins::ask(&process, change).await).unwrap();
    });
    cluster.pass(MINUTE);
    assert!(matches!(
        outcomes.try_recv(),
        Ok(Err(MetadataError::Unavailable(_)))
    ));
    assert!(matches!(outcomes.try_recv(), Ok(Ok(_))));
    assert_eq!(cluster.servers.etcd.borrow().keys["meta/a"].version, 1);
}

#[test]
fn the_planted_faults_are_found() {
    for (planted, signs) in [
        (
            InjectedClusterFault::DeletionBeforeCommit,
            &["is lost", "needs it"][..],
        ),
        (InjectedClusterFault::DeletionBeforeExpiry, &["needs it"]),
        (
            InjectedClusterFault::SweptFence,
            &["is lost", "two contents"],
        ),
        (
            InjectedClusterFault::UnguardedObject,
            &["is lost", "two contents", "without a fence"],
        ),
        (
            InjectedClusterFault::UnguardedRecord,
            &["is lost", "two contents"],
        ),
        (InjectedClusterFault::ReceiptBeyondGap, &["is lost"]),
    ] {
        assert_is_found(planted, |seed, it| drop(run(seed, false, it)), signs);
    }
}

fn assert_is_found(
    planted: InjectedClusterFault,
    run: fn(u64, InjectedClusterFault),
    signs: &[&str],
) {
    let finds = |seed: &u64| {
        let panic = catch_unwind(AssertUnwindSafe(|| run(*seed, planted))).err();
        let text = panic
            .and_then(|it| it.downcast::<String>().ok())
            .unwrap_or_default();
        signs.iter().any(|sign| text.contains(sign))
    };
    let seed = (0..100).find(finds);
    println!("{planted:?} is found by seed {seed:?}");
    assert!(seed.is_some(), "{planted:?} is not found");
}
