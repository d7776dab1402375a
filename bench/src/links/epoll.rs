//! The connections of the `sink` and `idle` commands, for which epoll reports socket readiness.

use std::io;
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::task::Poll;

use bytes::BytesMut;
use rustix::event::Timespec;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::io::Errno;

use super::{ConnectionSet, SocketReadiness};
use crate::error::{BenchErrorContext as _, Result};
use crate::transport::OptionalTlsSession;
use crate::wire::{FrameInputBuffer, READ_SIZE, RawFrame};

/// Maximum number of epoll events handled per iteration.
const EVENTS: usize = 1024;
/// The epoll token of the listening socket.
const LISTENER: u64 = u64::MAX;

/// A set of connections on epoll, which may also accept connections.
pub(crate) type EpollConnectionSet = ConnectionSet<EpollReadiness>;

/// A level-triggered epoll instance that always watches its sockets for input.
pub(crate) struct EpollReadiness {
    epoll: OwnedFd,
    events: Vec<epoll::Event>,
    listener: Option<TcpListener>,
}

pub(crate) struct EpollRegistration {
    token: u64,
    flags: EventFlags,
}

impl EpollReadiness {
    fn watch(&self, socket: impl AsFd, token: u64) -> io::Result<EpollRegistration> {
        let flags = EventFlags::IN;
        epoll::add(&self.epoll, socket, EventData::new_u64(token), flags)?;
        Ok(EpollRegistration { token, flags })
    }

    fn set_flags(
        &self,
        registration: &mut EpollRegistration,
        socket: &TcpStream,
        flags: EventFlags,
    ) -> io::Result<()> {
        if registration.flags != flags {
            let data = EventData::new_u64(registration.token);
            epoll::modify(&self.epoll, socket, data, flags)?;
            registration.flags = flags;
        }
        Ok(())
    }
}

impl SocketReadiness for EpollReadiness {
    type Registration = EpollRegistration;

    fn register(&mut self, index: usize, socket: &TcpStream) -> io::Result<EpollRegistration> {
        self.watch(socket, index as u64)
    }

    fn poll_read(&self, _: &mut EpollRegistration, _: &mut [u8]) -> Poll<io::Result<usize>> {
        Poll::Pending
    }

    fn poll_write(
        &self,
        registration: &mut EpollRegistration,
        socket: &TcpStream,
        _output: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.set_flags(registration, socket, EventFlags::IN | EventFlags::OUT)?;
        Poll::Pending
    }

    fn unblock(&self, registration: &mut EpollRegistration, socket: &TcpStream) -> io::Result<()> {
        self.set_flags(registration, socket, EventFlags::IN)
    }
}

impl EpollConnectionSet {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self::with_readiness(EpollReadiness {
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC)
                .context(|| "cannot make an epoll instance".into())?,
            events: Vec::with_capacity(EVENTS),
            listener: None,
        }))
    }

    /// Starts accepting connections on `listener`.
    pub(crate) fn listen(&mut self, listener: TcpListener) -> Result<()> {
        let doing = || "cannot set up the listening socket".into();
        listener.set_nonblocking(true).context(doing)?;
        self.readiness.watch(&listener, LISTENER).context(doing)?;
        self.readiness.listener = Some(listener);
        Ok(())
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
        let mut events = std::mem::take(&mut self.readiness.events);
        events.clear();
        let waited = epoll::wait(
            &self.readiness.epoll,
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
                result = result.and_then(|()| self.read(index, &mut handle).map(drop));
            }
        }
        self.readiness.events = events;
        result
    }

    fn accept(&mut self) {
        while let Some(Ok((stream, _))) = self.readiness.listener.as_ref().map(TcpListener::accept)
        {
            // Ignore a failure: without TCP_NODELAY the connection is slower but still works.
            let _ = stream.set_nodelay(true);
            // A socket that cannot be registered with epoll is dropped, so the peer sees the
            // connection close.
            let _ = self.add_socket(
                stream,
                OptionalTlsSession::default(),
                FrameInputBuffer::new(READ_SIZE),
            );
        }
    }
}
