//! Tests that interrupt admin calls on scalable topics, after each step and at random under load.

use super::application::{KEYS, Member, Processed, Producer};
use super::rig::{Call, Rig};
use super::{SCHEMA, prepare as prepare_ordinary, publish, state as ordinary_state};
use std::collections::BTreeSet;
use vela_engine::admin::{AdminRequest, AdminResponse, TopicNameRange};
use vela_engine::name::TopicName;
use vela_engine::scalable::ScalableTopic;
use vela_proto::command_subscribe::InitialPosition;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};

const RECORD: &str = "scalable/t/n/s";

/// Admin calls that take effect either completely or not at all.
pub(super) const WITH_INTENT: &[Call] = &[
    ("POST", "scalable/t/n/s/split/1", ""),
    ("POST", "scalable/t/n/s/merge/1/2", ""),
    ("POST", "scalable/t/n/s/rebucket/1?bucketCount=8", ""),
    ("POST", "scalable/t/n/p/migrate", ""),
    ("POST", "scalable/t/n/x/migrate", ""),
    ("DELETE", "scalable/t/n/s/subscriptions/s", ""),
    ("DELETE", "scalable/t/n/s", ""),
    ("DELETE", "namespaces/t/n?force=true", ""),
];

/// Admin calls that change each segment independently, and that only the caller may retry.
pub(super) const REPEATED: &[Call] = &[
    ("POST", "scalable/t/n/s/subscriptions/s/skip-all", ""),
    (
        "POST",
        "scalable/t/n/s/subscriptions/s/seek?timestamp=4000000000000",
        "",
    ),
];

/// Creates the ordinary test topics, plus a scalable topic `s` with a schema, a subscription, and
/// one message in each of one sealed and two active segments.
fn prepare(rig: &mut Rig, seed: u64) {
    prepare_ordinary(rig, seed);
    rig.expect_done(("PUT", "scalable/t/n/s", ""));
    rig.expect_done(("PUT", "scalable/t/n/s/subscriptions/s", ""));
    for segment in ["0000-ffff-0", "0000-7fff-1", "8000-ffff-2"] {
        let client = publish(rig, &format!("segment://t/n/s/{segment}")).unwrap();
        rig.world.cut(client.peer);
        if segment.ends_with('0') {
            rig.expect_done(("POST", "scalable/t/n/s/split/0", ""));
        }
    }
    rig.expect_done(("POST", "schemas/t/n/s/schema", SCHEMA));
}

fn record(rig: &Rig) -> ScalableTopic {
    ScalableTopic::read(&rig.world.metadata(RECORD).unwrap()).unwrap()
}

fn segments(rig: &mut Rig) -> Vec<String> {
    let range = TopicNameRange {
        prefix: "segment://".into(),
        after: String::new(),
        bytes: usize::MAX,
    };
    let mut names = Vec::new();
    for core in 0..rig.world.config.cores {
        let (shards, range) = ((0..rig.world.config.shards).collect(), range.clone());
        let answer = rig
            .world
            .request(core, AdminRequest::InventoryPage { shards, range });
        rig.world.run_until_idle();
        let Ok(AdminResponse::Inventory(shards)) = answer.try_recv() else {
            unreachable!("a core lists its topics");
        };
        names.extend(shards.into_iter().flat_map(|shard| shard.topics));
    }
    names
}

/// Returns a comparable dump of all metadata, topics, segments and subscriptions. Times and epochs
/// are omitted from scalable topic records.
fn state(rig: &mut Rig) -> BTreeSet<String> {
    let mut state = ordinary_state(rig);
    state.retain(|line| !line.starts_with("scalable/"));
    let records = rig
        .world
        .versioned_metadata()
        .iter()
        .filter(|(key, _)| key.starts_with("scalable/"));
    for (key, (value, _)) in records {
        let shown = |it: &vela_engine::scalable::TopicSegment| {
            format!(
                "{key} {:?}",
                (it.id, it.hashes, &it.parents, it.buckets, it.is_active())
            )
        };
        state.extend(
            ScalableTopic::read(value)
                .unwrap()
                .segments()
                .iter()
                .map(shown),
        );
    }
    for name in segments(rig) {
        let stats = rig.world.internal_stats(&name);
        state.insert(format!("{name} {} {}", stats.entries, stats.terminated));
        let subscriptions = rig.world.stats(&name).subscriptions;
        state.extend(
            subscriptions
                .iter()
                .map(|(sub, it)| format!("{name} {sub} {}", it.backlog)),
        );
    }
    state
}

/// Interrupts the operation that `begin` starts after each of its steps. Running `then` must lead
/// to the same state as an uninterrupted run.
fn assert_completed(what: &str, begin: impl Fn(&mut Rig), then: impl Fn(&mut Rig)) {
    let rig = &mut Rig::new();
    for seed in seeds(1) {
        prepare(rig, seed);
        let before = state(rig);
        begin(rig);
        rig.run(usize::MAX);
        rig.crash();
        let after = state(rig);
        assert_ne!(before, after, "{what}");
        for steps in 1.. {
            prepare(rig, seed);
            begin(rig);
            if !rig.run(steps) {
                assert!(steps > 2, "{what} has only one step");
                break;
            }
            then(rig);
            assert_eq!(
                state(rig),
                after,
                "{what} after {steps} steps, VELA_SIM_SEED={seed}"
            );
        }
    }
}

fn assert_completed_after(fault: fn(&mut Rig)) {
    let then = |rig: &mut Rig| {
        fault(rig);
        rig.recover();
    };
    for &call in WITH_INTENT {
        assert_completed(call.1, |rig| drop(rig.begin(call)), then);
    }
    let retire = |rig: &mut Rig| {
        rig.expect_done(REPEATED[0]);
        drop(rig.begin_check("t/n/s"));
    };
    assert_completed("the deletion of a sealed segment", retire, then);
}

#[test]
fn a_call_is_completed_after_a_crash() {
    assert_completed_after(Rig::crash);
}

#[test]
fn a_call_is_completed_after_its_requests_have_failed() {
    assert_completed_after(Rig::lose_requests);
}

#[test]
fn another_broker_does_not_take_uncommitted_steps_for_done() {
    assert_completed_after(|rig| {
        rig.kill_server();
        rig.world.disk_paused = true;
        drop(rig.begin_recovery());
        rig.run(usize::MAX);
        rig.crash();
    });
}

#[test]
fn a_move_of_cursors_is_completed_by_repeating_it() {
    for &call in REPEATED {
        let repeat = |rig: &mut Rig| {
            rig.crash();
            rig.expect_done(call);
        };
        assert_completed(call.1, |rig| drop(rig.begin(call)), repeat);
    }
}

#[test]
fn an_active_segment_that_a_restore_has_terminated_gets_a_successor() {
    let rig = &mut Rig::new();
    prepare(rig, 0);
    rig.world
        .terminate("segment://t/n/s/8000-ffff-2")
        .unwrap()
        .unwrap();
    rig.check("t/n/s");
    publish(rig, "segment://t/n/s/8000-ffff-3").unwrap();
    assert_eq!(record(rig).segment(3).unwrap().parents, [2]);
}

/// A test run with a producer and a group of stream consumers on topic `s`, while an operator
/// changes the topic's layout.
struct Run {
    rig: Rig,
    rng: Rng,
    producer: Producer,
    members: Vec<Member>,
    processed: Processed,
    has_shared: bool,
}

impl Run {
    fn new(seed: u64, has_absent_subscription: bool) -> Self {
        let mut rig = Rig::new();
        rig.reset(seed);
        rig.world.apply_metadata("namespace/t/n", "{}");
        rig.expect_done(("PUT", "scalable/t/n/s", ""));
        rig.expect_done(("PUT", "scalable/t/n/s/subscriptions/stream", ""));
        if has_absent_subscription {
            let mut client = ScriptedClient::connect(&mut rig.world, 1);
            let mut subscribe = say::subscribe("segment://t/n/s/0000-ffff-0", "absent", true, 1, 1);
            subscribe.initial_position = Some(InitialPosition::Latest as i32);
            client.subscribe_with(&mut rig.world, subscribe);
            rig.world.cut(client.peer);
        }
        let producer = Producer::connect(&mut rig.world, Default::default());
        let members = (0..3).map(|it| Member::join(&mut rig.world, it)).collect();
        let (rng, processed) = (Rng::new(seed), Processed::default());
        Self {
            rig,
            rng,
            producer,
            members,
            processed,
            has_shared: false,
        }
    }

    fn step(&mut self, sends: u64) {
        let world = &mut self.rig.world;
        for _ in 0..self.rng.below(sends + 1) {
            self.producer
                .send(world, self.rng.below(KEYS as u64) as usize);
        }
        self.rig.run(self.rng.range(1, 3) as usize);
        self.producer.react(&mut self.rig.world);
        for member in &mut self.members {
            member.react(&mut self.rig.world, &mut self.rng, &mut self.processed);
            self.has_shared |= member.has_shared;
        }
    }

    fn crash(&mut self) {
        self.rig.crash();
        let world = &mut self.rig.world;
        self.producer = Producer::connect(world, self.producer.keys);
        self.members = (0..self.rng.range(1, 3) as u16)
            .map(|it| Member::join(world, it))
            .collect();
    }

    /// Splits or merges segments under load. With `kills`, the broker may crash at any step of the
    /// change.
    fn change(&mut self, kills: bool) {
        let before = record(&self.rig);
        let active = Vec::from_iter(before.active().iter().map(|it| it.id));
        let at = self.rng.below(active.len() as u64) as usize;
        let path = match active
            .get(at + 1)
            .filter(|_| active.len() > 3 || self.rng.one_in(2))
        {
            Some(next) => format!("scalable/t/n/s/merge/{}/{next}", active[at]),
            None if before.active()[at].width() == 1 => return self.change(kills),
            None => format!("scalable/t/n/s/split/{}", active[at]),
        };
        let (call, crash_at) = (self.rig.begin(("POST", &path, "")), self.rng.below(40));
        for step in 0.. {
            self.step(3);
            if call.is_finished() {
                let (status, body) = self.rig.finish(call);
                return assert_eq!(status, 204, "{path}: {body}");
            }
            if kills && step == crash_at {
                break;
            }
        }
        self.crash();
        let recovery = self.rig.begin_recovery();
        while !recovery.is_finished() {
            self.step(3);
        }
        assert!(self.rig.finish(recovery), "an intent is left");
        assert!(record(&self.rig).epoch() - before.epoch() <= 1);
    }

    #[allow(clippy::panic)]
    fn until_processed(&mut self) {
        for _ in 0..100_000 {
            self.step(0);
            let mut keys = self.producer.keys.iter().zip(self.processed.next);
            if !self.producer.is_waiting() && keys.all(|(key, next)| next >= key.receipted) {
                return;
            }
        }
        panic!("the group stands still at {:?}", self.processed.next);
    }

    /// Reads the subscription that had no consumers during the run, segment by segment.
    fn read_absent(&mut self) -> Processed {
        let (name, mut processed) = (TopicName::parse("t/n/s").unwrap(), Processed::default());
        let (topics, world) = (record(&self.rig).topics(&name), &mut self.rig.world);
        let mut client = ScriptedClient::connect(world, 0);
        for (id, topic) in (1..).zip(topics) {
            let mut subscribe =
                say::subscribe(topic.as_str(), "absent", true, id, client.request());
            subscribe.initial_position = Some(InitialPosition::Latest as i32);
            client.subscribe_with(world, subscribe);
            let messages = client.receive(world, id, 1 << 20);
            messages.iter().for_each(|it| processed.add(it));
            client.ack_all(world, id, &messages);
        }
        processed
    }
}

/// Changes the layout repeatedly under load. A subscription without consumers keeps all sealed
/// segments until the end. Without such a subscription, sealed segments are deleted during the run.
fn change_under_load(seed: u64, changes: u32, kills: bool, has_absent_subscription: bool) {
    let mut run = Run::new(seed, has_absent_subscription);
    for round in 0..changes {
        (0..run.rng.below(6)).for_each(|_| run.step(3));
        run.change(kills);
        if round % 8 == 7 {
            run.rig.check("t/n/s");
        }
    }
    run.until_processed();
    let receipted = run.producer.keys.map(|key| key.receipted);
    assert!(
        receipted.iter().sum::<u64>() > u64::from(changes) && run.has_shared,
        "{receipted:?}"
    );
    let absent = has_absent_subscription.then(|| run.read_absent());
    for processed in absent.iter().chain([&run.processed]) {
        assert!(
            receipted
                .iter()
                .zip(processed.next)
                .all(|(count, next)| next >= *count)
        );
        assert!(kills || (processed.next, processed.repeated) == (receipted, 0));
    }
    // Let the consumers process the messages that were stored without a receipt, and send their
    // last acknowledgments.
    for _ in 0..1000 {
        (0..20).for_each(|_| run.step(0));
        run.rig.check("t/n/s");
        if record(&run.rig).segments().iter().all(|it| it.is_active()) {
            break;
        }
    }
    let left = record(&run.rig);
    assert_eq!(
        [left.segments().len(), segments(&mut run.rig).len()],
        [left.active().len(); 2]
    );
    let marks = run
        .rig
        .world
        .versioned_metadata()
        .keys()
        .filter(|key| key.starts_with("scalable-drained/"));
    assert_eq!(marks.count(), 0);
}

#[test]
fn two_hundred_changes_under_load_lose_repeat_and_reorder_nothing() {
    for seed in seeds(1) {
        println!("VELA_SIM_SEED={seed}");
        change_under_load(seed, 200, false, true);
        change_under_load(seed, 40, false, false);
    }
}

#[test]
fn two_hundred_changes_with_crashes_lose_nothing_with_a_receipt_and_keep_each_key_in_order() {
    for seed in seeds(1) {
        println!("VELA_SIM_SEED={seed}");
        change_under_load(seed, 200, true, true);
        change_under_load(seed, 40, true, false);
    }
}
