//! A client that holds two copies of a message can commit only one of them.

use vela_proto::command_ack::AckType;
use vela_proto::command_subscribe::SubType;
use vela_proto::{BaseCommand, MessageIdData, ServerError};
use vela_simulator::World;
use vela_simulator::client::transactions::{self as txn, ClientTxnId};
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};

use super::{TIMEOUT_MS, config};

const KINDS: [SubType; 4] = [
    SubType::Exclusive,
    SubType::Failover,
    SubType::Shared,
    SubType::KeyShared,
];

/// A consumer that has received the only entry of its topic.
struct Consumer {
    world: World,
    client: ScriptedClient,
    topic: String,
    kind: SubType,
    entry: MessageIdData,
}

impl Consumer {
    fn new(kind: SubType, batch: Option<i32>) -> Self {
        let (mut world, topic, mut client) = World::new(config()).with_producer(0);
        client.join(&mut world, &topic, kind, 1, "c");
        world.feed(client.peer, &say::send(1, 0, batch, 0, b"in"));
        let entry = MessageIdData::default();
        let mut consumer = Self {
            world,
            client,
            topic,
            kind,
            entry,
        };
        consumer.entry = consumer.receive().id();
        consumer
    }

    fn receive(&mut self) -> DeliveredTestMessage {
        self.client.flow(&mut self.world, 1, 100);
        self.world.pass(2000, 1000);
        self.client.listen(&mut self.world);
        let got = self
            .client
            .inbox
            .drain(..)
            .find_map(|it| DeliveredTestMessage::from(&it));
        got.unwrap()
    }

    fn call(&mut self, command: &BaseCommand) -> BaseCommand {
        self.client.say(&mut self.world, command);
        self.client.settle(&mut self.world);
        let inbox = &mut self.client.inbox;
        let at = inbox.iter().rposition(|it| it.command.message.is_none());
        inbox.remove(at.unwrap()).command
    }

    fn begin(&mut self, timeout_ms: u64) -> ClientTxnId {
        let id = txn::opened(&self.call(&txn::begin(0, timeout_ms)));
        let add = txn::add_subscription(id, &self.topic, "s");
        assert_eq!(txn::error(&self.call(&add)), None);
        id
    }

    fn end(&mut self, id: ClientTxnId, commit: bool) {
        assert_eq!(txn::error(&self.call(&txn::end(id, commit))), None);
    }

    /// Sends one transactional ACK with an id for each ack set in `sets`, where 0 means the whole
    /// entry. Returns `false` on a conflict.
    fn ack_as(
        &mut self,
        kind: AckType,
        id: ClientTxnId,
        sets: &[i64],
        batch_size: Option<i32>,
    ) -> bool {
        let mut command = txn::ack(id, 1, self.entry.clone());
        let ack = command.ack.as_mut().unwrap();
        let named = sets.iter().map(|set| MessageIdData {
            ack_set: Vec::from_iter((*set != 0).then_some(*set)),
            batch_size,
            ..self.entry.clone()
        });
        (ack.ack_type, ack.message_id) = (kind as i32, named.collect());
        let error = txn::error(&self.call(&command));
        assert!(
            error.is_none_or(|it| it == ServerError::TransactionConflict),
            "{error:?}"
        );
        error.is_none()
    }

    fn ack(&mut self, id: ClientTxnId, sets: &[i64], batch_size: Option<i32>) -> bool {
        self.ack_as(AckType::Individual, id, sets, batch_size)
    }

    /// Sends an ACK outside any transaction. The ack set 0 means the whole entry.
    fn ack_plainly(&mut self, set: i64) {
        let mut command = txn::ack(ClientTxnId::default(), 1, self.entry.clone());
        let ack = command.ack.as_mut().unwrap();
        (ack.txnid_least_bits, ack.txnid_most_bits) = (None, None);
        ack.message_id[0].ack_set = Vec::from_iter((set != 0).then_some(set));
        self.call(&command);
    }

    /// Returns the ack sets of the new deliveries of a batch of four messages.
    fn copies(&mut self) -> Vec<i64> {
        self.client.flow(&mut self.world, 1, 100);
        self.world.pass(2000, 1000);
        let got = self.client.messages(&mut self.world);
        Vec::from_iter(got.iter().map(|it| *it.ack_set.first().unwrap_or(&0b1111)))
    }

    fn reconnect(&mut self) {
        self.world.cut(self.client.peer);
        self.client = ScriptedClient::connect(&mut self.world, 0);
        self.client
            .join(&mut self.world, &self.topic, self.kind, 1, "c");
    }

    fn move_shard(&mut self) {
        let (core, shard) = self.world.home(&self.topic);
        self.world.move_shard(shard, 1 - core).unwrap();
        self.reconnect();
    }

    fn backlog(&mut self) -> u64 {
        self.world.stats(&self.topic).subscriptions["s"].backlog
    }
}

#[test]
fn the_ack_of_a_second_copy_is_a_conflict_however_the_copy_came() {
    let abort = |it: &mut Consumer| {
        let id = it.begin(TIMEOUT_MS);
        assert!(it.ack(id, &[0], None));
        it.end(id, false);
    };
    let time_out = |it: &mut Consumer| {
        let id = it.begin(1000);
        assert!(it.ack(id, &[0], None));
    };
    let redeliver = |it: &mut Consumer| {
        it.client
            .say(&mut it.world, &say::redeliver(1, Vec::new(), None))
    };
    let ways: [fn(&mut Consumer); 5] = [
        abort,
        time_out,
        redeliver,
        Consumer::reconnect,
        Consumer::move_shard,
    ];
    for (kind, way) in KINDS.into_iter().flat_map(|it| ways.map(|way| (it, way))) {
        for (size, sets) in [(None, &[0][..]), (Some(3), &[0b110, 0b101, 0b011])] {
            let mut it = Consumer::new(kind, size);
            way(&mut it);
            assert_eq!(it.receive().id(), it.entry);
            let [first, second] = [(); 2].map(|()| it.begin(TIMEOUT_MS));
            for &set in sets {
                assert!(!it.ack(first, &[set, set], size), "{kind:?}: in one ACK");
                let acks = [first, first, second].map(|id| it.ack(id, &[set], size));
                assert_eq!(acks, [true, false, false], "{kind:?}");
            }
            it.world.restart();
            it.reconnect();
            assert!(sets.iter().all(|set| !it.ack(first, &[*set], size)));
            it.end(first, true);
            assert!(sets.iter().all(|set| !it.ack(second, &[*set], size)));
            assert_eq!(it.backlog(), 0);
        }
    }
}

#[test]
fn an_id_without_a_size_has_to_add_a_message_and_one_with_a_size_must_repeat_none() {
    for (kind, commits_between) in KINDS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut it = Consumer::new(kind, Some(3));
        let mut id = it.begin(TIMEOUT_MS);
        // Acknowledge as the Go client does: ack sets that cover more and more messages, and
        // finally the whole entry.
        for set in [0b110, 0b100, 0] {
            assert!(it.ack(id, &[set], None), "{kind:?}: {set:b}");
            if commits_between {
                it.end(id, true);
                id = it.begin(TIMEOUT_MS);
            }
            for (set, size) in [(set, None), (0b110, None), (0b010, Some(3)), (0, Some(3))] {
                assert!(!it.ack(id, &[set], size), "{kind:?}: {set:b} of {size:?}");
            }
        }
        it.end(id, true);
        assert_eq!(it.backlog(), 0);
    }
}

#[test]
fn what_a_cumulative_ack_covers_cannot_be_acknowledged_again() {
    let (mut it, size) = (Consumer::new(SubType::Exclusive, Some(3)), Some(3));
    let id = it.begin(TIMEOUT_MS);
    for set in [0b110, 0b100, 0] {
        let acks = [(); 2].map(|()| it.ack_as(AckType::Cumulative, id, &[set], size));
        assert_eq!(acks, [true, false]);
        assert!(!it.ack(id, &[0b110], size));
    }
    it.end(id, true);
    assert_eq!(it.backlog(), 0);
}

#[test]
fn a_plain_ack_that_repeats_a_reserved_message_leaves_it_to_the_transaction() {
    let acks: [&[i64]; 2] = [&[0], &[0b100, 0]];
    let cases = acks.into_iter().flat_map(|it| [(it, false), (it, true)]);
    for (kind, (sets, commit)) in cases.flat_map(|it| KINDS.map(|kind| (kind, it))) {
        let mut it = Consumer::new(kind, Some(3));
        let id = it.begin(TIMEOUT_MS);
        assert!(it.ack(id, &[0b101], Some(3)));
        it.reconnect();
        assert_eq!(it.receive().ack_set, [0b101]);
        for set in sets {
            it.ack_plainly(*set);
        }
        it.end(id, commit);
        it.reconnect();
        it.client.inbox.clear();
        it.world.pass(2000, 1000);
        it.client.flow(&mut it.world, 1, 100);
        let left = it.client.messages(&mut it.world);
        let left = Vec::from_iter(left.into_iter().flat_map(|it| it.ack_set));
        let expected = Vec::from_iter((!commit).then_some(0b010));
        assert_eq!(left, expected, "{kind:?}, {sets:?}");
    }
}

/// The client keeps an ack set for each copy, as the Java client does. The application acknowledges
/// each message at most once outside transactions, from any copy, however old. One transaction
/// reserves a message.
#[test]
fn a_message_comes_again_unless_the_application_has_acknowledged_it() {
    for seed in seeds(200) {
        let mut rng = Rng::new(seed);
        let mut it = Consumer::new(rng.pick(&KINDS).unwrap(), Some(4));
        let (mut copies, mut open, mut owed) = (vec![0b1111], None, 0b1111);
        let mut has_ended = false;
        for _ in 0..16 {
            let (message, copy) = (1 << rng.below(4), rng.below(copies.len() as u64) as usize);
            match (rng.below(4), open) {
                (0, None) if !has_ended => {
                    let id = it.begin(TIMEOUT_MS);
                    let is_reserved = it.ack(id, &[0b1111 & !message], Some(4));
                    open = Some((id, message * i64::from(is_reserved)));
                }
                (0, Some((id, reserved))) => {
                    let commit = rng.one_in(4);
                    it.end(id, commit);
                    has_ended = true;
                    (open, owed) = (None, owed & !(reserved * i64::from(commit)));
                }
                (1, _) => it.reconnect(),
                _ if copies[copy] & owed & message != 0 => {
                    copies[copy] &= !message;
                    it.ack_plainly(copies[copy]);
                    owed &= !message;
                }
                _ => {}
            }
            copies.extend(it.copies());
        }
        open.iter().for_each(|(id, _)| it.end(*id, false));
        it.reconnect();
        let mut again = it.copies();
        let left = again.iter().fold(0, |all, it| all | it);
        assert_eq!(owed & !left, 0, "seed {seed}: lost");
        for _ in 0..2 {
            again.iter().for_each(|_| it.ack_plainly(0));
            again = it.copies();
        }
        assert_eq!(it.backlog(), 0, "seed {seed}: stalled");
    }
}
