//! Computes how many file descriptors client connections may use.

use rustix::process::{Resource, getrlimit};

/// Number of file descriptors reserved for the broker itself, in addition to those open at startup.
const FILES: u64 = 32;
/// Number of file descriptors reserved per shard: for the current and the next log segment, the
/// checkpoint, the manifest, and a share of the files that its core thread reads, sorts and merges.
/// A shard without writes has no open files.
const FILES_OF_SHARD: u64 = 64;

/// Returns the lowest file descriptor number that a connection may not use. Higher numbers are
/// reserved for the logs, which must work however many clients connect. The kernel assigns the
/// lowest free number, so a socket with a higher number exceeds the limit.
pub fn connection_descriptors(shards: u32) -> u64 {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let own = FILES + FILES_OF_SHARD * u64::from(shards);
    limit - own.min(limit / 4)
}
