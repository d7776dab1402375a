//! Connections of the binary protocol to the cores of another broker, for WebSocket and REST produce.
//!
//! A tunnel is a CONNECT stream on the connection to that peer, and ends in the peer's own dialer. So its session has
//! the role and the address of the HTTP client, like one on this broker.

use super::handshake::Fault;
use super::peers::{PeerStream, Peers};
use crate::socket::BudgetedSocket;
use crate::{ApiResult, ApiState, response};
use axum::http::{Request, StatusCode};
use axum::response::IntoResponse;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use std::net::SocketAddr;
use tokio::time::Instant;
use vela_control::host::CallError;
use vela_engine::cluster::BrokerId;

/// The header with the address of the HTTP client.
const CLIENT: &str = "x-vela-client";

impl Peers {
    /// Connects to a core of another broker on behalf of `client`.
    pub(crate) async fn tunnel(
        &self,
        to: BrokerId,
        client: SocketAddr,
        deadline: Instant,
    ) -> Result<PeerStream, CallError> {
        self.stream(to, (CLIENT, &client.to_string()), deadline)
            .await
    }
}

/// Joins a peer's stream to a new connection to a core.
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

/// Copies both ways until one side ends. The socket is reset and not shut down, like every one to a core.
async fn pass(core: BudgetedSocket, request: Request<Incoming>) -> Result<u64, Fault> {
    let stream = TokioIo::new(hyper::upgrade::on(request).await?);
    let ((mut from_peer, mut to_peer), (mut from_core, mut to_core)) =
        (tokio::io::split(stream), tokio::io::split(core));
    Ok(tokio::select! {
        copied = tokio::io::copy(&mut from_peer, &mut to_core) => copied?,
        copied = tokio::io::copy(&mut from_core, &mut to_peer) => copied?,
    })
}
