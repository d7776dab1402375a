//! A set of nonblocking connections that one thread serves: large reads, and one write per
//! connection and event loop iteration. Direct system calls read and write the data.
//!
//! Only the wait for socket readiness differs between its users. The load generator waits in a
//! glommio [`executor`]. The `sink` and `idle` commands wait in [`epoll`], which needs no io_uring
//! and only one file descriptor per connection instead of two.

mod epoll;
mod executor;

use std::io;
use std::net::TcpStream;
use std::task::Poll;

use bytes::{Buf as _, BytesMut};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};

pub(crate) use self::epoll::EpollConnectionSet;
pub(crate) use self::executor::{IoReadyConnectionQueue, LoadGenConnectionSet};
use crate::connection::BlockingConnection;
use crate::error::{BenchErrorContext as _, Result};
use crate::measure::monotonic_ns;
use crate::transport::OptionalTlsSession;
use crate::wire::{FrameInputBuffer, RawFrame};

/// The mechanism that reports when the sockets of a [`ConnectionSet`] can be read or written again.
pub(crate) trait SocketReadiness {
    /// The mechanism's state for one socket.
    type Registration;

    /// Starts watching the socket of the connection `index`.
    fn register(&mut self, index: usize, socket: &TcpStream) -> io::Result<Self::Registration>;

    /// Handles a read that found no data. May retry the read into `space`.
    fn poll_read(
        &self,
        registration: &mut Self::Registration,
        space: &mut [u8],
    ) -> Poll<io::Result<usize>>;

    /// Handles a write that found the socket buffer full. May retry the write of `output`. After
    /// `Pending`, the mechanism must report when the socket is writable.
    fn poll_write(
        &self,
        registration: &mut Self::Registration,
        socket: &TcpStream,
        output: &[u8],
    ) -> Poll<io::Result<usize>>;

    /// Ends the wait for writability, after a blocked connection has written all its output.
    fn unblock(
        &self,
        _registration: &mut Self::Registration,
        _socket: &TcpStream,
    ) -> io::Result<()> {
        Ok(())
    }
}

struct NonblockingConnection<R: SocketReadiness> {
    socket: TcpStream,
    registration: R::Registration,
    transport: OptionalTlsSession,
    input: FrameInputBuffer,
    output: BytesMut,
    /// Whether the connection is in the list of connections with pending output.
    dirty: bool,
    /// Whether the socket buffer was full, so that writing must wait for writability.
    blocked: bool,
}

/// The connections of one thread, indexed in the order in which they were added.
pub(crate) struct ConnectionSet<R: SocketReadiness> {
    readiness: R,
    links: Vec<Option<NonblockingConnection<R>>>,
    dirty: Vec<usize>,
    /// The connections closed since the caller last drained this list, each with the reason.
    pub(crate) closed: Vec<(usize, String)>,
}

impl<R: SocketReadiness> ConnectionSet<R> {
    fn with_readiness(readiness: R) -> Self {
        Self {
            readiness,
            links: Vec::new(),
            dirty: Vec::new(),
            closed: Vec::new(),
        }
    }

    /// Takes ownership of a connection and returns its index.
    pub(crate) fn add(&mut self, connection: BlockingConnection) -> Result<usize> {
        self.add_socket(connection.stream, connection.transport, connection.input)
    }

    fn add_socket(
        &mut self,
        socket: TcpStream,
        transport: OptionalTlsSession,
        input: FrameInputBuffer,
    ) -> Result<usize> {
        let index = self.links.len();
        let doing = || format!("cannot set up connection {index}");
        socket.set_nonblocking(true).context(doing)?;
        let registration = self.readiness.register(index, &socket).context(doing)?;
        self.links.push(Some(NonblockingConnection {
            socket,
            registration,
            transport,
            input,
            output: BytesMut::new(),
            dirty: false,
            blocked: false,
        }));
        Ok(index)
    }

    /// Returns a connection's output buffer for appending. The next [`Self::flush`] writes it.
    pub(crate) fn output(&mut self, index: usize) -> Option<&mut BytesMut> {
        let link = self.links.get_mut(index)?.as_mut()?;
        if !link.dirty {
            link.dirty = true;
            self.dirty.push(index);
        }
        Some(&mut link.output)
    }

    /// Returns the number of bytes waiting to be written to a connection.
    pub(crate) fn backlog(&self, index: usize) -> usize {
        match self.links.get(index) {
            Some(Some(link)) => link.output.len() + link.transport.backlog(),
            _ => 0,
        }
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

    /// Reads once from a connection, and calls `handle` for each frame with the connection index,
    /// the frame, the connection's output buffer and the read time. Returns the bytes read.
    fn read(
        &mut self,
        index: usize,
        handle: &mut impl FnMut(usize, RawFrame<'_>, &mut BytesMut, u64) -> Result<()>,
    ) -> Result<usize> {
        let Some(Some(link)) = self.links.get_mut(index) else {
            return Ok(0);
        };
        let space = link.transport.space(&mut link.input);
        let read = match recv(&link.socket, &mut *space, RecvFlags::empty()) {
            Ok((n, _)) => Ok(n),
            Err(Errno::AGAIN | Errno::INTR) => {
                match self.readiness.poll_read(&mut link.registration, space) {
                    Poll::Ready(result) => result,
                    Poll::Pending => return Ok(0),
                }
            }
            Err(error) => Err(error.into()),
        };
        match read {
            Ok(0) => {
                self.close(index, "the peer closed it".into());
                Ok(0)
            }
            Ok(n) => {
                link.transport.filled(&mut link.input, n)?;
                let now = monotonic_ns();
                while let Some(frame) = link.input.next()? {
                    handle(index, frame, &mut link.output, now)?;
                }
                if !link.output.is_empty() && !link.dirty {
                    link.dirty = true;
                    self.dirty.push(index);
                }
                Ok(n)
            }
            Err(error) => {
                self.close(index, error.to_string());
                Ok(0)
            }
        }
    }

    fn write(&mut self, index: usize) {
        if let Some(Some(link)) = self.links.get_mut(index)
            && let Err(error) = link.write(&self.readiness)
        {
            self.close(index, error.to_string());
        }
    }

    /// Closes a connection, which also ends the watch of its socket.
    fn close(&mut self, index: usize, reason: String) {
        if let Some(link) = self.links.get_mut(index)
            && link.take().is_some()
        {
            self.closed.push((index, reason));
        }
    }
}

impl<R: SocketReadiness> NonblockingConnection<R> {
    /// Writes until no output is left or the socket buffer is full.
    fn write(&mut self, readiness: &R) -> io::Result<()> {
        let output = self.transport.outgoing(&mut self.output)?;
        while !output.is_empty() {
            let written = match send(&self.socket, output, SendFlags::NOSIGNAL) {
                Ok(n) => n,
                Err(Errno::INTR) => continue,
                Err(Errno::AGAIN) => {
                    match readiness.poll_write(&mut self.registration, &self.socket, output) {
                        Poll::Ready(result) => result?,
                        Poll::Pending => {
                            self.blocked = true;
                            return Ok(());
                        }
                    }
                }
                Err(error) => return Err(error.into()),
            };
            output.advance(written);
        }
        // Everything was written, so reset the buffer.
        output.clear();
        if self.blocked {
            self.blocked = false;
            readiness.unblock(&mut self.registration, &self.socket)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
