//! The stored properties of a durable subscription. The initial properties are in the cursor's log
//! record. Updated properties are stored as a topic property that holds a JSON list of pairs.

use crate::commit::CommitLog;
use vela_log::TopicState;

fn key(subscription: &str) -> String {
    format!("subscription/{subscription}")
}

/// Deletes the updated properties of a deleted subscription.
pub(crate) fn forget(commits: &mut CommitLog, state: &mut TopicState, subscription: &str) {
    let key = key(subscription);
    if state.properties.contains_key(&key) {
        commits.set_property(state, &key, &[]);
    }
}

/// Returns the subscription's updated properties, or `None` if it still has its initial ones.
pub(super) fn replaced(state: &TopicState, subscription: &str) -> Option<Vec<(String, String)>> {
    serde_json::from_slice(state.properties.get(&key(subscription))?).ok()
}

/// Returns the memory of the subscription's updated properties, in bytes.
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
