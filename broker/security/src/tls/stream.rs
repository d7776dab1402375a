//! Wraps a [`TlsSession`] as a tokio stream, so that HTTPS has the same limits and memory
//! accounting as the binary protocol.

use super::session::{FRAGMENT, TlsScratchBuffer, TlsSession};
use std::cell::RefCell;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

thread_local! {
    static SCRATCH: RefCell<TlsScratchBuffer> = RefCell::default();
}

/// An async TLS stream over a socket whose handshake is complete.
pub struct TlsStream<S> {
    /// The underlying socket.
    pub socket: S,
    /// The TLS state of the connection.
    pub session: Box<TlsSession>,
}

impl<S> TlsStream<S> {
    fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        call: impl FnOnce(
            &mut TlsSession,
            AsyncToSyncSocketAdapter<'_, '_, S>,
            &mut TlsScratchBuffer,
        ) -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        let socket = AsyncToSyncSocketAdapter(&mut self.socket, cx);
        match SCRATCH.with_borrow_mut(|scratch| call(&mut self.session, socket, scratch)) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Poll::Pending,
            outcome => Poll::Ready(outcome),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for TlsStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let into = buffer.initialize_unfilled_to(buffer.remaining().min(FRAGMENT));
        let mut len = 0;
        // Records without plaintext cannot monopolize the thread, because tokio's socket yields
        // after a number of reads.
        while len == 0 && !into.is_empty() {
            match ready!(self.poll(cx, |tls, socket, scratch| tls.read(socket, scratch, into))) {
                Ok(progress) => len = progress.plaintext,
                // Treat a missing close_notify as a normal end of stream. HTTP requests carry their
                // own length, so truncation is still detected.
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => break,
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        buffer.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TlsStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    /// Writes one TLS record at a time to limit buffered ciphertext, because an unauthenticated
    /// client may request the web UI's files and never read them.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut record = [0; FRAGMENT];
        let len = record.as_mut_slice().write_vectored(parts)?;
        let record = [IoSlice::new(record.split_at(len).0)];
        self.poll(cx, |tls, socket, scratch| {
            tls.write(socket, scratch, &record)
        })
    }

    /// Returns true, because hyper would otherwise copy whole bodies into its own buffer.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(cx, |tls, socket, _| tls.flush(socket).map(drop))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Calling `close` again is safe: it only sends what is left of the first close_notify.
        ready!(self.poll(cx, |tls, socket, _| tls.close(socket)))?;
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// Adapts an async socket to `Read` and `Write`, returning `WouldBlock` after it has registered the
/// task's waker.
struct AsyncToSyncSocketAdapter<'a, 'b, S>(&'a mut S, &'a mut Context<'b>);

fn at_once<T>(poll: Poll<io::Result<T>>) -> io::Result<T> {
    match poll {
        Poll::Ready(outcome) => outcome,
        Poll::Pending => Err(ErrorKind::WouldBlock.into()),
    }
}

impl<S: AsyncRead + Unpin> Read for AsyncToSyncSocketAdapter<'_, '_, S> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let mut buffer = ReadBuf::new(into);
        at_once(Pin::new(&mut *self.0).poll_read(self.1, &mut buffer))?;
        Ok(buffer.filled().len())
    }
}

impl<S: AsyncWrite + Unpin> Write for AsyncToSyncSocketAdapter<'_, '_, S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        at_once(Pin::new(&mut *self.0).poll_write(self.1, bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        at_once(Pin::new(&mut *self.0).poll_flush(self.1))
    }
}
