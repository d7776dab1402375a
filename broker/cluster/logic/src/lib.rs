//! The logic of a cluster that is built on a bucket and a metadata store: the journal, the shards'
//! files, ownership, takeover and metadata.
//!
//! A [`ClusterNode`] is one broker's membership in the cluster. The crate performs no I/O and has no clock
//! or threads. Its procedures are `async` functions over a [`Bucket`](vela_object_store::Bucket), a
//! [`CoordinationStore`] and a [`ClusterNodeEnvironment`], so the broker and the simulator run the same code.
//! [`format`] describes what is stored where.
//!
//! This crate is internal: any release may change its API.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::indexing_slicing))]

mod balance;
pub mod files;
pub mod format;
mod generation;
mod handle;
mod host;
pub mod import;
mod join;
mod journal;
mod leader;
mod lease;
mod metadata;
mod monitor;
mod moves;
mod namespaces;
mod node;
mod owner;
pub mod points;
pub mod reader;
pub mod repair;
mod replica;
pub mod restore;
mod rollback;
mod rounds;
mod shard;
mod status;
pub mod store;
mod strays;
mod stuck;
mod suspects;
mod take_over;
mod tasks;
mod upgrade;
mod wal;

pub use self::handle::{ClusterLockGuard, ClusterNodeHandle};
pub use self::host::ClusterNodeEnvironment;
pub use self::join::{NewClusterParams, create_or_read_cluster, test_store};
pub use self::journal::LowLatencyStoreConfig;
pub use self::metadata::{
    ENTRY_BYTES_MAX, MetadataError, MetadataReply, MetadataRequest, PendingMetadataChangeGuard,
};
pub use self::node::{
    ClusterNode, ClusterNodeConfig, ClusterNodeExitReason, NodeStorageClients, RecoveredTopicShard,
};
pub use self::status::{
    BrokerId, ClusterMember, ClusterMembershipView, ClusterNodeStatus, JournalFallbackReason,
    LowLatencyStoreStatus, ShardOwnershipState,
};
pub use self::store::CoordinationStore;
pub use self::tasks::LocalTaskNotifier;
pub use self::wal::{BucketWal, WalBlockBatcher};
