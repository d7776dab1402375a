//! A cumulative acknowledgment never passes a message that an abort or a reset has made due again.

use vela_engine::admin::{AdminResponse, CursorResetTarget, SubscriptionRequest, TopicRequest};
use vela_log::Position;
use vela_proto::command_ack::AckType;
use vela_proto::command_subscribe::SubType;
use vela_proto::{BaseCommand, MessageIdData, ServerError};
use vela_simulator::World;
use vela_simulator::client::transactions::{self as txn, ClientTxnId};
use vela_simulator::client::{ScriptedClient, say};

use super::{TIMEOUT_MS, config};

const REFUSED: Option<ServerError> = Some(ServerError::TransactionConflict);

/// A consumer that has received four messages.
struct Consumer {
    world: World,
    client: ScriptedClient,
    topic: String,
    ids: Vec<MessageIdData>,
}

impl Consumer {
    fn new(kind: SubType, is_batch: bool) -> Self {
        let (mut world, topic, mut client) = World::new(config()).with_producer(0);
        client.join(&mut world, &topic, kind, 1, "c");
        for number in 0..if is_batch { 1 } else { 4 } {
            let send = say::send(1, number, is_batch.then_some(4), 0, b"in");
            world.feed(client.peer, &send);
        }
        client.flow(&mut world, 1, 4);
        world.pass(2000, 1000);
        client.listen(&mut world);
        let got = client.inbox.drain(..).filter_map(|it| it.command.message);
        let mut ids = Vec::from_iter(got.map(|it| it.message_id));
        if is_batch {
            let sets = [vec![0b1110], vec![0b1100], vec![0b1000], vec![]];
            ids = Vec::from(sets.map(|ack_set| MessageIdData {
                ack_set,
                ..ids[0].clone()
            }));
        }
        Self {
            world,
            client,
            topic,
            ids,
        }
    }

    fn all() -> impl Iterator<Item = Self> {
        let kinds = [SubType::Exclusive, SubType::Failover].into_iter();
        kinds.flat_map(|kind| [false, true].map(|is_batch| Self::new(kind, is_batch)))
    }

    fn call(&mut self, command: &BaseCommand) -> BaseCommand {
        self.client.say(&mut self.world, command);
        self.client.settle(&mut self.world);
        self.client.inbox.pop().unwrap().command
    }

    fn begin(&mut self) -> ClientTxnId {
        let id = txn::opened(&self.call(&txn::begin(0, TIMEOUT_MS)));
        let add = txn::add_subscription(id, &self.topic, "s");
        assert_eq!(txn::error(&self.call(&add)), None);
        id
    }

    fn end(&mut self, id: ClientTxnId, commit: bool) {
        assert_eq!(txn::error(&self.call(&txn::end(id, commit))), None);
    }

    fn ack(&mut self, id: Option<ClientTxnId>, through: usize) -> Option<ServerError> {
        let mut command = txn::ack(id.unwrap_or_default(), 1, self.ids[through].clone());
        let ack = command.ack.as_mut().unwrap();
        ack.ack_type = AckType::Cumulative as i32;
        (ack.txnid_most_bits, ack.txnid_least_bits) = id.unzip();
        txn::error(&self.call(&command))
    }

    /// Acknowledges in a new transaction, and ends that.
    fn transact(&mut self, through: usize, commit: bool) -> Option<ServerError> {
        let id = self.begin();
        let error = self.ack(Some(id), through);
        self.end(id, commit);
        error
    }

    fn backlog(&mut self) -> u64 {
        self.world.stats(&self.topic).subscriptions["s"].backlog
    }

    fn reset(&mut self, request: SubscriptionRequest) -> Option<AdminResponse> {
        let name = "s".into();
        (self.world).ask(&self.topic, TopicRequest::Subscription { name, request })
    }
}

#[test]
fn after_an_abort_or_a_timeout_the_consumer_must_request_redelivery() {
    for times_out in [false, true] {
        for mut it in Consumer::all() {
            let (id, backlog) = (it.begin(), it.backlog());
            assert_eq!(it.ack(Some(id), 1), None);
            assert_eq!(it.ack(None, 3), REFUSED);
            match times_out {
                true => it.world.pass(TIMEOUT_MS + 2000, 1000),
                false => it.end(id, false),
            }
            assert_eq!([it.transact(2, true), it.ack(None, 3)], [REFUSED; 2]);
            assert_eq!(it.backlog(), backlog);
            (it.client).say(&mut it.world, &say::redeliver(1, Vec::new(), None));
            assert_eq!((it.transact(3, true), it.backlog()), (None, 0));
        }
    }
}

#[test]
fn the_aborted_messages_may_be_acknowledged_again_in_parts() {
    for mut it in Consumer::all() {
        assert_eq!([it.transact(1, false), it.transact(0, true)], [None; 2]);
        assert_eq!(it.transact(2, true), REFUSED);
        let id = it.begin();
        assert_eq!([it.ack(Some(id), 1), it.ack(Some(id), 2)], [None; 2]);
        it.end(id, true);
        assert_eq!((it.ack(None, 3), it.backlog()), (None, 0));
    }
}

#[test]
fn messages_of_an_aborted_individual_acknowledgment_are_not_passed() {
    let mut it = Consumer::new(SubType::Exclusive, false);
    let id = it.begin();
    let ack = txn::ack(id, 1, it.ids[0].clone());
    assert_eq!(txn::error(&it.call(&ack)), None);
    it.end(id, false);
    assert_eq!(it.ack(None, 3), REFUSED);
    assert_eq!([it.ack(None, 0), it.ack(None, 3)], [None; 2]);
}

#[test]
fn a_successor_does_not_pass_the_messages_whose_acknowledgment_met_a_conflict() {
    let mut it = Consumer::new(SubType::Exclusive, false);
    let abandoned = it.begin();
    assert_eq!(it.ack(Some(abandoned), 1), None);
    it.client.inbox.clear();
    it.client.close_consumer(&mut it.world, 1);
    (it.client).join(&mut it.world, &it.topic, SubType::Exclusive, 1, "c");
    assert_eq!(it.transact(1, false), REFUSED);
    it.end(abandoned, false);
    assert_eq!((it.transact(3, true), it.backlog()), (REFUSED, 4));
}

#[test]
fn an_admin_cannot_replay_to_a_consumer_that_acknowledges_cumulatively() {
    let to = |position| {
        SubscriptionRequest::ResetTo(CursorResetTarget {
            position,
            batch_index: -1,
            excluded: false,
        })
    };
    for mut it in Consumer::all() {
        assert_eq!(it.ack(None, 3), None);
        for request in [to(Position::EARLIEST), SubscriptionRequest::ResetToTime(0)] {
            let answer = it.reset(request);
            let is_refused = matches!(answer, Some(AdminResponse::Conflict(_)));
            assert!(is_refused, "{answer:?}");
        }
        it.client.expect_silence(&mut it.world);
        assert_eq!(it.backlog(), 0);
        let seek = say::seek_id(1, 77, it.ids[3].clone());
        assert!(it.call(&seek).success.is_some());
        assert_eq!(it.backlog(), 1);
        let answer = it.reset(to(Position::EARLIEST));
        assert!(matches!(answer, Some(AdminResponse::Done)), "{answer:?}");
    }
    let mut it = Consumer::new(SubType::Exclusive, false);
    assert_eq!(it.ack(None, 0), None);
    let answer = it.reset(to(Position::LATEST));
    assert!(matches!(answer, Some(AdminResponse::Done)), "{answer:?}");
}
