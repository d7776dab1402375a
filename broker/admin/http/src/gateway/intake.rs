//! Flow control for the data that the internal Pulsar client of a WebSocket or REST request reads
//! from its core (engine thread).
//!
//! Permits limit a consumer's queue in messages, not in bytes. The client therefore receives one
//! entry at a time, and gets the next entry once the WebSocket has taken the previous entry's
//! messages. Further entries stay in the core, which limits how many bytes it queues for a
//! consumer.

use super::memory::{GatewayMemoryReservation, GatewayRequestMemoryAccount};
use super::unpacking::{EntryMemoryEstimator, JOINED_MAX};
use bytes::{Buf, Bytes};
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, BufReader, ReadBuf};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use vela_limiter::OutOfMemory;

/// Length of a frame's header: the size of the rest of the frame, followed by the size of the
/// command.
const HEAD: usize = 8;
/// Maximum number of bytes per read by the gateway's internal client. That client's receive buffer
/// adapts to the read size, so this keeps the buffer small.
const READ_MAX: usize = 8 << 10;
/// The bytes of an entry that are read from the core between two reports of progress.
const PIECE: usize = 128 << 10;
/// Interval at which the gateway's internal client, while blocked by flow control, signals to its
/// core (engine thread) that it is still alive.
const STALL_SIGNAL: Duration = Duration::from_secs(1);

/// Flow control gate that passes entries one at a time to the internal Pulsar client of a WebSocket
/// or REST request.
pub(super) struct EntryFlowController {
    pub(super) account: Arc<GatewayRequestMemoryAccount>,
    /// The WebSocket's share of the memory pool for chunked messages that are being reassembled.
    pub(super) incomplete: Arc<GatewayRequestMemoryAccount>,
    turn: Arc<Semaphore>,
    passed: Mutex<Option<InFlightEntryGuard>>,
    has_passed: Notify,
    discarding: watch::Sender<bool>,
    shortage: watch::Sender<Option<OutOfMemory>>,
    /// Notified while flow control blocks an entry. The broker's PINGs are queued behind that
    /// entry, so the internal client has to send keep-alives unprompted.
    pub(super) stalled: Notify,
    /// Notified when the internal Pulsar client's connection to its core (engine thread) has
    /// closed.
    pub(super) lost: Notify,
}

/// Guard for the entry that the gateway's internal Pulsar client is currently processing. The next
/// entry is blocked until this guard is dropped.
pub(super) struct InFlightEntryGuard {
    pub(super) charge: Option<GatewayMemoryReservation>,
    /// For the first chunk of a chunked message: the memory reserved for the whole message, which
    /// the internal Pulsar client keeps after this entry.
    pub(super) begun: Option<GatewayMemoryReservation>,
    /// For any chunk of a chunked message: the length in bytes of the message's UUID.
    pub(super) uuid_bytes: Option<usize>,
    _turn: OwnedSemaphorePermit,
}

impl EntryFlowController {
    pub(super) fn new(
        account: Arc<GatewayRequestMemoryAccount>,
        incomplete: Arc<GatewayRequestMemoryAccount>,
    ) -> Self {
        Self {
            account,
            incomplete,
            turn: Arc::new(Semaphore::new(1)),
            passed: Mutex::default(),
            has_passed: Notify::new(),
            discarding: watch::Sender::new(false),
            shortage: watch::Sender::new(None),
            stalled: Notify::new(),
            lost: Notify::new(),
        }
    }

    /// Waits until the gateway's internal Pulsar client has processed another entry. The entry may
    /// not have produced a message.
    pub(super) async fn next(&self) -> InFlightEntryGuard {
        loop {
            if let Some(passed) = self
                .passed
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .take()
            {
                return passed;
            }
            self.has_passed.notified().await;
        }
    }

    /// Drops all further entries on their way to the internal Pulsar client, so that the response
    /// to its close request can get through. The dropped entries stay unacknowledged.
    pub(super) fn discard(&self) {
        self.discarding.send_replace(true);
    }

    pub(super) fn is_discarding(&self) -> bool {
        *self.discarding.borrow()
    }

    /// Waits until an entry is dropped because the broker is out of memory. That entry and all
    /// later entries stay unacknowledged.
    pub(super) async fn shortage(&self) -> Option<OutOfMemory> {
        *self
            .shortage
            .subscribe()
            .wait_for(Option::is_some)
            .await
            .ok()?
    }

    fn pass(&self, passed: InFlightEntryGuard) {
        *self.passed.lock().unwrap_or_else(PoisonError::into_inner) = Some(passed);
        self.has_passed.notify_one();
    }

    /// Awaits `room`, and meanwhile periodically prompts the internal Pulsar client to send a
    /// keep-alive. Returns `None` once all further entries are to be discarded.
    async fn wait<T>(&self, room: impl Future<Output = T>) -> Option<T> {
        let (mut room, mut discarding) = (pin!(room), self.discarding.subscribe());
        loop {
            tokio::select! {
                biased;
                _ = discarding.wait_for(|discarding| *discarding) => return None,
                found = &mut room => return Some(found),
                () = tokio::time::sleep(STALL_SIGNAL) => self.stalled.notify_one(),
            }
        }
    }

    async fn admit(&self, bytes: usize) -> Option<InFlightEntryGuard> {
        let turn = self
            .wait(Arc::clone(&self.turn).acquire_owned())
            .await?
            .ok()?;
        let charge = self.wait(self.account.admit(bytes)).await;
        Some(InFlightEntryGuard {
            charge: Some(charge?),
            begun: None,
            uuid_bytes: None,
            _turn: turn,
        })
    }

    /// Reserves the extra memory that the internal Pulsar client will allocate to unpack an entry
    /// of `bytes` bytes. Returns `None` once all further entries are to be discarded.
    async fn admit_content(
        &self,
        mut passed: InFlightEntryGuard,
        bytes: usize,
        entry: &EntryMemoryEstimator<'_>,
    ) -> Option<InFlightEntryGuard> {
        passed.uuid_bytes = entry.uuid_bytes();
        if passed.uuid_bytes.is_some() {
            self.incomplete.note_moved(bytes);
        }
        let (begun, completed, expanded) = (entry.begun(), entry.completed(), entry.expanded());
        if begun + completed + expanded > 0 {
            // Release the entry's reservation in the gateway's memory pool first. WebSockets that
            // held part of the pool while waiting for more could deadlock.
            passed.charge = Some(self.account.count(bytes));
            if begun > 0 {
                self.afford(&self.incomplete, begun).await?;
                let room = self.incomplete.admit_more(begun, JOINED_MAX);
                passed.begun = Some(self.wait(room).await?);
            }
            self.afford(&self.account, expanded).await?;
            passed.charge = Some(
                self.wait(self.account.admit(bytes + completed + expanded))
                    .await?,
            );
        }
        if let batched @ 1.. = entry.batched() {
            passed.charge = Some(self.account.count(bytes));
            self.afford(&self.account, expanded + batched).await?;
            passed.charge = Some(
                self.wait(self.account.admit(bytes + expanded + batched))
                    .await?,
            );
        }
        Some(passed)
    }

    /// Waits until the broker has memory for `bytes`. On failure, discards this and all later
    /// entries, because a cumulative acknowledgment of a later entry would cover the skipped one.
    async fn afford(&self, account: &GatewayRequestMemoryAccount, bytes: usize) -> Option<()> {
        let Err(shortage) = self.wait(account.afford(bytes)).await? else {
            return Some(());
        };
        self.shortage.send_replace(Some(shortage));
        self.discard();
        None
    }
}

type BrokerConnectionReader = BufReader<Box<dyn AsyncRead + Send + Unpin>>;
type FlowControlledFrame = (Bytes, Option<InFlightEntryGuard>);
type FrameReadFuture =
    Pin<Box<dyn Future<Output = (BrokerConnectionReader, io::Result<FlowControlledFrame>)> + Send>>;

/// The byte stream from a core (engine thread) to the gateway's internal Pulsar client, with flow
/// control by an [`EntryFlowController`].
pub(super) struct FlowControlledStream {
    gate: Arc<EntryFlowController>,
    /// The future that reads the next protocol frame. It is not polled until the internal Pulsar
    /// client has consumed the current frame.
    reading: FrameReadFuture,
    current: FlowControlledFrame,
    /// For a connection tunneled to another broker, its permit from the limit on tunnels. Held here
    /// because the WebSocket outlives the tunnel's HTTP/2 stream.
    tunnel: Option<OwnedSemaphorePermit>,
}

impl FlowControlledStream {
    pub(super) fn new(
        socket: impl AsyncRead + Send + Unpin + 'static,
        gate: Arc<EntryFlowController>,
    ) -> Self {
        Self {
            reading: reading(BufReader::new(Box::new(socket)), Arc::clone(&gate)),
            current: FlowControlledFrame::default(),
            gate,
            tunnel: None,
        }
    }

    pub(super) fn of_tunnel(
        stream: impl AsyncRead + Send + Unpin + 'static,
        gate: Arc<EntryFlowController>,
        permit: OwnedSemaphorePermit,
    ) -> Self {
        let mut intake = Self::new(stream, gate);
        intake.tunnel = Some(permit);
        intake
    }
}

impl AsyncRead for FlowControlledStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.current.0.is_empty() {
            // The internal Pulsar client reads again only after it has processed the previous
            // frame.
            if let (_, Some(passed)) = std::mem::take(&mut self.current) {
                self.gate.pass(passed);
            }
            let (source, frame) = ready!(self.reading.as_mut().poll(cx));
            self.reading = reading(source, Arc::clone(&self.gate));
            self.current = frame?;
        }
        let rest = &mut self.current.0;
        let len = rest.len().min(into.remaining()).min(READ_MAX);
        rest.copy_to_slice(into.initialize_unfilled_to(len));
        into.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl Drop for FlowControlledStream {
    fn drop(&mut self) {
        if self.tunnel.is_none() {
            self.gate.lost.notify_one();
        }
    }
}

fn reading(mut source: BrokerConnectionReader, gate: Arc<EntryFlowController>) -> FrameReadFuture {
    Box::pin(async move {
        let frame = next_frame(&mut source, &gate).await;
        (source, frame)
    })
}

async fn next_frame(
    source: &mut BrokerConnectionReader,
    gate: &EntryFlowController,
) -> io::Result<FlowControlledFrame> {
    loop {
        let head = source.read_u64().await?;
        let (rest, command) = (
            ((head >> 32) as usize).saturating_sub(4),
            head as u32 as usize,
        );
        // Only a MESSAGE frame has data after its command. Other frames bypass flow control.
        if rest <= command {
            return Ok((read_rest(source, gate, head, rest).await?, None));
        }
        let Some(passed) = gate.admit(rest).await else {
            tokio::io::copy(&mut source.take(rest as u64), &mut tokio::io::sink()).await?;
            continue;
        };
        let frame = read_rest(source, gate, head, rest).await?;
        let passed = match frame
            .get(HEAD + command..)
            .and_then(EntryMemoryEstimator::of)
        {
            Some(entry) => gate.admit_content(passed, rest, &entry).await,
            None => Some(passed),
        };
        if passed.is_some() {
            return Ok((frame, passed));
        }
    }
}

async fn read_rest(
    source: &mut BrokerConnectionReader,
    gate: &EntryFlowController,
    head: u64,
    rest: usize,
) -> io::Result<Bytes> {
    let mut frame = vec![0; HEAD + rest];
    let (start, end) = frame.split_at_mut(HEAD);
    start.copy_from_slice(&head.to_be_bytes());
    for piece in end.chunks_mut(PIECE) {
        gate.account.note_moved(source.read_exact(piece).await?);
    }
    Ok(frame.into())
}
