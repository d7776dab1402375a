//! Server side of inter-broker calls. Each call reads or changes only the local broker.

use super::peers::{
    CALLS, CONNECTION_WINDOW, MESSAGE_MAX, PING_INTERVAL, PING_TIMEOUT, STREAM_WINDOW, TUNNELS,
};
use super::{call_back, group_rates, placement, settings, tunnel};
use crate::cluster::peers::{FENCED_SHARD, INVENTORY, SHARD, TALLIES};
use crate::gateway::NAME_LOCK;
use crate::response::{self, ApiError};
use crate::{ApiResult, ApiState, admission, brokers, diagnosis};
use axum::body::Body;
use axum::http::{Method, Request, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::upgrade::Upgraded;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::convert::Infallible;
use vela_control::engine_calls;
use vela_control::forward::{self, ForwardedShardRequest};
use vela_engine::admin::AdminResponse;

/// Runs the handler of the inter-broker call `name`.
async fn dispatch(api: &ApiState, name: &str, body: &[u8]) -> ApiResult {
    match name {
        SHARD | FENCED_SHARD => answer_of_shard(api, shard_call(name, body)?).await,
        INVENTORY => write(forward::own_inventory(&api.cores, read(body)?).await?),
        call_back::CALL_BACK => write(call_back::answer(api.peers.as_deref(), read(body)?).await),
        call_back::PING => write(()),
        placement::BUNDLES => write(placement::own_bundles(api).await?),
        placement::CORES => write(placement::own_cores(api)),
        settings::PROFILE => write(settings::own_profile(api)),
        diagnosis::WHY => write(diagnosis::own_report(api, read(body)?).await?),
        diagnosis::OVERVIEW => write(diagnosis::own_part(api).await?),
        group_rates::GROUP_USAGE => write(group_rates::own_usage(api).await?),
        brokers::CHECK_QUOTAS => write(brokers::check_own_quotas(api).await?),
        TALLIES => write(engine_calls::own_tallies(api, read(body)?).await?),
        _ => {
            let text = format!("This version of Vela does not know the call {name:?}");
            Err(response::reason(StatusCode::NOT_IMPLEMENTED, &text).into())
        }
    }
}

fn shard_call(name: &str, body: &[u8]) -> Result<ForwardedShardRequest, ApiError> {
    match name {
        SHARD => Ok(ForwardedShardRequest {
            request: read(body)?,
            fence: None,
        }),
        _ => read(body),
    }
}

async fn answer_of_shard(api: &ApiState, call: ForwardedShardRequest) -> ApiResult {
    let mut answer = forward::answer(&api.cores, call).await?;
    if let (AdminResponse::Stats(stats), Some(peers)) = (&mut answer, &api.peers) {
        let name = super::own_name(&peers.cluster.current_map()).to_owned();
        crate::stats::prepare_for_peer(&api.cores, stats, name).await?;
    }
    write(answer)
}

fn read<Q: DeserializeOwned>(body: &[u8]) -> Result<Q, ApiError> {
    serde_json::from_slice(body).map_err(|error| {
        let text = format!("The call of another broker cannot be read: {error}");
        response::reason(StatusCode::BAD_GATEWAY, &text).into()
    })
}

fn write(answer: impl Serialize) -> ApiResult {
    let failed = |text: &str| response::reason(StatusCode::INTERNAL_SERVER_ERROR, text).into();
    match serde_json::to_vec(&answer) {
        Ok(body) if body.len() <= MESSAGE_MAX => Ok(body.into_response()),
        Ok(_) => Err(failed(&format!(
            "The answer has more than {MESSAGE_MAX} bytes"
        ))),
        Err(error) => Err(failed(&error.to_string())),
    }
}

async fn answer(api: ApiState, request: Request<Incoming>) -> ApiResult {
    if request.headers().contains_key(NAME_LOCK) {
        api.gateway.producer_names.lock_for_peer(request).await?;
        return Ok(StatusCode::OK.into_response());
    }
    if request.method() == Method::CONNECT {
        return tunnel::accept(&api, request);
    }
    let (head, body) = request.into_parts();
    let body = axum::body::to_bytes(Body::new(body), MESSAGE_MAX).await;
    let body = body.map_err(|error| response::invalid(&error.to_string()))?;
    let name = head.uri.path().trim_start_matches('/');
    let is_repeatable =
        ![SHARD, FENCED_SHARD].contains(&name) || shard_call(name, &body)?.request.only_reads();
    let pool = api
        .peers
        .as_ref()
        .map_or(&api.answers, |peers| &peers.outgoing);
    let respond = || async { dispatch(&api, name, &body).await.into_response() };
    admission::charged(pool, api.owner(), is_repeatable, respond).await
}

/// Middleware that accepts connections from peer brokers. In a cluster, this is the outermost
/// middleware.
pub(crate) async fn accept(api: ApiState, request: Request<Body>, next: Next) -> Response {
    super::handshake::accept(api, request, next, |api, stream| {
        Box::pin(serve(api, stream))
    })
    .await
}

/// Serves the HTTP/2 connection of an authenticated peer broker.
async fn serve(api: ApiState, stream: Upgraded) {
    let service = service_fn(move |request| {
        let answer = answer(api.clone(), request);
        async move { Ok::<_, Infallible>(answer.await.into_response()) }
    });
    let outcome = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .max_concurrent_streams(CALLS + TUNNELS)
        // A peer broker cancels many concurrent calls at once when one of them fails, so allow that
        // many HTTP/2 stream resets.
        .max_pending_accept_reset_streams((CALLS + TUNNELS) as usize)
        .max_local_error_reset_streams(None)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buf_size(STREAM_WINDOW as usize)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .serve_connection(stream, service)
        .await;
    tracing::debug!(?outcome, "the connection of a peer has ended");
}
