//! Best-effort lookup of an entry's publish time, for responses in which the time is optional.

use std::time::Duration;
use tokio::time::Instant;
use vela_codec::entry::Entry;
use vela_control::cores::CpuCoreAdminRequestSender;
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::name::TopicName;

/// Time that a stats or diagnosis response waits for entry reads whose results it can do without,
/// such as publish times.
pub(super) const OPTIONAL_READ: Duration = Duration::from_secs(2);

/// Returns the publish time of the entry that `request` selects, in milliseconds since the Unix
/// epoch. Returns `None` if the entry is deleted or cannot be read by the deadline, because stats
/// and diagnoses must be served even when the disk is slow.
pub(super) async fn publish_time(
    cores: &CpuCoreAdminRequestSender,
    name: &TopicName,
    request: TopicRequest,
    deadline: Instant,
) -> Option<u64> {
    if Instant::now() >= deadline {
        return None;
    }
    match tokio::time::timeout_at(deadline, cores.ask(name, request)).await {
        Ok(Ok(AdminResponse::Entry { data, .. })) => {
            Some(Entry::parse(&data).ok()?.metadata_view()?.publish_time)
        }
        _ => None,
    }
}
