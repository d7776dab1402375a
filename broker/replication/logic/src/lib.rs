//! The pump of geo-replication: it reads replicator cursors as a consumer of its own broker, and publishes their
//! entries to other clusters, be they Vela or Apache Pulsar.
//!
//! [`Pump`] has no IO. It takes bytes, answers and the time, and [`Pump::poll`] says what its driver is to do.
//!
//! This crate is internal: any release may change its API.

mod context;
mod flight;
mod link;
mod links;
mod opening;
mod pump;
mod reader;
mod replicator;
mod schemas;
mod sender;
mod target;
mod trust;
mod wire;

use std::sync::Arc;

use bytes::Bytes;
use vela_engine::admin::replication::Report;
use vela_engine::name::TopicName;
use vela_limiter::Account;

pub use self::pump::Pump;

/// What a pump knows of its broker.
#[derive(Clone)]
pub struct Config {
    /// The name of the broker's own cluster.
    pub cluster: String,
    /// Where the pump charges what it holds.
    pub account: Account,
}

/// How to reach another cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Target {
    /// `pulsar://host:port` or `pulsar+ssl://host:port`, tried in turn.
    pub urls: Vec<String>,
    /// The advertised listener that lookups ask for.
    pub listener: Option<String>,
}

/// What CONNECT or AUTH_RESPONSE presents. It has no `Debug`, so that no log can show it.
#[derive(Clone)]
pub struct Credentials {
    /// The name of the authentication method.
    pub method: String,
    /// What that method sends.
    pub data: Bytes,
}

/// One connection. Ids are not reused, and events of one that has ended are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

/// One [`Action::CheckTopic`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CheckId(pub u64);

/// What the driver is to do. The pump has a time-out for everything that it asks.
pub enum Action {
    /// Open the privileged session with the own broker. Answer with [`Pump::opened`] or [`Pump::closed`].
    OpenLocal {
        /// The new connection.
        link: LinkId,
    },
    /// Connect to a broker of another cluster, and get the credentials for it. Answer likewise.
    Dial {
        /// The new connection.
        link: LinkId,
        /// The cluster whose certificates and credentials apply.
        cluster: Arc<str>,
        /// The address. Its scheme says whether to use TLS.
        url: String,
    },
    /// Get credentials for an AUTH_CHALLENGE. Answer with [`Pump::authenticated`] or [`Pump::closed`].
    Authenticate {
        /// The connection.
        link: LinkId,
        /// The cluster that asks.
        cluster: Arc<str>,
        /// The data of the challenge.
        challenge: Bytes,
    },
    /// A cluster has refused the credentials, so those that are kept should be renewed.
    Refused {
        /// The cluster.
        cluster: Arc<str>,
    },
    /// Queue bytes, and call [`Pump::written`] as the socket takes them. The pump bounds that queue.
    Write {
        /// The connection.
        link: LinkId,
        /// Whole frames.
        bytes: Bytes,
    },
    /// Drop a connection and its queue.
    Close {
        /// The connection.
        link: LinkId,
    },
    /// See that the other cluster has the topic with as many partitions as ours. Answer with [`Pump::checked`].
    CheckTopic {
        /// Identifies the answer.
        check: CheckId,
        /// The other cluster.
        cluster: Arc<str>,
        /// The topic, or one of its partitions.
        topic: TopicName,
    },
    /// Tell the engine how a replicator is doing.
    Report(Report),
}

#[cfg(test)]
mod tests;
