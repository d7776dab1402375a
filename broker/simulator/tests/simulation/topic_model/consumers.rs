//! The consumers, readers and operators of a run. Each visits the topic or its segments in order,
//! and then disconnects.

use std::collections::BTreeMap;

use vela_codec::batch::BatchReader;
use vela_codec::entry::Entry;
use vela_engine::admin::{AdminResponse, MessageIdToSkip, SubscriptionRequest, TopicRequest};
use vela_proto::base_command::Type;
use vela_proto::command_subscribe::SubType;
use vela_proto::{CommandSubscribe, MessageIdData};
use vela_simulator::client::{ScriptedClient, say, transactions as txn};

use super::Run;
use super::producers::{ask, coordinate};
use super::promises::Id;
use super::site::SUBSCRIPTION;

/// A consumer of one topic or segment, and everything that it has received.
struct Visit {
    client: ScriptedClient,
    /// The complete messages received, in order.
    got: Vec<Id>,
    entries: BTreeMap<Id, Vec<MessageIdData>>,
    /// The messages of each batch, by the first one's id. As most clients do by default, the consumer acknowledges them together.
    batches: BTreeMap<Id, Vec<Id>>,
}

impl Run {
    fn visit(&mut self, region: usize, subscribe: CommandSubscribe) -> Visit {
        let log = subscribe.topic.clone();
        let mut batches = BTreeMap::new();
        let world = self.site.world(region);
        let mut client = ScriptedClient::connect(world, self.rng.below(2) as _);
        client.subscribe_with(world, subscribe);
        client.flow(world, 1, 1_000_000);
        client.settle(world);
        let (mut got, mut entries, mut schemas) =
            (Vec::new(), BTreeMap::<Id, Vec<_>>::new(), BTreeMap::new());
        for frame in std::mem::take(&mut client.inbox) {
            let Some(message) = frame.command.message else {
                continue;
            };
            let entry = Entry::parse(&frame.rest).unwrap();
            let metadata = entry.decode_metadata().unwrap();
            let id = metadata.sequence_id as Id;
            entries.entry(id).or_default().push(message.message_id);
            let (chunks, count) = (
                metadata.num_chunks_from_msg.unwrap_or(1),
                entries[&id].len() as i32,
            );
            if let Some(size) = metadata.num_messages_in_batch {
                let all = BatchReader::new(entry.payload, size).map(|it| it.unwrap().metadata);
                let is_open = |index: usize| {
                    message
                        .ack_set
                        .first()
                        .is_none_or(|set| set >> index & 1 == 1)
                };
                let open = all
                    .enumerate()
                    .filter(|(index, it)| is_open(*index) && !it.compacted_out());
                got.extend(
                    batches
                        .entry(id)
                        .or_insert(Vec::from_iter(open.map(|it| it.1.sequence_id() as Id)))
                        .iter(),
                );
                continue;
            }
            if metadata.chunk_id() + 1 < chunks {
                continue;
            }
            let schema = metadata.schema_version.map(|version| {
                &*schemas.entry(version.clone()).or_insert_with(|| {
                    let mut command = say::base(Type::GetSchema);
                    let get = command.get_schema.get_or_insert_default();
                    (get.topic, get.schema_version) = (log.clone(), Some(version));
                    let schema = ask(&mut client, world, &command)
                        .get_schema_response
                        .unwrap()
                        .schema;
                    String::from_utf8(schema.unwrap().schema_data.to_vec()).unwrap()
                })
            });
            self.model
                .check_content(id, count, entry.payload.len(), schema);
            got.push(id);
        }
        Visit {
            client,
            got,
            entries,
            batches,
        }
    }

    /// Runs a worker with the clients' default initial position, which receives all due messages
    /// and acknowledges about `percent` percent of them.
    pub(super) fn work(&mut self, region: usize, percent: u64) {
        let (plan, mut visits) = (self.site.plan, Vec::new());
        let shared = self
            .rng
            .pick(&[SubType::KeyShared, SubType::Shared])
            .unwrap();
        for log in self.site.logs() {
            let subscribe = CommandSubscribe {
                subscription_properties: crate::selectors::selecting("noise IS NULL"),
                sub_type: if plan.delays || self.rng.one_in(2) {
                    shared
                } else {
                    SubType::Exclusive
                } as i32,
                initial_position: None,
                replicate_subscription_state: Some(plan.regions > 1),
                ..say::subscribe(&log.name, SUBSCRIPTION, true, 1, 1)
            };
            let is_cumulative = subscribe.sub_type() == SubType::Exclusive && percent == 100;
            visits.push((log.name, is_cumulative, self.visit(region, subscribe)));
        }
        let got = Vec::from_iter(visits.iter().flat_map(|it| it.2.got.clone()));
        self.model.check_deliveries(
            region,
            self.site.world(region).now.wall_ms,
            &got,
            shared == SubType::KeyShared,
        );
        for (log, is_cumulative, mut visit) in visits {
            visit
                .entries
                .retain(|id, _| visit.got.contains(id) && self.rng.below(100) < percent);
            if self.acknowledge(region, &log, &mut visit, is_cumulative, percent < 100) {
                let done = visit.entries.keys().filter(|id| visit.got.contains(id));
                let done = done.flat_map(|id| {
                    visit
                        .batches
                        .get(id)
                        .map_or(std::slice::from_ref(id), Vec::as_slice)
                });
                done.for_each(|id| self.model.acknowledged(region, *id));
            }
            self.site.world(region).cut(visit.client.peer);
        }
    }

    /// Keeps a worker connected until the broker has given up the chunks of incomplete messages.
    pub(super) fn await_abandoned(&mut self, region: usize) {
        for log in self.site.logs() {
            let subscribe = CommandSubscribe {
                replicate_subscription_state: Some(self.site.plan.regions > 1),
                ..say::subscribe(&log.name, SUBSCRIPTION, true, 1, 1)
            };
            assert_eq!(self.visit(region, subscribe).got, [0; 0]);
        }
        self.site.pass(1_300_000);
    }

    /// Acknowledges a worker's messages, possibly in a transaction. Returns `false` if the
    /// acknowledgment had no effect, for example after an abort.
    fn acknowledge(
        &mut self,
        region: usize,
        log: &str,
        visit: &mut Visit,
        is_cumulative: bool,
        may_abort: bool,
    ) -> bool {
        let mut ids = Vec::from_iter(visit.entries.values().flatten().cloned());
        let in_transaction = self.site.plan.has_transactions && self.rng.one_in(3);
        let world = self.site.world(region);
        if !in_transaction {
            if is_cumulative {
                ids = Vec::from_iter(ids.into_iter().max_by_key(|it| (it.ledger_id, it.entry_id)));
            }
            let command = say::ack(1, ids, is_cumulative, Some(9));
            visit.client.say(world, &command);
            // A cumulative ACK is rejected if the cursor has passed its position meanwhile.
            return visit.client.ack_response(world).error.is_none();
        }
        let open = txn::opened(&coordinate(world, &txn::begin(0, 600_000)));
        coordinate(world, &txn::add_subscription(open, log, SUBSCRIPTION));
        for id in ids {
            visit.client.say(world, &txn::ack(open, 1, id));
            assert_eq!(visit.client.ack_response(world).error, None);
        }
        let commits = !may_abort || self.rng.one_in(2);
        coordinate(world, &txn::end(open, commits));
        commits
    }

    /// An operator has everything delivered again, by a reset or with a new subscription of the same name.
    pub(super) fn replay(&mut self, region: usize) {
        self.settle();
        for log in self.site.logs() {
            if self.site.plan.is_scalable || self.rng.one_in(2) {
                self.site.rewind(region, &log.name, SUBSCRIPTION);
                continue;
            }
            let subscribe = CommandSubscribe {
                subscription_properties: crate::selectors::selecting("noise IS NULL"),
                replicate_subscription_state: Some(self.site.plan.regions > 1),
                ..say::subscribe(&log.name, SUBSCRIPTION, true, 1, 1)
            };
            let world = self.site.world(region);
            let mut client = ScriptedClient::connect(world, 0);
            client.subscribe_with(world, subscribe.clone());
            client.call(world, |request| say::unsubscribe(1, request, false));
            client.subscribe_with(world, subscribe);
            world.cut(client.peer);
        }
        self.model.replayed(region);
    }

    /// Cancels one of the last messages by the id in its receipt.
    pub(super) fn cancel(&mut self, region: usize) {
        let Some((id, log, position)) = self.producers[region]
            .stored
            .iter()
            .rev()
            .nth(self.rng.below(6) as usize)
            .cloned()
        else {
            return;
        };
        let request = SubscriptionRequest::SkipIds(vec![MessageIdToSkip {
            position,
            batch_index: None,
            first_chunk: None,
        }]);
        let world = self.site.world(region);
        world.run_until_idle();
        world.expect_done(
            &log,
            TopicRequest::Subscription {
                name: SUBSCRIPTION.into(),
                request,
            },
        );
        self.model.cancelled(region, id);
    }

    fn read(
        &mut self,
        region: usize,
        log: &str,
        change: impl FnOnce(&mut CommandSubscribe),
    ) -> Vec<Id> {
        self.readers += 1;
        let mut subscribe = say::reader(log, &format!("reader-{}", self.readers), 1, 1);
        change(&mut subscribe);
        let visit = self.visit(region, subscribe);
        self.site.world(region).cut(visit.client.peer);
        visit.got
    }

    pub(super) fn read_table(&mut self, region: usize) {
        let (mut all, mut compacted) = (Vec::new(), Vec::new());
        for log in self.site.logs() {
            all.extend(self.read(region, &log.name, |_| {}));
            if !self.rng.one_in(4) {
                self.site
                    .world(region)
                    .ask(&log.name, TopicRequest::Compact);
            }
            compacted.extend(self.read(region, &log.name, |it| it.read_compacted = Some(true)));
        }
        self.model.check_log(region, &all);
        self.model.check_table(&all, &compacted);
    }

    pub(super) fn seek(&mut self, region: usize) {
        for log in self.site.logs() {
            let all = self.read(region, &log.name, |_| {});
            let Some(time) = self
                .rng
                .pick(&all)
                .map(|id| self.model.messages[id].sent_ms)
            else {
                continue;
            };
            let Some(AdminResponse::Id { position, .. }) = self
                .site
                .world(region)
                .ask(&log.name, TopicRequest::MessageIdByTime(time))
            else {
                panic!("a search by time fails");
            };
            let start = say::id(position.ledger as u64, position.entry as u64);
            let got = self.read(region, &log.name, |it| {
                (it.start_message_id, it.initial_position) = (Some(start), None)
            });
            self.model.check_seek(&all, time, &got);
        }
    }
}
