//! The async handle of one consumer in the client's state machine, for a single topic, partition or
//! segment of a scalable topic.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use tokio::sync::{oneshot, watch};

use crate::client::Client;
use crate::core::consumer::{
    Call, Consumer, ConsumerAnswer, ConsumerConfig, ConsumerEvent, ConsumerStats, ReceivedMessage,
};
use crate::core::{ConsumerKey, ConsumerWire, Nanos};
use crate::driver::ConsumerEventHandler;
use crate::error::{Error, Result};
use crate::id::{MessageId, StartPosition};
use crate::inbox::ConsumerReceiveQueue;

/// The lifecycle state of a single-partition consumer.
#[derive(Debug, Clone)]
pub(crate) enum PartitionConsumerState {
    Opening,
    Open,
    Ended(Error),
}

/// Receives the messages that a consumer hands over for the dead-letter topic.
pub(crate) trait DeadLetterHandler: Send + Sync {
    fn give_up(&self, part: &Arc<PartitionConsumer>, messages: Vec<ReceivedMessage>);
}

type PendingConsumerCalls = HashMap<Call, oneshot::Sender<Result<ConsumerAnswer>>>;

/// A consumer of one topic or partition.
pub(crate) struct PartitionConsumer {
    client: Client,
    key: OnceLock<ConsumerKey>,
    pub(crate) topic: Arc<str>,
    /// Whether this per-partition consumer is in its parent consumer's list of those that have
    /// messages.
    pub(crate) listed: AtomicBool,
    inbox: Arc<ConsumerReceiveQueue>,
    /// Whether this consumer's failure ends the whole multi-topic consumer, once it has subscribed.
    /// [`ready`](Self::ready) reports an earlier failure.
    essential: bool,
    state: watch::Sender<PartitionConsumerState>,
    active: AtomicBool,
    end_of_topic: AtomicBool,
    answers: Mutex<PendingConsumerCalls>,
    next_call: AtomicU64,
    dead_letters: Option<Arc<dyn DeadLetterHandler>>,
}

/// Forwards the state machine's events to a single-partition consumer. The reference is weak, so it
/// does not keep that consumer alive.
struct PartitionEventHandler(Weak<PartitionConsumer>);

impl ConsumerEventHandler for PartitionEventHandler {
    fn event(&self, event: ConsumerEvent) {
        if let Some(part) = self.0.upgrade() {
            part.event(event);
        }
    }

    fn failed(&self, error: Error) {
        if let Some(part) = self.0.upgrade() {
            part.end(error);
        }
    }
}

/// Replaces the event handler of a dropped consumer. It keeps the client open until the broker has
/// got that consumer's last acknowledgments.
struct ClosingConsumerHandler {
    _client: Client,
}

impl ConsumerEventHandler for ClosingConsumerHandler {
    fn event(&self, _event: ConsumerEvent) {}

    fn failed(&self, _error: Error) {}
}

impl PartitionConsumer {
    /// Opens a consumer in the state machine. [`ready`](Self::ready) waits until it is subscribed.
    pub(crate) fn open(
        client: &Client,
        config: ConsumerConfig,
        inbox: &Arc<ConsumerReceiveQueue>,
        essential: bool,
        dead_letters: Option<Arc<dyn DeadLetterHandler>>,
    ) -> Result<Arc<Self>> {
        let shared = client.shared();
        let part = Arc::new(Self {
            client: client.clone(),
            key: OnceLock::new(),
            topic: Arc::clone(&config.topic),
            listed: AtomicBool::new(false),
            inbox: Arc::clone(inbox),
            essential,
            state: watch::Sender::new(PartitionConsumerState::Opening),
            active: AtomicBool::new(false),
            end_of_topic: AtomicBool::new(false),
            answers: Mutex::new(HashMap::new()),
            next_call: AtomicU64::new(0),
            dead_letters,
        });
        let sink: Arc<dyn ConsumerEventHandler> =
            Arc::new(PartitionEventHandler(Arc::downgrade(&part)));
        shared.with(|inner, now| {
            if shared.is_closed() {
                return;
            }
            let key = inner.machine.open_consumer(now, config);
            inner.consumers.insert(key, sink);
            // This is the only place that sets the consumer's key, so `set` cannot fail.
            let _ = part.key.set(key);
        });
        if part.key.get().is_none() {
            return Err(Error::Closed("the client"));
        }
        Ok(part)
    }

    fn event(self: &Arc<Self>, event: ConsumerEvent) {
        match event {
            ConsumerEvent::Subscribed { .. } => {
                self.state.send_if_modified(|state| {
                    let opening = matches!(state, PartitionConsumerState::Opening);
                    if opening {
                        *state = PartitionConsumerState::Open;
                    }
                    opening
                });
                // With a receiver queue size of 0, a new registration at the broker requests a
                // message only when it is polled.
                self.inbox.wake_all();
            }
            // The state machine retries a failed SUBSCRIBE itself.
            ConsumerEvent::SubscribeFailed(_) => {}
            ConsumerEvent::Answer { call, result } => {
                let waiting = self.lock_answers().remove(&call);
                if let Some(waiting) = waiting {
                    // The caller may have stopped waiting, so a send error is ignored.
                    let _ = waiting.send(result);
                }
            }
            ConsumerEvent::MessagesReady => {
                // A message after the end means that the cursor was moved back.
                self.end_of_topic.store(false, Ordering::Release);
                self.inbox.ready(self);
            }
            ConsumerEvent::Active(active) => {
                tracing::debug!(topic = %self.topic, active, "the active consumer has changed");
                self.active.store(active, Ordering::Release);
            }
            ConsumerEvent::EndOfTopic => self.end_of_topic.store(true, Ordering::Release),
            ConsumerEvent::DeadLetters(messages) => {
                if let Some(sink) = &self.dead_letters {
                    sink.give_up(self, messages);
                }
            }
            ConsumerEvent::Closed => self.end(Error::Closed("the consumer")),
        }
    }

    fn end(&self, error: Error) {
        let before = self
            .state
            .send_replace(PartitionConsumerState::Ended(error.clone()));
        let waiting = std::mem::take(&mut *self.lock_answers());
        for (_, answer) in waiting {
            let _ = answer.send(Err(error.clone()));
        }
        if self.essential && matches!(before, PartitionConsumerState::Open) {
            self.inbox.end(error);
        }
    }

    fn lock_answers(&self) -> std::sync::MutexGuard<'_, PendingConsumerCalls> {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the consumer has subscribed for the first time, or has failed.
    pub(crate) async fn ready(&self) -> Result<()> {
        let mut state = self.state.subscribe();
        let known = state
            .wait_for(|state| !matches!(state, PartitionConsumerState::Opening))
            .await;
        match known.as_deref() {
            Ok(PartitionConsumerState::Ended(error)) => Err(error.clone()),
            Ok(_) => Ok(()),
            Err(_) => Err(Error::Closed("the client")),
        }
    }

    /// Returns the reason why the consumer has ended, if it has.
    pub(crate) fn ended(&self) -> Option<Error> {
        match &*self.state.borrow() {
            PartitionConsumerState::Ended(error) => Some(error.clone()),
            _ => None,
        }
    }

    /// Runs `run` on the consumer's state machine. Returns `None` if the consumer no longer exists.
    pub(crate) fn with<R>(
        &self,
        run: impl FnOnce(&mut Consumer, Nanos, &mut ConsumerWire<'_>) -> R,
    ) -> Option<R> {
        let key = *self.key.get()?;
        self.client.shared().with(|inner, now| {
            inner
                .machine
                .with_consumer(now, key, |consumer, wire| run(consumer, now, wire))
        })
    }

    /// Removes the next message. A pending error goes to the inbox instead, so that the application
    /// gets it before any later message.
    pub(crate) fn take(self: &Arc<Self>) -> Option<ReceivedMessage> {
        let taken = self.with(|consumer, now, wire| match consumer.take_error() {
            Some(error) => Err(error),
            None => Ok(consumer.take(now, wire)),
        });
        taken?.unwrap_or_else(|error| {
            self.inbox.report(error);
            self.inbox.ready(self);
            None
        })
    }

    pub(crate) fn has_queued(&self) -> bool {
        self.with(|consumer, _, _| consumer.has_queued()) == Some(true)
    }

    /// Discards this consumer's messages that were put back, before a seek or a redelivery request.
    pub(crate) fn clear_stash(&self) {
        self.inbox.clear_stash(&self.topic);
    }

    /// Starts an operation, such as a seek, on the consumer and waits for its result, across
    /// reconnects if necessary.
    pub(crate) async fn call(
        &self,
        ask: impl FnOnce(&mut Consumer, Nanos, Call, &mut ConsumerWire<'_>),
    ) -> Result<ConsumerAnswer> {
        let call = self.next_call.fetch_add(1, Ordering::Relaxed);
        let (sender, answer) = oneshot::channel();
        self.lock_answers().insert(call, sender);
        let asked = self.with(|consumer, now, wire| ask(consumer, now, call, wire));
        if asked.is_none() {
            self.lock_answers().remove(&call);
            return Err(self.ended().unwrap_or(Error::Closed("the consumer")));
        }
        answer.await.unwrap_or(Err(Error::Closed("the consumer")))
    }

    /// Moves the cursor. The broker announces the end of a terminated topic again when the consumer
    /// reaches it.
    pub(crate) async fn seek(&self, position: StartPosition) -> Result<()> {
        self.clear_stash();
        let was_at_end = self.end_of_topic.swap(false, Ordering::AcqRel);
        let moved = self.call(|consumer, now, call, wire| consumer.seek(now, position, call, wire));
        moved.await.map(drop).inspect_err(|_| {
            self.end_of_topic.fetch_or(was_at_end, Ordering::AcqRel);
        })
    }

    pub(crate) async fn acknowledge(&self, ids: &[MessageId], receipt: bool) -> Result<()> {
        if receipt {
            let asked = self
                .call(|consumer, now, call, wire| consumer.acknowledge(now, ids, Some(call), wire));
            return asked.await.map(drop);
        }
        self.acknowledge_unasked(ids)
    }

    /// Acknowledges messages without waiting for the broker's response.
    pub(crate) fn acknowledge_unasked(&self, ids: &[MessageId]) -> Result<()> {
        self.with(|consumer, now, wire| consumer.acknowledge(now, ids, None, wire))
            .ok_or_else(|| self.ended().unwrap_or(Error::Closed("the consumer")))
    }

    pub(crate) async fn close(&self) -> Result<()> {
        if self.ended().is_some() {
            return Ok(());
        }
        let closed = self.call(|consumer, now, call, wire| consumer.close(now, call, wire));
        match closed.await {
            Ok(_) | Err(Error::Closed(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn is_connected(&self) -> bool {
        let connected = self.key.get().map(|&key| {
            self.client
                .shared()
                .look(|machine| machine.is_consumer_connected(key))
        });
        connected.unwrap_or(false)
    }

    pub(crate) fn is_active(&self) -> bool {
        self.active.load(Ordering::Acquire)
    }

    pub(crate) fn has_reached_end(&self) -> bool {
        self.end_of_topic.load(Ordering::Acquire)
    }

    /// Returns the consumer's statistics, or `None` if it no longer exists. Debug builds also check
    /// the permit accounting.
    pub(crate) fn stats(&self) -> Option<ConsumerStats> {
        self.with(|consumer, _, _| {
            debug_assert_eq!(consumer.audit().map(drop), Ok(()));
            consumer.stats()
        })
    }
}

impl Drop for PartitionConsumer {
    fn drop(&mut self) {
        let Some(&key) = self.key.get() else { return };
        // Close the consumer without waiting for the response.
        self.client.shared().with(|inner, now| {
            if let Some(handler) = inner.consumers.get_mut(&key) {
                *handler = Arc::new(ClosingConsumerHandler {
                    _client: self.client.clone(),
                });
            }
            inner.machine.with_consumer(now, key, |consumer, wire| {
                consumer.close(now, Call::MAX, wire);
            });
        });
    }
}
