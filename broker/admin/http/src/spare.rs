//! Connections beyond `maxHttpServerConnections`. They let probes and other brokers through while clients have all the others.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use tokio::sync::Semaphore;

use crate::response;
use crate::server::ConnectionPermit;

/// The number of spare connections. Each serves one request. Further ones wait to be accepted, but never for long.
pub(super) const SPARE_CONNECTIONS: usize = 128;
/// Those of them that have sent no request. A further one closes an older one.
pub(super) const SILENT_SPARES: usize = 48;
/// Those of them on which a client's request waits for a regular connection to end. Further requests get 503, as do all
/// in a cluster, where another broker can answer.
pub(super) const WAITING_SPARES: usize = 64;

/// An extension of a request on a spare connection.
#[derive(Clone)]
pub(super) struct Spare {
    /// The permits of the regular connections, and of the [`WAITING_SPARES`].
    pub(super) regular: Arc<Semaphore>,
    pub(super) waiting: Arc<Semaphore>,
    /// Its descriptor is one of those that are kept for the log, so it must not stay.
    pub(super) is_borrowed: bool,
}

/// Answers a probe on a spare connection at once. Any other request needs the permit of a regular connection first.
pub(super) async fn admit(request: Request, next: Next) -> Response {
    let extensions = request.extensions();
    if let Some((spare, connection)) = extensions
        .get::<Spare>()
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
