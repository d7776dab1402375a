//! One core's interface to the kernel: socket I/O, readiness notification, and sleeping.
//!
//! There are two implementations: [`IoUringReactor`] (io_uring), and [`EpollReactor`] for systems where io_uring is
//! forbidden or too old. Both can *arm* a socket for a one-shot readable or writable notification,
//! execute a batch of non-blocking [`SocketCallBatch`], and sleep until an armed socket is ready, the
//! [`WakeupEventFd`] is signaled, or a timeout expires.

mod bell;
mod calls;
mod epoll;
mod ring;

pub(super) use self::bell::WakeupEventFd;
pub(super) use self::calls::{SLOT, SocketCallBatch, SocketCallResult, SocketOperation};
use self::epoll::EpollReactor;
use self::ring::IoUringReactor;
use super::contract::BlockFileWriteRequest;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Duration;

/// How often, and after what delay, a ring's creation is repeated for lack of locked memory.
const RING_RETRIES: u32 = 10;
const RING_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(50);

/// The reactor implementation that the cores use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReactorKind {
    /// io_uring.
    Uring,
    /// epoll with plain system calls.
    Epoll,
}

/// The reactor's id for a socket: the connection's key in the core's table of connections, and a
/// counter that distinguishes reuses of that key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SocketToken {
    pub(super) key: u32,
    /// A counter that tells apart the connections that have used the same key. It increases modulo
    /// 2^28.
    pub(super) incarnation: u32,
}

impl SocketToken {
    const INCARNATIONS: u32 = 1 << 28;

    pub(super) fn new(key: usize, incarnation: u32) -> Self {
        Self {
            // The key always fits, because a core has fewer connections than the process's open
            // file limit.
            key: u32::try_from(key).unwrap_or(u32::MAX),
            incarnation: incarnation % Self::INCARNATIONS,
        }
    }

    fn to_bits(self) -> u64 {
        u64::from(self.incarnation) << 32 | u64::from(self.key)
    }

    /// Decodes a token from [`to_bits`](Self::to_bits), ignoring any higher bits.
    #[allow(clippy::cast_possible_truncation)]
    fn from_bits(bits: u64) -> Self {
        Self {
            key: bits as u32,
            incarnation: (bits >> 32) as u32 % Self::INCARNATIONS,
        }
    }
}

/// An event from the reactor. Readiness events are one-shot: the next one must be requested again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReactorEvent {
    /// The socket is readable, or closed.
    Read(SocketToken),
    /// The socket is writable, or closed.
    Write(SocketToken),
    /// The write of a log block has completed.
    Wrote {
        /// The shard whose log the block belongs to.
        shard: u32,
        /// The log block's sequence number.
        seq: u64,
        /// Whether the whole block was written and synced, or the kernel's errno.
        result: Result<bool, i32>,
    },
}

/// One core's interface to the kernel for socket I/O, readiness and sleeping, using io_uring or
/// epoll.
#[derive(Debug)]
#[allow(clippy::large_enum_variant)] // There is one per core.
pub(super) enum Reactor {
    Ring(IoUringReactor),
    Epoll(EpollReactor),
}

impl Reactor {
    /// Creates a reactor for the calling thread.
    ///
    /// # Errors
    /// Fails if the kernel cannot create the io_uring, epoll or eventfd instance.
    pub(super) fn new(kind: ReactorKind) -> io::Result<Self> {
        let bell = Arc::new(WakeupEventFd::new()?);
        match kind {
            ReactorKind::Uring => {
                // The kernel releases the locked memory of closed rings with a delay, such as those
                // of the startup probe.
                for _ in 0..RING_RETRIES {
                    match IoUringReactor::new(Arc::clone(&bell)) {
                        Err(error) if error.kind() == io::ErrorKind::OutOfMemory => {
                            std::thread::sleep(RING_RETRY_DELAY);
                        }
                        made => return made.map(Self::Ring),
                    }
                }
                IoUringReactor::new(bell).map(Self::Ring)
            }
            ReactorKind::Epoll => EpollReactor::new(bell).map(Self::Epoll),
        }
    }

    /// Returns the handle with which any thread can wake this reactor.
    pub(super) fn bell(&self) -> Arc<WakeupEventFd> {
        match self {
            Self::Ring(ring) => ring.bell(),
            Self::Epoll(epoll) => epoll.bell(),
        }
    }

    /// Requests a one-shot event for when the socket is readable.
    pub(super) fn arm_read(&mut self, token: SocketToken, socket: BorrowedFd<'_>) {
        match self {
            Self::Ring(ring) => ring.arm_read(token, socket),
            Self::Epoll(epoll) => epoll.arm_read(token, socket),
        }
    }

    /// Requests a one-shot event for when the socket is writable.
    pub(super) fn arm_write(&mut self, token: SocketToken, socket: BorrowedFd<'_>) {
        match self {
            Self::Ring(ring) => ring.arm_write(token, socket),
            Self::Epoll(epoll) => epoll.arm_write(token, socket),
        }
    }

    /// Queues the write of a log block of `shard`. Completion is reported as [`ReactorEvent::Wrote`].
    pub(super) fn write(&mut self, shard: u32, write: BlockFileWriteRequest) {
        match self {
            Self::Ring(ring) => ring.write(shard, write),
            // Logs never pass writes to a core without io_uring. If that happens anyway, the write
            // is reported as not done.
            Self::Epoll(epoll) => epoll.refuse(shard, &write),
        }
    }

    /// Submits the queued log writes now instead of with the next batch or sleep.
    pub(super) fn submit(&mut self) {
        if let Self::Ring(ring) = self {
            ring.submit();
        }
    }

    /// Executes all socket calls in the batch. No call blocks.
    pub(super) fn execute_batch(&mut self, calls: &mut SocketCallBatch) {
        match self {
            Self::Ring(ring) => ring.execute_batch(calls),
            Self::Epoll(_) => calls.execute_with_syscalls(),
        }
    }

    /// Sleeps until an awaited socket is ready, another thread wakes the reactor, or `time` has
    /// passed (`None` means no timeout). Appends the events to `ready`.
    pub(super) fn wait(&mut self, time: Option<Duration>, ready: &mut Vec<ReactorEvent>) {
        match self {
            Self::Ring(ring) => ring.wait(time, ready),
            Self::Epoll(epoll) => epoll.wait(time, ready),
        }
    }
}

#[cfg(test)]
mod tests;
