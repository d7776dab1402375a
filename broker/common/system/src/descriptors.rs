//! How many file descriptors connections may take.

use rustix::process::{Resource, getrlimit};

/// Open files that are kept for the broker itself beyond those of its start.
const FILES: u64 = 32;
/// Open files that are kept for each shard: the segment that is written and the next one, checkpoint and manifest, and
/// a share of the files that its core reads, sorts and merges. A shard that was not written to has none open.
const FILES_OF_SHARD: u64 = 64;

/// The lowest descriptor that a connection may not keep. The rest are for the logs, which must work however many
/// clients connect. The system assigns the lowest free number, so a socket with a higher one exceeds the limit.
pub fn connection_descriptors(shards: u32) -> u64 {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let own = FILES + FILES_OF_SHARD * u64::from(shards);
    limit - own.min(limit / 4)
}
