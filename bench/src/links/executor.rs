//! The connections of one executor thread of the load generator, for which glommio reports socket
//! readiness.
//!
//! A single task serves all connections, because a task per connection would cost an executor
//! iteration whenever any connection has data. A *hot* connection is read in every event loop
//! iteration. For a *cold* connection, glommio polls the socket through io_uring and wakes the task
//! with the connection's index. Under rate-limited load, connections stay hot and the loop iterates
//! once per `--tick-us` interval, so that many messages share the cost of an iteration (about 30 us
//! with glommio's timers). See [`LoadGenConnectionSet::turn`] and [`LoadGenConnectionSet::wait`].

use std::future::poll_fn;
use std::io;
use std::net::TcpStream;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::BytesMut;
use futures_io::{AsyncRead as _, AsyncWrite as _};
use glommio::timer::Timer;

use super::{ConnectionSet, SocketReadiness};
use crate::error::Result;
use crate::measure::monotonic_ns;
use crate::wire::RawFrame;

/// The broker connections of one executor thread. Connections must be added inside the executor.
pub(crate) type LoadGenConnectionSet = ConnectionSet<GlommioSocketReadiness>;

/// Tracks which connections are hot, and lets glommio watch the cold ones.
pub(crate) struct GlommioSocketReadiness {
    hot: Vec<usize>,
    /// Scratch list of the connections to read, reused by each event loop iteration.
    turn: Vec<usize>,
    /// Number of consecutive reads without data that a connection may have and stay hot.
    patience: u32,
    woken: Arc<IoReadyConnectionQueue>,
}

pub(crate) struct GlommioSocketRegistration {
    /// A duplicate of the socket, used to wait for readiness.
    stream: glommio::net::TcpStream,
    hot: bool,
    /// Number of consecutive reads that found no data.
    empty: u32,
    waker: Waker,
}

impl SocketReadiness for GlommioSocketReadiness {
    type Registration = GlommioSocketRegistration;

    fn register(
        &mut self,
        index: usize,
        socket: &TcpStream,
    ) -> io::Result<GlommioSocketRegistration> {
        let stream = socket2::Socket::from(socket.try_clone()?);
        self.hot.push(index);
        Ok(GlommioSocketRegistration {
            stream: stream.into(),
            hot: true,
            empty: 0,
            waker: Waker::from(Arc::new(LoadGenConnectionWaker {
                index,
                woken: Arc::clone(&self.woken),
            })),
        })
    }

    fn poll_read(
        &self,
        registration: &mut GlommioSocketRegistration,
        space: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if registration.empty < self.patience {
            registration.empty += 1;
            return Poll::Pending;
        }
        let mut cx = Context::from_waker(&registration.waker);
        let read = Pin::new(&mut registration.stream).poll_read(&mut cx, space);
        registration.hot = read.is_ready();
        read
    }

    fn poll_write(
        &self,
        registration: &mut GlommioSocketRegistration,
        _socket: &TcpStream,
        output: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut cx = Context::from_waker(&registration.waker);
        Pin::new(&mut registration.stream).poll_write(&mut cx, output)
    }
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

impl LoadGenConnectionSet {
    pub(crate) fn new(woken: Arc<IoReadyConnectionQueue>) -> Self {
        Self::with_readiness(GlommioSocketReadiness {
            hot: Vec::new(),
            turn: Vec::new(),
            patience: 0,
            woken,
        })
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
        self.readiness.patience = patience;
        let mut turn = std::mem::take(&mut self.readiness.turn);
        self.readiness.woken.take(&mut turn);
        for index in turn.drain(..) {
            let Some(Some(link)) = self.links.get_mut(index) else {
                continue;
            };
            if !link.registration.hot {
                (link.registration.hot, link.registration.empty) = (true, 0);
                self.readiness.hot.push(index);
            }
            if link.blocked {
                self.write(index);
            }
        }
        std::mem::swap(&mut turn, &mut self.readiness.hot);
        let (mut read, mut result) = (0, Ok(()));
        for &index in &turn {
            if result.is_err() {
                break;
            }
            let before = read;
            match self.read(index, &mut handle) {
                Ok(n) => read += n,
                Err(fault) => result = Err(fault),
            }
            if let Some(Some(link)) = self.links.get_mut(index)
                && link.registration.hot
            {
                if read > before {
                    link.registration.empty = 0;
                }
                self.readiness.hot.push(index);
            }
        }
        turn.clear();
        self.readiness.turn = turn;
        result.map(|()| ConnectionPollResult {
            read,
            hot: self.readiness.hot.len(),
        })
    }

    /// Sleeps until the time `until`. Returns earlier if a connection becomes ready, but not before
    /// `not_before`.
    pub(crate) async fn wait(&self, not_before: u64, until: u64) {
        let mut timer: Option<(u64, Timer)> = None;
        poll_fn(|cx| {
            self.readiness.woken.serve_with(cx.waker());
            loop {
                let now = monotonic_ns();
                let target = if self.readiness.woken.is_empty() {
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
            self.readiness.woken.serve_with(cx.waker());
            if std::mem::replace(&mut passed, true) {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }
}
