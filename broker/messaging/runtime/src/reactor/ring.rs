//! The io_uring reactor. One `io_uring_enter` call executes a batch of socket calls, and another
//! submits the armed polls and sleeps.
//!
//! No memory is freed while the kernel uses it: a batch is complete when [`IoUringReactor::execute_batch`]
//! returns, a block is kept until its write completes, and polls reference no memory.
#![allow(unsafe_code)]

use super::calls::{BatchedSocketCall, SLOT, SocketCallBatch, SocketOperation};
use super::{BlockFileWriteRequest, ReactorEvent, SocketToken, WakeupEventFd};
use io_uring::types::{Fd, SubmitArgs, Timespec};
use io_uring::{EnterFlags, IoUring, cqueue, opcode, squeue};
use slab::Slab;
use std::fmt;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;
use vela_base::invariant::broken;

/// Size of the submission queue. When the queue is full, its entries are submitted early.
const ENTRIES: u32 = 256;
/// How long to wait when the kernel has no memory for a request.
const PAUSE: Duration = Duration::from_millis(1);

/// The mask for the highest bits of `user_data`, which encode the kind of a completion.
const KIND: u64 = 0xf << 60;
const READ: u64 = 1 << 60;
const WRITE: u64 = 2 << 60;
const BELL: u64 = 3 << 60;
const CALL: u64 = 4 << 60;
const LOG: u64 = 5 << 60;

pub(crate) struct IoUringReactor {
    ring: IoUring,
    bell: Arc<WakeupEventFd>,
    bell_armed: bool,
    /// The flags for `io_uring_enter`. They keep sleep from being accounted as iowait, where the
    /// kernel supports that.
    flags: EnterFlags,
    /// The log blocks being written, each with its shard. They are kept alive here while the kernel
    /// reads their memory.
    writes: Slab<(u32, BlockFileWriteRequest)>,
    /// Events that arrived while a batch of socket calls was executing.
    early: Vec<ReactorEvent>,
    /// Completions that were drained early to make space for new submissions. There is at most one
    /// per request.
    overflow: Vec<cqueue::Entry>,
}

impl IoUringReactor {
    /// Creates the ring.
    ///
    /// # Errors
    /// Fails if the kernel forbids io_uring or lacks timeout support for it (before Linux 5.11).
    pub(super) fn new(bell: Arc<WakeupEventFd>) -> io::Result<Self> {
        let ring = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            // With this flag, a call that does not wait still collects the completions that are due.
            .setup_taskrun_flag()
            .setup_submit_all()
            .build(ENTRIES)
            // Kernels before Linux 6.1 lack these setup flags.
            .or_else(|_| IoUring::new(ENTRIES))?;
        let params = ring.params();
        if !params.is_feature_ext_arg() {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "the kernel is older than 5.11",
            ));
        }
        let flags = match params.is_feature_no_iowait() {
            true => EnterFlags::NO_IOWAIT,
            false => EnterFlags::empty(),
        };
        Ok(Self {
            ring,
            bell,
            bell_armed: false,
            flags,
            writes: Slab::new(),
            early: Vec::new(),
            overflow: Vec::new(),
        })
    }

    pub(super) fn bell(&self) -> Arc<WakeupEventFd> {
        Arc::clone(&self.bell)
    }

    pub(super) fn arm_read(&mut self, token: SocketToken, socket: BorrowedFd<'_>) {
        self.poll(socket, libc::POLLIN, READ | token.to_bits());
    }

    pub(super) fn arm_write(&mut self, token: SocketToken, socket: BorrowedFd<'_>) {
        self.poll(socket, libc::POLLOUT, WRITE | token.to_bits());
    }

    fn poll(&mut self, file: BorrowedFd<'_>, events: libc::c_short, data: u64) {
        let poll = opcode::PollAdd::new(Fd(file.as_raw_fd()), events.cast_unsigned().into());
        // SAFETY: a poll references no memory. If the descriptor is closed before the submission,
        // the event carries the closed connection's token, which no longer matches a connection.
        unsafe { self.push(&poll.build().user_data(data)) };
    }

    pub(super) fn write(&mut self, shard: u32, write: BlockFileWriteRequest) {
        let file = Fd(write.file.as_fd().as_raw_fd());
        let (bytes, offset) = (write.bytes.clone(), write.offset);
        let index = self.writes.insert((shard, write));
        let len = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        let entry = opcode::Write::new(file, bytes.as_ptr(), len).offset(offset);
        // SAFETY: file and bytes stay in `writes` until the completion, which `drop` waits for.
        unsafe { self.push(&entry.build().user_data(LOG | index as u64)) };
    }

    pub(super) fn submit(&mut self) {
        if !self.ring.submission().is_empty() {
            self.enter(0, None);
        }
    }

    /// Pushes an entry onto the submission queue, submitting earlier entries if the queue is full.
    ///
    /// # Safety
    /// The memory that the entry points to must stay valid until its completion.
    unsafe fn push(&mut self, entry: &squeue::Entry) {
        // SAFETY: as promised by the caller.
        while unsafe { self.ring.submission().push(entry) }.is_err() {
            // Drain the completions first: before Linux 5.15, the kernel rejects submissions with
            // EBUSY while the completion queue overflows.
            self.overflow.extend(self.ring.completion());
            self.enter(0, None);
        }
    }

    /// Submits the queued entries, and waits for `want` completions or until the timeout expires.
    fn enter(&mut self, want: usize, time: Option<Duration>) {
        let time = time.map(|time| {
            Timespec::new()
                .sec(time.as_secs())
                .nsec(time.subsec_nanos())
        });
        let mut args = SubmitArgs::new();
        if let Some(time) = &time {
            args = args.timespec(time);
        }
        let flags = self.flags;
        let entered = self
            .ring
            .submitter()
            .submit_with_args_and_flags(want, &args, flags);
        match entered.as_ref().map_err(io::Error::raw_os_error) {
            // The kernel has no memory for the requests. They stay queued until the next
            // `io_uring_enter`.
            Err(Some(libc::EAGAIN | libc::ENOMEM)) => std::thread::sleep(PAUSE),
            // These errors are normal: the timeout expired, a signal arrived, or completions must
            // be drained first.
            Ok(_) | Err(Some(libc::ETIME | libc::EINTR | libc::EBUSY)) => {}
            Err(_) => {
                // A working ring never rejects a valid call, and the core cannot work without the
                // ring, so log and retry.
                tracing::error!("io_uring_enter failed: {entered:?}");
                std::thread::sleep(PAUSE);
            }
        }
    }

    /// Drains all completions, collecting events and storing the results of `calls`. Returns the
    /// number of completed calls.
    fn reap(&mut self, calls: &mut [BatchedSocketCall]) -> usize {
        let mut done = 0;
        for completion in self.overflow.drain(..).chain(self.ring.completion()) {
            let (data, result) = (completion.user_data(), completion.result());
            match data & KIND {
                READ => self
                    .early
                    .push(ReactorEvent::Read(SocketToken::from_bits(data))),
                WRITE => self
                    .early
                    .push(ReactorEvent::Write(SocketToken::from_bits(data))),
                BELL => {
                    self.bell_armed = false;
                    self.bell.reset();
                }
                LOG => {
                    let index = usize::try_from(data & !KIND).unwrap_or(usize::MAX);
                    let Some((shard, write)) = self.writes.try_remove(index) else {
                        broken!("write {index} ends, and did not begin");
                        continue;
                    };
                    let written = usize::try_from(result).map_err(|_| -result);
                    self.early.push(ReactorEvent::Wrote {
                        shard,
                        seq: write.seq,
                        result: written.map(|len| len == write.bytes.len()),
                    });
                }
                _ => {
                    let index = usize::try_from(data & !KIND).unwrap_or(usize::MAX);
                    let Some(call) = calls.get_mut(index) else {
                        broken!("call {index} ends, and is not of this batch");
                        continue;
                    };
                    call.result = result;
                    done += 1;
                }
            }
        }
        done
    }

    pub(super) fn execute_batch(&mut self, batch: &mut SocketCallBatch) {
        let (calls, memory) = batch.parts();
        for (index, call) in calls.iter().enumerate() {
            // SAFETY: each call in the batch has its own buffer slot, see
            // `SocketCallBatch::memory`.
            let slot = unsafe { memory.add(index * SLOT) };
            let (socket, len) = (Fd(call.socket), u32::try_from(call.len).unwrap_or(0));
            let flags = call.operation.flags();
            let entry = match call.operation {
                SocketOperation::Receive | SocketOperation::Peek | SocketOperation::Discard => {
                    opcode::Recv::new(socket, slot, len).flags(flags).build()
                }
                SocketOperation::Send => opcode::Send::new(socket, slot, len).flags(flags).build(),
            };
            // SAFETY: the buffer slots belong to the batch of socket calls, which is borrowed until
            // every call is done.
            unsafe { self.push(&entry.user_data(CALL | index as u64)) };
        }
        let mut left = calls.len();
        if !self.overflow.is_empty() {
            left -= self.reap(calls);
        }
        while left > 0 {
            // The calls are non-blocking, so each completes on submission, before the next call
            // starts.
            self.enter(left, None);
            left -= self.reap(calls);
        }
    }

    pub(super) fn wait(&mut self, time: Option<Duration>, ready: &mut Vec<ReactorEvent>) {
        if !std::mem::replace(&mut self.bell_armed, true) {
            let bell = Arc::clone(&self.bell);
            self.poll(bell.as_fd(), libc::POLLIN, BELL);
        }
        // A timeout of zero would still start a timer, and give up the CPU until it expires.
        match self.early.is_empty() && self.overflow.is_empty() && time != Some(Duration::ZERO) {
            true => self.enter(1, time),
            false => self.enter(0, None),
        }
        self.reap(&mut []);
        ready.append(&mut self.early);
    }
}

impl Drop for IoUringReactor {
    fn drop(&mut self) {
        while !self.writes.is_empty() {
            self.enter(1, Some(PAUSE));
            self.reap(&mut []);
        }
    }
}

impl fmt::Debug for IoUringReactor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ring")
            .field("early", &self.early)
            .finish_non_exhaustive()
    }
}
