//! Audit log of modifying admin calls, with the caller's role and address.

use crate::ApiState;
use axum::extract::{ConnectInfo, FromRequestParts, Request};
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::Response;
use std::convert::Infallible;
use std::net::SocketAddr;
use vela_control::audit::AdminCaller;

/// Maximum number of characters of a path and query in a log line. The rest is truncated.
const PATH_MAX: usize = 8192;

/// Middleware that logs every modifying admin call, on the broker that the client called.
///
/// The line is logged before the change, so a crash or disconnect cannot lose it, and its timestamp
/// can be used for a point-in-time restore. Bodies are not logged, because some contain
/// credentials.
pub(super) async fn log_call(actor: AdminCaller, request: Request, next: Next) -> Response {
    let path = request.uri().path_and_query().map_or("", |it| it.as_str());
    let (method, path) = (request.method().clone(), format!("{path:.PATH_MAX$}"));
    let ((by, proxy), peer) = (actor.roles(), actor.peer.map(tracing::field::display));
    tracing::info!(by, proxy, peer, %method, path, "admin call");
    let response = next.run(request).await;
    if !response.status().is_success() {
        let status = response.status().as_u16();
        tracing::info!(peer, %method, path, status, "admin call failed");
    }
    response
}

impl FromRequestParts<ApiState> for AdminCaller {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &ApiState) -> Result<Self, Infallible> {
        let peer = parts.extensions.get::<ConnectInfo<SocketAddr>>();
        Ok(AdminCaller {
            principal: parts.extensions.get().cloned(),
            peer: peer.map(|peer| peer.0),
        })
    }
}
