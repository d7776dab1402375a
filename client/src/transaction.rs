//! Transactions: sends and acknowledgements that count together or not at all.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{OnceCell, watch};
use vela_proto::ServerError;
use vela_proto::command_ack::AckType;

use crate::client::{Client, unexpected};
use crate::consumer::Consumer;
use crate::core::{Answer, COORDINATOR_TOPIC, ProducerKey, TransactionId, TransactionRequest};
use crate::error::{Error, Result};
use crate::message::{AsMessageId, Outgoing};
use crate::part::Part;
use crate::producer::{Producer, Target};
use crate::send::{Done, Promise, SendFuture, SendTicket};

/// Messages that one ACK names.
const MAX_IDS: usize = 1000;

impl Client {
    /// Opens a transaction. The broker aborts it after `timeout`, unless it has ended before.
    ///
    /// # Errors
    /// If the broker has transactions off, refuses the time-out, or does not answer in time.
    pub async fn begin_transaction(&self, timeout: Duration) -> Result<Transaction> {
        let count = self
            .shared()
            .coordinators
            .get_or_try_init(|| self.count_coordinators());
        let count = u64::from(*count.await?);
        let begun = Instant::now();
        let begin = TransactionRequest::Begin {
            coordinator: self.shared().draw() % count,
            timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
        };
        Ok(Transaction {
            id: self.ask_coordinator(begin).await?,
            client: self.clone(),
            deadline: begun.checked_add(timeout),
            progress: watch::Sender::default(),
            members: Arc::default(),
        })
    }

    /// Commits a transaction by its id, which another client may have opened. That client must have called
    /// [`Transaction::flush`] with success.
    ///
    /// # Errors
    /// `TransactionNotFound` if it was aborted, has timed out, or belongs to another role. Pulsar also says so if it
    /// was committed before; Vela then answers `Ok` again. After [`Error::Timeout`] or [`Error::Connection`] the
    /// outcome is unknown.
    pub async fn commit_transaction(&self, id: TransactionId) -> Result<()> {
        self.ask_coordinator(TransactionRequest::Commit(id))
            .await
            .map(drop)
    }

    /// Aborts a transaction by its id, which another client may have opened.
    ///
    /// # Errors
    /// If it was committed, or is not known.
    pub async fn abort_transaction(&self, id: TransactionId) -> Result<()> {
        self.ask_coordinator(TransactionRequest::Abort(id))
            .await
            .map(drop)
    }

    async fn count_coordinators(&self) -> Result<u32> {
        match self.partitions_of(COORDINATOR_TOPIC, false).await {
            Ok(0)
            | Err(Error::Broker {
                code: ServerError::TopicNotFound,
                ..
            }) => Err(Error::Transaction(
                "the broker has no coordinator; it needs transactionCoordinatorEnabled".into(),
            )),
            other => other,
        }
    }

    async fn ask_coordinator(&self, request: TransactionRequest) -> Result<TransactionId> {
        let ask = self
            .shared()
            .call(|machine, now| machine.ask_coordinator(now, request));
        match ask.await? {
            Answer::Transaction(id) => Ok(id),
            other => Err(unexpected(&other)),
        }
    }
}

/// How far the sends and acknowledgements of a transaction are.
#[derive(Default)]
struct Progress {
    unanswered: usize,
    /// The first failure of one.
    failure: Option<Error>,
    /// A commit or an abort has begun.
    is_ending: bool,
}

/// A send or an acknowledgement under way. If it is dropped without a result, it has failed.
pub(crate) struct Step {
    pub(crate) transaction: TransactionId,
    progress: watch::Sender<Progress>,
    result: Result<()>,
}

impl Step {
    pub(crate) fn finish<T>(mut self, result: &Result<T>) {
        self.result = result.as_ref().map(drop).map_err(Error::clone);
    }
}

impl Drop for Step {
    fn drop(&mut self) {
        self.progress.send_modify(|progress| {
            progress.unanswered -= 1;
            if let Err(error) = &self.result {
                progress.failure.get_or_insert_with(|| error.clone());
            }
        });
    }
}

/// A topic, with a subscription if that is acknowledged on.
type Participant = (Arc<str>, Option<String>);

/// What takes part in a transaction.
#[derive(Default)]
struct Members {
    /// Each cell is set when the coordinator has confirmed its participant.
    added: HashMap<Participant, Arc<OnceCell<TransactionId>>>,
    /// Producers that may have an open batch of it.
    producers: HashSet<ProducerKey>,
    /// Consumers of Exclusive and Failover subscriptions.
    ordered: Vec<Weak<Part>>,
}

/// Sends and acknowledgements that count together at the commit, or not at all. Clones are the same transaction.
///
/// If a send or an acknowledgement fails, or its call is cancelled, the transaction can only be aborted. Dropping it
/// ends nothing: it stays open until its time-out and holds back the consumers of its topics, or until somebody ends
/// it by its [`id`](Self::id).
///
/// ```no_run
/// # use std::time::Duration;
/// # async fn example(client: vela_client::Client) -> vela_client::Result<()> {
/// let orders = client.consumer().topic("orders").subscription("billing").build().await?;
/// let invoices = client.producer("invoices").build().await?;
/// let order = orders.receive().await?;
/// let transaction = client.begin_transaction(Duration::from_secs(60)).await?;
/// transaction.send(&invoices, order.payload().clone()).await?.detach();
/// transaction.ack(&orders, &order).await?;
/// transaction.commit().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Transaction {
    client: Client,
    id: TransactionId,
    deadline: Option<Instant>,
    progress: watch::Sender<Progress>,
    members: Arc<Mutex<Members>>,
}

impl Transaction {
    /// Its id, by which any client of the same role can end it.
    #[must_use]
    pub fn id(&self) -> TransactionId {
        self.id
    }

    /// Sends a message that consumers get after the commit. The commit waits for its receipt, so the caller need not,
    /// and dropping the receipt does not give the message up. The producer must be of the same client.
    ///
    /// # Errors
    /// As [`Producer::send`]; if the transaction has ended, or the topic is non-persistent or scalable.
    pub async fn send<T: 'static>(
        &self,
        producer: &Producer<T>,
        message: impl Into<Outgoing<T>>,
    ) -> Result<SendFuture> {
        let step = self.step()?;
        let queued = self.queue(producer, message.into()).await;
        step.finish(&queued);
        queued
    }

    async fn queue<T: 'static>(
        &self,
        producer: &Producer<T>,
        message: Outgoing<T>,
    ) -> Result<SendFuture> {
        let (core, letter) = (&producer.core, producer.encode(message)?);
        if !Arc::ptr_eq(core.client.shared(), self.client.shared()) {
            return Err(Error::Transaction(
                "the producer belongs to another client".into(),
            ));
        }
        if core.topic.is_scalable() {
            return Err(crate::core::no_transactions(core.topic.as_str()));
        }
        let admitted = core.admit(&letter, core.block).await?;
        let partition;
        let (topic, opened) = match &core.target {
            Target::Single(opened) => (core.topic.shared(), opened),
            Target::Partitioned(partitioned) => {
                let index = partitioned.route(&letter.message)?;
                partition = partitioned.producer_of(index)?;
                // Opening the producer may create the partition, and only what exists can be added.
                partition.ready().await?;
                (core.topic.partition(index).shared(), &*partition)
            }
        };
        self.add((topic, None)).await?;
        let promise = Arc::new(Promise::default());
        let mut ticket =
            SendTicket::new(admitted, Done::Future(Arc::clone(&promise)), letter.strings);
        ticket.step = Some(Box::new(self.count_step()));
        opened.send(letter.message, ticket)?;
        self.members().producers.insert(opened.key);
        if self.progress.borrow().is_ending {
            self.seal_batches();
        }
        Ok(SendFuture::new(promise, self.client.clone()))
    }

    /// Acknowledges a message at the commit. Until then it is delivered to nobody, and after an abort it comes again.
    /// The call waits for the broker's answer.
    ///
    /// # Errors
    /// As [`Consumer::ack`]; `TransactionConflict` if the message is acknowledged already, in any transaction too.
    /// After an error the message stays with the consumer, which may [`nack`](Consumer::nack) it.
    pub async fn ack<T>(&self, consumer: &Consumer<T>, message: impl AsMessageId) -> Result<()> {
        self.ack_all(consumer, [message]).await
    }

    /// Acknowledges several messages at the commit.
    ///
    /// # Errors
    /// As [`ack`](Self::ack); [`Error::Transaction`] if a message is named twice.
    pub async fn ack_all<T, M: AsMessageId>(
        &self,
        consumer: &Consumer<T>,
        messages: impl IntoIterator<Item = M>,
    ) -> Result<()> {
        let step = self.step()?;
        let result = self
            .acknowledge(consumer, messages, AckType::Individual)
            .await;
        step.finish(&result);
        result
    }

    /// Acknowledges a message and all before it at the commit. One transaction at a time may do so on a subscription.
    ///
    /// # Errors
    /// As [`ack`](Self::ack); on Shared and Key_Shared always.
    pub async fn ack_cumulative<T>(
        &self,
        consumer: &Consumer<T>,
        message: impl AsMessageId,
    ) -> Result<()> {
        let step = self.step()?;
        let result = self
            .acknowledge(consumer, [message], AckType::Cumulative)
            .await;
        step.finish(&result);
        result
    }

    async fn acknowledge<T, M: AsMessageId>(
        &self,
        consumer: &Consumer<T>,
        messages: impl IntoIterator<Item = M>,
        kind: AckType,
    ) -> Result<()> {
        let config = &consumer.core.settings.config;
        for (part, ids) in consumer.core.by_part(messages)? {
            self.add((Arc::clone(&part.topic), Some(config.subscription.clone())))
                .await?;
            if !config.subscription_type.is_shared() {
                let (part, mut members) = (Arc::downgrade(&part), self.members());
                if !members.ordered.iter().any(|known| known.ptr_eq(&part)) {
                    members.ordered.push(part);
                }
            }
            for ids in ids.chunks(MAX_IDS) {
                part.call(|consumer, now, call, wire| {
                    consumer.acknowledge_in_transaction(now, (self.id, kind), ids, call, wire);
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Waits until the broker has answered all sends and acknowledgements so far. After `Ok`, the transaction may be
    /// committed by its id.
    ///
    /// # Errors
    /// The first failure of one of them.
    pub async fn flush(&self) -> Result<()> {
        self.seal_batches();
        let mut progress = self.progress.subscribe();
        let answered = progress.wait_for(|progress| progress.unanswered == 0).await;
        let failure = answered
            .map_err(|_| Error::Closed("the transaction"))?
            .failure
            .clone();
        failure.map_or(Ok(()), Err)
    }

    /// Waits for all sends and acknowledgements, and commits. If one of them has failed, it aborts instead.
    ///
    /// # Errors
    /// That failure, or as [`Client::commit_transaction`]. The call may be repeated.
    pub async fn commit(&self) -> Result<()> {
        if let Err(failure) = self.close().await {
            if let Err(error) = self.abort().await {
                tracing::warn!(transaction = %self.id, %error, "a failed transaction is left to time out");
            }
            return Err(failure);
        }
        let result = self.client.commit_transaction(self.id).await;
        if let Err(Error::Broker {
            code: ServerError::TransactionNotFound,
            ..
        }) = result
        {
            self.rewind();
        }
        result
    }

    /// Aborts: nobody gets what it has sent, and what it has acknowledged comes again. On Exclusive and Failover,
    /// everything that is not acknowledged comes again with that, in order.
    ///
    /// # Errors
    /// As [`Client::abort_transaction`].
    pub async fn abort(&self) -> Result<()> {
        // A SEND that reaches Pulsar after the end blocks its topic, so an abort waits too.
        if let Err(failure) = self.close().await {
            tracing::debug!(transaction = %self.id, %failure, "a failed transaction is aborted");
        }
        let result = self.client.abort_transaction(self.id).await;
        self.rewind();
        result
    }

    /// Takes no more steps, and waits for those that have begun.
    async fn close(&self) -> Result<()> {
        self.progress
            .send_modify(|progress| progress.is_ending = true);
        self.flush().await
    }

    /// After an abort the broker sends an Exclusive or Failover consumer everything again, or nothing if the
    /// acknowledgement was cumulative. Asking for it covers both, and keeps copies out of the receiver queue.
    fn rewind(&self) {
        let ordered = std::mem::take(&mut self.members().ordered);
        for part in ordered.iter().filter_map(Weak::upgrade) {
            part.with(|consumer, _, wire| consumer.redeliver_unacknowledged(wire));
        }
    }

    fn seal_batches(&self) {
        let producers = std::mem::take(&mut self.members().producers);
        self.client.shared().with(|inner, _| {
            for producer in producers {
                // A producer that is closed has ended its sends, and their steps have the error.
                drop(inner.machine.flush(producer));
            }
        });
    }

    /// Begins a send or an acknowledgement, if the transaction is open.
    fn step(&self) -> Result<Step> {
        // Counted first, so that a commit that has not refused it waits for it.
        let step = self.count_step();
        if self.progress.borrow().is_ending {
            step.finish(&Ok(()));
            return Err(Error::Closed("the transaction"));
        }
        if self
            .deadline
            .is_some_and(|deadline| deadline <= Instant::now())
        {
            let error = Error::Transaction(format!("{} has timed out", self.id));
            step.finish::<()>(&Err(error.clone()));
            return Err(error);
        }
        Ok(step)
    }

    fn count_step(&self) -> Step {
        self.progress
            .send_modify(|progress| progress.unanswered += 1);
        Step {
            transaction: self.id,
            progress: self.progress.clone(),
            result: Err(Error::Closed(
                "a send or acknowledgement of the transaction",
            )),
        }
    }

    /// Tells the coordinator of a participant, once.
    async fn add(&self, participant: Participant) -> Result<()> {
        let (topic, subscription) = participant.clone();
        if topic.starts_with("non-persistent://") {
            return Err(Error::Transaction(format!("{topic} is not persistent")));
        }
        let added = Arc::clone(self.members().added.entry(participant).or_default());
        let ask = || {
            let (id, topic) = (self.id, topic.to_string());
            self.client.ask_coordinator(TransactionRequest::Add {
                id,
                topic,
                subscription,
            })
        };
        added.get_or_try_init(ask).await.map(drop)
    }

    fn members(&self) -> MutexGuard<'_, Members> {
        self.members.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}
