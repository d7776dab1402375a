//! The gateway for publishing and consuming on the web port: WebSocket, REST produce and dead
//! letter replay.
//!
//! Each WebSocket and each running request has its own internal Pulsar client (`vela-client`), with one
//! binary protocol connection to a core (engine thread). That connection has the HTTP client's role
//! and address, so the engine applies its usual permissions and limits. In a cluster, the client
//! has one more such connection to each other broker whose topics it uses.

mod door;
mod fields;
mod intake;
mod memory;
mod own_producer;
mod remote;
mod replay;
mod rest;
mod unpacking;
mod websocket;

use self::intake::{EntryFlowController, FlowControlledStream};
use self::memory::{GatewayMemoryPool, GatewayRequestMemoryAccount};
use crate::HttpServerBrokerFacade;
use crate::authentication::CredentialExpiryTime;
use crate::cluster::peers::PeerBrokerClient;
use crate::response::{self, ApiError};
use crate::routes::AuthorizedRoutes;
use crate::socket::BufferLimitedSocket;
use axum::extract::{ConnectInfo, FromRequestParts, RawPathParams};
use axum::http::StatusCode;
use axum::http::request::Parts;
use bytes::Bytes;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncWrite, WriteHalf};
use tokio::runtime::Handle;
use vela_client::auth::AuthFuture;
use vela_client::{AuthProvider, Client, Error};
use vela_engine::admin::web_login;
use vela_engine::principal::Principal;
use vela_limiter::Owner;
use vela_proto::ServerError;
use vela_system::sockets::SocketBufferBudget;

pub(crate) use self::own_producer::InternalSuperUserProducer;
pub(crate) use self::rest::NAME_LOCK;
pub(crate) use self::websocket::misspelled_path;

/// Timeout for opening a producer or consumer.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for closing a producer or consumer, including its last sends and acknowledgments.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Initial and maximum backoff before reopening a topic that has moved to another broker.
const REOPEN_FIRST: Duration = Duration::from_millis(50);
const REOPEN_LAST: Duration = Duration::from_millis(500);

/// Opens binary protocol connections from the HTTP server to the cores (engine threads).
pub trait LocalBinaryProtocolConnector: Send + Sync {
    /// Returns a non-blocking socket connected to a core (engine thread). The core sees a
    /// connection from `peer`, with the local address [`web_login::LOCAL_ADDRESS`].
    ///
    /// # Errors
    /// [`io::ErrorKind::QuotaExceeded`] if a connection limit is reached. Any other error means
    /// that the system is out of resources.
    fn dial(&self, peer: SocketAddr) -> io::Result<TcpStream>;
}

/// The state shared by all WebSockets and REST produce requests.
pub(crate) struct WebSocketRestGateway {
    dialer: Box<dyn LocalBinaryProtocolConnector>,
    socket_budget: Arc<SocketBufferBudget>,
    peers: Option<Arc<PeerBrokerClient>>,
    /// Memory pool for messages being published. Separate from `outbound`, so that stalled
    /// consumers do not block producers.
    inbound: GatewayMemoryPool,
    /// Memory pool for messages being delivered to consumers.
    outbound: GatewayMemoryPool,
    /// Memory pool for chunked messages that are being reassembled. In the pool for deliveries
    /// (`outbound`), they could use up the space that their own next chunk needs.
    incomplete: GatewayMemoryPool,
    /// One permit per WebSocket. WebSockets get about half of the HTTP connection limit, so that
    /// the admin API stays reachable.
    sockets: crate::pool::FairPermitPool,
    replays: crate::pool::FairPermitPool,
    pub(crate) producer_names: rest::ProducerNameLockManager,
}

pub(crate) fn routes() -> AuthorizedRoutes {
    rest::routes()
        .merge(websocket::routes())
        .merge(replay::routes())
}

impl WebSocketRestGateway {
    pub(crate) fn new(
        broker: &dyn HttpServerBrokerFacade,
        peers: Option<Arc<PeerBrokerClient>>,
    ) -> Self {
        let connections = broker.configuration().settings.max_http_server_connections;
        Self {
            dialer: broker.dialer(),
            socket_budget: broker.sockets(),
            inbound: GatewayMemoryPool::new(broker.limiter(), broker.account()),
            outbound: GatewayMemoryPool::new(broker.limiter(), broker.account()),
            incomplete: GatewayMemoryPool::new(broker.limiter(), broker.account()),
            sockets: crate::pool::FairPermitPool::new(connections.div_ceil(2)),
            replays: crate::pool::FairPermitPool::new(replay::REPLAYS),
            producer_names: rest::ProducerNameLockManager::new(peers.clone()),
            peers,
        }
    }

    /// Opens a binary protocol connection to a local core (engine thread), which sees it as coming
    /// from `peer`.
    pub(crate) fn dial(&self, peer: SocketAddr) -> io::Result<BufferLimitedSocket> {
        let stream = tokio::net::TcpStream::from_std(self.dialer.dial(peer)?)?;
        Ok(BufferLimitedSocket::new(stream, &self.socket_budget))
    }

    /// Connects an internal Pulsar client to a core (engine thread) on behalf of `caller`. `kind`
    /// becomes part of the client version shown in stats.
    fn link(&self, caller: &GatewayHttpCaller, kind: &str) -> Result<InternalPulsarClient, Error> {
        let socket = self.dial(caller.peer).map_err(|error| Error::Broker {
            code: match error.kind() {
                io::ErrorKind::QuotaExceeded => ServerError::TooManyRequests,
                _ => ServerError::ServiceNotReady,
            },
            message: format!("The broker accepts no more connections: {error}"),
        })?;
        let (reader, writer) = tokio::io::split(socket);
        let (outbound, incomplete) = (
            GatewayRequestMemoryAccount::new(&self.outbound, caller.payer),
            GatewayRequestMemoryAccount::new(&self.incomplete, caller.payer),
        );
        let gate = Arc::new(EntryFlowController::new(outbound, incomplete));
        let mut builder = Client::builder("pulsar://vela:0")
            .connection(
                FlowControlledStream::new(reader, Arc::clone(&gate)),
                ShutdownIgnoringSocketWriter(writer),
            )
            .client_version(format!("Vela-{kind}-v{}", env!("CARGO_PKG_VERSION")))
            .operation_timeout(OPEN_TIMEOUT)
            // Disable the internal client's memory limit: messages are already charged to the
            // gateway's memory pool before they are sent.
            .memory_limit(0);
        if let Some(principal) = &caller.principal {
            builder = builder.auth(GatewayAuthProvider(web_login::encode(principal).into()));
        }
        if let Some(peers) = &self.peers {
            let owners =
                remote::TopicOwnerConnector::new(Arc::clone(peers), caller.peer, Arc::clone(&gate));
            builder = builder.other_brokers(Arc::new(owners));
            builder = builder.backoff(REOPEN_FIRST, REOPEN_LAST);
        }
        let client = builder.build_on(Handle::current())?;
        Ok(InternalPulsarClient { client, gate })
    }
}

/// An internal Pulsar client with its connection to a core (engine thread). Dropping this value
/// closes the connection.
struct InternalPulsarClient {
    client: Client,
    gate: Arc<EntryFlowController>,
}

impl Drop for InternalPulsarClient {
    fn drop(&mut self) {
        self.client.close();
    }
}

/// The write half of a connection to a core (engine thread). It ignores shutdown, because the
/// socket is reset when dropped, and a FIN before the reset would leave the port in TIME_WAIT.
struct ShutdownIgnoringSocketWriter(WriteHalf<BufferLimitedSocket>);

impl AsyncWrite for ShutdownIgnoringSocketWriter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, parts)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}

struct GatewayAuthProvider(Bytes);

impl AuthProvider for GatewayAuthProvider {
    fn method(&self) -> &str {
        "web"
    }

    fn data(&self) -> AuthFuture<'_> {
        Box::pin(std::future::ready(Ok(self.0.clone())))
    }
}

/// The HTTP client that made a gateway request.
#[derive(Clone)]
struct GatewayHttpCaller {
    peer: SocketAddr,
    /// The authenticated identity, or `None` if authentication is disabled.
    principal: Option<Principal>,
    expiry: Option<CredentialExpiryTime>,
    /// Whose share of the gateway's memory and connection pools is used: the tenant in the request
    /// path, or else the client's role.
    owner: Owner,
    /// Who is charged in the broker's memory account. A tenant's consumers are counted separately
    /// from the tenant, because consuming frees memory.
    payer: Owner,
}

impl<S: Sync> FromRequestParts<S> for GatewayHttpCaller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let path = RawPathParams::from_request_parts(parts, &()).await;
        let tenant = path.iter().flatten().find(|(name, _)| *name == "tenant");
        let principal = parts.extensions.get::<Principal>();
        let role = principal.map_or("", |it| it.original.as_ref().unwrap_or(&it.role));
        let owner = |of: fn(&str) -> Owner| tenant.map_or(Owner::role(role), |(_, it)| of(it));
        let consumes = parts.uri.path().starts_with("/ws/v2/consumer/");
        let peer = parts.extensions.get::<ConnectInfo<SocketAddr>>();
        Ok(Self {
            peer: peer
                .ok_or_else(|| response::internal("the request has no peer"))?
                .0,
            principal: principal.cloned(),
            owner: owner(Owner::tenant),
            payer: owner(if consumes {
                Owner::consumers_of
            } else {
                Owner::tenant
            }),
            expiry: parts.extensions.get().copied(),
        })
    }
}

/// Maps an error of the internal client to an HTTP status.
fn status_of(error: &Error) -> StatusCode {
    use ServerError as Code;
    match error {
        Error::Config { .. } | Error::Schema(_) => StatusCode::BAD_REQUEST,
        Error::MessageTooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        Error::Fenced(_) => StatusCode::CONFLICT,
        Error::Broker { code, .. } => match code {
            Code::InvalidTopicName | Code::NotAllowedError => StatusCode::BAD_REQUEST,
            Code::AuthenticationError => StatusCode::UNAUTHORIZED,
            Code::AuthorizationError => StatusCode::FORBIDDEN,
            Code::TopicNotFound | Code::SubscriptionNotFound => StatusCode::NOT_FOUND,
            Code::ConsumerBusy
            | Code::ConsumerAssignError
            | Code::ProducerBusy
            | Code::IncompatibleSchema => StatusCode::CONFLICT,
            Code::TooManyRequests => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        },
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// Returns the error message for the HTTP client. A broker error is shown without a prefix, because
/// to that client the gateway is the broker.
fn reason_of(error: &Error) -> String {
    match error {
        Error::Broker { message, .. } if !message.is_empty() => message.clone(),
        other => other.to_string(),
    }
}

fn refusal(error: &Error) -> ApiError {
    response::reason(status_of(error), &reason_of(error)).into()
}
