//! Property tests of the consumer against a model broker.
//!
//! Commands travel in two queues that advance only on explicit steps, so every interleaving can
//! occur. A lost connection empties both queues.

mod broker;
mod cases;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proptest::prelude::*;

use super::build::Damage;
use super::*;
use broker::{Broker, Kind, Stored, ToClient};
use cases::{Step, case};

/// The application's view of one message.
#[derive(Debug, Default)]
struct Known {
    taken: u32,
    /// Whether an acknowledgment of the message was confirmed since the last seek.
    confirmed: bool,
    ended: bool,
}

struct World {
    broker: Broker,
    bench: Bench,
    to_broker: VecDeque<BaseCommand>,
    hand: Vec<ReceivedMessage>,
    known: BTreeMap<(u64, i32), Known>,
    sent: BTreeMap<u64, u32>,
    calls: BTreeMap<Call, Vec<MessageId>>,
    next_call: Call,
    /// The first entry that must have been delivered by the end of the test.
    from: u64,
    seeks: usize,
    fail_dead_letters: bool,
    /// The entries of refused ACKs. Such an ACK can also carry messages of a batch that the client
    /// had confirmed by itself.
    refused: BTreeSet<u64>,
}

impl World {
    fn new(config: ConsumerConfig, entries: Vec<Kind>, message_permits: bool) -> Self {
        let mut bench = Bench::new(|old| *old = config.clone());
        bench.wire.sent.clear();
        // Replace the fixture's consumer with a new one that talks to the model broker.
        bench.consumer = Consumer::new(7, config.clone());
        let mut world = Self {
            broker: Broker {
                config,
                message_permits,
                entries: entries.into_iter().map(Stored::new).collect(),
                read: 0,
                pending: BTreeSet::new(),
                replay: BTreeSet::new(),
                attached: false,
                balance: 0,
                granted: 0,
                charged: 0,
                epoch: 0,
                to_client: VecDeque::new(),
            },
            bench,
            to_broker: VecDeque::new(),
            hand: Vec::new(),
            known: BTreeMap::new(),
            sent: BTreeMap::new(),
            calls: BTreeMap::new(),
            next_call: 0,
            from: 0,
            seeks: 0,
            fail_dead_letters: false,
            refused: BTreeSet::new(),
        };
        world.connect();
        world
    }

    fn connect(&mut self) {
        let now = self.bench.now;
        self.bench.consumer.subscribe(now, &mut self.bench.wire);
        self.settle();
    }

    /// Moves the consumer's output to the network queue, and processes its events.
    fn settle(&mut self) {
        self.to_broker.extend(self.bench.wire.sent.drain(..));
        self.bench.audit();
        for event in self.bench.events() {
            match event {
                ConsumerEvent::Answer { call, result } => {
                    let ids = self.calls.remove(&call);
                    let (is_ok, may_fail) = (result.is_ok(), !self.refused.is_empty());
                    assert!(is_ok || may_fail, "call {call}: {result:?}");
                    if let Some(ids) = ids.filter(|_| is_ok) {
                        for id in ids {
                            self.known_of(&id).confirmed = true;
                        }
                    }
                }
                ConsumerEvent::DeadLetters(messages) => {
                    let policy = self.broker.config.dead_letter.as_ref().unwrap();
                    let max = policy.max_redeliver_count;
                    for message in messages.iter().filter(|it| it.redelivery_count <= max) {
                        let id = message.id;
                        assert!(self.known_of(&id).taken > 0, "{id} was given up unseen");
                    }
                    let ids: Vec<_> = messages.iter().map(|message| message.id).collect();
                    self.hand.retain(|message| !ids.contains(&message.id));
                    self.fail_dead_letters = !self.fail_dead_letters;
                    let (now, bench) = (self.bench.now, &mut self.bench);
                    if self.fail_dead_letters {
                        bench.consumer.dead_letters_failed(&ids, &mut bench.wire);
                    } else {
                        bench.consumer.acknowledge(now, &ids, None, &mut bench.wire);
                        for id in ids {
                            self.known_of(&id).ended = true;
                        }
                    }
                    self.to_broker.extend(self.bench.wire.sent.drain(..));
                }
                _ => {}
            }
        }
    }

    fn known_of(&mut self, id: &MessageId) -> &mut Known {
        self.known.entry((id.entry, id.batch_index)).or_default()
    }

    fn receive(&mut self) -> bool {
        let Some(next) = self.broker.to_client.pop_front() else {
            return false;
        };
        let now = self.bench.now;
        match next {
            ToClient::Message(command, data) => {
                *self.sent.entry(command.message_id.entry_id).or_default() += 1;
                let bench = &mut self.bench;
                bench
                    .consumer
                    .handle_message(now, command, data, &mut bench.wire)
                    .unwrap();
            }
            ToClient::Reply(request_id, result) => {
                let bench = &mut self.bench;
                bench
                    .consumer
                    .handle_answer(now, request_id, *result, &mut bench.wire);
            }
            ToClient::Closed => {
                self.bench.consumer.detached(now, Detached::ClosedByBroker);
                // Responses can arrive during the backoff, or after the next SUBSCRIBE.
                let is_reply = |it: &ToClient| matches!(it, ToClient::Reply(..));
                while self.seeks % 2 == 1 && self.broker.to_client.front().is_some_and(is_reply) {
                    self.receive();
                }
                self.connect();
            }
        }
        self.settle();
        true
    }

    fn take(&mut self) -> bool {
        let Some(message) = self.bench.take() else {
            self.settle();
            return false;
        };
        self.settle();
        let entry = message.id.entry;
        let sent = self.sent.get(&entry).copied().unwrap_or(0);
        let is_refused = message.id.batch_index >= 0 && self.refused.contains(&entry);
        let receipts = self.broker.config.ack_receipt && !is_refused;
        let reader = !self.broker.config.durable;
        let seeks = self.seeks;
        let known = self.known_of(&message.id);
        known.taken += 1;
        assert!(
            known.taken <= sent,
            "{} was taken {} times and sent {sent} times",
            message.id,
            known.taken
        );
        assert!(
            !(receipts && known.confirmed),
            "{} came again after its acknowledgement was answered",
            message.id
        );
        if reader {
            // A reader does not acknowledge, because it tracks its own position.
            known.ended = true;
            let again = known.taken > 1 && seeks == 0;
            assert!(!again, "{} was read twice", message.id);
            let bench = &mut self.bench;
            bench
                .consumer
                .acknowledge_cumulative(bench.now, &message.id, None, &mut bench.wire);
            self.settle();
            return true;
        }
        self.hand.push(message);
        true
    }

    fn ack(&mut self, index: usize) {
        if self.hand.is_empty() {
            return;
        }
        let message = self.hand.swap_remove(index % self.hand.len());
        self.next_call += 1;
        let call = self.next_call;
        self.calls.insert(call, vec![message.id]);
        self.known_of(&message.id).ended = true;
        self.bench.ack(&message.id, Some(call));
        self.settle();
    }

    /// The broker reads on, and refuses the first ACK that it may refuse.
    fn refuse(&mut self, dispatches: u8) {
        while let Some(command) = self.to_broker.pop_front() {
            let ids = command.ack.iter().flat_map(|ack| &ack.message_id);
            let entries: BTreeSet<_> = ids.map(|id| id.entry_id).collect();
            // Only the next cumulative acknowledgment would repeat the ACKs that stand for one.
            let is_individual = entries.first().is_some_and(|first| *first >= self.from);
            let Some(request_id) = self.broker.refusable(&command).filter(|_| is_individual) else {
                self.broker.handle(command);
                continue;
            };
            self.refused.extend(entries);
            // The FLOW that follows it is read before the response is sent.
            if let Some(flow) = self.to_broker.pop_front_if(|it| it.flow.is_some()) {
                self.broker.handle(flow);
            }
            self.run(Step::Dispatch(dispatches));
            return self.broker.refuse(request_id);
        }
    }

    fn lose_connection(&mut self) {
        self.to_broker.clear();
        self.broker.to_client.clear();
        self.broker.detach();
        let now = self.bench.now;
        self.bench.consumer.detached(now, Detached::ConnectionLost);
        self.connect();
    }

    fn run(&mut self, step: Step) {
        match step {
            Step::Dispatch(n) => (0..n).for_each(|_| {
                self.broker.dispatch();
            }),
            Step::BrokerReads(n) => (0..n).for_each(|_| {
                if let Some(command) = self.to_broker.pop_front() {
                    self.broker.handle(command);
                }
            }),
            Step::BrokerRefuses(n) => self.refuse(n),
            Step::ClientReads(n) => (0..n).for_each(|_| {
                self.receive();
            }),
            Step::Take(n) => (0..n).for_each(|_| {
                self.take();
            }),
            Step::Ack(index) => self.ack(usize::from(index)),
            Step::AckCumulative(index) => {
                if self.broker.config.subscription_type.is_shared() || self.hand.is_empty() {
                    return;
                }
                let id = self.hand[usize::from(index) % self.hand.len()].id;
                let through = (id.entry, id.batch_index);
                // The cumulative acknowledgment covers all earlier messages, whether or not the
                // application has received them.
                self.hand
                    .retain(|m| (m.id.entry, m.id.batch_index) > through);
                self.from = self.from.max(id.entry + 1);
                let bench = &mut self.bench;
                bench
                    .consumer
                    .acknowledge_cumulative(bench.now, &id, None, &mut bench.wire);
                // The remaining messages of the same batch are checked when they are held or
                // delivered.
                self.settle();
            }
            Step::Nack(index) => {
                if self.hand.is_empty() {
                    return;
                }
                let message = self.hand.swap_remove(usize::from(index) % self.hand.len());
                let (now, count) = (self.bench.now, message.redelivery_count);
                self.bench
                    .consumer
                    .negative_acknowledge(now, &message.id, count);
            }
            Step::RedeliverAll => {
                let bench = &mut self.bench;
                bench.consumer.redeliver_unacknowledged(&mut bench.wire);
                self.settle();
            }
            Step::Wait(millis) => {
                self.bench.advance(u64::from(millis) * MILLI);
                self.settle();
            }
            Step::LoseConnection => self.lose_connection(),
            Step::BrokerCloses => {
                if self.broker.attached {
                    self.broker.detach();
                    self.broker.to_client.push_back(ToClient::Closed);
                }
            }
            Step::Seek(to) => {
                // Do not seek into the middle of a chunked message, which could then never be
                // delivered.
                let kinds: Vec<_> = self.broker.entries.iter().map(|e| e.kind).collect();
                let mut entry = usize::from(to) % kinds.len();
                let begun = |entry: usize, number: u32| {
                    let mut before = kinds.iter().take(entry);
                    before.any(|kind| matches!(kind, Kind::Chunk(n, ..) if *n == number))
                };
                let splits = |entry: usize| {
                    let mut rest = kinds.iter().skip(entry);
                    rest.any(|kind| matches!(kind, Kind::Chunk(n, ..) if begun(entry, *n)))
                };
                while splits(entry) {
                    entry -= 1;
                }
                self.seek(entry as u64);
            }
            Step::Pause => self.bench.consumer.pause(),
            Step::Resume => {
                let bench = &mut self.bench;
                bench.consumer.resume(&mut bench.wire);
                self.settle();
            }
            Step::LastId => {
                let bench = &mut self.bench;
                bench
                    .consumer
                    .last_message_id(bench.now, Call::MAX, &mut bench.wire);
                self.settle();
            }
        }
    }

    fn seek(&mut self, entry: u64) {
        let id = MessageId {
            batch_index: -1,
            batch_size: 0,
            ..MessageId::entry(1, entry)
        };
        let target = StartPosition::at(id);
        self.next_call += 1;
        self.hand.clear();
        let (now, call, bench) = (self.bench.now, self.next_call, &mut self.bench);
        bench.consumer.seek(now, target, call, &mut bench.wire);
        self.settle();
        // A seek invalidates all earlier acknowledgments, whether or not they were confirmed.
        self.calls.clear();
        self.known.clear();
        self.sent.clear();
        self.from = entry;
        self.seeks += 1;
    }

    /// Runs the broker, the network and the application until no further progress is possible.
    fn drain(&mut self) {
        self.run(Step::Resume);
        for _ in 0..200 {
            let mut moved = true;
            while moved {
                moved = false;
                while let Some(command) = self.to_broker.pop_front() {
                    self.broker.handle(command);
                    moved = true;
                }
                while self.broker.dispatch() {}
                while self.receive() {
                    moved = true;
                }
                while self.take() {
                    moved = true;
                }
                // Receiving from an empty queue may have sent a FLOW.
                moved |= !self.to_broker.is_empty();
                while !self.hand.is_empty() {
                    self.ack(0);
                    moved = true;
                }
            }
            self.run(Step::Wait(u16::MAX));
        }
    }

    fn check_drained(&self) {
        let audit = self.bench.audit();
        let window = u64::from(self.broker.config.receiver_queue_size.max(1));
        assert_eq!(audit.held, 0);
        assert!(self.calls.is_empty(), "unanswered: {:?}", self.calls);
        assert_eq!(audit.received, self.broker.charged, "charged");
        assert_eq!(audit.granted, self.broker.granted, "granted");
        // The broker's permits plus the permits of the next FLOW must equal the receiver queue
        // size.
        assert_eq!(self.broker.balance + audit.pending as i64, window as i64);
        for (entry, stored) in self.broker.entries.iter().enumerate() {
            // Only a durable subscription must have acknowledged every entry.
            let left = self.broker.config.durable && !stored.left.is_empty();
            assert!(!left, "entry {entry} is left: {stored:?}");
            let indexes = match stored.kind {
                Kind::Single => vec![-1],
                Kind::Batch(size) => (0..size as i32).collect(),
                // All messages but the last, which is truncated.
                Kind::Bad(size, Damage::Batch) => (0..size as i32 - 1).collect(),
                Kind::Chunk(_, index, of) if index + 1 == of => vec![-1],
                Kind::Bad(..) | Kind::Chunk(..) => vec![],
            };
            for index in indexes {
                let key = (entry as u64, index);
                let ended = self.known.get(&key).is_some_and(|known| known.ended);
                assert!(
                    ended || (entry as u64) < self.from,
                    "{key:?} was lost, from {}",
                    self.from
                );
            }
        }
    }
}

/// Regression case from the property test below. A message's chunks follow an excluded chunk, so
/// they are acknowledged individually. One of these acknowledgments is lost with the connection and
/// the other is resent, so the remaining chunk can never be reassembled.
#[test]
fn what_is_left_of_an_acknowledged_message_ends_in_time() {
    let mut config = ConsumerConfig::new("t", "s");
    config.start = StartPosition::Earliest;
    config.receiver_queue_size = 10;
    config.ack_group_time = 100 * MILLI;
    let entries = vec![
        Kind::Chunk(2, 0, 2),
        Kind::Chunk(1, 0, 2),
        Kind::Chunk(1, 1, 2),
        Kind::Batch(9),
        Kind::Chunk(2, 1, 2),
        Kind::Single,
    ];
    let mut world = World::new(config, entries, true);
    for step in [
        Step::BrokerReads(1),
        Step::ClientReads(1),
        Step::Pause,
        Step::BrokerReads(1),
        Step::Dispatch(4),
        Step::ClientReads(4),
        Step::Take(1),
        Step::AckCumulative(0),
        Step::Take(2),
        Step::Nack(0),
        Step::BrokerCloses,
        Step::RedeliverAll,
        Step::AckCumulative(0),
        Step::Dispatch(1),
    ] {
        world.run(step);
    }
    world.drain();
    world.check_drained();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, failure_persistence: None, ..ProptestConfig::default() })]

    /// Checks that all permits are returned, no message is lost, no message is duplicated unless
    /// the broker sent it twice, and no message is delivered after its acknowledgment was
    /// confirmed.
    #[test]
    fn whatever_happens((config, message_permits, entries, steps) in case()) {
        let mut world = World::new(config, entries, message_permits);
        for step in steps {
            world.run(step);
        }
        world.drain();
        world.check_drained();
    }
}
