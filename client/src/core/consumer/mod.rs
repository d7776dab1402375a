//! The state machine of a consumer of one topic or partition, without IO.
//!
//! A consumer outlives its registration at a broker. Each SUBSCRIBE starts a new registration (an
//! *incarnation*) with an empty receiver queue and its own permit accounting. The effects of the
//! application's calls persist across registrations: acknowledgments, the last received message,
//! and seek targets.

mod acknowledging;
mod acks;
mod ackset;
mod batches;
mod calls;
mod chunks;
mod commands;
mod config;
mod dead_letter;
mod joined;
mod message;
mod oversized;
mod permits;
mod position;
mod queued;
mod receive;
mod redelivery;
mod timers;
mod transactional;

#[cfg(test)]
mod tests;

use std::collections::{HashMap, VecDeque};

use vela_proto::{BaseCommand, ServerError};

pub use ackset::AckSet;
pub use config::{
    ConsumerConfig, CryptoFailureAction, DeadLetterPolicy, KeySharedPolicy, RedeliveryBackoff,
    SubscriptionType,
};
pub use dead_letter::{
    DELAY_TIME, ORIGIN_MESSAGE_ID, ORIGIN_MESSAGE_IDY_TIME, REAL_SUBSCRIPTION, REAL_TOPIC,
    RECONSUMETIMES, origin_properties, reconsume_times,
};
pub use message::{EntryId, ReceivedMessage};
pub use permits::{Audit, BadPermits, Ledger, Permits};

use crate::{Error, MessageId};
use acks::AckGroupingTracker;
use batches::BatchAckTracker;
use calls::ClientConsumerRequest;
use chunks::ChunkReassembler;
use dead_letter::DeadLetterTracker;
use joined::ReassembledMessageChunkIds;
use position::ConsumerReadPosition;
use queued::ReceiverQueueItem;
use timers::RedeliveryTimers;

/// A time in nanoseconds of a monotonic clock.
pub type Nanos = u64;

/// Identifies an application's call on a consumer, such as a seek, until it is completed.
pub type Call = u64;

/// The connection a consumer writes to.
pub trait Wire {
    /// Returns a request id not yet used on this connection.
    fn request_id(&mut self) -> u64;
    /// Queues a command after all earlier commands.
    fn command(&mut self, command: BaseCommand);
    /// Returns whether the broker delivers only complete chunked messages, and names no other as the
    /// topic's last.
    fn completes_chunks(&self) -> bool {
        false
    }
}

/// A protocol violation by the broker. The connection must be closed, and no permits are returned
/// for the offending command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("consumer {consumer}: {what}")]
pub struct Violation {
    /// The consumer's id.
    pub consumer: u64,
    /// A description of the violation.
    pub what: String,
}

impl From<Violation> for Error {
    fn from(violation: Violation) -> Self {
        Self::Protocol(violation.to_string())
    }
}

/// The reason why the consumer is no longer subscribed at the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detached {
    /// The connection was lost, so no request sent on it will get a response.
    ConnectionLost,
    /// The broker sent CLOSE_CONSUMER. Responses to earlier requests may still arrive.
    ClosedByBroker,
}

/// The successful result of an application call on a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConsumerAnswer {
    /// The call succeeded and has no result value.
    Done,
    /// The result of a request for the last message id.
    LastMessageId {
        /// The id of the topic's last message, or `None` if the topic is empty.
        last: Option<MessageId>,
        /// The subscription's mark-delete position, if the broker reports it.
        mark_delete: Option<MessageId>,
    },
    /// Whether a message is available to read.
    HasMessage(bool),
}

/// An event that the consumer's state machine reports to the code that drives it.
#[derive(Debug)]
pub enum ConsumerEvent {
    /// A SUBSCRIBE succeeded.
    Subscribed {
        /// Whether this is the consumer's first successful SUBSCRIBE.
        first: bool,
    },
    /// The broker rejected the SUBSCRIBE. The code that drives the consumer decides whether to
    /// retry.
    SubscribeFailed(Error),
    /// An application's call on the consumer, such as a seek or an acknowledgment, has completed.
    Answer {
        /// The id of the call.
        call: Call,
        /// The result of the call.
        result: Result<ConsumerAnswer, Error>,
    },
    /// The receiver queue has become non-empty.
    MessagesReady,
    /// This consumer became, or ceased to be, the active consumer of its Failover subscription.
    Active(bool),
    /// The topic is terminated and everything was delivered.
    EndOfTopic,
    /// Messages that exceeded their redelivery limit. The code that drives the consumer must
    /// publish them to the dead-letter topic and then acknowledge them, or return them with
    /// [`Consumer::dead_letters_failed`].
    DeadLetters(Vec<ReceivedMessage>),
    /// The consumer is closed or unsubscribed. No further events follow.
    Closed,
}

/// Statistics of a consumer since its creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ConsumerStats {
    /// Number of MESSAGE commands received.
    pub commands: u64,
    /// Number of messages put into the receiver queue.
    pub accepted: u64,
    /// Number of messages that the application has received.
    pub taken: u64,
    /// Number of MESSAGE commands with a corrupt checksum, metadata, compression or batch.
    pub damaged: u64,
    /// Number of MESSAGE commands that could not be decrypted.
    pub undecryptable: u64,
    /// Number of messages skipped because they were already acknowledged, precede the start
    /// position, were compacted out, or predate a redelivery request.
    pub skipped: u64,
    /// Number of messages handed over for the dead-letter topic.
    pub given_up: u64,
    /// Total number of permits granted with FLOW.
    pub granted: u64,
    /// Total number of permits used by the received MESSAGE commands.
    pub charged: u64,
    /// Number of SUBSCRIBE commands sent. Each registers the consumer at the broker again.
    pub incarnations: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConsumerSubscribeState {
    Detached,
    Subscribing(u64),
    Ready,
    Closed,
}

/// The state machine of a consumer of one topic or partition. It performs no IO, and keeps its
/// acknowledgments and position across reconnects. See the [module](self) documentation.
#[derive(Debug)]
pub struct Consumer {
    id: u64,
    config: ConsumerConfig,
    state: ConsumerSubscribeState,
    subscribed_before: bool,
    /// The consumer epoch, incremented by each request to redeliver all messages. Messages with a
    /// lower epoch are dropped.
    epoch: u64,
    /// Whether redelivery of all messages has been requested since the last SUBSCRIBE.
    asked_again: bool,
    /// Whether the application has tried to receive from an empty queue. With a receiver queue size
    /// of 0, this triggers a FLOW.
    wanted: bool,
    paused: bool,
    /// Whether batches are decoded and large payloads decompressed only on demand, to save memory.
    /// See [`Client::unpack_lazily`](crate::Client::unpack_lazily).
    pub(crate) unpacks_lazily: bool,
    queue: VecDeque<ReceiverQueueItem>,
    /// For each entry, the number of queued messages that the application may already hold from an
    /// earlier delivery.
    copies: HashMap<EntryId, u32>,
    /// The highest entry ever put into the receiver queue.
    furthest: Option<EntryId>,
    ledger: Ledger,
    acks: AckGroupingTracker,
    batches: BatchAckTracker,
    /// The messages of each batch that no transaction has acknowledged. `None` until the first
    /// transactional acknowledgment.
    reserved: Option<BatchAckTracker>,
    unsettled: transactional::UnsettledMessages,
    oversized: oversized::OversizedMessages,
    chunks: ChunkReassembler,
    joined: ReassembledMessageChunkIds,
    nacks: RedeliveryTimers,
    ack_timeouts: RedeliveryTimers,
    dead_letters: DeadLetterTracker,
    position: ConsumerReadPosition,
    waiting: VecDeque<(Call, ClientConsumerRequest)>,
    in_flight: HashMap<u64, (Call, ClientConsumerRequest)>,
    /// Timeout for an application call, such as a seek, that waits for a connection; 0 disables the
    /// timeout.
    call_timeout: Nanos,
    /// The deadlines of application calls that had to wait for a connection. Some of the calls may
    /// already have completed.
    overdue: VecDeque<(Nanos, Call)>,
    /// While a seek is in progress, the ordinal of the SUBSCRIBE during which it was sent. Messages
    /// that arrive for that SUBSCRIBE are stale and are dropped.
    seeking: Option<u64>,
    events: VecDeque<ConsumerEvent>,
    stats: ConsumerStats,
}

impl Consumer {
    /// Creates a consumer that is not yet subscribed. `id` is its consumer id on every connection
    /// that it uses.
    #[must_use]
    pub fn new(id: u64, config: ConsumerConfig) -> Self {
        Self {
            id,
            state: ConsumerSubscribeState::Detached,
            subscribed_before: false,
            epoch: 0,
            asked_again: false,
            wanted: false,
            paused: config.start_paused,
            unpacks_lazily: false,
            queue: VecDeque::new(),
            copies: HashMap::new(),
            furthest: None,
            ledger: Ledger::new(config.receiver_queue_size),
            acks: AckGroupingTracker::new(id, config.ack_receipt),
            batches: BatchAckTracker::new(config.max_tracked_batches),
            reserved: None,
            chunks: ChunkReassembler::new(&config),
            oversized: oversized::OversizedMessages::default(),
            unsettled: transactional::UnsettledMessages::default(),
            joined: ReassembledMessageChunkIds::new(config.max_tracked_batches),
            nacks: RedeliveryTimers::default(),
            ack_timeouts: RedeliveryTimers::default(),
            dead_letters: DeadLetterTracker::default(),
            position: ConsumerReadPosition::new(&config),
            waiting: VecDeque::new(),
            in_flight: HashMap::new(),
            call_timeout: 0,
            overdue: VecDeque::new(),
            seeking: None,
            events: VecDeque::new(),
            stats: ConsumerStats::default(),
            config,
        }
    }

    /// Sets how long a call waits for a connection before it fails with [`Error::Timeout`]. The
    /// default of 0 waits forever.
    #[must_use]
    pub fn call_timeout(mut self, time: Nanos) -> Self {
        self.call_timeout = time;
        self
    }

    /// Returns whether `request_id` identifies this consumer's pending SUBSCRIBE.
    pub(crate) fn is_subscribing(&self, request_id: u64) -> bool {
        self.state == ConsumerSubscribeState::Subscribing(request_id)
    }

    /// Sends SUBSCRIBE. Call this once the connection to the topic's owner is ready: initially, and
    /// after each [`detached`](Self::detached) or [`ConsumerEvent::SubscribeFailed`].
    pub fn subscribe(&mut self, _now: Nanos, wire: &mut impl Wire) {
        if self.state != ConsumerSubscribeState::Detached {
            return;
        }
        self.ledger.begin();
        self.stats.incarnations += 1;
        self.asked_again = false;
        let request_id = wire.request_id();
        self.state = ConsumerSubscribeState::Subscribing(request_id);
        let taken = self.position.taken_by_reader();
        let begun = taken.and_then(|taken| self.unended_before(taken).pop_first());
        let start = self.position.subscribe(begun);
        wire.command(commands::subscribe(
            &self.config,
            self.id,
            request_id,
            start,
            self.position.rollback(),
            self.epoch,
        ));
    }

    /// Handles the broker's response to a request. Returns `false` if the request was not this
    /// consumer's.
    pub fn handle_answer(
        &mut self,
        now: Nanos,
        request_id: u64,
        result: Result<BaseCommand, Error>,
        wire: &mut impl Wire,
    ) -> bool {
        if self.state == ConsumerSubscribeState::Subscribing(request_id) {
            match result {
                Ok(_) => self.attached(now, wire),
                Err(error) => {
                    self.state = ConsumerSubscribeState::Detached;
                    self.events.push_back(ConsumerEvent::SubscribeFailed(error));
                }
            }
            return true;
        }
        let (outcome, mut again) = (acks::outcome(&result), Vec::new());
        if let Some(ended) = self.acks.answered(request_id, outcome, &mut again) {
            for (call, result) in ended {
                self.answer(call, result.map(|()| ConsumerAnswer::Done));
            }
            self.redeliver(again, wire);
            self.collect_acks(now, wire);
            return true;
        }
        self.handle_call_answer(now, request_id, result, wire)
    }

    fn attached(&mut self, now: Nanos, wire: &mut impl Wire) {
        self.state = ConsumerSubscribeState::Ready;
        self.overdue.clear();
        self.position.attached();
        let first = !std::mem::replace(&mut self.subscribed_before, true);
        self.events.push_back(ConsumerEvent::Subscribed { first });
        // Send acknowledgments before granting permits, so that the acknowledged messages are not
        // redelivered.
        self.flush_acks(wire);
        self.send_waiting(now, wire);
        self.flow(wire);
    }

    /// Discards the queued messages, which the broker will redeliver, and resets the permit
    /// accounting.
    fn forget_deliveries(&mut self) {
        self.ledger.begin();
        self.queue.clear();
        self.copies.clear();
        self.chunks.detached();
        self.unsettled.redelivery_requested();
        self.nacks.clear();
        self.ack_timeouts.clear();
    }

    /// Handles a lost connection or the broker's close of the consumer. Queued messages are dropped
    /// and will be redelivered, and their permits are invalid.
    pub fn detached(&mut self, now: Nanos, why: Detached) {
        if self.state == ConsumerSubscribeState::Closed {
            return;
        }
        self.state = ConsumerSubscribeState::Detached;
        self.forget_deliveries();
        self.dead_letters.detached();
        self.acks.detached();
        if self.config.batch_index_ack {
            // The broker stores the batch acknowledgments that were sent, and the subscription may
            // since have been reset, so keep only the unsent ones.
            let acks = &self.acks;
            self.batches.retain(|entry| acks.is_pending(entry));
        }
        self.wanted = false;
        self.retry_calls(why);
        let calls: Vec<Call> = self.waiting.iter().map(|&(call, _)| call).collect();
        for call in calls.into_iter().chain(self.acks.waiting().to_vec()) {
            self.call_waits(now, call);
        }
    }

    /// Handles a broker command for this consumer that is neither a MESSAGE nor a response.
    pub fn handle_command(&mut self, _now: Nanos, command: &BaseCommand, wire: &mut impl Wire) {
        if let Some(change) = &command.active_consumer_change {
            self.events
                .push_back(ConsumerEvent::Active(change.is_active()));
        } else if command.reached_end_of_topic.is_some() {
            self.events.push_back(ConsumerEvent::EndOfTopic);
        }
        self.flow(wire);
    }

    /// Removes the next message from the receiver queue, and frees its permit for the next FLOW.
    /// The application must acknowledge the message.
    pub fn take(&mut self, now: Nanos, wire: &mut impl Wire) -> Option<ReceivedMessage> {
        let Some(mut first) = self.queue.pop_front() else {
            self.wanted = true;
            self.flow(wire);
            return None;
        };
        self.wanted = false;
        if let Some(rest) = first.split_off() {
            self.queue.push_front(rest);
        }
        let message = first.message;
        self.ledger.give_back(first.permits);
        self.left_queue(message.entry(), first.copy, 1);
        self.position.taken(message.id);
        self.unsettled.taken(&message.id);
        self.dead_letters.taken(&message.id);
        self.stats.taken += 1;
        if let Some(timeout) = self.config.ack_timeout_of(message.redelivery_count) {
            self.ack_timeouts
                .set(message.entry(), now.saturating_add(timeout));
        }
        self.flow(wire);
        Some(message)
    }

    /// Returns the full name of the consumer's topic or partition.
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.config.topic
    }

    /// Returns the number of messages in the receiver queue.
    #[must_use]
    pub fn queued(&self) -> usize {
        self.queue.iter().map(|q| q.permits.count() as usize).sum()
    }

    /// Returns the total payload size of the messages in the receiver queue, in bytes.
    #[cfg(test)]
    fn queued_bytes(&self) -> usize {
        self.queue
            .iter()
            .map(ReceiverQueueItem::payload_bytes)
            .sum()
    }

    pub(crate) fn incomplete_message_bytes(&self) -> usize {
        self.chunks.announced_bytes()
    }

    /// Returns the approximate bytes used by the timers and ack sets of unacknowledged messages,
    /// and by chunk ids.
    pub(crate) fn bookkeeping_bytes(&self) -> usize {
        let reserved = self.reserved.as_ref().map_or(0, BatchAckTracker::bytes);
        let timers = self.nacks.bytes() + self.ack_timeouts.bytes();
        timers + self.batches.bytes() + reserved + self.chunks.bookkeeping_bytes()
    }

    /// Stops granting permits. The broker may still use the permits that it has.
    pub fn pause(&mut self) {
        self.paused = true;
    }

    /// Resumes after [`pause`](Self::pause), and grants the permits accumulated in the meantime.
    pub fn resume(&mut self, wire: &mut impl Wire) {
        self.paused = false;
        self.flow(wire);
    }

    /// Updates the count of queued redeliveries, which the application may already hold, after
    /// messages of an entry have left the receiver queue.
    fn left_queue(&mut self, entry: EntryId, copy: bool, messages: u32) {
        if copy && let Some(count) = self.copies.get_mut(&entry) {
            *count -= messages;
            if *count == 0 {
                self.copies.remove(&entry);
            }
        }
    }

    /// Sends FLOW if enough permits have accumulated.
    fn flow(&mut self, wire: &mut impl Wire) {
        if self.state != ConsumerSubscribeState::Ready || self.paused {
            return;
        }
        let single = self.config.receiver_queue_size == 0;
        if single && !(self.wanted && self.queue.is_empty()) {
            return;
        }
        if let Some(permits) = self.ledger.flow(single) {
            self.stats.granted += u64::from(permits);
            wire.command(commands::flow(self.id, permits));
        }
    }

    fn end(&mut self, call: Option<Call>, result: Result<(), Error>) {
        if let Some(call) = call {
            self.answer(call, result.map(|()| ConsumerAnswer::Done));
        }
    }

    fn answer(&mut self, call: Call, result: Result<ConsumerAnswer, Error>) {
        self.events
            .push_back(ConsumerEvent::Answer { call, result });
    }

    /// Handles the timers that have expired by `now`.
    pub fn handle_timeout(&mut self, now: Nanos, wire: &mut impl Wire) {
        if self.acks.deadline().is_some_and(|due| due <= now) {
            self.flush_acks(wire);
        }
        self.redeliver_due(now, wire);
        self.end_overdue(now);
        self.flow(wire);
    }

    /// Returns the time at which [`handle_timeout`](Self::handle_timeout) must next be called.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Nanos> {
        let times = [
            self.acks.deadline(),
            self.nacks.next(),
            self.ack_timeouts.next(),
            self.chunks.next(),
            self.overdue.front().map(|&(due, _)| due),
        ];
        times.into_iter().flatten().min()
    }

    /// Returns the next pending event.
    pub fn poll_event(&mut self) -> Option<ConsumerEvent> {
        self.events.pop_front()
    }

    /// Returns the consumer id used on the connection.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the consumer's settings.
    #[must_use]
    pub fn config(&self) -> &ConsumerConfig {
        &self.config
    }

    /// Returns whether the consumer is currently subscribed at the broker.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.state == ConsumerSubscribeState::Ready
    }

    /// Returns whether the consumer is permanently closed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.state == ConsumerSubscribeState::Closed
    }

    /// Returns the consumer's statistics.
    #[must_use]
    pub fn stats(&self) -> ConsumerStats {
        self.stats
    }

    /// Checks and returns the permit accounting since the last SUBSCRIBE. Every used permit must
    /// have been returned or be held by a queued message.
    ///
    /// # Errors
    /// If the counts are inconsistent, which would be a bug in this client.
    pub fn audit(&self) -> Result<Audit, String> {
        self.ledger.audit(self.queued() as u64)
    }
}

/// Returns whether a request that failed with `error` may succeed if it is retried later.
#[must_use]
pub fn is_retriable(error: &Error) -> bool {
    match error {
        Error::Broker { code, .. } => matches!(
            code,
            ServerError::ServiceNotReady
                | ServerError::MetadataError
                | ServerError::PersistenceError
                | ServerError::TooManyRequests
                | ServerError::UnknownError
        ),
        Error::Connection(_) | Error::Timeout { .. } => true,
        _ => false,
    }
}
