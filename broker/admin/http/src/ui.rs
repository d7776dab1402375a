//! Serves the web UI at `/`, from the files of `broker/admin/http/ui` that are built into the
//! binary. The files contain no broker data, so they need no authentication.

use crate::response;
use crate::routes::{AuthorizedRoutes, Operation, get};
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};

/// The Content Security Policy: only the web UI's own files may load or run, and no other site may
/// frame it. With no Trusted Types policy allowed, the browser refuses to turn any string into
/// markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
    trusted-types 'none'";

macro_rules! assets {
    ($($kind:literal: $($name:literal),+;)+) => {
        &[$($(($name, $kind, include_str!(concat!("../ui/", $name)))),+),+]
    };
}

/// The name, media type and content of each file served under `/ui/`.
const ASSETS: &[(&str, &str, &str)] = assets! {
    "text/css; charset=utf-8": "style.css";
    "image/svg+xml": "icon.svg";
    "text/javascript; charset=utf-8":
        "actions.js", "api.js", "backlog.js", "cancel.js", "cluster.js", "counts.js", "dialog.js", "diff.js", "disk.js",
        "dom.js", "events.js", "format.js", "health.js", "main.js", "messages.js", "namespaces.js", "overview.js",
        "payload.js", "permissions.js", "policies.js", "publish.js", "replay.js", "save.js", "scalable.js",
        "scheduled.js", "schemas.js", "search.js", "segments.js", "session.js", "subscriptions.js", "tenants.js",
        "topic.js", "topics.js", "traffic.js", "upgrade.js", "why.js", "widgets.js";
};

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::new()
        .route("/", get(Operation::Public, index))
        .route("/ui/{file}", get(Operation::Public, asset))
}

async fn index(request: HeaderMap) -> Response {
    file(
        &request,
        "text/html; charset=utf-8",
        include_str!("../ui/index.html"),
    )
}

async fn asset(Path(wanted): Path<String>, request: HeaderMap) -> Response {
    match ASSETS.iter().find(|(name, ..)| *name == wanted) {
        Some((_, kind, content)) => file(&request, kind, content),
        None => response::bare(StatusCode::NOT_FOUND),
    }
}

fn file(request: &HeaderMap, kind: &'static str, content: &'static str) -> Response {
    let tag = format!("\"{:08x}\"", crc32c::crc32c(content.as_bytes()));
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // Make the browser revalidate every time, so that an upgrade never mixes old and new files.
        (header::CACHE_CONTROL, "no-cache"),
        (header::ETAG, &tag),
    ];
    match request
        .get(header::IF_NONE_MATCH)
        .is_some_and(|known| *known == tag)
    {
        true => (StatusCode::NOT_MODIFIED, headers).into_response(),
        false => (headers, content).into_response(),
    }
}
