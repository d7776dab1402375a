//! The WebSocket consumer and reader: delivers messages within the flow control credit, and handles
//! the client's commands.

use super::WebSocketCloseReason;
use super::credit::ConsumerFlowControlMode;
use super::dead_letters::DeadLetterForwarder;
use super::socket::{WebSocketConnection, WebSocketProducerOrConsumer};
use super::wire::{self, DELIVERY_END, WebSocketMessageId};
use crate::gateway::InternalPulsarClient;
use crate::gateway::fields::JsonRequestFields;
use crate::gateway::intake::{EntryFlowController, InFlightEntryGuard};
use crate::gateway::memory::{GatewayMemoryReservation, GatewayRequestMemoryAccount};
use bytes::Bytes;
use serde_json::json;
use std::convert::Infallible;
use std::io::Read;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
use tungstenite::protocol::frame::coding::CloseCode;
use vela_client::{Consumer, Error, Message, MessageId};

/// Maximum bookkeeping memory for a socket's unacknowledged messages: timers, batch ack sets and
/// chunk ids. The socket is closed if it exceeds this limit, or if the broker has no memory for the
/// bookkeeping.
const BOOKKEEPING_MAX: usize = 16 << 20;
/// The memory for tracking a WebSocket's unacknowledged messages is measured whenever it may have
/// grown by this many bytes.
const BOOKKEEPING_STEP: usize = 128 << 10;
/// Maximum growth per message of the memory for tracking unacknowledged messages, excluding one bit
/// for each message in its batch.
const BOOKKEEPING_EACH: usize = 256;
/// Interval at which an idle WebSocket checks whether its internal Pulsar client has discarded an
/// incomplete chunked message.
const INCOMPLETE_CHECK: Duration = Duration::from_secs(1);

pub(super) struct WebSocketConsumer {
    consumer: Consumer<Bytes>,
    gate: Arc<EntryFlowController>,
    is_reader: bool,
    credit: Mutex<ConsumerFlowControlMode>,
    /// Notified after each command from the WebSocket client, because the command may allow further
    /// deliveries.
    commanded: Notify,
    /// For the memory that tracks unacknowledged messages: its possible growth in bytes since the
    /// last measurement, and the charge for the measured size.
    bookkeeping: Mutex<(usize, Option<vela_limiter::Charge>)>,
    /// True if the socket consumes several topics, so that message ids must include their topic.
    pub(super) several_topics: bool,
    pub(super) dead_letters: Option<DeadLetterForwarder>,
}

enum WebSocketConsumerCommand {
    Ack(WebSocketMessageId),
    NegativeAck(WebSocketMessageId),
    /// Grants permits. For a reader, every client message except `isEndOfTopic` counts as one
    /// permit.
    Permit(u64),
    IsEndOfTopic,
    Unsubscribe,
}

impl WebSocketConsumerCommand {
    fn parse(text: &str, is_reader: bool) -> Result<Self, String> {
        let mut fields = JsonRequestFields::parse(text)?;
        let id = |fields: &mut JsonRequestFields| {
            WebSocketMessageId::parse(&fields.text("messageId")?.ok_or("messageId is missing")?)
        };
        Ok(match fields.text("type")?.as_deref() {
            Some("isEndOfTopic") => Self::IsEndOfTopic,
            _ if is_reader => Self::Permit(1),
            Some("unsubscribe") => Self::Unsubscribe,
            Some("negativeAcknowledge") => Self::NegativeAck(id(&mut fields)?),
            Some("permit") => {
                let count = fields
                    .integer("permitMessages")?
                    .and_then(|count| u64::try_from(count).ok());
                Self::Permit(count.ok_or("permitMessages must be a non-negative number")?)
            }
            _ => Self::Ack(id(&mut fields)?),
        })
    }
}

/// Reports how much of a payload has been taken for writing to the socket.
struct ProgressReader<'a, R> {
    payload: R,
    account: &'a GatewayRequestMemoryAccount,
}

impl<R: Read> Read for ProgressReader<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> std::io::Result<usize> {
        (self.payload.read(into)).inspect(|bytes| self.account.note_moved(*bytes))
    }
}

fn ack_set_bytes(id: MessageId) -> usize {
    usize::try_from(id.batch_size).unwrap_or(0) / 8
}

impl WebSocketProducerOrConsumer for WebSocketConsumer {
    async fn run(&self, socket: &WebSocketConnection) -> WebSocketCloseReason {
        let Err(end) = tokio::select! {
            end = self.deliver(socket) => end,
            end = self.listen(socket) => end,
        };
        end
    }

    async fn close(&self) -> vela_client::Result<()> {
        self.consumer.close().await
    }

    /// Waits for pending acknowledgments to reach the broker, without closing the consumer. The
    /// topic then sees a lost connection, which may count as a failed delivery.
    async fn abandon(&self) -> vela_client::Result<()> {
        self.consumer.last_message_ids().await.map(drop)
    }
}

impl WebSocketConsumer {
    pub(super) fn new(
        consumer: Consumer<Bytes>,
        link: &InternalPulsarClient,
        credit: ConsumerFlowControlMode,
    ) -> Self {
        Self {
            consumer,
            gate: Arc::clone(&link.gate),
            is_reader: matches!(credit, ConsumerFlowControlMode::Reader { .. }),
            credit: Mutex::new(credit),
            commanded: Notify::new(),
            bookkeeping: Mutex::default(),
            several_topics: false,
            dead_letters: None,
        }
    }

    fn credit(&self) -> MutexGuard<'_, ConsumerFlowControlMode> {
        self.credit.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn wait_for_credit(&self) {
        while !self.credit().is_left(Instant::now()) {
            let due = self.credit().next_timeout();
            tokio::select! {
                () = self.commanded.notified() => {}
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
        }
    }

    async fn deliver(
        &self,
        socket: &WebSocketConnection,
    ) -> Result<Infallible, WebSocketCloseReason> {
        let (mut entry, mut incomplete) = (None::<InFlightEntryGuard>, Vec::new());
        let mut is_parked = false;
        loop {
            if !self.credit().is_left(Instant::now()) && !std::mem::replace(&mut is_parked, true) {
                let charge = entry.as_mut().and_then(|it| it.charge.as_mut());
                (charge.into_iter().chain(&mut incomplete))
                    .for_each(GatewayMemoryReservation::park);
            }
            tokio::select! {
                biased;
                () = self.wait_for_credit() => {}
                // The internal client can hand out an entry's messages before its guard.
                passed = self.gate.next(), if entry.is_none() => {
                    self.take_entry(entry.insert(passed), &mut incomplete)?;
                    is_parked = false;
                    continue;
                }
                () = tokio::time::sleep(INCOMPLETE_CHECK), if !incomplete.is_empty() => {
                    self.release_incomplete(&mut incomplete);
                    continue;
                }
            }
            let message = match self.next(&mut entry, &mut incomplete).await {
                // As in Pulsar, the socket stays open after `unsubscribe`.
                Err(_) if self.gate.is_discarding() => {
                    drop(incomplete);
                    return std::future::pending().await;
                }
                message => message?,
            };
            self.release_incomplete(&mut incomplete);
            self.pass_on(socket, &message).await?;
            is_parked = false;
            let id = message.id();
            self.check_bookkeeping(ack_set_bytes(id))?;
            // Release an entry's memory after its last message, even if flow control does not allow
            // the next delivery yet.
            if let Some(entry) = entry
                .as_mut()
                .filter(|_| id.batch_index.saturating_add(1) >= id.batch_size)
            {
                entry.charge = None;
            }
        }
    }

    /// Returns the next message. `entry` tracks the entry that the message comes from, and
    /// `incomplete` holds the memory charges for chunked messages being reassembled.
    async fn next(
        &self,
        entry: &mut Option<InFlightEntryGuard>,
        incomplete: &mut Vec<GatewayMemoryReservation>,
    ) -> Result<Message<Bytes>, WebSocketCloseReason> {
        loop {
            if let Some(message) = self.consumer.try_receive()? {
                return Ok(message);
            }
            *entry = None;
            tokio::select! {
                biased;
                passed = self.gate.next() => self.take_entry(entry.insert(passed), incomplete)?,
                // This branch completes when the consumer has been closed.
                message = self.consumer.receive() => return Ok(message?),
                () = tokio::time::sleep(INCOMPLETE_CHECK), if !incomplete.is_empty() => {}
            }
            self.release_incomplete(incomplete);
        }
    }

    fn take_entry(
        &self,
        entry: &mut InFlightEntryGuard,
        incomplete: &mut Vec<GatewayMemoryReservation>,
    ) -> Result<(), WebSocketCloseReason> {
        incomplete.extend(entry.begun.take());
        (entry.uuid_bytes).map_or(Ok(()), |bytes| self.check_bookkeeping(2 * bytes))
    }

    /// Releases the memory of chunked messages that the internal Pulsar client has completed or
    /// discarded.
    fn release_incomplete(&self, charges: &mut Vec<GatewayMemoryReservation>) {
        if charges.is_empty() {
            return;
        }
        let needed = self.consumer.client().incomplete_message_bytes();
        if needed < charges.iter().map(GatewayMemoryReservation::bytes).sum() {
            let rest = (needed > 0).then(|| self.gate.incomplete.force(needed));
            *charges = rest.into_iter().collect();
        }
    }

    async fn pass_on(
        &self,
        socket: &WebSocketConnection,
        message: &Message<Bytes>,
    ) -> Result<(), WebSocketCloseReason> {
        if let Some(letters) = self
            .dead_letters
            .as_ref()
            .filter(|letters| message.redelivery_count() > letters.redeliveries)
        {
            match letters.store(message, &self.gate.account).await {
                true => self.consumer.ack(message).await?,
                // Closing the socket would let this message stop one worker after another.
                false => self.consumer.nack(message).await?,
            }
            return Ok(());
        }
        let is_persistent = !message.topic().starts_with("non-persistent://");
        self.credit()
            .charge(message.id(), is_persistent, Instant::now());
        let start = wire::delivery_start(message.raw(), self.several_topics);
        let _charge = self.gate.account.count(start.len());
        let payload: (Box<dyn Read + Send>, _) = match message.raw().compressed() {
            Some(stream) => (stream.reader()?, stream.size()),
            None => (Box::new(&**message.payload()), message.payload().len()),
        };
        let reader = ProgressReader {
            payload: payload.0,
            account: &self.gate.account,
        };
        socket
            .send_with_base64(&start, (reader, payload.1), DELIVERY_END)
            .await?;
        if self.is_reader {
            self.consumer.ack_cumulative(message).await?;
        }
        Ok(())
    }

    async fn listen(
        &self,
        socket: &WebSocketConnection,
    ) -> Result<Infallible, WebSocketCloseReason> {
        loop {
            let (text, _) = socket.receive().await?;
            // Close with 1011, Pulsar's code for an unparsable command.
            let command = WebSocketConsumerCommand::parse(&text, self.is_reader)
                .map_err(|text| WebSocketCloseReason::Close(CloseCode::Error, text))?;
            drop(text);
            match command {
                WebSocketConsumerCommand::IsEndOfTopic => {
                    let answer = json!({ "endOfTopic": self.consumer.has_reached_end_of_topic() });
                    socket.send(&answer.to_string()).await?;
                }
                // Ignore all other commands after `unsubscribe`, because the subscription no longer
                // exists.
                _ if self.gate.is_discarding() => {}
                WebSocketConsumerCommand::Ack(id) => {
                    self.settle(&id, self.consumer.ack(&id).await)?
                }
                WebSocketConsumerCommand::NegativeAck(id) => {
                    self.settle(&id, self.consumer.nack_id(&id, 0))?
                }
                WebSocketConsumerCommand::Permit(count) => self.credit().grant(count),
                WebSocketConsumerCommand::Unsubscribe => {
                    self.gate.discard();
                    self.consumer.unsubscribe().await?;
                }
            }
            self.commanded.notify_one();
        }
    }

    /// Handles the result of an ack or a negative ack, and stops counting the message toward the
    /// limit on unacknowledged deliveries.
    fn settle(
        &self,
        given: &WebSocketMessageId,
        outcome: Result<(), Error>,
    ) -> Result<(), WebSocketCloseReason> {
        match outcome {
            // With a pattern subscription, the message's topic may have been removed from the
            // consumer since the delivery.
            Err(error @ Error::Config { .. }) => {
                tracing::debug!(%error, "a WebSocket acknowledges a foreign message")
            }
            outcome => outcome?,
        }
        self.credit().settle(given.id);
        self.check_bookkeeping(ack_set_bytes(given.id))
    }

    /// Accounts for a message, chunk or acknowledgment that may add [`BOOKKEEPING_EACH`] plus
    /// `more` bytes to the state that tracks unacknowledged messages. Closes the WebSocket if that
    /// state exceeds its memory limit.
    fn check_bookkeeping(&self, more: usize) -> Result<(), WebSocketCloseReason> {
        let mut state = self
            .bookkeeping
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let (growth, measured) = &mut *state;
        *growth += BOOKKEEPING_EACH + more;
        if *growth < BOOKKEEPING_STEP {
            return Ok(());
        }
        let bytes = self.consumer.client().bookkeeping_bytes() + self.credit().bytes();
        (*growth, *measured) = (0, None);
        // The first `BOOKKEEPING_STEP` bytes are covered by the socket's fixed charge, so an
        // ordinary consumer keeps working when broker memory is full.
        if let more @ 1.. = bytes.saturating_sub(BOOKKEEPING_STEP) {
            *measured = Some(self.gate.account.reserve(more)?);
        }
        match bytes > BOOKKEEPING_MAX {
            true => Err(WebSocketCloseReason::Close(
                CloseCode::Policy,
                "Too many messages are not acknowledged".to_owned(),
            )),
            false => Ok(()),
        }
    }
}
