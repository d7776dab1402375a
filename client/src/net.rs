//! The client's socket IO, with one reader task and one writer task per connection.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use vela_codec::{Cumulation, FrameDecoder, Sizes};

use crate::core::ConnKey;
use crate::driver::ClientDriver;
use crate::error::{Error, Result};

/// Number of bytes collected for one write. The last buffer may exceed this limit.
const WRITE_BYTES: usize = 512 * 1024;

/// Maximum number of buffers in one vectored write.
const WRITE_PIECES: usize = 64;

/// Maximum size in bytes of an accepted frame, the same as in the state machine's connections.
const MAX_FRAME: usize = 256 * 1024 * 1024;

/// The first bytes of a TLS alert, which a TLS port sends in response to a plain CONNECT. Read as a
/// frame size, they exceed [`MAX_FRAME`].
const TLS_ALERT: [u8; 2] = [0x15, 0x03];

pub(crate) type BoxedReadHalf = Box<dyn AsyncRead + Send + Unpin>;
pub(crate) type BoxedWriteHalf = Box<dyn AsyncWrite + Send + Unpin>;

/// A future that opens a stream to a broker and yields its read half and write half.
pub type StreamFuture<'a> =
    Pin<Box<dyn Future<Output = io::Result<(BoxedReadHalf, BoxedWriteHalf)>> + Send + 'a>>;

/// Provides streams to additional brokers for
/// [`ClientBuilder::other_brokers`](crate::ClientBuilder::other_brokers).
pub trait OtherBrokers: Send + Sync {
    /// Returns a name for the broker that currently serves `topic`, or `None` for the broker of the
    /// client's own connection. The client is locked during the call, so it must not block.
    fn broker_of(&self, topic: &str) -> Option<String>;
    /// Opens a stream of the binary protocol to the broker of that name.
    fn open<'a>(&'a self, broker: &'a str) -> StreamFuture<'a>;
}

/// A connection that the application has supplied to the client.
pub(crate) struct UserSuppliedConnection {
    stream: Mutex<Option<(BoxedReadHalf, BoxedWriteHalf)>>,
    /// The placeholder URL that stands for the stream supplied by the application, and the
    /// application's provider of streams to all other brokers.
    pub(crate) others: Option<(String, Arc<dyn OtherBrokers>)>,
}

impl UserSuppliedConnection {
    pub(crate) fn new(reader: BoxedReadHalf, writer: BoxedWriteHalf) -> Self {
        Self {
            stream: Mutex::new(Some((reader, writer))),
            others: None,
        }
    }

    /// Returns the application's provider of streams to other brokers, unless `url` refers to the
    /// main stream that it supplied.
    fn other(&self, url: &str) -> Option<&dyn OtherBrokers> {
        let (own, others) = self.others.as_ref()?;
        (url != own).then_some(&**others)
    }

    async fn open(&self, url: &str) -> Result<(BoxedReadHalf, BoxedWriteHalf)> {
        if let Some(others) = self.other(url) {
            let opened = others.open(url).await;
            return opened.map_err(|error| Error::Connection(error.to_string()));
        }
        let mut stream = self.stream.lock().unwrap_or_else(PoisonError::into_inner);
        stream.take().ok_or(Error::Closed("the connection"))
    }
}

/// The notifications for a connection's reader and writer tasks.
#[derive(Default)]
pub(crate) struct ConnectionTaskSignals {
    /// Signals the writer task that there is output.
    pub(crate) output: Notify,
    ended: Notify,
    closed: AtomicBool,
}

impl ConnectionTaskSignals {
    /// Stops the connection's reader and writer tasks.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.output.notify_one();
        self.ended.notify_one();
    }

    fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }
}

/// Runs a connection: connects, reads and writes until it ends, and then reports the loss to the
/// state machine.
pub(crate) async fn run(
    shared: Arc<ClientDriver>,
    conn: ConnKey,
    url: String,
    wakers: Arc<ConnectionTaskSignals>,
) {
    let connecting = tokio::time::timeout(shared.connection_timeout, connect(&shared, &url));
    let mut refusal = None;
    let why = match connecting.await {
        Err(_) => format!("{url}: no connection within connection_timeout"),
        Ok(Err(Error::Connection(why))) => format!("{url}: {why}"),
        Ok(Err(Error::Tls(why))) if !why.to_lowercase().contains("certificate") => {
            format!(
                "{url}: TLS: {why}; check the address: {}",
                crate::ports::BINARY
            )
        }
        Ok(Err(error)) => format!("{url}: {error}"),
        Ok(Ok((reader, writer))) => {
            tracing::debug!(url, "connected");
            let writing = shared.runtime.spawn(write(
                Arc::clone(&shared),
                conn,
                writer,
                Arc::clone(&wakers),
            ));
            shared.with(|inner, now| inner.machine.connected(now, conn));
            let end = tokio::select! {
                end = read(&shared, conn, reader) => end,
                () = wakers.ended.notified() => Ok(()),
            };
            wakers.close();
            drop(writing.await);
            refusal = match &end {
                Err(Error::Tls(why)) => Some(Error::Tls(format!("{url}: {why}"))),
                Err(Error::Config {
                    setting, reason, ..
                }) => Some(Error::Config {
                    setting,
                    value: url.clone(),
                    reason: reason.clone(),
                }),
                _ => None,
            };
            match end {
                Ok(()) => format!("{url}: closed by the broker"),
                Err(Error::Connection(why) | Error::Tls(why)) => format!("{url}: {why}"),
                Err(error) => format!("{url}: {error}"),
            }
        }
    };
    tracing::debug!(%why, "connection ended");
    shared.with(|inner, now| {
        inner.forget_conn(conn);
        match refusal {
            Some(error) => inner.machine.connection_refused(now, conn, &error),
            None => inner.machine.connection_lost(now, conn, why),
        }
    });
    if (shared.provided.as_ref()).is_some_and(|provided| provided.other(&url).is_none()) {
        shared.close();
    }
}

pub(crate) async fn connect(
    shared: &ClientDriver,
    url: &str,
) -> Result<(BoxedReadHalf, BoxedWriteHalf)> {
    if let Some(provided) = &shared.provided {
        return provided.open(url).await;
    }
    let (scheme, address) = url
        .split_once("://")
        .ok_or_else(|| Error::Connection("no URL of a broker".into()))?;
    open(shared, address.trim_end_matches('/'), scheme != "pulsar").await
}

/// Opens a TCP stream to `host:port`, using the client's TLS settings if `secure` is set.
pub(crate) async fn open(
    shared: &ClientDriver,
    address: &str,
    secure: bool,
) -> Result<(BoxedReadHalf, BoxedWriteHalf)> {
    let fault = |error: io::Error| Error::Connection(error.to_string());
    let stream = TcpStream::connect(address).await.map_err(fault)?;
    stream.set_nodelay(true).map_err(fault)?;
    if !secure {
        let (reader, writer) = stream.into_split();
        return Ok((Box::new(reader), Box::new(writer)));
    }
    let tls = shared.tls.as_ref();
    let tls = tls.ok_or_else(|| Error::Tls("TLS is not set up for this client".into()))?;
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let stream = tls.current().connect(stream, host).await?;
    let (reader, writer) = tokio::io::split(stream);
    Ok((Box::new(reader), Box::new(writer)))
}

/// Fails if the first bytes from a port show that it serves another protocol.
fn check_protocol(start: &[u8]) -> Result<()> {
    if start.starts_with(&TLS_ALERT) {
        return Err(Error::Tls(format!(
            "this port expects TLS; write the URL with pulsar+ssl://; {}",
            crate::ports::BINARY
        )));
    }
    if start.starts_with(b"HTTP") {
        return Err(Error::Config {
            setting: "service_url",
            value: String::new(),
            reason: format!("this is a web port; {}", crate::ports::BINARY),
        });
    }
    Ok(())
}

async fn read(shared: &Arc<ClientDriver>, conn: ConnKey, mut reader: BoxedReadHalf) -> Result<()> {
    let fault = |error: io::Error| Error::Connection(error.to_string());
    let mut decoder = FrameDecoder::new(MAX_FRAME);
    let mut cumulation = Cumulation::new(Sizes::default(), None);
    let mut frames = Vec::new();
    let mut first_read = true;
    loop {
        if let Some(space) = decoder.space() {
            let n = reader.read(space).await.map_err(fault)?;
            if n == 0 {
                return Ok(());
            }
            decoder.advance(n);
        } else {
            let space = cumulation.space();
            let n = reader.read(space).await.map_err(fault)?;
            if n == 0 {
                return Ok(());
            }
            if std::mem::take(&mut first_read) {
                check_protocol(space.get(..n).unwrap_or_default())?;
            }
            decoder.push(cumulation.read(n));
        }
        let end = loop {
            match decoder.next_frame() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break Ok(()),
                Err(error) => break Err(Error::Protocol(error.to_string())),
            }
        };
        decoder.settle(None);
        if !frames.is_empty() {
            shared.with(|inner, now| {
                for frame in frames.drain(..) {
                    inner.machine.handle_frame(now, conn, &frame);
                }
            });
        }
        end?;
    }
}

async fn write(
    shared: Arc<ClientDriver>,
    conn: ConnKey,
    mut writer: BoxedWriteHalf,
    wakers: Arc<ConnectionTaskSignals>,
) {
    let mut pieces = Vec::new();
    while !wakers.is_closed() {
        let some = shared.with(|inner, _| inner.machine.transmit(conn, WRITE_BYTES, &mut pieces));
        if !some {
            wakers.output.notified().await;
            continue;
        }
        let end = tokio::select! {
            end = write_all(&mut writer, &mut pieces) => end,
            // A write blocked on a full socket must not delay closing.
            () = closed(&wakers) => return,
        };
        if end.is_err() {
            // Wake the reader task, which reports the loss of the connection.
            return wakers.ended.notify_one();
        }
        pieces.clear();
    }
    // The connection is closing anyway, so a shutdown error is ignored.
    drop(writer.shutdown().await);
}

/// Waits until the connection is closed, ignoring notifications of new output.
async fn closed(wakers: &ConnectionTaskSignals) {
    while !wakers.is_closed() {
        wakers.output.notified().await;
    }
}

async fn write_all(writer: &mut BoxedWriteHalf, pieces: &mut [Bytes]) -> io::Result<()> {
    let mut first = 0;
    while first < pieces.len() {
        let rest = pieces.get(first..).unwrap_or_default();
        let slices: Vec<IoSlice<'_>> = rest
            .iter()
            .take(WRITE_PIECES)
            .map(|piece| IoSlice::new(piece))
            .collect();
        let mut written = writer.write_vectored(&slices).await?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        while let Some(piece) = pieces.get_mut(first).filter(|piece| piece.len() <= written) {
            written -= piece.len();
            first += 1;
        }
        if let Some(piece) = pieces.get_mut(first) {
            piece.advance(written);
        }
    }
    writer.flush().await
}
