//! Reads a long range of a file directly into one buffer, with several requests in flight.
//!
//! glommio allocates a buffer for each request, and that buffer cannot leave its thread. Joining
//! those buffers would copy every byte. So long reads use a small io_uring of their own, whose
//! completions wake the executor through an eventfd.
//!
//! No memory is freed while the kernel uses it: each request keeps its buffer and its file until it
//! completes, even if the read that issued it has been dropped.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::convert::Infallible;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Aborted, abortable};
use futures_util::{StreamExt, TryStreamExt, stream};
use glommio::io::BufferedFile;
use io_uring::{IoUring, opcode, types::Fd};
use rustix::event::{EventfdFlags, eventfd};
use slab::Slab;
use tokio::sync::oneshot;
use vela_base::invariant::broken;
use vela_log::block::PAGE;

use super::raw;
use super::read_window::{DiskReadLimiter, PIECE};

/// Size of the submission queue. The completion queue is twice as large, which is far more than
/// [`DiskReadLimiter`] allows in flight.
const ENTRIES: u32 = 128;
/// Maximum number of requests that one read has in flight.
const PIECES_MAX: usize = 8;
/// How often completions are collected if the eventfd cannot be read.
const POLL: Duration = Duration::from_millis(1);

/// A request that the kernel has not completed yet.
struct PendingPiece {
    _buffer: Rc<Vec<u8>>,
    _file: Rc<BufferedFile>,
    result: oneshot::Sender<io::Result<usize>>,
}

/// The io_uring on which a background thread reads ranges of more than one [`PIECE`].
pub(super) struct LongReadRing {
    ring: RefCell<IoUring>,
    /// The eventfd that the kernel signals at each completion.
    completions: OwnedFd,
    pending: RefCell<Slab<PendingPiece>>,
}

impl LongReadRing {
    pub(super) fn new() -> io::Result<Self> {
        let (ring, completions) = (IoUring::new(ENTRIES)?, eventfd(0, EventfdFlags::CLOEXEC)?);
        ring.submitter().register_eventfd(completions.as_raw_fd())?;
        Ok(Self {
            ring: RefCell::new(ring),
            completions,
            pending: RefCell::default(),
        })
    }

    /// Checks that `bytes` more memory can be locked. Unlike the memory of a closed ring, which the
    /// kernel releases later, this memory is available again on return.
    pub(super) fn check_lockable(&self, bytes: usize) -> io::Result<()> {
        let (ring, mut buffer) = (self.ring.borrow(), vec![0_u8; bytes]);
        let range = libc::iovec {
            iov_base: buffer.as_mut_ptr().cast(),
            iov_len: bytes,
        };
        // SAFETY: no request of this ring names a registered buffer, so the kernel never accesses it.
        unsafe { ring.submitter().register_buffers(&[range]) }?;
        ring.submitter().unregister_buffers()
    }

    /// Reads `len` bytes at `offset`, which are both multiples of a page. Returns fewer bytes only
    /// at the end of the file. It finishes only while [`Self::run`] runs.
    pub(super) async fn read(
        &self,
        file: &Rc<BufferedFile>,
        (offset, len): (u64, usize),
        limiter: &DiskReadLimiter,
        is_for_consumer: bool,
    ) -> io::Result<Bytes> {
        let mut buffer = Vec::<u8>::with_capacity(PAGE + len);
        let padding = buffer.as_ptr().addr().wrapping_neg() % PAGE;
        buffer.resize(padding, 0);
        let target = buffer.spare_capacity_mut().as_mut_ptr().cast::<u8>();
        let buffer = Rc::new(buffer);
        let read_piece = async |at: usize| {
            let bytes = PIECE.min(len - at);
            let request = async {
                let into = (target.wrapping_add(at), bytes);
                // SAFETY: the pieces are disjoint parts of the buffer's spare capacity, which
                // nothing else touches while the buffer is shared.
                let result = unsafe { self.submit(file, offset + at as u64, &buffer, into) }?;
                result.await.map_err(io::Error::other)?
            };
            limiter.run(bytes, is_for_consumer, request).await
        };
        let pieces = stream::iter((0..len).step_by(PIECE)).map(read_piece);
        let sizes: Vec<usize> = pieces.buffered(PIECES_MAX).try_collect().await?;
        let full = sizes.iter().take_while(|size| **size == PIECE).count();
        let filled = full * PIECE + sizes.get(full).unwrap_or(&0);
        let Some(mut buffer) = Rc::into_inner(buffer) else {
            broken!("a completed read still shares its buffer");
            return Err(io::Error::other("the read buffer is still in use"));
        };
        // SAFETY: the padding is zeroed, and the kernel has written the following `filled` bytes.
        unsafe { buffer.set_len(padding + filled) };
        Ok(Bytes::from(buffer).split_off(padding))
    }

    /// Submits one request, and returns the receiver of the number of bytes read.
    ///
    /// # Safety
    /// The `len` bytes at `target` must belong to `buffer`, and must not be accessed until the
    /// request has released its reference to `buffer`.
    unsafe fn submit(
        &self,
        file: &Rc<BufferedFile>,
        offset: u64,
        buffer: &Rc<Vec<u8>>,
        (target, len): (*mut u8, usize),
    ) -> io::Result<oneshot::Receiver<io::Result<usize>>> {
        let (mut ring, mut pending) = (self.ring.borrow_mut(), self.pending.borrow_mut());
        let read = opcode::Read::new(Fd(file.as_raw_fd()), target, len as u32).offset(offset);
        let entry = read.build().user_data(pending.vacant_key() as u64);
        // SAFETY: the buffer and the file stay in `pending` until the completion.
        unsafe { ring.submission().push(&entry) }.map_err(io::Error::other)?;
        let (result, receiver) = oneshot::channel();
        pending.insert(PendingPiece {
            _buffer: Rc::clone(buffer),
            _file: Rc::clone(file),
            result,
        });
        // After an error, the request stays queued and is submitted with the next one.
        while !ring.submission().is_empty() {
            ring.submit()?;
        }
        Ok(receiver)
    }

    /// Runs `work`, and meanwhile passes the results of completed requests to their reads.
    pub(super) async fn run(self: &Rc<Self>, work: impl Future<Output = ()>) {
        // This needs a task of its own. glommio keeps one more waker each time that a pending read
        // is polled, and aborts the process at 32,767 of them.
        let ring = Rc::clone(self);
        let (completions, handle) = abortable(async move { ring.complete_requests().await });
        let task = glommio::spawn_local(completions);
        work.await;
        // The task has to end by itself, because glommio never frees a task that it has cancelled.
        handle.abort();
        let Err(Aborted) = task.await;
    }

    async fn complete_requests(&self) -> Infallible {
        let Err(error) = self.follow_eventfd().await;
        tracing::warn!("long disk reads are polled, because their eventfd has failed: {error}");
        loop {
            self.collect_completions();
            glommio::timer::sleep(POLL).await;
        }
    }

    async fn follow_eventfd(&self) -> io::Result<Infallible> {
        let completions = raw::on_executor(self.completions.try_clone()?.into());
        loop {
            self.collect_completions();
            completions.read_at(0, size_of::<u64>()).await?;
        }
    }

    fn collect_completions(&self) {
        for completion in self.ring.borrow_mut().completion() {
            let key = completion.user_data() as usize;
            let Some(piece) = self.pending.borrow_mut().try_remove(key) else {
                broken!("a disk read has completed that was not submitted");
                continue;
            };
            let result = usize::try_from(completion.result())
                .map_err(|_| io::Error::from_raw_os_error(-completion.result()));
            // The receiver is gone only if another piece has failed, or the read was abandoned.
            drop(piece.result.send(result));
        }
    }
}

impl Drop for LongReadRing {
    fn drop(&mut self) {
        self.collect_completions();
        // Closing a ring does not wait for its requests, so their buffers must never be freed.
        self.pending.get_mut().drain().for_each(std::mem::forget);
    }
}
