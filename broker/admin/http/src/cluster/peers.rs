//! Calls to other brokers. Each peer has one HTTP/2 connection, which is made by the first call and kept alive.
//!
//! A call has a name, a JSON request and a JSON answer; `calls.rs` has the other end. Whoever answers a call must not
//! take the lock of changes, or wait for what is held during calls to peers: then brokers that call each other cannot deadlock.
//! The names of REST producers are the exception: all brokers lock them in the same order.

use super::Cluster;
use super::handshake::{self, Fault};
use crate::Broker;
use crate::pool::{MemoryPool, Pool};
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
use vela_control::ErrorKind;
use vela_control::host::CallError;
use vela_engine::cluster::{BrokerId, Peer};
use vela_limiter::Owner;
use vela_net::Progress;

/// The call with a request to a shard, and the same with the intent whose step it is.
pub(crate) const SHARD: &str = "shard";
pub(crate) const FENCED_SHARD: &str = "fenced-shard";
/// The call for the topics of shards.
pub(crate) const INVENTORY: &str = "inventory";
/// The call with a list of namespaces. Its answer has the count and the sum of each.
pub(crate) const TALLIES: &str = "tallies";

/// Calls to one peer at once. Further ones wait, within their own time limit.
pub(super) const CALLS: u32 = 256;
/// Connections of WebSockets and REST requests to one peer, and their locks there. Further ones are refused.
pub(super) const TUNNELS: u32 = 8192;
/// Bytes of a request or an answer. A larger one fails its call.
pub(super) const MESSAGE_MAX: usize = 128 << 20;
/// Bytes of one call or tunnel that may be under way unread. Then its sender waits.
pub(super) const STREAM_WINDOW: u32 = 128 << 10;
/// The windows of all streams together, so that a tunnel that is not read holds up no other stream.
pub(super) const CONNECTION_WINDOW: u32 = (CALLS + TUNNELS) * STREAM_WINDOW;
/// A quiet connection is tested this often, and closed if the peer does not answer within [`PING_TIMEOUT`].
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// After so long without a byte, new calls get a new connection. Those under way stay, as the old one may only be slow.
const SILENCE: Duration = Duration::from_secs(3);
/// How long connecting and the handshakes may make no progress.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// After a failure to connect, calls fail at once for so long.
const CONNECT_PAUSE: Duration = Duration::from_millis(100);

/// A CONNECT stream to a peer, and its place among the [`TUNNELS`], which must be kept as long.
pub(crate) type PeerStream = (TokioIo<Upgraded>, OwnedSemaphorePermit);

/// The other brokers of the cluster.
pub(crate) struct Peers {
    pub(crate) cluster: Cluster,
    pub(crate) call_back: super::call_back::CallBack,
    broker: Arc<dyn Broker>,
    links: Mutex<BTreeMap<BrokerId, Arc<Link>>>,
    /// Answers on their way to peers and from peers. In one pool, two brokers could wait for each other to read.
    pub(super) outgoing: MemoryPool,
    incoming: MemoryPool,
}

/// The way to one peer.
pub(super) struct Link {
    pub(super) peer: Peer,
    connection: tokio::sync::Mutex<Connection>,
    calls: Pool,
    tunnels: Arc<Semaphore>,
}

enum Connection {
    None,
    Open(SendRequest<Body>, Progress),
    /// When and why connecting has failed.
    Failed(Instant, String),
}

impl Link {
    pub(super) fn not_sent(&self, why: impl fmt::Display) -> CallError {
        CallError::NotSent(format!(
            "Broker {} cannot be reached: {why}",
            self.peer.name
        ))
    }

    pub(super) fn lost(&self, why: impl fmt::Display) -> CallError {
        CallError::Lost(format!("Broker {} did not answer: {why}", self.peer.name))
    }

    /// The body of a response, or the error that it stands for.
    pub(super) async fn body(
        &self,
        response: Response<Incoming>,
    ) -> Result<bytes::Bytes, CallError> {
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
        Err(CallError::Answered(
            response::error_kind(status).with(&text),
        ))
    }
}

impl Peers {
    pub(crate) fn new(cluster: Cluster, broker: Arc<dyn Broker>) -> Self {
        Self {
            cluster,
            outgoing: MemoryPool::new(&broker.account()),
            incoming: MemoryPool::new(&broker.account()),
            broker,
            links: Mutex::default(),
            call_back: Default::default(),
        }
    }

    /// Calls `name` at another broker. It fails at the deadline, and as soon as that broker is no longer a member.
    pub(crate) async fn call<A: DeserializeOwned>(
        &self,
        to: BrokerId,
        name: &str,
        request: &impl Serialize,
        deadline: Instant,
    ) -> Result<A, CallError> {
        self.call_for(Owner::BROKER, to, name, request, deadline)
            .await
    }

    /// The same within the shares of `owner`.
    pub(crate) async fn call_for<A: DeserializeOwned>(
        &self,
        owner: Owner,
        to: BrokerId,
        name: &str,
        request: &impl Serialize,
        deadline: Instant,
    ) -> Result<A, CallError> {
        let link = self.link(to)?;
        let permit = timeout_at(deadline, link.calls.take(owner)).await;
        let _permit = permit
            .map_err(|_| link.not_sent(format!("{CALLS} requests to it are already pending")))?;
        let body = serde_json::to_vec(request).map_err(|error| link.not_sent(error))?;
        let request = Request::post(format!("http://peer/{name}")).body(body.into());
        let request = request.map_err(|error| link.not_sent(error))?;
        let response = self.send(&link, request, deadline).await?;
        // The text is held twice while its frames are joined, and once beside what is read from it.
        let bytes = 2 * response.body().size_hint().lower();
        let _lease = self
            .incoming
            .reserve(owner, bytes)
            .await
            .map_err(CallError::Answered)?;
        let body = timeout_at(deadline, link.body(response)).await;
        serde_json::from_slice(&body.map_err(|_| link.lost("the request timed out"))??).map_err(
            |error| {
                let text = format!(
                    "The answer of broker {} cannot be read: {error}",
                    link.peer.name
                );
                CallError::Answered(ErrorKind::Incompatible.with(&text))
            },
        )
    }

    /// Makes the same call at all other brokers at once. The outcomes are in the order of the map.
    pub(crate) async fn call_all<A: DeserializeOwned>(
        &self,
        name: &str,
        request: &impl Serialize,
        deadline: Instant,
    ) -> Vec<(Peer, Result<A, CallError>)> {
        let map = self.cluster.now();
        let others = map.brokers.iter().filter(|peer| peer.id != map.me).cloned();
        let calls = others.map(|peer| async move {
            let outcome = self.call(peer.id, name, request, deadline).await;
            (peer, outcome)
        });
        futures_util::future::join_all(calls).await
    }

    /// Opens a stream to another broker. The header says what it is for.
    pub(crate) async fn stream(
        &self,
        to: BrokerId,
        (header, value): (&str, &str),
        deadline: Instant,
    ) -> Result<PeerStream, CallError> {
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

    pub(super) fn link(&self, to: BrokerId) -> Result<Arc<Link>, CallError> {
        let map = self.cluster.now();
        let gone = || CallError::NotSent("The broker that was asked has left the cluster".into());
        let peer = map.peer(to).ok_or_else(gone)?;
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(link) = links.get(&to) {
            return Ok(Arc::clone(link));
        }
        links.retain(|id, _| map.peer(*id).is_some());
        let link = Arc::new(Link {
            peer: peer.clone(),
            connection: Connection::None.into(),
            calls: Pool::within(CALLS.into()),
            tunnels: Arc::new(Semaphore::new(TUNNELS as usize)),
        });
        links.insert(to, Arc::clone(&link));
        Ok(link)
    }

    /// Sends a request, and waits for the head of its response.
    pub(super) async fn send(
        &self,
        link: &Link,
        request: Request<Body>,
        deadline: Instant,
    ) -> Result<Response<Incoming>, CallError> {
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

    async fn sender(&self, link: &Link) -> Result<SendRequest<Body>, CallError> {
        let mut connection = link.connection.lock().await;
        match &*connection {
            Connection::Open(sender, progress)
                if !sender.is_closed() && progress.silence() < SILENCE =>
            {
                return Ok(sender.clone());
            }
            Connection::Failed(at, why) if at.elapsed() < CONNECT_PAUSE => {
                return Err(link.not_sent(why));
            }
            _ => {}
        }
        let progress = Progress::default();
        let opening = Box::pin(self.connect(&link.peer, &progress));
        let opened = progress.unless_silent(CONNECT_TIMEOUT, opening).await;
        match opened.unwrap_or_else(|| Err("the connection attempt timed out".into())) {
            Ok(sender) => {
                *connection = Connection::Open(sender.clone(), progress);
                Ok(sender)
            }
            Err(error) => {
                if !matches!(*connection, Connection::Failed(..)) {
                    tracing::warn!(peer = link.peer.name, %error, "another broker cannot be reached");
                }
                *connection = Connection::Failed(Instant::now(), error.to_string());
                Err(link.not_sent(error))
            }
        }
    }

    async fn connect(&self, peer: &Peer, progress: &Progress) -> Result<SendRequest<Body>, Fault> {
        let settings = self.broker.configuration().settings;
        let stream = handshake::connect(&self.cluster, peer, &settings, progress).await?;
        let (cluster, id) = (self.cluster.clone(), peer.id);
        let (sender, connection) = http2::Builder::new(UntilLeft(cluster, id))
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

/// Runs the tasks of a connection until its peer leaves the cluster. A peer that is frozen then fails its calls and
/// tunnels at once, and they go to the next owner.
#[derive(Clone)]
struct UntilLeft(Cluster, BrokerId);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for UntilLeft {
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
