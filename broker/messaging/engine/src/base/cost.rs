//! The estimated memory cost of broker objects, in bytes, and the owner that each is charged to.
//!
//! The estimates are deliberately low. The runtime measures the remainder, whereas an estimate that
//! is too high would reject clients while memory is still available.

use crate::base::error_code;
pub use vela_base::json_tree;
use vela_limiter::{OutOfMemory, Owner};
use vela_proto::ServerError;

/// Estimated bytes of a connection without producers and consumers.
pub(crate) const CONNECTION: u64 = 1024;
/// Estimated kernel memory of a connection, excluding socket buffers.
pub(crate) const SOCKET: u64 = 4096;
/// Estimated bytes of the skipped sequence ids, the digests and the chunked message progress that
/// deduplication may keep for a producer.
pub(crate) const SEQUENCE_STATE: u64 = 1024;
/// Estimated bytes of a producer, excluding its strings.
pub(crate) const PRODUCER: u64 = 1024;
/// Estimated bytes of a consumer, excluding its strings.
pub(crate) const CONSUMER: u64 = 2048;
/// Estimated bytes of one point of a Key_Shared consumer on its subscription's hash ring.
pub(crate) const RING_POINT: u64 = 16;
/// Estimated bytes of a loaded topic, excluding its strings and subscriptions.
pub const TOPIC: u64 = 2048;
/// Estimated bytes by which a topic grows when it stores its first entry.
pub(crate) const FIRST_ENTRY: u64 = 768;
/// Estimated bytes of a subscription of a loaded topic, excluding its strings.
pub const SUBSCRIPTION: u64 = 1024;
/// Estimated bytes of a V5 API client's watch on how a topic is divided into segments, or of its
/// consumer group membership, excluding names.
pub(crate) const FOLLOWER: u64 = 512;
/// Estimated bytes of one item in a map or list, excluding its strings.
pub const ITEM: u64 = 64;

/// Estimates the memory of a list of key-value pairs, such as properties or client metadata.
pub fn pairs(pairs: &[(String, String)]) -> u64 {
    pairs
        .iter()
        .map(|(key, value)| pair(key, value.len()))
        .sum()
}

/// Estimates the memory of one property whose value has `length` bytes.
pub(crate) fn pair(key: &str, length: usize) -> u64 {
    ITEM + (key.len() + length) as u64
}

/// The tenant in `tenant/...` or `domain://tenant/...`.
pub(crate) fn tenant_of(path: &str) -> &str {
    let path = path
        .strip_prefix("persistent://")
        .or_else(|| path.strip_prefix("non-persistent://"))
        .or_else(|| path.strip_prefix(crate::name::SEGMENT_SCHEME))
        .unwrap_or(path);
    path.split('/').next().unwrap_or(path)
}

/// Returns the owner (tenant) that is charged for the memory of a namespace, topic or schema with
/// this name.
pub fn owner_of(path: &str) -> Owner {
    Owner::tenant(tenant_of(path))
}

/// Converts an out-of-memory rejection into a client error.
pub(crate) fn refusal(cause: OutOfMemory) -> (ServerError, String) {
    (error_code::TEMPORARY, cause.to_string())
}
