//! Backlog quotas: exactly which producers are refused and which entries are evicted.

use std::collections::BTreeSet;

use vela_engine::admin::{AdminRequest, BacklogQuotaKind};
use vela_engine::metadata::grace;
use vela_proto::{ProducerAccessMode, ServerError, base_command::Type};
use vela_test_support::memory::TornWrite;

use super::restart::small;
use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::scenario::{NAMESPACE, policies_key};

const EVERY: u64 = 1000;
const HOLD: &str = "producer_request_hold";
const EXCEPTION: &str = "producer_exception";
const EVICT: &str = "consumer_backlog_eviction";
const HELD: Option<ServerError> = Some(ServerError::ProducerBlockedQuotaExceededError);
const FAILED: Option<ServerError> = Some(ServerError::ProducerBlockedQuotaExceededException);

/// Builds a namespace policy document with one backlog quota.
pub fn quota(kind: BacklogQuotaKind, limit: i64, policy: &str) -> String {
    let quota = format!(r#"{{"limitSize":{limit},"limitTime":{limit},"policy":"{policy}"}}"#);
    format!(r#"{{"backlog_quota_map":{{"{}":{quota}}}}}"#, kind.name())
}

/// A topic with the subscriptions `s0` and `s1`, and entries of one size in small ledgers.
struct Scene {
    world: World,
    topic: String,
    client: ScriptedClient,
    /// The ledger id, entry id and publish time of each published entry.
    sent: Vec<(u64, u64, u64)>,
}

impl Scene {
    fn new() -> Scene {
        let mut config = small();
        config.settings.backlog_quota_check_interval_ms = Some(EVERY);
        config.settings.keep_alive_interval_seconds = 0;
        config.settings.policy_grace_ms = 10 * EVERY;
        let mut world = World::new(config);
        let (topic, client) = (
            world.topic_on(1, "t"),
            ScriptedClient::connect(&mut world, 0),
        );
        let mut scene = Scene {
            world,
            topic,
            client,
            sent: Vec::new(),
        };
        scene.subscribe();
        scene
    }

    fn subscribe(&mut self) {
        for id in 0..2 {
            self.client
                .subscribe(&mut self.world, &self.topic, &format!("s{id}"), false, id);
        }
    }

    fn crash(&mut self) {
        self.world.crash(|_, _| TornWrite::Nothing);
        self.client = ScriptedClient::connect(&mut self.world, 0);
        self.subscribe();
    }

    /// Opens producer 1, and returns the error if it is refused.
    fn open(&mut self) -> Option<ServerError> {
        let producer = say::producer(&self.topic, 1, self.client.request(), None);
        self.client.say(&mut self.world, &producer);
        let answer = self.client.next(&mut self.world).command;
        assert_ne!(answer.error.is_some(), answer.producer_success.is_some());
        match answer.error.map(|error| error.error.try_into().unwrap()) {
            // Retry, because the backlog's size is still being measured.
            Some(ServerError::ServiceNotReady) => self.open(),
            error => error,
        }
    }

    fn publish(&mut self, count: u64) {
        for _ in 0..count {
            self.client.send(&mut self.world, 1, 0, &"x".repeat(1000));
            let receipt = self.client.expect(&mut self.world, Type::SendReceipt);
            let id = receipt.command.send_receipt.unwrap().message_id.unwrap();
            self.sent
                .push((id.ledger_id, id.entry_id, self.world.now.wall_ms));
        }
    }

    fn ack(&mut self, sub: u64, number: usize) {
        let id = say::id(self.sent[number].0, self.sent[number].1);
        self.client.ack(&mut self.world, sub, vec![id], false);
        self.world.run_until_idle();
    }

    /// Waits for one quota check, and returns whether it closed the producer.
    fn check(&mut self) -> bool {
        self.world.pass(EVERY, EVERY);
        self.client.listen(&mut self.world);
        let closed = !self.client.kinds().is_empty();
        if closed {
            self.client.expect(&mut self.world, Type::CloseProducer);
        }
        closed
    }

    fn backlogs(&mut self) -> [usize; 2] {
        let stats = self.world.stats(&self.topic);
        ["s0", "s1"].map(|name| stats.subscriptions[name].backlog as usize)
    }
}

#[test]
fn statistics_say_who_holds_producers_back_and_the_topic_has_the_last_word() {
    let mut scene = Scene::new();
    assert_eq!(scene.open(), None);
    scene.publish(8);
    scene.ack(0, 0);
    // A producer that waits for exclusive access must not inherit the topic from the closed producer.
    let mut second = ScriptedClient::connect(&mut scene.world, 1);
    let mut waiting = say::producer(&scene.topic, 1, 7, None);
    waiting.producer.as_mut().unwrap().producer_access_mode =
        Some(ProducerAccessMode::WaitForExclusive as i32);
    second.say(&mut scene.world, &waiting);
    second.expect(&mut scene.world, Type::ProducerSuccess);
    scene
        .world
        .apply_metadata(NAMESPACE, quota(BacklogQuotaKind::Size, 5000, HOLD));
    let _answer = scene.world.request(1, AdminRequest::CheckQuotas);
    scene.world.pass(1, 1);
    scene.client.expect(&mut scene.world, Type::CloseProducer);
    assert_eq!(Some(second.error(&mut scene.world, 7).0), HELD);
    let since = scene.world.now.wall_ms;
    scene.check();
    let stats = scene.world.stats(&scene.topic);
    let found = stats.quota.exceeded.unwrap();
    assert_eq!(
        (found.limit, found.actual, found.since_ms),
        (5000, stats.storage_size, since)
    );
    assert_eq!(found.subscription, "s1");
    let own =
        |kind, limit| quota(kind, limit, EXCEPTION).replace("backlog_quota_map", "backLogQuotaMap");
    for (policy, expected) in [
        (own(BacklogQuotaKind::Age, 1000), HELD),
        (own(BacklogQuotaKind::Size, 6000), FAILED),
        (own(BacklogQuotaKind::Size, -1), None),
    ] {
        scene
            .world
            .apply_metadata(&policies_key(&scene.topic), &policy);
        assert_eq!(scene.open(), expected, "{policy}");
    }
}

#[test]
fn a_suspended_quota_waits_for_one_whole_grace_period_and_never_again() {
    let mut scene = Scene::new();
    scene.open();
    scene.publish(8);
    let stored = grace::suspend(&quota(BacklogQuotaKind::Size, 5000, HOLD).into()).unwrap();
    scene
        .world
        .put_metadata(vela_metadata::Table::Grace.all(), grace::GRACE_RUNNING);
    scene.world.put_metadata(NAMESPACE, stored.as_bytes());
    for _ in 0..2 {
        scene.crash();
        assert_eq!(scene.open(), None);
        assert!(!(0..9).any(|_| scene.check()));
    }
    assert!((0..2).any(|_| scene.check()));
    scene.crash();
    assert_eq!(scene.open(), HELD);
}

/// A test scenario together with a model of its expected state.
struct Model {
    scene: Scene,
    kind: BacklogQuotaKind,
    limit: u64,
    policy: &'static str,
    entry_bytes: u64,
    unacked: [BTreeSet<usize>; 2],
    connected: bool,
    /// The numbers of evicted entries, closed producers and rejected producers.
    seen: [usize; 3],
}

impl Model {
    /// If the quota is exceeded: the first entry that an eviction leaves.
    fn exceeded(&self) -> Option<usize> {
        let first = *self.unacked.iter().filter_map(|left| left.first()).min()?;
        let (sent, now) = (&self.scene.sent, self.scene.world.now.wall_ms);
        match self.kind {
            BacklogQuotaKind::Size => ((sent.len() - first) as u64 * self.entry_bytes
                >= self.limit)
                .then(|| sent.len() - (self.limit * 9 / 10 / self.entry_bytes) as usize),
            BacklogQuotaKind::Age => {
                let old = sent.partition_point(|(.., at)| at + self.limit * 1000 < now);
                (old > first).then_some(old)
            }
        }
    }

    fn refusal(&self) -> Option<ServerError> {
        self.exceeded().and(match self.policy {
            HOLD => HELD,
            EXCEPTION => FAILED,
            _ => None,
        })
    }

    fn check(&mut self) {
        let closed = self.scene.check();
        assert_eq!(closed, self.connected && self.refusal().is_some());
        self.connected &= !closed;
        self.seen[1] += usize::from(closed);
        if let Some(kept) = self.exceeded().filter(|_| self.policy == EVICT) {
            for left in &mut self.unacked {
                self.seen[0] += left.range(..kept).count();
                left.retain(|number| *number >= kept);
            }
        }
    }

    fn step(&mut self, rng: &mut Rng) {
        match rng.below(20) {
            0..=6 if self.connected => {
                let from = self.scene.sent.len();
                self.scene.publish(rng.range(1, 4));
                for left in &mut self.unacked {
                    left.extend(from..self.scene.sent.len());
                }
            }
            0..=6 => {
                let refusal = self.scene.open();
                assert_eq!(refusal, self.refusal());
                self.connected = refusal.is_none();
                self.seen[2] += usize::from(!self.connected);
            }
            7..=13 => {
                let sub = rng.below(2);
                for _ in 0..rng.range(1, 8) {
                    let left = &mut self.unacked[sub as usize];
                    // Some acknowledgments are out of order and leave holes.
                    let next = if rng.one_in(4) {
                        left.pop_last()
                    } else {
                        left.pop_first()
                    };
                    next.inspect(|number| self.scene.ack(sub, *number));
                }
            }
            14 => {
                self.scene.crash();
                self.connected = false;
                self.check();
            }
            _ => self.check(),
        }
        assert_eq!(
            self.scene.backlogs(),
            self.unacked.each_ref().map(BTreeSet::len)
        );
    }
}

#[test]
fn quotas_do_exactly_what_a_model_says() {
    let seeds = seeds(60);
    let many = seeds.end - seeds.start >= 60;
    let mut seen = [0; 3];
    for seed in seeds {
        println!("seed {seed}");
        let mut rng = Rng::new(seed);
        let mut scene = Scene::new();
        let (kind, limit) = match rng.one_in(2) {
            true => (BacklogQuotaKind::Size, rng.range(1, 20_000)),
            false => (BacklogQuotaKind::Age, rng.range(1, 4)),
        };
        if kind == BacklogQuotaKind::Size && seed % 2 == 1 {
            // Use a tiny in-memory index, so that nearly all entries are moved to sorted tables.
            scene.world.config.shard.extents = 4;
            scene.crash();
        }
        let policy = rng.pick(&[HOLD, EXCEPTION, EVICT]).unwrap();
        scene
            .world
            .apply_metadata(NAMESPACE, quota(kind, limit as i64, policy));
        scene.open();
        scene.publish(1);
        let entry_bytes = scene.world.stats(&scene.topic).storage_size;
        let unacked = [[0].into(), [0].into()];
        let mut model = Model {
            scene,
            kind,
            limit,
            policy,
            entry_bytes,
            unacked,
            connected: true,
            seen,
        };
        for _ in 0..80 {
            model.step(&mut rng);
        }
        seen = model.seen;
    }
    assert!(!many || seen.iter().all(|count| *count > 30), "{seen:?}");
}

#[test]
fn checks_are_counted_without_any_quota() {
    use vela_engine::PerCoreBrokerEngine as _;
    let mut world = Scene::new().world;
    world.pass(3 * EVERY, EVERY);
    assert_eq!(world.engine(1).stats().quota_checks.count(), 3);
}

#[test]
fn a_quota_lets_a_producer_complete_its_chunked_message_within_a_bound() {
    for (chunks, stored) in [(3, 3), (1000, 256)] {
        let mut scene = Scene::new();
        assert_eq!(scene.open(), None);
        let Scene { world, client, .. } = &mut scene;
        for number in 0..=chunks.min(300) {
            crate::jobs::send_chunk(world, client, number, chunks);
            if number == 0 {
                world.apply_metadata(NAMESPACE, quota(BacklogQuotaKind::Size, 1, HOLD));
                world.pass(20 * EVERY, EVERY);
            }
        }
        let mut kinds = client.settled_kinds(world);
        assert_eq!(kinds.pop(), Some(Type::CloseProducer));
        assert_eq!(kinds, vec![Type::SendReceipt; stored]);
    }
}

#[test]
fn an_abandoned_chunk_does_not_make_a_quota_refuse_producers() {
    let mut scene = Scene::new();
    assert_eq!(scene.open(), None);
    let Scene { world, client, .. } = &mut scene;
    crate::jobs::send_chunk(world, client, 0, 2);
    client.send_many(world, 1..10, "m");
    for consumer in 0..2 {
        let got = client.receive(world, consumer, 100);
        client.ack_all(world, consumer, &got);
    }
    world.apply_metadata(NAMESPACE, quota(BacklogQuotaKind::Size, 1, HOLD));
    world.pass(20 * EVERY, EVERY);
    assert_eq!(client.settled_kinds(world), [Type::SendReceipt; 10]);
}
