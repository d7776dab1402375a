//! WebSocket, REST produce and replays: publishing and consuming on the web port.
//!
//! Each socket and each request has a `vela-client` of its own, with one connection of the binary protocol to a core.
//! That connection has the role and the address of the HTTP client, so the engine applies its own permissions and limits.
//! In a cluster the client has one more such connection to each other broker whose topics it uses.

mod fields;
mod intake;
mod memory;
mod own_producer;
mod remote;
mod replay;
mod rest;
mod unpacking;
mod websocket;

use self::intake::{Gate, Intake};
use self::memory::{Account, Pool};
use crate::Broker;
use crate::authentication::Expiry;
use crate::cluster::peers::Peers;
use crate::response::{self, ApiError};
use crate::routes::Routes;
use crate::socket::BudgetedSocket;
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
use vela_system::sockets::SocketBudget;

pub(crate) use self::own_producer::OwnProducer;
pub(crate) use self::rest::NAME_LOCK;
pub(crate) use self::websocket::misspelled_path;

/// How long opening a producer or consumer may take.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long closing one may take, with its last sends and acknowledgments.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// In a cluster: the first and the longest pause before a topic that has moved is opened again.
const REOPEN_FIRST: Duration = Duration::from_millis(50);
const REOPEN_LAST: Duration = Duration::from_millis(500);

/// Makes connections of the binary protocol from the HTTP server to the cores.
pub trait Dialer: Send + Sync {
    /// A non-blocking socket whose other end a core has, with the local address [`web_login::LOCAL_ADDRESS`], as a
    /// connection from `peer`.
    ///
    /// # Errors
    /// [`io::ErrorKind::QuotaExceeded`] if a limit on connections is reached; any other if the system has no resources.
    fn dial(&self, peer: SocketAddr) -> io::Result<TcpStream>;
}

/// What all sockets and requests share.
pub(crate) struct Gateway {
    dialer: Box<dyn Dialer>,
    socket_budget: Arc<SocketBudget>,
    peers: Option<Arc<Peers>>,
    /// Messages on their way to a topic. They have a pool of their own, so that stalled consumers hold up no producer.
    inbound: Pool,
    /// Messages on their way to a consumer.
    outbound: Pool,
    /// Chunked messages from their first chunk to their last. In `outbound` they would keep their own next chunk out.
    incomplete: Pool,
    /// A permit for each WebSocket. They get about half of the HTTP connections, so that the admin API stays reachable.
    sockets: crate::pool::Pool,
    replays: crate::pool::Pool,
    pub(crate) producer_names: rest::ProducerNames,
}

pub(crate) fn routes() -> Routes {
    rest::routes()
        .merge(websocket::routes())
        .merge(replay::routes())
}

impl Gateway {
    pub(crate) fn new(broker: &dyn Broker, peers: Option<Arc<Peers>>) -> Self {
        let connections = broker.configuration().settings.max_http_server_connections;
        Self {
            dialer: broker.dialer(),
            socket_budget: broker.sockets(),
            inbound: Pool::new(broker.limiter(), broker.account()),
            outbound: Pool::new(broker.limiter(), broker.account()),
            incomplete: Pool::new(broker.limiter(), broker.account()),
            sockets: crate::pool::Pool::new(connections.div_ceil(2)),
            replays: crate::pool::Pool::new(replay::REPLAYS),
            producer_names: rest::ProducerNames::new(peers.clone()),
            peers,
        }
    }

    /// A connection to a core of this broker, which takes it for one from `peer`.
    pub(crate) fn dial(&self, peer: SocketAddr) -> io::Result<BudgetedSocket> {
        let stream = tokio::net::TcpStream::from_std(self.dialer.dial(peer)?)?;
        Ok(BudgetedSocket::new(stream, &self.socket_budget))
    }

    /// Connects to a core on behalf of `caller`. `kind` names the client in statistics.
    fn link(&self, caller: &Caller, kind: &str) -> Result<Link, Error> {
        let socket = self.dial(caller.peer).map_err(|error| Error::Broker {
            code: match error.kind() {
                io::ErrorKind::QuotaExceeded => ServerError::TooManyRequests,
                _ => ServerError::ServiceNotReady,
            },
            message: format!("The broker accepts no more connections: {error}"),
        })?;
        let (reader, writer) = tokio::io::split(socket);
        let (outbound, incomplete) = (
            Account::new(&self.outbound, caller.payer),
            Account::new(&self.incomplete, caller.payer),
        );
        let gate = Arc::new(Gate::new(outbound, incomplete));
        let mut builder = Client::builder("pulsar://vela:0")
            .connection(Intake::new(reader, Arc::clone(&gate)), ResetOnDrop(writer))
            .client_version(format!("Vela-{kind}-v{}", env!("CARGO_PKG_VERSION")))
            .operation_timeout(OPEN_TIMEOUT)
            // Messages are charged to the gateway's pool before they are sent.
            .memory_limit(0);
        if let Some(principal) = &caller.principal {
            builder = builder.auth(WebLogin(web_login::encode(principal).into()));
        }
        if let Some(peers) = &self.peers {
            let owners = remote::Owners::new(Arc::clone(peers), caller.peer, Arc::clone(&gate));
            builder = builder.other_brokers(Arc::new(owners));
            builder = builder.backoff(REOPEN_FIRST, REOPEN_LAST);
        }
        let client = builder.build_on(Handle::current())?;
        Ok(Link { client, gate })
    }
}

/// A client with its connection to a core. Dropping it closes the connection.
struct Link {
    client: Client,
    gate: Arc<Gate>,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.client.close();
    }
}

/// The output to a core, which is never shut down. A FIN before the reset would leave the port in TIME_WAIT.
struct ResetOnDrop(WriteHalf<BudgetedSocket>);

impl AsyncWrite for ResetOnDrop {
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

struct WebLogin(Bytes);

impl AuthProvider for WebLogin {
    fn method(&self) -> &str {
        "web"
    }

    fn data(&self) -> AuthFuture<'_> {
        Box::pin(std::future::ready(Ok(self.0.clone())))
    }
}

/// The client of a request.
#[derive(Clone)]
struct Caller {
    peer: SocketAddr,
    /// `None` if authentication is off.
    principal: Option<Principal>,
    expiry: Option<Expiry>,
    /// Whose share its memory is: the tenant of the path, or else the role.
    owner: Owner,
    /// The owner in the broker's account. Consumers count apart from their tenant, because they free memory.
    payer: Owner,
}

impl<S: Sync> FromRequestParts<S> for Caller {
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

/// The HTTP status that stands for an error of the client.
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

/// The text of an error for the HTTP client, to which the gateway is the broker.
fn reason_of(error: &Error) -> String {
    match error {
        Error::Broker { message, .. } if !message.is_empty() => message.clone(),
        other => other.to_string(),
    }
}

fn refusal(error: &Error) -> ApiError {
    response::reason(status_of(error), &reason_of(error)).into()
}
