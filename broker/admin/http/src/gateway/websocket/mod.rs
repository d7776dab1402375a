//! Pulsar's WebSocket API. Each socket is one producer, consumer or reader, and its text messages
//! are JSON.
//!
//! The producer or consumer is opened before the upgrade is accepted, so a failure is reported as
//! an HTTP status.

mod consumer;
mod credit;
mod dead_letters;
mod frames;
mod options;
mod producer;
mod socket;
mod subscribe;
mod wire;

use super::{reason_of, status_of};
use crate::ApiState;
use crate::response::{self, ApiError};
use crate::routes::Operation::{OpenConsumerSocket, OpenMultiTopicSocket, OpenProducerSocket};
use crate::routes::{AuthorizedRoutes, get};
use crate::target::TopicPathParams;
use axum::extract::{FromRequestParts, Path};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use std::collections::HashMap;
use std::{fmt, io};
use tungstenite::protocol::frame::coding::CloseCode;
use vela_limiter::OutOfMemory;

const TOPIC: &str = "{domain}/{tenant}/{namespace}/{topic}";

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under("/ws")
        .route(
            &format!("/v2/producer/{TOPIC}"),
            get(OpenProducerSocket, producer::open),
        )
        .route(
            &format!("/v2/consumer/{TOPIC}/{{subscription}}"),
            get(OpenConsumerSocket, subscribe::consumer),
        )
        .route(
            &format!("/v2/reader/{TOPIC}"),
            get(OpenConsumerSocket, subscribe::reader),
        )
        .route(
            "/v3/consumer/{subscription}",
            get(OpenMultiTopicSocket, subscribe::several_topics),
        )
}

/// Returns 400 with the correct path format, if `path` starts like a WebSocket API path but matches
/// no route.
pub(crate) fn misspelled_path(api: &ApiState, path: &str) -> Option<Response> {
    let form = match path.split('/').take(4).collect::<Vec<_>>()[..] {
        ["", "ws", "v2", kind @ ("producer" | "reader")] => format!("/ws/v2/{kind}/{TOPIC}"),
        ["", "ws", "v2", "consumer"] => format!("/ws/v2/consumer/{TOPIC}/{{subscription}}"),
        ["", "ws", "v3", "consumer"] => "/ws/v3/consumer/{subscription}".to_owned(),
        _ => return None,
    };
    let refusal = || response::reason(StatusCode::BAD_REQUEST, &format!("The path must be {form}"));
    api.settings().web_socket_service_enabled.then(refusal)
}

/// The topic named in a WebSocket request's path.
struct WebSocketTopic(TopicPathParams);

impl FromRequestParts<ApiState> for WebSocketTopic {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &ApiState) -> Result<Self, ApiError> {
        let path = Path::<HashMap<String, String>>::from_request_parts(parts, api).await;
        if !path.is_ok_and(|path| crate::target::domain(parts, &path).is_some()) {
            return Err(response::invalid(
                "The topic's domain must be persistent or non-persistent",
            ));
        }
        TopicPathParams::from_request_parts(parts, api)
            .await
            .map(Self)
    }
}

/// The reason why a WebSocket is closed.
enum WebSocketCloseReason {
    /// The connection has failed.
    Lost(io::Error),
    /// The broker sends a close frame with this code and reason.
    Close(CloseCode, String),
}

impl From<io::Error> for WebSocketCloseReason {
    fn from(error: io::Error) -> Self {
        Self::Lost(error)
    }
}

impl From<OutOfMemory> for WebSocketCloseReason {
    fn from(shortage: OutOfMemory) -> Self {
        Self::Close(CloseCode::Again, shortage.to_string())
    }
}

impl From<vela_client::Error> for WebSocketCloseReason {
    fn from(error: vela_client::Error) -> Self {
        let code = match status_of(&error) {
            StatusCode::FORBIDDEN => CloseCode::Policy,
            _ => CloseCode::Error,
        };
        Self::Close(code, reason_of(&error))
    }
}

impl fmt::Display for WebSocketCloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost(error) => error.fmt(f),
            Self::Close(code, reason) => write!(f, "{code} {reason:?}"),
        }
    }
}
