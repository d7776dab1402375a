//! A socket that consumes or reads: deliveries within its credit, and the commands of the client.

use super::End;
use super::dead_letters::DeadLetters;
use super::socket::{Endpoint, Socket};
use super::wire::{self, DELIVERY_END, GivenId};
use crate::gateway::Link;
use crate::gateway::fields::Fields;
use crate::gateway::intake::{Gate, Passed};
use crate::gateway::memory::Charge;
use bytes::Bytes;
use serde_json::json;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tungstenite::protocol::frame::coding::CloseCode;
use vela_client::{Consumer, Error, Message, MessageId};

/// Bytes that a socket's client may keep about unacknowledged messages: timers, ack sets of batches, and the ids of
/// chunks. Beyond that the socket is closed.
const BOOKKEEPING_MAX: usize = 16 << 20;
/// They are measured whenever they may have grown by this many bytes.
const BOOKKEEPING_STEP: usize = 128 << 10;
/// What a message may add to them, besides a bit for each message of its batch.
const BOOKKEEPING_EACH: usize = 256;
/// How often an idle socket checks whether its client has given up an incomplete message.
const INCOMPLETE_CHECK: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Each acknowledgment, positive or negative, allows one more delivery.
    Push,
    /// Only `permit` allows deliveries.
    Pull,
    /// Each text message allows one more delivery. The gateway acknowledges.
    Reader,
}

pub(super) struct Subscriber {
    consumer: Consumer<Bytes>,
    gate: Arc<Gate>,
    mode: Mode,
    window: u64,
    /// Deliveries that may be sent.
    credit: watch::Sender<u64>,
    /// The possible growth since the last measurement, and the bytes that were measured.
    bookkeeping: Mutex<(usize, Option<Charge>)>,
    /// Message ids have to name their topic.
    pub(super) several_topics: bool,
    pub(super) dead_letters: Option<DeadLetters>,
}

enum Command {
    Ack(GivenId),
    NegativeAck(GivenId),
    Permit(u64),
    IsEndOfTopic,
    Unsubscribe,
    /// Any message of a reader but `isEndOfTopic`.
    Next,
}

impl Command {
    fn parse(text: &str, mode: Mode) -> Result<Self, String> {
        let mut fields = Fields::parse(text)?;
        let id = |fields: &mut Fields| {
            GivenId::parse(&fields.text("messageId")?.ok_or("messageId is missing")?)
        };
        Ok(match fields.text("type")?.as_deref() {
            Some("isEndOfTopic") => Self::IsEndOfTopic,
            _ if mode == Mode::Reader => Self::Next,
            Some("unsubscribe") => Self::Unsubscribe,
            Some("negativeAcknowledge") => Self::NegativeAck(id(&mut fields)?),
            Some("permit") => {
                let count = fields
                    .integer("permitMessages")?
                    .and_then(|count| u64::try_from(count).ok());
                Self::Permit(count.ok_or("permitMessages must be a number from 0 on")?)
            }
            _ => Self::Ack(id(&mut fields)?),
        })
    }
}

fn ack_set_bytes(id: MessageId) -> usize {
    usize::try_from(id.batch_size).unwrap_or(0) / 8
}

impl Endpoint for Subscriber {
    async fn run(&self, socket: &Socket) -> End {
        let Err(end) = tokio::select! {
            end = self.deliver(socket) => end,
            end = self.listen(socket) => end,
        };
        end
    }

    async fn close(&self) -> vela_client::Result<()> {
        self.consumer.close().await
    }
}

impl Subscriber {
    pub(super) fn new(consumer: Consumer<Bytes>, link: &Link, mode: Mode, window: u32) -> Self {
        Self {
            consumer,
            gate: Arc::clone(&link.gate),
            mode,
            window: window.into(),
            credit: watch::Sender::new(if mode == Mode::Pull { 0 } else { window.into() }),
            bookkeeping: Mutex::default(),
            several_topics: false,
            dead_letters: None,
        }
    }

    async fn deliver(&self, socket: &Socket) -> Result<Infallible, End> {
        let (mut credit, mut entry, mut incomplete) = (self.credit.subscribe(), None, Vec::new());
        loop {
            tokio::select! {
                biased;
                given = credit.wait_for(|credit| *credit > 0) => drop(given.map_err(|_| Error::Closed("the socket"))?),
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
            let id = message.id();
            self.check_bookkeeping(ack_set_bytes(id))?;
            // The last message of an entry frees its memory, even if no credit is left to ask for the next.
            if let Some(entry) = entry
                .as_mut()
                .filter(|_| id.batch_index.saturating_add(1) >= id.batch_size)
            {
                entry.charge = None;
            }
        }
    }

    /// The next message. `entry` is the one that it is from, and `incomplete` the memory of the chunked messages that
    /// the client is joining.
    async fn next(
        &self,
        entry: &mut Option<Passed>,
        incomplete: &mut Vec<Charge>,
    ) -> Result<Message<Bytes>, End> {
        loop {
            if let Some(message) = self.consumer.try_receive()? {
                return Ok(message);
            }
            *entry = None;
            tokio::select! {
                biased;
                passed = self.gate.next() => {
                    let passed = entry.insert(passed);
                    incomplete.extend(passed.begun.take());
                    if let Some(bytes) = passed.uuid_bytes {
                        self.check_bookkeeping(2 * bytes)?;
                    }
                }
                // This returns when the consumer has ended.
                message = self.consumer.receive() => return Ok(message?),
                () = tokio::time::sleep(INCOMPLETE_CHECK), if !incomplete.is_empty() => {}
            }
            self.release_incomplete(incomplete);
        }
    }

    /// Releases the memory of the chunked messages that the client has completed or given up.
    fn release_incomplete(&self, charges: &mut Vec<Charge>) {
        if charges.is_empty() {
            return;
        }
        let needed = self.consumer.client().incomplete_message_bytes();
        if needed < charges.iter().map(Charge::bytes).sum() {
            let rest = (needed > 0).then(|| self.gate.incomplete.force(needed));
            *charges = rest.into_iter().collect();
        }
    }

    async fn pass_on(&self, socket: &Socket, message: &Message<Bytes>) -> Result<(), End> {
        if let Some(letters) = self
            .dead_letters
            .as_ref()
            .filter(|letters| message.redelivery_count() > letters.redeliveries)
        {
            letters.store(message).await?;
            return Ok(self.consumer.ack(message).await?);
        }
        self.credit
            .send_modify(|credit| *credit = credit.saturating_sub(1));
        let start = wire::delivery_start(message.raw(), self.several_topics);
        let _charge = self.gate.account.count(start.len());
        socket
            .send_with_base64(&start, message.payload(), DELIVERY_END)
            .await?;
        if self.mode == Mode::Reader {
            self.consumer.ack_cumulative(message).await?;
        }
        Ok(())
    }

    async fn listen(&self, socket: &Socket) -> Result<Infallible, End> {
        loop {
            let (text, _) = socket.receive().await?;
            // 1011 is Pulsar's code for a command that it cannot read.
            let command = Command::parse(&text, self.mode)
                .map_err(|text| End::Close(CloseCode::Error, text))?;
            drop(text);
            match command {
                Command::IsEndOfTopic => {
                    let answer = json!({ "endOfTopic": self.consumer.has_reached_end_of_topic() });
                    socket.send(&answer.to_string()).await?;
                }
                // The subscription is gone.
                _ if self.gate.is_discarding() => {}
                Command::Ack(id) => self.settle(&id, self.consumer.ack(&id).await)?,
                Command::NegativeAck(id) => self.settle(&id, self.consumer.nack_id(&id, 0))?,
                Command::Next => self.widen(),
                Command::Permit(count) if self.mode == Mode::Pull => {
                    self.credit
                        .send_modify(|credit| *credit = credit.saturating_add(count));
                }
                Command::Permit(_) => {}
                Command::Unsubscribe => {
                    self.gate.discard();
                    self.consumer.unsubscribe().await?;
                }
            }
        }
    }

    /// Follows an acknowledgment, positive or negative.
    fn settle(&self, given: &GivenId, outcome: Result<(), Error>) -> Result<(), End> {
        match outcome {
            // A pattern may have lost the message's topic since the delivery.
            Err(error @ Error::Config { .. }) => {
                tracing::debug!(%error, "a WebSocket acknowledges a foreign message")
            }
            outcome => outcome?,
        }
        if self.mode == Mode::Push {
            self.widen();
        }
        self.check_bookkeeping(ack_set_bytes(given.id))
    }

    fn widen(&self) {
        self.credit
            .send_modify(|credit| *credit = (*credit + 1).min(self.window));
    }

    /// Follows a message, a chunk or an acknowledgment that may add [`BOOKKEEPING_EACH`] and `more` bytes.
    fn check_bookkeeping(&self, more: usize) -> Result<(), End> {
        let mut state = self
            .bookkeeping
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let (growth, measured) = &mut *state;
        *growth += BOOKKEEPING_EACH + more;
        if *growth < BOOKKEEPING_STEP {
            return Ok(());
        }
        let bytes = self.consumer.client().bookkeeping_bytes();
        (*growth, *measured) = (0, Some(self.gate.account.count(bytes)));
        match bytes > BOOKKEEPING_MAX {
            true => Err(End::Close(
                CloseCode::Policy,
                "Too many messages are not acknowledged".to_owned(),
            )),
            false => Ok(()),
        }
    }
}
