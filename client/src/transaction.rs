//! Transactions: groups of sends and acknowledgments that take effect atomically.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{OnceCell, watch};
use vela_proto::ServerError;
use vela_proto::command_ack::AckType;

use crate::client::{Client, unexpected};
use crate::consumer::Consumer;
use crate::core::consumer::ConsumerAnswer;
use crate::core::{Answer, COORDINATOR_TOPIC, ProducerKey, TransactionId, TransactionRequest};
use crate::error::{Error, Result};
use crate::id::MessageId;
use crate::message::{AsMessageId, Outgoing};
use crate::part::PartitionConsumer;
use crate::producer::{Producer, SingleOrPartitionedProducer};
use crate::send::{PendingSendContext, SendFuture, SendResultPromise, SendResultReceiver};

/// Maximum number of messages in one transactional ACK.
const MAX_IDS: usize = 1000;

impl Client {
    /// Opens a transaction. The broker aborts it if it is still open after `timeout`.
    ///
    /// # Errors
    /// If the broker has transactions disabled, rejects the timeout, or does not respond in time.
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

    /// Commits a transaction by its id. If another client opened the transaction, that client must
    /// have successfully called [`Transaction::flush`].
    ///
    /// # Errors
    /// `TransactionNotFound` if the transaction was aborted, has timed out, or belongs to another
    /// role. Pulsar also returns that for an already committed transaction, whereas Vela returns
    /// `Ok` again. After [`Error::Timeout`] or [`Error::Connection`], the outcome is unknown.
    pub async fn commit_transaction(&self, id: TransactionId) -> Result<()> {
        self.ask_coordinator(TransactionRequest::Commit(id)).await?;
        self.settle(id, false);
        Ok(())
    }

    /// Aborts a transaction by its id. Another client may have opened it.
    ///
    /// # Errors
    /// If the transaction was committed, or is unknown.
    pub async fn abort_transaction(&self, id: TransactionId) -> Result<()> {
        self.ask_coordinator(TransactionRequest::Abort(id)).await?;
        self.settle(id, true);
        Ok(())
    }

    /// Tells this client's consumers the outcome of a transaction that was ended by its id.
    fn settle(&self, id: TransactionId, is_aborted: bool) {
        self.shared().with(|inner, now| {
            for &key in inner.consumers.keys() {
                inner.machine.with_consumer(now, key, |consumer, wire| {
                    if let Some(message) = consumer.settle(id).filter(|_| is_aborted) {
                        consumer.expect_again(&message);
                        consumer.redeliver_unacknowledged(wire);
                    }
                });
            }
        });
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

/// The progress of a transaction's sends and acknowledgments.
#[derive(Default)]
struct TransactionPendingOpsState {
    unanswered: usize,
    /// The first error of any send or acknowledgment in the transaction.
    failure: Option<Error>,
    /// Whether a commit or an abort has begun.
    is_ending: bool,
}

/// A guard for a pending send or acknowledgment in a transaction. Dropping it without a result
/// counts as a failure.
pub(crate) struct TransactionOpGuard {
    pub(crate) transaction: TransactionId,
    progress: watch::Sender<TransactionPendingOpsState>,
    result: Result<()>,
}

impl TransactionOpGuard {
    pub(crate) fn finish<T>(mut self, result: &Result<T>) {
        self.result = result.as_ref().map(drop).map_err(Error::clone);
    }
}

impl Drop for TransactionOpGuard {
    fn drop(&mut self) {
        self.progress.send_modify(|progress| {
            progress.unanswered -= 1;
            if let Err(error) = &self.result {
                progress.failure.get_or_insert_with(|| error.clone());
            }
        });
    }
}

/// A participant of a transaction: a topic for sends, or a topic and subscription for
/// acknowledgments.
type ClientTxnParticipant = (Arc<str>, Option<String>);

/// The topics, subscriptions, producers and consumers involved in a transaction.
#[derive(Default)]
struct TransactionParticipantSet {
    /// The topics and subscriptions used in the transaction. Each cell is set once the coordinator
    /// has added its topic or subscription to the transaction.
    added: HashMap<ClientTxnParticipant, Arc<OnceCell<TransactionId>>>,
    /// The producers that may have an open batch with this transaction's messages.
    producers: HashSet<ProducerKey>,
    /// The consumers of Exclusive and Failover subscriptions, which must request redelivery after
    /// an abort, each with the first message that the transaction has tried to acknowledge.
    ordered: Vec<(Weak<PartitionConsumer>, MessageId)>,
}

/// A group of sends and acknowledgments that take effect together on commit, or not at all. Clones
/// refer to the same transaction.
///
/// If a send or an acknowledgment fails, or its call is cancelled, the transaction can only be
/// aborted. Dropping a `Transaction` does not end it. It stays open, holding back the consumers of
/// its topics, until it times out or is ended by its [`id`](Self::id).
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
    progress: watch::Sender<TransactionPendingOpsState>,
    members: Arc<Mutex<TransactionParticipantSet>>,
}

impl Transaction {
    /// Returns the transaction's id, with which any client of the same role can commit or abort it.
    #[must_use]
    pub fn id(&self) -> TransactionId {
        self.id
    }

    /// Sends a message that becomes visible to consumers on commit. The commit waits for its
    /// receipt, so the caller need not, and dropping the receipt does not abandon the message. The
    /// producer must belong to the same client.
    ///
    /// # Errors
    /// As [`Producer::send`]. Also if the transaction has ended, or the topic is non-persistent or
    /// scalable.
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
            SingleOrPartitionedProducer::Single(opened) => (core.topic.shared(), opened),
            SingleOrPartitionedProducer::Partitioned(partitioned) => {
                let index = partitioned.route(&letter.message)?;
                partition = partitioned.producer_of(index)?;
                // Opening the producer may create the partition, which must exist before it is
                // added to the transaction.
                partition.ready().await?;
                (core.topic.partition(index).shared(), &*partition)
            }
        };
        self.add((topic, None)).await?;
        let promise = Arc::new(SendResultPromise::default());
        let mut ticket = PendingSendContext::new(
            admitted,
            SendResultReceiver::Future(Arc::clone(&promise)),
            letter.strings,
        );
        ticket.step = Some(Box::new(self.count_step()));
        opened.send(letter.message, ticket)?;
        self.members().producers.insert(opened.key);
        if self.progress.borrow().is_ending {
            self.seal_batches();
        }
        Ok(SendFuture::new(promise, self.client.clone()))
    }

    /// Acknowledges a message in this transaction, and waits for the broker's response. The
    /// acknowledgment takes effect on commit. Until then the message is not redelivered, and after
    /// an abort it is.
    ///
    /// # Errors
    /// As [`Consumer::ack`]. `TransactionConflict` if the message is already acknowledged,
    /// including in any transaction. After an error the message stays with the consumer, which may
    /// [`nack`](Consumer::nack) it.
    pub async fn ack<T>(&self, consumer: &Consumer<T>, message: impl AsMessageId) -> Result<()> {
        self.ack_all(consumer, [message]).await
    }

    /// Acknowledges several messages in this transaction.
    ///
    /// # Errors
    /// As [`ack`](Self::ack). [`Error::Transaction`] if a message is listed twice.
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

    /// Acknowledges a message and all earlier messages in this transaction. Only one open
    /// transaction per subscription may do so.
    ///
    /// # Errors
    /// As [`ack`](Self::ack). Always fails on Shared and Key_Shared subscriptions.
    /// [`Error::Transaction`] if an earlier message was negatively acknowledged, or was acknowledged
    /// cumulatively by a transaction that is not known to have committed. This transaction is then
    /// aborted, and all unacknowledged messages are redelivered.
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
        if matches!(result, Err(Error::Transaction(_))) {
            // The broker may have accepted the acknowledgment, and then holds back its messages
            // until the transaction ends.
            self.abort_failed().await;
        }
        result
    }

    async fn acknowledge<T, M: AsMessageId>(
        &self,
        consumer: &Consumer<T>,
        messages: impl IntoIterator<Item = M>,
        kind: AckType,
    ) -> Result<()> {
        let config = &consumer.core.settings.config;
        let parts = consumer.core.by_part(messages)?;
        // Record the consumers before the first wait, at which the call may be cancelled.
        if !config.subscription_type.is_shared() {
            let ordered = &mut self.members().ordered;
            for (part, ids) in &parts {
                let part = Arc::downgrade(part);
                if !ordered.iter().any(|(known, _)| known.ptr_eq(&part)) {
                    ordered.extend(ids.first().map(|id| (part, *id)));
                }
            }
        }
        for (part, ids) in parts {
            self.add((Arc::clone(&part.topic), Some(config.subscription.clone())))
                .await?;
            for ids in ids.chunks(MAX_IDS) {
                let mut unsettled = None;
                let answer = part.call(|consumer, now, call, wire| {
                    if let (AckType::Cumulative, [id]) = (kind, ids) {
                        unsettled = consumer.unsettled_before(self.id, id);
                    }
                    consumer.acknowledge_in_transaction(now, (self.id, kind), ids, call, wire);
                });
                let answer = answer.await;
                // Unless the other transaction has committed, Vela has refused the acknowledgment,
                // while Pulsar accepts it once that transaction has ended.
                if let Some(earlier) = unsettled {
                    check_committed(&part, earlier).await?;
                }
                answer?;
            }
        }
        Ok(())
    }

    /// Waits until the broker has responded to all sends and acknowledgments so far. After `Ok`,
    /// the transaction may be committed by its id.
    ///
    /// # Errors
    /// The first error of any send or acknowledgment.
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

    /// Waits for all sends and acknowledgments, and commits. If any of them has failed, aborts
    /// instead.
    ///
    /// # Errors
    /// The error of the failed operation, or as [`Client::commit_transaction`]. The call may be
    /// retried.
    pub async fn commit(&self) -> Result<()> {
        if let Err(failure) = self.close().await {
            self.abort_failed().await;
            return Err(failure);
        }
        self.end(TransactionRequest::Commit(self.id)).await
    }

    async fn abort_failed(&self) {
        if let Err(error) = self.abort().await {
            tracing::warn!(transaction = %self.id, %error, "a failed transaction is left to time out");
        }
    }

    /// Aborts the transaction. Its sent messages are never delivered, and its acknowledged messages
    /// are redelivered. On Exclusive and Failover subscriptions, all unacknowledged messages are
    /// redelivered in order.
    ///
    /// # Errors
    /// As [`Client::abort_transaction`].
    pub async fn abort(&self) -> Result<()> {
        // An abort also waits for pending sends, because a SEND that reaches Pulsar after the
        // transaction's end blocks its topic.
        if let Err(failure) = self.close().await {
            tracing::debug!(transaction = %self.id, %failure, "a failed transaction is aborted");
        }
        self.end(TransactionRequest::Abort(self.id)).await
    }

    /// Rejects further sends and acknowledgments in this transaction, and waits for the pending
    /// ones.
    async fn close(&self) -> Result<()> {
        self.progress
            .send_modify(|progress| progress.is_ending = true);
        self.flush().await
    }

    /// Commits or aborts, and tells the Exclusive and Failover consumers the outcome.
    ///
    /// After an abort they request redelivery. The broker by itself redelivers either everything
    /// or, after a cumulative acknowledgment, nothing. The explicit request covers both cases and
    /// keeps duplicates out of the receiver queue.
    async fn end(&self, request: TransactionRequest) -> Result<()> {
        let is_abort = matches!(request, TransactionRequest::Abort(_));
        let result = self.client.ask_coordinator(request).await.map(drop);
        let is_gone = matches!(
            result,
            Err(Error::Broker {
                code: ServerError::TransactionNotFound,
                ..
            })
        );
        let has_ended = is_gone || result.is_ok();
        if !has_ended && !is_abort {
            return result;
        }
        let ordered = std::mem::take(&mut self.members().ordered);
        for (part, first) in ordered {
            let Some(part) = part.upgrade() else { continue };
            let rewinds = is_abort || is_gone;
            if rewinds {
                part.clear_stash();
            }
            part.with(|consumer, _, wire| {
                if has_ended {
                    consumer.settle(self.id);
                }
                if rewinds {
                    consumer.expect_again(&first);
                    consumer.redeliver_unacknowledged(wire);
                }
            });
        }
        result
    }

    fn seal_batches(&self) {
        let producers = std::mem::take(&mut self.members().producers);
        self.client.shared().with(|inner, _| {
            for producer in producers {
                // Ignore the error of a closed producer. Its sends have already failed the
                // transaction.
                drop(inner.machine.flush(producer));
            }
        });
    }

    /// Registers a new send or acknowledgment, if the transaction is still open.
    fn step(&self) -> Result<TransactionOpGuard> {
        // Count the operation before checking the state, so that a concurrent commit either rejects
        // it or waits for it.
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

    fn count_step(&self) -> TransactionOpGuard {
        self.progress
            .send_modify(|progress| progress.unanswered += 1);
        TransactionOpGuard {
            transaction: self.id,
            progress: self.progress.clone(),
            result: Err(Error::Closed(
                "a send or acknowledgement of the transaction",
            )),
        }
    }

    /// Adds a topic or subscription to the transaction at the coordinator, unless it was already
    /// added.
    async fn add(&self, participant: ClientTxnParticipant) -> Result<()> {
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

    fn members(&self) -> MutexGuard<'_, TransactionParticipantSet> {
        self.members.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Fails unless the subscription has passed `earlier`, which proves that the transaction that
/// acknowledged it has committed. Within a batch, the subscription's position proves nothing.
async fn check_committed(part: &PartitionConsumer, earlier: MessageId) -> Result<()> {
    let asked = part.call(|consumer, now, call, wire| consumer.last_message_id(now, call, wire));
    match asked.await? {
        // Entry -1 is the position before the first entry of its ledger.
        ConsumerAnswer::LastMessageId {
            mark_delete: Some(at),
            ..
        } if (at.ledger as i64, at.entry as i64)
            >= (earlier.ledger as i64, earlier.entry as i64) =>
        {
            Ok(())
        }
        _ => Err(Error::Transaction(format!(
            "the transaction that acknowledged {earlier} is not known to have committed; the unacknowledged messages are redelivered"
        ))),
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}
