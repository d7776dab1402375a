//! Responses in the forms of Apache Pulsar's web service: JSON, `{"reason":...}`, or a status that gets an error page.

use axum::Extension;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use vela_control::host::CallError;
use vela_control::{ControlError, ErrorKind, Refusal};
use vela_engine::admin::Answer;

/// The response to a request that failed.
pub(super) struct ApiError(Box<Response>);

impl ApiError {
    pub(super) fn status(&self) -> StatusCode {
        self.0.status()
    }

    /// The status and the body, for the log.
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

/// `{"reason":"..."}` with an error status.
pub(super) fn reason(status: StatusCode, reason: &str) -> Response {
    let text = json!({ "reason": reason }).to_string();
    (status, [(header::CONTENT_TYPE, JSON)], text).into_response()
}

/// 500 in the form that Pulsar's clients expect.
pub(super) fn internal(message: &str) -> Response {
    reason(
        StatusCode::INTERNAL_SERVER_ERROR,
        &format!(
            "\n --- An unexpected error occurred in the server ---\n\nMessage: {message}\n\nStacktrace:\n\n"
        ),
    )
}

/// 200 with a JSON value. As in Pulsar, `null` is an empty body without a content type.
pub(super) fn value(value: &Value) -> Response {
    if value.is_null() {
        return StatusCode::OK.into_response();
    }
    text(value.to_string())
}

/// 200 with the JSON of a type.
pub(super) fn json(value: &impl serde::Serialize) -> Result<Response, ApiError> {
    let json = serde_json::to_string(value).map_err(|error| internal(&error.to_string()))?;
    Ok(text(json))
}

/// 200 with plain text, which Pulsar nevertheless labels as JSON.
pub(super) fn text(text: String) -> Response {
    ([(header::CONTENT_TYPE, JSON)], text).into_response()
}

/// 200 with the text of a JSON string; without a body for anything else.
pub(super) fn text_of(value: Option<&Value>) -> Response {
    match value {
        Some(Value::String(string)) => text(string.clone()),
        _ => StatusCode::OK.into_response(),
    }
}

/// 400 that says what is wrong with a body.
pub(super) fn malformed(message: &str) -> Response {
    (StatusCode::BAD_REQUEST, message.to_owned()).into_response()
}

/// 412 with a reason.
pub(super) fn failed(text: &str) -> ApiError {
    reason(StatusCode::PRECONDITION_FAILED, text).into()
}

/// Whether Pulsar allows this name for a tenant, namespace, cluster or resource group.
pub(super) fn is_name(name: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_=:.".contains(c);
    !name.is_empty() && name.len() <= 1024 && name.chars().all(allowed)
}

/// An error without a reason, to which the middleware adds an error page.
pub(super) fn bare(status: StatusCode) -> Response {
    status.into_response()
}

/// The message of an error page, as an extension of the response.
#[derive(Clone)]
pub(super) struct PageMessage(pub(super) String);

/// An error that gets an error page with this message.
pub(super) fn page_of(status: StatusCode, message: &str) -> Response {
    (status, Extension(PageMessage(message.to_owned()))).into_response()
}

/// 404 with a reason.
pub(super) fn not_found(text: &str) -> ApiError {
    reason(StatusCode::NOT_FOUND, text).into()
}

/// 405 with a reason.
pub(super) fn not_allowed(text: &str) -> ApiError {
    reason(StatusCode::METHOD_NOT_ALLOWED, text).into()
}

/// 409 with a reason.
pub(super) fn conflict(text: &str) -> ApiError {
    reason(StatusCode::CONFLICT, text).into()
}

/// 400 with a reason.
pub(super) fn invalid(text: &str) -> ApiError {
    reason(StatusCode::BAD_REQUEST, text).into()
}

/// 503 with a reason.
pub(super) fn unavailable(text: &str) -> ApiError {
    reason(StatusCode::SERVICE_UNAVAILABLE, text).into()
}

/// Bytes of an error response that are read for its reason.
const REASON_MAX: usize = 64 << 10;

/// The status of an error, and its text.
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

/// The kinds of errors and their statuses. Of two with one status, another broker sees the first.
const STATUSES: [(ErrorKind, StatusCode); 14] = [
    (
        ErrorKind::Refused(Refusal::Invalid),
        StatusCode::BAD_REQUEST,
    ),
    (
        ErrorKind::Refused(Refusal::Forbidden),
        StatusCode::FORBIDDEN,
    ),
    (ErrorKind::Refused(Refusal::Missing), StatusCode::NOT_FOUND),
    (
        ErrorKind::Refused(Refusal::NotAllowed),
        StatusCode::METHOD_NOT_ALLOWED,
    ),
    (ErrorKind::Refused(Refusal::Conflict), StatusCode::CONFLICT),
    (
        ErrorKind::Refused(Refusal::Precondition),
        StatusCode::PRECONDITION_FAILED,
    ),
    (
        ErrorKind::Refused(Refusal::TooLarge),
        StatusCode::PAYLOAD_TOO_LARGE,
    ),
    (
        ErrorKind::Refused(Refusal::Unprocessable),
        StatusCode::UNPROCESSABLE_ENTITY,
    ),
    (ErrorKind::Unavailable, StatusCode::SERVICE_UNAVAILABLE),
    (ErrorKind::Stuck, StatusCode::SERVICE_UNAVAILABLE),
    (ErrorKind::OutcomeUnknown, StatusCode::GATEWAY_TIMEOUT),
    (ErrorKind::Failed, StatusCode::INTERNAL_SERVER_ERROR),
    (ErrorKind::Incompatible, StatusCode::BAD_GATEWAY),
    (ErrorKind::Unsupported, StatusCode::NOT_IMPLEMENTED),
];

impl From<ControlError> for ApiError {
    fn from(error: ControlError) -> Self {
        match STATUSES.iter().find(|(kind, _)| *kind == error.kind()) {
            Some((_, status)) => reason(*status, &error.to_string()).into(),
            None => internal(&error.to_string()).into(),
        }
    }
}

impl From<CallError> for ApiError {
    fn from(error: CallError) -> Self {
        ControlError::from(error).into()
    }
}

/// What the status of another broker's answer stands for.
pub(super) fn error_kind(status: StatusCode) -> ErrorKind {
    let found = STATUSES.iter().find(|(_, known)| *known == status);
    found.map_or(ErrorKind::Failed, |(kind, _)| *kind)
}

/// 204 for a call that has succeeded.
pub(super) fn no_content(outcome: Result<(), impl Into<ApiError>>) -> Result<Response, ApiError> {
    outcome
        .map(|()| StatusCode::NO_CONTENT.into_response())
        .map_err(Into::into)
}

/// 200 without a body for one.
pub(super) fn ok(outcome: Result<(), impl Into<ApiError>>) -> Result<Response, ApiError> {
    outcome
        .map(|()| StatusCode::OK.into_response())
        .map_err(Into::into)
}

/// 500 for a core's answer that does not fit its request.
pub(super) fn unexpected(answer: &Answer) -> ApiError {
    vela_control::error::unexpected(answer).into()
}
