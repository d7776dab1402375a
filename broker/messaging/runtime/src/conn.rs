//! One connection: its socket, its decoder, and its read and write state.

use super::connection_limits::Ticket;
use super::contract::{ConnId, CoreEngine, Now};
use super::memory::{Inbound, Source};
use super::pace::Cadence;
use super::portion::{Portion, READ_BUDGET};
use super::post::Accepted;
use super::raw;
use super::reactor::Token;
use super::trickle::Trickle;
use rustix::net::{RecvFlags, Shutdown};
use std::collections::VecDeque;
use std::io::ErrorKind;
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use vela_base::invariant::{broken, subtract};
use vela_base::sparse::Sparse;
use vela_codec::{Accounting, Cumulation, Frame, FrameDecoder};
use vela_security::tls::{Scratch, TlsSession};
use vela_security::unauthenticated::Pending;
use vela_system::sockets::SocketShare;

/// Bytes that a connection may send, or announce in a frame, before it has authenticated. Beyond, it is closed. With
/// one more read and one TLS record it holds less than 64 KiB.
const MAX_UNAUTHENTICATED: usize = 40 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// In use.
    Open,
    /// The broker's side is closed. Input is discarded until the peer closes too, or its time is over. Closing at once,
    /// with bytes unread, would reset the connection and could destroy the last response.
    Lingering,
}

/// What makes the core read a connection next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reading {
    /// The reactor, when the socket becomes readable.
    Armed,
    /// The tick.
    Ticked,
    /// The connection is queued for the next turn.
    Due,
    /// Its turn among the floods, and room in the engine's window.
    Flooding,
    /// The end of the hold that stopped its reads.
    Held,
}

pub(super) struct Conn {
    /// The engine's id of the connection; `None` once the engine knows that it is closed.
    pub(super) id: Option<ConnId>,
    /// The reactor's id of the connection.
    pub(super) token: Token,
    pub(super) stream: Arc<TcpStream>,
    /// The socket's part of the budget for the kernel's buffers.
    pub(super) share: SocketShare,
    pub(super) tls: Option<Box<TlsSession>>,
    /// Until the peer has authenticated: its slot among the unauthenticated connections, and the bytes it has sent.
    pub(super) unauthenticated: Option<Box<(Pending, usize)>>,
    pub(super) state: State,
    pub(super) reading: Reading,
    pub(super) cadence: Cadence,
    /// Bytes at the front of the socket that were decoded already. Linux answers a read that empties a socket of
    /// several small segments with a bare TCP acknowledgment, which costs about as much as a send. Left there until the
    /// next tick, they are acknowledged by our reply.
    pub(super) peeked: u16,
    pub(super) decoder: FrameDecoder,
    /// How much is read before other connections get their turn.
    pub(super) portion: Portion,
    /// Decoded frames that the engine did not want yet: at most what one read brought.
    pub(super) queue: Sparse<VecDeque<Frame>>,
    /// Memory that the queued frames keep alive, in bytes.
    pub(super) queued_roots: usize,
    /// The connection's part in the bounds of inbound memory.
    pub(super) inbound: Inbound,
    /// Whether the unfinished frame arrives a few bytes at a time.
    pub(super) trickle: Trickle,
    /// The kernel's send buffer is full; the reactor reports when there is room.
    pub(super) write_blocked: bool,
    /// The current batch has a read of this socket. A second one would peek at the same bytes.
    pub(super) receiving: bool,
    /// The current batch has all output of this connection.
    pub(super) sending: bool,
    /// The connection is queued to be fed.
    pub(super) resumed: bool,
    /// The last read was too large for a batch.
    pub(super) large_reads: bool,
    /// A core that the connection has left may still have a poll of its socket armed.
    pub(super) polled_elsewhere: bool,
    /// The connection does not move before this time, in milliseconds.
    pub(super) stays_until_ms: u64,
    /// Counts the connection against the broker's limits.
    _ticket: Ticket,
}

/// The result of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Read {
    /// So many bytes; the buffer was not full.
    Short(usize),
    /// The buffer was full: there may be more.
    Full(usize),
    /// No bytes were available.
    Empty,
    /// The peer has closed, or the socket failed.
    End,
}

impl Read {
    /// Classifies the result of a call that asked for `len` bytes.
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

/// The result of handing frames to the engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fed {
    /// All frames are handed over.
    All,
    /// The engine wants no more for now.
    Held,
    /// The bytes are not frames, or are too many.
    Broken,
}

impl Conn {
    pub(super) fn new(
        id: ConnId,
        token: Token,
        accepted: Accepted,
        share: SocketShare,
        max_frame: usize,
    ) -> Self {
        Self {
            id: Some(id),
            token,
            stream: accepted.socket,
            share,
            tls: accepted.tls,
            unauthenticated: accepted.pending.map(|pending| Box::new((pending, 0))),
            state: State::Open,
            reading: Reading::Due,
            cadence: Cadence::default(),
            peeked: 0,
            decoder: FrameDecoder::new(max_frame),
            portion: Portion::default(),
            queue: Sparse::default(),
            queued_roots: 0,
            inbound: Inbound::default(),
            trickle: Trickle::default(),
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

    /// Shuts down one or both directions. False if the peer has closed first.
    pub(super) fn shutdown(&self, how: Shutdown) -> bool {
        rustix::net::shutdown(&self.stream, how).is_ok()
    }

    /// Drops the input that the engine has not received.
    pub(super) fn drop_inbound(&mut self) {
        // Closing a socket with unread bytes would reset the connection. That no longer matters if the socket has
        // failed.
        let _ = self.discard_peeked();
        self.queue = Sparse::default();
        self.queued_roots = 0;
        self.decoder = FrameDecoder::new(0);
    }

    /// Removes the peeked bytes from the socket. False if the socket has failed.
    #[must_use]
    pub(super) fn discard_peeked(&mut self) -> bool {
        let len = usize::from(std::mem::take(&mut self.peeked));
        len == 0 || raw::discard(&self.stream, len)
    }

    /// One read into the destination that `source` names.
    pub(super) fn read(
        &mut self,
        cumulation: &mut Cumulation,
        scratch: &mut Scratch,
        source: Source,
    ) -> Read {
        if !self.discard_peeked() {
            return Read::End;
        }
        let (in_place, space, limit) = match source {
            Source::Frame => {
                let Some(space) = self.decoder.missing_space(1) else {
                    broken!("a connection is read for a frame that misses nothing");
                    return Read::End;
                };
                (true, space, READ_BUDGET)
            }
            Source::Buffer(limit) => (false, cumulation.space(), limit),
        };
        let len = space.len().min(limit);
        let space = space.get_mut(..len).unwrap_or_default();
        let (read, n) = match &mut self.tls {
            Some(tls) => read_tls(tls, &self.stream, scratch, space),
            None => {
                let result = rustix::net::recv(&self.stream, space, RecvFlags::DONTWAIT);
                let read = Read::of(result.map(|(_, n)| n), len);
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

    /// Hands frames to the engine while it wants them, queued ones first, and counts them in `frames`. The remaining
    /// frames are queued; one that pins much more memory than its size is copied.
    pub(super) fn feed<E: CoreEngine>(
        &mut self,
        engine: &mut E,
        accounting: Option<&Arc<dyn Accounting>>,
        frames: &mut usize,
        now: Now,
    ) -> Fed {
        let mut fed = self.hand_over(engine, accounting, frames, now);
        if self.unauthenticated.is_some() {
            fed = self.check_unauthenticated(engine, fed);
        }
        self.portion.end();
        fed
    }

    /// Lifts the limits of a connection that has authenticated by now, and enforces them on any other.
    #[cold]
    fn check_unauthenticated<E: CoreEngine>(&mut self, engine: &mut E, fed: Fed) -> Fed {
        if self.id.is_some_and(|id| engine.is_authenticated(id)) {
            self.unauthenticated = None;
        }
        let Some((_, received)) = self.unauthenticated.as_deref_mut() else {
            return fed;
        };
        *received += self.portion.just_read();
        // While its credentials are verified a connection is held and not read, and may have begun a large frame after
        // them.
        if fed == Fed::All && *received + self.decoder.missing().unwrap_or(0) > MAX_UNAUTHENTICATED
        {
            let peer = self.stream.peer_addr().ok();
            tracing::debug!(
                ?peer,
                "connection closed: more than {MAX_UNAUTHENTICATED} bytes before authentication"
            );
            return Fed::Broken;
        }
        fed
    }

    fn hand_over<E: CoreEngine>(
        &mut self,
        engine: &mut E,
        accounting: Option<&Arc<dyn Accounting>>,
        frames: &mut usize,
        now: Now,
    ) -> Fed {
        let Some(id) = self.id else {
            return Fed::Broken;
        };
        loop {
            if !engine.wants_frames(id) {
                let fed = self.keep(accounting);
                self.pass(engine, id, now);
                return fed;
            }
            if let Some(frame) = self.pop_queued() {
                engine.frame(id, frame, now);
                continue;
            }
            match self.decoder.next_frame() {
                Ok(Some(frame)) => {
                    *frames += 1;
                    self.portion.frame();
                    engine.frame(id, frame, now);
                }
                Ok(None) => {
                    self.decoder.settle(accounting);
                    return Fed::All;
                }
                Err(error) => {
                    self.refuse(&error);
                    return Fed::Broken;
                }
            }
        }
    }

    fn keep(&mut self, accounting: Option<&Arc<dyn Accounting>>) -> Fed {
        loop {
            match self.decoder.next_frame() {
                Ok(Some(frame)) => {
                    self.portion.frame();
                    let frame = match frame.pins_much() {
                        true => frame.compact(accounting.cloned()),
                        false => frame,
                    };
                    // An upper bound: frames that share a root count it each, but no more than twice their own size.
                    self.queued_roots += frame.root_capacity();
                    self.queue.change(|queue| queue.push_back(frame));
                }
                Ok(None) => {
                    self.decoder.settle(accounting);
                    return Fed::Held;
                }
                // The decoder repeats the error once the frames before it are handed over.
                Err(_) => return Fed::Held,
            }
        }
    }

    /// Hands over the frames that may overtake waiting publishes.
    fn pass<E: CoreEngine>(&mut self, engine: &mut E, id: ConnId, now: Now) {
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

    /// Accounts for a frame that has left the queue.
    fn unqueued(&mut self, frame: &Frame) {
        subtract!(
            self.queued_roots,
            frame.root_capacity(),
            "bytes that waiting frames keep alive"
        );
    }

    /// Bytes of the queued frames.
    pub(super) fn queued(&self) -> usize {
        self.queue.iter().map(Frame::len).sum()
    }

    /// Whether it is queued among the floods, or to be fed.
    pub(super) fn awaits_turn(&self) -> bool {
        self.reading == Reading::Flooding || self.resumed
    }

    /// Whether bytes wait in the socket. False for a socket that has failed.
    pub(super) fn has_unread(&self) -> bool {
        self.has_decrypted() || self.unread() > 0
    }

    /// The bytes that the kernel has for it. The next read reports a socket that has failed.
    pub(super) fn unread(&self) -> usize {
        let bytes = rustix::io::ioctl_fionread(&self.stream).unwrap_or(0);
        (bytes as usize).saturating_sub(self.peeked.into())
    }

    /// Whether TLS has decrypted bytes for the next read, which the reactor will not report.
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

/// One read through TLS: its result, and the bytes of plaintext in `space`.
fn read_tls(
    tls: &mut TlsSession,
    stream: &TcpStream,
    scratch: &mut Scratch,
    space: &mut [u8],
) -> (Read, usize) {
    match tls.read(stream, scratch, space) {
        Ok(progress) => {
            // Padding and empty records count against the connection's portion, too.
            let work = progress.received.max(progress.plaintext);
            match work >= space.len() || tls.has_unread() {
                true => (Read::Full(work), progress.plaintext),
                false => (Read::Short(work), progress.plaintext),
            }
        }
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
            (Read::Empty, 0)
        }
        Err(error) => {
            tracing::debug!(peer = ?stream.peer_addr().ok(), "TLS connection ended: {error}");
            (Read::End, 0)
        }
    }
}
