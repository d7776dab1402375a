//! Tunnels binary protocol connections to another broker's cores (engine threads), for WebSocket
//! and REST produce.
//!
//! A tunnel is an HTTP/2 CONNECT stream on the inter-broker connection. The other broker connects
//! it to a core in the same way as for its own WebSocket and REST clients, so the tunneled session
//! has the HTTP client's role and address.

use super::handshake::BoxedError;
use super::peers::{PeerBrokerClient, PeerTunnelStream};
use crate::socket::BufferLimitedSocket;
use crate::{ApiResult, ApiState, response};
use axum::http::{Request, StatusCode};
use axum::response::IntoResponse;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use std::net::SocketAddr;
use tokio::time::Instant;
use vela_control::host::PeerBrokerCallError;
use vela_engine::cluster::BrokerId;

/// The HTTP header that carries the original client's address.
const CLIENT: &str = "x-vela-client";

impl PeerBrokerClient {
    /// Opens a binary protocol connection to a core (engine thread) of another broker, on behalf of
    /// the HTTP client `client`.
    pub(crate) async fn tunnel(
        &self,
        to: BrokerId,
        client: SocketAddr,
        deadline: Instant,
    ) -> Result<PeerTunnelStream, PeerBrokerCallError> {
        self.stream(to, (CLIENT, &client.to_string()), deadline)
            .await
    }
}

/// Accepts a tunnel (HTTP/2 CONNECT stream) from a peer broker, and joins it to a new connection to
/// a local core (engine thread).
pub(super) fn accept(api: &ApiState, request: Request<Incoming>) -> ApiResult {
    let client = request.headers().get(CLIENT);
    let client = client.and_then(|text| text.to_str().ok()?.parse().ok());
    let client = client.ok_or_else(|| response::invalid("The tunnel names no client"))?;
    let core = api.gateway.dial(client).map_err(|error| {
        response::unavailable(&format!("The broker accepts no more connections: {error}"))
    })?;
    tokio::spawn(async move {
        if let Err(error) = pass(core, request).await {
            tracing::debug!(%client, %error, "a tunnel has ended");
        }
    });
    Ok(StatusCode::OK.into_response())
}

/// Copies bytes between a peer broker's tunnel and a local core (engine thread) until one side
/// closes. As for every connection to a core, the socket is reset rather than shut down.
async fn pass(core: BufferLimitedSocket, request: Request<Incoming>) -> Result<u64, BoxedError> {
    let stream = TokioIo::new(hyper::upgrade::on(request).await?);
    let ((mut from_peer, mut to_peer), (mut from_core, mut to_core)) =
        (tokio::io::split(stream), tokio::io::split(core));
    Ok(tokio::select! {
        copied = tokio::io::copy(&mut from_peer, &mut to_core) => copied?,
        copied = tokio::io::copy(&mut from_core, &mut to_peer) => copied?,
    })
}
