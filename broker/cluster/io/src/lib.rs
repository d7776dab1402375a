//! Carries out what `vela-cluster` decides: the threads of a broker that talk to the metadata store and to the buckets.
//!
//! One thread runs the node itself, so the journal and the lease wait for no computing. One reads the shards' files, and
//! one uploads, sorts and merges.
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
use join::{Buckets, founding};
pub use metadata::MetadataStore;
pub use probe::{Probes, Reach};
pub use repair::{Purpose, check_restore_point, with_access};
pub use restore::{check_restore, is_cluster_prefix, restore};
pub use settings::{admit, allow, check_allowance};
pub use store::Store;
pub use threads::{Caches, Running, start};
