//! The I/O layer for `vela-cluster`: the broker threads that access the metadata store and the
//! buckets.
//!
//! One thread runs only the cluster node (the broker's cluster membership), so journal writes and
//! lease renewals never wait for CPU-heavy work. Separate threads read the shards' files, and
//! upload, sort and merge them.
//!
//! This crate is internal: any release may change its API.

pub mod copy;
mod etcd;
mod join;
mod metadata;
mod probe;
mod repair;
mod restore;
mod settings;
mod snapshot;
mod store;
mod threads;

pub use copy::{migrate, open_target};
pub use etcd::EtcdClient;
pub use join::read_cluster;
use join::{ClusterStorageBuckets, founding};
pub use metadata::MetadataStore;
pub use probe::{PeerLivenessMonitor, PeerProbeResult};
pub use repair::{CheckOrRepairMode, check_restore_point, with_cluster_stores};
pub use restore::{check_restore, is_cluster_prefix, restore};
pub use settings::{admit, allow, check_allowance};
pub use store::BucketOrDatabaseClient;
pub use threads::{ReadCacheSizes, RunningClusterNode, start};
