//! `vela check` and `vela repair`, on copies of a small cluster whose brokers were killed.

mod catalogs;
mod database;
mod operator;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;

use bytes::Bytes;
use vela_backup::ObjectStoreError;
use vela_cluster::files::BucketFileService;
use vela_cluster::format::{journal_name, parse_journal_name};
use vela_cluster::repair::{BucketShardReader, ClusterIntegrityResult, ShardIntegrityResult};
use vela_cluster::store::MetadataTxnOp;
use vela_cluster::{CoordinationStore, LowLatencyStoreConfig};
use vela_log::Position;
use vela_simulator::client::{DeliveredTestMessage, say};
use vela_simulator::cluster::{DATABASE, InjectedClusterFault, SimulatedCluster};
use vela_simulator::rng::{seeds, seeds_with_fresh};
use vela_test_support::stored_shard_contract::violations;

use self::operator::Operator;
use super::clients::Topic;
use super::opening::open;
use super::pauses::with_pause;
use super::{MINUTE, Run, config, detours};

const SHARDS: u32 = 2;
const MESSAGES: u64 = 60;

/// The payload number of each message of a topic, by position.
type Messages = BTreeMap<Position, u64>;

fn finish<T: 'static>(run: &Run, work: impl Future<Output = T> + 'static) -> T {
    let (outcome, work) = (Rc::new(RefCell::new(None)), Box::pin(work));
    let slot = Rc::clone(&outcome);
    run.cluster
        .spawn(async move { drop(slot.replace(Some(work.await))) });
    assert!(
        run.cluster
            .pass_until(5 * MINUTE, || outcome.borrow().is_some()),
        "it does not end"
    );
    outcome.take().unwrap()
}

fn check(run: &Run) -> ClusterIntegrityResult {
    finish(run, Operator::new(run).check()).unwrap()
}

fn assert_sound(run: &Run) {
    for findings in [
        check(run),
        finish(run, Operator::new(run).check_point()).unwrap(),
    ] {
        assert!(findings.is_sound(), "{findings:#?}");
    }
}

fn mend(run: &Run, findings: ClusterIntegrityResult) {
    finish(run, Operator::new(run).repair(findings)).unwrap();
    assert_sound(run);
}

fn topic(shard: u32) -> String {
    let mut names = (0..100).map(|it| format!("persistent://public/default/t{it}"));
    names
        .find(|it| vela_engine::name::shard_of_stored(it, SHARDS) == shard)
        .unwrap()
}

fn payload(shard: u32, number: u64) -> Vec<u8> {
    format!("<{shard} {number:04}>").repeat(25).into_bytes()
}

async fn publish(
    cluster: Rc<SimulatedCluster>,
    shard: u32,
    numbers: std::ops::Range<u64>,
) -> Messages {
    let (name, mut sent) = (topic(shard), Messages::new());
    let connection = open(&cluster, &name, None, &say::producer(&name, 1, 1, None)).await;
    for number in numbers {
        connection.send(say::send(1, number, None, 1, &payload(shard, number)));
        let answer = connection
            .next(cluster.servers.now() + MINUTE)
            .await
            .unwrap();
        let id = answer.command.send_receipt.unwrap().message_id.unwrap();
        sent.insert(
            Position::new(id.ledger_id as i64, id.entry_id as i64),
            number,
        );
    }
    sent
}

async fn consume(cluster: Rc<SimulatedCluster>, shard: u32) -> Messages {
    let (name, mut messages) = (topic(shard), Messages::new());
    let subscribe = say::subscribe_command(say::subscribe(&name, "s", false, 1, 1));
    let connection = open(&cluster, &name, None, &subscribe).await;
    connection.say(&say::flow(1, 1000));
    while let Ok(incoming) = connection.next(cluster.servers.now() + 1000).await {
        if let Some(got) = DeliveredTestMessage::from(&incoming) {
            let number = str::from_utf8(&got.payload[3..7]).unwrap().parse().unwrap();
            assert_eq!(got.payload[..], payload(shard, number));
            messages.insert(Position::new(got.ledger as i64, got.entry as i64), number);
        }
    }
    messages
}

fn stopped(seed: u64, detour: Option<LowLatencyStoreConfig>, unloads: bool) -> Run {
    let mut config = config(seed, InjectedClusterFault::None);
    config.settings.unload_at_once(unloads);
    (config.brokers, config.cores, config.latency_ms) = (2, 1, 3);
    let node = &mut config.node;
    (node.shards, node.balances, node.beat_ms, node.round_ms) = (SHARDS, false, 20, 2000);
    (node.held_bytes, node.segment_bytes) = (64 << 10, 4096);
    (config.shard.beat_ms, config.shard.extents) = (20, 48);
    config.detour = detour;
    config.points.retention_ms = if unloads { 3 } else { 60 } * MINUTE;
    let (cluster, is_calm) = (SimulatedCluster::new(seed, config), false);
    cluster
        .machines
        .iter()
        .for_each(|it| it.down_until.set(u64::MAX));
    Run { cluster, is_calm }
}

fn kill(run: &Run) {
    run.cluster
        .machines
        .iter()
        .for_each(|it| it.down_until.set(u64::MAX));
    run.cluster.processes().for_each(|it| it.kill());
    run.cluster.pass(10_000);
}

fn start(run: &Run) {
    run.heal();
    run.await_owners();
}

/// The undamaged cluster that tests copy. It has tables, log segments after its checkpoints,
/// journal fences, and messages that exist only in a journal.
struct Original {
    seed: u64,
    run: Run,
    sent: Vec<Messages>,
}

impl Original {
    fn new(seed: u64) -> Self {
        Self::with(seed, None)
    }

    fn with(seed: u64, detour: Option<LowLatencyStoreConfig>) -> Self {
        Self::on(seed, stopped(seed, detour, false))
    }

    fn on(seed: u64, run: Run) -> Self {
        let mut sent = vec![Messages::new(); SHARDS as usize];
        start(&run);
        (0..SHARDS).for_each(|shard| drop(finish(&run, consume(Rc::clone(&run.cluster), shard))));
        for numbers in [0..50, 50..56, 56..MESSAGES] {
            if numbers.start == 50 {
                kill(&run);
                start(&run);
            }
            run.cluster.pass(3000);
            for (shard, sent) in (0..).zip(&mut sent) {
                sent.extend(finish(
                    &run,
                    publish(Rc::clone(&run.cluster), shard, numbers.clone()),
                ));
            }
        }
        kill(&run);
        Self { seed, run, sent }
    }

    fn objects(&self) -> BTreeMap<String, Bytes> {
        self.run.cluster.servers.store.objects.borrow().clone()
    }

    /// Returns the name and bytes of the object of this kind that contains message `number` of
    /// shard 0.
    fn holder(&self, kind: &str, number: u64) -> (String, Bytes) {
        let mut objects = self.objects().into_iter();
        objects
            .rfind(|(name, bytes)| name.contains(kind) && has(bytes, 0, number))
            .unwrap()
    }

    fn copy(&self) -> Run {
        let unloads = self.run.cluster.config.settings.unload_topics_at_once;
        let (run, from) = (
            stopped(self.seed, self.run.cluster.config.detour.clone(), unloads),
            &self.run.cluster.servers,
        );
        let servers = &run.cluster.servers;
        servers.books.borrow_mut().is_closed = true;
        servers
            .store
            .rng
            .replace(vela_simulator::rng::Rng::new(from.below(u64::MAX)));
        servers.store.objects.replace(self.objects());
        let rows = from.store.open(DATABASE).objects.borrow().clone();
        servers.store.open(DATABASE).objects.replace(rows);
        servers.etcd.borrow_mut().keys = from.etcd.borrow().keys.clone();
        servers.etcd.borrow_mut().revision = from.etcd.borrow().revision;
        servers.etcd.borrow_mut().compact();
        run.cluster.pass(from.now());
        run
    }

    /// Checks that new message ids are higher than old ones, and that only messages contained in
    /// the `lost` bytes are missing. Returns the missing messages.
    fn missing(&self, run: &Run, lost: &[u8]) -> Vec<(u32, Position)> {
        start(run);
        let mut missing = Vec::new();
        for (shard, sent) in (0..).zip(&self.sent) {
            let new = finish(run, publish(Rc::clone(&run.cluster), shard, 99..100));
            assert!(
                new.keys().next() > sent.keys().last(),
                "an id is given again"
            );
            let got = finish(run, consume(Rc::clone(&run.cluster), shard));
            for (at, number) in sent
                .iter()
                .chain(&new)
                .filter(|(at, it)| got.get(*at) != Some(*it))
            {
                assert!(
                    has(lost, shard, *number),
                    "message {number} of shard {shard} is lost"
                );
                missing.push((shard, *at));
            }
        }
        missing
    }
}

fn has(object: &[u8], shard: u32, number: u64) -> bool {
    let wanted = payload(shard, number);
    object.windows(8).any(|it| *it == wanted[..8])
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Harm {
    Lose,
    Flip,
    Cut,
}

fn harm(run: &Run, name: &str, how: Harm) {
    let store = &run.cluster.servers.store;
    let mut objects = store.objects.borrow_mut();
    let Some(original) = objects.remove(name) else {
        return;
    };
    let mut bytes = original.to_vec();
    let at = store.below(bytes.len() as u64) as usize;
    match how {
        Harm::Lose => return,
        Harm::Flip => bytes[at] ^= 1 << store.below(8),
        Harm::Cut => bytes.truncate(at.max(1)),
    }
    objects.insert(name.into(), bytes.into());
    let undamaged = &mut run.cluster.servers.books.borrow_mut().undamaged;
    undamaged.entry(name.into()).or_insert(original);
}

/// Damages an object and repairs the cluster. `moment` selects whether brokers start before the
/// damage, after it, or after the repair. Returns whether `vela check` found the damage.
fn try_object(original: &Original, (name, bytes): (&str, &[u8]), how: Harm, moment: u64) -> bool {
    let run = &original.copy();
    if moment == 0 && name != "cluster" {
        start(run);
    }
    harm(run, name, how);
    if moment == 1 && name != "cluster" {
        run.heal();
        run.cluster.pass(3000);
    }
    let findings = check(run);
    let is_damaged = !findings.is_sound();
    if is_damaged {
        assert!(format!("{findings:?}").contains(name), "{findings:#?}");
        let lines = |shard: &ShardIntegrityResult| {
            shard
                .report
                .damage
                .iter()
                .filter(|it| it.contains(name))
                .count()
        };
        assert!(
            how != Harm::Lose || findings.shards.values().all(|it| lines(it) <= 1),
            "{findings:#?}"
        );
        let findings = check(run);
        if findings.is_sound() {
            // The shard's owner has replaced the object. Wait for restore points to follow, once
            // the owner has updated etcd.
            run.cluster.pass(MINUTE);
        }
        mend(run, findings);
    }
    let missing = original.missing(run, bytes);
    assert!(
        how != Harm::Flip || missing.len() <= 1,
        "{missing:?} for one bit"
    );
    for (shard, at) in missing {
        let report = &findings.shards[&shard].report;
        let is_listed = report
            .lost
            .iter()
            .any(|it| (it.first..=it.last).contains(&at));
        assert!(
            is_listed || !report.changes.is_empty(),
            "{at} is lost in silence"
        );
    }
    is_damaged
}

#[test]
fn each_lost_or_damaged_object_is_harmless_or_is_named_and_costs_only_its_messages() {
    // In the regression seed, a takeover replaces a damaged segment that no manifest names.
    for seed in seeds_with_fresh(1, &[19_159_056_958_465], 0) {
        let (original, mut named) = (Original::new(seed), Vec::new());
        let (objects, servers) = (original.objects(), &original.run.cluster.servers);
        for (name, bytes) in &objects {
            let place = parse_journal_name(name);
            let is_old = |(id, n)| servers.journal_record(id).is_none_or(|it| n < it.first);
            if place.is_some_and(is_old) && servers.below(16) > 0 {
                continue;
            }
            // The loss of a journal's last object cannot be detected.
            let is_last =
                place.is_some_and(|(id, n)| !objects.contains_key(&journal_name(id, n + 1)));
            let first = servers.below(3);
            for (moment, how) in (first..)
                .zip([Harm::Lose, Harm::Flip, Harm::Cut])
                .skip(is_last.into())
            {
                println!(
                    "VELA_SIM_SEED={seed}: {how:?} {name} at moment {}",
                    moment % 3
                );
                named.extend(try_object(&original, (name, bytes), how, moment % 3).then_some(name));
            }
        }
        // With other seeds, some kinds of objects may not exist.
        for kind in [
            "cluster",
            "journal/",
            "points/",
            "metadata/",
            ".segment",
            ".checkpoint",
            ".index",
            ".sorted",
        ] {
            assert!(
                seed > 0 || named.iter().any(|it| it.contains(kind)),
                "no {kind} was needed"
            );
        }
    }
}

#[test]
fn a_shard_of_a_cluster_keeps_the_contract_of_stored_shards() {
    let run = &Original::new(0).run;
    let files = BucketFileService::new(Operator::new(run).link, 1 << 20);
    let record = run.cluster.servers.shard_record(0);
    let broken = finish(run, async move {
        violations(
            &BucketShardReader::open(files, &record.manifest)
                .await
                .unwrap(),
        )
        .await
    });
    assert_eq!(broken.unwrap(), [""; 0]);
}

#[test]
fn a_check_beside_busy_and_dying_brokers_finds_nothing() {
    for (seed, config) in seeds(3).flat_map(|seed| [config, detours::config].map(|it| (seed, it))) {
        let (cluster, is_calm) = (
            SimulatedCluster::new(seed, config(seed, InjectedClusterFault::None)),
            false,
        );
        let run = &Run { cluster, is_calm };
        run.await_owners();
        (0..3).for_each(|it| drop(Topic::start(&run.cluster, it, false)));
        for _ in 0..10 {
            run.cluster.pass(run.cluster.servers.below(8000));
            match run.cluster.any_machine().process() {
                Some(process) if run.cluster.servers.below(2) == 0 => process.kill(),
                _ => run.plan(),
            }
            let findings = check(run);
            assert!(findings.is_sound(), "seed {seed}: {findings:#?}");
        }
    }
}

/// Until it resumes, a paused repair is indistinguishable from a killed one, so this covers both
/// cases.
#[test]
fn a_repair_that_is_paused_at_any_step_and_overtaken_does_no_harm() {
    let original = Original::new(0);
    for (name, bytes) in [
        original.holder(".segment", 52),
        original.holder("journal/", 57),
    ] {
        println!("{name}");
        overtake_at_each_step(&original, |run| harm(run, &name, Harm::Lose), &bytes);
    }
}

fn overtake_at_each_step(original: &Original, harm: impl Fn(&Run), lost: &[u8]) {
    for steps in (1..).step_by(9) {
        let run = &original.copy();
        harm(run);
        if steps % 2 == 0 {
            run.heal();
        }
        let first = Operator::new(run).repair(check(run));
        let overtake = || {
            println!("after {steps} steps");
            mend(run, check(run));
            original.missing(run, lost)
        };
        let Some((_, missing)) = with_pause(&run.cluster, first, steps, overtake) else {
            break;
        };
        assert_sound(run);
        assert_eq!(original.missing(run, lost), missing);
    }
}

#[test]
fn an_unreadable_record_of_a_shard_is_replaced_with_nothing_lost() {
    let (original, key) = (Original::new(0), || "shards/1".to_owned());
    let garbage = MetadataTxnOp::Put(key(), vec![0xff; 9].into(), None);
    for (op, runs) in [
        (garbage.clone(), true),
        (garbage, false),
        (MetadataTxnOp::Delete(key()), false),
    ] {
        let (run, mut later) = (&original.copy(), Messages::new());
        if runs {
            start(run);
            later = finish(run, publish(Rc::clone(&run.cluster), 1, 70..73));
        }
        let link = Operator::new(run).link;
        finish(run, async move { link.commit(&[], &[op]).await }).unwrap();
        let findings = check(run);
        assert_eq!(Vec::from_iter(findings.damaged().map(|it| it.0)), [1]);
        mend(run, findings);
        assert_eq!(original.missing(run, &[]), []);
        let got = finish(run, consume(Rc::clone(&run.cluster), 1));
        assert!(later.keys().all(|at| got.contains_key(at)));
    }
}

#[test]
fn without_any_journal_the_segments_that_no_manifest_names_are_kept() {
    let original = Original::new(0);
    let (run, mut lost) = (&original.copy(), Vec::new());
    let servers = &run.cluster.servers;
    servers
        .store
        .objects
        .borrow_mut()
        .retain(|name, _| !name.starts_with("journal/"));
    for owner in (0..SHARDS).map(|shard| servers.shard_record(shard).owner) {
        let mut record = servers.journal_record(owner).unwrap();
        record.manifests.clear();
        let keys = &mut servers.etcd.borrow_mut().keys;
        keys.get_mut(&format!("journals/{owner}")).unwrap().bytes =
            prost::Message::encode_to_vec(&record).into();
    }
    mend(run, check(run));
    (0..SHARDS).for_each(|shard| lost.extend((56..MESSAGES).flat_map(|it| payload(shard, it))));
    assert!(!original.missing(run, &lost).is_empty());
}

#[test]
fn a_running_owner_replaces_its_lost_checkpoints_without_a_move() {
    let original = Original::new(0);
    let run = &original.copy();
    start(run);
    run.cluster.pass(3000);
    let (servers, before) = (&run.cluster.servers, run.cluster.servers.shard_record(0));
    servers
        .store
        .objects
        .borrow_mut()
        .retain(|name, _| !name.contains(".checkpoint"));
    let findings = check(run);
    assert!(!findings.is_sound());
    mend(run, findings);
    assert_eq!(servers.shard_record(0), before);
    kill(run);
    assert_eq!(original.missing(run, &[]), []);
}

#[test]
fn a_loss_after_the_question_is_not_given_up_unasked() {
    let original = Original::new(0);
    let run = &original.copy();
    harm(run, &original.holder("journal/", 57).0, Harm::Lose);
    let (findings, before) = (check(run), run.cluster.servers.shard_record(0));
    harm(run, &original.holder(".segment", 52).0, Harm::Lose);
    let operator = Operator {
        says_yes: false,
        ..Operator::new(run)
    };
    assert!(matches!(
        finish(run, operator.repair(findings)),
        Err(ObjectStoreError::Refused(_))
    ));
    assert_eq!(run.cluster.servers.shard_record(0), before);
}

#[test]
fn an_empty_or_silent_bucket_is_not_taken_for_damage() {
    let run = &Original::new(0).copy();
    let store = &run.cluster.servers.store;
    store.away_until.set(u64::MAX);
    assert!(matches!(
        finish(run, Operator::new(run).check()),
        Err(ObjectStoreError::Failed(_))
    ));
    store.away_until.set(0);
    store.objects.take();
    assert!(matches!(
        finish(run, Operator::new(run).check()),
        Err(ObjectStoreError::Refused(_))
    ));
}

#[test]
fn a_bucket_that_vanishes_during_a_repair_costs_no_shard() {
    let original = Original::new(0);
    let run = &original.copy();
    let servers = Rc::clone(&run.cluster.servers);
    harm(run, &original.holder(".segment", 52).0, Harm::Lose);
    let before = servers.shard_record(0);
    let mut repair = Box::pin(Operator::new(run).repair(check(run)));
    let unmounting = poll_fn(move |cx| {
        let objects = &servers.store.objects;
        if objects.borrow().keys().any(|it| it.starts_with("holds/")) {
            objects.take();
        }
        repair.as_mut().poll(cx)
    });
    assert!(matches!(
        finish(run, unmounting),
        Err(ObjectStoreError::Refused(_))
    ));
    assert_eq!(run.cluster.servers.shard_record(0), before);
}
