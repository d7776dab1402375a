//! A single connection to etcd, with its auth token and the gRPC calls made on it.

use super::credentials::EtcdCredentials;
use super::messages::EtcdRequest;
use futures_util::{FutureExt, StreamExt, future, stream};
use hyper::client::conn::http2::{self, SendRequest};
use hyper::http::{self, uri::PathAndQuery};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::body::Body;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;
use vela_cluster::store::CoordinationStoreError;
use vela_net::{LastReceiveTime, TcpDialer};

/// Maximum response size in bytes, equal to the largest response that etcd sends.
const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;

/// The timeouts of a request to etcd.
#[derive(Clone, Copy, Debug)]
pub(super) struct EtcdTimeouts {
    /// Maximum time without receiving any byte. While etcd reads a long request, it sends HTTP/2
    /// window updates, which count as progress.
    pub(super) silence: Duration,
    /// Maximum total duration of a request. The `silence` timeout is not enough, because bytes
    /// received on the connection may belong to other requests.
    total: Duration,
    /// Whether the response may be large. If so, a slow request is not duplicated on a second
    /// connection while bytes are still arriving.
    pub(super) is_large: bool,
}

impl EtcdTimeouts {
    pub(super) const USUAL: Self = Self {
        silence: Duration::from_secs(5),
        total: Duration::from_secs(60),
        is_large: false,
    };

    /// The timeouts for one page of a range read. They are longer because etcd first counts all
    /// remaining keys.
    pub(super) const PAGE: Self = Self {
        silence: Duration::from_secs(10),
        total: Duration::from_secs(300),
        is_large: true,
    };

    async fn apply<T>(
        self,
        progress: &LastReceiveTime,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let limit = match timeout(
            self.total,
            progress.with_idle_timeout(self.silence, Box::pin(work)),
        )
        .await
        {
            Ok(Some(outcome)) => return outcome,
            Ok(None) => self.silence,
            Err(_) => self.total,
        };
        Err(Status::unavailable(format!(
            "no answer within {} s",
            limit.as_secs()
        )))
    }
}

/// Adapts a hyper connection for tonic. Tonic's own channel would reconnect and queue requests
/// without the caller noticing.
#[derive(Clone, Debug)]
struct GrpcChannelAdapter(SendRequest<Body>);

impl tower_service::Service<http::Request<Body>> for GrpcChannelAdapter {
    type Response = http::Response<hyper::body::Incoming>;
    type Error = hyper::Error;
    type Future = future::BoxFuture<'static, hyper::Result<Self::Response>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.0.send_request(request).boxed()
    }
}

/// A connection to etcd, with its auth token if a user is configured.
#[derive(Debug)]
pub(super) struct EtcdConnection {
    http: GrpcChannelAdapter,
    origin: http::Uri,
    credentials: Arc<EtcdCredentials>,
    token: Mutex<Option<AsciiMetadataValue>>,
    progress: LastReceiveTime,
    has_failed: AtomicBool,
}

impl EtcdConnection {
    /// Connects to an etcd member, and logs in.
    pub(super) async fn connect(
        dialer: &mut TcpDialer,
        origin: &http::Uri,
        credentials: &Arc<EtcdCredentials>,
    ) -> Result<Self, CoordinationStoreError> {
        let progress = LastReceiveTime::default();
        let steps = async {
            let socket = dialer.connect().await;
            let socket = progress.track(socket.map_err(|error| unavailable(&error))?);
            let http = if has_tls(origin) {
                let host = origin.host().unwrap_or_default().trim_matches(['[', ']']);
                let name =
                    ServerName::try_from(host.to_owned()).map_err(|error| unavailable(&error))?;
                let tls = credentials.tls().map_err(Status::unavailable)?;
                let secured = tls.connect(name, socket).await;
                handshake(secured.map_err(|error| unavailable(&error))?).await?
            } else {
                handshake(socket).await?
            };
            let link = Self {
                http,
                origin: origin.clone(),
                credentials: Arc::clone(credentials),
                token: Mutex::default(),
                progress: progress.clone(),
                has_failed: AtomicBool::new(false),
            };
            link.log_in().await?;
            Ok(link)
        };
        let outcome = EtcdTimeouts::USUAL.apply(&progress, steps).await;
        outcome.map_err(|status| meaning(origin, &status))
    }

    pub(super) fn origin(&self) -> &http::Uri {
        &self.origin
    }

    pub(super) fn progress(&self) -> &LastReceiveTime {
        &self.progress
    }

    /// Returns whether the connection accepts new requests. In-flight requests continue in either
    /// case.
    pub(super) fn is_usable(&self) -> bool {
        !self.has_failed.load(Ordering::Relaxed) && !self.http.0.is_closed()
    }

    /// Makes a gRPC call. The call is retried only if etcd rejected the auth token, and therefore
    /// did not execute the call.
    pub(super) async fn ask<C: EtcdRequest + Clone>(
        &self,
        call: C,
        limits: EtcdTimeouts,
    ) -> Result<C::Response, CoordinationStoreError> {
        let steps = async {
            match self.call(self.request(call.clone())).await {
                Err(status) if self.credentials.has_user() && needs_token(status.message()) => {}
                outcome => return outcome,
            }
            self.log_in().await?;
            self.call(self.request(call)).await
        };
        let outcome = limits.apply(&self.progress, steps).await;
        outcome.map_err(|status| self.failure(&status))
    }

    /// Converts a gRPC status into a [`CoordinationStoreError`]. Marks the connection as failed, unless etcd
    /// itself rejected the request.
    pub(super) fn failure(&self, status: &Status) -> CoordinationStoreError {
        let error = meaning(&self.origin, status);
        if matches!(error, CoordinationStoreError::Unavailable(_)) {
            self.has_failed.store(true, Ordering::Relaxed);
        }
        error
    }

    /// Opens a stream and sends one request on it. The stream stays open until the sender of `end`
    /// is dropped. Dropping the responses is not enough: hyper keeps the stream, and thus the
    /// connection, open until the request side ends.
    pub(super) async fn open<C: EtcdRequest>(
        &self,
        call: C,
        end: oneshot::Receiver<()>,
    ) -> Result<Streaming<C::Response>, Status> {
        let request = self.request(
            stream::iter([call])
                .chain(stream::pending())
                .take_until(end),
        );
        let path = PathAndQuery::from_static(C::PATH);
        let mut grpc = self.grpc().await?;
        let response = grpc.streaming(request, path, ProstCodec::default());
        Ok(response.await?.into_inner())
    }

    /// Sends one request, and returns its response.
    async fn call<C: EtcdRequest>(&self, request: Request<C>) -> Result<C::Response, Status> {
        let path = PathAndQuery::from_static(C::PATH);
        let mut grpc = self.grpc().await?;
        let response = grpc.unary(request, path, ProstCodec::default());
        Ok(response.await?.into_inner())
    }

    async fn grpc(&self) -> Result<tonic::client::Grpc<GrpcChannelAdapter>, Status> {
        let mut grpc = tonic::client::Grpc::with_origin(self.http.clone(), self.origin.clone())
            .max_decoding_message_size(RESPONSE_BYTES_MAX);
        grpc.ready().await.map_err(|error| unavailable(&error))?;
        Ok(grpc)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        // With this header, an etcd member without a leader fails the request immediately and
        // closes its streams.
        metadata.insert("hasleader", AsciiMetadataValue::from_static("true"));
        if let Some(token) = &*self.token() {
            metadata.insert("token", token.clone());
        }
        request
    }

    fn token(&self) -> MutexGuard<'_, Option<AsciiMetadataValue>> {
        self.token.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn log_in(&self) -> Result<(), Status> {
        let Some(login) = self.credentials.login().map_err(Status::unavailable)? else {
            return Ok(());
        };
        let mut request = self.request(login);
        request.metadata_mut().remove("token");
        match self.call(request).await {
            Ok(response) => {
                let token = AsciiMetadataValue::try_from(response.token);
                let mut token = token.map_err(|error| unavailable(&error))?;
                token.set_sensitive(true);
                *self.token() = Some(token);
                Ok(())
            }
            // The operator may give the brokers their password first, and enable authentication afterwards.
            Err(status) if status.message().ends_with("authentication is not enabled") => {
                *self.token() = None;
                Ok(())
            }
            Err(status) => Err(status),
        }
    }
}

pub(super) fn has_tls(origin: &http::Uri) -> bool {
    origin.scheme_str() == Some("https")
}

fn meaning(origin: &http::Uri, status: &Status) -> CoordinationStoreError {
    let message = status.message();
    let is_refusal = match status.code() {
        Code::InvalidArgument | Code::NotFound | Code::PermissionDenied => true,
        Code::ResourceExhausted => !message.ends_with("too many requests"),
        _ => false,
    };
    // A status that has a source was created locally from a connection error, not sent by etcd.
    if is_refusal && status.source().is_none() && !is_stale_token(message) {
        return CoordinationStoreError::Refused(message.to_owned());
    }
    let cause = status.source().map_or_else(|| message.to_owned(), causes);
    CoordinationStoreError::Unavailable(format!("{origin}: {cause}"))
}

async fn handshake(
    socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<GrpcChannelAdapter, Status> {
    let (sender, connection) = http2::Builder::new(TokioExecutor::new())
        .handshake(TokioIo::new(socket))
        .await
        .map_err(|error| unavailable(&error))?;
    tokio::spawn(async {
        // Logging is enough, because the in-flight calls fail with this connection error too.
        if let Err(error) = connection.await {
            tracing::debug!("a connection to etcd has ended: {}", causes(&error));
        }
    });
    Ok(GrpcChannelAdapter(sender))
}

/// Returns whether `message` says that the auth token has expired or predates a change of users or
/// roles.
fn is_stale_token(message: &str) -> bool {
    message.ends_with("invalid auth token")
        || message.contains("revision in header is old")
        || message.ends_with("revision of auth store is old")
}

/// Returns whether a new auth token may fix the error. A request has no token if it was made before
/// authentication was enabled.
fn needs_token(message: &str) -> bool {
    is_stale_token(message) || message.ends_with("user name is empty")
}

fn unavailable(error: &(dyn Error + 'static)) -> Status {
    Status::unavailable(causes(error))
}

/// Formats an error and its causes on one line.
fn causes(error: &(dyn Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |error| (*error).source());
    let texts: Vec<String> = chain.map(ToString::to_string).collect();
    texts.join(": ")
}
