//! Emulates the behavior of Pulsar's web framework: path normalization, OPTIONS and error pages.

use crate::response::{ErrorPageMessage, JSON, reason};
use crate::{ApiState, functions_worker, gateway, path_encoding, pulsar_paths};
use axum::Extension;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use serde_json::json;

/// Marks the response to a request that matched no route.
#[derive(Clone)]
struct UnmatchedHttpRouteMarker;

/// Handles requests for paths that match no route.
pub(super) async fn unrouted(api: ApiState, uri: Uri) -> Response {
    if let Some(refusal) = gateway::misspelled_path(&api, uri.path()) {
        return refusal;
    }
    if functions_worker::serves(uri.path())
        && api.settings().function_worker_web_service_url.is_none()
    {
        let text = format!(
            "{} is not served by this broker: start a functions worker, and set functionWorkerWebServiceURL",
            uri.path()
        );
        return reason(StatusCode::NOT_IMPLEMENTED, &text);
    }
    (StatusCode::NOT_FOUND, Extension(UnmatchedHttpRouteMarker)).into_response()
}

fn not_served(method: &Method, path: &str) -> Response {
    reason(
        StatusCode::NOT_IMPLEMENTED,
        &format!("{method} {path} is not served by this version of Vela"),
    )
}

/// Middleware for all routes. Normalizes the path, handles OPTIONS, and adds an error page in a
/// format that the client accepts to any error response without a body.
pub(super) async fn wrap(mut request: Request, next: Next) -> Response {
    let method = request.method().clone();
    let accept = accepted(request.headers());
    let host = request.headers().get(header::HOST).cloned();
    let url = format!(
        "http://{}{}",
        host.as_ref()
            .and_then(|host| host.to_str().ok())
            .unwrap_or("localhost"),
        // Omit the query of a WebSocket request, because it may contain a token.
        match request.uri().path().starts_with("/ws/") {
            true => request.uri().path().to_owned(),
            false => request.uri().to_string(),
        }
    );
    if let Err(status) = normalize(&mut request) {
        return page(status, None, &method, &accept, &url);
    }
    let path = request.uri().path().to_owned();
    let mut response = next.run(request).await;
    let status = response.status();
    let bare = !response.headers().contains_key(header::CONTENT_TYPE);
    let unrouted = response
        .extensions()
        .get::<UnmatchedHttpRouteMarker>()
        .is_some();
    if unrouted || bare && status == StatusCode::METHOD_NOT_ALLOWED {
        if pulsar_paths::knows(&method, &path) {
            return not_served(&method, &path);
        }
        if unrouted && let Some(methods) = pulsar_paths::methods(&path) {
            let allow = HeaderValue::from_str(&methods).ok();
            response = StatusCode::METHOD_NOT_ALLOWED.into_response();
            response
                .headers_mut()
                .extend(allow.map(|allow| (header::ALLOW, allow)));
        }
    }
    let status = response.status();
    if bare && status == StatusCode::METHOD_NOT_ALLOWED {
        return not_allowed(response, &method, &accept, &url);
    }
    if status == StatusCode::OK
        && matches!(method, Method::GET | Method::HEAD)
        && response.headers().get(header::CONTENT_TYPE) == Some(&JSON)
        && !accept.takes("application/json")
    {
        response = StatusCode::NOT_ACCEPTABLE.into_response();
    }
    let bare = !response.headers().contains_key(header::CONTENT_TYPE);
    let status = response.status();
    if bare && (status.is_client_error() || status.is_server_error()) {
        let message = response
            .extensions()
            .get::<ErrorPageMessage>()
            .map(|message| message.0.clone());
        return page(status, message.as_deref(), &method, &accept, &url);
    }
    response
}

/// Removes trailing slashes and normalizes the encoding of names.
///
/// # Errors
/// 400 if a name is not UTF-8, or if the subscription's name for `clearBacklog` is empty.
fn normalize(request: &mut Request) -> Result<(), StatusCode> {
    let uri = request.uri();
    let path = uri.path();
    let short = match path.trim_end_matches('/') {
        "" => "/",
        // An empty subscription name must not clear all subscriptions.
        short if short.ends_with("/clearBacklog") && short != path => {
            return Err(StatusCode::BAD_REQUEST);
        }
        short => short,
    };
    let mut normalized = path_encoding::plain(short).ok_or(StatusCode::BAD_REQUEST)?;
    if normalized == path {
        return Ok(());
    }
    if let Some(query) = uri.query() {
        normalized.push('?');
        normalized.push_str(query);
    }
    if let Ok(uri) = normalized.parse() {
        *request.uri_mut() = uri;
    }
    Ok(())
}

/// The value of a request's `Accept` header. Quality values are ignored.
struct AcceptHeader(Option<String>);

fn accepted(headers: &HeaderMap) -> AcceptHeader {
    AcceptHeader(
        headers
            .get(header::ACCEPT)
            .and_then(|accept| accept.to_str().ok())
            .map(str::to_ascii_lowercase),
    )
}

impl AcceptHeader {
    fn takes(&self, kind: &str) -> bool {
        let Some(accept) = &self.0 else {
            return true;
        };
        let group = kind.split('/').next().unwrap_or_default();
        accept.split(',').any(|each| {
            let each = each.split(';').next().unwrap_or_default().trim();
            each == "*/*" || each == kind || each.strip_suffix("/*") == Some(group)
        })
    }

    fn wants_json(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|accept| accept.contains("application/json"))
    }
}

/// Returns 405 with the allowed methods, or 200 with those methods for an OPTIONS request.
fn not_allowed(response: Response, method: &Method, accept: &AcceptHeader, url: &str) -> Response {
    let allow = response
        .headers()
        .get(header::ALLOW)
        .and_then(|allow| allow.to_str().ok())
        .unwrap_or_default();
    let mut methods: Vec<&str> = allow
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty())
        .collect();
    methods.push("OPTIONS");
    if method == Method::OPTIONS {
        let list = methods.join(", ");
        let kind = HeaderValue::from_static("text/plain");
        let mut response = ([(header::CONTENT_TYPE, kind)], list).into_response();
        set_allow(&mut response, &methods);
        return response;
    }
    methods.retain(|name| *name != "HEAD");
    let mut response = page(StatusCode::METHOD_NOT_ALLOWED, None, method, accept, url);
    set_allow(&mut response, &methods);
    response
}

fn set_allow(response: &mut Response, methods: &[&str]) {
    if let Ok(allow) = HeaderValue::from_str(&methods.join(",")) {
        response.headers_mut().insert(header::ALLOW, allow);
    }
}

/// Builds the error page for a status. Only GET, HEAD and POST requests get a body.
fn page(
    status: StatusCode,
    message: Option<&str>,
    method: &Method,
    accept: &AcceptHeader,
    url: &str,
) -> Response {
    if !matches!(*method, Method::GET | Method::HEAD | Method::POST) {
        return status.into_response();
    }
    let message = message.or(status.canonical_reason()).unwrap_or("Error");
    let code = status.as_u16();
    if accept.wants_json() {
        let text = json!({ "message": message, "url": url, "status": code.to_string() });
        return (status, [(header::CONTENT_TYPE, JSON)], text.to_string()).into_response();
    }
    if !accept.takes("text/html") {
        if !accept.takes("text/plain") {
            return status.into_response();
        }
        let text = format!(
            "HTTP ERROR {code} {message}\nURI: {url}\nSTATUS: {code}\nMESSAGE: {message}\n"
        );
        return (status, text).into_response();
    }
    let escape = |text: &str| {
        let text = text.replace('&', "&amp;");
        text.replace('<', "&lt;").replace('>', "&gt;")
    };
    let (url, message) = (escape(url), escape(message));
    let html = format!(
        "<html>\n<head>\n<title>Error {code} {message}</title>\n</head>\n<body>\n<h2>HTTP ERROR {code} {message}</h2>\n\
         <table>\n<tr><th>URI:</th><td>{url}</td></tr>\n</table>\n</body>\n</html>\n"
    );
    let kind = HeaderValue::from_static("text/html;charset=utf-8");
    (status, [(header::CONTENT_TYPE, kind)], html).into_response()
}
