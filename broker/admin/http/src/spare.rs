//! Spare connections beyond `maxHttpServerConnections`. They let health probes and other brokers
//! connect while clients occupy all regular connections.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use tokio::sync::Semaphore;

use crate::response;
use crate::server::ConnectionPermit;

/// Maximum number of spare connections (beyond `maxHttpServerConnections`). Each serves one
/// request, so further connections wait only briefly to be accepted.
pub(super) const SPARE_CONNECTIONS: usize = 128;
/// Maximum number of spare connections (beyond `maxHttpServerConnections`) that have not sent a
/// request. At the limit, an older one is closed for each new one.
pub(super) const SILENT_SPARES: usize = 48;
/// Maximum number of spare connections (beyond `maxHttpServerConnections`) whose request is waiting
/// for a regular connection to close. Further requests get 503. In a cluster, every request that
/// would have to wait gets 503, because another broker can serve it.
pub(super) const WAITING_SPARES: usize = 64;

/// Request extension that marks a request on a spare connection, that is, one beyond
/// `maxHttpServerConnections`.
#[derive(Clone)]
pub(super) struct OverLimitConnectionContext {
    /// The permits for connections within `maxHttpServerConnections`. `waiting` has the permits for
    /// spare connections that wait for one of them ([`WAITING_SPARES`]).
    pub(super) regular: Arc<Semaphore>,
    pub(super) waiting: Arc<Semaphore>,
    /// True if the connection uses a file descriptor reserved for message log files, so that it
    /// must close quickly.
    pub(super) is_borrowed: bool,
}

/// Middleware that serves a health probe on a spare connection immediately. Any other request must
/// first acquire a regular connection permit.
pub(super) async fn admit(request: Request, next: Next) -> Response {
    let extensions = request.extensions();
    if let Some((spare, connection)) = extensions
        .get::<OverLimitConnectionContext>()
        .zip(extensions.get::<ConnectionPermit>())
        && request.uri().path() != "/status.html"
    {
        let refusal = |text| response::reason(StatusCode::SERVICE_UNAVAILABLE, text);
        if spare.is_borrowed {
            return refusal("The broker has reached its limit of open files; try again");
        }
        let permit = async {
            let _waiting = spare.waiting.try_acquire().ok()?;
            Arc::clone(&spare.regular).acquire_owned().await.ok()
        };
        match permit.await {
            Some(permit) => connection.replace(permit),
            None => {
                return refusal("The broker has reached maxHttpServerConnections; try again");
            }
        }
    }
    next.run(request).await
}
