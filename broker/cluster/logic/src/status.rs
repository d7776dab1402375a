//! The information that a cluster node reports to its broker: the cluster's members and shards, and
//! the node's own status.

use std::fmt;

use bytes::Bytes;
use vela_base::format::Format;

/// The id of a broker process. Each start gets a higher id.
pub type BrokerId = u64;

/// A live broker of the cluster, that is, a broker with a valid lease.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ClusterMember {
    /// The id of the broker's process.
    pub id: BrokerId,
    /// The broker's name, `host:webPort`, which is stable across restarts.
    pub name: String,
    /// The broker's ports and listeners, as encoded by its runtime.
    pub address: Bytes,
    /// Whether the broker is stopping, and so accepts no more shards.
    pub leaving: bool,
}

/// The ownership state of a shard.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct ShardOwnershipState {
    /// The shard's owner, or `None` if no live broker owns it.
    pub owner: Option<BrokerId>,
    /// The broker that the shard is moving to.
    pub next: Option<BrokerId>,
    /// The ownership epoch, which increases with each change of owner.
    pub epoch: u64,
}

/// The cluster's members and shard ownership as of one revision of the metadata store.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ClusterMembershipView {
    /// The id of this broker.
    pub me: BrokerId,
    /// The live brokers, oldest first. This broker is always among them.
    pub members: Vec<ClusterMember>,
    /// The ownership of each shard, indexed by shard number.
    pub shards: Vec<ShardOwnershipState>,
    /// The storage format that brokers may write.
    pub format: Format,
}

/// The reason why a broker writes its write-ahead journal to the bucket instead of the low-latency
/// store at `journalUrl`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum JournalFallbackReason {
    /// The broker has not tried the journal's fast store (such as PostgreSQL) yet.
    Starting,
    /// A write to the low-latency store at `journalUrl` failed with this error.
    Failed(String),
    /// The database rejected the login with this error.
    LoginRefused(String),
    /// The low-latency store at `journalUrl` works but is unsafe to rely on, for this reason.
    Unfit(String),
    /// A write to the low-latency store at `journalUrl` timed out.
    Slow,
    /// The broker's write rate exceeds the limit for the low-latency store at `journalUrl`.
    Rate,
    /// The broker is stopping.
    Stopping,
}

impl JournalFallbackReason {
    /// Describes for the operator what a journal in the bucket costs.
    pub const COST: &str = "a publish takes tens of milliseconds, and the journal makes up to 40 times as many bucket requests";

    /// Returns a one-word label for metrics.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Failed(_) | Self::LoginRefused(_) => "failed",
            Self::Unfit(_) => "unfit",
            Self::Slow => "slow",
            Self::Rate => "rate",
            Self::Stopping => "stopping",
        }
    }
}

impl fmt::Display for JournalFallbackReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Starting => f.write_str("the broker is starting"),
            Self::Failed(error) | Self::LoginRefused(error) => {
                write!(f, "a write has failed: {error}")
            }
            Self::Unfit(cause) => f.write_str(cause),
            Self::Slow => f.write_str("a write was not answered in time"),
            Self::Rate => f.write_str("the rate is above journalDatabaseMaxByteRate"),
            Self::Stopping => f.write_str("the broker is stopping"),
        }
    }
}

/// The status of the [low-latency store](crate::format::LowLatencyJournalRange), such as
/// PostgreSQL, to which a broker writes its write-ahead journal.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct LowLatencyStoreStatus {
    /// The URL of the journal's fast store (such as PostgreSQL), without a password.
    pub url: String,
    /// The reason why the write-ahead journal is written to the bucket, or `None` while it is
    /// written to the low-latency store.
    pub avoided: Option<JournalFallbackReason>,
    /// The number of times that the write-ahead journal has switched between the bucket and the
    /// low-latency store, in either direction.
    pub switches: u64,
    /// The number of rows written to the low-latency journal store, excluding test writes.
    pub objects: u64,
    /// The total size in bytes of the rows written to the low-latency journal store.
    pub bytes: u64,
}

/// The status of a cluster node, for metrics, health checks and `vela why`.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ClusterNodeStatus {
    /// Whether this broker is the leader.
    pub is_leader: bool,
    /// The storage format that a broker version must support to use the cluster.
    pub format: Format,
    /// The reason why `vela upgrade` would be rejected, if any.
    pub upgrade_obstacle: Option<String>,
    /// The reason why the lease is not being renewed, or why other metadata store requests fail.
    pub etcd_error: Option<String>,
    /// The error of the last failed journal write. Cleared when a write succeeds.
    pub journal_error: Option<String>,
    /// The error of the last failed upload of journaled blocks as log segments. Cleared when an
    /// upload round succeeds.
    pub upload_error: Option<String>,
    /// The shards that this broker owns and cannot load, each with the reason.
    pub load_errors: Vec<(u32, String)>,
    /// The names of the dead brokers whose shards the leader cannot take over, each with the reason.
    pub take_over_errors: Vec<(String, String)>,
    /// How long the oldest journal write has been in flight, in milliseconds.
    pub journal_wait_ms: u64,
    /// How long the journal has made no progress, in milliseconds. A slow write counts as progress.
    pub journal_stalled_ms: u64,
    /// The status of the low-latency store (such as PostgreSQL) for the broker's write-ahead
    /// journal, or `None` if only the bucket is used.
    pub detour: Option<LowLatencyStoreStatus>,
    /// The number of objects that the broker has appended to its write-ahead journal, in the bucket
    /// and in the low-latency store.
    pub journal_objects: u64,
    /// The total bytes that the broker has written to its write-ahead journal.
    pub journal_bytes: u64,
    /// Bytes of log blocks that are kept in memory until they are uploaded as log segments.
    pub held_bytes: u64,
    /// The limit for `held_bytes`, at which publishes wait.
    pub held_bytes_max: u64,
    /// The number of successful upload rounds, each of which stores the journaled blocks as log
    /// segments.
    pub rounds: u64,
    /// The number of dead brokers whose shards this broker has taken over and freed for
    /// reassignment.
    pub take_overs: u64,
    /// The number of shards that this broker has loaded.
    pub shards_loaded: u64,
    /// The number of shards that this broker has handed over.
    pub shards_released: u64,
    /// The number of metadata keys.
    pub metadata_keys: u64,
    /// The total size in bytes of the metadata keys and values.
    pub metadata_bytes: u64,
    /// The write rate of each shard of the cluster in bytes per second, as last reported by its
    /// owner.
    pub shard_rates: Vec<u64>,
}
