//! Tests that no gauge becomes stale. Clients, policies and an operator act on a topic at random.
//! After each action, [`check`] recomputes the gauges entry by entry, from the log's records and
//! from what the clients have seen.

mod check;

use std::collections::{BTreeMap, BTreeSet};

use bytes::BytesMut;
use vela_engine::admin::{BacklogQuotaKind, CursorResetTarget, SubscriptionRequest, TopicRequest};
use vela_log::Position;
use vela_log::wal::{LedgerOffloadWatermark, OffloadState, Wal as _};
use vela_proto::command_subscribe::SubType;
use vela_proto::{
    CommandSend, CommandSubscribe, MessageIdData, MessageMetadata, ProducerAccessMode,
    base_command::Type,
};

use super::quotas::quota;
use super::restart::small;
use vela_simulator::World;
use vela_simulator::client::transactions::{self as txn, ClientTxnId};
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds_with_fresh};
use vela_simulator::scenario::NAMESPACE;

/// All entries have this size, so that the index's averages are exact. `backlog_sizes` has entries of different sizes.
const ENTRY_BYTES: u64 = 100;
const MAX_UNACKED: u64 = 12;
const QUOTA_BYTES: u64 = 15 * ENTRY_BYTES;
const QUOTA_SECONDS: u64 = 8;
/// The dispatch rate limit, in messages per second.
const DISPATCH_RATE: u64 = 2;
const TXN_TIMEOUT_MS: u64 = 86_400_000;
/// The producer that waits for exclusive access.
const WAITER: &str = "waiter";
const REPLICATOR: &str = "pulsar.repl.east-->standalone";
/// The one subscription that is not durable.
const READER: &str = "reader";
const SUBSCRIPTIONS: [(&str, SubType); 4] = [
    ("shared", SubType::Shared),
    ("keyed", SubType::KeyShared),
    ("failover", SubType::Failover),
    (READER, SubType::Shared),
];

/// A published entry for which a receipt was received.
struct Sent {
    /// A bit set with one bit for each of the entry's messages.
    messages: i64,
    published_ms: u64,
    /// The delivery time, or 0 if the entry is not delayed.
    due_ms: u64,
    txn: Option<ClientTxnId>,
}

/// A connected producer.
struct Producer {
    name: &'static str,
    connected_ms: u64,
    is_ready: bool,
}

/// A connected consumer, named by its id.
struct Consumer {
    subscription: &'static str,
    /// The permits granted minus the messages received.
    permits: i64,
    /// The number of messages omitted from partly delivered batches. The broker may reclaim that
    /// many permits.
    left_out: i64,
    /// The entries that the consumer has received and not returned for redelivery.
    held: Vec<Position>,
    /// The value from the last ACTIVE_CONSUMER_CHANGE.
    is_active: bool,
}

struct Run {
    world: World,
    topic: String,
    client: ScriptedClient,
    rng: Rng,
    sent: BTreeMap<Position, Sent>,
    consumers: BTreeMap<u64, Consumer>,
    producers: BTreeMap<u64, Producer>,
    txn: Option<ClientTxnId>,
    /// The number of the last transaction, and when it was opened.
    last_txn: (u64, u64),
    /// The entries that transaction aborts have returned for redelivery.
    given_back: BTreeSet<Position>,
    has_rate: bool,
    /// The ledgers that were closed by this time may have been offloaded.
    offloaded_ms: u64,
    quota: Option<BacklogQuotaKind>,
}

fn id(at: Position) -> MessageIdData {
    say::id(at.ledger as u64, at.entry as u64)
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut config = small();
        let settings = &mut config.settings;
        settings.keep_alive_interval_seconds = 0;
        settings.active_consumer_failover_delay_time_millis = 0;
        settings.policies.inactive.delete = false;
        settings.message_expiry_check_interval_ms = 1000;
        settings.retention_check_interval_ms = 1000;
        settings.backlog_quota_check_interval_ms = Some(1000);
        settings.is_delayed_delivery_deliver_at_time_strict = true;
        settings.delayed_delivery_max_entries_in_memory = [4, 1000][seed as usize % 2];
        settings.policies.max_unacked_per_consumer = MAX_UNACKED as u32;
        settings.policies.max_unacked_per_subscription = 2 * MAX_UNACKED as u32;
        settings.policies.deduplication = seed.is_multiple_of(3);
        let (world, topic, client) = World::new(config).with_client(1);
        let mut run = Run {
            world,
            topic,
            client,
            rng: Rng::new(seed),
            sent: BTreeMap::new(),
            consumers: BTreeMap::new(),
            producers: BTreeMap::new(),
            last_txn: (0, 0),
            given_back: BTreeSet::new(),
            has_rate: false,
            offloaded_ms: 0,
            txn: None,
            quota: None,
        };
        run.open(1, "first");
        run
    }

    fn open(&mut self, id: u64, name: &'static str) {
        let mut command = say::producer(&self.topic, id, id, Some(name));
        command.producer.as_mut().unwrap().producer_access_mode =
            (name == WAITER).then_some(ProducerAccessMode::WaitForExclusive as i32);
        self.client.say(&mut self.world, &command);
        let producer = Producer {
            name,
            connected_ms: self.world.now.wall_ms,
            is_ready: self
                .client
                .producer_success(&mut self.world)
                .producer_ready(),
        };
        self.producers.insert(id, producer);
    }

    fn close(&mut self, id: u64) {
        self.client.close_producer(&mut self.world, id);
        self.producers.remove(&id);
    }

    /// Sorts all blocks into tables, and reports the closed ledgers as offloaded.
    fn offload(&mut self) {
        let ((core, shard), now) = (self.world.home(&self.topic), self.world.now);
        let state = OffloadState {
            sort_through: self.world.wal(shard).committed(),
            gone_through: Some(LedgerOffloadWatermark {
                sort: u64::MAX,
                closed_ms: now.wall_ms,
            }),
            ..OffloadState::default()
        };
        self.world
            .engine_mut(core)
            .offload_changed(shard, state, now);
        self.offloaded_ms = now.wall_ms;
    }

    /// Runs until the simulation is idle, and records the frames that the clients received.
    fn settle(&mut self) {
        self.client.settle(&mut self.world);
        for incoming in std::mem::take(&mut self.client.inbox) {
            if let Some(got) = DeliveredTestMessage::from(&incoming) {
                let at = Position::new(got.ledger as i64, got.entry as i64);
                let all = self.sent[&at].messages;
                let open = all & got.ack_set.first().unwrap_or(&all);
                self.take_back(self.consumers[&got.consumer].subscription, at);
                let consumer = self.consumers.get_mut(&got.consumer).unwrap();
                consumer.permits -= i64::from(open.count_ones());
                consumer.left_out += i64::from((all ^ open).count_ones());
                consumer.held.push(at);
                let is_due = self.sent[&at].due_ms <= self.world.now.wall_ms;
                assert!(
                    is_due || consumer.subscription == "failover",
                    "{at} is early"
                );
            }
            let command = incoming.command;
            if let Some(close) = command.close_producer {
                self.producers.remove(&close.producer_id);
            }
            if let Some(success) = command.producer_success {
                self.producers
                    .get_mut(&success.request_id)
                    .unwrap()
                    .is_ready = true;
            }
            if let Some(close) = command.close_consumer {
                self.consumers.remove(&close.consumer_id);
            }
            if let Some(change) = command.active_consumer_change {
                let consumer = self.consumers.entry(change.consumer_id);
                consumer.and_modify(|it| it.is_active = change.is_active());
            }
        }
    }

    fn take_back(&mut self, subscription: &str, at: Position) {
        let consumers = self.consumers.values_mut();
        for consumer in consumers.filter(|it| it.subscription == subscription) {
            consumer.held.retain(|held| *held != at);
        }
    }

    fn publish(&mut self, count: u32, delay_ms: u64, txn: Option<ClientTxnId>) {
        if !self.producers.contains_key(&1) {
            self.open(1, "again");
        }
        let (published_ms, sequence_id) = (self.world.now.wall_ms, self.sent.len() as u64);
        let due_ms = if delay_ms > 0 {
            published_ms + delay_ms
        } else {
            0
        };
        let (txnid_most_bits, txnid_least_bits) = txn.unzip();
        let metadata = MessageMetadata {
            sequence_id,
            publish_time: published_ms,
            partition_key: Some(self.rng.below(8).to_string()),
            num_messages_in_batch: (count > 1).then_some(count as i32),
            deliver_at_time: (due_ms > 0).then_some(due_ms as i64),
            txnid_most_bits,
            txnid_least_bits,
            ..Default::default()
        };
        let command = CommandSend {
            producer_id: 1,
            sequence_id,
            num_messages: metadata.num_messages_in_batch,
            txnid_most_bits,
            txnid_least_bits,
            ..Default::default()
        };
        let mut head = BytesMut::new();
        vela_codec::entry::write(&metadata, &[], &mut head);
        let frame = say::send_frame(command, &metadata, &[7; ENTRY_BYTES as usize][head.len()..]);
        self.world.feed(self.client.peer, &frame);
        let (_, ledger, entry) = self.client.receipt(&mut self.world);
        let sent = Sent {
            messages: (1 << count) - 1,
            published_ms,
            due_ms,
            txn,
        };
        self.sent
            .insert(Position::new(ledger as i64, entry as i64), sent);
    }

    fn join(&mut self, (subscription, kind): (&'static str, SubType), permits: u32) {
        let id = self.client.request();
        let subscribe = CommandSubscribe {
            sub_type: kind as i32,
            durable: Some(subscription != READER),
            consumer_name: Some(id.to_string()),
            ..say::subscribe(&self.topic, subscription, true, id, id)
        };
        self.client.subscribe_with(&mut self.world, subscribe);
        self.client.flow(&mut self.world, id, permits);
        let consumer = Consumer {
            subscription,
            permits: permits.into(),
            left_out: 0,
            held: Vec::new(),
            is_active: false,
        };
        self.consumers.insert(id, consumer);
    }

    fn recent_entry(&mut self) -> Option<Position> {
        self.rng
            .pick(&Vec::from_iter(self.sent.keys().rev().take(20).copied()))
    }

    /// Performs a random action of a random consumer. Returns `None` if there is no consumer or no
    /// suitable entry.
    fn consume(&mut self) -> Option<()> {
        let number = self
            .rng
            .pick(&Vec::from_iter(self.consumers.keys().copied()))?;
        let (any, request) = (self.recent_entry()?, self.client.request());
        let consumer = self.consumers.get_mut(&number)?;
        let held = self
            .rng
            .pick(&consumer.held[consumer.held.len().saturating_sub(8)..]);
        // Readers do not acknowledge partial batches here, because the log has no ack sets of
        // theirs to compare with.
        let in_part = consumer.subscription != READER && self.rng.one_in(2);
        let part = held.map(|at| {
            let left = self.sent[&at].messages & !(1 << self.rng.below(3));
            let ack_set = Vec::from_iter((in_part && left > 1).then_some(left));
            MessageIdData { ack_set, ..id(at) }
        });
        let command = match self.rng.below(24) {
            0..5 => {
                consumer.permits += 8;
                say::flow(number, 8)
            }
            5..9 => say::ack(number, vec![part?], self.rng.one_in(5), None),
            9..11 => say::ack(
                number,
                consumer.held.iter().copied().map(id).collect(),
                false,
                None,
            ),
            // Applications cancel a delayed message by its id.
            11..13 => say::ack(number, vec![id(any)], false, None),
            // Readers do not acknowledge in transactions here, because the log does not record
            // their reservations.
            13..18 if consumer.subscription == READER => return None,
            13..15 => txn::ack(self.txn?, number, id(any)),
            15..18 => txn::ack(self.txn?, number, part?),
            18..21 => {
                consumer.held.retain(|at| Some(*at) != held);
                say::redeliver(number, vec![id(held?)], None)
            }
            21 => {
                consumer.held.clear();
                say::redeliver(number, Vec::new(), None)
            }
            22 => say::seek_id(number, request, id(any)),
            _ => {
                self.consumers.remove(&number);
                say::close_consumer(number, request)
            }
        };
        self.client.say(&mut self.world, &command);
        Some(())
    }

    /// Begins a transaction, or ends the open one.
    fn transact(&mut self, commits: bool) {
        let Some(open) = self.txn.take() else {
            let (world, client) = (&mut self.world, &mut self.client);
            client.say(world, &txn::begin(0, TXN_TIMEOUT_MS));
            let new = txn::opened(&client.expect(world, Type::NewTxnResponse).command);
            client.say(
                world,
                &txn::add_topics(new, std::slice::from_ref(&self.topic)),
            );
            (self.txn, self.last_txn) = (Some(new), (new.1, world.now.wall_ms));
            return;
        };
        let log = self.world.logged(&self.topic);
        let part = &log.transactions.as_ref().unwrap().participant;
        for (number, cursor) in log.cursors.iter().filter(|_| !commits) {
            self.given_back.extend(part.reserved_entries(*number));
            part.reserved_entries(*number)
                .for_each(|at| self.take_back(&cursor.name, at));
        }
        self.client.say(&mut self.world, &txn::end(open, commits));
    }

    /// Makes a random admin call, which may be rejected.
    fn administer(&mut self) {
        let (name, _) = self.rng.pick(&SUBSCRIPTIONS).unwrap();
        let of = |request| TopicRequest::Subscription {
            name: name.into(),
            request,
        };
        let position = self.recent_entry().unwrap_or(Position::EARLIEST);
        let target = CursorResetTarget {
            position,
            batch_index: -1,
            excluded: false,
        };
        let request = match self.rng.below(15) {
            0 => of(SubscriptionRequest::Skip(3)),
            1 => of(SubscriptionRequest::SkipAll),
            2 => of(SubscriptionRequest::ResetTo(target)),
            3 => of(SubscriptionRequest::ExpireTo(target)),
            4 => of(SubscriptionRequest::ExpireBefore(
                self.world.now.wall_ms - 5000,
            )),
            5 => of(SubscriptionRequest::Delete { force: true }),
            6 => TopicRequest::ClearBacklog,
            7 => TopicRequest::Truncate,
            8 => TopicRequest::Unload,
            9..12 => TopicRequest::Compact,
            12..14 => return self.offload(),
            _ => TopicRequest::Trim,
        };
        self.world.ask(&self.topic, request).unwrap();
    }

    /// Sets the policy selected by `number`. 0: none, 1: a TTL, 2: eviction by size, 3: eviction by
    /// age, 4: a dispatch rate.
    fn set_policy(&mut self, number: u64) {
        let evict = |kind, limit: u64| {
            (
                Some(kind),
                quota(kind, limit as i64, "consumer_backlog_eviction"),
            )
        };
        let document;
        (self.quota, document) = match number {
            0 => (None, "{}".into()),
            1 => (None, r#"{"message_ttl_in_seconds": 8}"#.into()),
            2 => evict(BacklogQuotaKind::Size, QUOTA_BYTES),
            3 => evict(BacklogQuotaKind::Age, QUOTA_SECONDS),
            _ => {
                let rate = super::dispatch_rates::rate(DISPATCH_RATE as i64, -1, 1);
                (
                    None,
                    format!(r#"{{"subscriptionDispatchRate":{{"standalone":{rate}}}}}"#),
                )
            }
        };
        self.has_rate = number == 4;
        self.world.apply_metadata(NAMESPACE, document);
    }

    fn reload(&mut self) {
        if self.rng.one_in(3) {
            let (core, shard) = self.world.home(&self.topic);
            return self.world.move_shard(shard, 1 - core).unwrap();
        }
        self.world.restart_or_crash(self.rng.one_in(2));
        self.client = ScriptedClient::connect(&mut self.world, 0);
        self.consumers.clear();
        self.producers.clear();
    }

    fn act(&mut self) {
        let (action, variant) = (self.rng.below(100), self.rng.below(4));
        match action {
            0..20 => {
                for _ in 0..=variant {
                    let kinds = [(1, 0), (3, 0), (1, 3000), (1, 20_000), (1, 86_400_000)];
                    let (count, delay_ms) = self.rng.pick(&kinds).unwrap();
                    let txn = self.txn.filter(|_| self.rng.one_in(6));
                    self.publish(count, delay_ms, txn);
                }
            }
            20..32 if self.consumers.len() < 7 => self.join(SUBSCRIPTIONS[variant as usize], 10),
            20..72 => _ = self.consume(),
            72..74 => self.set_policy(4),
            74..85 => self.world.elapse(1000 * (variant + 1)),
            85..91 => self.transact(variant < 2),
            91..95 => self.set_policy(variant),
            95..99 => self.administer(),
            _ => self.reload(),
        }
    }
}

#[test]
fn every_gauge_agrees_with_the_log_and_the_clients() {
    // With the last seed, asking for the statistics frees memory of delayed entries.
    for seed in seeds_with_fresh(12, &[25_088_055_040_820], 0) {
        let mut run = Run::new(seed);
        for step in 0..250 {
            run.act();
            check::all(&mut run, &format!("seed {seed}, step {step}"), false);
        }
        run.world.pass(60_000, 1000);
        run.world.pass(360_000, 30_000);
        check::all(&mut run, &format!("seed {seed}, at rest"), true);
    }
}

#[test]
fn delayed_messages_that_expire_or_are_evicted_are_neither_counted_nor_kept() {
    for (seed, policy) in [(0, 1), (0, 3), (1, 1), (1, 3)] {
        let mut run = Run::new(seed);
        run.join(SUBSCRIPTIONS[0], 100);
        run.set_policy(policy);
        for count in [15, 8] {
            (0..count).for_each(|_| run.publish(1, 86_400_000, None));
            run.world.elapse(5000);
        }
        for (backlog, delayed) in [(9, 8), (2, 0)] {
            run.publish(1, 0, None);
            let stats = &run.world.stats(&run.topic).subscriptions["shared"];
            assert_eq!((stats.backlog, stats.delayed), (backlog, delayed));
            assert_eq!(stats.delayed_memory == 0, delayed == 0);
            run.world.elapse(5000);
        }
    }
}

#[test]
fn gauges_follow_producers_a_view_a_dispatch_rate_and_offloaded_ledgers() {
    let mut run = Run::new(1);
    run.close(1);
    run.open(1, REPLICATOR);
    run.set_policy(4);
    run.join(SUBSCRIPTIONS[0], 10);
    (0..35).for_each(|_| run.publish(1, 0, None));
    run.world.ask(&run.topic, TopicRequest::Compact).unwrap();
    run.offload();
    run.world.pass(2000, 100);
    check::all(&mut run, "busy", false);
    let stats = run.world.stats(&run.topic);
    assert_eq!(stats.offloaded_size, 30 * ENTRY_BYTES);
    assert!(stats.subscriptions["shared"].throttle.held.is_some());
    assert!(stats.compaction.unwrap().entries > 0);
    run.world.pass(360_000, 10_000);
    check::all(&mut run, "at rest", true);
    run.world
        .expect_done(&run.topic, TopicRequest::ClearBacklog);
    run.open(2, WAITER);
    check::all(&mut run, "waiting", false);
    run.close(1);
    check::all(&mut run, "exclusive", false);
    assert!(run.producers[&2].is_ready);
}

#[test]
fn delayed_messages_that_an_abort_gives_back_come_once_and_at_their_time() {
    // Vary whether memory holds some or all delivery times, and whether dispatch reads the entries
    // before the ack, before the abort, after it, or when they are due.
    for (seed, kind, flow_at) in (0..16).map(|n| (n % 2, n as usize / 2 % 2, n / 4)) {
        let mut run = Run::new(seed);
        run.join(SUBSCRIPTIONS[kind], 1);
        let number = *run.consumers.keys().next().unwrap();
        (0..8).for_each(|n| run.publish(1, if n == 6 { 0 } else { 20_000 + n }, None));
        run.transact(false);
        for step in 0..4 {
            if step == flow_at {
                run.client.flow(&mut run.world, number, 20);
                run.consumers.get_mut(&number).unwrap().permits += 20;
            }
            check::all(
                &mut run,
                &format!("{seed}, {kind}, {flow_at}, {step}"),
                false,
            );
            match step {
                0 => {
                    for (at, _) in run.sent.iter().filter(|(_, it)| it.due_ms > 0) {
                        run.client
                            .say(&mut run.world, &txn::ack(run.txn.unwrap(), number, id(*at)));
                    }
                }
                1 => run.transact(false),
                _ => run.world.elapse(30_000),
            }
            run.settle();
        }
        let consumer = &run.consumers[&number];
        assert_eq!(
            (run.given_back.len(), consumer.held.len(), consumer.permits),
            (7, 8, 21 - 8)
        );
    }
}
