//! Traits through which the control plane accesses time, metadata, cores (engine threads) and other
//! brokers. All times are in milliseconds.

use crate::forward::{ForwardedShardRequest, ListShardTopicsRequest};
use crate::jobs::BackgroundJobReport;
use crate::migration::ClusterMigrationConfig;
use crate::{ControlPlane, ControlPlaneError, ControlPlaneErrorKind, Result};
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use vela_base::format::Format;
use vela_config::Settings;
use vela_engine::admin::{AdminRequest, AdminResponse, ShardTopicList};
use vela_engine::cluster::{BrokerId, ClusterTopologySnapshot};
use vela_engine::message::CoreId;
use vela_engine::name::TopicName;
use vela_limiter::Owner;
use vela_metadata::JsonDocument;

/// Number of locks that the names of topics are hashed to, and so the most calls that share the
/// change lock. Further calls wait for their topic's lock.
pub const TOPIC_LOCKS: usize = 128;

/// An opaque guard that holds a lock or another resource until it is dropped.
pub type OpaqueLockGuard = Box<dyn Send + Sync>;

/// A memory reservation, charged to the broker's memory account until it is dropped.
pub trait AdminMemoryReservation: Send + Sync {
    /// Grows the reservation to `bytes`. Fails if the broker does not have enough memory.
    fn grow_to(&mut self, bytes: u64) -> Result<()>;
    /// Sets the reservation to `bytes` without checking the memory limit.
    fn set(&mut self, bytes: u64);
}

/// A metadata store value with its version. Version 0 stands for a key that does not exist.
#[derive(Clone, Debug)]
pub struct VersionedBytes {
    /// The stored bytes.
    pub value: Bytes,
    /// The key's version, which changes with each write.
    pub version: u64,
}

/// The key-value interface of the metadata store.
#[async_trait]
pub trait MetadataStore {
    /// Returns the value of a key, if it exists.
    async fn get(&self, key: String) -> Result<Option<VersionedBytes>>;
    /// Lists the keys that start with `prefix`, in order. The values may be empty unless
    /// `with_values` is set.
    async fn list(
        &self,
        prefix: String,
        with_values: bool,
    ) -> Result<Vec<(String, VersionedBytes)>>;
    /// Writes a key, and returns the new version once every core (engine thread) has applied the
    /// change. Returns `None` if the key does not have the `expected` version.
    async fn put(&self, key: String, value: Bytes, expected: Option<u64>) -> Result<Option<u64>>;
    /// Deletes a key, and returns once every core (engine thread) has applied the change. Returns
    /// false if the key did not exist.
    async fn delete(&self, key: String) -> Result<bool>;
    /// Acquires the lock that serializes metadata changes. Later reads see all writes of earlier
    /// lock holders. In a cluster the lock may expire early, and the holder's writes then fail.
    async fn lock(&self) -> Result<OpaqueLockGuard>;
    /// Acquires one of this broker's [`TOPIC_LOCKS`] locks for topics. Callers get it in turn.
    async fn lock_topic(&self, number: usize) -> OpaqueLockGuard;
    /// Upgrades the storage format version.
    async fn upgrade(&self) -> Result<(), String>;
}

/// The failure of a call to another broker. Each message is a sentence that names that broker.
#[derive(Debug, thiserror::Error)]
pub enum PeerBrokerCallError {
    /// The other broker did not receive the call.
    #[error("{0}")]
    NotSent(String),
    /// No response arrived. The other broker may have executed the call.
    #[error("{0}")]
    Lost(String),
    /// The other broker responded with an error.
    #[error("{0}")]
    Answered(ControlPlaneError),
}

impl From<PeerBrokerCallError> for ControlPlaneError {
    fn from(error: PeerBrokerCallError) -> Self {
        match error {
            PeerBrokerCallError::NotSent(text) => ControlPlaneErrorKind::Unavailable.with(&text),
            PeerBrokerCallError::Lost(text) => ControlPlaneErrorKind::OutcomeUnknown.with(&text),
            PeerBrokerCallError::Answered(error) => error,
        }
    }
}

/// The deadline of an admin request, and the party whose share of the broker's memory and
/// concurrency limits the request uses.
#[derive(Copy, Clone)]
pub struct AdminCallDeadlineAndQuotaOwner {
    /// The party that is charged for the request's resource use, such as a tenant or the broker
    /// itself.
    pub owner: Owner,
    /// The deadline, on the monotonic clock of [`ControlPlaneEnvironment::now_ms`].
    pub deadline_ms: u64,
}

/// Transport for requests to this broker's cores (engine threads) and to other brokers. Each method
/// makes one attempt, without retries.
#[async_trait]
pub trait ShardRequestTransport {
    /// Returns the cluster map (the brokers and their shards), or `None` on a single broker.
    fn map(&self) -> Option<Arc<ClusterTopologySnapshot>>;
    /// Waits until the cluster map (the brokers and their shards) differs from `from`.
    async fn map_changed(&self, from: &Arc<ClusterTopologySnapshot>);
    /// Sends a request to a core (engine thread) and returns the response.
    async fn ask_core(
        &self,
        core: CoreId,
        request: AdminRequest,
        limits: AdminCallDeadlineAndQuotaOwner,
    ) -> Result<AdminResponse>;
    /// Sends a request to a core (engine thread) without a deadline or resource limits. Returns
    /// `None` if the core has stopped.
    async fn tell_core(&self, core: CoreId, request: AdminRequest) -> Option<AdminResponse>;
    /// Asks broker `to` to execute a request on one of its shards, with
    /// [`answer`](crate::forward::answer).
    async fn call_shard(
        &self,
        to: BrokerId,
        call: &ForwardedShardRequest,
        limits: AdminCallDeadlineAndQuotaOwner,
    ) -> Result<AdminResponse, PeerBrokerCallError>;
    /// Asks broker `to` to list a namespace's topics in its shards, with
    /// [`own_inventory`](crate::forward::own_inventory).
    async fn call_inventory(
        &self,
        to: BrokerId,
        wanted: &ListShardTopicsRequest,
        limits: AdminCallDeadlineAndQuotaOwner,
    ) -> Result<Vec<ShardTopicList>, PeerBrokerCallError>;
    /// Asks broker `to` for the topic count and checksum of namespaces, with
    /// [`own_tallies`](crate::engine_calls::own_tallies).
    async fn call_tallies(
        &self,
        to: BrokerId,
        namespaces: &[String],
        limits: AdminCallDeadlineAndQuotaOwner,
    ) -> Result<Vec<(u32, u32)>, PeerBrokerCallError>;
    /// Returns the shards that this broker cannot load, but that are known to contain no topics of
    /// `namespace`.
    async fn stuck_without(&self, namespace: String) -> Result<Vec<u32>, String>;
}

/// Access to remote clusters, which may run Apache Pulsar, through their admin API or through
/// replication.
#[async_trait]
pub trait RemoteClusterGateway {
    /// Returns a topic's partition count on a remote cluster, or `None` if the topic does not exist
    /// there.
    async fn partitions(
        &self,
        control: &ControlPlane,
        cluster: &str,
        topic: &TopicName,
    ) -> Result<Option<u32>>;
    /// Returns a namespace's [incarnation id](crate::geo::incarnations) on a remote cluster, which
    /// changes when the namespace is restored or recreated. Returns `None` if the namespace is
    /// missing or has no id.
    async fn incarnation(
        &self,
        control: &ControlPlane,
        cluster: &str,
        namespace: &str,
    ) -> Result<Option<u64>>;

    /// Creates a topic or adds partitions on a remote cluster. 0 partitions means a non-partitioned
    /// topic.
    async fn make_topic(
        &self,
        control: &ControlPlane,
        cluster: &str,
        topic: &TopicName,
        partitions: u32,
    ) -> Result<()>;
    /// Creates a namespace with these policies, and its tenant, on the target cluster of a
    /// migration.
    async fn copy_namespace(
        &self,
        control: &ControlPlane,
        plan: &ClusterMigrationConfig,
        name: &str,
        policies: &JsonDocument,
    ) -> Result<()>;
    /// Creates the namespace's topics and subscriptions on the target cluster of a migration.
    async fn copy_topics(
        &self,
        control: &ControlPlane,
        plan: &ClusterMigrationConfig,
        name: &str,
    ) -> Result<()>;
    /// Opens a producer with an Avro schema on a topic of the local cluster.
    async fn open_events(
        &self,
        topic: &TopicName,
        schema: &'static [u8],
    ) -> Result<Box<dyn PolicyEventProducer>>;
}

/// A producer of topic policy events, which are replicated to other clusters.
#[async_trait]
pub trait PolicyEventProducer: Send + Sync {
    /// Publishes a topic policy event and waits until it is stored.
    async fn send(&self, key: String, payload: Bytes, event_ms: u64) -> Result<()>;
}

/// The environment in which the control plane runs: clocks, tasks, settings and memory.
#[async_trait]
pub trait ControlPlaneEnvironment:
    MetadataStore + ShardRequestTransport + RemoteClusterGateway + Send + Sync
{
    /// Returns the monotonic time in milliseconds.
    fn now_ms(&self) -> u64;
    /// Returns milliseconds since the Unix epoch. Correctness must not depend on this clock.
    fn wall_ms(&self) -> u64;
    /// Sleeps for `ms` milliseconds.
    async fn sleep(&self, ms: u64);
    /// Yields to other tasks if the current task has been running for a long time.
    async fn give_way(&self);
    /// Spawns a task, which runs until it finishes or the process exits.
    fn spawn(&self, task: BoxFuture<'static, ()>);
    /// Returns the settings currently in effect.
    fn settings(&self) -> Arc<Settings>;
    /// Returns the storage format version, which determines the features that may be written.
    fn format(&self) -> Format;
    /// Waits a bounded time for `bytes` of memory to become available, then returns an empty memory
    /// reservation.
    async fn lease(&self, owner: Owner, bytes: u64) -> Box<dyn AdminMemoryReservation>;
    /// Waits for a permit to collect a namespace's topic list from all brokers on behalf of a core
    /// (engine thread). The number of concurrent collections is limited.
    async fn list_place(&self, owner: Owner) -> OpaqueLockGuard;
    /// Records a background job's latest results for diagnostics.
    fn report(&self, report: BackgroundJobReport);
}
