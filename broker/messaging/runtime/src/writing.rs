//! Socket writes: one send call per connection and event loop iteration (turn). Small sends are
//! combined into one batch.

use super::conn::Conn;
use super::contract::{ConnId, ConnectionOutput, Now, PerCoreBrokerEngine, PerCoreStorageIo};
use super::core::PerCoreEventLoop;
use super::queues::STRETCH_US;
use super::reactor::{SLOT, SocketCallBatch};
use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendFlags};
use std::io::{self, IoSlice, Write};
use std::net::TcpStream;
use vela_security::tls::{MAX_WRITE, TlsScratchBuffer, TlsSession};
use vela_system::sockets::{SocketBufferQuota, first_bytes};

/// Maximum bytes sent to one connection before other connections are served.
const SEND_BUDGET: usize = 1024 * 1024;
/// Maximum number of buffers per `sendmsg` call.
const SLICES: usize = 64;

/// The result of sending a connection's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SocketSendResult {
    /// All output was sent.
    All,
    /// The socket accepts no more data for now.
    Blocked,
    /// The connection has used its send budget for this loop iteration, and has more output.
    More,
    /// The socket failed.
    End,
}

/// A socket writer that writes no more than the socket's share of the kernel buffer budget allows.
struct BufferLimitedSocketWriter<'a> {
    stream: &'a TcpStream,
    share: &'a mut SocketBufferQuota,
}

impl Write for BufferLimitedSocketWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        self.share.send(slices, |slices| {
            Ok(rustix::net::sendmsg(
                self.stream,
                slices,
                &mut SendAncillaryBuffer::default(),
                flags,
            )?)
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Copies all output into `slot`. Returns the number of bytes, or 0 if the output does not fit.
fn gather(output: &impl ConnectionOutput, slot: &mut [u8]) -> usize {
    let mut slices = [IoSlice::new(&[]); SLICES];
    let count = output.io_slices(&mut slices);
    let mut at = 0;
    for slice in slices.iter().take(count) {
        let Some(space) = slot.get_mut(at..at + slice.len()) else {
            return 0;
        };
        space.copy_from_slice(slice);
        at += slice.len();
    }
    if at == output.queued() { at } else { 0 }
}

/// Sends a connection's output, and notifies the engine.
fn send<E: PerCoreBrokerEngine>(
    conn: &mut Conn,
    engine: &mut E,
    scratch: &mut TlsScratchBuffer,
    now: Now,
) -> SocketSendResult {
    let Some((id, output)) = conn.id.and_then(|id| Some((id, engine.output(id)?))) else {
        return SocketSendResult::End;
    };
    let (mut total, socket) = (
        0,
        &mut BufferLimitedSocketWriter {
            stream: &conn.stream,
            share: &mut conn.share,
        },
    );
    let outcome = match &mut conn.tls {
        Some(tls) => send_tls(tls, socket, scratch, output, &mut total),
        None => send_plain(socket, output, &mut total),
    };
    if total > 0 {
        engine.sent(id, now);
    }
    outcome.unwrap_or_else(|error| match error.kind() {
        io::ErrorKind::WouldBlock => SocketSendResult::Blocked,
        _ => SocketSendResult::End,
    })
}

/// Sends output without TLS, in as few system calls as possible, and adds the sent bytes to
/// `total`.
fn send_plain(
    socket: &mut BufferLimitedSocketWriter<'_>,
    output: &mut impl ConnectionOutput,
    total: &mut usize,
) -> io::Result<SocketSendResult> {
    while *total < SEND_BUDGET {
        let mut slices = [IoSlice::new(&[]); SLICES];
        let count = output.io_slices(&mut slices);
        if count == 0 {
            return Ok(SocketSendResult::All);
        }
        match socket.write_vectored(slices.get(..count).unwrap_or_default()) {
            Ok(n) if n > 0 => {
                output.consume(n);
                *total += n;
            }
            // No bytes sent and no error: treated like a full buffer.
            Ok(_) => return Ok(SocketSendResult::Blocked),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(SocketSendResult::More)
}

/// Sends output through TLS. Output counts as sent once it is encrypted.
fn send_tls(
    tls: &mut TlsSession,
    socket: &mut BufferLimitedSocketWriter<'_>,
    scratch: &mut TlsScratchBuffer,
    output: &mut impl ConnectionOutput,
    total: &mut usize,
) -> io::Result<SocketSendResult> {
    *total += tls.flush(&mut *socket)?;
    while !tls.wants_write() {
        let mut slices = [IoSlice::new(&[]); SLICES];
        let taken = match output.io_slices(&mut slices) {
            0 => return Ok(SocketSendResult::All),
            _ if *total >= SEND_BUDGET => return Ok(SocketSendResult::More),
            count => {
                // Encrypt only as much as the socket accepts, because buffered TLS records are not
                // counted as output memory.
                let room = socket.share.send_room(output.queued().min(MAX_WRITE))?;
                let slices = slices.get(..count).unwrap_or_default();
                match room < output.queued().min(MAX_WRITE) {
                    true => tls.write(&mut *socket, scratch, &first_bytes(slices, room))?,
                    false => tls.write(&mut *socket, scratch, slices)?,
                }
            }
        };
        output.consume(taken);
        *total += taken;
    }
    Ok(SocketSendResult::Blocked)
}

impl<E: PerCoreBrokerEngine, S: PerCoreStorageIo<E>> PerCoreEventLoop<E, S> {
    /// Sends the output of the connections `ids`, which may contain duplicates. Connections that
    /// exceed the time budget are queued for the next loop iteration.
    pub(super) fn flush_all(&mut self, mut ids: impl Iterator<Item = ConnId>, now: Now) {
        let mut calls = std::mem::take(&mut self.calls);
        let mut until_us = None;
        while let Some(id) = ids.next() {
            let us = self.clock.us();
            if us >= *until_us.get_or_insert(us + STRETCH_US) {
                // Queue the remaining connections ahead of the connections that were just served.
                (self.queues.unflushed).splice(..0, std::iter::once(id).chain(ids));
                break;
            }
            let Some(key) = self.key_of(id) else {
                continue;
            };
            let Some(conn) = self.conns.get_mut(key) else {
                continue;
            };
            if conn.write_blocked || conn.sending {
                continue;
            }
            let Some(output) = self.engine.output(id) else {
                continue;
            };
            match output.queued() {
                // Always flush a TLS connection, because encrypted records may be buffered even if
                // the engine has no more output.
                _ if conn.tls.is_some() => self.flush(key, now),
                0 => {}
                // Batch a small send only if all of it may be written. Otherwise the unbatched send
                // below handles the blocked socket.
                bytes @ 1..=SLOT if conn.share.send_room(bytes).is_ok_and(|room| room == bytes) => {
                    conn.sending = true;
                    calls.send(key, conn.socket(), |slot| gather(output, slot));
                    if calls.is_full() {
                        self.execute_send_batch(&mut calls, now);
                    }
                }
                _ => self.flush(key, now),
            }
        }
        self.execute_send_batch(&mut calls, now);
        self.calls = calls;
    }

    fn execute_send_batch(&mut self, calls: &mut SocketCallBatch, now: Now) {
        if calls.is_empty() {
            return;
        }
        self.reactor.execute_batch(calls);
        // All sent bytes are consumed first, because the engine may add output when it is notified.
        for done in calls.outcomes() {
            let Some(conn) = self.conns.get_mut(done.key) else {
                continue;
            };
            conn.sending = false;
            conn.share.sent(done.bytes.len());
            if let Some(output) = conn.id.and_then(|id| self.engine.output(id)) {
                output.consume(done.bytes.len());
            }
        }
        for done in calls.outcomes() {
            let key = done.key;
            let Some(id) = self.conns.get(key).and_then(|conn| conn.id) else {
                continue;
            };
            if !done.bytes.is_empty() {
                self.engine.sent(id, now);
            }
            match done.result {
                // If the output did not fit in the batched call's buffer or was sent only partly,
                // an unbatched send handles the rest.
                Ok(_) | Err(Errno::AGAIN | Errno::INTR) => {
                    if self.engine.output(id).is_some_and(|out| out.queued() > 0) {
                        self.flush(key, now);
                    }
                }
                Err(_) => self.drop_conn(key, now),
            }
        }
        calls.clear();
    }

    /// Sends as much as a blocked socket accepts. The kernel reports writability only when a third
    /// of the buffer is free, and until then a slow peer would look like a stalled peer.
    pub(super) fn retry_blocked_send(&mut self, key: usize, now: Now) {
        let Some(conn) = self.conns.get_mut(key).filter(|conn| conn.write_blocked) else {
            return;
        };
        match (
            send(conn, &mut self.engine, &mut self.tls_scratch, now),
            conn.id,
        ) {
            (SocketSendResult::End, _) | (_, None) => self.drop_conn(key, now),
            // Further output waits for the socket's writable event, which is still requested.
            (SocketSendResult::All, _) => {}
            (_, Some(id)) => self.engine.blocked(id, now),
        }
    }

    /// Sends one connection's output. Any remainder is sent when the socket becomes writable, or in
    /// the next loop iteration.
    pub(super) fn flush(&mut self, key: usize, now: Now) {
        let Some(conn) = self.conns.get_mut(key).filter(|conn| !conn.write_blocked) else {
            return;
        };
        match send(conn, &mut self.engine, &mut self.tls_scratch, now) {
            SocketSendResult::All => {}
            SocketSendResult::More => {
                if let Some(id) = conn.id {
                    self.queues.unflushed.push(id);
                }
            }
            SocketSendResult::Blocked => {
                conn.write_blocked = true;
                self.reactor.arm_write(conn.token, conn.socket());
                if let Some(id) = conn.id {
                    self.engine.blocked(id, now);
                }
                self.watch(key, now);
            }
            SocketSendResult::End => self.drop_conn(key, now),
        }
    }
}
