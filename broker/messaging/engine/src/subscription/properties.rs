//! The stored properties of a durable subscription. The initial ones are in the record of its cursor. Replacements are
//! a property of the topic, a JSON list of pairs.

use crate::commit::CommitLog;
use vela_log::TopicState;

fn key(subscription: &str) -> String {
    format!("subscription/{subscription}")
}

/// Deletes the replaced properties of a deleted subscription.
pub(crate) fn forget(commits: &mut CommitLog, state: &mut TopicState, subscription: &str) {
    let key = key(subscription);
    if state.properties.contains_key(&key) {
        commits.set_property(state, &key, &[]);
    }
}

/// The properties that have replaced the initial ones, if any have.
pub(super) fn replaced(state: &TopicState, subscription: &str) -> Option<Vec<(String, String)>> {
    serde_json::from_slice(state.properties.get(&key(subscription))?).ok()
}

/// The bytes that they take.
pub(crate) fn replaced_bytes(state: &TopicState, subscription: &str) -> u64 {
    if state.properties.is_empty() {
        return 0;
    }
    let stored = state.properties.get_key_value(&key(subscription));
    stored.map_or(0, |(key, value)| crate::cost::pair(key, value.len()))
}

pub(crate) fn replace(
    commits: &mut CommitLog,
    state: &mut TopicState,
    subscription: &str,
    properties: &[(String, String)],
) {
    let json = serde_json::json!(properties).to_string();
    commits.set_property(state, &key(subscription), json.as_bytes());
}
