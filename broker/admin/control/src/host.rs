//! What the control plane needs from the process that runs it. Times are in milliseconds.

use crate::forward::{InventoryCall, ShardCall};
use crate::jobs::JobReport;
use crate::migration::MigrationPlan;
use crate::{Control, ControlError, ErrorKind, Result};
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use vela_base::format::Format;
use vela_config::Settings;
use vela_engine::admin::{Answer, Request, ShardInventory};
use vela_engine::cluster::{BrokerId, ClusterMap};
use vela_engine::message::CoreId;
use vela_engine::name::TopicName;
use vela_limiter::Owner;
use vela_metadata::Document;

/// Something that is held until this is dropped.
pub type Guard = Box<dyn Send + Sync>;

/// Bytes that are charged to the account until this is dropped.
pub trait MemoryLease: Send + Sync {
    /// Grows, unless the broker does not have the memory.
    fn grow_to(&mut self, bytes: u64) -> Result<()>;
    /// Sets the size, which is never refused.
    fn set(&mut self, bytes: u64);
}

/// A value of the metadata store. Version 0 stands for a key that does not exist.
#[derive(Clone, Debug)]
pub struct Versioned {
    /// The value.
    pub value: Bytes,
    /// It changes with each write.
    pub version: u64,
}

/// The metadata store.
#[async_trait]
pub trait MetadataStore {
    /// The value of a key.
    async fn get(&self, key: String) -> Result<Option<Versioned>>;
    /// The keys that begin with a prefix, in order. Unless they are wanted, the values may be empty.
    async fn list(&self, prefix: String, with_values: bool) -> Result<Vec<(String, Versioned)>>;
    /// Sets a key, and returns its version once every core goes by it. `None` if it does not have
    /// the expected version.
    async fn put(&self, key: String, value: Bytes, expected: Option<u64>) -> Result<Option<u64>>;
    /// Deletes a key likewise. False if it did not exist.
    async fn delete(&self, key: String) -> Result<bool>;
    /// Takes the lock of changes. Reads then find all that earlier holders have written. In a
    /// cluster the lock may end early, and then the holder's writes fail.
    async fn lock(&self) -> Result<Guard>;
    /// Raises the format of the stored data.
    async fn upgrade(&self) -> Result<(), String>;
}

/// Why a call to another broker has no answer. Each text is a sentence that names that broker.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// It has not got the call.
    #[error("{0}")]
    NotSent(String),
    /// It may have carried the call out.
    #[error("{0}")]
    Lost(String),
    /// It has answered with an error.
    #[error("{0}")]
    Answered(ControlError),
}

impl From<CallError> for ControlError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::NotSent(text) => ErrorKind::Unavailable.with(&text),
            CallError::Lost(text) => ErrorKind::OutcomeUnknown.with(&text),
            CallError::Answered(error) => error,
        }
    }
}

/// Whose shares of the broker's pools a request takes, and when it fails.
#[derive(Copy, Clone)]
pub struct CallLimits {
    /// A tenant, or the broker.
    pub owner: Owner,
    /// In the time of [`Host::now_ms`].
    pub deadline_ms: u64,
}

/// Single attempts to reach the cores of this broker, and the other brokers.
#[async_trait]
pub trait ShardLinks {
    /// The brokers and their shards; `None` outside a cluster.
    fn map(&self) -> Option<Arc<ClusterMap>>;
    /// Returns when the map is another than this one.
    async fn map_changed(&self, from: &Arc<ClusterMap>);
    /// The answer of a core.
    async fn ask_core(&self, core: CoreId, request: Request, limits: CallLimits) -> Result<Answer>;
    /// The same without limits. `None` if the core has stopped.
    async fn tell_core(&self, core: CoreId, request: Request) -> Option<Answer>;
    /// Has another broker run [`answer`](crate::forward::answer).
    async fn call_shard(
        &self,
        to: BrokerId,
        call: &ShardCall,
        limits: CallLimits,
    ) -> Result<Answer, CallError>;
    /// Has it run [`own_inventory`](crate::forward::own_inventory).
    async fn call_inventory(
        &self,
        to: BrokerId,
        wanted: &InventoryCall,
        limits: CallLimits,
    ) -> Result<Vec<ShardInventory>, CallError>;
    /// Has it run [`own_tallies`](crate::engine_calls::own_tallies).
    async fn call_tallies(
        &self,
        to: BrokerId,
        namespaces: &[String],
        limits: CallLimits,
    ) -> Result<Vec<(u32, u32)>, CallError>;
    /// The shards that this broker cannot load, and that are known to have nothing of a namespace.
    async fn stuck_without(&self, namespace: String) -> Result<Vec<u32>, String>;
}

/// Other clusters, which may be Pulsars. They are reached by their admin API, or by replication.
#[async_trait]
pub trait OtherClusters {
    /// The partitions of a topic there; `None` if it is missing.
    async fn partitions(
        &self,
        control: &Control,
        cluster: &str,
        topic: &TopicName,
    ) -> Result<Option<u32>>;
    /// The [incarnation](crate::geo::incarnations) of a namespace there; `None` if it is missing or has none.
    async fn incarnation(
        &self,
        control: &Control,
        cluster: &str,
        namespace: &str,
    ) -> Result<Option<u64>>;

    /// Makes or grows a topic there; 0 partitions are a plain one.
    async fn make_topic(
        &self,
        control: &Control,
        cluster: &str,
        topic: &TopicName,
        partitions: u32,
    ) -> Result<()>;
    /// Makes a namespace with these policies, and its tenant, on the new cluster of a migration.
    async fn copy_namespace(
        &self,
        control: &Control,
        plan: &MigrationPlan,
        name: &str,
        policies: &Document,
    ) -> Result<()>;
    /// Makes its topics and subscriptions there.
    async fn copy_topics(&self, control: &Control, plan: &MigrationPlan, name: &str) -> Result<()>;
    /// A producer on a topic of this cluster, with an Avro schema.
    async fn open_events(
        &self,
        topic: &TopicName,
        schema: &'static [u8],
    ) -> Result<Box<dyn EventProducer>>;
}

/// A producer of events for other clusters.
#[async_trait]
pub trait EventProducer: Send + Sync {
    /// Returns when the event is stored.
    async fn send(&self, key: String, payload: Bytes, event_ms: u64) -> Result<()>;
}

/// The process: its time, tasks, settings and memory.
#[async_trait]
pub trait Host: MetadataStore + ShardLinks + OtherClusters + Send + Sync {
    /// The monotonic time.
    fn now_ms(&self) -> u64;
    /// The time since 1970. No safety depends on it.
    fn wall_ms(&self) -> u64;
    /// Returns after this time.
    async fn sleep(&self, ms: u64);
    /// Lets other tasks run, if this one has run for long.
    async fn give_way(&self);
    /// Runs a task until it or the process ends.
    fn spawn(&self, task: BoxFuture<'static, ()>);
    /// The settings in effect.
    fn settings(&self) -> Arc<Settings>;
    /// What may be written.
    fn format(&self) -> Format;
    /// A lease of no bytes yet, after a bounded wait for room for so many.
    async fn lease(&self, owner: Owner, bytes: u64) -> Box<dyn MemoryLease>;
    /// Waits for a place among the lists of topics that are collected for cores.
    async fn list_place(&self, owner: Owner) -> Guard;
    /// Keeps what a job has found, for diagnoses.
    fn report(&self, report: JobReport);
}
