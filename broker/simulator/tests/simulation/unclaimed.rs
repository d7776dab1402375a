//! With default settings, messages wait seven days for a first subscription or a reader, every
//! deletion of such messages is counted, and no topic that somebody may want is deleted.

use std::collections::BTreeSet;
use std::sync::Arc;

use vela_engine::PerCoreBrokerEngine as _;
use vela_engine::admin::diagnosis::{
    DiagnosisFilter, DiagnosisQuery, WaitReason, WorkQueueProblemKind,
};
use vela_engine::admin::{AdminRequest, AdminResponse, TopicRequest};
use vela_engine::discards::Discard;
use vela_engine::name::TopicName;
use vela_proto::base_command::Type;
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::scenario::{NAMESPACE, policies_key};
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};

use super::diagnosis::{ask, causes_of};
use super::policies::world_with;
use super::retention::{HOUR, MINUTE, read_all, reader, retain};

const TOPIC: &str = "persistent://public/default/t";
const DAY: u64 = 24 * HOUR;
const LEDGER: u64 = 10;

fn start(is_idle: bool) -> World {
    let mut config = SimulatedBrokerConfig::sized(1, 1);
    config.settings.keep_alive_interval_seconds = 0;
    config.settings.policy_grace_ms = 0;
    config.settings.managed_ledger_max_entries_per_ledger = LEDGER as u32;
    config.settings.unload_at_once(is_idle);
    World::new(config)
}

fn publish(world: &mut World, numbers: std::ops::Range<u64>) {
    let mut client = ScriptedClient::producing(world, 0, TOPIC);
    for number in numbers {
        client.publish(world, 1, number, &format!("{number:1000}"));
    }
    world.cut(client.peer);
    world.run_until_idle();
}

fn numbers(got: &[DeliveredTestMessage]) -> Vec<u64> {
    Vec::from_iter(got.iter().map(|it| it.text().trim().parse().unwrap()))
}

/// Receives and acknowledges the backlog of the subscription `s`.
fn consume(world: &mut World) -> Vec<u64> {
    let mut client = ScriptedClient::connect(world, 0);
    client.consume(world, TOPIC, "s", false, 1, 100_000);
    let got = client.messages(world);
    if !got.is_empty() {
        client.ack_all(world, 1, &got);
    }
    client.close_consumer(world, 1);
    world.cut(client.peer);
    numbers(&got)
}

fn exists(world: &mut World, topic: &str) -> bool {
    let answer = world.ask(topic, TopicRequest::Clients);
    !matches!(answer, Some(AdminResponse::NoTopic))
}

fn counted(world: &World, reason: Discard) -> u64 {
    world.engine(0).stats().counters.discards.count(reason)
}

/// The deletions that `vela why` shows.
fn shown(world: &mut World) -> Vec<(Discard, u64)> {
    let causes = causes_of(world, DiagnosisFilter::default()).into_iter();
    Vec::from_iter(causes.filter_map(|cause| match cause {
        WaitReason::Job(WorkQueueProblemKind::Discarded(reason, count)) => Some((reason, count)),
        _ => None,
    }))
}

/// The sizes of the ledgers that the broker could delete for their disk space.
fn evictable(world: &mut World) -> Vec<u64> {
    let query = Arc::new(DiagnosisQuery {
        filter: DiagnosisFilter {
            keepers: true,
            ..DiagnosisFilter::default()
        },
        lists_unclaimed: true,
        ..DiagnosisQuery::default()
    });
    let AdminResponse::Findings(page) = ask(world, 0, AdminRequest::Diagnose { query, from: None })
    else {
        panic!("no findings");
    };
    Vec::from_iter(
        page.unclaimed
            .iter()
            .flat_map(|it| &it.oldest)
            .map(|it| it.bytes),
    )
}

#[test]
fn messages_wait_seven_days_for_a_first_subscription() {
    for is_idle in [false, true] {
        let mut world = start(is_idle);
        publish(&mut world, 0..25);
        world.pass(3 * DAY, HOUR);
        world.restart();
        world.pass(4 * DAY - 2 * HOUR, HOUR);
        assert_eq!(world.internal_stats(TOPIC).entries, 25);
        assert_eq!(shown(&mut world), []);
        world.pass(12 * HOUR, HOUR);
        assert!(!exists(&mut world, TOPIC));
        assert_eq!(counted(&world, Discard::Unclaimed), 25);
        assert_eq!(shown(&mut world), [(Discard::Unclaimed, 25)]);
    }
}

#[test]
fn a_stated_retention_or_ttl_keeps_its_meaning() {
    let left = |mut world: World| {
        world.configure(|it| it.policy_grace_ms = 0);
        publish(&mut world, 0..25);
        world.pass(5 * HOUR, 10 * MINUTE);
        exists(&mut world, TOPIC).then(|| world.internal_stats(TOPIC).entries)
    };
    assert_eq!(left(world_with(&[])), Some(25));
    for setting in [
        ("defaultRetentionTimeInMinutes", "0"),
        ("defaultRetentionSizeInMB", "0"),
        ("ttlDurationDefaultInSeconds", "60"),
        ("brokerDeleteInactiveTopicsEnabled", "true"),
    ] {
        assert_eq!(left(world_with(&[setting])), None, "{setting:?}");
    }
    for limits in [(0, 0), (30, -1)] {
        let mut world = world_with(&[]);
        retain(&mut world, TOPIC, limits);
        assert_eq!(left(world), Some(0), "{limits:?}");
    }
}

#[test]
fn a_stated_deletion_of_an_inactive_topic_counts_its_messages_once() {
    for (is_compacted, failures) in [(false, 0), (false, 2), (true, 0), (true, 2)] {
        let mut world = start(false);
        world.apply_metadata(
            NAMESPACE,
            r#"{"inactive_topic_policies": {"deleteWhileInactive": true}}"#,
        );
        publish(&mut world, 0..3);
        if is_compacted {
            world.expect_done(TOPIC, TopicRequest::Compact);
        }
        for _ in 0..failures {
            for _ in 0..5 {
                world.advance(MINUTE);
                world.run_except(|step| *step == SimulationStep::Metadata);
            }
            world.fail_next_write("the disk is full");
            assert!(exists(&mut world, TOPIC));
            assert_eq!(counted(&world, Discard::Unclaimed), 0);
        }
        world.pass(5 * MINUTE, MINUTE);
        assert!(!exists(&mut world, TOPIC));
        assert_eq!(shown(&mut world), [(Discard::Unclaimed, 3)]);
    }
}

#[test]
fn a_terminated_topic_is_not_deleted_for_inactivity() {
    for is_terminated in [false, true] {
        let mut world = start(false);
        publish(&mut world, 0..0);
        if is_terminated {
            world.ask(TOPIC, TopicRequest::Terminate);
        }
        world.pass(10 * MINUTE, MINUTE);
        assert_eq!(exists(&mut world, TOPIC), is_terminated);
    }
}

#[test]
fn compaction_does_not_make_a_topic_with_messages_inactive() {
    for is_idle in [false, true] {
        let mut world = start(is_idle);
        publish(&mut world, 0..3);
        world.expect_done(TOPIC, TopicRequest::Compact);
        world.pass(30 * MINUTE, MINUTE);
        assert_eq!(consume(&mut world), [0, 1, 2]);
    }
}

#[test]
fn only_an_automatic_topic_without_configuration_is_deleted_for_inactivity() {
    for is_idle in [false, true] {
        let mut world = start(is_idle);
        let [plain, created, policy, grant, schema, property] = [
            "t",
            "t-created",
            "t-policy",
            "t-grant",
            "t-schema",
            "t-property",
        ]
        .map(|name| format!("persistent://public/default/{name}"));
        let (names, properties) = (vec![TopicName::parse(&created).unwrap()], Vec::new());
        ask(&mut world, 0, AdminRequest::Create { names, properties });
        let all = [&plain, &created, &policy, &grant, &schema, &property];
        for topic in all {
            let client = ScriptedClient::producing(&mut world, 0, topic);
            world.cut(client.peer);
        }
        world.apply_metadata(&policies_key(&policy), r#"{"maxProducers": 7}"#);
        let granted = format!(r#"{{"destination_auth": {{"{grant}": {{"a": ["produce"]}}}}}}"#);
        world.apply_metadata(&policies_key(&grant), granted);
        world.put_metadata("schema/public/default/t-schema", b"any schema");
        let owner = vec![("owner".to_owned(), Some("billing".to_owned()))];
        world.expect_done(&property, TopicRequest::SetProperties(owner));
        world.restart();
        world.pass(10 * MINUTE, MINUTE);
        let loads = world.engine(0).stats().counters.topic_loads;
        world.pass(3 * HOUR, MINUTE);
        assert_eq!(world.engine(0).stats().counters.topic_loads, loads);
        assert_eq!(
            all.map(|topic| exists(&mut world, topic)),
            [false, true, true, true, true, true]
        );
    }
}

#[test]
fn a_reader_keeps_its_unread_messages_beside_a_subscription_for_seven_days() {
    let mut world = start(false);
    let mut slow = reader(&mut world, TOPIC);
    publish(&mut world, 0..45);
    assert_eq!(consume(&mut world).len(), 45);
    world.pass(6 * DAY, HOUR);
    // It acknowledges nothing, but what it was sent counts as read.
    assert_eq!(
        numbers(&slow.receive(&mut world, 1, 22)),
        Vec::from_iter(0..22)
    );
    world.pass(HOUR, HOUR);
    assert_eq!(world.internal_stats(TOPIC).entries, 25);
    assert_eq!(shown(&mut world), []);
    world.pass(DAY + 6 * HOUR, HOUR);
    assert_eq!(world.internal_stats(TOPIC).entries, 0);
    assert_eq!(shown(&mut world), [(Discard::Unread, 23)]);
}

#[test]
fn the_receiver_queue_of_a_reader_that_acknowledges_is_not_read_yet() {
    for is_cumulative in [false, true] {
        let mut world = start(false);
        let mut slow = reader(&mut world, TOPIC);
        publish(&mut world, 0..45);
        let got = slow.receive(&mut world, 1, 100);
        slow.ack(&mut world, 1, vec![got[14].id()], is_cumulative);
        consume(&mut world);
        world.pass(HOUR, HOUR);
        assert_eq!(world.internal_stats(TOPIC).entries, 35);
    }
}

#[test]
fn a_known_library_has_read_nothing_before_its_first_acknowledgment() {
    for (version, kept) in [
        ("Pulsar-Java-v4.0.0", 45),
        ("Pulsar-CPP-v3.7.0", 45),
        ("Pulsar Go v0.19.0", 45),
        ("Vela-0.4.0", 45),
        ("DotPulsar 6.0.1", 5),
    ] {
        let mut world = start(false);
        let mut paused = ScriptedClient::connect_as(&mut world, 0, version);
        let mut subscribe = say::subscribe(TOPIC, "r", false, 1, paused.request());
        subscribe.durable = Some(false);
        paused.say(&mut world, &say::subscribe_command(subscribe));
        publish(&mut world, 0..45);
        paused.expect(&mut world, Type::Success);
        assert_eq!(paused.receive(&mut world, 1, 100).len(), 45);
        consume(&mut world);
        world.pass(HOUR, HOUR);
        assert_eq!(world.internal_stats(TOPIC).entries, kept, "{version}");
    }
}

#[test]
fn unread_messages_wait_for_a_reader_to_reconnect_but_not_for_one_that_has_closed() {
    for leaving in ["cut", "restart", "crash", "close"] {
        let mut world = start(false);
        // A new process counts its minute from 0, but the simulated clock does not start again.
        let mut slow = reader(&mut world, TOPIC);
        publish(&mut world, 0..45);
        consume(&mut world);
        match leaving {
            "cut" => world.cut(slow.peer),
            "close" => slow.close_consumer(&mut world, 1),
            _ => world.restart_or_crash(leaving == "restart"),
        }
        world.pass(50_000, 10_000);
        publish(&mut world, 45..46);
        let expected = if leaving == "close" { 6 } else { 46 };
        assert_eq!(world.internal_stats(TOPIC).entries, expected, "{leaving}");
        world.pass(5 * MINUTE, MINUTE);
        assert!(world.internal_stats(TOPIC).entries <= 6, "{leaving}");
    }
}

#[test]
fn a_new_topic_keeps_consumed_messages_until_a_pattern_consumer_can_have_found_it() {
    let list = say::list_topics(1, |_| {});
    let other = say::list_topics(1, |it| it.namespace = "public/other".into());
    let watch = say::watch(1, 1, "public/default", "public/default/.*", None);
    for (request, minutes, kept) in [
        (&list, 1, 45),
        (&list, 6, 5),
        (&other, 1, 5),
        (&watch, 6, 45),
    ] {
        let mut world = start(false);
        let pattern = ScriptedClient::connect(&mut world, 0);
        pattern.say(&mut world, request);
        world.pass(minutes * MINUTE, MINUTE);
        publish(&mut world, 0..45);
        consume(&mut world);
        world.pass(75_000, 5_000);
        assert_eq!(world.internal_stats(TOPIC).entries, kept, "{request:?}");
        world.pass(5 * MINUTE, MINUTE);
        assert_eq!(world.internal_stats(TOPIC).entries, 5, "{request:?}");
        assert_eq!(shown(&mut world), []);
    }
}

#[test]
fn an_eviction_takes_the_oldest_ledgers_and_nothing_that_is_claimed() {
    for is_idle in [false, true] {
        let mut world = start(is_idle);
        publish(&mut world, 0..45);
        world.pass(MINUTE, MINUTE);
        let sizes = evictable(&mut world);
        assert_eq!(sizes.len(), 5);
        world.ask(TOPIC, TopicRequest::Evict(sizes[0] + 100));
        assert_eq!(
            numbers(&read_all(&mut world, TOPIC)),
            Vec::from_iter(20..45)
        );
        assert_eq!(shown(&mut world), [(Discard::DiskSpace, 20)]);
        world.pass(5 * MINUTE, MINUTE);

        retain(&mut world, TOPIC, (60, -1));
        assert!(evictable(&mut world).is_empty());
        world.ask(TOPIC, TopicRequest::Evict(u64::MAX));
        world.apply_metadata(&policies_key(TOPIC), "{}");
        let mut client = ScriptedClient::connect(&mut world, 0);
        client.subscribe(&mut world, TOPIC, "s", false, 1);
        client.close_consumer(&mut world, 1);
        assert!(evictable(&mut world).is_empty());
        world.ask(TOPIC, TopicRequest::Evict(u64::MAX));
        assert_eq!(consume(&mut world), Vec::from_iter(20..45));
    }
}

/// One topic with a reader, and from some point on a subscription.
struct Run {
    world: World,
    reader: Option<ScriptedClient>,
    /// The time at which each message was published.
    published: Vec<u64>,
    /// The next message that the reader expects.
    next: u64,
    /// The next message that the subscription expects, once it exists.
    owed: Option<u64>,
    /// The messages that the reader or the first subscription has missed.
    missed: BTreeSet<u64>,
    /// The messages below this number may have been evicted.
    evicted: u64,
}

impl Run {
    fn miss(&mut self, numbers: std::ops::Range<u64>) {
        for number in numbers {
            let age = self.world.now.ms - self.published[number as usize];
            assert!(number < self.evicted || age >= 7 * DAY, "{number} is lost");
            self.missed.insert(number);
        }
    }

    fn read(&mut self, permits: u32) {
        let Some(reader) = &mut self.reader else {
            return;
        };
        for number in numbers(&reader.receive(&mut self.world, 1, permits)) {
            assert!(number >= self.next);
            self.miss(self.next..number);
            self.next = number + 1;
        }
    }

    fn consume(&mut self) {
        let (got, end) = (consume(&mut self.world), self.published.len() as u64);
        let first = got.first().copied().unwrap_or(end);
        match self.owed.replace(end) {
            Some(owed) => assert_eq!(first, owed),
            None => self.miss(0..first),
        }
        assert_eq!(got, Vec::from_iter(first..end));
    }

    fn step(&mut self, rng: &mut Rng) {
        let end = self.published.len() as u64;
        match rng.below(20) {
            0..=6 => {
                let count = rng.range(1, 3 * LEDGER);
                publish(&mut self.world, end..end + count);
                self.published
                    .resize((end + count) as usize, self.world.now.ms);
            }
            7..=9 => self.read(rng.range(1, 2 * LEDGER) as u32),
            10..=12 if self.owed.is_some() || rng.one_in(6) => self.consume(),
            13 if rng.one_in(3) => {
                self.world
                    .ask(TOPIC, TopicRequest::Evict(rng.range(1, 30_000)));
                self.evicted = end;
            }
            14 | 15 => self.world.pass(rng.range(1, 4) * DAY, 12 * HOUR),
            _ => self.world.pass(rng.range(1, 30) * MINUTE, 5 * MINUTE),
        }
    }
}

#[test]
fn a_message_is_missed_only_after_seven_days_or_an_eviction_and_is_then_counted() {
    let seeds = seeds(60);
    let (is_many, mut lossy) = (seeds.end - seeds.start >= 60, 0);
    for seed in seeds {
        println!("seed {seed}");
        let mut rng = Rng::new(seed);
        let mut world = start(rng.one_in(2));
        let mut run = Run {
            reader: (!rng.one_in(4)).then(|| reader(&mut world, TOPIC)),
            world,
            published: Vec::new(),
            next: 0,
            owed: None,
            missed: BTreeSet::new(),
            evicted: 0,
        };
        (0..60).for_each(|_| run.step(&mut rng));
        let end = run.published.len() as u64;
        publish(&mut run.world, end..end + 1);
        run.published.push(run.world.now.ms);
        run.read(100_000);
        run.consume();
        assert!(run.reader.is_none() || run.next == end + 1);
        let reasons = [Discard::Unclaimed, Discard::Unread, Discard::DiskSpace];
        let counted: u64 = reasons.iter().map(|it| counted(&run.world, *it)).sum();
        assert!(
            run.missed.len() as u64 <= counted && counted <= end,
            "{counted}: {:?}",
            run.missed
        );
        lossy += u64::from(!run.missed.is_empty());
    }
    assert!(!is_many || lossy >= 20, "{lossy}");
}
