//! Work on stored data outside a running broker: checking, repairing, resharding, migrating and copying it.

mod allow_settings;
mod copy;
pub(crate) mod excerpt;
mod migrate;
pub(crate) mod repair;
pub(crate) mod reshard;

pub(crate) use allow_settings::allow_settings;
pub use copy::{copy_to_cluster, copy_to_directory};
pub use migrate::migrate;
pub use repair::{Examined, Progress, examine};
pub use reshard::reshard;
