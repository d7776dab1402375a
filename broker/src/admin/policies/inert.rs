//! Policies about parts of Pulsar that this broker does not have. They are stored and given back, so that scripts
//! written for Pulsar go on, and the log says that they do nothing.

use serde_json::Value;

/// Why the policy with this path has no effect; `None` if it has one.
fn reason(policy: &str, value: &Value) -> Option<&'static str> {
    let several = value.as_array().is_some_and(|clusters| clusters.len() > 1);
    Some(match policy {
        "persistence" | "persistence/bookieAffinity" => {
            "there are no bookies; --sync says how the log is written"
        }
        "antiAffinity" => "there is one broker",
        "deduplicationSnapshotInterval" => "sequence ids are stored with every entry",
        "dispatcherPauseOnAckStatePersistent" => {
            "every acknowledgment is stored, however many holes there are"
        }
        "replicatorDispatchRate" => "nothing is replicated to other clusters",
        "replication" | "replication_clusters" | "allowed_clusters" if several => {
            "nothing is replicated to other clusters"
        }
        _ if policy.starts_with("offload") => "there is no tiered storage",
        _ => return None,
    })
}

/// A policy of a namespace or topic was set.
pub(super) fn warn_if_inert(of: &str, policy: &str, value: &Value) {
    if let Some(reason) = reason(policy, value) {
        tracing::warn!(
            of,
            policy,
            "the policy is stored and has no effect: {reason}"
        );
    }
}
