//! A single-threaded epoll loop for the `sink` and `idle` commands: nonblocking sockets, large
//! reads, and one write per connection and iteration.

use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};

use bytes::{Buf as _, BytesMut};
use rustix::event::Timespec;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};

use crate::connection::BlockingConnection;
use crate::error::{BenchErrorContext as _, Result};
use crate::measure::monotonic_ns;
use crate::transport::OptionalTlsSession;
use crate::wire::{FrameInputBuffer, RawFrame};

/// Initial size of a socket read in bytes.
pub(crate) const READ_SIZE: usize = 16 * 1024;
/// Maximum number of epoll events handled per iteration.
const EVENTS: usize = 1024;
/// The epoll token of the listening socket.
const LISTENER: u64 = u64::MAX;

struct EpollConnection {
    stream: TcpStream,
    transport: OptionalTlsSession,
    input: FrameInputBuffer,
    output: BytesMut,
    /// Whether the connection is in the list of connections with pending output.
    dirty: bool,
    /// Whether the socket buffer was full, so that writing must wait for writability.
    blocked: bool,
}

/// A set of connections on epoll, indexed in the order in which they were added or accepted.
pub(crate) struct EpollConnectionSet {
    epoll: OwnedFd,
    events: Vec<epoll::Event>,
    links: Vec<Option<EpollConnection>>,
    dirty: Vec<usize>,
    listener: Option<TcpListener>,
    /// The connections closed since the caller last drained this list, each with the reason.
    pub(crate) closed: Vec<(usize, String)>,
}

impl EpollConnectionSet {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self {
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC)
                .context(|| "cannot make an epoll instance".into())?,
            events: Vec::with_capacity(EVENTS),
            links: Vec::new(),
            dirty: Vec::new(),
            listener: None,
            closed: Vec::new(),
        })
    }

    /// Takes ownership of a connection and returns its index.
    pub(crate) fn add(&mut self, connection: BlockingConnection) -> Result<usize> {
        self.add_stream(connection.stream, connection.transport, connection.input)
    }

    /// Starts accepting connections on `listener`.
    pub(crate) fn listen(&mut self, listener: TcpListener) -> Result<()> {
        listener
            .set_nonblocking(true)
            .context(|| "cannot set up the listening socket".into())?;
        self.watch(&listener, LISTENER)?;
        self.listener = Some(listener);
        Ok(())
    }

    /// Writes as much pending output as the sockets accept.
    pub(crate) fn flush(&mut self) {
        while let Some(index) = self.dirty.pop() {
            if let Some(Some(link)) = self.links.get_mut(index) {
                link.dirty = false;
                if !link.blocked {
                    self.write(index);
                }
            }
        }
    }

    /// Waits up to `timeout` nanoseconds for events, and calls `handle` for each frame with the
    /// connection index, the frame, the connection's output buffer and the read time.
    ///
    /// # Errors
    /// The first error of `handle`.
    pub(crate) fn poll(
        &mut self,
        timeout: u64,
        mut handle: impl FnMut(usize, RawFrame<'_>, &mut BytesMut, u64) -> Result<()>,
    ) -> Result<()> {
        let timeout = Timespec {
            tv_sec: (timeout / 1_000_000_000) as i64,
            tv_nsec: (timeout % 1_000_000_000) as i64,
        };
        let mut events = std::mem::take(&mut self.events);
        events.clear();
        let waited = epoll::wait(
            &self.epoll,
            rustix::buffer::spare_capacity(&mut events),
            Some(&timeout),
        );
        let mut result = match waited {
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(error).context(|| "cannot wait for events".into()),
        };
        for &event in &events {
            let (token, flags) = (event.data.u64(), event.flags);
            if token == LISTENER {
                self.accept();
                continue;
            }
            let index = token as usize;
            if flags.contains(EventFlags::OUT) {
                self.write(index);
            }
            if flags.intersects(EventFlags::IN | EventFlags::HUP | EventFlags::ERR) {
                result = result.and_then(|()| self.read(index, &mut handle));
            }
        }
        self.events = events;
        result
    }

    fn add_stream(
        &mut self,
        stream: TcpStream,
        transport: OptionalTlsSession,
        input: FrameInputBuffer,
    ) -> Result<usize> {
        let index = self.links.len();
        stream
            .set_nonblocking(true)
            .context(|| format!("cannot set up connection {index}"))?;
        self.watch(&stream, index as u64)?;
        self.links.push(Some(EpollConnection {
            stream,
            transport,
            input,
            output: BytesMut::new(),
            dirty: false,
            blocked: false,
        }));
        Ok(index)
    }

    fn watch(&self, socket: impl AsFd, token: u64) -> Result<()> {
        epoll::add(
            &self.epoll,
            socket,
            EventData::new_u64(token),
            EventFlags::IN,
        )
        .context(|| "cannot watch a socket".into())
    }

    fn accept(&mut self) {
        while let Some(Ok((stream, _))) = self.listener.as_ref().map(TcpListener::accept) {
            // Ignore a failure: without TCP_NODELAY the connection is slower but still works.
            let _ = stream.set_nodelay(true);
            // A socket that cannot be registered with epoll is dropped, so the peer sees the
            // connection close.
            let _ = self.add_stream(
                stream,
                OptionalTlsSession::default(),
                FrameInputBuffer::new(READ_SIZE),
            );
        }
    }

    fn read(
        &mut self,
        index: usize,
        handle: &mut impl FnMut(usize, RawFrame<'_>, &mut BytesMut, u64) -> Result<()>,
    ) -> Result<()> {
        let Some(Some(link)) = self.links.get_mut(index) else {
            return Ok(());
        };
        match recv(
            &link.stream,
            link.transport.space(&mut link.input),
            RecvFlags::empty(),
        ) {
            Ok((0, _)) => self.close(index, "the peer closed it".into()),
            Ok((n, _)) => {
                link.transport.filled(&mut link.input, n)?;
                let now = monotonic_ns();
                while let Some(frame) = link.input.next()? {
                    handle(index, frame, &mut link.output, now)?;
                }
                if !link.output.is_empty() && !link.dirty {
                    link.dirty = true;
                    self.dirty.push(index);
                }
            }
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(error) => self.close(index, error.to_string()),
        }
        Ok(())
    }

    fn write(&mut self, index: usize) {
        let Some(Some(link)) = self.links.get_mut(index) else {
            return;
        };
        let mut full = false;
        let output = match link.transport.outgoing(&mut link.output) {
            Ok(output) => output,
            Err(error) => return self.close(index, error.to_string()),
        };
        while !output.is_empty() {
            match send(&link.stream, output, SendFlags::NOSIGNAL) {
                Ok(n) => output.advance(n),
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => {
                    full = true;
                    break;
                }
                Err(error) => {
                    let reason = error.to_string();
                    self.close(index, reason);
                    return;
                }
            }
        }
        if !full {
            // Everything was written, so reset the buffer.
            output.clear();
        }
        if full != link.blocked {
            link.blocked = full;
            let flags = if full {
                EventFlags::IN | EventFlags::OUT
            } else {
                EventFlags::IN
            };
            let data = EventData::new_u64(index as u64);
            if let Err(error) = epoll::modify(&self.epoll, &link.stream, data, flags) {
                self.close(index, error.to_string());
            }
        }
    }

    /// Closes a connection, which also removes its socket from the epoll instance.
    fn close(&mut self, index: usize, reason: String) {
        if let Some(link) = self.links.get_mut(index)
            && link.take().is_some()
        {
            self.closed.push((index, reason));
        }
    }
}
