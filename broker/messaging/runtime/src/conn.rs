//! A client connection: its socket, its frame decoder, and its read and write state.

use super::connection_limits::ConnectionLimitPermit;
use super::contract::{ConnId, Now, PerCoreBrokerEngine};
use super::floods::FloodHistory;
use super::memory::{ConnInboundMemoryState, SocketReadBuffer};
use super::pace::{ConnFrameArrivalPattern, SocketReadCounts};
use super::portion::{ConnReadQuota, READ_BUDGET};
use super::post::AcceptedSocket;
use super::raw;
use super::reactor::SocketToken;
use super::trickle::SlowFrameArrivalDetector;
use rustix::net::{RecvFlags, Shutdown};
use std::collections::VecDeque;
use std::io::ErrorKind;
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use vela_base::invariant::{broken, subtract};
use vela_base::sparse::LazyBoxedCollection;
use vela_codec::{Accounting, Cumulation, Frame, FrameDecoder};
use vela_security::tls::{TlsScratchBuffer, TlsSession};
use vela_security::unauthenticated::UnauthenticatedConnPermit;
use vela_system::sockets::SocketBufferQuota;

/// Maximum bytes that a connection may send, or announce in a frame header, before authenticating.
/// Beyond that it is closed. Including one more read and one TLS record, such a connection holds
/// less than 64 KiB.
const MAX_UNAUTHENTICATED: usize = 40 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConnectionPhase {
    /// The connection is in normal use.
    Open,
    /// The broker has closed its side. Input is discarded until the peer also closes or a timeout
    /// expires. Closing immediately with unread bytes would reset the connection and could destroy
    /// the last response.
    Lingering,
}

/// The event that triggers the next read of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextSocketReadTrigger {
    /// The reactor reports that the socket is readable.
    Armed,
    /// The next expiry of the periodic timer (`--tick-us`) at which the core reads all its
    /// low-traffic connections together.
    Ticked,
    /// The next event loop iteration, for which the connection is already queued.
    Due,
    /// The connection is a high-volume publisher, and is read in round-robin order once the core is
    /// below its limit on the bytes of SENDs without a receipt.
    Flooding,
    /// The end of the backpressure that paused the connection's reads.
    Held,
}

pub(super) struct Conn {
    /// The engine's id of the connection; `None` once the engine knows that it is closed.
    pub(super) id: Option<ConnId>,
    /// The reactor's id of the connection.
    pub(super) token: SocketToken,
    pub(super) stream: Arc<TcpStream>,
    /// The socket's share of the budget for kernel buffers.
    pub(super) share: SocketBufferQuota,
    pub(super) tls: Option<Box<TlsSession>>,
    /// Set until the peer has authenticated: the connection's slot in the limit on unauthenticated
    /// connections, and the number of bytes received.
    pub(super) unauthenticated: Option<Box<(UnauthenticatedConnPermit, usize)>>,
    pub(super) state: ConnectionPhase,
    pub(super) reading: NextSocketReadTrigger,
    pub(super) cadence: ConnFrameArrivalPattern,
    /// Number of bytes at the front of the socket that were already decoded with `MSG_PEEK`. If a
    /// read empties a socket of several small TCP segments, Linux sends a bare TCP ACK, which costs
    /// about as much as a send. Leaving the bytes in the socket until the next read lets the
    /// broker's reply carry the TCP ACK.
    pub(super) peeked: u16,
    pub(super) decoder: FrameDecoder,
    /// Limits how much is read from this connection before other connections are served.
    pub(super) portion: ConnReadQuota,
    pub(super) flood: FloodHistory,
    /// Decoded frames that the engine has not accepted yet. Holds at most the frames of one read.
    pub(super) queue: LazyBoxedCollection<VecDeque<Frame>>,
    /// The receive buffer memory that the queued frames keep alive, in bytes.
    pub(super) queued_roots: usize,
    /// The connection's state in the accounting of inbound memory.
    pub(super) inbound: ConnInboundMemoryState,
    /// Detects whether the frame being received is arriving only a few bytes at a time.
    pub(super) trickle: SlowFrameArrivalDetector,
    /// Whether the kernel's send buffer is full. The reactor reports when the socket is writable
    /// again.
    pub(super) write_blocked: bool,
    /// Whether the current batch of socket calls already has a read of this socket. A second read
    /// would peek at the same bytes.
    pub(super) receiving: bool,
    /// Whether the current batch of socket calls already sends all output of this connection.
    pub(super) sending: bool,
    /// Whether the connection is queued to pass its decoded frames to the engine.
    pub(super) resumed: bool,
    /// Whether the connection's last read was too large for the fixed-size buffers of batched
    /// socket calls.
    pub(super) large_reads: bool,
    /// Whether the core that the connection has moved from may still be waiting for a readiness
    /// event on the socket.
    pub(super) polled_elsewhere: bool,
    /// The earliest time, in milliseconds, at which the connection may move to another core.
    pub(super) stays_until_ms: u64,
    /// Counts the connection against the broker's limits.
    _ticket: ConnectionLimitPermit,
}

/// The result of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SocketReadResult {
    /// This many bytes were read, without filling the buffer.
    Short(usize),
    /// This many bytes were read and filled the buffer, so more data may be available.
    Full(usize),
    /// No bytes were available.
    Empty,
    /// The peer has closed, or the socket failed.
    End,
}

impl SocketReadResult {
    /// Classifies the result of a read call that requested `len` bytes.
    pub(super) fn of(result: rustix::io::Result<usize>, len: usize) -> Self {
        match result {
            Ok(0) => Self::End,
            Ok(n) if n < len => Self::Short(n),
            Ok(n) => Self::Full(n),
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => Self::Empty,
            Err(_) => Self::End,
        }
    }

    pub(super) fn bytes(self) -> usize {
        match self {
            Self::Short(n) | Self::Full(n) => n,
            Self::Empty | Self::End => 0,
        }
    }
}

/// The result of passing a connection's frames to the engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameProcessingResult {
    /// The engine accepted all frames.
    All,
    /// The engine accepts no more frames for now.
    Held,
    /// The input is not a valid frame, or exceeds a size limit.
    Broken,
}

impl Conn {
    pub(super) fn new(
        id: ConnId,
        token: SocketToken,
        accepted: AcceptedSocket,
        share: SocketBufferQuota,
        max_frame: usize,
    ) -> Self {
        Self {
            id: Some(id),
            token,
            stream: accepted.socket,
            share,
            tls: accepted.tls,
            unauthenticated: accepted.pending.map(|pending| Box::new((pending, 0))),
            state: ConnectionPhase::Open,
            reading: NextSocketReadTrigger::Due,
            cadence: ConnFrameArrivalPattern::default(),
            peeked: 0,
            decoder: FrameDecoder::new(max_frame),
            portion: ConnReadQuota::default(),
            flood: FloodHistory::default(),
            queue: LazyBoxedCollection::default(),
            queued_roots: 0,
            inbound: ConnInboundMemoryState::new(accepted.is_internal),
            trickle: SlowFrameArrivalDetector::default(),
            write_blocked: false,
            receiving: false,
            sending: false,
            resumed: false,
            large_reads: false,
            polled_elsewhere: false,
            stays_until_ms: 0,
            _ticket: accepted.ticket,
        }
    }

    pub(super) fn socket(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }

    /// Shuts down one or both directions of the socket. Returns false if the peer has closed first.
    pub(super) fn shutdown(&self, how: Shutdown) -> bool {
        rustix::net::shutdown(&self.stream, how).is_ok()
    }

    /// Drops the input that the engine has not received.
    pub(super) fn drop_inbound(&mut self) {
        // Discard the peeked bytes, because closing a socket with unread bytes would reset the
        // connection. A failure can be ignored, since the socket is then already broken.
        let _ = self.discard_peeked();
        self.queue = LazyBoxedCollection::default();
        self.queued_roots = 0;
        self.decoder = FrameDecoder::new(0);
    }

    /// Removes from the socket the bytes that were already read with `MSG_PEEK`. Returns false if
    /// the socket has failed.
    #[must_use]
    pub(super) fn discard_peeked(&mut self) -> bool {
        let len = usize::from(std::mem::take(&mut self.peeked));
        len == 0 || raw::discard(&self.stream, len)
    }

    /// Performs one read into the buffer that `source` selects.
    pub(super) fn read(
        &mut self,
        cumulation: &mut Cumulation,
        scratch: &mut TlsScratchBuffer,
        source: SocketReadBuffer,
    ) -> SocketReadResult {
        if !self.discard_peeked() {
            return SocketReadResult::End;
        }
        let (in_place, space, limit) = match source {
            SocketReadBuffer::Frame => {
                let Some(space) = self.decoder.missing_space(1) else {
                    broken!("a connection is read for a frame that misses nothing");
                    return SocketReadResult::End;
                };
                (true, space, READ_BUDGET)
            }
            SocketReadBuffer::Buffer(limit) => (false, cumulation.space(), limit),
        };
        let len = space.len().min(limit);
        let space = space.get_mut(..len).unwrap_or_default();
        let (read, n) = match &mut self.tls {
            Some(tls) => read_tls(tls, &self.stream, scratch, space),
            None => {
                let result = rustix::net::recv(&self.stream, space, RecvFlags::DONTWAIT);
                let read = SocketReadResult::of(result.map(|(_, n)| n), len);
                (read, read.bytes())
            }
        };
        self.share.received(read.bytes());
        if n > 0 {
            self.portion.begin(n);
            if in_place {
                self.decoder.advance(n);
            } else {
                self.decoder.push(cumulation.read(n));
            }
        }
        read
    }

    /// Passes frames to the engine, queued frames first, for as long as the engine accepts them,
    /// and counts them in `frames`. The remaining frames are queued. A queued frame that pins much
    /// more memory than its size is copied.
    pub(super) fn feed<E: PerCoreBrokerEngine>(
        &mut self,
        engine: &mut E,
        accounting: Option<&Arc<dyn Accounting>>,
        counts: &mut SocketReadCounts,
        now: Now,
    ) -> FrameProcessingResult {
        let mut fed = self.hand_over(engine, accounting, counts, now);
        if self.unauthenticated.is_some() {
            fed = self.check_unauthenticated(engine, fed);
        }
        self.portion.end();
        fed
    }

    /// Lifts the pre-authentication limits if the connection has authenticated, and enforces them
    /// otherwise.
    #[cold]
    fn check_unauthenticated<E: PerCoreBrokerEngine>(
        &mut self,
        engine: &mut E,
        fed: FrameProcessingResult,
    ) -> FrameProcessingResult {
        if self.id.is_some_and(|id| engine.is_authenticated(id)) {
            self.unauthenticated = None;
        }
        let Some((_, received)) = self.unauthenticated.as_deref_mut() else {
            return fed;
        };
        *received += self.portion.just_read();
        // Skip the pre-authentication size limit for a paused connection. While its credentials are
        // being verified it is not read, and a large frame may already have begun after the
        // credentials.
        if fed == FrameProcessingResult::All
            && *received + self.decoder.missing().unwrap_or(0) > MAX_UNAUTHENTICATED
        {
            let peer = self.stream.peer_addr().ok();
            tracing::debug!(
                ?peer,
                "connection closed: more than {MAX_UNAUTHENTICATED} bytes before authentication"
            );
            return FrameProcessingResult::Broken;
        }
        fed
    }

    fn hand_over<E: PerCoreBrokerEngine>(
        &mut self,
        engine: &mut E,
        accounting: Option<&Arc<dyn Accounting>>,
        counts: &mut SocketReadCounts,
        now: Now,
    ) -> FrameProcessingResult {
        let Some(id) = self.id else {
            return FrameProcessingResult::Broken;
        };
        loop {
            if !engine.wants_frames(id) {
                let fed = self.queue_remaining_frames(accounting);
                self.feed_overtaking_frames(engine, id, now);
                return fed;
            }
            if let Some(frame) = self.pop_queued() {
                engine.frame(id, frame, now);
                continue;
            }
            match self.decoder.next_frame() {
                Ok(Some(frame)) => {
                    counts.frames += 1;
                    counts.sends += usize::from(frame.has_rest());
                    self.portion.frame();
                    engine.frame(id, frame, now);
                }
                Ok(None) => {
                    self.decoder.settle(accounting);
                    return FrameProcessingResult::All;
                }
                Err(error) => {
                    self.refuse(&error);
                    return FrameProcessingResult::Broken;
                }
            }
        }
    }

    fn queue_remaining_frames(
        &mut self,
        accounting: Option<&Arc<dyn Accounting>>,
    ) -> FrameProcessingResult {
        loop {
            match self.decoder.next_frame() {
                Ok(Some(frame)) => {
                    self.portion.frame();
                    let frame = match frame.pins_much() {
                        true => frame.compact(accounting.cloned()),
                        false => frame,
                    };
                    // This is an upper bound: each frame counts the whole receive buffer that it is
                    // a slice of, which is at most twice the frame's size.
                    self.queued_roots += frame.root_capacity();
                    self.queue.change(|queue| queue.push_back(frame));
                }
                Ok(None) => {
                    self.decoder.settle(accounting);
                    return FrameProcessingResult::Held;
                }
                // The decoder returns the error again after the earlier frames have been passed to
                // the engine.
                Err(_) => return FrameProcessingResult::Held,
            }
        }
    }

    /// Passes to the engine the queued frames that may overtake throttled publishes, such as ACK
    /// and FLOW.
    fn feed_overtaking_frames<E: PerCoreBrokerEngine>(
        &mut self,
        engine: &mut E,
        id: ConnId,
        now: Now,
    ) {
        while let Some(at) = engine.passing(id, &self.queue)
            && let Some(frame) = self.queue.change(|queue| queue.remove(at))
        {
            self.unqueued(&frame);
            engine.frame(id, frame, now);
        }
    }

    #[inline]
    pub(super) fn pop_queued(&mut self) -> Option<Frame> {
        let frame = self.queue.change(VecDeque::pop_front)?;
        self.unqueued(&frame);
        Some(frame)
    }

    /// Updates the memory accounting for a frame that has left the queue.
    fn unqueued(&mut self, frame: &Frame) {
        subtract!(
            self.queued_roots,
            frame.root_capacity(),
            "bytes that waiting frames keep alive"
        );
    }

    /// Returns the total size of the queued frames in bytes.
    pub(super) fn queued(&self) -> usize {
        self.queue.iter().map(Frame::len).sum()
    }

    /// Returns whether the connection is queued among the high-volume publishers that wait to be
    /// read, or queued to pass frames to the engine.
    pub(super) fn awaits_turn(&self) -> bool {
        self.reading == NextSocketReadTrigger::Flooding || self.resumed
    }

    /// Returns whether the socket has unread bytes. Returns false if the socket has failed.
    pub(super) fn has_unread(&self) -> bool {
        self.has_decrypted() || self.unread() > 0
    }

    /// Returns the number of unread bytes in the kernel's receive buffer. Returns 0 for a failed
    /// socket, whose error the next read reports.
    pub(super) fn unread(&self) -> usize {
        let bytes = rustix::io::ioctl_fionread(&self.stream).unwrap_or(0);
        (bytes as usize).saturating_sub(self.peeked.into())
    }

    /// Returns whether the TLS session has decrypted bytes buffered, which the reactor will not
    /// report as readable.
    pub(super) fn has_decrypted(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.has_unread())
    }

    fn refuse(&self, error: &vela_codec::FrameError) {
        let peer = self.stream.peer_addr().map(|peer| peer.to_string());
        tracing::warn!(
            peer = peer.as_deref().unwrap_or("unknown"),
            "connection closed: {error}"
        );
    }
}

/// Performs one read through TLS. Returns the read's result and the number of plaintext bytes
/// written to `space`.
fn read_tls(
    tls: &mut TlsSession,
    stream: &TcpStream,
    scratch: &mut TlsScratchBuffer,
    space: &mut [u8],
) -> (SocketReadResult, usize) {
    match tls.read(stream, scratch, space) {
        Ok(progress) => {
            // TLS padding and empty records also count against the connection's read quota.
            let work = progress.received.max(progress.plaintext);
            match work >= space.len() || tls.has_unread() {
                true => (SocketReadResult::Full(work), progress.plaintext),
                false => (SocketReadResult::Short(work), progress.plaintext),
            }
        }
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
            (SocketReadResult::Empty, 0)
        }
        Err(error) => {
            tracing::debug!(peer = ?stream.peer_addr().ok(), "TLS connection ended: {error}");
            (SocketReadResult::End, 0)
        }
    }
}
