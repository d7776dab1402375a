//! Message TTL: expired messages count as acknowledged, younger ones stay, and consumers are otherwise unaffected.

use std::collections::{BTreeMap, BTreeSet};

use vela_engine::admin::{BacklogQuotaKind, SubscriptionStats};
use vela_engine::metadata::grace;
use vela_proto::command_subscribe::SubType;
use vela_proto::{MessageIdData, base_command::Type};
use vela_test_support::memory::TornWrite;

use super::restart::small;
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::scenario::{NAMESPACE, policies_key};
use vela_simulator::{SimulatedBrokerConfig, SimulatedConnectionHandle, World};

/// The interval between two expiry checks, and the TTL.
const EVERY: u64 = 1000;
const TTL: u64 = 10_000;

fn config() -> SimulatedBrokerConfig {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.message_expiry_check_interval_ms = EVERY;
    config
}

fn stats(world: &mut World, topic: &str) -> BTreeMap<String, SubscriptionStats> {
    world.stats(topic).subscriptions
}

fn backlog(world: &mut World, topic: &str) -> u64 {
    stats(world, topic)["s"].backlog
}

fn set_ttl(world: &mut World, seconds: u64) {
    let policy = format!(r#"{{"message_ttl_in_seconds": {seconds}}}"#);
    world.apply_metadata(NAMESPACE, policy);
}

#[test]
fn old_messages_leave_every_durable_subscription_and_no_consumer_is_closed() {
    let (mut world, topic, mut client) = World::new(config()).with_producer(1);
    client.subscribe(&mut world, &topic, "s", true, 1);
    client.subscribe(&mut world, &topic, "exclusive", false, 2);
    client.subscribe(&mut world, &topic, "idle", false, 3);
    let reader = vela_proto::CommandSubscribe {
        durable: Some(false),
        ..say::subscribe(&topic, "reader", false, 4, 90)
    };
    client.subscribe_with(&mut world, reader);
    for consumer in [1, 2] {
        client.flow(&mut world, consumer, 10);
    }
    client.publish_many(&mut world, 0..3, "old");
    let held = client.messages(&mut world);
    assert_eq!(held.len(), 6);
    set_ttl(&mut world, TTL / 1000);
    world.pass(TTL - EVERY, EVERY);
    assert_eq!(backlog(&mut world, &topic), 3, "they are young");
    world.pass(2 * EVERY, EVERY);
    let now = world.now.wall_ms;
    let after = stats(&mut world, &topic);
    for name in ["s", "exclusive", "idle"] {
        let sub = &after[name];
        assert_eq!((sub.backlog, sub.unacked, sub.expired), (0, 0, 3), "{name}");
        assert!(sub.last_expired_ms + 2 * EVERY >= now, "{name}");
    }
    assert_eq!((after["reader"].backlog, after["reader"].expired), (3, 0));
    assert_eq!(after["s"].consumers[0].permits, 7);
    // Acknowledging an expired message, or requesting its redelivery, is no error.
    let of = |consumer| held.iter().filter(move |got| got.consumer == consumer);
    client.ack(
        &mut world,
        1,
        of(1).map(DeliveredTestMessage::id).collect(),
        false,
    );
    client.ack(
        &mut world,
        2,
        of(2).map(DeliveredTestMessage::id).take(1).collect(),
        false,
    );
    for consumer in [1, 2] {
        client.say(&mut world, &say::redeliver(consumer, Vec::new(), None));
    }
    assert!(client.texts(&mut world).is_empty());
    client.publish(&mut world, 1, 3, "new");
    assert_eq!(client.texts(&mut world), ["new", "new"]);
    assert!(!client.kinds().contains(&Type::CloseConsumer));
}

#[test]
fn messages_from_a_clock_that_is_ahead_expire_by_the_brokers_clock() {
    let mut config = config();
    config.settings.policies.ttl_seconds = 10;
    config.settings.managed_ledger_max_entries_per_ledger = 2;
    let (mut world, topic, mut client) = World::new(config).with_producer(0);
    client.subscribe(&mut world, &topic, "s", true, 1);
    for sequence in 0..3 {
        // The broker reads the SEND when its own clock is right again.
        world.now.wall_ms += 1000 * TTL;
        client.send(&mut world, 1, sequence, "ahead");
        world.now.wall_ms -= 1000 * TTL;
    }
    world.run_until_idle();
    world.pass(TTL - EVERY, EVERY);
    assert_eq!(backlog(&mut world, &topic), 3);
    world.pass(3 * EVERY, EVERY);
    assert_eq!(backlog(&mut world, &topic), 0);
}

/// A consumer at its limit of unacknowledged messages resumes when they expire.
#[test]
fn who_was_blocked_by_old_messages_goes_on() {
    let mut config = config();
    config.settings.policies.max_unacked_per_consumer = 2;
    config.settings.policies.ttl_seconds = 10;
    let (mut world, topic, mut client) = World::new(config).with_producer(0);
    client.consume(&mut world, &topic, "s", true, 1, 10);
    for text in ["a", "b"] {
        client.send(&mut world, 1, 0, text);
    }
    assert_eq!(client.texts(&mut world), ["a", "b"]);
    world.pass(TTL / 2, EVERY);
    client.send(&mut world, 1, 0, "c");
    assert!(client.texts(&mut world).is_empty());
    world.pass(TTL / 2 + EVERY, EVERY);
    assert_eq!(client.texts(&mut world), ["c"]);
}

/// The topic's policy overrides the namespace's, which overrides the setting; a policy of 0 overrides too.
#[test]
fn policies_win() {
    let mut config = config();
    config.settings.policies.ttl_seconds = 10;
    let (mut world, topic, mut client) = World::new(config).with_producer(1);
    client.subscribe(&mut world, &topic, "s", true, 1);
    let mut expires = |world: &mut World| {
        client.publish(world, 1, 0, "m");
        world.pass(TTL + 2 * EVERY, EVERY);
        backlog(world, &topic) == 0
    };
    assert!(expires(&mut world));
    set_ttl(&mut world, 0);
    assert!(!expires(&mut world));
    let key = policies_key(&topic);
    world.put_metadata(&key, br#"{"messageTTLInSeconds": 10}"#);
    assert!(expires(&mut world));
    world.put_metadata(&key, br#"{"messageTTLInSeconds": 1000}"#);
    set_ttl(&mut world, 10);
    assert!(!expires(&mut world));
}

/// A check reads only a few entries of a long backlog, and expired ledgers are deleted.
#[test]
fn the_first_young_message_is_found_without_reading_them_all() {
    let mut config = small();
    config.settings.message_expiry_check_interval_ms = EVERY;
    let (mut world, topic, mut client) = World::new(config).with_producer(1);
    client.subscribe(&mut world, &topic, "s", true, 1);
    let text = "w".repeat(3000);
    for sequence in 0..200 {
        client.publish(&mut world, 1, sequence, &text);
        world.advance(100);
    }
    let reads = world.reads_done;
    set_ttl(&mut world, TTL / 1000);
    world.pass(EVERY, EVERY);
    let left = backlog(&mut world, &topic);
    assert!((85..=100).contains(&left), "{left}");
    let reads = world.reads_done - reads;
    assert!(
        (1..=20).contains(&reads),
        "{reads} of 200 entries were read"
    );
    let internal = world.internal_stats(&topic);
    assert!(internal.entries < left + 10, "{}", internal.entries);
}

#[test]
fn a_suspended_ttl_waits_once_and_what_has_expired_stays_so() {
    let mut config = config();
    config.settings.policy_grace_ms = 5 * TTL;
    // The default must not apply while the policy that overrides it is suspended.
    config.settings.policies.ttl_seconds = 5;
    let mut world = World::new(config);
    let topic = world.topic_on(1, "t");
    let send = |world: &mut World| {
        let mut client = ScriptedClient::producing(world, 0, &topic);
        client.subscribe(world, &topic, "s", true, 1);
        client.publish(world, 1, 0, "m");
    };
    send(&mut world);
    let stored = grace::suspend(&r#"{"message_ttl_in_seconds": 10}"#.into()).unwrap();
    world.put_metadata(vela_metadata::Table::Grace.all(), grace::GRACE_RUNNING);
    world.put_metadata(NAMESPACE, stored.as_bytes());
    world.crash(|_, _| TornWrite::Nothing);
    world.pass(5 * TTL - EVERY, EVERY);
    assert_eq!(backlog(&mut world, &topic), 1, "it is suspended");
    world.pass(2 * EVERY, EVERY);
    assert_eq!(backlog(&mut world, &topic), 0, "it has waited");
    send(&mut world);
    world.crash(|_, _| TornWrite::Nothing);
    assert_eq!(backlog(&mut world, &topic), 1);
    world.pass(TTL + 2 * EVERY, EVERY);
    assert_eq!(backlog(&mut world, &topic), 0, "it has acted before");
}

const SUBSCRIPTIONS: [(&str, SubType, [u64; 2]); 3] = [
    ("s", SubType::Shared, [1, 2]),
    ("k", SubType::KeyShared, [3, 4]),
    ("f", SubType::Failover, [5, 6]),
];

/// A randomized run with consumers of all subscription types.
struct Run {
    world: World,
    rng: Rng,
    topic: String,
    peer: Option<SimulatedConnectionHandle>,
    /// When each message was published, by its number.
    published: Vec<u64>,
    stored: BTreeSet<usize>,
    held: Vec<(u64, MessageIdData, usize)>,
    /// The acknowledged messages of each subscription.
    acked: [BTreeSet<usize>; 3],
}

impl Run {
    fn connect(&mut self) {
        let mut client = ScriptedClient::producing(&mut self.world, 0, &self.topic);
        for (name, kind, consumers) in SUBSCRIPTIONS {
            for consumer in consumers {
                let request = client.request();
                let subscribe = vela_proto::CommandSubscribe {
                    sub_type: kind as i32,
                    ..say::subscribe(&self.topic, name, true, consumer, request)
                };
                client.subscribe_with(&mut self.world, subscribe);
            }
        }
        self.peer = Some(client.peer);
        self.held.clear();
    }

    fn step(&mut self) {
        let Some(peer) = self.peer else {
            return self.connect();
        };
        let consumer = self.rng.range(1, 6);
        match self.rng.below(100) {
            0..=49 => self.world.random_step(&mut self.rng),
            50..=64 => {
                let number = self.published.len();
                let (time, key) = (self.world.now.wall_ms, (number % 7).to_string());
                self.published.push(time);
                let text = number.to_string();
                let sequence = number as u64;
                let frame = say::send_keyed(1, sequence, None, time, Some(&key), text.as_bytes());
                self.world.feed(peer, &frame);
            }
            65..=76 => {
                let permits = self.rng.range(1, 5) as u32;
                self.world
                    .feed(peer, &say::bytes(&say::flow(consumer, permits)));
            }
            77..=87 if !self.held.is_empty() => {
                let at = self.rng.below(self.held.len() as u64) as usize;
                let (consumer, id, number) = self.held.swap_remove(at);
                self.acked[(consumer as usize - 1) / 2].insert(number);
                let ack = say::ack(consumer, vec![id], false, None);
                self.world.feed(peer, &say::bytes(&ack));
            }
            88..=89 => {
                let redeliver = say::redeliver(consumer, Vec::new(), None);
                self.world.feed(peer, &say::bytes(&redeliver));
            }
            90..=98 => {
                let ms = self.rng.range(1, EVERY);
                self.world.advance(ms);
            }
            99 if self.rng.one_in(5) => {
                self.world.crash(|_, _| TornWrite::Nothing);
                self.world.wake_all();
                self.peer = None;
            }
            _ => {}
        }
        self.listen();
    }

    fn listen(&mut self) {
        let Some(peer) = self.peer else { return };
        assert!(self.world.is_open(peer), "the broker closed a connection");
        for incoming in self.world.take(peer) {
            assert_ne!(incoming.command.r#type, Type::CloseConsumer as i32);
            if let Some(got) = DeliveredTestMessage::from(&incoming) {
                let number = got.text().parse().unwrap();
                self.held.push((got.consumer, got.id(), number));
            } else if let Some(receipt) = incoming.command.send_receipt {
                self.stored.insert(receipt.sequence_id as usize);
            }
        }
    }

    /// Returns how many messages have expired, and how many were left.
    fn finish(mut self) -> (u64, usize) {
        self.world.pass(2 * EVERY, EVERY);
        self.listen();
        for core in 0..2 {
            self.world.engine(core).audit().unwrap();
        }
        let stats = stats(&mut self.world, &self.topic);
        if let Some(peer) = self.peer {
            self.world.cut(peer);
        }
        let oldest = self.world.now.wall_ms - TTL;
        let mut left = 0;
        for ((name, ..), acked) in SUBSCRIPTIONS.iter().zip(&self.acked) {
            let mut client = ScriptedClient::connect(&mut self.world, 0);
            client.consume(&mut self.world, &self.topic, name, true, 1, 100_000);
            let mut got = BTreeSet::new();
            loop {
                // The consumer may hold only a few messages at a time.
                let some = client.messages(&mut self.world);
                if some.is_empty() {
                    break;
                }
                got.extend(some.iter().map(|got| got.text().parse::<usize>().unwrap()));
                let ids = some.iter().map(DeliveredTestMessage::id).collect();
                client.ack(&mut self.world, 1, ids, false);
            }
            let old = got.iter().find(|n| self.published[**n] + EVERY < oldest);
            assert_eq!(old, None, "{name} still has an old message");
            let mut young = self.stored.difference(acked);
            let lost = young.find(|n| self.published[**n] >= oldest && !got.contains(n));
            assert_eq!(lost, None, "{name} has lost a young message");
            left += got.len();
        }
        (stats.values().map(|sub| sub.expired).sum(), left)
    }
}

#[test]
fn nothing_young_goes_and_nothing_old_stays() {
    let seeds = seeds(100);
    let many = seeds.end - seeds.start >= 100;
    let (mut expired, mut left) = (0, 0);
    for seed in seeds {
        println!("seed {seed}");
        let mut config = config();
        config.settings.backlog_quota_check_interval_ms = Some(EVERY);
        config.settings.active_consumer_failover_delay_time_millis = 0;
        config.settings.managed_ledger_max_entries_per_ledger = 10;
        config.settings.policies.max_unacked_per_consumer = 8;
        let mut world = World::new(config);
        // An age-based backlog quota with eviction must behave like a TTL.
        if seed % 3 == 2 {
            let quota = super::quotas::quota(
                BacklogQuotaKind::Age,
                TTL as i64 / 1000,
                "consumer_backlog_eviction",
            );
            world.apply_metadata(NAMESPACE, &quota);
        } else {
            set_ttl(&mut world, TTL / 1000);
        }
        let mut run = Run {
            topic: world.topic_on(1, "t"),
            world,
            rng: Rng::new(seed),
            peer: None,
            published: Vec::new(),
            stored: BTreeSet::new(),
            held: Vec::new(),
            acked: Default::default(),
        };
        for _ in 0..run.rng.range(500, 1500) {
            run.step();
        }
        if run.peer.is_none() {
            run.connect();
        }
        let done = run.finish();
        expired += done.0;
        left += done.1;
    }
    println!("{expired} expired, {left} left");
    assert!(!many || expired > 1000 && left > 1000);
}
