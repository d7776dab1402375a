//! Idle timeouts that distinguish a slow connection from a dead connection.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, timeout};

/// The time at which bytes last arrived on a connection. Written bytes do not count, because the
/// kernel accepts writes even if the peer is dead.
#[derive(Clone, Debug)]
pub struct LastReceiveTime(Arc<Mutex<Instant>>);

impl Default for LastReceiveTime {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }
}

impl LastReceiveTime {
    /// Wraps `stream` so that its reads count as progress. This call also counts as progress.
    pub fn track<S>(&self, stream: S) -> ActivityTrackedStream<S> {
        self.note();
        let progress = self.clone();
        ActivityTrackedStream { stream, progress }
    }

    /// Records progress at the current time.
    pub fn note(&self) {
        *self.last() = Instant::now();
    }

    /// Returns the time since the last progress.
    pub fn silence(&self) -> Duration {
        self.last().elapsed()
    }

    /// Runs `work` with an idle timeout. Returns `None` if there is no progress for `limit`.
    pub async fn with_idle_timeout<F: Future>(
        &self,
        limit: Duration,
        work: F,
    ) -> Option<F::Output> {
        self.with_idle_timeout_fn(|| limit, work).await.ok()
    }

    /// Runs `work` with an idle timeout that is recomputed by `limit` whenever it expires. The
    /// largest value returned so far applies.
    ///
    /// # Errors
    /// On timeout, drops `work` and returns the timeout that applied.
    pub async fn with_idle_timeout_fn<F: Future>(
        &self,
        limit: impl Fn() -> Duration,
        work: F,
    ) -> Result<F::Output, Duration> {
        let mut most = limit();
        let (mut work, mut rest) = (pin!(work), most);
        loop {
            if let Ok(output) = timeout(rest, &mut work).await {
                return Ok(output);
            }
            // Yield first: if this thread was stalled, the connection's task has not yet read the
            // data that arrived in the meantime.
            tokio::task::yield_now().await;
            most = most.max(limit());
            rest = most.checked_sub(self.silence()).ok_or(most)?;
        }
    }

    fn last(&self) -> MutexGuard<'_, Instant> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A stream whose reads are recorded as progress. See [`LastReceiveTime::track`].
#[derive(Debug)]
pub struct ActivityTrackedStream<S> {
    stream: S,
    progress: LastReceiveTime,
}

impl<S: AsyncRead + Unpin> AsyncRead for ActivityTrackedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let outcome = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if buffer.filled().len() > before {
            self.progress.note();
        }
        outcome
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ActivityTrackedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
