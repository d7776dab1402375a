//! Authenticates HTTP requests with the same providers as binary protocol connections. An
//! authenticated request carries its [`Principal`] as a request extension.

use crate::ApiState;
use crate::admission::{discard, role_of};
use crate::params::QueryParams;
use crate::response::{self, ApiError};
use crate::server::{ConnectionPermit, UnauthenticatedConnGuard};
use axum::body::Body;
use axum::extract::{ConnectInfo, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use vela_engine::authentication::{AuthError, Credentials};
use vela_engine::principal::{PeerCertificate, Principal};
use vela_security::authentication::Authenticator;

/// Size and time limits for draining the body of an unauthenticated request. Closing a socket with
/// unread bytes resets the connection, and the client would miss the response.
const DRAIN_BYTES: u64 = 32 << 10;
const DRAIN_TIME: Duration = Duration::from_secs(2);

const REQUIRED: &str = "Authentication required";

/// Request extension with the expiry time of the request's credentials, in milliseconds since the
/// Unix epoch.
#[derive(Clone, Copy)]
pub(super) struct CredentialExpiryTime(pub(super) u64);

/// Authentication middleware for all routes. Runs before the request body is read.
pub(super) async fn authenticate(api: ApiState, request: Request, next: Next) -> Response {
    let Some(authenticator) = api.broker.authenticator() else {
        return next.run(request).await;
    };
    let settings = api.settings();
    let (mut parts, body) = request.into_parts();
    let presented = credentials(&parts);
    // A scrape needs credentials of its own to see names: the anonymous role is not enough. It
    // need not name their method, because a ServiceMonitor cannot add that header.
    let is_scrape = parts.uri.path() == "/metrics";
    let is_anonymous_scrape = is_scrape && !authenticator.recognizes(&presented);
    let needs_method = settings.strict_auth_method && !is_scrape;
    if is_anonymous_scrape || is_public(parts.uri.path()) {
        // Discard the body: public routes take none, and unauthenticated clients must not use the
        // memory pool shared by all request bodies.
        discard(body, DRAIN_BYTES, DRAIN_TIME).await;
        if is_anonymous_scrape && settings.authenticate_metrics_endpoint {
            return response::error_page(StatusCode::UNAUTHORIZED, REQUIRED).into_response();
        }
        return next.run(Request::from_parts(parts, Body::empty())).await;
    }
    match principal(authenticator, &parts, &presented, needs_method).await {
        Ok((principal, expiry)) => {
            if let Some(permit) = parts.extensions.get::<ConnectionPermit>() {
                permit.assign(role_of(&principal));
            }
            parts.extensions.insert(principal);
            if let Some(expiry) = expiry {
                parts.extensions.insert(expiry);
            }
        }
        Err(refusal) => {
            discard(body, DRAIN_BYTES, DRAIN_TIME).await;
            return refusal.into_response();
        }
    }
    if let Some(pending) = parts.extensions.get::<UnauthenticatedConnGuard>() {
        pending.complete();
    }
    next.run(Request::from_parts(parts, body)).await
}

/// Returns whether a path needs no authentication: health probes and the web UI's static files.
fn is_public(path: &str) -> bool {
    matches!(path, "/" | "/ui" | "/status.html") || path.starts_with("/ui/")
}

async fn principal(
    authenticator: &Authenticator,
    request: &Parts,
    presented: &[Credentials],
    needs_method: bool,
) -> Result<(Principal, Option<CredentialExpiryTime>), ApiError> {
    let unauthorized = |text| response::error_page(StatusCode::UNAUTHORIZED, text);
    if needs_method && named_method(request).is_none() {
        return Err(unauthorized("Authentication method missing").into());
    }
    let peer = request.extensions.get::<ConnectInfo<SocketAddr>>();
    let peer = peer.map_or(Ipv4Addr::UNSPECIFIED.into(), |peer| peer.ip());
    let identity = authenticator
        .verify(presented, peer)
        .await
        .map_err(|error| match error {
            AuthError::Refused => unauthorized(REQUIRED),
            AuthError::Unavailable => response::reason(
                StatusCode::SERVICE_UNAVAILABLE,
                "Credentials cannot be verified at the moment; try again",
            ),
        })?;
    // Ignore the header if it only repeats the client's own role, which any client may do.
    let original =
        header(request, "x-original-principal").filter(|original| **original != *identity.role);
    let proxies = authenticator.proxy_roles();
    let principal = proxies.principal(identity.role, original.map(Into::into));
    principal.map(|principal| (principal, identity.expires_ms.map(CredentialExpiryTime))).ok_or_else(|| {
        let text = "Invalid roles: a proxy role must name its client in X-Original-Principal, and no other role may";
        response::reason(StatusCode::UNAUTHORIZED, text).into()
    })
}

/// Returns the `token` query parameter of a WebSocket request that has no Authorization header.
/// Browsers cannot set that header on WebSocket requests.
fn query_token(request: &Parts) -> Option<Vec<u8>> {
    if !request.uri.path().starts_with("/ws/") || header(request, "authorization").is_some() {
        return None;
    }
    let params = QueryParams::parse(request.uri.query()?);
    let token = params.get("token").filter(|token| !token.is_empty())?;
    Some(token.strip_prefix("Bearer ").unwrap_or(token).into())
}

/// Returns the authentication method that a request names, or that its query token implies.
fn named_method(request: &Parts) -> Option<&str> {
    let named = header(request, "x-pulsar-auth-method-name");
    named.or_else(|| query_token(request).map(|_| "token"))
}

/// Returns a request's credentials: the Authorization header or query token, and the connection's
/// client certificate. If the request names a method, only those of that method count.
fn credentials(request: &Parts) -> Vec<Credentials> {
    let certificate = request.extensions.get::<PeerCertificate>();
    let authorization = header(request, "authorization").and_then(|value| {
        let (scheme, data) = value.split_once(' ')?;
        match scheme.to_ascii_lowercase().as_str() {
            "bearer" => Some(("token", data.into())),
            // Invalid base64 is rejected in the same way as a wrong password.
            "basic" => Some((
                "basic",
                BASE64_STANDARD.decode(data.trim()).unwrap_or_default(),
            )),
            _ => None,
        }
    });
    let all = authorization
        .or_else(|| Some(("token", query_token(request)?)))
        .into_iter()
        .chain(certificate.map(|_| ("tls", Vec::new())));
    let named = named_method(request);
    let all = all.filter(|(method, _)| named.is_none_or(|named| named == *method));
    all.map(|(method, data)| Credentials {
        method: method.to_owned(),
        data,
        certificate: certificate.cloned(),
    })
    .collect()
}

fn header<'a>(request: &'a Parts, name: &str) -> Option<&'a str> {
    let value = str::from_utf8(request.headers.get(name)?.as_bytes()).ok()?;
    Some(value).filter(|value| !value.is_empty())
}
