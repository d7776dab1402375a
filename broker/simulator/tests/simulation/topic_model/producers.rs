//! The producers of a run. They treat segments as Java's V5 client does.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use vela_codec::batch::BatchWriter;
use vela_engine::admin::TopicRequest;
use vela_log::Position;
use vela_proto::base_command::Type;
use vela_proto::{self as proto, BaseCommand, ProducerAccessMode};
use vela_simulator::World;
use vela_simulator::client::transactions::{self as txn, ClientTxnId};
use vela_simulator::client::{ScriptedClient, say};

use super::Run;
use super::promises::{Id, Message, Model, Outcome};
use super::site::{Log, MESSAGE_MAX, Site};

pub(super) const DELAY_MAX_MS: u64 = 100_000;
/// The fields of each schema version. Each version can read only its direct predecessor.
const FIELDS: [&str; 3] = [
    r#"{"name":"a","type":"int"}"#,
    r#"{"name":"b","type":"int","default":0}"#,
    r#"{"name":"a","type":"string","default":""},{"name":"b","type":"int"}"#,
];

fn schema(version: usize) -> String {
    format!(
        r#"{{"type":"record","name":"R","fields":[{}]}}"#,
        FIELDS[version]
    )
}

/// Builds a message's payload. For a batch, the SEND carries only the first sequence id, as in the
/// C++ and Go clients.
fn payload(id: Id, message: &Message) -> Vec<u8> {
    let value = vec![b'x'; message.bytes];
    let Some(size) = message.batch else {
        return value;
    };
    let mut batch = BatchWriter::new(usize::MAX, usize::MAX);
    for id in id..id + size as usize {
        let own = proto::SingleMessageMetadata {
            sequence_id: Some(id as u64),
            partition_key: Some(message.key.to_string()),
            ..Default::default()
        };
        batch.push(own, &value).unwrap();
    }
    batch.finish().into()
}

/// Sends a command, and returns its answer.
pub(super) fn ask(
    client: &mut ScriptedClient,
    world: &mut World,
    command: &BaseCommand,
) -> BaseCommand {
    client.say(world, command);
    client.next(world).command
}

/// Runs a command of a transaction on a connection of its own.
pub(crate) fn coordinate(world: &mut World, command: &BaseCommand) -> BaseCommand {
    let mut client = ScriptedClient::connect(world, 0);
    let answer = ask(&mut client, world, command);
    assert_eq!(txn::error(&answer), None, "{answer:?}");
    world.cut(client.peer);
    answer
}

#[derive(Default)]
pub(super) struct Producer {
    region: usize,
    /// The number of earlier producers that were fenced.
    generation: u32,
    /// The producer's connection to each topic or segment, and (`epochs`) the topic epoch that it
    /// was granted there.
    clients: BTreeMap<String, ScriptedClient>,
    epochs: BTreeMap<String, u64>,
    /// The version that each schema has in the producer's region.
    versions: BTreeMap<String, Bytes>,
    /// The chunks of an interrupted message that have receipts. A client resends only the others.
    confirmed_chunks: i32,
    /// The producer's confirmed messages, each with its topic or segment and the position of its
    /// last entry.
    pub(super) stored: Vec<(Id, String, Position)>,
}

impl Producer {
    pub(super) fn new(region: usize) -> Self {
        Producer {
            region,
            ..Producer::default()
        }
    }

    fn disconnect(&mut self, world: &mut World) {
        for mut client in std::mem::take(&mut self.clients).into_values() {
            client.say(world, &say::close_producer(1, 3));
            client.settle(world);
            world.cut(client.peer);
        }
    }

    /// Opens the producer on a topic or segment if necessary. Returns `false` if it is rejected.
    fn open(&mut self, site: &mut Site, log: &Log) -> bool {
        let (plan, world) = (site.plan, site.world(self.region));
        if let Some(client) = self.clients.get_mut(&log.name) {
            if client.settled_kinds(world).is_empty() && world.is_open(client.peer) {
                return true;
            }
            world.cut(client.peer);
        }
        let name = format!("p{}", self.generation)
            + &log.segment.map_or(String::new(), |id| format!("-seg-{id}"));
        let mut command = say::producer(&log.name, 1, 1, Some(&name));
        let open = command.producer.as_mut().unwrap();
        open.producer_access_mode = plan
            .is_exclusive
            .then_some(ProducerAccessMode::ExclusiveWithFencing as i32);
        open.topic_epoch = self.epochs.get(&log.name).copied();
        let mut client = ScriptedClient::connect(world, 0);
        let Some(opened) = ask(&mut client, world, &command).producer_success else {
            world.cut(client.peer);
            return false;
        };
        self.epochs
            .extend(opened.topic_epoch.map(|it| (log.name.clone(), it)));
        for data in (self.versions.len()..FIELDS.len())
            .filter(|_| plan.has_schemas)
            .map(schema)
        {
            let schema = proto::Schema {
                schema_data: data.clone().into(),
                r#type: proto::schema::Type::Avro as i32,
                ..Default::default()
            };
            let answer = ask(
                &mut client,
                world,
                &say::get_or_create_schema(&log.name, 2, schema, None),
            );
            let answer = answer.get_or_create_schema_response.unwrap();
            assert_eq!(answer.error_message, None, "a schema is refused");
            self.versions.insert(data, answer.schema_version.unwrap());
        }
        self.clients.insert(log.name.clone(), client);
        true
    }

    /// Sends the given chunks of a message, and returns the topic or segment that they went to, or
    /// `None` if the producer is rejected.
    fn send(
        &mut self,
        site: &mut Site,
        id: Id,
        it: &Message,
        txn: Option<ClientTxnId>,
        chunks: Range<i32>,
    ) -> Option<String> {
        let takes = |log: &Log| {
            log.hashes
                .is_some_and(|(first, last)| (first..=last).contains(&it.key))
        };
        let log = site.logs().into_iter().find(takes).unwrap();
        self.open(site, &log).then_some(())?;
        let (world, (txnid_most_bits, txnid_least_bits)) = (site.world(self.region), txn.unzip());
        if let Some(txn) = txn {
            coordinate(
                world,
                &txn::add_topics(txn, std::slice::from_ref(&log.name)),
            );
        }
        let (sequence_id, is_chunk) = (id as u64, it.chunks > 1);
        for chunk in chunks {
            let metadata = proto::MessageMetadata {
                producer_name: "p".into(),
                sequence_id,
                publish_time: it.published_ms,
                partition_key: Some(it.key.to_string()),
                properties: Vec::from_iter(
                    it.is_noise.then(|| crate::selectors::pair("noise", "")),
                ),
                deliver_at_time: it.due_ms.map(u64::cast_signed),
                schema_version: it.schema.as_ref().map(|it| self.versions[it].clone()),
                num_messages_in_batch: it.batch,
                uuid: is_chunk.then(|| id.to_string()),
                chunk_id: is_chunk.then_some(chunk),
                num_chunks_from_msg: is_chunk.then_some(it.chunks),
                txnid_most_bits,
                txnid_least_bits,
                ..Default::default()
            };
            let command = proto::CommandSend {
                producer_id: 1,
                sequence_id,
                num_messages: it.batch,
                is_chunk: Some(is_chunk),
                txnid_most_bits,
                txnid_least_bits,
                ..Default::default()
            };
            world.feed(
                self.clients[&log.name].peer,
                &say::send_frame(command, &metadata, &payload(id, it)),
            );
        }
        Some(log.name)
    }

    /// Sends a message, and waits for its outcome.
    fn publish(
        &mut self,
        site: &mut Site,
        id: Id,
        it: &Message,
        txn: Option<ClientTxnId>,
    ) -> Outcome {
        let chunks = std::mem::take(&mut self.confirmed_chunks)..it.chunks;
        let Some(log) = self.send(site, id, it, txn, chunks.clone()) else {
            return Outcome::Failed;
        };
        let client = self.clients.get_mut(&log).unwrap();
        for waited in 0.. {
            let world = site.world(self.region);
            if client.settled_kinds(world).len() >= chunks.len() || !world.is_open(client.peer) {
                break;
            }
            assert!(waited < 600, "a send has no answer: {id}");
            site.pass(100);
        }
        let last = std::mem::take(&mut client.inbox).pop().map(|it| it.command);
        let Some(receipt) = last.filter(|it| it.r#type() == Type::SendReceipt) else {
            return Outcome::Failed;
        };
        let at = receipt.send_receipt.unwrap().message_id.unwrap();
        if at.ledger_id != u64::MAX && txn.is_none() && it.batch.is_none() {
            self.stored.push((
                id,
                log,
                Position::new(at.ledger_id as i64, at.entry_id as i64),
            ));
        }
        Outcome::Confirmed
    }
}

impl Run {
    fn plain_message(&mut self, region: usize) -> Message {
        let now = self.site.world(region).now.wall_ms;
        Message {
            region,
            key: self.rng.below(6) as u16 * 13_000,
            sent_ms: now,
            published_ms: now,
            chunks: 1,
            bytes: 100,
            ..Message::default()
        }
    }

    fn draw_message(&mut self, region: usize) -> Message {
        let (mut it, plan, rng) = (self.plain_message(region), self.site.plan, &mut self.rng);
        match rng.below(8) {
            0 => (it.deletes, it.bytes) = (true, 0),
            1 if plan.has_chunks => it.chunks = 3,
            2 => it.bytes = MESSAGE_MAX - rng.below(200) as usize,
            _ => {}
        }
        if plan.has_skew && rng.one_in(3) {
            it.published_ms = it.sent_ms + 20_000 - rng.below(200_000);
        }
        let delay = rng.pick(&[500, 5000, DELAY_MAX_MS]).unwrap();
        it.due_ms = (plan.delays && rng.one_in(2)).then(|| it.sent_ms + rng.below(delay));
        it.is_noise = plan.selects && it.bytes <= 100 && rng.one_in(3);
        it.schema = plan.has_schemas.then(|| schema(rng.below(3) as usize));
        it
    }

    fn publish(&mut self, id: Id, txn: Option<ClientTxnId>) -> Outcome {
        let it = &self.model.messages[id];
        let outcome = self.producers[it.region].publish(&mut self.site, id, it, txn);
        let may_fail = self.site.plan.limits_size && it.bytes > MESSAGE_MAX - 100;
        assert!(
            outcome == Outcome::Confirmed || may_fail,
            "a send fails: {id}"
        );
        outcome
    }

    pub(super) fn send_plain(&mut self, region: usize) {
        let message = self.plain_message(region);
        let id = self.model.sent(message);
        let outcome = self.publish(id, None);
        self.model.answered(id, outcome);
    }

    /// Sends some messages, perhaps in a transaction. The broker may die during a send.
    pub(super) fn produce(&mut self, region: usize) {
        let plan = self.site.plan;
        let txn = (plan.has_transactions && self.rng.one_in(3)).then(|| {
            txn::opened(&coordinate(
                self.site.world(region),
                &txn::begin(0, 600_000),
            ))
        });
        let commits = txn.is_none() || !self.rng.one_in(3);
        for _ in 0..self.rng.range(1, 12) {
            let message = self.draw_message(region);
            let id = self.model.sent(message.clone());
            if txn.is_none() && message.chunks == 1 && self.rng.one_in(40) {
                self.producers[region].send(&mut self.site, id, &message, None, 0..1);
                self.site.world(region).run_steps(self.rng.below(12));
                self.site.crash(&mut self.rng, region);
                if !plan.deduplicates {
                    continue;
                }
            }
            if txn.is_none() && message.chunks > 1 && self.rng.one_in(3) {
                self.interrupt_chunks(id, &message);
            }
            let outcome = self.publish(id, txn);
            self.model
                .answered(id, if commits { outcome } else { Outcome::Failed });
            if self.rng.one_in(6) {
                self.site.run_some(&mut self.rng);
            }
        }
        let world = self.site.world(region);
        if let Some(txn) = txn {
            coordinate(world, &txn::end(txn, commits));
        }
        if self.rng.one_in(2) {
            self.producers[region].disconnect(world);
        }
    }

    /// Sends the first chunks of a message. Meanwhile the topic is unloaded, or with deduplication the broker may die.
    fn interrupt_chunks(&mut self, id: Id, message: &Message) {
        let region = message.region;
        let producer = &mut self.producers[region];
        let log = producer
            .send(&mut self.site, id, message, None, 0..2)
            .unwrap();
        self.site.world(region).run_steps(self.rng.below(12));
        if self.site.plan.deduplicates && self.rng.one_in(2) {
            self.site.crash(&mut self.rng, region);
        } else {
            self.site
                .world(region)
                .expect_done(&log, TopicRequest::Unload);
        }
        let mut client = producer.clients.remove(&log).unwrap();
        let answers = client.settled_kinds(self.site.world(region));
        producer.confirmed_chunks = answers
            .iter()
            .take_while(|it| **it == Type::SendReceipt)
            .count() as i32;
        self.site.world(region).cut(client.peer);
    }

    /// Sends a batch. As in the C++ library, a later message with a delay may overtake it.
    pub(super) fn produce_batch(&mut self, region: usize) {
        let size = self.rng.range(1, 4) as i32;
        let message = Message {
            batch: Some(size),
            ..self.plain_message(region)
        };
        let ids = Vec::from_iter((0..size).map(|_| self.model.sent(message.clone())));
        if self.site.plan.delays && !self.site.plan.is_scalable && self.rng.one_in(2) {
            let delayed = self.model.sent(Message {
                batch: None,
                key: message.key + 1,
                due_ms: Some(message.sent_ms + 500),
                ..message
            });
            let outcome = self.publish(delayed, None);
            self.model.answered(delayed, outcome);
            if self.rng.one_in(4) {
                self.site.disturb(&mut self.rng, region);
            }
        }
        let outcome = self.publish(ids[0], None);
        ids.into_iter()
            .for_each(|id| self.model.answered(id, outcome));
    }

    /// The producer starts again, and repeats its last messages.
    pub(super) fn repeat(&mut self, region: usize) {
        self.producers[region].disconnect(self.site.world(region));
        let last = Vec::from_iter(
            self.producers[region]
                .stored
                .iter()
                .rev()
                .take(8)
                .map(|it| it.0),
        );
        for id in last.into_iter().rev() {
            self.publish(id, None);
        }
    }

    /// Starts a new producer that fences its predecessor on the topic or on all its segments.
    pub(super) fn fence(&mut self) {
        let mut successor = Producer {
            generation: self.producers[0].generation + 1,
            ..Producer::new(0)
        };
        for log in self.site.logs().iter().filter(|it| it.hashes.is_some()) {
            for producer in [&mut self.producers[0], &mut successor] {
                assert!(
                    producer.open(&mut self.site, log),
                    "an exclusive producer is refused"
                );
            }
        }
        self.fenced = Some(std::mem::replace(&mut self.producers[0], successor));
    }

    pub(super) fn write_fenced(&mut self) {
        let message = self.plain_message(0);
        if let Some(fenced) = &mut self.fenced {
            let id = self.model.sent(message.clone());
            Model::check_fenced(fenced.publish(&mut self.site, id, &message, None));
            self.model.answered(id, Outcome::Failed);
        }
    }
}
