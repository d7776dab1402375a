//! Rejects cross-site requests, which a browser sends on behalf of another site's page (CSRF
//! protection).
//!
//! Such a request comes from inside the firewall, and carries the user's client certificate.
//! Browsers mark it with `Sec-Fetch-Site`, or over plain HTTP only with `Origin`. Other clients
//! send neither header and are not affected. A page that has rebound its own host name to this
//! machine is marked only by its `Host` header: see [`vela_config::access::OwnHosts`].

use crate::{ApiState, response};
use axum::extract::Request;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;

const REFUSED: &str =
    "Cross-site request refused; to allow a site, add its origin to httpAllowedOrigins";

pub(super) async fn refuse(api: ApiState, request: Request, next: Next) -> Response {
    if let Some(own) = &api.broker.startup().hosts
        && let Some(host) = request.headers().get(header::HOST)
        && !host.to_str().is_ok_and(|host| own.contains(host))
    {
        let text = format!(
            "Host {host:?} refused: without authentication, this broker serves only localhost and its IP addresses; \
             to allow a name, add its origin to httpAllowedOrigins"
        );
        return response::reason(StatusCode::FORBIDDEN, &text);
    }
    let settings = api.settings();
    if is_allowed(
        request.method(),
        request.headers(),
        &settings.http_allowed_origins.0,
    ) {
        return next.run(request).await;
    }
    response::reason(StatusCode::FORBIDDEN, REFUSED)
}

fn is_allowed(method: &Method, headers: &HeaderMap, origins: &[String]) -> bool {
    let header = |name: &str| Some(headers.get(name)?.to_str().unwrap_or_default());
    let is = |name, value: &str| header(name).is_some_and(|sent| sent.eq_ignore_ascii_case(value));
    if origins
        .iter()
        .any(|origin| is("origin", origin.trim_end_matches('/')))
    {
        return true;
    }
    match (header("sec-fetch-site"), header("origin")) {
        (Some("same-origin" | "none"), _) | (None, None) => true,
        // Allow a link that the user follows, for example from a dashboard.
        (Some(_), _) => method == Method::GET && is("sec-fetch-dest", "document"),
        // X-Forwarded-Host can be trusted here: a page can set it only after a CORS preflight
        // request, which is rejected.
        (None, Some(origin)) => origin
            .split_once("://")
            .is_some_and(|(_, host)| is("host", host) || is("x-forwarded-host", host)),
    }
}
