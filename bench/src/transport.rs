//! The optional TLS layer between a connection's buffers and its socket. The caller performs the
//! socket reads and writes.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::TcpStream;

use bytes::{BufMut as _, BytesMut};
use tokio_rustls::rustls::ClientConnection;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::credentials;
use crate::error::{BenchErrorContext as _, Result};
use crate::wire::{BUSY_MAX, FrameInputBuffer};

/// Initial size of a read in bytes. It doubles whenever a read fills the buffer.
const FIRST_READ: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct OptionalTlsSession(Option<Box<BenchTlsSession>>);

#[derive(Debug)]
struct BenchTlsSession {
    session: ClientConnection,
    received: Vec<u8>,
    unsent: BytesMut,
}

impl OptionalTlsSession {
    /// Performs the TLS handshake with `host` over a blocking socket.
    pub(crate) fn tls(stream: &mut TcpStream, host: &str) -> Result<Self> {
        let doing = || format!("no TLS session with {host}");
        let name = ServerName::try_from(host.to_owned()).context(doing)?;
        let mut session = ClientConnection::new(credentials::tls()?, name).context(doing)?;
        // No buffer limit is needed, because the limit on outstanding sends bounds the output.
        session.set_buffer_limit(None);
        while session.is_handshaking() {
            session.complete_io(stream).context(doing)?;
        }
        Ok(Self(Some(Box::new(BenchTlsSession {
            session,
            received: vec![0; FIRST_READ],
            unsent: BytesMut::new(),
        }))))
    }

    /// Returns the buffer for the next socket read, which is never empty.
    pub(crate) fn space<'a>(&'a mut self, input: &'a mut FrameInputBuffer) -> &'a mut [u8] {
        match &mut self.0 {
            Some(tls) => &mut tls.received,
            None => input.space(),
        }
    }

    /// Processes the `n` bytes that were read into the buffer from `space`, decrypting them with
    /// TLS.
    pub(crate) fn filled(&mut self, input: &mut FrameInputBuffer, n: usize) -> Result<()> {
        match &mut self.0 {
            Some(tls) => tls.decrypt(input, n).context(|| "TLS failed".into())?,
            None => input.filled(n),
        }
        Ok(())
    }

    /// Returns the bytes to write to the socket for `output`, encrypted with TLS. The caller
    /// removes the bytes that it has written.
    pub(crate) fn outgoing<'a>(
        &'a mut self,
        output: &'a mut BytesMut,
    ) -> io::Result<&'a mut BytesMut> {
        let Some(tls) = &mut self.0 else {
            return Ok(output);
        };
        tls.session.writer().write_all(output)?;
        output.clear();
        while tls.session.wants_write() {
            tls.session.write_tls(&mut (&mut tls.unsent).writer())?;
        }
        Ok(&mut tls.unsent)
    }

    /// Returns the number of encrypted bytes that have not yet been written to the socket.
    pub(crate) fn backlog(&self) -> usize {
        self.0.as_ref().map_or(0, |tls| tls.unsent.len())
    }
}

impl BenchTlsSession {
    fn decrypt(&mut self, input: &mut FrameInputBuffer, n: usize) -> io::Result<()> {
        let mut records = self.received.get(..n).unwrap_or_default();
        while !records.is_empty() && self.session.read_tls(&mut records)? > 0 {
            self.session
                .process_new_packets()
                .map_err(io::Error::other)?;
            loop {
                match self.session.reader().read(input.space()) {
                    Ok(n) if n > 0 => input.filled(n),
                    Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
                    _ => break,
                }
            }
        }
        if n == self.received.len() && n < BUSY_MAX {
            self.received.resize(2 * n, 0);
        }
        Ok(())
    }
}
