//! The connections of one executor thread of the load generator. glommio waits for socket
//! readiness, and direct system calls read and write the data.
//!
//! A single task serves all connections, because a task per connection would cost an executor
//! iteration whenever any connection has data. A *hot* connection is read in every event loop
//! iteration. For a *cold* connection, glommio polls the socket through io_uring and wakes the task
//! with the connection's index. Under rate-limited load, connections stay hot and the loop iterates
//! once per `--tick-us` interval, so that many messages share the cost of an iteration (about 30 us
//! with glommio's timers). See [`LoadGenConnectionSet::turn`] and [`LoadGenConnectionSet::wait`].

use std::future::poll_fn;
use std::net::TcpStream;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use futures_io::{AsyncRead as _, AsyncWrite as _};
use glommio::timer::Timer;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};

use crate::connection::BlockingConnection;
use crate::error::{BenchErrorContext as _, Result};
use crate::measure::monotonic_ns;
use crate::transport::OptionalTlsSession;
use crate::wire::{FrameInputBuffer, RawFrame};

struct LoadGenConnection {
    /// The socket, used for nonblocking reads and writes.
    socket: TcpStream,
    /// A duplicate of the socket, used to wait for readiness.
    stream: glommio::net::TcpStream,
    transport: OptionalTlsSession,
    input: FrameInputBuffer,
    output: BytesMut,
    /// Whether the connection is in the list of connections with pending output.
    dirty: bool,
    /// Whether the socket buffer was full, so that writing must wait for writability.
    blocked: bool,
    hot: bool,
    /// Number of consecutive reads that found no data.
    empty: u32,
    waker: Waker,
}

/// The connections that glommio has reported ready since the last event loop iteration, and the
/// waker of the task that serves them.
#[derive(Debug, Default)]
pub(crate) struct IoReadyConnectionQueue {
    links: Mutex<Vec<usize>>,
    task: Mutex<Option<Waker>>,
}

impl IoReadyConnectionQueue {
    /// Wakes the executor's task so that it rechecks its state. Callable from any thread.
    pub(crate) fn wake(&self) {
        if let Some(waker) = &*self.task.lock().unwrap_or_else(PoisonError::into_inner) {
            waker.wake_by_ref();
        }
    }

    fn push(&self, index: usize) {
        self.links
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(index);
        self.wake();
    }

    fn take(&self, into: &mut Vec<usize>) {
        into.append(&mut self.links.lock().unwrap_or_else(PoisonError::into_inner));
    }

    fn is_empty(&self) -> bool {
        self.links
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .is_empty()
    }

    fn serve_with(&self, waker: &Waker) {
        let mut task = self.task.lock().unwrap_or_else(PoisonError::into_inner);
        if !task.as_ref().is_some_and(|known| known.will_wake(waker)) {
            *task = Some(waker.clone());
        }
    }
}

struct LoadGenConnectionWaker {
    index: usize,
    woken: Arc<IoReadyConnectionQueue>,
}

impl Wake for LoadGenConnectionWaker {
    fn wake(self: Arc<Self>) {
        self.woken.push(self.index);
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.woken.push(self.index);
    }
}

/// The result of reading once from each polled connection of an executor thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConnectionPollResult {
    /// Bytes read.
    pub(crate) read: usize,
    /// Number of connections that are polled instead of waiting for socket readiness. If nonzero,
    /// the caller must schedule their next read itself, because no wakeup will arrive for them.
    pub(crate) hot: usize,
}

/// The broker connections of one executor thread, indexed in the order in which they were added.
pub(crate) struct LoadGenConnectionSet {
    links: Vec<Option<LoadGenConnection>>,
    hot: Vec<usize>,
    dirty: Vec<usize>,
    /// Scratch list of the connections to read, reused by each event loop iteration.
    turn: Vec<usize>,
    woken: Arc<IoReadyConnectionQueue>,
    /// The closed connections, each with the reason.
    pub(crate) closed: Vec<(usize, String)>,
}

impl LoadGenConnectionSet {
    pub(crate) fn new(woken: Arc<IoReadyConnectionQueue>) -> Self {
        Self {
            links: Vec::new(),
            hot: Vec::new(),
            dirty: Vec::new(),
            turn: Vec::new(),
            woken,
            closed: Vec::new(),
        }
    }

    /// Takes ownership of a connection and returns its index. Must be called inside a glommio
    /// executor.
    pub(crate) fn add(&mut self, connection: BlockingConnection) -> Result<usize> {
        let index = self.links.len();
        let doing = || format!("cannot set up connection {index}");
        let socket = connection.stream;
        socket.set_nonblocking(true).context(doing)?;
        let stream = socket2::Socket::from(socket.try_clone().context(doing)?);
        self.links.push(Some(LoadGenConnection {
            socket,
            stream: stream.into(),
            transport: connection.transport,
            input: connection.input,
            output: BytesMut::new(),
            dirty: false,
            blocked: false,
            hot: true,
            empty: 0,
            waker: Waker::from(Arc::new(LoadGenConnectionWaker {
                index,
                woken: Arc::clone(&self.woken),
            })),
        }));
        self.hot.push(index);
        Ok(index)
    }

    /// Returns a connection's output buffer for appending. The next [`LoadGenConnectionSet::flush`] writes it.
    pub(crate) fn output(&mut self, index: usize) -> Option<&mut BytesMut> {
        let link = self.links.get_mut(index)?.as_mut()?;
        if !link.dirty {
            link.dirty = true;
            self.dirty.push(index);
        }
        Some(&mut link.output)
    }

    /// Returns the number of bytes waiting to be written to a connection.
    pub(crate) fn backlog(&self, index: usize) -> usize {
        match self.links.get(index) {
            Some(Some(link)) => link.output.len() + link.transport.backlog(),
            _ => 0,
        }
    }

    /// Writes as much pending output as the sockets accept.
    pub(crate) fn flush(&mut self) {
        while let Some(index) = self.dirty.pop() {
            if let Some(Some(link)) = self.links.get_mut(index) {
                link.dirty = false;
                if !link.blocked {
                    self.write(index);
                }
            }
        }
    }

    /// Reads once from every connection that is being polled, and calls `handle` for each frame
    /// with the connection index, the frame, the connection's output buffer and the read time. A
    /// connection without data for more than `patience` consecutive calls is no longer polled, and
    /// waits for socket readiness instead.
    ///
    /// # Errors
    /// The first error of `handle`, or invalid framing.
    pub(crate) fn turn(
        &mut self,
        patience: u32,
        mut handle: impl FnMut(usize, RawFrame<'_>, &mut BytesMut, u64) -> Result<()>,
    ) -> Result<ConnectionPollResult> {
        let mut turn = std::mem::take(&mut self.turn);
        self.woken.take(&mut turn);
        for index in turn.drain(..) {
            let Some(Some(link)) = self.links.get_mut(index) else {
                continue;
            };
            if !link.hot {
                (link.hot, link.empty) = (true, 0);
                self.hot.push(index);
            }
            if link.blocked {
                self.write(index);
            }
        }
        std::mem::swap(&mut turn, &mut self.hot);
        let (mut read, mut result) = (0, Ok(()));
        for &index in &turn {
            if result.is_err() {
                break;
            }
            match self.read(index, patience, &mut handle) {
                Ok(n) => read += n,
                Err(fault) => result = Err(fault),
            }
            if let Some(Some(link)) = self.links.get(index)
                && link.hot
            {
                self.hot.push(index);
            }
        }
        turn.clear();
        self.turn = turn;
        result.map(|()| ConnectionPollResult {
            read,
            hot: self.hot.len(),
        })
    }

    /// Sleeps until the time `until`. Returns earlier if a connection becomes ready, but not before
    /// `not_before`.
    pub(crate) async fn wait(&self, not_before: u64, until: u64) {
        let mut timer: Option<(u64, Timer)> = None;
        poll_fn(|cx| {
            self.woken.serve_with(cx.waker());
            loop {
                let now = monotonic_ns();
                let target = if self.woken.is_empty() {
                    until
                } else {
                    not_before.min(until)
                };
                if now >= target {
                    return Poll::Ready(());
                }
                let (_, timer) = match &mut timer {
                    Some(timer) if timer.0 == target => timer,
                    timer => timer.insert((target, Timer::new(Duration::from_nanos(target - now)))),
                };
                match Future::poll(Pin::new(timer), cx) {
                    // The clock may be a little behind the timer.
                    Poll::Ready(_) => *timer = Timer::new(Duration::from_micros(10)),
                    Poll::Pending => return Poll::Pending,
                }
            }
        })
        .await;
    }

    /// Yields to the executor once, so that it can poll its io_uring rings.
    pub(crate) async fn pass(&self) {
        let mut passed = false;
        poll_fn(|cx| {
            self.woken.serve_with(cx.waker());
            if std::mem::replace(&mut passed, true) {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }

    fn read(
        &mut self,
        index: usize,
        patience: u32,
        handle: &mut impl FnMut(usize, RawFrame<'_>, &mut BytesMut, u64) -> Result<()>,
    ) -> Result<usize> {
        let Some(Some(link)) = self.links.get_mut(index) else {
            return Ok(0);
        };
        let read = match recv(
            &link.socket,
            link.transport.space(&mut link.input),
            RecvFlags::empty(),
        ) {
            Ok((n, _)) => Ok(n),
            Err(Errno::AGAIN | Errno::INTR) if link.empty < patience => {
                link.empty += 1;
                return Ok(0);
            }
            Err(Errno::AGAIN | Errno::INTR) => {
                let mut cx = Context::from_waker(&link.waker);
                match Pin::new(&mut link.stream)
                    .poll_read(&mut cx, link.transport.space(&mut link.input))
                {
                    Poll::Ready(result) => result,
                    Poll::Pending => {
                        link.hot = false;
                        return Ok(0);
                    }
                }
            }
            Err(error) => Err(error.into()),
        };
        match read {
            Ok(0) => {
                self.close(index, "the peer closed it".into());
                Ok(0)
            }
            Ok(n) => {
                link.empty = 0;
                link.transport.filled(&mut link.input, n)?;
                let now = monotonic_ns();
                while let Some(frame) = link.input.next()? {
                    handle(index, frame, &mut link.output, now)?;
                }
                if !link.output.is_empty() && !link.dirty {
                    link.dirty = true;
                    self.dirty.push(index);
                }
                Ok(n)
            }
            Err(error) => {
                self.close(index, error.to_string());
                Ok(0)
            }
        }
    }

    fn write(&mut self, index: usize) {
        let Some(Some(link)) = self.links.get_mut(index) else {
            return;
        };
        link.blocked = false;
        let output = match link.transport.outgoing(&mut link.output) {
            Ok(output) => output,
            Err(error) => return self.close(index, error.to_string()),
        };
        while !output.is_empty() {
            let written = match send(&link.socket, output, SendFlags::NOSIGNAL) {
                Ok(n) => Ok(n),
                Err(Errno::INTR) => continue,
                Err(Errno::AGAIN) => {
                    let mut cx = Context::from_waker(&link.waker);
                    match Pin::new(&mut link.stream).poll_write(&mut cx, output) {
                        Poll::Ready(result) => result,
                        Poll::Pending => {
                            link.blocked = true;
                            return;
                        }
                    }
                }
                Err(error) => Err(error.into()),
            };
            match written {
                Ok(n) => output.advance(n),
                Err(error) => {
                    self.close(index, error.to_string());
                    return;
                }
            }
        }
        // Everything was written, so reset the buffer.
        output.clear();
    }

    fn close(&mut self, index: usize, reason: String) {
        if let Some(link) = self.links.get_mut(index)
            && link.take().is_some()
        {
            self.closed.push((index, reason));
        }
    }
}
