//! Offline operations on stored data: checking, repairing, resharding, migrating and copying.

mod allow_settings;
mod copy;
pub(crate) mod excerpt;
mod migrate;
pub(crate) mod repair;
pub(crate) mod reshard;

pub(crate) use allow_settings::{allow_settings, check_allowance};
pub(crate) use copy::plan_copy;
pub use copy::{copy_to_cluster, copy_to_directory};
pub use migrate::migrate;
pub(crate) use migrate::plan_migration;
pub use repair::{Examined, Progress, examine};
pub use reshard::reshard;
