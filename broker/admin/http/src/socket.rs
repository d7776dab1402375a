//! A TCP socket of the web port or the gateway, whose kernel buffers count toward the broker's
//! socket memory budget.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use vela_system::sockets::{SocketBufferBudget, SocketBufferQuota};

pub(crate) struct BufferLimitedSocket {
    stream: Arc<TcpStream>,
    share: SocketBufferQuota,
    lingering: Option<(Arc<Semaphore>, Duration)>,
}

impl BufferLimitedSocket {
    pub(crate) fn new(stream: TcpStream, budget: &Arc<SocketBufferBudget>) -> Self {
        let stream = Arc::new(stream);
        let share = budget.register(stream.clone());
        Self {
            stream,
            share,
            lingering: None,
        }
    }

    /// Keeps the socket open after it is dropped, so that a slow peer can read the remaining data,
    /// provided that one of `permits` is free at that time.
    pub(crate) fn lingering(mut self, permits: &Arc<Semaphore>, patience: Duration) -> Self {
        self.lingering = Some((Arc::clone(permits), patience));
        self
    }
}

impl AsyncRead for BufferLimitedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.stream.poll_read_ready(cx))?;
            match self.stream.try_read_buf(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                outcome => return Poll::Ready(outcome.map(|bytes| self.share.received(bytes))),
            }
        }
    }
}

impl AsyncWrite for BufferLimitedSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { stream, share, .. } = &mut *self;
        loop {
            ready!(stream.poll_write_ready(cx))?;
            let send = || share.send(parts, |parts| stream.try_write_vectored(parts));
            match stream.try_io(Interest::WRITABLE, send) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                outcome => return Poll::Ready(outcome),
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.share.shut_down())
    }
}

impl Drop for BufferLimitedSocket {
    fn drop(&mut self) {
        if let Some((permits, patience)) = self.lingering.take()
            && self.share.unsent() > 0
            && let (Ok(permit), Ok(runtime)) = (permits.try_acquire_owned(), Handle::try_current())
        {
            let lingering = self.share.linger(patience);
            runtime.spawn(async move {
                lingering.await;
                drop(permit);
            });
        }
    }
}
