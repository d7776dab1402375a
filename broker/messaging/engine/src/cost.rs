//! What things are charged to the account of memory, in bytes, and who is charged.
//!
//! The figures are rather too low than too high. The runtime measures the rest, whereas too high a charge would refuse
//! clients while there is memory.

pub use vela_base::json_tree;
use vela_limiter::{OutOfMemory, Owner};
use vela_proto::ServerError;

/// A connection without producers and consumers.
pub(crate) const CONNECTION: u64 = 1024;
/// The kernel's part of a connection, without its buffers.
pub(crate) const SOCKET: u64 = 4096;
/// The skipped ids and the chunk mark that deduplication may keep for a producer.
pub(crate) const SEQUENCE_STATE: u64 = 768;
/// A producer, without its texts.
pub(crate) const PRODUCER: u64 = 1024;
/// A consumer, without its texts.
pub(crate) const CONSUMER: u64 = 2048;
/// A point of a Key_Shared consumer on the ring of its subscription.
pub(crate) const RING_POINT: u64 = 16;
/// A loaded topic, without its texts and subscriptions.
pub const TOPIC: u64 = 2048;
/// What the first entry adds to a topic.
pub(crate) const FIRST_ENTRY: u64 = 768;
/// A subscription of a loaded topic, without its texts.
pub const SUBSCRIPTION: u64 = 1024;
/// A layout that a connection follows, or its place in a group, without the names.
pub(crate) const FOLLOWER: u64 = 512;
/// What an item of a map or list takes beside its texts.
pub const ITEM: u64 = 64;

/// Properties or metadata of a client.
pub fn pairs(pairs: &[(String, String)]) -> u64 {
    pairs
        .iter()
        .map(|(key, value)| pair(key, value.len()))
        .sum()
}

/// One property, with a value of this length.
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

/// Who is charged for a namespace, topic or schema of this name.
pub fn owner_of(path: &str) -> Owner {
    Owner::tenant(tenant_of(path))
}

/// The error for a client. All clients try again after it, and none closes its connection as after `ServiceNotReady`.
pub(crate) fn refusal(cause: OutOfMemory) -> (ServerError, String) {
    (ServerError::MetadataError, cause.to_string())
}
