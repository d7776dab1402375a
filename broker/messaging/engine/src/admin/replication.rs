//! What the engine and the pump, which sends entries to other clusters, tell each other beside the wire protocol.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use vela_log::Position;

pub use vela_log::replicators::CURSOR_PREFIX;

use super::policies::Throttled;
use crate::name::TopicName;

/// The local address of the pump's connection, which needs no credentials and is the only one that may read the cursors
/// of replicators. A socket that was accepted on a port always has a specific address and a port other than 0.
pub const LOCAL_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0);

/// What follows the version in a GET_SCHEMA of the pump that is not to find a deleted schema.
pub const UNLESS_DELETED: &[u8] = b"unless-deleted";

/// The subscription by which the pump reads a topic for this cluster.
pub fn cursor_name(cluster: &str) -> String {
    format!("{CURSOR_PREFIX}{cluster}")
}

/// A replicator that has work, and no reader.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Wanted {
    /// Its topic.
    pub topic: TopicName,
    /// Its target.
    pub cluster: Arc<str>,
}

/// What the pump reports of a replicator.
#[derive(Clone, Debug)]
pub struct Report {
    /// Its topic.
    pub topic: TopicName,
    /// Its target.
    pub cluster: Arc<str>,
    /// How it fares.
    pub state: ReplicatorState,
    /// Messages of a non-persistent topic that the pump has given up since the last report.
    pub dropped: u64,
    /// What the target has said when it accepted a producer since the last report.
    pub greeting: Option<Greeting>,
}

/// The key in the metadata of PRODUCER by which a replicator asks for a [`Greeting`].
pub const GREETING_WANTED: &str = "vela.replication.greeting";
/// The key by which it says that it shares its connection, and would move to another for [`SLOWED`].
pub const SHARES_LINK: &str = "vela.replication.shared";
/// The refusal of an entry for which a publish rate would stop such a connection.
pub const SLOWED: &str =
    "the topic is at its publish rate: send on a connection that may be slowed";

/// What a target has of a topic. It follows the producer's name in PRODUCER_SUCCESS, as a line of JSON.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Greeting {
    /// When the topic was created there; `None` if the target is Pulsar, or a Vela that takes no acknowledgments by origin.
    pub created_ms: Option<u64>,
    /// The last entry of the source that it has stored.
    pub last: Option<Position>,
}

impl Greeting {
    pub(crate) fn after(self, name: &str) -> String {
        format!("{name}\n{}", serde_json::json!(self))
    }

    /// The greeting in the name that a target has answered with.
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
    /// The target has accepted its producer.
    Connected {
        /// The target's broker.
        address: String,
    },
    /// It cannot send, and will try again.
    Waiting {
        /// The step that has failed.
        cause: WaitCause,
        /// The error, which may be in the target's words. The engine keeps 512 bytes.
        text: String,
        /// The entry that does not pass, if the cause lies in one.
        entry: Option<Position>,
    },
}

/// The step at which a replicator waits.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WaitCause {
    /// The target has no usable record.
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
    /// This broker does not let the pump read.
    Source,
}

/// What a topic has sent to one cluster since it was loaded. Rates are per second over the last whole window.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OutboundStats {
    /// The replicator can send. One that has nothing to send counts as connected until an attempt fails.
    pub connected: bool,
    /// The pump's last report.
    pub state: Option<ReplicatorState>,
    /// Wall clock when it connected or began to wait, milliseconds; 0 without a report.
    pub since_ms: u64,
    /// Entries from the first one on that the target has not confirmed.
    pub backlog: u64,
    /// Their bytes.
    pub backlog_size: u64,
    /// The age of that first entry by its publish time, milliseconds.
    pub delay_ms: u64,
    /// Messages per second.
    pub rate_out: f64,
    /// Bytes per second.
    pub throughput_out: f64,
    /// Messages in all. One that is sent again counts again.
    pub messages_out: u64,
    /// Bytes in all.
    pub bytes_out: u64,
    /// Entries per second that a TTL or a backlog quota has removed from the backlog.
    pub expire_rate: f64,
    /// Such entries in all.
    pub expired: u64,
    /// Messages per second of a non-persistent topic that could not be sent.
    pub drop_rate: f64,
    /// Set while `replicatorDispatchRate` holds the replicator.
    pub throttled: Option<Throttled>,
    /// The damaged entry that stops it.
    pub unreadable: Option<Position>,
}
