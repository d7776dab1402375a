//! The control plane: admin operations that modify state, the leader's background jobs, and the
//! forwarding of requests to shard owners. The crate does no IO and reads no clock itself. The HTTP
//! thread and the simulator each run it by implementing [`ControlPlaneEnvironment`].
//!
//! This crate is internal: any release may change its API.

pub mod audit;
pub mod bundles;
mod change_lock;
pub mod changes;
pub mod clusters;
pub mod configuration;
mod control;
pub mod cores;
mod deletion;
pub mod engine_calls;
pub mod error;
pub mod forward;
pub mod geo;
pub mod host;
mod inactive_partitioned;
pub mod intents;
pub mod jobs;
pub mod migration;
pub mod names;
pub mod namespaces;
pub mod packages;
mod partition_steps;
pub mod partitioned;
pub mod permissions;
pub mod policies;
pub mod resource_groups;
pub mod scalable;
pub mod schemas;
mod signal;
pub mod store;
pub mod subscriptions;
pub mod tenants;
pub mod topic_list;
pub mod topics;

pub use self::control::ControlPlane;
pub use self::error::{AdminRejectionReason, ControlPlaneError, ControlPlaneErrorKind, Result};
pub use self::host::ControlPlaneEnvironment;
