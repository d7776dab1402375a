//! Builds responses in the formats of Apache Pulsar's web service: JSON, `{"reason":...}`, or a
//! bare status that gets an error page.

use axum::Extension;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use vela_control::host::PeerBrokerCallError;
use vela_control::{AdminRejectionReason, ControlPlaneError, ControlPlaneErrorKind};
use vela_engine::admin::AdminResponse;

/// The response to a request that failed.
pub(super) struct ApiError(Box<Response>);

impl ApiError {
    pub(super) fn status(&self) -> StatusCode {
        self.0.status()
    }

    /// Returns the status and the body as text, for logging.
    pub(super) async fn into_text(self) -> String {
        let status = self.status();
        let body = axum::body::to_bytes(self.0.into_body(), usize::MAX).await;
        format!(
            "{status} {}",
            String::from_utf8_lossy(&body.unwrap_or_default())
        )
    }
}

impl From<Response> for ApiError {
    fn from(response: Response) -> Self {
        Self(Box::new(response))
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        *self.0
    }
}

pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// Returns an error response with the body `{"reason":"..."}`.
pub(super) fn reason(status: StatusCode, reason: &str) -> Response {
    let text = json!({ "reason": reason }).to_string();
    (status, [(header::CONTENT_TYPE, JSON)], text).into_response()
}

/// Returns 500 in the format that Pulsar's clients expect.
pub(super) fn internal(message: &str) -> Response {
    reason(
        StatusCode::INTERNAL_SERVER_ERROR,
        &format!(
            "\n --- An unexpected error occurred in the server ---\n\nMessage: {message}\n\nStacktrace:\n\n"
        ),
    )
}

/// Returns 200 with a JSON value. As in Pulsar, `null` gives an empty body without a content type.
pub(super) fn value(value: &Value) -> Response {
    if value.is_null() {
        return StatusCode::OK.into_response();
    }
    text(value.to_string())
}

/// Returns 200 with `value` serialized as JSON.
pub(super) fn json(value: &impl serde::Serialize) -> Result<Response, ApiError> {
    let json = serde_json::to_string(value).map_err(|error| internal(&error.to_string()))?;
    Ok(text(json))
}

/// Returns 200 with plain text. As in Pulsar, the content type is nevertheless JSON.
pub(super) fn text(text: String) -> Response {
    ([(header::CONTENT_TYPE, JSON)], text).into_response()
}

/// Returns 200 with the unquoted text of a JSON string, or with no body for any other value.
pub(super) fn text_of(value: Option<&Value>) -> Response {
    match value {
        Some(Value::String(string)) => text(string.clone()),
        _ => StatusCode::OK.into_response(),
    }
}

/// Returns 400 with a message that describes the problem with the request body.
pub(super) fn malformed(message: &str) -> Response {
    (StatusCode::BAD_REQUEST, message.to_owned()).into_response()
}

/// Returns a 412 error with a reason.
pub(super) fn precondition_failed(text: &str) -> ApiError {
    reason(StatusCode::PRECONDITION_FAILED, text).into()
}

/// Returns whether Pulsar allows this name for a tenant, namespace, cluster or resource group.
pub(super) fn is_name(name: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_=:.".contains(c);
    !name.is_empty() && name.len() <= 1024 && name.chars().all(allowed)
}

/// Returns an error status without a body. The middleware adds an error page.
pub(super) fn bare(status: StatusCode) -> Response {
    status.into_response()
}

/// Response extension that holds the message for the error page.
#[derive(Clone)]
pub(super) struct ErrorPageMessage(pub(super) String);

/// Returns an error status for which the middleware adds an error page with `message`.
pub(super) fn error_page(status: StatusCode, message: &str) -> Response {
    (status, Extension(ErrorPageMessage(message.to_owned()))).into_response()
}

/// Returns a 404 error with a reason.
pub(super) fn not_found(text: &str) -> ApiError {
    reason(StatusCode::NOT_FOUND, text).into()
}

/// Returns a 405 error with a reason.
pub(super) fn not_allowed(text: &str) -> ApiError {
    reason(StatusCode::METHOD_NOT_ALLOWED, text).into()
}

/// Returns a 409 error with a reason.
pub(super) fn conflict(text: &str) -> ApiError {
    reason(StatusCode::CONFLICT, text).into()
}

/// Returns a 400 error with a reason.
pub(super) fn invalid(text: &str) -> ApiError {
    reason(StatusCode::BAD_REQUEST, text).into()
}

/// Returns a 503 error with a reason.
pub(super) fn unavailable(text: &str) -> ApiError {
    reason(StatusCode::SERVICE_UNAVAILABLE, text).into()
}

/// Maximum number of bytes read from an error response to extract its reason.
const REASON_MAX: usize = 64 << 10;

/// Returns an error's status and reason text.
pub(crate) async fn status_and_text(error: ApiError) -> (StatusCode, String) {
    let (head, body) = error.into_response().into_parts();
    let body = axum::body::to_bytes(body, REASON_MAX)
        .await
        .unwrap_or_default();
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let text = body.get("reason").and_then(Value::as_str);
    (
        head.status,
        text.map_or_else(|| head.status.to_string(), str::to_owned),
    )
}

/// Maps control plane error kinds to HTTP statuses. If two kinds share a status, a calling broker
/// decodes that status as the first kind.
const STATUSES: [(ControlPlaneErrorKind, StatusCode); 14] = [
    (
        ControlPlaneErrorKind::Refused(AdminRejectionReason::Invalid),
        StatusCode::BAD_REQUEST,
    ),
    (
        ControlPlaneErrorKind::Refused(AdminRejectionReason::Forbidden),
        StatusCode::FORBIDDEN,
    ),
    (
        ControlPlaneErrorKind::Refused(AdminRejectionReason::Missing),
        StatusCode::NOT_FOUND,
    ),
    (
        ControlPlaneErrorKind::Refused(AdminRejectionReason::NotAllowed),
        StatusCode::METHOD_NOT_ALLOWED,
    ),
    (
        ControlPlaneErrorKind::Refused(AdminRejectionReason::Conflict),
        StatusCode::CONFLICT,
    ),
    (
        ControlPlaneErrorKind::Refused(AdminRejectionReason::Precondition),
        StatusCode::PRECONDITION_FAILED,
    ),
    (
        ControlPlaneErrorKind::Refused(AdminRejectionReason::TooLarge),
        StatusCode::PAYLOAD_TOO_LARGE,
    ),
    (
        ControlPlaneErrorKind::Refused(AdminRejectionReason::Unprocessable),
        StatusCode::UNPROCESSABLE_ENTITY,
    ),
    (
        ControlPlaneErrorKind::Unavailable,
        StatusCode::SERVICE_UNAVAILABLE,
    ),
    (
        ControlPlaneErrorKind::Stuck,
        StatusCode::SERVICE_UNAVAILABLE,
    ),
    (
        ControlPlaneErrorKind::OutcomeUnknown,
        StatusCode::GATEWAY_TIMEOUT,
    ),
    (
        ControlPlaneErrorKind::Failed,
        StatusCode::INTERNAL_SERVER_ERROR,
    ),
    (ControlPlaneErrorKind::Incompatible, StatusCode::BAD_GATEWAY),
    (
        ControlPlaneErrorKind::Unsupported,
        StatusCode::NOT_IMPLEMENTED,
    ),
];

impl From<ControlPlaneError> for ApiError {
    fn from(error: ControlPlaneError) -> Self {
        match STATUSES.iter().find(|(kind, _)| *kind == error.kind()) {
            Some((_, status)) => reason(*status, &error.to_string()).into(),
            None => internal(&error.to_string()).into(),
        }
    }
}

impl From<PeerBrokerCallError> for ApiError {
    fn from(error: PeerBrokerCallError) -> Self {
        ControlPlaneError::from(error).into()
    }
}

/// Converts the status of another broker's response back to an error kind.
pub(super) fn error_kind(status: StatusCode) -> ControlPlaneErrorKind {
    let found = STATUSES.iter().find(|(_, known)| *known == status);
    found.map_or(ControlPlaneErrorKind::Failed, |(kind, _)| *kind)
}

/// Returns 204 if the call succeeded, or else its error.
pub(super) fn no_content(outcome: Result<(), impl Into<ApiError>>) -> Result<Response, ApiError> {
    outcome
        .map(|()| StatusCode::NO_CONTENT.into_response())
        .map_err(Into::into)
}

/// Returns 200 without a body if the call succeeded, or else its error.
pub(super) fn ok(outcome: Result<(), impl Into<ApiError>>) -> Result<Response, ApiError> {
    outcome
        .map(|()| StatusCode::OK.into_response())
        .map_err(Into::into)
}

/// Returns 500 for an engine thread's response that does not match its request.
pub(super) fn unexpected(answer: &AdminResponse) -> ApiError {
    vela_control::error::unexpected(answer).into()
}
