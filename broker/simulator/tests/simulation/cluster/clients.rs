//! A producer and two consumers for each topic. They follow lookups, and verify every response and
//! message that they receive.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use vela_backup::Clock;
use vela_simulator::client::{DeliveredTestMessage, say};
use vela_simulator::cluster::{
    ClientSocketEnd, FrameReceiveFailure, SimulatedBucketAndEtcd, SimulatedCluster,
};

use super::opening::open;

/// A message id: ledger id and entry id.
type Id = (u64, u64);

#[derive(Default)]
struct Subscription {
    exists: bool,
    /// The messages that have a receipt but were never delivered to this subscription.
    undelivered: BTreeSet<Id>,
    delivered: BTreeMap<Id, u64>,
    /// The delivered messages for which no ACK was sent.
    unacked: BTreeSet<Id>,
    /// The messages whose ACK was answered.
    confirmed: BTreeSet<Id>,
}

#[derive(Default)]
struct Model {
    /// The payload number of each message id seen in a receipt or a delivery.
    contents: BTreeMap<Id, u64>,
    /// The number of messages sent. Messages are numbered from 0.
    sent: u64,
    receipts: u64,
    last_receipt: Option<Id>,
    subscriptions: [Subscription; 2],
}

impl Model {
    fn note(&mut self, id: Id, number: u64) {
        let known = *self.contents.entry(id).or_insert(number);
        assert_eq!(known, number, "{id:?} has two contents");
        assert!(id.0 < 1 << 35, "ledger id {} is too large", id.0);
    }

    fn receipt(&mut self, id: Id, number: u64) {
        assert_eq!(number, self.receipts, "receipts are out of order");
        self.receipts += 1;
        // The message was dropped as a duplicate.
        if id.0 == u64::MAX {
            return;
        }
        self.note(id, number);
        assert!(
            self.last_receipt.replace(id) < Some(id),
            "{id:?} does not rise"
        );
        for it in self
            .subscriptions
            .iter_mut()
            .filter(|it| !it.delivered.contains_key(&id))
        {
            assert!(it.delivered.range(id..).next().is_none(), "{id:?} is lost");
            it.undelivered.insert(id);
        }
    }
}

pub struct Topic {
    cluster: Rc<SimulatedCluster>,
    name: String,
    model: RefCell<Model>,
    /// Only planned moves happen, so that no send may fail.
    is_calm: bool,
    /// The producer sends nothing new, and the consumers take all that is left.
    pub is_ending: Cell<bool>,
}

impl Topic {
    pub fn start(cluster: &Rc<SimulatedCluster>, number: u64, is_calm: bool) -> Rc<Self> {
        let topic = Rc::new(Self {
            cluster: Rc::clone(cluster),
            name: format!("persistent://public/default/t{number}"),
            model: RefCell::default(),
            is_calm,
            is_ending: Cell::new(false),
        });
        cluster.spawn(Rc::clone(&topic).produce());
        (0..2).for_each(|which| cluster.spawn(Rc::clone(&topic).consume(which)));
        topic
    }

    fn servers(&self) -> &SimulatedBucketAndEtcd {
        &self.cluster.servers
    }

    /// Returns how long a client waits for an unresponsive broker, in milliseconds. Some clients
    /// wait long enough for a paused broker to resume.
    fn patience(&self) -> u64 {
        match self.is_ending.get() {
            true => 10_000,
            false => [2000, 8000, 40_000][self.servers().below(3) as usize],
        }
    }

    async fn produce(self: Rc<Self>) {
        while !self.model.borrow().subscriptions.iter().all(|it| it.exists) {
            self.servers().sleep(100).await;
        }
        let (mut pending, mut assigned) = (VecDeque::new(), None);
        let pace = [30, 300, 1000, 2000][self.servers().below(4) as usize];
        while !self.is_ending.get() || !pending.is_empty() {
            let producer = say::producer(&self.name, 1, 1, Some("p"));
            let connection = open(&self.cluster, &self.name, assigned, &producer).await;
            pending.iter().cloned().for_each(|it| connection.send(it));
            assigned = self.publish(&connection, &mut pending, pace).await;
        }
    }

    fn next_message(&self) -> bytes::BytesMut {
        let (servers, mut model) = (self.servers(), self.model.borrow_mut());
        // Occasionally send a large entry, which a sort leaves in its log segment instead of
        // copying it.
        let len = if servers.below(100) == 0 {
            34_000
        } else {
            servers.below(600)
        };
        let mut payload = vec![model.sent as u8; 8 + len as usize];
        payload[..8].copy_from_slice(&model.sent.to_le_bytes());
        model.sent += 1;
        let (store, is_direct) = (Rc::clone(&servers.store), true);
        let time = vela_simulator::bucket::SimulatedBucketClient { store, is_direct }.wall_ms();
        say::send(1, model.sent - 1, None, time, &payload)
    }

    /// Publishes until the connection fails or the producer is closed. Returns the address of the
    /// next broker, if the old one named it.
    async fn publish(
        &self,
        connection: &ClientSocketEnd,
        pending: &mut VecDeque<bytes::BytesMut>,
        pace: u64,
    ) -> Option<String> {
        let (servers, patience) = (self.servers(), self.patience());
        let (mut due, mut heard) = (0, servers.now());
        while !self.is_ending.get() || !pending.is_empty() {
            let has_room = pending.len() < 6 && !self.is_ending.get();
            if has_room && servers.now() >= due {
                heard = if pending.is_empty() {
                    servers.now()
                } else {
                    heard
                };
                pending.push_back(self.next_message());
                connection.send(pending[pending.len() - 1].clone());
                due =
                    servers.now() + servers.below(if servers.below(20) == 0 { 4000 } else { pace });
                continue;
            }
            let command = match connection
                .next(if has_room { due } else { heard + patience })
                .await
            {
                Ok(incoming) => incoming.command,
                Err(FrameReceiveFailure::Silent) if has_room => continue,
                Err(FrameReceiveFailure::Silent)
                    if self.is_calm && servers.now() < heard + 10_000 =>
                {
                    servers.sleep(10).await;
                    continue;
                }
                Err(nothing) => {
                    assert!(!self.is_calm, "a producer's connection is {nothing:?}");
                    return None;
                }
            };
            if let Some(close) = command.close_producer {
                close
                    .assigned_broker_service_url
                    .as_ref()
                    .inspect(|_| servers.count("assigned addresses"));
                return close.assigned_broker_service_url;
            }
            let Some(receipt) = command.send_receipt else {
                assert!(!self.is_calm, "a send has failed: {command:?}");
                return None;
            };
            let id = receipt.message_id.unwrap();
            self.model
                .borrow_mut()
                .receipt((id.ledger_id, id.entry_id), receipt.sequence_id);
            servers.count("receipts");
            heard = servers.now();
            pending.pop_front();
        }
        None
    }

    /// Runs one of the two consumers. Consumer 0 keeps up; the other connects only occasionally, so
    /// that it reads from the bucket.
    async fn consume(self: Rc<Self>, which: usize) {
        let (servers, mut assigned) = (self.servers(), None);
        let subscribe = say::subscribe(&self.name, &format!("s{which}"), false, 1, 1);
        let subscribe = say::subscribe_command(subscribe);
        while !self.is_complete(which) {
            let connection = open(&self.cluster, &self.name, assigned, &subscribe).await;
            self.model.borrow_mut().subscriptions[which].exists = true;
            let is_slow = which == 1 && !self.is_ending.get();
            let most = if is_slow { servers.below(60) } else { u64::MAX };
            assigned = self.receive(connection, which, most).await;
            if is_slow {
                servers.sleep(servers.below(20_000)).await;
                assigned = None;
            }
        }
    }

    /// Receives up to `most` messages, and acknowledges most of them.
    async fn receive(
        &self,
        connection: ClientSocketEnd,
        which: usize,
        mut most: u64,
    ) -> Option<String> {
        let (servers, patience) = (self.servers(), self.patience());
        let (mut acks, mut last) = (BTreeMap::<u64, Vec<Id>>::new(), None);
        connection.say(&say::flow(1, 1 + servers.below(30) as u32));
        for request in 2.. {
            if most == 0 && acks.is_empty() {
                break;
            }
            let incoming = connection.next(servers.now() + patience).await.ok()?;
            if let Some(close) = incoming.command.close_consumer {
                return close.assigned_broker_service_url;
            }
            if let Some(response) = &incoming.command.ack_response {
                let ids = acks.remove(&response.request_id.unwrap()).unwrap();
                let confirmed = &mut self.model.borrow_mut().subscriptions[which].confirmed;
                confirmed.extend(ids.into_iter().filter(|_| response.error.is_none()));
                servers.count("answered acks");
            }
            let Some(got) = DeliveredTestMessage::from(&incoming) else {
                continue;
            };
            let id = (got.ledger, got.entry);
            assert!(last.replace(id) < Some(id), "{id:?} is out of order");
            self.delivered(which, &got, connection.broker);
            if most > 0 && (self.is_ending.get() || servers.below(12) > 0) {
                let is_cumulative = servers.below(6) == 0;
                let unacked = &mut self.model.borrow_mut().subscriptions[which].unacked;
                let from = if is_cumulative { (0, 0) } else { id };
                acks.insert(request, unacked.extract_if(from..=id, |_| true).collect());
                connection.say(&say::ack(1, vec![got.id()], is_cumulative, Some(request)));
            }
            most = most.saturating_sub(1);
            connection.say(&say::flow(1, 1));
        }
        None
    }

    fn delivered(&self, which: usize, got: &DeliveredTestMessage, broker: u64) {
        let (id, mut model) = ((got.ledger, got.entry), self.model.borrow_mut());
        let number = u64::from_le_bytes(got.payload[..8].try_into().unwrap());
        model.note(id, number);
        let it = &mut model.subscriptions[which];
        it.undelivered.remove(&id);
        assert_eq!(
            it.undelivered.range(..id).next(),
            None,
            "a message before {id:?} is lost"
        );
        it.delivered.insert(id, number);
        // A broker that was taken over does not know of later acks.
        if !self.servers().is_replaced(broker) {
            assert!(!it.confirmed.contains(&id), "the ack of {id:?} is lost");
        }
        if !it.confirmed.contains(&id) && !self.servers().is_replaced(broker) {
            it.unacked.insert(id);
        }
    }

    fn is_complete(&self, which: usize) -> bool {
        let model = self.model.borrow();
        let it = &model.subscriptions[which];
        let numbers = it.delivered.values().max().map_or(0, |last| last + 1);
        self.is_ending.get()
            && [model.receipts, numbers] == [model.sent; 2]
            && it.undelivered.is_empty()
            && it.unacked.is_empty()
    }

    /// Whether every message has its receipt, and both consumers have acknowledged it.
    pub fn has_ended(&self) -> bool {
        self.is_complete(0) && self.is_complete(1)
    }

    /// Checks that each consumer received all messages in order. A resent message may appear again.
    pub fn check_order(&self) {
        let is_once = self.is_calm || self.cluster.config.settings.policies.deduplication;
        for it in &self.model.borrow().subscriptions {
            let mut next = 0;
            for (id, number) in &it.delivered {
                assert!(*number <= next, "message {next} is lost before {id:?}");
                assert!(*number == next || !is_once, "{id:?} is a duplicate");
                next = next.max(number + 1);
            }
        }
    }
}
