//! The TLS state of one connection over a non-blocking socket.
//!
//! This module uses the unbuffered API of rustls: ciphertext passes through the thread's
//! [`TlsScratchBuffer`] buffer, and a connection keeps only leftover bytes. An idle connection therefore has
//! no buffer, and the buffers of other connections are counted as broker memory.

use std::io::{self, IoSlice, Read, Write};
use std::sync::Arc;
use std::{fmt, mem};
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::server::UnbufferedServerConnection;
use tokio_rustls::rustls::unbuffered::{ConnectionState, EncodeError, EncodeTlsData};
use vela_engine::principal::PeerCertificate;
use vela_limiter::{Holder, MemoryLimiter};

/// Length of a TLS record header: type, version and length.
const HEADER: usize = 5;
/// Maximum plaintext size of one TLS record, in bytes.
pub(super) const FRAGMENT: usize = 16 * 1024;
/// Maximum size of a TLS record on the wire (RFC 5246, 6.2.3). A read fetches at most this much
/// more than its caller consumes.
const MAX_RECORD: usize = 18 * 1024 + 5;
/// Maximum plaintext bytes encrypted at once. No more is encrypted until the socket has accepted
/// the ciphertext.
pub const MAX_WRITE: usize = 64 * 1024;
/// Extra buffer space for record headers, authentication tags and a key update.
const WRITE_OVERHEAD: usize = 1024;
/// Maximum bytes that a client may send during its handshake, including certificates. Beyond that,
/// the connection is closed.
const MAX_HANDSHAKE: usize = 24 * 1024;

/// A scratch buffer that the TLS connections of one thread share.
#[derive(Default)]
pub struct TlsScratchBuffer(Vec<u8>);

impl TlsScratchBuffer {
    fn get(&mut self, len: usize) -> &mut [u8] {
        if self.0.len() < len {
            self.0.resize(len, 0);
        }
        self.0.split_at_mut(len).0
    }
}

/// The byte counts of one TLS read.
#[derive(Debug, Clone, Copy)]
pub struct TlsReadProgress {
    /// Number of bytes read from the socket.
    pub received: usize,
    /// Number of plaintext bytes returned to the caller. May be 0 while a record is incomplete.
    pub plaintext: usize,
}

/// The TLS state of one connection. Protocol errors have the kind `InvalidData`; after any error
/// but `WouldBlock` and `Interrupted` the session is unusable.
pub struct TlsSession {
    connection: UnbufferedServerConnection,
    /// The received part of an incomplete record or handshake message.
    incomplete: Vec<u8>,
    /// Decrypted plaintext that did not fit in the caller's buffer.
    unread: Vec<u8>,
    /// Ciphertext that the socket has not accepted yet.
    unsent: Vec<u8>,
    handshake_bytes: usize,
    peer_closed: bool,
    /// True once rustls has rejected a record. rustls may then hold offsets into discarded input,
    /// and must not be called again.
    failed: bool,
    limiter: Arc<MemoryLimiter>,
    /// The total size of the buffers `incomplete`, `unread` and `unsent`, as last reported to the
    /// memory limiter.
    charged: usize,
}

impl TlsSession {
    /// Creates a session that has not yet performed its handshake.
    pub fn new(config: Arc<ServerConfig>, limiter: Arc<MemoryLimiter>) -> io::Result<Self> {
        Ok(Self {
            connection: UnbufferedServerConnection::new(config).map_err(invalid)?,
            incomplete: Vec::new(),
            unread: Vec::new(),
            unsent: Vec::new(),
            handshake_bytes: 0,
            peer_closed: false,
            failed: false,
            limiter,
            charged: 0,
        })
    }

    /// Advances the handshake as far as the socket allows. On `WouldBlock`, call again when the
    /// socket is writable if [`Self::wants_write`] is true, or else when it is readable.
    pub fn handshake(&mut self, mut socket: impl Read + Write) -> io::Result<()> {
        let mut buffer = [0; 4096];
        loop {
            self.flush(&mut socket)?;
            if !self.connection.is_handshaking() {
                return Ok(());
            }
            let allowed = buffer.len().min(MAX_HANDSHAKE - self.handshake_bytes);
            if allowed == 0 {
                return Err(invalid(format!("it is longer than {MAX_HANDSHAKE} bytes")));
            }
            let received = self.receive(&mut socket, buffer.split_at_mut(allowed).0)?;
            self.handshake_bytes += received;
            let mut records = [&self.incomplete, buffer.split_at(received).0].concat();
            self.decrypt(&mut socket, &mut records, &mut [])?;
        }
    }

    /// Returns the client's verified certificate, once the handshake is complete.
    pub fn peer_certificate(&self) -> Option<PeerCertificate> {
        let leaf = self.connection.peer_certificates()?.first()?;
        Some(PeerCertificate(Arc::from(leaf.as_ref())))
    }

    /// Returns whether the next read will return buffered plaintext or end of stream, which socket
    /// readiness will not signal.
    pub fn has_unread(&self) -> bool {
        !self.unread.is_empty() || self.peer_closed
    }

    /// Returns whether TLS records are waiting to be written to the socket.
    pub fn wants_write(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Returns the minimum number of bytes still needed to complete the current record, or `None`
    /// between records.
    pub fn missing(&self) -> Option<usize> {
        let total = match self.incomplete.as_slice() {
            [] => return None,
            [_, _, _, high, low, ..] => HEADER + usize::from(u16::from_be_bytes([*high, *low])),
            _ => HEADER,
        };
        Some(total.saturating_sub(self.incomplete.len()))
    }

    /// Fills `into` from leftover plaintext and from one read of the socket. End of stream is
    /// reported as `UnexpectedEof` with or without close_notify, because protocol frames carry
    /// their own length.
    pub fn read(
        &mut self,
        mut socket: impl Read + Write,
        scratch: &mut TlsScratchBuffer,
        mut into: &mut [u8],
    ) -> io::Result<TlsReadProgress> {
        self.check()?;
        let mut progress = TlsReadProgress {
            received: 0,
            plaintext: into.write(&self.unread)?,
        };
        if progress.plaintext > 0 {
            self.unread = self.unread.split_off(progress.plaintext);
            self.charge();
        }
        if into.is_empty() {
            return Ok(progress);
        }
        let kept = self.incomplete.len();
        if kept > MAX_RECORD {
            return Err(invalid(
                "a message after the handshake is longer than a record",
            ));
        }
        let buffer = scratch.get(into.len() + MAX_RECORD);
        let (front, space) = buffer.split_at_mut(kept);
        progress.received = match self.receive(&mut socket, space) {
            Ok(received) => received,
            // Return the plaintext first. The next read will hit the end of the stream again.
            Err(_) if progress.plaintext > 0 => return Ok(progress),
            Err(error) => return Err(error),
        };
        front.copy_from_slice(&self.incomplete);
        let records = buffer.split_at_mut(kept + progress.received).0;
        progress.plaintext += self.decrypt(socket, records, into)?;
        Ok(progress)
    }

    fn check(&self) -> io::Result<()> {
        match self.failed {
            true => Err(invalid("an earlier record was refused")),
            false => Ok(()),
        }
    }

    fn receive(&self, mut socket: impl Read, into: &mut [u8]) -> io::Result<usize> {
        match if self.peer_closed {
            0
        } else {
            socket.read(into)?
        } {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            received => Ok(received),
        }
    }

    /// Processes all complete records and keeps the rest. Returns the number of plaintext bytes
    /// written to `into`.
    fn decrypt(
        &mut self,
        socket: impl Write,
        mut records: &mut [u8],
        mut into: &mut [u8],
    ) -> io::Result<usize> {
        let (mut plaintext, mut more) = (0, true);
        while more {
            let status = self.connection.process_tls_records(records);
            let mut used = status.discard;
            match status.state {
                Ok(ConnectionState::ReadTraffic(mut traffic)) => {
                    while let Some(record) = traffic.next_record().transpose().map_err(invalid)? {
                        let taken = into.write(record.payload)?;
                        self.unread
                            .extend_from_slice(record.payload.split_at(taken).1);
                        plaintext += taken;
                        used += record.discard;
                    }
                }
                Ok(ConnectionState::EncodeTlsData(message)) => append(message, &mut self.unsent)?,
                Ok(ConnectionState::TransmitTlsData(transmit)) => transmit.done(),
                Ok(ConnectionState::PeerClosed) => self.peer_closed = true,
                Ok(_) => more = false,
                Err(error) => {
                    // The error is returned whether or not the alert reaches the peer.
                    let _ = self.send_alert(socket);
                    self.failed = true;
                    return Err(invalid(error));
                }
            }
            records = mem::take(&mut records).get_mut(used..).unwrap_or_default();
        }
        self.incomplete = match self.peer_closed {
            true => Vec::new(),
            false => records.to_vec(),
        };
        self.unread.shrink_to_fit();
        self.charge();
        Ok(plaintext)
    }

    fn send_alert(&mut self, socket: impl Write) -> io::Result<usize> {
        // While rustls has pending output, it does not read its input. This matters because it must
        // not see the input again after an error.
        while self.connection.wants_write()
            && let Ok(ConnectionState::EncodeTlsData(alert)) =
                self.connection.process_tls_records(&mut []).state
        {
            append(alert, &mut self.unsent)?;
        }
        self.flush(socket)
    }

    /// Sends the ciphertext left over from earlier writes, and returns its size. Fails with
    /// `WouldBlock` if some is still left.
    pub fn flush(&mut self, socket: impl Write) -> io::Result<usize> {
        self.check()?;
        let unsent = mem::take(&mut self.unsent);
        self.send(socket, &unsent)?;
        match self.wants_write() {
            true => Err(io::ErrorKind::WouldBlock.into()),
            false => Ok(unsent.len()),
        }
    }

    /// Encrypts and sends the beginning of `parts`, and returns how many bytes were consumed.
    /// Ciphertext that the socket did not accept is sent by the next write or flush.
    pub fn write(
        &mut self,
        mut socket: impl Write,
        scratch: &mut TlsScratchBuffer,
        parts: &[IoSlice<'_>],
    ) -> io::Result<usize> {
        self.flush(&mut socket)?;
        let (gathered, records) = scratch
            .get(2 * MAX_WRITE + WRITE_OVERHEAD)
            .split_at_mut(MAX_WRITE);
        let plaintext = match parts {
            [first, rest @ ..] if rest.is_empty() || first.len() >= 2 * FRAGMENT => {
                first.split_at(first.len().min(MAX_WRITE)).0
            }
            // A record and a system call for each small part would cost more than this copy.
            _ => {
                let len = (&mut *gathered).write_vectored(parts)?;
                gathered.split_at(len).0
            }
        };
        let state = self
            .connection
            .process_tls_records(&mut self.incomplete)
            .state;
        let ConnectionState::WriteTraffic(mut traffic) = state.map_err(invalid)? else {
            return Err(io::ErrorKind::NotConnected.into());
        };
        let len = traffic.encrypt(plaintext, records).map_err(invalid)?;
        self.send(socket, records.split_at(len).0)?;
        Ok(plaintext.len())
    }

    /// Sends close_notify, if the socket accepts it without blocking.
    pub fn close(&mut self, mut socket: impl Write) -> io::Result<()> {
        self.flush(&mut socket)?;
        let mut record = [0; WRITE_OVERHEAD];
        let state = self
            .connection
            .process_tls_records(&mut self.incomplete)
            .state;
        if let Ok(ConnectionState::WriteTraffic(mut traffic)) = state {
            let len = traffic.queue_close_notify(&mut record).map_err(invalid)?;
            self.send(socket, record.split_at(len).0)?;
        }
        Ok(())
    }

    /// Sends as much as the socket accepts, and keeps the rest.
    fn send(&mut self, mut socket: impl Write, mut records: &[u8]) -> io::Result<()> {
        while !records.is_empty() {
            match socket.write(records) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(sent) => records = records.split_at(sent).1,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.unsent = records.to_vec();
        self.charge();
        Ok(())
    }

    /// Reports the size of the TLS buffers to the memory limiter. They do not count toward the
    /// limit on inbound frames, because that limit pauses reading, and only reading can free an
    /// incomplete TLS record.
    fn charge(&mut self) {
        self.set_charge(
            self.incomplete.capacity() + self.unread.capacity() + self.unsent.capacity(),
        );
    }

    fn set_charge(&mut self, bytes: usize) {
        let before = mem::replace(&mut self.charged, bytes);
        if bytes != before {
            let memory = self.limiter.memory();
            match bytes.checked_sub(before) {
                Some(more) => memory.allocated(Holder::Tls, more),
                None => memory.released(Holder::Tls, before - bytes),
            }
            self.limiter.reconsider();
        }
    }
}

impl Drop for TlsSession {
    fn drop(&mut self) {
        self.set_charge(0);
    }
}

impl fmt::Debug for TlsSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsSession")
            .field("charged", &self.charged)
            .finish_non_exhaustive()
    }
}

/// Appends a record generated by rustls. rustls reveals the record's size only by rejecting a
/// buffer that is too small.
fn append<Side>(mut message: EncodeTlsData<'_, Side>, output: &mut Vec<u8>) -> io::Result<()> {
    if let Err(EncodeError::InsufficientSize(size)) = message.encode(&mut []) {
        let start = output.len();
        output.resize(start + size.required_size, 0);
        message
            .encode(output.split_at_mut(start).1)
            .map_err(invalid)?;
    }
    Ok(())
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
