//! Reads and writes WebSocket messages (RFC 6455), using tungstenite only for frame headers.
//!
//! tungstenite's own reader and writer allocate a message as soon as its header arrives, and keep a
//! buffer of the largest message for the socket's lifetime. This module reserves memory for a
//! message first, and keeps no buffer afterwards.

use super::WebSocketCloseReason;
use crate::gateway::fields::BASE64;
use crate::gateway::memory::{
    GatewayMemoryReservation, GatewayRequestMemoryAccount, SEND_OVERHEAD,
};
use base64::Engine as _;
use std::io::{self, Cursor, Read};
use std::sync::Arc;
use tokio::io::{
    AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter,
};
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};

/// Maximum length of a WebSocket frame header, in bytes.
const HEADER_MAX: usize = 14;
/// Maximum payload length of a control frame, in bytes.
const CONTROL_MAX: usize = 125;
/// Number of payload bytes that are base64-encoded at a time. A multiple of 3, so that only the
/// last piece is padded.
const BASE64_PIECE: usize = 24 << 10;
/// The `raw` argument of [`WebSocketFrameWriter::frame`] for a frame that has no bytes to encode as
/// base64.
pub(super) const NOTHING: (&[u8], usize) = (&[], 0);

pub(super) enum IncomingWebSocketFrame {
    Text(String, GatewayMemoryReservation),
    Ping(Vec<u8>),
    /// A pong, a binary message, or a fragment that is not the last.
    Other,
}

/// A fragmented message whose last fragment has not arrived yet.
struct FragmentedWebSocketMessage {
    is_text: bool,
    bytes: Vec<u8>,
    charge: GatewayMemoryReservation,
}

pub(super) struct WebSocketFrameReader<R> {
    stream: BufReader<R>,
    account: Arc<GatewayRequestMemoryAccount>,
    /// Maximum message size in bytes (`webSocketMaxTextFrameSize`).
    most: usize,
    unfinished: Option<FragmentedWebSocketMessage>,
}

fn violation(text: &str) -> WebSocketCloseReason {
    WebSocketCloseReason::Close(CloseCode::Protocol, text.to_owned())
}

impl<R: AsyncRead + Unpin> WebSocketFrameReader<R> {
    pub(super) fn new(stream: R, account: Arc<GatewayRequestMemoryAccount>, most: usize) -> Self {
        let stream = BufReader::new(stream);
        Self {
            stream,
            account,
            most,
            unfinished: None,
        }
    }

    /// Reads one frame. Not cancel-safe: if the future is dropped, only [`drain`](Self::drain) may
    /// be called afterwards.
    pub(super) async fn next(&mut self) -> Result<IncomingWebSocketFrame, WebSocketCloseReason> {
        let (header, len) = self.header().await?;
        let Some(mask) = header.mask else {
            return Err(violation("A client must mask its frames"));
        };
        if header.rsv1 || header.rsv2 || header.rsv3 {
            return Err(violation("No extension was agreed on"));
        }
        match header.opcode {
            OpCode::Data(kind) => self.data(kind, header.is_final, len, mask).await,
            OpCode::Control(_) if !header.is_final || len > CONTROL_MAX => Err(violation(
                "A control frame must be whole, and have 125 bytes at most",
            )),
            OpCode::Control(kind) => {
                let mut payload = Vec::new();
                self.payload(len, mask, &mut payload).await?;
                match kind {
                    Control::Ping => Ok(IncomingWebSocketFrame::Ping(payload)),
                    Control::Close => Err(answer_to_close(&payload)),
                    Control::Pong | Control::Reserved(_) => Ok(IncomingWebSocketFrame::Other),
                }
            }
        }
    }

    async fn header(&mut self) -> Result<(FrameHeader, usize), WebSocketCloseReason> {
        // Accumulates a header that is split across buffer refills.
        let mut bytes = Vec::new();
        loop {
            let (before, buffered) = (bytes.len(), self.stream.fill_buf().await?);
            if buffered.is_empty() {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
            bytes.extend_from_slice(buffered.get(..HEADER_MAX).unwrap_or(buffered));
            let mut cursor = Cursor::new(&bytes);
            let parsed = FrameHeader::parse(&mut cursor);
            if let Some((header, len)) = parsed.map_err(|error| violation(&error.to_string()))? {
                self.stream.consume(cursor.position() as usize - before);
                return Ok((header, usize::try_from(len).unwrap_or(usize::MAX)));
            }
            self.stream.consume(bytes.len() - before);
        }
    }

    async fn payload(&mut self, len: usize, mask: [u8; 4], into: &mut Vec<u8>) -> io::Result<()> {
        let start = into.len();
        into.reserve_exact(len);
        let mut rest = (&mut self.stream).take(len as u64);
        while rest.limit() > 0 {
            match rest.read_buf(into).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                read => self.account.note_moved(read),
            }
        }
        unmask(into.split_at_mut(start).1, mask);
        Ok(())
    }

    async fn data(
        &mut self,
        kind: Data,
        is_final: bool,
        len: usize,
        mask: [u8; 4],
    ) -> Result<IncomingWebSocketFrame, WebSocketCloseReason> {
        let before = self
            .unfinished
            .as_ref()
            .map_or(0, |message| message.bytes.len());
        if len > self.most - before {
            let text = format!(
                "A message may have at most {} bytes (webSocketMaxTextFrameSize)",
                self.most
            );
            return Err(WebSocketCloseReason::Close(CloseCode::Size, text));
        }
        let mut message = match (kind, self.unfinished.take()) {
            (Data::Continue, Some(message)) => message,
            (Data::Text | Data::Binary, None) => {
                // The size of a fragmented message is not yet known, so reserve the maximum size.
                // Sockets that held a partial reservation while waiting for more could deadlock.
                let size = if is_final { len } else { self.most };
                FragmentedWebSocketMessage {
                    is_text: kind == Data::Text,
                    charge: self.account.admit(size + SEND_OVERHEAD).await,
                    bytes: Vec::with_capacity(size),
                }
            }
            _ => return Err(violation("The fragments of a message are out of order")),
        };
        self.payload(len, mask, &mut message.bytes).await?;
        if !is_final {
            self.unfinished = Some(message);
            return Ok(IncomingWebSocketFrame::Other);
        }
        if kind == Data::Continue {
            message.charge = self.account.force(message.bytes.len() + SEND_OVERHEAD);
        }
        match message.is_text.then(|| String::from_utf8(message.bytes)) {
            Some(Ok(text)) => Ok(IncomingWebSocketFrame::Text(text, message.charge)),
            Some(Err(_)) => Err(WebSocketCloseReason::Close(
                CloseCode::Invalid,
                "A text message must be UTF-8".to_owned(),
            )),
            None => Ok(IncomingWebSocketFrame::Other),
        }
    }

    /// Discards input until the peer closes. Closing with unread bytes would reset the connection,
    /// and the peer could miss the close frame.
    pub(super) async fn drain(&mut self) -> io::Result<()> {
        self.unfinished = None;
        tokio::io::copy_buf(&mut self.stream, &mut tokio::io::sink())
            .await
            .map(drop)
    }
}

fn unmask(payload: &mut [u8], mask: [u8; 4]) {
    const FOUR_TIMES: u128 = 1 | 1 << 32 | 1 << 64 | 1 << 96;
    let wide = u128::from(u32::from_le_bytes(mask)) * FOUR_TIMES;
    let (words, rest) = payload.as_chunks_mut();
    for word in words {
        *word = (u128::from_le_bytes(*word) ^ wide).to_le_bytes();
    }
    for (byte, key) in rest.iter_mut().zip(&wide.to_le_bytes()) {
        *byte ^= key;
    }
}

/// Builds the reply to a close frame, which echoes the peer's close code.
fn answer_to_close(payload: &[u8]) -> WebSocketCloseReason {
    let parts = payload.split_first_chunk();
    match parts.map(|(code, reason)| (CloseCode::from(u16::from_be_bytes(*code)), reason)) {
        None if payload.is_empty() => WebSocketCloseReason::Close(CloseCode::Normal, String::new()),
        Some((code, reason)) if code.is_allowed() => match std::str::from_utf8(reason) {
            Ok(_) => WebSocketCloseReason::Close(code, String::new()),
            Err(_) => WebSocketCloseReason::Close(
                CloseCode::Invalid,
                "The reason of a close frame must be UTF-8".to_owned(),
            ),
        },
        _ => violation("The close frame has no valid code"),
    }
}

pub(super) struct WebSocketFrameWriter<W> {
    stream: BufWriter<W>,
    /// True if a frame was only partly written, so that no further frame can be sent.
    torn: bool,
}

impl<W: AsyncWrite + Unpin> WebSocketFrameWriter<W> {
    pub(super) fn new(stream: W) -> Self {
        Self {
            stream: BufWriter::new(stream),
            torn: false,
        }
    }

    /// Writes a frame whose payload is `before`, then `size` bytes of `raw` as base64, then
    /// `after`.
    pub(super) async fn frame(
        &mut self,
        opcode: OpCode,
        before: &[u8],
        raw: (impl Read, usize),
        after: &[u8],
    ) -> io::Result<()> {
        self.buffer_frame(opcode, before, raw, after).await?;
        self.flush().await
    }

    /// Like [`frame`](Self::frame), but the end of the frame may stay buffered until
    /// [`flush`](Self::flush).
    pub(super) async fn buffer_frame(
        &mut self,
        opcode: OpCode,
        before: &[u8],
        (mut raw, size): (impl Read, usize),
        after: &[u8],
    ) -> io::Result<()> {
        if std::mem::replace(&mut self.torn, true) {
            return Err(io::Error::other("the last frame is incomplete"));
        }
        let len = before.len() + size.div_ceil(3) * 4 + after.len();
        let (header, mut head) = (
            FrameHeader {
                opcode,
                ..FrameHeader::default()
            },
            Vec::new(),
        );
        header
            .format(len as u64, &mut head)
            .map_err(io::Error::other)?;
        self.stream.write_all(&head).await?;
        self.stream.write_all(before).await?;
        let mut piece = Vec::new();
        for done in (0..size).step_by(BASE64_PIECE) {
            piece.resize(BASE64_PIECE.min(size - done), 0);
            raw.read_exact(&mut piece)?;
            self.stream
                .write_all(BASE64.encode(&piece).as_bytes())
                .await?;
        }
        self.stream.write_all(after).await?;
        self.torn = false;
        Ok(())
    }

    pub(super) async fn flush(&mut self) -> io::Result<()> {
        self.stream.flush().await
    }

    /// Writes a close frame with as much of the reason as fits, and shuts down the output.
    pub(super) async fn close(&mut self, code: CloseCode, reason: &str) -> io::Result<()> {
        let code = u16::from(code).to_be_bytes();
        let (reason, _) = reason.split_at(reason.floor_char_boundary(CONTROL_MAX - code.len()));
        self.frame(
            OpCode::Control(Control::Close),
            &code,
            NOTHING,
            reason.as_bytes(),
        )
        .await?;
        self.stream.shutdown().await
    }
}
