//! A batch of short reads and writes, one for each of many sockets.
//!
//! Under light load a core serves all its connections at one tick, each with a few hundred bytes. So the bytes go
//! through slots of memory that belongs to the batch: copying them costs little beside the call, no buffer of a
//! connection has to stay pinned, and all calls can be handed to the kernel at once.
#![allow(unsafe_code)]

use rustix::io::Errno;
use std::fmt;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use vela_base::invariant::{broken, invariant};

/// Bytes of one call, at most.
pub(crate) const SLOT: usize = 16 * 1024;
/// Calls of a batch, at most.
pub(super) const MOST: usize = 64;

/// What a call does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Receive,
    /// Receives, and leaves the bytes in the socket.
    Peek,
    /// Takes bytes out of a TCP socket without copying them.
    Discard,
    Send,
}

impl Operation {
    /// The flags of its call.
    pub(super) fn flags(self) -> libc::c_int {
        let own = match self {
            Self::Receive | Self::Send => 0,
            Self::Peek => libc::MSG_PEEK,
            Self::Discard => libc::MSG_TRUNC,
        };
        own | libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL
    }
}

/// One call.
#[derive(Debug, Clone, Copy)]
pub(super) struct Call {
    key: usize,
    pub(super) socket: RawFd,
    pub(super) operation: Operation,
    /// Never more than [`SLOT`].
    pub(super) len: usize,
    /// Bytes, or the negative number of an error, as the kernel says it.
    pub(super) result: i32,
}

/// The result of one call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Outcome<'a> {
    /// The connection's key.
    pub(crate) key: usize,
    pub(crate) operation: Operation,
    /// Bytes that were to be read or sent.
    pub(crate) asked: usize,
    /// Bytes that were read or sent, or the error.
    pub(crate) result: Result<usize, Errno>,
    /// The bytes that were read or sent; they mean nothing if they were discarded.
    pub(crate) bytes: &'a [u8],
}

/// The batch. Filled by its user, carried out by the reactor, read by its user, cleared.
#[derive(Default)]
pub(crate) struct Calls {
    list: Vec<Call>,
    /// A slot for each of [`MOST`] calls. The system gives memory to a page when it is first used.
    memory: Vec<u8>,
}

impl Calls {
    /// Whether the calls of one more connection, two at most, might not fit.
    pub(crate) fn is_full(&self) -> bool {
        self.list.len() + 2 > MOST
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// The slot of the next call. There is one: a full batch is carried out before it is added to.
    fn slot(&mut self) -> Option<&mut [u8]> {
        if self.memory.is_empty() {
            self.memory = vec![0; MOST * SLOT];
        }
        let at = self.list.len() * SLOT;
        let slot = self.memory.get_mut(at..at + SLOT);
        if slot.is_none() {
            broken!("a batch of {MOST} calls is full, and gets one more");
        }
        slot
    }

    fn push(&mut self, key: usize, socket: BorrowedFd<'_>, operation: Operation, len: usize) {
        invariant!(len <= SLOT, "a call has {len} bytes, its slot {SLOT}");
        self.list.push(Call {
            key,
            socket: socket.as_raw_fd(),
            operation,
            len: len.min(SLOT),
            result: 0,
        });
    }

    /// Reads, peeks at or discards at most `len` bytes of the connection `key`, after the calls that were added before.
    /// The socket has to stay open until the batch is carried out.
    pub(crate) fn receive(
        &mut self,
        key: usize,
        socket: BorrowedFd<'_>,
        operation: Operation,
        len: usize,
    ) {
        if self.slot().is_some() {
            self.push(key, socket, operation, len);
        }
    }

    /// Sends what `fill` puts into the slot; `fill` returns the length. The socket has to stay open until the batch is
    /// carried out.
    pub(crate) fn send(
        &mut self,
        key: usize,
        socket: BorrowedFd<'_>,
        fill: impl FnOnce(&mut [u8]) -> usize,
    ) {
        if let Some(slot) = self.slot() {
            let len = fill(slot);
            self.push(key, socket, Operation::Send, len);
        }
    }

    /// The result of each call.
    pub(crate) fn outcomes(&self) -> impl Iterator<Item = Outcome<'_>> {
        self.list
            .iter()
            .zip(self.memory.chunks_exact(SLOT))
            .map(|(call, slot)| {
                let result = match usize::try_from(call.result) {
                    Ok(bytes) => Ok(bytes.min(call.len)),
                    Err(_) => Err(Errno::from_raw_os_error(-call.result)),
                };
                Outcome {
                    key: call.key,
                    operation: call.operation,
                    asked: call.len,
                    result,
                    bytes: slot.get(..result.unwrap_or(0)).unwrap_or_default(),
                }
            })
    }

    pub(crate) fn clear(&mut self) {
        self.list.clear();
    }

    /// The calls, and where the first slot begins; the others follow.
    pub(super) fn parts(&mut self) -> (&mut [Call], *mut u8) {
        (&mut self.list, self.memory.as_mut_ptr())
    }

    /// Carries out the batch with one system call for each call.
    pub(super) fn carry_out(&mut self) {
        for (call, slot) in self.list.iter_mut().zip(self.memory.chunks_exact_mut(SLOT)) {
            let flags = call.operation.flags();
            let done = loop {
                // SAFETY: the batch owns the slot, which is at least `len` bytes long. A closed descriptor would fail,
                // or reach another connection's socket, which is why [`Calls::receive`] asks for open ones.
                let done = unsafe {
                    match call.operation {
                        Operation::Receive | Operation::Peek | Operation::Discard => {
                            libc::recv(call.socket, slot.as_mut_ptr().cast(), call.len, flags)
                        }
                        Operation::Send => {
                            libc::send(call.socket, slot.as_ptr().cast(), call.len, flags)
                        }
                    }
                };
                if done >= 0 {
                    break i32::try_from(done).unwrap_or(i32::MAX);
                }
                match std::io::Error::last_os_error().raw_os_error() {
                    Some(libc::EINTR) => {}
                    error => break -error.unwrap_or(libc::EIO),
                }
            };
            call.result = done;
        }
    }
}

impl fmt::Debug for Calls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Calls").field(&self.list).finish()
    }
}
