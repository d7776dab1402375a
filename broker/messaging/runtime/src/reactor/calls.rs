//! A batch of short reads and writes on many sockets.
//!
//! Under light load, a core serves all its connections at one tick, each with a few hundred bytes.
//! The bytes are therefore copied through fixed-size slots that the batch owns. The copy is cheap
//! compared with the system call, no connection's buffer must stay pinned, and all calls can be
//! submitted to the kernel at once.
#![allow(unsafe_code)]

use rustix::io::Errno;
use std::fmt;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use vela_base::invariant::{broken, invariant};

/// Maximum bytes per batched socket call, which is the size of its buffer slot.
pub(crate) const SLOT: usize = 16 * 1024;
/// Maximum number of socket calls per batch.
pub(super) const MOST: usize = 64;

/// The socket operation of a batched call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SocketOperation {
    Receive,
    /// Receives, and leaves the bytes in the socket.
    Peek,
    /// Removes bytes from a TCP socket without copying them.
    Discard,
    Send,
}

impl SocketOperation {
    /// Returns the `recv` or `send` flags for this operation.
    pub(super) fn flags(self) -> libc::c_int {
        let own = match self {
            Self::Receive | Self::Send => 0,
            Self::Peek => libc::MSG_PEEK,
            Self::Discard => libc::MSG_TRUNC,
        };
        own | libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL
    }
}

/// One socket call in a batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct BatchedSocketCall {
    key: usize,
    pub(super) socket: RawFd,
    pub(super) operation: SocketOperation,
    /// The number of bytes to transfer, at most [`SLOT`].
    pub(super) len: usize,
    /// The kernel's result: the number of bytes transferred, or a negative errno.
    pub(super) result: i32,
}

/// The result of one batched socket call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SocketCallResult<'a> {
    /// The connection's key in the core's table of connections.
    pub(crate) key: usize,
    pub(crate) operation: SocketOperation,
    /// The number of bytes requested to be read or sent.
    pub(crate) asked: usize,
    /// The number of bytes that were read or sent, or the error.
    pub(crate) result: Result<usize, Errno>,
    /// The bytes that were read or sent. The content is meaningless for a discard.
    pub(crate) bytes: &'a [u8],
}

/// A batch of socket calls. The caller fills it, the reactor executes it, and the caller then reads
/// the results and clears it.
#[derive(Default)]
pub(crate) struct SocketCallBatch {
    list: Vec<BatchedSocketCall>,
    /// One buffer slot for each of [`MOST`] calls. The kernel allocates each page on first use.
    memory: Vec<u8>,
}

impl SocketCallBatch {
    /// Returns whether the calls for one more connection (at most two) might not fit.
    pub(crate) fn is_full(&self) -> bool {
        self.list.len() + 2 > MOST
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Returns the buffer slot for the next call. A slot is always available, because a full batch
    /// is executed before more calls are added.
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

    fn push(&mut self, key: usize, socket: BorrowedFd<'_>, operation: SocketOperation, len: usize) {
        invariant!(len <= SLOT, "a call has {len} bytes, its slot {SLOT}");
        self.list.push(BatchedSocketCall {
            key,
            socket: socket.as_raw_fd(),
            operation,
            len: len.min(SLOT),
            result: 0,
        });
    }

    /// Adds a call that reads, peeks at or discards at most `len` bytes of connection `key`. Calls
    /// run in the order in which they were added. The socket must stay open until the batch is
    /// executed.
    pub(crate) fn receive(
        &mut self,
        key: usize,
        socket: BorrowedFd<'_>,
        operation: SocketOperation,
        len: usize,
    ) {
        if self.slot().is_some() {
            self.push(key, socket, operation, len);
        }
    }

    /// Adds a call that sends the bytes that `fill` writes into the slot. `fill` returns their
    /// length. The socket must stay open until the batch is executed.
    pub(crate) fn send(
        &mut self,
        key: usize,
        socket: BorrowedFd<'_>,
        fill: impl FnOnce(&mut [u8]) -> usize,
    ) {
        if let Some(slot) = self.slot() {
            let len = fill(slot);
            self.push(key, socket, SocketOperation::Send, len);
        }
    }

    /// Returns the result of each call in the batch.
    pub(crate) fn outcomes(&self) -> impl Iterator<Item = SocketCallResult<'_>> {
        self.list
            .iter()
            .zip(self.memory.chunks_exact(SLOT))
            .map(|(call, slot)| {
                let result = match usize::try_from(call.result) {
                    Ok(bytes) => Ok(bytes.min(call.len)),
                    Err(_) => Err(Errno::from_raw_os_error(-call.result)),
                };
                SocketCallResult {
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

    /// Returns the calls, and a pointer to the start of their contiguous buffer slots.
    pub(super) fn parts(&mut self) -> (&mut [BatchedSocketCall], *mut u8) {
        (&mut self.list, self.memory.as_mut_ptr())
    }

    /// Executes the batch with one system call per entry.
    pub(super) fn execute_with_syscalls(&mut self) {
        for (call, slot) in self.list.iter_mut().zip(self.memory.chunks_exact_mut(SLOT)) {
            let flags = call.operation.flags();
            let done = loop {
                // SAFETY: the batch owns the slot, which is at least `len` bytes long. A closed
                // descriptor would fail or refer to another connection's socket, which is why
                // [`SocketCallBatch::receive`] requires open sockets.
                let done = unsafe {
                    match call.operation {
                        SocketOperation::Receive
                        | SocketOperation::Peek
                        | SocketOperation::Discard => {
                            libc::recv(call.socket, slot.as_mut_ptr().cast(), call.len, flags)
                        }
                        SocketOperation::Send => {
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

impl fmt::Debug for SocketCallBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Calls").field(&self.list).finish()
    }
}
