//! Proxies the admin calls for functions, sources and sinks to `functionWorkerWebServiceURL`.
//!
//! The worker authorizes the calls, so a call carries the caller's credentials and never the
//! broker's. Each call uses its own connection, and both bodies are streamed. A redirect to another
//! worker is returned to the client.

use crate::admission::{UnreadRequestBody, next_piece};
use crate::cluster::handshake::{BoxedError, trusted};
use crate::response::{self, ApiError};
use crate::routes::Operation::CallFunctionsWorker as Call;
use crate::routes::{AuthorizedRoutes, get};
use crate::{ApiResult, ApiState, params};
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode, Uri, header};
use axum::response::IntoResponse;
use futures_util::{StreamExt, stream};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;
use vela_config::Settings;
use vela_net::TcpDialer;

/// The functions worker's resources under `/admin`. `pulsar-admin` uses the singular forms.
const RESOURCES: [&str; 8] = [
    "v2/functions",
    "v2/worker",
    "v2/worker-stats",
    "v3/functions",
    "v3/source",
    "v3/sources",
    "v3/sink",
    "v3/sinks",
];
const REQUEST_HEADERS: [&str; 6] = [
    "accept",
    "authorization",
    "content-type",
    "user-agent",
    "x-original-principal",
    "x-pulsar-auth-method-name",
];
const RESPONSE_HEADERS: [&str; 6] = [
    "allow",
    "content-disposition",
    "content-length",
    "content-type",
    "location",
    "www-authenticate",
];
/// `Via` header value that marks a forwarded call, to detect a loop if the worker URL points back
/// to a broker.
const VIA: HeaderValue = HeaderValue::from_static("1.1 vela-functions");

/// Maximum number of concurrent calls to the worker, each with its own socket. Further calls wait
/// up to `httpServerIdleTimeout`, and then get 503.
pub(super) const CALLS: u64 = 32;
/// Bytes that a connection to the worker buffers in each direction.
const BUFFER_BYTES: usize = 32 << 10;
/// Memory charged per call, for the connection buffers, the body chunks in flight, and TLS.
const CALL_BYTES: u64 = 256 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout in seconds for sending a call and receiving the response status. On timeout, the client
/// gets 504.
const ANSWER_SECONDS: u64 = 600;

/// Returns whether a path belongs to the functions worker's API.
pub(super) fn serves(path: &str) -> bool {
    let rest = |resource| path.strip_prefix("/admin/")?.strip_prefix(resource);
    RESOURCES
        .into_iter()
        .filter_map(rest)
        .any(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the proxy routes, or no routes if `functionWorkerWebServiceURL` is not set.
pub(super) fn routes(settings: &Settings) -> AuthorizedRoutes {
    if settings.function_worker_web_service_url.is_none() {
        return AuthorizedRoutes::new();
    }
    // Earlier versions ignored this setting, so an invalid value must not prevent startup.
    if let Err(error) = FunctionsWorkerEndpoint::of(settings) {
        tracing::error!("calls for functions will fail: {error}");
    }
    RESOURCES
        .iter()
        .fold(AuthorizedRoutes::new(), |routes, resource| {
            let methods = get(Call, forward)
                .put(Call, forward)
                .post(Call, forward)
                .delete(Call, forward);
            routes.route(&format!("/admin/{resource}/{{*rest}}"), methods.streamed())
        })
}

struct FunctionsWorkerEndpoint {
    authority: Authority,
    has_tls: bool,
}

impl FunctionsWorkerEndpoint {
    fn of(settings: &Settings) -> Result<Self, &'static str> {
        let parse = |text: &str| {
            let url = text.parse::<Uri>().ok().filter(|url| url.path() == "/")?;
            let scheme = url
                .scheme_str()
                .filter(|it| matches!(*it, "http" | "https"))?;
            let authority = url.authority().filter(|it| !it.as_str().contains('@'))?;
            let has_port = authority.as_str() != authority.host();
            (has_port == authority.port().is_some()).then(|| Self {
                authority: authority.clone(),
                has_tls: scheme == "https",
            })
        };
        let worker = settings
            .function_worker_web_service_url
            .as_deref()
            .and_then(parse);
        worker.ok_or("functionWorkerWebServiceURL must be http://HOST:PORT or https://HOST:PORT")
    }

    async fn connect(&self, settings: &Settings) -> Result<FunctionsWorkerConnection, BoxedError> {
        let host = self.authority.host().trim_matches(['[', ']']);
        let port = self
            .authority
            .port_u16()
            .unwrap_or(if self.has_tls { 443 } else { 80 });
        let socket = TcpDialer::new(host, port).connect().await?;
        if !self.has_tls {
            return FunctionsWorkerConnection::over(socket).await;
        }
        let tls = trusted(settings).connector()?;
        FunctionsWorkerConnection::over(tls.connect(socket, host).await?).await
    }

    fn failure(&self, status: StatusCode, error: &dyn std::error::Error) -> ApiError {
        let cause = std::iter::successors(Some(error), |it| (*it).source())
            .last()
            .unwrap_or(error);
        let text = format!(
            "The call of the functions worker at {} has failed: {cause}",
            self.authority
        );
        response::reason(status, &text).into()
    }
}

/// An HTTP connection to the functions worker. Dropping this value closes the socket.
struct FunctionsWorkerConnection {
    sender: SendRequest<Body>,
    /// The task that drives the connection. Its error is not read here, because the same failure
    /// surfaces in the call or the response body.
    _task: JoinSet<hyper::Result<()>>,
}

impl FunctionsWorkerConnection {
    async fn over(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Result<Self, BoxedError> {
        let (sender, task) = http1::Builder::new()
            .max_buf_size(BUFFER_BYTES)
            .handshake(TokioIo::new(stream))
            .await?;
        Ok(Self {
            sender,
            _task: JoinSet::from_iter([task]),
        })
    }
}

fn only(headers: &HeaderMap, names: &[&str]) -> HeaderMap {
    let wanted = headers
        .iter()
        .filter(|(name, _)| names.contains(&name.as_str()));
    wanted
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

fn check(call: &Parts) -> Result<(), ApiError> {
    if call.headers.get_all(header::VIA).iter().any(|it| it == VIA) {
        let text = "functionWorkerWebServiceURL leads to a broker, not to a functions worker";
        return Err(response::reason(StatusCode::LOOP_DETECTED, text).into());
    }
    // Reject `..`, because the worker would resolve such a path to one outside its admin API.
    match params::decode(call.uri.path())
        .split(['/', ';'])
        .any(|it| it == "..")
    {
        true => Err(response::invalid("The name .. cannot be part of a path")),
        false => Ok(()),
    }
}

/// Builds the request to the functions worker. Once `answered` signals the worker's response, the
/// request body stalls instead of ending, because an ended body would make a partial upload look
/// complete.
async fn request(
    api: &ApiState,
    worker: &FunctionsWorkerEndpoint,
    call: Parts,
    body: UnreadRequestBody,
    answered: oneshot::Receiver<()>,
) -> Result<Request<Body>, BoxedError> {
    let length = body.length().await;
    let pieces = stream::unfold(
        (body.pieces(api).boxed(), answered),
        |(mut pieces, mut answered)| async {
            tokio::select! {
                biased;
                _ = &mut answered => {}
                piece = pieces.next() => return Some((piece?, (pieces, answered))),
            }
            drop(pieces);
            std::future::pending().await
        },
    );
    let mut request = Request::builder()
        .method(call.method)
        .uri(call.uri.path_and_query().map_or("/", |it| it.as_str()))
        .header(header::HOST, worker.authority.as_str())
        .header(header::VIA, VIA)
        .body(if length == Some(0) {
            Body::empty()
        } else {
            Body::from_stream(pieces)
        })?;
    let headers = request.headers_mut();
    headers.extend(only(&call.headers, &REQUEST_HEADERS));
    headers.extend(length.map(|bytes| (header::CONTENT_LENGTH, bytes.into())));
    Ok(request)
}

async fn forward(api: ApiState, body: UnreadRequestBody, call: Parts) -> ApiResult {
    check(&call)?;
    let settings = api.settings();
    let idle = Duration::from_millis(settings.http_server_idle_timeout);
    let worker = FunctionsWorkerEndpoint::of(&settings)
        .map_err(|text| response::reason(StatusCode::BAD_GATEWAY, text))?;
    let busy = |_| response::unavailable("Too many calls wait for the functions worker; try again");
    let place = timeout(idle, api.worker_calls.take(api.owner()))
        .await
        .map_err(busy)?;
    let lease = api.worker_memory.reserve(api.owner(), CALL_BYTES).await?;

    let (_unanswered, answered) = oneshot::channel();
    let exchange = async {
        let mut connection = timeout(CONNECT_TIMEOUT, worker.connect(&settings)).await??;
        let request = request(&api, &worker, call, body, answered).await?;
        let answer = connection.sender.send_request(request).await?;
        Ok::<_, BoxedError>((answer.into_parts(), connection))
    };
    let ((head, body), connection) = timeout(Duration::from_secs(ANSWER_SECONDS), exchange)
        .await
        .map_err(|late| worker.failure(StatusCode::GATEWAY_TIMEOUT, &late))?
        .map_err(|error| worker.failure(StatusCode::BAD_GATEWAY, &*error))?;

    let held = (connection, place, lease);
    let pieces = stream::try_unfold(
        (Body::new(body), held),
        move |(mut body, held)| async move {
            let report = |error: &_| tracing::warn!(%error, "a response of the functions worker was cut off");
            let piece = next_piece(&mut body, idle).await.inspect_err(report);
            piece.map(|piece| Some((piece?, (body, held))))
        },
    );
    // Sandbox the response, because it may be a user's file and is served from the web UI's origin.
    let sandbox = [(header::CONTENT_SECURITY_POLICY, "sandbox")];
    let headers = only(&head.headers, &RESPONSE_HEADERS);
    Ok((head.status, headers, sandbox, Body::from_stream(pieces)).into_response())
}
