//! The texts of findings about refused clients.

use super::sentences::printable;
use vela_engine::admin::diagnosis::{RefusalKind, RefusedRequest};

pub(super) fn reason(kind: RefusalKind) -> &'static str {
    match kind {
        RefusalKind::Unauthorized => "unauthorized",
        RefusalKind::Credentials => "refused-credentials",
        RefusalKind::Schema => "refused-schema",
        RefusalKind::Busy => "refused-busy",
        RefusalKind::Fenced => "refused-fenced",
        RefusalKind::NotFound => "refused-not-found",
        RefusalKind::Terminated => "refused-terminated",
        RefusalKind::Quota => "backlog-quota",
        RefusalKind::Memory => "refused-memory",
        RefusalKind::NotAllowed => "refused-request",
    }
}

pub(super) fn cause(request: RefusedRequest, times: u64, text: &str) -> String {
    let text = printable(text);
    match (request, times) {
        (RefusedRequest::Message, 1) => format!("a message was refused ({text})"),
        (RefusedRequest::Message, _) => format!("messages were refused {times} times ({text})"),
        (_, 1) => format!("it was refused ({text})"),
        _ => format!("it was refused {times} times ({text})"),
    }
}

pub(super) fn remedy(kind: RefusalKind) -> &'static str {
    match kind {
        RefusalKind::Unauthorized => "grant the role that permission, or stop the client",
        RefusalKind::Credentials => "give the client valid credentials",
        RefusalKind::Schema => "give the client a schema that is compatible with the topic's",
        RefusalKind::Busy => "close one of the other clients, or change the name or the limit",
        RefusalKind::Fenced => "close the other producers, and create this one again",
        RefusalKind::NotFound => "create it, or correct the name in the client",
        RefusalKind::Terminated => "publish to another topic",
        RefusalKind::Quota => "consume the backlog, or raise the quota",
        RefusalKind::Memory => "run `vela why --memory`",
        RefusalKind::NotAllowed => "change the client's options, or the limit that it exceeds",
    }
}
