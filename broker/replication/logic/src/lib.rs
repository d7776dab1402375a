//! The geo-replication *pump*, a state machine that reads replicator cursors as a consumer of the
//! local broker, and publishes their entries to other Vela or Apache Pulsar clusters.
//!
//! [`ReplicationStateMachine`] performs no I/O. It receives bytes, results and the current time, and [`ReplicationStateMachine::poll`]
//! returns the actions that its driver must perform.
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
use vela_engine::admin::replication::ReplicatorStatusReport;
use vela_engine::name::TopicName;
use vela_limiter::Account;

pub use self::pump::ReplicationStateMachine;

/// The configuration of the state machine (pump) that runs all replicators.
#[derive(Clone)]
pub struct ReplicationSenderConfig {
    /// The name of the local cluster.
    pub cluster: String,
    /// The memory account to which geo-replication charges its buffers.
    pub account: Account,
}

/// The connection settings of a target cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TargetClusterConfig {
    /// The service URLs (`pulsar://host:port` or `pulsar+ssl://host:port`), which are tried in
    /// rotation.
    pub urls: Vec<String>,
    /// The name of the advertised listener to request in lookups.
    pub listener: Option<String>,
}

/// The credentials for a CONNECT or AUTH_RESPONSE. The type does not implement `Debug`, so that it
/// cannot be logged.
#[derive(Clone)]
pub struct ConnectCredentials {
    /// The name of the authentication method.
    pub method: String,
    /// The authentication data.
    pub data: Bytes,
}

/// Identifies a geo-replication connection. Ids are never reused, and events for a closed
/// connection are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicationConnId(pub u64);

/// Identifies a [`ReplicationIoAction::CheckTopic`] request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RemoteTopicCheckId(pub u64);

/// An I/O action that the replication state machine (pump) asks its driver to perform. The pump
/// applies its own timeout to every action that needs a response.
pub enum ReplicationIoAction {
    /// Open the privileged connection to the local broker, on which replicators read their cursors.
    /// Respond with [`ReplicationStateMachine::opened`] or [`ReplicationStateMachine::closed`].
    OpenLocal {
        /// The id of the new connection.
        link: ReplicationConnId,
    },
    /// Connect to a broker of a remote cluster, and fetch the credentials for it. Respond with
    /// [`ReplicationStateMachine::opened`] or [`ReplicationStateMachine::closed`].
    Dial {
        /// The id of the new connection.
        link: ReplicationConnId,
        /// The cluster whose certificates and credentials apply.
        cluster: Arc<str>,
        /// The broker's URL, whose scheme determines whether TLS is used.
        url: String,
    },
    /// Fetch credentials for an AUTH_CHALLENGE. Respond with [`ReplicationStateMachine::authenticated`] or
    /// [`ReplicationStateMachine::closed`].
    Authenticate {
        /// The connection on which the challenge arrived.
        link: ReplicationConnId,
        /// The cluster that sent the challenge.
        cluster: Arc<str>,
        /// The data of the challenge.
        challenge: Bytes,
    },
    /// A cluster has rejected the credentials, so any cached credentials should be renewed.
    Refused {
        /// The cluster that rejected the credentials.
        cluster: Arc<str>,
    },
    /// Queue bytes for writing, and call [`ReplicationStateMachine::written`] as the socket accepts them.
    /// The [`ReplicationStateMachine`] limits the size of that queue.
    Write {
        /// The connection to write to.
        link: ReplicationConnId,
        /// The bytes to write, which are complete frames.
        bytes: Bytes,
    },
    /// Close a connection and discard its queued output.
    Close {
        /// The connection to close.
        link: ReplicationConnId,
    },
    /// Ensure that the remote cluster has the topic with as many partitions as the local topic.
    /// Respond with [`ReplicationStateMachine::checked`].
    CheckTopic {
        /// The id to pass to [`ReplicationStateMachine::checked`].
        check: RemoteTopicCheckId,
        /// The remote cluster.
        cluster: Arc<str>,
        /// The topic, or one of its partitions.
        topic: TopicName,
    },
    /// Report a replicator's state to the engine.
    Report(ReplicatorStatusReport),
}

#[cfg(test)]
mod tests;
