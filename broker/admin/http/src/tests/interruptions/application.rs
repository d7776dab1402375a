//! Test clients that follow a scalable topic's layout as the official V5 client does, and that
//! verify per-key ordering.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use vela_proto::command_subscribe::SubType;
use vela_proto::{self as proto, BaseCommand, SegmentState, base_command::Type};
use vela_simulator::World;
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::Rng;

pub(super) const TOPIC: &str = "topic://t/n/s";
pub(super) const KEYS: usize = 8;
/// Maximum number of messages per key that are awaiting a receipt.
const WINDOW: u64 = 3;

/// Returns the hashes that select a key's segment and key bucket.
fn hashes(key: usize) -> (u32, u32) {
    (key as u32 * 8191 + 7, (key as u32 * 3 % KEYS as u32) * 8191)
}

/// Returns a message's key and its sequence number within that key.
fn read(message: &DeliveredTestMessage) -> (usize, u64) {
    let text = message.text();
    let (key, number) = text.split_once(' ').unwrap();
    (key.parse().unwrap(), number.parse().unwrap())
}

/// The send state of one key. Messages numbered below `receipted` have receipts, and those up to
/// `sent` are in flight to `segment`.
#[derive(Copy, Clone, Default)]
pub(super) struct Key {
    pub(super) receipted: u64,
    sent: u64,
    segment: u64,
}

enum Opened {
    Asked(u64),
    Open,
    Terminated,
}

pub(super) struct Producer {
    client: ScriptedClient,
    pub(super) keys: [Key; KEYS],
    pub(super) active: Vec<proto::SegmentInfoProto>,
    /// The state of each segment's producer. The segment id doubles as the producer id.
    opened: BTreeMap<u64, Opened>,
}

impl Producer {
    /// Connects a new producer. Messages without a receipt will be resent.
    pub(super) fn connect(world: &mut World, mut keys: [Key; KEYS]) -> Self {
        let client = ScriptedClient::connect(world, 0);
        client.say(world, &say::layout(1, TOPIC));
        keys.iter_mut().for_each(|key| key.sent = key.receipted);
        let (active, opened) = Default::default();
        Self {
            client,
            keys,
            active,
            opened,
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.keys.iter().any(|key| key.sent > key.receipted)
    }

    /// Sends a key's next message, unless earlier messages of that key are still in flight to
    /// another segment.
    pub(super) fn send(&mut self, world: &mut World, index: usize) {
        let ((hash, bucket), key) = (hashes(index), &mut self.keys[index]);
        let Some(segment) = self
            .active
            .iter()
            .find(|it| (it.hash_start..=it.hash_end).contains(&hash))
        else {
            return;
        };
        let (id, waiting) = (segment.segment_id, key.sent - key.receipted);
        match self.opened.get(&id) {
            None => {
                let name = format!(
                    "segment://t/n/s/{:04x}-{:04x}-{id}",
                    segment.hash_start, segment.hash_end
                );
                let request = self.client.request();
                self.client
                    .say(world, &say::producer(&name, id, request, None));
                self.opened.insert(id, Opened::Asked(request));
            }
            Some(Opened::Open) if waiting == 0 || (waiting < WINDOW && key.segment == id) => {
                let metadata = proto::MessageMetadata {
                    producer_name: "p".into(),
                    sequence_id: key.sent * KEYS as u64 + index as u64,
                    entry_hash_min: Some(bucket),
                    ..Default::default()
                };
                let text = format!("{index} {}", key.sent);
                world.feed(
                    self.client.peer,
                    &say::send_metadata(id, metadata, text.as_bytes()),
                );
                (key.sent, key.segment) = (key.sent + 1, id);
            }
            Some(_) => {}
        }
    }

    fn terminated(&mut self, id: u64) {
        self.opened.insert(id, Opened::Terminated);
        let keys = self.keys.iter_mut().filter(|key| key.segment == id);
        keys.for_each(|key| key.sent = key.receipted);
    }

    fn asked(&self, request: u64) -> u64 {
        let is_it =
            |(_, opened): &(_, &Opened)| matches!(opened, Opened::Asked(id) if *id == request);
        *self.opened.iter().find(is_it).unwrap().0
    }

    pub(super) fn react(&mut self, world: &mut World) {
        use proto::ServerError::{TopicNotFound, TopicTerminatedError};
        for BaseCommand {
            scalable_topic_update,
            producer_success,
            error,
            send_receipt,
            send_error,
            close_producer,
            ..
        } in world
            .take(self.client.peer)
            .into_iter()
            .map(|it| it.command)
        {
            if let Some(update) = scalable_topic_update {
                self.active = update.dag.unwrap().segments;
                self.active.retain(|it| it.state() == SegmentState::Active);
                self.active.sort_by_key(|it| it.hash_start);
            } else if let Some(success) = producer_success {
                self.opened
                    .insert(self.asked(success.request_id), Opened::Open);
            } else if let Some(error) = error {
                assert!(
                    [TopicTerminatedError, TopicNotFound].contains(&error.error()),
                    "{error:?}"
                );
                self.terminated(self.asked(error.request_id));
            } else if let Some(receipt) = send_receipt {
                let key = &mut self.keys[receipt.sequence_id as usize % KEYS];
                assert_eq!(
                    (receipt.sequence_id / KEYS as u64, receipt.producer_id),
                    (key.receipted, key.segment)
                );
                key.receipted += 1;
            } else if let Some(error) = send_error {
                assert_eq!(error.error(), TopicTerminatedError);
                self.terminated(error.producer_id);
            }
            assert_eq!(
                close_producer.filter(|it| self
                    .active
                    .iter()
                    .any(|own| own.segment_id == it.producer_id)),
                None
            );
        }
    }
}

/// The messages that a subscription has processed.
#[derive(Default)]
pub(super) struct Processed {
    /// The next expected sequence number of each key.
    pub(super) next: [u64; KEYS],
    pub(super) repeated: u64,
}

impl Processed {
    pub(super) fn add(&mut self, message: &DeliveredTestMessage) {
        let (key, number) = read(message);
        assert!(
            number <= self.next[key],
            "{number} of key {key} comes before {}",
            self.next[key]
        );
        match number == self.next[key] {
            true => self.next[key] += 1,
            false => self.repeated += 1,
        }
    }
}

/// A stream consumer that processes its messages some time after they arrive.
pub(super) struct Member {
    client: ScriptedClient,
    assigned: Vec<proto::ScalableAssignedSegment>,
    /// The assigned segment of each consumer, by consumer id. That id is also the request id of the
    /// consumer's SUBSCRIBE.
    consumers: BTreeMap<u64, proto::ScalableAssignedSegment>,
    open: BTreeSet<u64>,
    queue: VecDeque<DeliveredTestMessage>,
    pub(super) has_shared: bool,
}

impl Member {
    pub(super) fn join(world: &mut World, number: u16) -> Self {
        let client = ScriptedClient::connect(world, number % 2);
        client.say(
            world,
            &say::join_group(1, 0, TOPIC, "stream", &format!("m{number}")),
        );
        let (assigned, consumers, open, queue) = Default::default();
        Self {
            client,
            assigned,
            consumers,
            open,
            queue,
            has_shared: false,
        }
    }

    pub(super) fn react(&mut self, world: &mut World, rng: &mut Rng, processed: &mut Processed) {
        for incoming in world.take(self.client.peer) {
            self.queue.extend(
                DeliveredTestMessage::from(&incoming).filter(|it| self.open.contains(&it.consumer)),
            );
            let command = incoming.command;
            let joined = command
                .scalable_topic_subscribe_response
                .map(|it| it.assignment.unwrap());
            if let Some(assignment) = joined.or(command
                .scalable_topic_assignment_update
                .map(|it| it.assignment))
            {
                self.assigned = assignment.segments;
            } else if let Some(id) = command
                .success
                .map(|it| it.request_id)
                .filter(|id| self.consumers.contains_key(id))
            {
                self.open.insert(id);
                self.client.say(world, &say::flow(id, 1 << 20));
            } else if let Some(id) = command
                .error
                .map(|it| it.request_id)
                .or(command.close_consumer.map(|it| it.consumer_id))
            {
                self.consumers.remove(&id);
                self.open.remove(&id);
            } else if command.ping.is_some() {
                // Another member's SUBSCRIBE may be waiting for this sign of life.
                self.client.say(world, &say::pong());
            } else {
                assert_ne!(command.r#type, Type::ScalableTopicUpdate as i32);
            }
        }
        for message in Vec::from_iter(
            self.queue
                .drain(..rng.below(self.queue.len() as u64 + 1) as usize),
        ) {
            processed.add(&message);
            self.client.say(
                world,
                &say::ack(message.consumer, vec![message.id()], false, None),
            );
        }
        self.follow_assignment(world);
    }

    /// Closes the consumers of unassigned segments once their messages are acknowledged, then opens
    /// consumers for newly assigned segments.
    fn follow_assignment(&mut self, world: &mut World) {
        for id in self.open.clone() {
            if !self.assigned.contains(&self.consumers[&id])
                && self.queue.iter().all(|it| it.consumer != id)
            {
                let request = self.client.request();
                self.client.say(world, &say::close_consumer(id, request));
                self.consumers.remove(&id);
                self.open.remove(&id);
            }
        }
        for segment in &self.assigned {
            if self
                .consumers
                .values()
                .any(|it| it.segment_id == segment.segment_id)
            {
                continue;
            }
            let id = self.client.request();
            let mut subscribe = say::subscribe(&segment.segment_topic, "stream", false, id, id);
            if !segment.bucket_ranges.is_empty() {
                subscribe.sub_type = SubType::KeyShared as i32;
                subscribe.key_shared_meta = Some(say::buckets(segment.bucket_ranges.clone()));
                self.has_shared = true;
            }
            self.client.send_subscribe(world, subscribe);
            self.consumers.insert(id, segment.clone());
        }
    }
}
