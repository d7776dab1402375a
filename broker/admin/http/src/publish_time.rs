//! The publish time of an entry, where an answer can do without it.

use std::time::Duration;
use tokio::time::Instant;
use vela_codec::entry::Entry;
use vela_control::cores::CoreClient;
use vela_engine::admin::{Answer, TopicRequest};
use vela_engine::name::TopicName;

/// How long a response waits for entries that it can do without.
pub(super) const OPTIONAL_READ: Duration = Duration::from_secs(2);

/// The publish time of the entry that `request` names, in milliseconds since the Unix epoch. `None` if the entry is
/// deleted or cannot be read by the deadline: statistics and diagnoses must be served while the disk is slow.
pub(super) async fn publish_time(
    cores: &CoreClient,
    name: &TopicName,
    request: TopicRequest,
    deadline: Instant,
) -> Option<u64> {
    if Instant::now() >= deadline {
        return None;
    }
    match tokio::time::timeout_at(deadline, cores.ask(name, request)).await {
        Ok(Ok(Answer::Entry { data, .. })) => {
            Some(Entry::parse(&data).ok()?.metadata_view()?.publish_time)
        }
        _ => None,
    }
}
