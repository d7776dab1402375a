//! What a node tells its broker: the members and the shards of the cluster, and its own condition.

use std::fmt;

use bytes::Bytes;
use vela_base::format::Format;

/// The number of a broker process. Each start gets a higher one.
pub type BrokerId = u64;

/// A broker whose lease is running.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Member {
    /// The number of its process.
    pub id: BrokerId,
    /// `host:webPort`, which stays the same over restarts.
    pub name: String,
    /// Its ports and listeners, as its runtime has encoded them.
    pub address: Bytes,
    /// It is stopping, and gets no more shards.
    pub leaving: bool,
}

/// Where a shard is.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Placement {
    /// Its owner; `None` if no live broker has it.
    pub owner: Option<BrokerId>,
    /// The broker that it is moving to.
    pub next: Option<BrokerId>,
    /// Rises with each change of the owner.
    pub epoch: u64,
}

/// The cluster as of one revision of etcd.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct View {
    /// This broker.
    pub me: BrokerId,
    /// The live brokers, oldest first. This broker is always among them.
    pub members: Vec<Member>,
    /// By shard number.
    pub shards: Vec<Placement>,
    /// What the brokers may write.
    pub format: Format,
}

/// Why a journal is written to the bucket, and not to the store of `journalUrl`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Reason {
    /// The broker has not tried that store yet.
    Starting,
    /// The cluster has an earlier format.
    Upgrade,
    /// A write has failed with this error.
    Failed(String),
    /// The database has refused the login, with this error.
    LoginRefused(String),
    /// The store works, but must not be relied on, for this reason.
    Unfit(String),
    /// A write was not answered in time.
    Slow,
    /// The broker writes more bytes a second than that store is to get.
    Rate,
    /// The broker is stopping.
    Stopping,
}

impl Reason {
    /// One word, for metrics.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Upgrade => "upgrade",
            Self::Failed(_) | Self::LoginRefused(_) => "failed",
            Self::Unfit(_) => "unfit",
            Self::Slow => "slow",
            Self::Rate => "rate",
            Self::Stopping => "stopping",
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Starting => f.write_str("the broker is starting"),
            Self::Upgrade => f.write_str("the cluster is not upgraded to format 3 yet"),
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

/// How a broker uses the store of its [detours](crate::format::Detour).
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct DetourStatus {
    /// The store, without a password.
    pub url: String,
    /// Why the journal is in the bucket; `None` while it is in this store.
    pub avoided: Option<Reason>,
    /// Changes of the store, in either direction.
    pub switches: u64,
    /// Rows written, without tests.
    pub objects: u64,
    /// Bytes in those rows.
    pub bytes: u64,
}

/// The condition of a node, for metrics, health checks and `vela why`.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Status {
    /// This broker is the leader.
    pub is_leader: bool,
    /// The format that a version must know to use the cluster.
    pub format: Format,
    /// Why `vela upgrade` would be refused.
    pub upgrade_obstacle: Option<String>,
    /// Why the lease is not renewed, or why other requests to etcd fail.
    pub etcd_error: Option<String>,
    /// Why the last write of the journal has failed, until one succeeds.
    pub journal_error: Option<String>,
    /// Why the last round has failed, until one succeeds.
    pub upload_error: Option<String>,
    /// The shards that this broker owns and cannot load, each with the reason.
    pub load_errors: Vec<(u32, String)>,
    /// The names of the dead brokers whose shards the leader cannot take over, each with the reason.
    pub take_over_errors: Vec<(String, String)>,
    /// How long the oldest write of the journal has been under way, milliseconds.
    pub journal_wait_ms: u64,
    /// For how long the journal has made no progress, milliseconds. A slow write makes some.
    pub journal_stalled_ms: u64,
    /// `None` if the journal has only one store.
    pub detour: Option<DetourStatus>,
    /// Objects written to the journal, in both stores.
    pub journal_objects: u64,
    /// Bytes in those objects.
    pub journal_bytes: u64,
    /// Bytes of the journal that are in memory until they are uploaded as segments.
    pub held_bytes: u64,
    /// The value of `held_bytes` at which publishes wait.
    pub held_bytes_max: u64,
    /// Rounds that have ended well.
    pub rounds: u64,
    /// Dead brokers whose shards this broker has given to others.
    pub take_overs: u64,
    /// Shards that this broker has loaded.
    pub shards_loaded: u64,
    /// Shards that this broker has handed over.
    pub shards_released: u64,
    /// Keys of metadata.
    pub metadata_keys: u64,
    /// Bytes of those keys and their values.
    pub metadata_bytes: u64,
    /// Bytes per second that each shard of the cluster writes, as its owner has last reported.
    pub shard_rates: Vec<u64>,
}
