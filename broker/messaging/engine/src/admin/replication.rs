//! Messages exchanged outside the wire protocol between the engine and the replication sender
//! (pump), which sends entries to other clusters.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use vela_log::Position;

pub use vela_log::replicators::CURSOR_PREFIX;

use super::policies::ExceededDispatchRate;
use crate::name::TopicName;

/// The local address that identifies the replication sender's in-process connection. That
/// connection needs no credentials, and only it may read replicator cursors. The address cannot be
/// spoofed: an accepted socket always has a specific address and a nonzero port.
pub const LOCAL_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0);

/// A suffix that the replication sender appends to the version in GET_SCHEMA, so that deleted
/// schemas are not returned.
pub const UNLESS_DELETED: &[u8] = b"unless-deleted";

/// Returns the name of the subscription through which a topic is replicated to `cluster`.
pub fn cursor_name(cluster: &str) -> String {
    format!("{CURSOR_PREFIX}{cluster}")
}

/// A replicator that has entries to send, but whose cursor the replication sender is not reading
/// yet.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicatorAwaitingCursorRead {
    /// The replicated topic.
    pub topic: TopicName,
    /// The target cluster.
    pub cluster: Arc<str>,
}

/// A status report from the replication sender (pump) about one replicator.
#[derive(Clone, Debug)]
pub struct ReplicatorStatusReport {
    /// The replicated topic.
    pub topic: TopicName,
    /// The target cluster.
    pub cluster: Arc<str>,
    /// The replicator's connection state.
    pub state: ReplicatorState,
    /// Number of messages of a non-persistent topic that the replication sender dropped since the
    /// last report.
    pub dropped: u64,
    /// The state of the topic on the target cluster, if the target has accepted a producer since
    /// the last report.
    pub greeting: Option<ReplicationTargetTopicState>,
}

/// The key in the metadata of PRODUCER by which a replicator asks for a [`ReplicationTargetTopicState`].
pub const GREETING_WANTED: &str = "vela.replication.greeting";
/// The PRODUCER metadata key by which a replicator declares that it shares its connection with
/// other replicators, and can switch to another connection after the error [`SLOWED`].
pub const SHARES_LINK: &str = "vela.replication.shared";
/// The error that rejects a replicated entry when a publish rate limit would otherwise throttle a
/// shared replication connection.
pub const SLOWED: &str =
    "the topic is at its publish rate: send on a connection that may be slowed";

/// The state of a topic on the target cluster, returned to a replicator as a JSON line after the
/// producer name in PRODUCER_SUCCESS.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicationTargetTopicState {
    /// The topic's creation time on the target cluster; `None` if the target is Pulsar, or a Vela
    /// broker that does not accept acknowledgments that name entries by their position in the
    /// cluster where they were published.
    pub created_ms: Option<u64>,
    /// The last entry from the source cluster that the target has stored.
    pub last: Option<Position>,
}

impl ReplicationTargetTopicState {
    pub(crate) fn after(self, name: &str) -> String {
        format!("{name}\n{}", serde_json::json!(self))
    }

    /// Parses the target's topic state from the producer name in PRODUCER_SUCCESS. Returns the
    /// default if there is none.
    pub fn of(name: &str) -> Self {
        let line = name
            .rsplit_once('\n')
            .and_then(|(_, it)| serde_json::from_str(it).ok());
        line.unwrap_or_default()
    }
}

/// Whether a replicator can send.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicatorState {
    /// The target cluster has accepted the replicator's producer.
    Connected {
        /// The address of the target cluster's broker.
        address: String,
    },
    /// The replicator cannot send, and will retry.
    Waiting {
        /// The step of replication that has failed.
        cause: ReplicationFailureStage,
        /// The error message, which may come from the target cluster. The engine truncates it to
        /// 512 bytes.
        text: String,
        /// The entry that cannot be replicated, if a single entry causes the failure.
        entry: Option<Position>,
        /// Whether the target's backlog quota is the cause. A broker of 0.4.0 omits this field.
        #[serde(default)]
        is_over_quota: bool,
    },
}

/// The step of replication that has failed.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicationFailureStage {
    /// The target cluster has no usable configuration in the metadata.
    Cluster,
    /// Connecting, logging in or looking the topic up has failed, or the target does not answer.
    Connection,
    /// The topic is missing on the target, or has other partitions there.
    Topic,
    /// The target refuses the producer.
    Producer,
    /// The target refuses a schema.
    Schema,
    /// The target refuses an entry.
    Entry,
    /// This broker does not let the replication sender read the topic.
    Source,
}

/// Statistics of a topic's replication to one cluster since the topic was loaded. Rates are per
/// second over the last complete statistics window.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OutboundReplicationStats {
    /// Whether the replicator can send. A replicator with nothing to send counts as connected until
    /// an attempt fails.
    pub connected: bool,
    /// The state that the replication sender last reported.
    pub state: Option<ReplicatorState>,
    /// Time when the replicator connected or began to wait, in Unix milliseconds; 0 if no state was
    /// reported.
    pub since_ms: u64,
    /// Number of entries in the replication backlog, starting at the first entry without a receipt
    /// from the target cluster.
    pub backlog: u64,
    /// Size of the replication backlog, in bytes.
    pub backlog_size: u64,
    /// Age of the oldest entry without a receipt from the target cluster, by publish time, in
    /// milliseconds.
    pub delay_ms: u64,
    /// Messages per second.
    pub rate_out: f64,
    /// Bytes per second.
    pub throughput_out: f64,
    /// Total messages sent, including resends.
    pub messages_out: u64,
    /// Total bytes sent.
    pub bytes_out: u64,
    /// Entries per second that a TTL or a backlog quota has removed from the backlog.
    pub expire_rate: f64,
    /// Total entries that a TTL or a backlog quota has removed from the replication backlog.
    pub expired: u64,
    /// Messages per second of a non-persistent topic that could not be sent.
    pub drop_rate: f64,
    /// Set while `replicatorDispatchRate` throttles the replicator.
    pub throttled: Option<ExceededDispatchRate>,
    /// The damaged entry that blocks the replicator.
    pub unreadable: Option<Position>,
}
