//! Client side of inter-broker calls. There is one HTTP/2 connection per peer, opened by the first
//! call and kept alive.
//!
//! A call has a name, a JSON request and a JSON response. `calls.rs` has the server side. To
//! prevent deadlocks between brokers that call each other, a call handler must not take the
//! metadata lock, or wait for anything that is held during calls to peers. The locks on REST
//! producer names are the exception: all brokers acquire them in the same order.

use super::HttpServerClusterView;
use super::handshake::{self, BoxedError};
use crate::HttpServerBrokerFacade;
use crate::pool::{FairPermitPool, HttpMemoryPool};
use crate::response::{self};
use axum::body::{Body, HttpBody};
use axum::http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper::upgrade::Upgraded;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use vela_control::ControlPlaneErrorKind;
use vela_control::host::PeerBrokerCallError;
use vela_engine::cluster::{BrokerId, ClusterBroker};
use vela_limiter::Owner;
use vela_net::LastReceiveTime;

/// Names of the inter-broker calls that forward an admin request to a shard's owner: a standalone
/// request, and a step that runs only while its multi-step operation is still stored.
pub(crate) const SHARD: &str = "shard";
pub(crate) const FENCED_SHARD: &str = "fenced-shard";
/// Name of the inter-broker call that lists the topics of shards.
pub(crate) const INVENTORY: &str = "inventory";
/// Name of the inter-broker call that returns the topic count and name checksum of each given
/// namespace.
pub(crate) const TALLIES: &str = "tallies";

/// Maximum number of concurrent calls to one peer. Further calls wait until their own deadline.
pub(super) const CALLS: u32 = 256;
/// Maximum number of tunnels (HTTP/2 CONNECT streams) to one peer broker. Tunnels carry forwarded
/// WebSocket and REST connections, and hold locks on REST producer names. Further tunnels are
/// rejected.
pub(super) const TUNNELS: u32 = 8192;
/// Maximum size in bytes of the request or response of an inter-broker call. A larger one fails the
/// call.
pub(super) const MESSAGE_MAX: usize = 128 << 20;
/// HTTP/2 flow control window of one stream to a peer broker. The sender waits once this many bytes
/// are unread.
pub(super) const STREAM_WINDOW: u32 = 128 << 10;
/// HTTP/2 connection window. Equals the sum of all stream windows, so that a stream that is not
/// being read blocks no other stream.
pub(super) const CONNECTION_WINDOW: u32 = (CALLS + TUNNELS) * STREAM_WINDOW;
/// Interval between pings on an idle connection. The connection is closed if the peer does not
/// respond within [`PING_TIMEOUT`].
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// If a connection is silent for this long, new calls use a new connection. Calls in flight stay on
/// the old connection, which may only be slow.
const SILENCE: Duration = Duration::from_secs(3);
/// Maximum time without progress while connecting and during the handshakes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// After a failed connection attempt, calls fail immediately for this long.
const CONNECT_PAUSE: Duration = Duration::from_millis(100);

/// An HTTP/2 CONNECT stream to a peer, with its permit from the [`TUNNELS`] limit. The permit must
/// be held as long as the stream.
pub(crate) type PeerTunnelStream = (TokioIo<Upgraded>, OwnedSemaphorePermit);

/// Client for calls to the other brokers of the cluster.
pub(crate) struct PeerBrokerClient {
    pub(crate) cluster: HttpServerClusterView,
    pub(crate) call_back: super::call_back::BrokerReachabilityState,
    broker: Arc<dyn HttpServerBrokerFacade>,
    links: Mutex<BTreeMap<BrokerId, Arc<PeerBrokerConnection>>>,
    /// Memory pools for responses sent to peers and received from peers. With a single pool, two
    /// brokers could deadlock, each waiting for the other to read.
    pub(super) outgoing: HttpMemoryPool,
    incoming: HttpMemoryPool,
}

/// The connection to one peer broker, with its concurrency limits.
pub(super) struct PeerBrokerConnection {
    pub(super) peer: ClusterBroker,
    connection: tokio::sync::Mutex<PeerConnectionState>,
    calls: FairPermitPool,
    tunnels: Arc<Semaphore>,
}

enum PeerConnectionState {
    None,
    Open(SendRequest<Body>, LastReceiveTime),
    /// The time and the error of the last failed connection attempt.
    Failed(Instant, String),
}

impl PeerBrokerConnection {
    pub(super) fn not_sent(&self, why: impl fmt::Display) -> PeerBrokerCallError {
        PeerBrokerCallError::NotSent(format!(
            "Broker {} cannot be reached: {why}",
            self.peer.name
        ))
    }

    pub(super) fn lost(&self, why: impl fmt::Display) -> PeerBrokerCallError {
        PeerBrokerCallError::Lost(format!("Broker {} did not answer: {why}", self.peer.name))
    }

    /// Returns the body of a successful response, or converts an error response to a [`PeerBrokerCallError`].
    pub(super) async fn body(
        &self,
        response: Response<Incoming>,
    ) -> Result<bytes::Bytes, PeerBrokerCallError> {
        let status = response.status();
        let body = axum::body::to_bytes(Body::new(response.into_body()), MESSAGE_MAX).await;
        let body = body.map_err(|error| self.lost(error))?;
        if status.is_success() {
            return Ok(body);
        }
        let error: Value = serde_json::from_slice(&body).unwrap_or_default();
        let reason = error.get("reason").and_then(Value::as_str);
        let reason = reason.unwrap_or(status.as_str());
        let text = format!("Broker {}: {reason}", self.peer.name);
        Err(PeerBrokerCallError::Answered(
            response::error_kind(status).with(&text),
        ))
    }
}

impl PeerBrokerClient {
    pub(crate) fn new(
        cluster: HttpServerClusterView,
        broker: Arc<dyn HttpServerBrokerFacade>,
    ) -> Self {
        Self {
            cluster,
            outgoing: HttpMemoryPool::new(&broker.account()),
            incoming: HttpMemoryPool::new(&broker.account()),
            broker,
            links: Mutex::default(),
            call_back: Default::default(),
        }
    }

    /// Makes the call `name` to another broker. Fails at the deadline, or as soon as that broker
    /// leaves the cluster.
    pub(crate) async fn call<A: DeserializeOwned>(
        &self,
        to: BrokerId,
        name: &str,
        request: &impl Serialize,
        deadline: Instant,
    ) -> Result<A, PeerBrokerCallError> {
        self.call_for(Owner::BROKER, to, name, request, deadline)
            .await
    }

    /// Like [`Self::call`], but counts the call toward the share that `owner` (a tenant or role)
    /// has of the concurrency limit and of the memory for responses.
    pub(crate) async fn call_for<A: DeserializeOwned>(
        &self,
        owner: Owner,
        to: BrokerId,
        name: &str,
        request: &impl Serialize,
        deadline: Instant,
    ) -> Result<A, PeerBrokerCallError> {
        let link = self.link(to)?;
        let permit = timeout_at(deadline, link.calls.take(owner)).await;
        let _permit = permit
            .map_err(|_| link.not_sent(format!("{CALLS} requests to it are already pending")))?;
        let body = serde_json::to_vec(request).map_err(|error| link.not_sent(error))?;
        let request = Request::post(format!("http://peer/{name}")).body(body.into());
        let request = request.map_err(|error| link.not_sent(error))?;
        let response = self.send(&link, request, deadline).await?;
        // Reserve twice the body size: the body is held twice while its frames are joined, and
        // later once alongside the parsed value.
        let bytes = 2 * response.body().size_hint().lower();
        let _lease = self
            .incoming
            .reserve(owner, bytes)
            .await
            .map_err(PeerBrokerCallError::Answered)?;
        let body = timeout_at(deadline, link.body(response)).await;
        serde_json::from_slice(&body.map_err(|_| link.lost("the request timed out"))??).map_err(
            |error| {
                let text = format!(
                    "The answer of broker {} cannot be read: {error}",
                    link.peer.name
                );
                PeerBrokerCallError::Answered(ControlPlaneErrorKind::Incompatible.with(&text))
            },
        )
    }

    /// Makes the same call to all other brokers concurrently. The results are in the order of the
    /// cluster map.
    pub(crate) async fn call_all<A: DeserializeOwned>(
        &self,
        name: &str,
        request: &impl Serialize,
        deadline: Instant,
    ) -> Vec<(ClusterBroker, Result<A, PeerBrokerCallError>)> {
        let map = self.cluster.current_map();
        let others = map.brokers.iter().filter(|peer| peer.id != map.me).cloned();
        let calls = others.map(|peer| async move {
            let outcome = self.call(peer.id, name, request, deadline).await;
            (peer, outcome)
        });
        futures_util::future::join_all(calls).await
    }

    /// Opens a CONNECT stream to another broker. The header identifies the stream's purpose.
    pub(crate) async fn stream(
        &self,
        to: BrokerId,
        (header, value): (&str, &str),
        deadline: Instant,
    ) -> Result<PeerTunnelStream, PeerBrokerCallError> {
        let link = self.link(to)?;
        let permit = link.tunnels.clone().try_acquire_owned();
        let permit = permit
            .map_err(|_| link.not_sent(format!("{TUNNELS} tunnels to it are already open")))?;
        let request = Request::connect("core:0").header(header, value);
        let request = request
            .body(Body::empty())
            .map_err(|error| link.not_sent(error))?;
        let response = self.send(&link, request, deadline).await?;
        if !response.status().is_success() {
            let refusal = link.body(response).await.err();
            return Err(refusal.unwrap_or_else(|| link.lost("it gives no reason")));
        }
        let stream = hyper::upgrade::on(response).await;
        Ok((
            TokioIo::new(stream.map_err(|error| link.lost(error))?),
            permit,
        ))
    }

    pub(super) fn link(
        &self,
        to: BrokerId,
    ) -> Result<Arc<PeerBrokerConnection>, PeerBrokerCallError> {
        let map = self.cluster.current_map();
        let gone = || {
            PeerBrokerCallError::NotSent("The broker that was asked has left the cluster".into())
        };
        let peer = map.peer(to).ok_or_else(gone)?;
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(link) = links.get(&to) {
            return Ok(Arc::clone(link));
        }
        links.retain(|id, _| map.peer(*id).is_some());
        let link = Arc::new(PeerBrokerConnection {
            peer: peer.clone(),
            connection: PeerConnectionState::None.into(),
            calls: FairPermitPool::within(CALLS.into()),
            tunnels: Arc::new(Semaphore::new(TUNNELS as usize)),
        });
        links.insert(to, Arc::clone(&link));
        Ok(link)
    }

    /// Sends a request to a peer and waits for the response headers.
    pub(super) async fn send(
        &self,
        link: &PeerBrokerConnection,
        request: Request<Body>,
        deadline: Instant,
    ) -> Result<Response<Incoming>, PeerBrokerCallError> {
        let mut sender = tokio::select! {
            sender = self.sender(link) => sender?,
            () = self.cluster.left(link.peer.id) => return Err(link.not_sent("it has left the cluster")),
            () = tokio::time::sleep_until(deadline) => return Err(link.not_sent("the connection attempt timed out")),
        };
        match timeout_at(deadline, sender.try_send_request(request)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) if error.message().is_some() => Err(link.not_sent(error.error())),
            Ok(Err(error)) => Err(link.lost(error.error())),
            Err(_) => Err(link.lost("the request timed out")),
        }
    }

    async fn sender(
        &self,
        link: &PeerBrokerConnection,
    ) -> Result<SendRequest<Body>, PeerBrokerCallError> {
        let mut connection = link.connection.lock().await;
        match &*connection {
            PeerConnectionState::Open(sender, progress)
                if !sender.is_closed() && progress.silence() < SILENCE =>
            {
                return Ok(sender.clone());
            }
            PeerConnectionState::Failed(at, why) if at.elapsed() < CONNECT_PAUSE => {
                return Err(link.not_sent(why));
            }
            _ => {}
        }
        let progress = LastReceiveTime::default();
        let opening = Box::pin(self.connect(&link.peer, &progress));
        let opened = progress.with_idle_timeout(CONNECT_TIMEOUT, opening).await;
        match opened.unwrap_or_else(|| Err("the connection attempt timed out".into())) {
            Ok(sender) => {
                *connection = PeerConnectionState::Open(sender.clone(), progress);
                Ok(sender)
            }
            Err(error) => {
                if !matches!(*connection, PeerConnectionState::Failed(..)) {
                    tracing::warn!(peer = link.peer.name, %error, "another broker cannot be reached");
                }
                *connection = PeerConnectionState::Failed(Instant::now(), error.to_string());
                Err(link.not_sent(error))
            }
        }
    }

    async fn connect(
        &self,
        peer: &ClusterBroker,
        progress: &LastReceiveTime,
    ) -> Result<SendRequest<Body>, BoxedError> {
        let settings = self.broker.configuration().settings;
        let stream = handshake::connect(&self.cluster, peer, &settings, progress).await?;
        let (cluster, id) = (self.cluster.clone(), peer.id);
        let (sender, connection) = http2::Builder::new(PeerConnectionTaskExecutor(cluster, id))
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_send_buf_size(STREAM_WINDOW as usize)
            .max_concurrent_reset_streams((CALLS + TUNNELS) as usize)
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
            .handshake(stream)
            .await?;
        tokio::spawn(async move {
            let outcome = connection.await;
            tracing::debug!(id, ?outcome, "the connection to a peer has ended");
        });
        Ok(sender)
    }
}

/// Executor that runs the tasks of a connection to a peer broker until that broker leaves the
/// cluster. Calls and streams to a frozen peer then fail immediately, and can be retried on the
/// broker that takes over its shards.
#[derive(Clone)]
struct PeerConnectionTaskExecutor(HttpServerClusterView, BrokerId);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F>
    for PeerConnectionTaskExecutor
{
    fn execute(&self, task: F) {
        let Self(cluster, peer) = self.clone();
        TokioExecutor::new().execute(async move {
            tokio::select! {
                () = task => {}
                () = cluster.left(peer) => {}
            }
        });
    }
}
