//! A safe wrapper around one io_uring that owns the buffers of in-flight requests.
//!
//! The kernel accesses a request's buffer until the request completes, which a borrow cannot
//! express. So each request owns its buffer and file descriptor, the ring stores the request, and
//! the completion returns it. The unsafe code here relies only on that rule.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use io_uring::types::{Fd, SubmitArgs, Timespec};
use io_uring::{IoUring, opcode};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags};
use slab::Slab;

use crate::floor::log::BaselineBrokerWalBlock;
use crate::wire::FrameInputBuffer;

/// Size of the submission queue. More requests are submitted in several batches.
const ENTRIES: u32 = 1024;

/// An io_uring request, which owns the resources that the kernel needs for it.
#[derive(Debug)]
pub(super) enum UringRequest {
    Accept(Rc<TcpListener>),
    /// Receives into the free space of `input`. With `wait`, the request completes only when data
    /// is available.
    Receive {
        socket: Rc<TcpStream>,
        input: FrameInputBuffer,
        wait: bool,
    },
    /// Sends all of `output`.
    Send {
        socket: Rc<TcpStream>,
        output: BytesMut,
    },
    /// Writes a block to the log. The block is durable when the request completes.
    Write {
        file: Rc<File>,
        block: BaselineBrokerWalBlock,
    },
}

/// A completed request, with the id that the caller gave it.
#[derive(Debug)]
pub(super) struct UringCompletion {
    pub(super) id: usize,
    pub(super) request: UringRequest,
    /// Number of bytes transferred. Meaningless for [`UringRequest::Accept`].
    pub(super) result: Result<usize, Errno>,
    /// The new connection of a [`UringRequest::Accept`].
    pub(super) accepted: Option<TcpStream>,
}

pub(super) struct BaselineBrokerIoUring {
    ring: IoUring,
    /// In-flight requests, keyed by their io_uring `user_data`.
    flying: Slab<(usize, UringRequest)>,
}

impl BaselineBrokerIoUring {
    pub(super) fn new() -> io::Result<Self> {
        let mut builder = IoUring::builder();
        builder.setup_cqsize(16 * ENTRIES);
        let plain = builder.clone();
        // Defer completion work until completions are requested (Linux 6.1 and later).
        builder
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_taskrun_flag()
            .setup_submit_all();
        let ring = builder.build(ENTRIES).or_else(|_| plain.build(ENTRIES))?;
        // Where supported, this saves the lookup of the ring's descriptor in each system call.
        let _ = ring.submitter().register_ring_fd();
        Ok(Self {
            ring,
            flying: Slab::new(),
        })
    }

    /// Queues an io_uring request, whose completion will carry `id`. The next
    /// [`BaselineBrokerIoUring::enter`] submits it.
    pub(super) fn push(&mut self, id: usize, request: UringRequest) -> io::Result<()> {
        if self.ring.submission().is_full() {
            self.enter(0, Duration::ZERO)?;
        }
        let slot = self.flying.vacant_entry();
        let number = slot.key() as u64;
        let (_, request) = slot.insert((id, request));
        let entry = match request {
            UringRequest::Accept(listener) => opcode::Accept::new(
                Fd(listener.as_raw_fd()),
                std::ptr::null_mut(),
                std::ptr::null_mut(),
            )
            .build(),
            UringRequest::Receive {
                socket,
                input,
                wait,
            } => {
                let space = input.space();
                let flags = match wait {
                    true => RecvFlags::empty(),
                    false => RecvFlags::DONTWAIT,
                };
                opcode::Recv::new(
                    Fd(socket.as_raw_fd()),
                    space.as_mut_ptr(),
                    u32::try_from(space.len()).unwrap_or(u32::MAX),
                )
                .flags(flags.bits() as i32)
                .build()
            }
            UringRequest::Send { socket, output } => opcode::Send::new(
                Fd(socket.as_raw_fd()),
                output.as_ptr(),
                u32::try_from(output.len()).unwrap_or(u32::MAX),
            )
            // With WAITALL, the kernel continues a partial send when the socket becomes writable
            // again.
            .flags((SendFlags::NOSIGNAL.bits() | RecvFlags::WAITALL.bits()) as i32)
            .build(),
            UringRequest::Write { file, block } => {
                let bytes = block.padded();
                opcode::Write::new(
                    Fd(file.as_raw_fd()),
                    bytes.as_ptr(),
                    u32::try_from(bytes.len()).unwrap_or(u32::MAX),
                )
                .offset(block.offset)
                .rw_flags(rustix::io::ReadWriteFlags::DSYNC.bits() as _)
                .build()
            }
        };
        // SAFETY: the buffer and descriptor belong to the request, which stays untouched in
        // `flying` until the kernel completes it. The buffers are on the heap, so moving their
        // owners does not move them, and dropping the ring leaks the in-flight requests.
        let pushed = unsafe { self.ring.submission().push(&entry.user_data(number)) };
        pushed.map_err(io::Error::other)
    }

    /// Submits the queued requests and waits for `completions` completions, for at most `longest`.
    pub(super) fn enter(&mut self, completions: usize, longest: Duration) -> io::Result<()> {
        let time = Timespec::from(longest);
        let arguments = SubmitArgs::new().timespec(&time);
        match self
            .ring
            .submitter()
            .submit_with_args(completions, &arguments)
        {
            Ok(_) => Ok(()),
            Err(error) => match Errno::from_io_error(&error) {
                // The wait timed out or was interrupted, or completions must be consumed first.
                Some(Errno::TIME | Errno::INTR | Errno::BUSY | Errno::AGAIN) => Ok(()),
                _ => Err(error),
            },
        }
    }

    /// Returns the next completed request, if any.
    pub(super) fn next(&mut self) -> Option<UringCompletion> {
        let completion = self.ring.completion().next()?;
        let (id, request) = self
            .flying
            .try_remove(usize::try_from(completion.user_data()).ok()?)?;
        let result = match completion.result() {
            code @ 0.. => Ok(code as usize),
            code => Err(Errno::from_raw_os_error(-code)),
        };
        let accepted = match (&request, result) {
            (UringRequest::Accept(_), Ok(descriptor)) => {
                // SAFETY: the kernel opened the descriptor for this request, whose completion is taken once, here.
                let owned = unsafe { OwnedFd::from_raw_fd(descriptor as i32) };
                Some(owned.into())
            }
            _ => None,
        };
        Some(UringCompletion {
            id,
            request,
            result,
            accepted,
        })
    }
}

impl Drop for BaselineBrokerIoUring {
    fn drop(&mut self) {
        // The kernel may write to these buffers after the ring's descriptor is closed.
        std::mem::forget(std::mem::take(&mut self.flying));
    }
}
