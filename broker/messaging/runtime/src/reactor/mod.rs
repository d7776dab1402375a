//! One core's interface to the kernel: the calls on its sockets, readiness, and its sleep.
//!
//! There are two implementations: [`Ring`] (io_uring) and, where that is forbidden or too old, [`Epoll`]. Both can
//! *arm* a socket to report once that it is readable or writable, carry out a batch of non-blocking [`Calls`], and
//! sleep until an armed socket is ready, the [`Bell`] is rung or the time is over.

mod bell;
mod calls;
mod epoll;
mod ring;

pub(super) use self::bell::Bell;
pub(super) use self::calls::{Calls, Operation, Outcome, SLOT};
use self::epoll::Epoll;
use self::ring::Ring;
use super::contract::FileWrite;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Duration;

/// The implementation that the cores use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// io_uring.
    Uring,
    /// epoll and plain calls.
    Epoll,
}

/// A socket as the reactor knows it: the key of its connection, and which use of that key it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Token {
    pub(super) key: u32,
    /// Counts up, modulo 2^28.
    pub(super) incarnation: u32,
}

impl Token {
    const INCARNATIONS: u32 = 1 << 28;

    pub(super) fn new(key: usize, incarnation: u32) -> Self {
        Self {
            // A core has fewer connections than the process may have open files.
            key: u32::try_from(key).unwrap_or(u32::MAX),
            incarnation: incarnation % Self::INCARNATIONS,
        }
    }

    fn to_bits(self) -> u64 {
        u64::from(self.incarnation) << 32 | u64::from(self.key)
    }

    /// Bits above those of [`to_bits`](Self::to_bits) do not matter.
    #[allow(clippy::cast_possible_truncation)]
    fn from_bits(bits: u64) -> Self {
        Self {
            key: bits as u32,
            incarnation: (bits >> 32) as u32 % Self::INCARNATIONS,
        }
    }
}

/// What an armed socket is ready for. It is not armed any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ready {
    /// The socket is readable, or closed.
    Read(Token),
    /// The socket is writable, or closed.
    Write(Token),
    /// Not a socket: a block of the log was written.
    Wrote {
        /// The block's shard.
        shard: u32,
        /// The block's number.
        seq: u64,
        /// Whether the whole block is synced, or the kernel's error number.
        result: Result<bool, i32>,
    },
}

/// See the module.
#[derive(Debug)]
#[allow(clippy::large_enum_variant)] // There is one per core.
pub(super) enum Reactor {
    Ring(Ring),
    Epoll(Epoll),
}

impl Reactor {
    /// Creates a reactor for the calling thread.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub(super) fn new(kind: Kind) -> io::Result<Self> {
        let bell = Arc::new(Bell::new()?);
        match kind {
            Kind::Uring => Ring::new(bell).map(Self::Ring),
            Kind::Epoll => Epoll::new(bell).map(Self::Epoll),
        }
    }

    /// Ends a sleep from any thread.
    pub(super) fn bell(&self) -> Arc<Bell> {
        match self {
            Self::Ring(ring) => ring.bell(),
            Self::Epoll(epoll) => epoll.bell(),
        }
    }

    /// Reports once that the socket is readable.
    pub(super) fn arm_read(&mut self, token: Token, socket: BorrowedFd<'_>) {
        match self {
            Self::Ring(ring) => ring.arm_read(token, socket),
            Self::Epoll(epoll) => epoll.arm_read(token, socket),
        }
    }

    /// Reports once that the socket is writable.
    pub(super) fn arm_write(&mut self, token: Token, socket: BorrowedFd<'_>) {
        match self {
            Self::Ring(ring) => ring.arm_write(token, socket),
            Self::Epoll(epoll) => epoll.arm_write(token, socket),
        }
    }

    /// Writes a block of the log of `shard`; answered by [`Ready::Wrote`].
    pub(super) fn write(&mut self, shard: u32, write: FileWrite) {
        match self {
            Self::Ring(ring) => ring.write(shard, write),
            // Logs hand out no writes to a core without a ring. If one does, the write is reported as not done.
            Self::Epoll(epoll) => epoll.refuse(shard, &write),
        }
    }

    /// Begins the writes now, not with the next batch or sleep.
    pub(super) fn submit(&mut self) {
        if let Self::Ring(ring) = self {
            ring.submit();
        }
    }

    /// Carries out all calls. None waits for its peer.
    pub(super) fn carry_out(&mut self, calls: &mut Calls) {
        match self {
            Self::Ring(ring) => ring.carry_out(calls),
            Self::Epoll(_) => calls.carry_out(),
        }
    }

    /// Sleeps until an armed socket is ready, the bell is rung or the time is over (`None`: no limit). Appends the
    /// events to `ready`.
    pub(super) fn wait(&mut self, time: Option<Duration>, ready: &mut Vec<Ready>) {
        match self {
            Self::Ring(ring) => ring.wait(time, ready),
            Self::Epoll(epoll) => epoll.wait(time, ready),
        }
    }
}

#[cfg(test)]
mod tests;
