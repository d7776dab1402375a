//! Accepts and serves HTTP connections, and enforces their limits.
//!
//! At most `maxHttpServerConnections` are served at once. Further connections are treated as [spare
//! connections](crate::spare). A client that is idle, sends its headers or body slowly, or does not
//! read its response is disconnected after `httpServerIdleTimeout`.

mod connection_state;

pub(crate) use self::connection_state::ConnectionState;

use crate::ApiState;
use crate::pool::{FairPermitPool, FairPoolPermit};
use crate::socket::BufferLimitedSocket;
use crate::spare::{OverLimitConnectionContext, SILENT_SPARES, SPARE_CONNECTIONS, WAITING_SPARES};
use crate::write_timeout::WriteTimeoutSocket;
use axum::Router;
use axum::extract::{ConnectInfo, Request};
use axum::http::StatusCode;
use axum::http::header::{CONNECTION, HeaderValue};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::pin::pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot, watch};
use vela_engine::principal::PeerCertificate;
use vela_limiter::{Account, Charge, Kind, Level, Owner};
use vela_security::handshakes::TlsHandshaker;
use vela_security::tls::TlsStream;
use vela_security::unauthenticated::{
    TIMEOUT as HANDSHAKE_TIMEOUT, UnauthenticatedConnPermit, UnauthenticatedConnRegistry,
};
use vela_system::sockets::SocketBufferBudget;

/// Memory charged per HTTP connection for its buffers and task. `TLS_BYTES` is charged in addition
/// for TLS.
const CONNECTION_BYTES: u64 = 32 << 10;
const TLS_BYTES: u64 = 48 << 10;
/// Maximum number of connections accepted while broker memory is full. Each serves one request.
/// Further connections wait to be accepted.
const SCARCE_CONNECTIONS: usize = 96;
/// Maximum number of the connections accepted while memory is full (`SCARCE_CONNECTIONS`) that have
/// not authenticated or, if authentication is disabled, have not sent a request. At the limit, an
/// older one is closed for each new one, so silent connections cannot block a real client.
const SCARCE_UNAUTHENTICATED: usize = 64;
/// Seconds after which a connection accepted under memory pressure, or beyond its role's share of
/// the connection limit, is closed if it blocks new connections.
const OVER_SHARE_SECONDS: u64 = 5;
/// Number of file descriptors reserved for message log files that health probe connections may
/// borrow briefly. At the limit, a connection that has sent no request is closed to make room for a
/// new one.
const BORROWED_DESCRIPTORS: usize = 4;
/// Delay after a failed accept, which most likely means that file descriptors have run out.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// Time that in-flight requests get to finish when the broker stops.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

/// The limits on HTTP connections.
#[derive(Clone)]
pub(super) struct HttpConnectionLimits {
    connections: usize,
    /// A permit for each connection, shared by all ports.
    permits: Arc<Semaphore>,
    spare: Arc<Semaphore>,
    waiting_spares: Arc<Semaphore>,
    silent_spares: Arc<UnauthenticatedConnRegistry>,
    borrowed: Arc<Semaphore>,
    silent_borrowers: Arc<UnauthenticatedConnRegistry>,
    /// A permit for each closed connection whose client is still reading the end of a response.
    lingering: Arc<Semaphore>,
    sockets: Arc<SocketBufferBudget>,
    scarce: Arc<Semaphore>,
    /// Limits the authenticated connections per role. A connection counts toward the role of its
    /// first request.
    roles: FairPermitPool,
    account: Account,
    /// Unauthenticated connections get at most half of the connection permits, so that a permit is
    /// left for the next client.
    unauthenticated: Arc<UnauthenticatedConnRegistry>,
    scarce_unauthenticated: Arc<UnauthenticatedConnRegistry>,
    authentication: bool,
    header: usize,
    idle: Duration,
    shards: u32,
}

impl HttpConnectionLimits {
    pub(super) fn of(api: &ApiState, shards: u32) -> Self {
        let settings = &api.settings();
        let connections = usize::try_from(settings.max_http_server_connections);
        let connections = connections
            .unwrap_or(Semaphore::MAX_PERMITS)
            .clamp(1, Semaphore::MAX_PERMITS);
        Self {
            connections,
            permits: Arc::new(Semaphore::new(connections)),
            spare: Arc::new(Semaphore::new(SPARE_CONNECTIONS)),
            waiting_spares: Arc::new(Semaphore::new(if api.peers.is_some() {
                0
            } else {
                WAITING_SPARES
            })),
            silent_spares: UnauthenticatedConnRegistry::new(settings, SILENT_SPARES),
            borrowed: Arc::new(Semaphore::new(BORROWED_DESCRIPTORS)),
            silent_borrowers: UnauthenticatedConnRegistry::new(settings, BORROWED_DESCRIPTORS - 1),
            lingering: Arc::new(Semaphore::new(connections)),
            sockets: api.broker.sockets(),
            scarce: Arc::new(Semaphore::new(SCARCE_CONNECTIONS)),
            roles: FairPermitPool::within(connections as u64),
            account: api.account.clone(),
            unauthenticated: UnauthenticatedConnRegistry::new(settings, connections / 2),
            scarce_unauthenticated: UnauthenticatedConnRegistry::new(
                settings,
                SCARCE_UNAUTHENTICATED.min(connections / 4),
            ),
            authentication: settings.authentication_enabled,
            header: usize::try_from(settings.http_max_request_header_size).unwrap_or(8192),
            idle: Duration::from_millis(settings.http_server_idle_timeout),
            shards,
        }
    }

    /// Waits until memory allows another connection. While broker memory is full, returns one of
    /// the limited `SCARCE_CONNECTIONS` permits.
    async fn room(&self) -> Option<OwnedSemaphorePermit> {
        while self.account.level() == Level::Full {
            let permit = Arc::clone(&self.scarce).acquire_owned();
            if let Ok(permit) = tokio::time::timeout(ACCEPT_RETRY, permit).await {
                return permit.ok();
            }
        }
        None
    }

    fn budgeted(&self, socket: TcpStream) -> BufferLimitedSocket {
        BufferLimitedSocket::new(socket, &self.sockets).lingering(&self.lingering, self.idle)
    }

    /// Returns the registry, if any, that tracks a newly accepted connection until its first
    /// request, so that it can be closed to make room for newer connections.
    fn silent(
        &self,
        spare: Option<&OverLimitConnectionContext>,
        is_scarce: bool,
    ) -> Option<&Arc<UnauthenticatedConnRegistry>> {
        match spare {
            Some(spare) if spare.is_borrowed => Some(&self.silent_borrowers),
            Some(_) => Some(&self.silent_spares),
            None => is_scarce.then_some(&self.scarce_unauthenticated),
        }
    }

    fn unauthenticated(&self, is_scarce: bool) -> &Arc<UnauthenticatedConnRegistry> {
        match is_scarce {
            true => &self.scarce_unauthenticated,
            false => &self.unauthenticated,
        }
    }

    /// Accepts the next connection. Returns the socket, the peer address, the connection permit,
    /// and whether the connection is a spare one (beyond `maxHttpServerConnections`).
    async fn accept(
        &self,
        listener: &TcpListener,
    ) -> Option<(
        TcpStream,
        SocketAddr,
        OwnedSemaphorePermit,
        Option<OverLimitConnectionContext>,
    )> {
        let (permit, is_spare) = tokio::select! {
            biased;
            permit = Arc::clone(&self.permits).acquire_owned() => (permit.ok()?, false),
            permit = Arc::clone(&self.spare).acquire_owned() => (permit.ok()?, true),
        };
        let (socket, peer) = listener.accept().await.ok()?;
        // Higher descriptors are reserved for message log files, and serve only health probes. The
        // limit is read each time, because an operator can raise it while the broker runs.
        let descriptors = vela_system::connection_descriptors(self.shards);
        let is_borrowed = u64::try_from(socket.as_raw_fd()).is_ok_and(|it| it >= descriptors);
        let take = |permits: &Arc<Semaphore>| Arc::clone(permits).try_acquire_owned().ok();
        let (permit, is_spare) = match is_borrowed {
            true => (Arc::clone(&self.borrowed).acquire_owned().await.ok()?, true),
            // A permit for a regular connection (within `maxHttpServerConnections`) may have become
            // free in the meantime.
            false if is_spare => take(&self.permits).map_or((permit, true), |it| (it, false)),
            false => (permit, false),
        };
        let spare = is_spare.then(|| OverLimitConnectionContext {
            regular: Arc::clone(&self.permits),
            waiting: Arc::clone(&self.waiting_spares),
            is_borrowed,
        });
        Some((socket, peer, permit, spare))
    }
}

/// Serves connections until `stop` is sent or dropped.
pub(super) async fn serve(
    listener: TcpListener,
    tls: Option<Arc<TlsHandshaker>>,
    app: Router,
    limits: HttpConnectionLimits,
    stop: oneshot::Receiver<()>,
) {
    let permits = Arc::clone(&limits.permits);
    let (ending, ended) = watch::channel(());
    let mut stop = pin!(stop);
    loop {
        let next = async { (limits.accept(&listener).await, limits.room().await) };
        let (accepted, scarce) = tokio::select! {
            next = next => next,
            _ = &mut stop => break,
        };
        let Some((socket, peer, permit, spare)) = accepted else {
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };
        let evicted = Arc::new(Notify::new());
        let register = |others: &Arc<UnauthenticatedConnRegistry>| {
            let evicted = Arc::clone(&evicted);
            others.admit(peer.ip(), move || evicted.notify_one())
        };
        let pending = (tls.is_some() || limits.authentication)
            .then(|| register(limits.unauthenticated(scarce.is_some())));
        let silent = limits.silent(spare.as_ref(), scarce.is_some() && pending.is_none());
        let silent = silent.map(register);
        let requested = Arc::new(Notify::new());
        let must_authenticate = limits.authentication || silent.is_some();
        let permit = ConnectionPermit::new(&limits, permit, tls.is_some());
        let connection = HttpConnection {
            is_scarce: scarce.is_some(),
            requested: Arc::clone(&requested),
            peer,
            permit: permit.clone(),
            spare,
            pending: UnauthenticatedConnGuard(Arc::new(Mutex::new(pending))),
            app: app.clone(),
            limits: limits.clone(),
            ended: ended.clone(),
        };
        let tls = tls.clone();
        let may_give_way = silent.is_some();
        let first_request = async move {
            let outcome = tokio::time::timeout(HANDSHAKE_TIMEOUT, requested.notified()).await;
            drop(silent);
            outcome
        };
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = evicted.notified() => {}
                () = permit.overstayed() => {}
                () = keeps_others_out(scarce.as_ref()) => {}
                Err(_) = first_request, if must_authenticate => {}
                () = connection.run(socket, tls) => {}
            }
        });
        if may_give_way {
            // Yield, so that this connection's request is read before it can be closed to make room
            // for a burst of new connections.
            tokio::task::yield_now().await;
        }
    }
    drop((listener, ending));
    let all = u32::try_from(limits.connections).unwrap_or(u32::MAX);
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, permits.acquire_many(all)).await;
}

/// Request extension that holds the connection's permit under the connection limit. A WebSocket
/// keeps the permit after the upgrade.
#[derive(Clone)]
pub(super) struct ConnectionPermit(Arc<HttpConnectionPermits>);

struct HttpConnectionPermits {
    permit: Mutex<Arc<OwnedSemaphorePermit>>,
    _charge: Charge,
    roles: FairPermitPool,
    /// The connection's permit within its role's share of the connection limit. Set by the first
    /// authenticated request, to `None` if the role's share is used up.
    share: OnceLock<Option<FairPoolPermit>>,
    exceeded: Notify,
}

impl ConnectionPermit {
    fn new(limits: &HttpConnectionLimits, permit: OwnedSemaphorePermit, has_tls: bool) -> Self {
        let bytes = CONNECTION_BYTES + if has_tls { TLS_BYTES } else { 0 };
        Self(Arc::new(HttpConnectionPermits {
            permit: Mutex::new(Arc::new(permit)),
            _charge: limits.account.charge(Kind::Web, Owner::BROKER, bytes),
            roles: limits.roles.clone(),
            share: OnceLock::new(),
            exceeded: Notify::new(),
        }))
    }

    fn permit(&self) -> Arc<OwnedSemaphorePermit> {
        Arc::clone(&self.0.permit.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Replaces the permit of a spare connection (beyond `maxHttpServerConnections`) with a regular
    /// permit.
    pub(super) fn replace(&self, permit: OwnedSemaphorePermit) {
        *self.0.permit.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(permit);
    }

    /// Counts the connection toward a role's share of the connection limit. If the share is used
    /// up, the connection serves only the current request.
    pub(super) fn assign(&self, role: Owner) {
        if self
            .0
            .share
            .get_or_init(|| self.0.roles.try_take(role))
            .is_none()
        {
            self.0.exceeded.notify_one();
        }
    }

    fn is_over_share(&self) -> bool {
        matches!(self.0.share.get(), Some(None))
    }

    /// Waits until a connection that exceeds its role's share has blocked other connections for
    /// [`OVER_SHARE_SECONDS`].
    async fn overstayed(&self) {
        self.0.exceeded.notified().await;
        keeps_others_out(Some(&*self.permit())).await;
    }
}

/// Waits until `permit` has been held for [`OVER_SHARE_SECONDS`] and no other permit is free. Never
/// completes if `permit` is `None`.
async fn keeps_others_out(permit: Option<&OwnedSemaphorePermit>) {
    let Some(permit) = permit else {
        return std::future::pending().await;
    };
    loop {
        tokio::time::sleep(Duration::from_secs(OVER_SHARE_SECONDS)).await;
        if permit.semaphore().available_permits() == 0 {
            return;
        }
    }
}

/// Request extension that holds the connection's entry in the list of unauthenticated connections.
#[derive(Clone)]
pub(super) struct UnauthenticatedConnGuard(Arc<Mutex<Option<UnauthenticatedConnPermit>>>);

impl UnauthenticatedConnGuard {
    /// Marks the connection as authenticated, so that it is no longer closed to make room for new
    /// connections.
    pub(super) fn complete(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
    }

    fn is_complete(&self) -> bool {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .is_none()
    }
}

/// One accepted connection.
struct HttpConnection {
    peer: SocketAddr,
    permit: ConnectionPermit,
    spare: Option<OverLimitConnectionContext>,
    /// Whether the connection was accepted while memory was full, as one of the
    /// [`SCARCE_CONNECTIONS`].
    is_scarce: bool,
    pending: UnauthenticatedConnGuard,
    /// Notified on each request. If authentication is enabled, the first request must arrive in
    /// time, and the connection is closed after that request unless it authenticates.
    requested: Arc<Notify>,
    app: Router,
    limits: HttpConnectionLimits,
    ended: watch::Receiver<()>,
}

impl HttpConnection {
    async fn run(self, socket: TcpStream, tls: Option<Arc<TlsHandshaker>>) {
        // The write timeout ends when this function returns. An upgraded socket outlives the
        // function, and WebSockets and peer connections have their own timeouts.
        let idle = Arc::new(self.limits.idle);
        // TLS records and WebSocket messages are small writes, which must not wait for a TCP
        // acknowledgement.
        if let Err(error) = socket.set_nodelay(true) {
            return tracing::debug!(peer = %self.peer, %error, "HTTP connection lost");
        }
        let Some(tls) = tls else {
            let socket = self.limits.budgeted(socket);
            return self
                .serve(WriteTimeoutSocket::new(socket, &idle), None)
                .await;
        };
        let handshake = async {
            let permit = self.permit.permit();
            let (socket, session) = tls
                .https(socket.into_std().ok()?, self.peer, permit)
                .await?;
            let socket = self.limits.budgeted(TcpStream::from_std(socket).ok()?);
            let socket = WriteTimeoutSocket::new(socket, &idle);
            Some(TlsStream { socket, session })
        };
        if let Ok(Some(stream)) =
            tokio::time::timeout(HANDSHAKE_TIMEOUT.min(*idle), handshake).await
        {
            if !self.limits.authentication {
                self.pending.complete();
            }
            let certificate = stream.session.peer_certificate();
            self.serve(stream, certificate).await;
        }
    }

    async fn serve(
        mut self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        certificate: Option<PeerCertificate>,
    ) {
        let app = TowerToHyperService::new(self.app);
        let state = ConnectionState::default();
        let service = service_fn(move |mut request: Request<Incoming>| {
            self.requested.notify_one();
            let extensions = request.extensions_mut();
            extensions.insert(ConnectInfo(self.peer));
            extensions.insert(state.clone());
            extensions.insert(self.pending.clone());
            extensions.insert(self.permit.clone());
            if let Some(spare) = &self.spare {
                extensions.insert(spare.clone());
            }
            if let Some(certificate) = &certificate {
                extensions.insert(certificate.clone());
            }
            let (response, login) = (app.call(request), self.pending.clone());
            let (permit, serves_once) =
                (self.permit.clone(), self.is_scarce || self.spare.is_some());
            async move {
                let mut response = response.await?;
                let is_needed = (serves_once || permit.is_over_share())
                    && response.status() != StatusCode::SWITCHING_PROTOCOLS;
                // Close an unauthenticated connection after the response. Otherwise its client
                // could keep it forever by repeating requests.
                if is_needed || !login.is_complete() {
                    response
                        .headers_mut()
                        .insert(CONNECTION, HeaderValue::from_static("close"));
                }
                Ok::<_, Infallible>(response)
            }
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.limits.idle)
            .max_buf_size(self.limits.header.max(8192))
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        let mut connection = pin!(connection);
        tokio::select! {
            // An error means only that the peer disconnected or timed out.
            _ = connection.as_mut() => {}
            _ = self.ended.changed() => {
                connection.as_mut().graceful_shutdown();
                let _ = connection.await;
            }
        }
    }
}

#[cfg(test)]
mod tests;
