//! The fallback reactor for systems without io_uring: epoll for readiness, and plain system calls
//! for all I/O.

use super::{Bell, FileWrite, Ready, Token};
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

/// The armed directions of a socket. Closing the descriptor removes its registration.
#[derive(Debug, Clone, Copy, Default)]
struct Armed {
    incarnation: u32,
    /// Whether the socket is registered with epoll.
    known: bool,
    read: bool,
    write: bool,
}

pub(crate) struct Epoll {
    epoll: OwnedFd,
    bell: Arc<Bell>,
    /// The armed directions of each socket, indexed by connection key.
    armed: Vec<Armed>,
    events: Vec<Event>,
    /// Synthetic events for operations that failed, so that the caller retries and sees the error.
    failed: Vec<Ready>,
}

impl Epoll {
    pub(super) fn new(bell: Arc<Bell>) -> io::Result<Self> {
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

    pub(super) fn bell(&self) -> Arc<Bell> {
        Arc::clone(&self.bell)
    }

    pub(super) fn arm_read(&mut self, token: Token, socket: BorrowedFd<'_>) {
        let armed = self.arm(token, socket, |armed| armed.read = true);
        if armed.is_err() {
            self.failed.push(Ready::Read(token));
        }
    }

    pub(super) fn arm_write(&mut self, token: Token, socket: BorrowedFd<'_>) {
        let armed = self.arm(token, socket, |armed| armed.write = true);
        if armed.is_err() {
            self.failed.push(Ready::Write(token));
        }
    }

    pub(super) fn refuse(&mut self, shard: u32, write: &FileWrite) {
        self.failed.push(Ready::Wrote {
            shard,
            seq: write.seq,
            result: Ok(false),
        });
    }

    fn arm(
        &mut self,
        token: Token,
        socket: BorrowedFd<'_>,
        add: impl FnOnce(&mut Armed),
    ) -> Result<(), Errno> {
        let at = token.key as usize;
        if self.armed.len() <= at {
            self.armed.resize(at + 1, Armed::default());
        }
        let Some(armed) = self.armed.get_mut(at) else {
            return Ok(());
        };
        if armed.incarnation != token.incarnation {
            *armed = Armed {
                incarnation: token.incarnation,
                ..Armed::default()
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

    pub(super) fn wait(&mut self, time: Option<Duration>, ready: &mut Vec<Ready>) {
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
                socket => self.report(Token::from_bits(socket), ready),
            }
        }
        self.events = events;
    }

    /// Reports both armed directions, because a one-shot event disarms both. A spurious read or
    /// write attempt is harmless, and arms the socket again.
    fn report(&mut self, token: Token, ready: &mut Vec<Ready>) {
        let armed = self.armed.get_mut(token.key as usize);
        let Some(armed) = armed.filter(|armed| armed.incarnation == token.incarnation) else {
            return;
        };
        if std::mem::take(&mut armed.read) {
            ready.push(Ready::Read(token));
        }
        if std::mem::take(&mut armed.write) {
            ready.push(Ready::Write(token));
        }
    }
}

fn flags(armed: Armed) -> EventFlags {
    let mut flags = EventFlags::ONESHOT;
    flags.set(EventFlags::IN, armed.read);
    flags.set(EventFlags::OUT, armed.write);
    flags
}

impl fmt::Debug for Epoll {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Epoll")
            .field("failed", &self.failed)
            .finish_non_exhaustive()
    }
}
