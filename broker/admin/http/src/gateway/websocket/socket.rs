//! The lifecycle of one WebSocket from upgrade to close, shared by producers, consumers and
//! readers.

use super::WebSocketCloseReason;
use super::frames::{IncomingWebSocketFrame, NOTHING, WebSocketFrameReader, WebSocketFrameWriter};
use crate::authentication::CredentialExpiryTime;
use crate::gateway::memory::{GatewayMemoryReservation, GatewayRequestMemoryAccount};
use crate::gateway::{CLOSE_TIMEOUT, GatewayHttpCaller, InternalPulsarClient};
use crate::pool::FairPoolPermit;
use crate::response::{self, ApiError};
use crate::server::ConnectionPermit;
use crate::{ApiState, wall_ms};
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::future::pending;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::sync::{Mutex, watch};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep, timeout};
use tungstenite::handshake::derive_accept_key;
use tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};
use vela_config::Settings;
use vela_limiter::Kind;

/// Timeout for sending the close frame and receiving the peer's reply.
const LINGER: Duration = Duration::from_secs(2);
/// Fixed memory charge per socket, for its buffers, tasks and internal client.
const SOCKET_BYTES: u64 = 96 << 10;

/// The producer, consumer or reader that a WebSocket is connected to.
pub(super) trait WebSocketProducerOrConsumer: Send + Sync + 'static {
    /// Relays messages until the socket has to be closed, and returns the reason.
    fn run(
        &self,
        socket: &WebSocketConnection,
    ) -> impl Future<Output = WebSocketCloseReason> + Send;
    /// Completes pending sends and acknowledgments, and closes the producer or consumer.
    fn close(&self) -> impl Future<Output = vela_client::Result<()>> + Send;
    /// Called instead of `close` when the WebSocket connection has failed.
    fn abandon(&self) -> impl Future<Output = vela_client::Result<()>> + Send {
        self.close()
    }
}

/// A validated WebSocket upgrade request, with its connection permits and memory charge.
pub(super) struct WebSocketUpgradeRequest {
    pub(super) caller: GatewayHttpCaller,
    accept: String,
    upgraded: OnUpgrade,
    permits: (
        FairPoolPermit,
        vela_limiter::Charge,
        Option<ConnectionPermit>,
    ),
}

impl FromRequestParts<ApiState> for WebSocketUpgradeRequest {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &ApiState) -> Result<Self, ApiError> {
        if !api.settings().web_socket_service_enabled {
            return Err(response::not_found(
                "The WebSocket API is disabled: webSocketServiceEnabled is false",
            ));
        }
        let caller = GatewayHttpCaller::from_request_parts(parts, api).await?;
        let upgraded = parts
            .extensions
            .remove::<OnUpgrade>()
            .filter(|_| parts.method == Method::GET);
        let has = |name, token: &str| {
            let values = parts
                .headers
                .get_all(name)
                .iter()
                .filter_map(|value| value.to_str().ok());
            values
                .flat_map(|value| value.split(','))
                .any(|each| each.trim().eq_ignore_ascii_case(token))
        };
        let Some(upgraded) = upgraded
            .filter(|_| has(header::CONNECTION, "upgrade") && has(header::UPGRADE, "websocket"))
        else {
            return Err(response::not_allowed(
                "This path is for WebSocket connections only",
            ));
        };
        if !has(header::SEC_WEBSOCKET_VERSION, "13") {
            let refusal = response::reason(
                StatusCode::UPGRADE_REQUIRED,
                "Sec-WebSocket-Version must be 13",
            );
            return Err(([(header::SEC_WEBSOCKET_VERSION, "13")], refusal)
                .into_response()
                .into());
        }
        let key = parts.headers.get(header::SEC_WEBSOCKET_KEY);
        let key = key.filter(|key| {
            BASE64_STANDARD
                .decode(key)
                .is_ok_and(|nonce| nonce.len() == 16)
        });
        let key =
            key.ok_or_else(|| response::invalid("Sec-WebSocket-Key must be 16 bytes in base64"))?;
        let permit = api.gateway.sockets.try_take(caller.owner).ok_or_else(|| {
            let text = "Too many WebSockets: they may use at most half of maxHttpServerConnections";
            response::reason(StatusCode::TOO_MANY_REQUESTS, text)
        })?;
        let charge = api.account.reserve(Kind::Web, caller.payer, SOCKET_BYTES);
        let charge = charge.map_err(|shortage| response::unavailable(&shortage.to_string()))?;
        Ok(Self {
            caller,
            accept: derive_accept_key(key.as_bytes()),
            upgraded,
            permits: (permit, charge, parts.extensions.get().cloned()),
        })
    }
}

impl WebSocketUpgradeRequest {
    /// Accepts the request, and serves the socket in a task of its own.
    pub(super) fn accept(
        self,
        api: &ApiState,
        link: InternalPulsarClient,
        endpoint: impl WebSocketProducerOrConsumer,
    ) -> Response {
        let Self {
            caller,
            accept,
            upgraded,
            permits,
        } = self;
        let (settings, account) = (
            api.settings(),
            GatewayRequestMemoryAccount::new(&api.gateway.inbound, caller.owner),
        );
        tokio::spawn(async move {
            let _permits = permits;
            match upgraded.await {
                Ok(stream) => {
                    WebSocketConnection::new(stream, account, &settings)
                        .serve(endpoint, link, &caller, &settings)
                        .await
                }
                Err(error) => {
                    tracing::debug!(peer = %caller.peer, %error, "WebSocket upgrade failed")
                }
            }
        });
        let headers = [
            (header::CONNECTION, "Upgrade"),
            (header::UPGRADE, "websocket"),
            (header::SEC_WEBSOCKET_ACCEPT, &accept),
        ];
        (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
    }
}

pub(super) struct WebSocketConnection {
    reader: Mutex<WebSocketFrameReader<ReadHalf<TokioIo<Upgraded>>>>,
    writer: Mutex<WebSocketFrameWriter<WriteHalf<TokioIo<Upgraded>>>>,
    /// The last ping received during a write. Earlier pings need no pong (RFC 6455, 5.5.3).
    deferred_ping: watch::Sender<Vec<u8>>,
    /// Changes whenever a message has been buffered in `writer`.
    buffered: watch::Sender<()>,
    /// The memory account for messages that the client sends.
    pub(super) account: Arc<GatewayRequestMemoryAccount>,
    opened: Instant,
    /// Milliseconds from `opened` to the last frame in either direction.
    active_ms: AtomicU64,
}

impl WebSocketConnection {
    fn new(
        stream: Upgraded,
        account: Arc<GatewayRequestMemoryAccount>,
        settings: &Settings,
    ) -> Self {
        let (reader, writer) = tokio::io::split(TokioIo::new(stream));
        let most = settings.web_socket_max_text_frame_size as usize;
        Self {
            reader: Mutex::new(WebSocketFrameReader::new(
                reader,
                Arc::clone(&account),
                most,
            )),
            writer: Mutex::new(WebSocketFrameWriter::new(writer)),
            deferred_ping: watch::Sender::default(),
            buffered: watch::Sender::default(),
            account,
            opened: Instant::now(),
            active_ms: AtomicU64::new(0),
        }
    }

    /// Returns the next text message, responding to pings in the meantime.
    pub(super) async fn receive(
        &self,
    ) -> Result<(String, GatewayMemoryReservation), WebSocketCloseReason> {
        let mut reader = self.reader.lock().await;
        loop {
            let incoming = reader.next().await?;
            self.touch();
            match incoming {
                IncomingWebSocketFrame::Text(text, charge) => return Ok((text, charge)),
                // Defer the pong: a write may block for minutes, and acknowledgments that follow
                // the ping must not wait for it.
                IncomingWebSocketFrame::Ping(data) if self.writer.try_lock().is_err() => {
                    self.deferred_ping.send_replace(data);
                    tokio::task::coop::consume_budget().await;
                }
                IncomingWebSocketFrame::Ping(data) => self.pong(&data).await?,
                // Reading buffered frames never yields to the runtime, so yield explicitly to avoid
                // starving other tasks.
                IncomingWebSocketFrame::Other => tokio::task::coop::consume_budget().await,
            }
        }
    }

    async fn pong(&self, data: &[u8]) -> Result<(), WebSocketCloseReason> {
        self.write(OpCode::Control(Control::Pong), data, NOTHING, &[])
            .await
    }

    async fn answer_deferred_pings(&self) -> Result<(), WebSocketCloseReason> {
        let mut pings = self.deferred_ping.subscribe();
        while pings.changed().await.is_ok() {
            let data = pings.borrow_and_update().clone();
            self.pong(&data).await?;
        }
        Ok(())
    }

    pub(super) async fn send(&self, text: &str) -> Result<(), WebSocketCloseReason> {
        self.send_with_base64(text, NOTHING, "").await
    }

    /// Sends one message consisting of `before`, `raw` as base64, and `after`, without building the
    /// whole message in memory. Its end may stay buffered until the thread has no more to add.
    pub(super) async fn send_with_base64(
        &self,
        before: &str,
        raw: (impl Read, usize),
        after: &str,
    ) -> Result<(), WebSocketCloseReason> {
        let (text, mut writer) = (OpCode::Data(Data::Text), self.writer.lock().await);
        (writer.buffer_frame(text, before.as_bytes(), raw, after.as_bytes())).await?;
        self.touch();
        self.buffered.send_replace(());
        Ok(())
    }

    /// Flushes the buffered messages once the thread's other tasks have run without adding one, so
    /// that waiting messages share a write.
    async fn flush_buffered(
        &self,
        mut buffered: watch::Receiver<()>,
    ) -> Result<(), WebSocketCloseReason> {
        while buffered.changed().await.is_ok() {
            tokio::task::yield_now().await;
            if buffered.has_changed().is_ok_and(|has_more| !has_more) {
                self.writer.lock().await.flush().await?;
            }
        }
        Ok(())
    }

    async fn write(
        &self,
        opcode: OpCode,
        before: &[u8],
        raw: (impl Read, usize),
        after: &[u8],
    ) -> Result<(), WebSocketCloseReason> {
        self.writer
            .lock()
            .await
            .frame(opcode, before, raw, after)
            .await?;
        self.touch();
        Ok(())
    }

    fn touch(&self) {
        self.active_ms
            .store(self.opened.elapsed().as_millis() as u64, Ordering::Relaxed);
    }

    async fn serve(
        self,
        endpoint: impl WebSocketProducerOrConsumer,
        link: InternalPulsarClient,
        caller: &GatewayHttpCaller,
        settings: &Settings,
    ) {
        let close = |code, text: &str| WebSocketCloseReason::Close(code, text.to_owned());
        let crowded =
            "The socket is too slow, and other clients need the memory that its messages use";
        let end = tokio::select! {
            biased;
            () = link.gate.lost.notified() => close(CloseCode::Away, "The broker has closed the connection"),
            Some(shortage) = link.gate.shortage() => shortage.into(),
            () = expired(caller.expiry, settings) => close(CloseCode::Policy, "The token has expired"),
            () = self.account.overstayed() => close(CloseCode::Again, crowded),
            () = link.gate.account.overstayed() => close(CloseCode::Again, crowded),
            () = link.gate.incomplete.overstayed() => close(CloseCode::Again, crowded),
            () = self.idle(settings) => close(CloseCode::Away, "No traffic for webSocketSessionIdleTimeoutMillis"),
            end = self.ping(settings) => end,
            Err(end) = self.answer_deferred_pings() => end,
            never = keep_alive(&link) => match never {},
            end = endpoint.run(&self) => end,
            // A client that keeps sending uses up the task's budget in `run`.
            Err(end) = unconstrained(self.flush_buffered(self.buffered.subscribe())) => end,
        };
        // Close the producer or consumer before sending the close frame, so that a client that
        // reconnects immediately finds its name and subscription free.
        link.gate.discard();
        let closed = match end {
            WebSocketCloseReason::Close(..) => timeout(CLOSE_TIMEOUT, endpoint.close()).await,
            WebSocketCloseReason::Lost(_) => timeout(CLOSE_TIMEOUT, endpoint.abandon()).await,
        };
        drop((endpoint, link));
        let lingered = match &end {
            WebSocketCloseReason::Close(code, reason) => {
                Some(timeout(LINGER, self.close(*code, reason)).await)
            }
            WebSocketCloseReason::Lost(_) => None,
        };
        tracing::debug!(peer = %caller.peer, %end, ?closed, ?lingered, "WebSocket closed");
    }

    async fn close(self, code: CloseCode, reason: &str) -> std::io::Result<()> {
        self.writer.into_inner().close(code, reason).await?;
        self.reader.into_inner().drain().await
    }

    async fn idle(&self, settings: &Settings) {
        let limit = settings.web_socket_session_idle_timeout_millis;
        if limit == 0 {
            return pending().await;
        }
        let due =
            || self.opened + Duration::from_millis(self.active_ms.load(Ordering::Relaxed) + limit);
        while Instant::now() < due() {
            tokio::time::sleep_until(due()).await;
        }
    }

    async fn ping(&self, settings: &Settings) -> WebSocketCloseReason {
        let Ok(seconds @ 1..) = u64::try_from(settings.web_socket_ping_duration_seconds) else {
            return pending().await;
        };
        loop {
            sleep(Duration::from_secs(seconds)).await;
            // Sending a ping does not count as activity, only the pong does. A dead peer therefore
            // hits the idle timeout.
            let mut writer = self.writer.lock().await;
            if let Err(error) = writer
                .frame(OpCode::Control(Control::Ping), b"PING", NOTHING, &[])
                .await
            {
                return error.into();
            }
        }
    }
}

/// Waits until the client's credentials have expired. A WebSocket has no way to present new
/// credentials.
async fn expired(expiry: Option<CredentialExpiryTime>, settings: &Settings) {
    let interval = settings.authentication_refresh_check_seconds * 1000;
    let Some(CredentialExpiryTime(at)) = expiry.filter(|_| interval > 0) else {
        return pending().await;
    };
    // Sleep in steps, because the wall clock may jump.
    while let Some(left @ 1..) = at.checked_sub(wall_ms()) {
        sleep(Duration::from_millis(left.min(interval))).await;
    }
}

/// Sends keep-alives from the internal Pulsar client to its core (engine thread) while flow control
/// keeps the client from reading.
async fn keep_alive(link: &InternalPulsarClient) -> Infallible {
    loop {
        link.gate.stalled.notified().await;
        link.client.keep_alive();
    }
}
