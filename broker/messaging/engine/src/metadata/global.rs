//! The topic that carries global topic policies (`isGlobal=true`).

pub use vela_metadata::policy::topic::{GLOBAL, TOPIC_QUOTAS, effective_policies};

use crate::name::TopicName;

/// The local name of the topic through which a namespace's global policies travel between clusters.
pub const EVENTS: &str = "__change_events";

/// Returns whether this is the topic [`EVENTS`] (`__change_events`) or one of its partitions,
/// persistent or non-persistent, because those share their schemas.
pub fn is_events_topic(topic: &TopicName) -> bool {
    is_events_path(topic.base())
}

pub(super) fn is_events_path(path: &str) -> bool {
    path.strip_suffix(EVENTS)
        .is_some_and(|rest| rest.ends_with('/'))
}
