//! Memory admission control for HTTP requests. A request body is read only after authorization and
//! after memory is reserved for it. A response stays charged to the memory pool until the client
//! has read it.

use crate::body::{PARSED_FACTOR, RequestBody};
use crate::cluster::sync_metadata;
use crate::pool::{HttpMemoryPool, HttpMemoryReservation};
use crate::response::{self, ApiError};
use crate::{ApiResult, ApiState};
use axum::body::{Body, HttpBody};
use axum::extract::{FromRequestParts, Path, Request, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{Stream, stream};
use std::collections::HashMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::timeout;
use vela_engine::authorization::Operation;
use vela_engine::cost::json_tree;
use vela_engine::principal::Principal;
use vela_limiter::Owner;

/// Number of bytes beyond `httpMaxRequestSize` that are read and discarded before an error response
/// is sent.
const OVER_MAX: u64 = 4 << 20;
/// Number of bytes read from a body of unknown length before the full `httpMaxRequestSize` is
/// reserved for it.
const UNSIZED_BYTES: u64 = 8 << 10;
/// Memory reserved per body byte for REST produce: the body plus one copy during decoding. The
/// handler reserves memory for the messages separately.
const TEXT_FACTOR: u64 = 2;
/// Number of copies of an admin request's JSON text made on the way to the metadata store, in
/// addition to two parsed JSON trees.
const STORED_FACTOR: u64 = 8;

/// Request extension that holds the unread part of the request body.
#[derive(Clone, Default)]
pub(super) struct UnreadRequestBody(Arc<Mutex<Body>>);

/// Extracts the unread request body. The body is empty unless the route's handler streams the body
/// itself.
impl<S: Sync> FromRequestParts<S> for UnreadRequestBody {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(parts.extensions.remove().unwrap_or_default())
    }
}

impl UnreadRequestBody {
    /// Returns the body length in bytes, if the client declared it.
    pub(super) async fn length(&self) -> Option<u64> {
        self.0.lock().await.size_hint().exact()
    }

    /// Returns the body as a stream of chunks, as they arrive.
    pub(super) fn pieces(self, api: &ApiState) -> impl Stream<Item = io::Result<Bytes>> + use<> {
        let idle = Duration::from_millis(api.settings().http_server_idle_timeout);
        stream::try_unfold(self, move |body| async move {
            let piece = next_piece(&mut *body.0.lock().await, idle).await?;
            Ok(piece.map(|piece| (piece, body)))
        })
    }
}

/// Reads the next chunk of a body, with an idle timeout and no size limit. After an error, the body
/// is left empty.
pub(super) async fn next_piece(body: &mut Body, idle: Duration) -> io::Result<Option<Bytes>> {
    let error = match timeout(idle, poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx))).await {
        Ok(None) => return Ok(None),
        Ok(Some(Ok(frame))) => return Ok(Some(frame.into_data().unwrap_or_default())),
        Ok(Some(Err(error))) => io::Error::other(error),
        Err(_) => {
            let text = format!(
                "the body paused for {} ms: httpServerIdleTimeout",
                idle.as_millis()
            );
            io::Error::new(io::ErrorKind::TimedOut, text)
        }
    };
    *body = Body::empty();
    Err(error)
}

/// Middleware for all routes. Removes the body from the request so that only [`admit`] can read it,
/// and afterwards discards any unread rest, because a client that is still sending does not read
/// the response.
pub(super) async fn withhold_body(api: ApiState, mut request: Request, next: Next) -> Response {
    if request.body().is_end_stream() {
        return next.run(request).await;
    }
    let unread = UnreadRequestBody(Arc::new(Mutex::new(std::mem::take(request.body_mut()))));
    request.extensions_mut().insert(unread.clone());
    let response = next.run(request).await;
    let settings = api.settings();
    let idle = Duration::from_millis(settings.http_server_idle_timeout);
    let rest = std::mem::take(&mut *unread.0.lock().await);
    discard(rest, settings.http_max_request_size + OVER_MAX, idle).await;
    response
}

/// Reads and discards up to about `most` bytes of a body. If the body is longer, the connection is
/// closed after the response.
pub(super) async fn discard(mut body: Body, most: u64, limit: Duration) {
    let discard = async {
        let mut read = 0;
        while read <= most
            && let Ok(Some(data)) = next_data(&mut body).await
        {
            read += data.len() as u64;
        }
    };
    let _ = timeout(limit, discard).await;
}

async fn next_data(body: &mut Body) -> Result<Option<Bytes>, ApiError> {
    let frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await;
    let frame = frame
        .transpose()
        .map_err(|_| response::bare(StatusCode::BAD_REQUEST))?;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}

/// Returns the role that is charged for a client's resource use. Clients behind a proxy are charged
/// under their original roles.
pub(super) fn role_of(principal: &Principal) -> Owner {
    Owner::role(principal.original.as_deref().unwrap_or(&principal.role))
}

/// Returns the tenant or role that is charged for a request's resource use. Produce requests are
/// charged to the tenant, because publish rate limits are per tenant. Other requests are charged to
/// the role, or to the tenant if authentication is disabled.
async fn owner_of(parts: &mut Parts, operation: Operation) -> Owner {
    // Ignore an unparsable path here, because the handler rejects it.
    let path = Path::<HashMap<String, String>>::from_request_parts(parts, &()).await;
    let tenant = path
        .ok()
        .and_then(|mut path| path.remove("tenant"))
        .unwrap_or_default();
    match parts.extensions.get() {
        _ if operation == Operation::Produce => Owner::tenant(&tenant),
        Some(principal) => role_of(principal),
        None => Owner::role(&tenant),
    }
}

/// Middleware that runs around every handler after authorization. Reserves memory for the request
/// body and the response.
pub(super) async fn admit(
    State((api, operation, is_streamed)): State<(ApiState, Operation, bool)>,
    request: Request,
    next: Next,
) -> ApiResult {
    if operation == Operation::Public {
        return Ok(next.run(request).await);
    }
    let (mut parts, _) = request.into_parts();
    let owner = owner_of(&mut parts, operation).await;
    parts.extensions.insert(owner);
    // GET requests and rejected publishes have no side effects, so they run on possibly stale
    // metadata first. If rejected, they are retried with up-to-date metadata.
    let repeats_refusal =
        !is_streamed && (parts.method == Method::GET || operation == Operation::Produce);
    if !repeats_refusal && operation != Operation::CallFunctionsWorker {
        sync_metadata(&api).await;
    }
    if is_streamed {
        return Ok(run_streamed(&api, parts, next).await);
    }
    let mut _lease = None;
    if let Some(UnreadRequestBody(body)) = parts.extensions.remove() {
        let factor = match operation {
            Operation::Produce => TEXT_FACTOR,
            _ => PARSED_FACTOR,
        };
        let (bytes, lease) = read(&api, owner, &mut *body.lock().await, factor).await?;
        parts
            .extensions
            .insert(RequestBody::new(&parts.headers, bytes));
        _lease = Some(lease);
    }
    let is_repeatable = parts.method == Method::GET;
    let respond = move || {
        next.clone()
            .run(Request::from_parts(parts.clone(), Body::empty()))
    };
    let response = charged(&api.answers, owner, is_repeatable, respond.clone()).await?;
    if repeats_refusal && may_rest_on_metadata(response.status()) && sync_metadata(&api).await {
        drop(response);
        return charged(&api.answers, owner, is_repeatable, respond).await;
    }
    Ok(response)
}

/// Returns whether an error status may have been caused by a stale local copy of the metadata,
/// which lacks a resource or a permission.
fn may_rest_on_metadata(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED | StatusCode::PRECONDITION_FAILED
    )
}

/// Runs a handler that reads the body itself. The client is authorized, so any unread rest is
/// discarded without a size limit (only a timeout), which lets the client see an error response.
async fn run_streamed(api: &ApiState, parts: Parts, next: Next) -> Response {
    let UnreadRequestBody(body) = parts.extensions.get().cloned().unwrap_or_default();
    let response = next.run(Request::from_parts(parts, Body::empty())).await;
    let idle = Duration::from_millis(api.settings().http_server_idle_timeout);
    let rest = std::mem::take(&mut *body.lock().await);
    discard(rest, u64::MAX, idle).await;
    response
}

/// Reads a whole body. Waits until `factor` times the body length can be reserved, then shrinks the
/// reservation if the JSON has few values.
async fn read(
    api: &ApiState,
    owner: Owner,
    body: &mut Body,
    factor: u64,
) -> Result<(Vec<u8>, HttpMemoryReservation), ApiError> {
    let settings = api.settings();
    let most = settings.http_max_request_size;
    let idle = Duration::from_millis(settings.http_server_idle_timeout);
    let (mut bytes, mut length) = (Vec::new(), body.size_hint().exact());
    if length.is_none() && fill(&mut bytes, body, UNSIZED_BYTES.min(most), idle).await? {
        length = Some(bytes.len() as u64);
    }
    let too_large = || {
        let text =
            format!("The body of a request may have at most {most} bytes (httpMaxRequestSize)");
        response::reason(StatusCode::PAYLOAD_TOO_LARGE, &text).into()
    };
    if length > Some(most) {
        return Err(too_large());
    }
    let mut lease = api
        .bodies
        .wait(owner, length.map_or(most, |it| it * factor))
        .await;
    lease.grow_to(length.unwrap_or(most))?;
    bytes.reserve_exact((length.unwrap_or(0) as usize).saturating_sub(bytes.len()));
    if !fill(&mut bytes, body, most, idle).await? {
        return Err(too_large());
    }
    let mut needed = bytes.len() as u64 * factor;
    if factor > STORED_FACTOR {
        needed = needed.min(bytes.len() as u64 * STORED_FACTOR + 2 * json_tree(&bytes));
    }
    lease.grow_to(needed)?;
    lease.set(needed);
    Ok((bytes, lease))
}

/// Reads into `bytes` until the body ends or `bytes` exceeds `most`. Returns whether the body has
/// ended.
async fn fill(
    bytes: &mut Vec<u8>,
    body: &mut Body,
    most: u64,
    idle: Duration,
) -> Result<bool, ApiError> {
    let reading = async {
        while bytes.len() as u64 <= most {
            match next_data(body).await? {
                Some(data) => bytes.extend_from_slice(&data),
                None => return Ok(true),
            }
        }
        Ok(false)
    };
    let outcome = timeout(idle, reading).await.unwrap_or_else(|_| {
        let millis = idle.as_millis();
        let text = format!(
            "The body of the request did not arrive within {millis} ms (httpServerIdleTimeout)"
        );
        Err(response::reason(StatusCode::REQUEST_TIMEOUT, &text).into())
    });
    if !matches!(outcome, Ok(false)) {
        // The body has ended or failed, so there is nothing left to wait for.
        *body = Body::empty();
    }
    outcome
}

/// Builds a response whose body is charged to the memory pool until it is written to the client. If
/// the pool is full and the response can be built again, it is dropped while waiting for memory,
/// and then rebuilt. A streamed body does its own accounting.
pub(super) async fn charged<F: Future<Output = Response>>(
    pool: &HttpMemoryPool,
    owner: Owner,
    is_repeatable: bool,
    mut respond: impl FnMut() -> F,
) -> ApiResult {
    let size = |response: &Response| response.body().size_hint().exact().unwrap_or(0);
    let (mut response, mut lease) = (respond().await, pool.empty(owner));
    let first = size(&response);
    if !lease.try_grow_to(first) && is_repeatable {
        drop((response, lease));
        lease = pool.reserve(owner, first).await?;
        response = respond().await;
    }
    match size(&response) {
        0 => return Ok(response),
        bytes => lease.set(bytes),
    }
    let (head, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, usize::MAX).await;
    let bytes = bytes.map_err(|error| response::internal(&error.to_string()))?;
    Ok(Response::from_parts(
        head,
        leased(bytes, lease.into()).into(),
    ))
}

/// Wraps `bytes` so that the memory reservation is held until the bytes are written and dropped.
pub(super) fn leased(bytes: Bytes, lease: Arc<HttpMemoryReservation>) -> Bytes {
    Bytes::from_owner(MemoryAccountedBytes {
        bytes,
        _lease: lease,
    })
}

struct MemoryAccountedBytes {
    bytes: Bytes,
    _lease: Arc<HttpMemoryReservation>,
}

impl AsRef<[u8]> for MemoryAccountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
