//! The fallback reactor for systems without io_uring: epoll for readiness, and plain system calls
//! for all I/O.

use super::{BlockFileWriteRequest, ReactorEvent, SocketToken, WakeupEventFd};
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use std::fmt;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of events per `epoll_wait` call.
const EVENTS: usize = 256;
/// The epoll data value of the wakeup eventfd. No connection has this key.
const BELL: u64 = u64::MAX;

/// The directions (read, write) in which a socket is armed for a one-shot readiness event. Closing
/// the descriptor removes its epoll registration.
#[derive(Debug, Clone, Copy, Default)]
struct EpollInterest {
    incarnation: u32,
    /// Whether the socket is registered with epoll.
    known: bool,
    read: bool,
    write: bool,
}

pub(crate) struct EpollReactor {
    epoll: OwnedFd,
    bell: Arc<WakeupEventFd>,
    /// The directions in which each socket awaits a readiness event, indexed by connection key.
    armed: Vec<EpollInterest>,
    events: Vec<Event>,
    /// Synthetic events for operations that failed, so that the caller retries and sees the error.
    failed: Vec<ReactorEvent>,
}

impl EpollReactor {
    pub(super) fn new(bell: Arc<WakeupEventFd>) -> io::Result<Self> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        epoll::add(&epoll, &*bell, EventData::new_u64(BELL), EventFlags::IN)?;
        Ok(Self {
            epoll,
            bell,
            armed: Vec::new(),
            events: Vec::with_capacity(EVENTS),
            failed: Vec::new(),
        })
    }

    pub(super) fn bell(&self) -> Arc<WakeupEventFd> {
        Arc::clone(&self.bell)
    }

    pub(super) fn arm_read(&mut self, token: SocketToken, socket: BorrowedFd<'_>) {
        let armed = self.arm(token, socket, |armed| armed.read = true);
        if armed.is_err() {
            self.failed.push(ReactorEvent::Read(token));
        }
    }

    pub(super) fn arm_write(&mut self, token: SocketToken, socket: BorrowedFd<'_>) {
        let armed = self.arm(token, socket, |armed| armed.write = true);
        if armed.is_err() {
            self.failed.push(ReactorEvent::Write(token));
        }
    }

    pub(super) fn refuse(&mut self, shard: u32, write: &BlockFileWriteRequest) {
        self.failed.push(ReactorEvent::Wrote {
            shard,
            seq: write.seq,
            result: Ok(false),
        });
    }

    fn arm(
        &mut self,
        token: SocketToken,
        socket: BorrowedFd<'_>,
        add: impl FnOnce(&mut EpollInterest),
    ) -> Result<(), Errno> {
        let at = token.key as usize;
        if self.armed.len() <= at {
            self.armed.resize(at + 1, EpollInterest::default());
        }
        let Some(armed) = self.armed.get_mut(at) else {
            return Ok(());
        };
        if armed.incarnation != token.incarnation {
            *armed = EpollInterest {
                incarnation: token.incarnation,
                ..EpollInterest::default()
            };
        }
        add(armed);
        let data = EventData::new_u64(token.to_bits());
        let flags = flags(*armed);
        if !std::mem::replace(&mut armed.known, true) {
            match epoll::add(&self.epoll, socket, data, flags) {
                // The socket is still registered, because the connection has been on this core
                // before.
                Err(Errno::EXIST) => {}
                result => return result,
            }
        }
        epoll::modify(&self.epoll, socket, data, flags)
    }

    pub(super) fn wait(&mut self, time: Option<Duration>, ready: &mut Vec<ReactorEvent>) {
        ready.append(&mut self.failed);
        let time = match ready.is_empty() {
            true => time,
            false => Some(Duration::ZERO),
        };
        if time != Some(Duration::ZERO) {
            // Sleep in `poll` for a sub-millisecond timeout, because `epoll_wait` only has
            // millisecond resolution.
            let time = time.map(|time| Timespec {
                tv_sec: i64::try_from(time.as_secs()).unwrap_or(i64::MAX),
                tv_nsec: i64::from(time.subsec_nanos()),
            });
            let mut own = [PollFd::from_borrowed_fd(self.epoll.as_fd(), PollFlags::IN)];
            if poll(&mut own, time.as_ref()) == Ok(0) {
                return;
            }
        }
        let mut events = std::mem::take(&mut self.events);
        // The wait fails only if interrupted by a signal, and the next wait returns the same
        // events.
        let _ = epoll::wait(
            &self.epoll,
            spare_capacity(&mut events),
            Some(&Timespec::default()),
        );
        for event in events.drain(..) {
            match event.data.u64() {
                BELL => self.bell.reset(),
                socket => self.report(SocketToken::from_bits(socket), ready),
            }
        }
        self.events = events;
    }

    /// Reports the socket as ready in each direction (read, write) that was awaited, because one
    /// `EPOLLONESHOT` event cancels both. A spurious read or write attempt is harmless, and
    /// registers the socket again.
    fn report(&mut self, token: SocketToken, ready: &mut Vec<ReactorEvent>) {
        let armed = self.armed.get_mut(token.key as usize);
        let Some(armed) = armed.filter(|armed| armed.incarnation == token.incarnation) else {
            return;
        };
        if std::mem::take(&mut armed.read) {
            ready.push(ReactorEvent::Read(token));
        }
        if std::mem::take(&mut armed.write) {
            ready.push(ReactorEvent::Write(token));
        }
    }
}

fn flags(armed: EpollInterest) -> EventFlags {
    let mut flags = EventFlags::ONESHOT;
    flags.set(EventFlags::IN, armed.read);
    flags.set(EventFlags::OUT, armed.write);
    flags
}

impl fmt::Debug for EpollReactor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Epoll")
            .field("failed", &self.failed)
            .finish_non_exhaustive()
    }
}
