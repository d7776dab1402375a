//! The producer of the inputs, and the workers that copy them in transactions.

use std::collections::VecDeque;
use std::rc::Rc;

use vela_proto::command_subscribe::SubType;
use vela_proto::{BaseCommand, CommandSend, MessageIdData, MessageMetadata, ServerError};
use vela_simulator::client::transactions::{self as txn, ClientTxnId};
use vela_simulator::client::{DeliveredTestMessage, say};
use vela_simulator::cluster::ClientSocketEnd;

use super::super::opening::{ask, connect_any, open};
use super::{COMPACTED, DELAYED, INPUT, KEYS, Output, PATIENCE_MS, Pipeline};

/// A producer with a fixed name, which sends a message until it is answered.
struct Producer<'a> {
    pipeline: &'a Pipeline,
    topic: &'static str,
    name: String,
    sequence_id: u64,
    connection: Option<ClientSocketEnd>,
}

impl<'a> Producer<'a> {
    fn new(pipeline: &'a Pipeline, topic: &'static str, number: u64) -> Self {
        Self {
            pipeline,
            topic,
            name: format!("p{number}"),
            sequence_id: 0,
            connection: None,
        }
    }

    /// Sends a message until it gets a response. Returns `None` if the message's transaction is not
    /// open.
    async fn send(&mut self, mut metadata: MessageMetadata, text: &str) -> Option<()> {
        let cluster = &self.pipeline.cluster;
        metadata.producer_name.clone_from(&self.name);
        (metadata.sequence_id, metadata.publish_time) = (self.sequence_id, self.pipeline.wall_ms());
        self.sequence_id += metadata.num_messages_in_batch.unwrap_or(1) as u64;
        let command = CommandSend {
            producer_id: 1,
            sequence_id: metadata.sequence_id,
            highest_sequence_id: Some(self.sequence_id - 1),
            num_messages: metadata.num_messages_in_batch,
            txnid_most_bits: metadata.txnid_most_bits,
            txnid_least_bits: metadata.txnid_least_bits,
            ..Default::default()
        };
        let frame = say::send_frame(command, &metadata, text.as_bytes());
        let producer = say::producer(self.topic, 1, 1, Some(&self.name));
        loop {
            let connection = match self.connection.take() {
                Some(connection) => connection,
                None => open(cluster, self.topic, None, &producer).await,
            };
            connection.send(frame.clone());
            let Ok(answer) = connection.next(cluster.servers.now() + PATIENCE_MS).await else {
                continue;
            };
            if txn::error(&answer.command) == Some(ServerError::NotAllowedError) {
                return None;
            }
            // Some receipts are lost with their connections.
            if let Some(receipt) = answer.command.send_receipt
                && cluster.servers.below(30) > 0
            {
                if receipt.message_id.unwrap().ledger_id == u64::MAX {
                    cluster.servers.count("dropped duplicates");
                }
                self.connection = Some(connection);
                return Some(());
            }
            drop(connection);
            cluster.servers.sleep(cluster.servers.below(2000)).await;
        }
    }
}

/// Publishes input messages for the workers. The payload of an entry is the number of its first
/// input.
pub(super) async fn feed(pipeline: Rc<Pipeline>) {
    let (servers, mut producer) = (
        &pipeline.cluster.servers,
        Producer::new(&pipeline, INPUT, 0),
    );
    while !pipeline.is_ending.get() {
        let ([first, committed, ..], count) = (pipeline.progress(), 1 + servers.below(3));
        if first < committed + 10 {
            pipeline.model.borrow_mut().inputs += count;
            let metadata = MessageMetadata {
                num_messages_in_batch: (count > 1).then_some(count as i32),
                partition_key: Some(servers.below(KEYS).to_string()),
                ..Default::default()
            };
            producer.send(metadata, &first.to_string()).await.unwrap();
        }
        servers.sleep(servers.below(3000)).await;
    }
}

struct Worker<'a> {
    pipeline: &'a Pipeline,
    subscribe: BaseCommand,
    consumer: Option<ClientSocketEnd>,
    /// The received inputs with their message ids. The queue survives aborts and reconnects, so it
    /// also collects duplicates.
    queue: VecDeque<(u64, MessageIdData)>,
    producers: [Producer<'a>; 2],
}

pub(super) async fn work(pipeline: Rc<Pipeline>, number: u64, kind: SubType) {
    let mut subscribe = say::subscribe(INPUT, "s", false, 1, 1);
    (subscribe.sub_type, subscribe.consumer_name) = (kind as i32, Some(format!("c{number}")));
    let mut worker = Worker {
        pipeline: &pipeline,
        subscribe: say::subscribe_command(subscribe),
        consumer: None,
        queue: VecDeque::new(),
        producers: [COMPACTED, DELAYED].map(|topic| Producer::new(&pipeline, topic, number)),
    };
    loop {
        if worker.queue.is_empty() {
            worker.subscribe().await;
            worker.listen().await;
        } else if worker.transact().await.is_none() {
            pipeline.cluster.servers.sleep(300).await;
        }
    }
}

impl Worker<'_> {
    async fn subscribe(&mut self) {
        if self.consumer.is_none() {
            let connection = open(&self.pipeline.cluster, INPUT, None, &self.subscribe).await;
            connection.say(&say::flow(1, 100_000));
            self.consumer = Some(connection);
        }
    }

    /// Returns the next command for the consumer, or `None` if the consumer was closed or timed out
    /// and is dropped.
    async fn listen(&mut self) -> Option<BaseCommand> {
        let (connection, now) = (self.consumer.take()?, self.pipeline.cluster.servers.now());
        let incoming = connection.next(now + PATIENCE_MS).await.ok()?;
        if let Some(got) = DeliveredTestMessage::from(&incoming) {
            let (first, size) = (got.text().parse::<u64>().unwrap(), got.batch.unwrap_or(1));
            let left = got.ack_set.first().copied().unwrap_or(-1);
            for index in (0..size).filter(|index| (left >> index) & 1 == 1) {
                let id = MessageIdData {
                    ack_set: Vec::from_iter(got.batch.map(|_| ((1 << size) - 1) ^ (1 << index))),
                    batch_size: got.batch,
                    ..got.id()
                };
                self.queue.push_back((first + index as u64, id));
            }
        }
        self.consumer = Some(
            incoming
                .command
                .close_consumer
                .is_none()
                .then_some(connection)?,
        );
        Some(incoming.command)
    }

    /// Asks a coordinator through any broker. The error is `None` if there is no answer.
    async fn call(&self, command: &BaseCommand) -> Result<BaseCommand, Option<ServerError>> {
        let cluster = &self.pipeline.cluster;
        let connection = connect_any(cluster).await.ok_or(None)?;
        let answer = ask(cluster, &connection, command).await.ok_or(None)?;
        txn::error(&answer).map_or(Ok(answer), |error| Err(Some(error)))
    }

    /// Runs one transaction, which is committed, aborted or left to time out. Returns `None` if it
    /// could not be started.
    async fn transact(&mut self) -> Option<()> {
        let (pipeline, servers) = (self.pipeline, &self.pipeline.cluster.servers);
        let timeout_ms = [4000, 12_000, 30_000][servers.below(3) as usize];
        let id = txn::opened(
            &self
                .call(&txn::begin(servers.below(3), timeout_ms))
                .await
                .ok()?,
        );
        assert!(
            pipeline.model.borrow_mut().opened.insert(id),
            "{id:?} is given twice"
        );
        let chance = |n| !pipeline.is_ending.get() && servers.below(n) == 0;
        match self.copy(id).await {
            Some(outputs) if !chance(6) => self.commit(id, outputs).await,
            _ if timeout_ms < 30_000 && chance(6) => {}
            _ => {
                if self.end(id, false).await {
                    servers.count("aborts");
                }
                if !chance(2) {
                    self.queue.clear();
                    self.consumer = None;
                }
            }
        }
        Some(())
    }

    /// Within a transaction, publishes the outputs for some inputs and acknowledges those inputs.
    async fn copy(&mut self, txn: ClientTxnId) -> Option<Vec<Output>> {
        let (pipeline, servers) = (self.pipeline, &self.pipeline.cluster.servers);
        self.call(&txn::add_topics(
            txn,
            &[COMPACTED, DELAYED].map(String::from),
        ))
        .await
        .ok()?;
        self.call(&txn::add_subscription(txn, INPUT, "s"))
            .await
            .ok()?;
        let (mut outputs, most) = (Vec::new(), 1 + servers.below(5) as usize);
        while outputs.len() < most
            && let Some((input, id)) = self.queue.pop_front()
        {
            let due_ms = pipeline.wall_ms() + servers.below(30_000);
            let output = Output { input, txn, due_ms };
            for producer in &mut self.producers {
                let metadata = MessageMetadata {
                    partition_key: Some(output.key().to_string()),
                    deliver_at_time: (producer.topic == DELAYED).then_some(due_ms as i64),
                    txnid_most_bits: Some(txn.0),
                    txnid_least_bits: Some(txn.1),
                    ..Default::default()
                };
                producer.send(metadata, &output.text()).await?;
            }
            self.ack(txn, id).await?;
            outputs.push(output);
        }
        Some(outputs)
    }

    async fn ack(&mut self, txn: ClientTxnId, id: MessageIdData) -> Option<()> {
        self.subscribe().await;
        self.consumer.as_ref()?.say(&txn::ack(txn, 1, id));
        loop {
            if let Some(response) = self.listen().await?.ack_response {
                if response.error == Some(ServerError::TransactionConflict as i32) {
                    self.pipeline.cluster.servers.count("conflicts of acks");
                }
                return response.error.is_none().then_some(());
            }
        }
    }

    /// Repeats END_TXN until the outcome is known. False if the transaction is not found: it has timed out.
    async fn end(&self, id: ClientTxnId, commit: bool) -> bool {
        let servers = &self.pipeline.cluster.servers;
        loop {
            match self.call(&txn::end(id, commit)).await {
                Ok(_) => return true,
                Err(Some(ServerError::TransactionNotFound)) => return false,
                Err(error) => assert_ne!(error, Some(ServerError::InvalidTxnStatus), "{id:?}"),
            }
            if commit {
                servers.count("repeated commits");
            }
            servers.sleep(300).await;
        }
    }

    async fn commit(&self, id: ClientTxnId, outputs: Vec<Output>) {
        let (model, servers) = (&self.pipeline.model, &self.pipeline.cluster.servers);
        model.borrow_mut().committing.insert(id);
        let is_committed = self.end(id, true).await;
        if servers.below(4) == 0 {
            assert_eq!(
                self.end(id, true).await,
                is_committed,
                "{id:?} has two outcomes"
            );
        }
        if !is_committed {
            model.borrow_mut().committing.remove(&id);
            return;
        }
        servers.count("commits");
        for output in outputs {
            let before = model.borrow_mut().committed.insert(output.input, output);
            assert_eq!(before, None, "the input of {output:?} is committed twice");
        }
    }
}
