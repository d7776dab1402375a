//! Policies about parts of Pulsar that Vela does not have. They are stored and returned, so that scripts written for
//! Pulsar keep working, and a log line says that they have no effect.

use crate::ApiState;
use serde_json::Value;
use vela_metadata::Document;
use vela_metadata::policy::{Policy, PolicyLevel};

pub(super) fn warn(of: &str, policy: &str, reason: &str) {
    tracing::warn!(
        of,
        policy,
        "the policy is stored and has no effect: {reason}"
    );
}

/// Warns if the policy that was set on the namespace or topic `of` has no effect.
pub(super) fn warn_if_inert(api: &ApiState, of: &str, policy: &Policy, level: PolicyLevel) {
    let name = policy.name(level);
    let has_bucket = api.broker.configuration().settings.storage_url.is_some();
    let reason = match (policy.inert, name.starts_with("offload")) {
        (Some(reason), _) => reason,
        (None, true) if api.peers.is_some() => "a cluster keeps all messages in its bucket",
        (None, true) if !has_bucket => "the broker has no --storage-url",
        (None, _) => return,
    };
    warn(of, name, reason);
}

/// Warns of the inert policies of a new namespace. Admin clients send empty values for unset ones.
pub(crate) fn warn_of_document(api: &ApiState, of: &str, policies: &Document) {
    let is_set = |value: &Value| match value {
        Value::Object(members) => !members.is_empty(),
        Value::Array(items) => !items.is_empty(),
        other => other == true || other.as_u64() > Some(0),
    };
    for (policy, place) in Policy::all(PolicyLevel::Namespace) {
        if policies.get(place.field).is_some_and(is_set) {
            warn_if_inert(api, of, policy, PolicyLevel::Namespace);
        }
    }
}
