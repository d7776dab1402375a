//! The runtime: sockets, disk, timers and cores around the engine. The only code that knows io_uring.

mod allocator;
mod allow_settings;
mod backend;
mod background;
mod bootstrap;
mod bucket;
mod clock;
mod closing;
mod cluster;
mod conn;
mod connection_limits;
mod contract;
mod copy;
mod core;
mod cores;
mod disk;
mod dynamic;
mod error;
pub(crate) mod excerpt;
mod gauge;
mod grace;
mod hosts;
mod listen;
mod longest_turn;
mod memory;
mod meta_charges;
mod meta_store;
mod metadata;
mod migrate;
mod moving;
mod pace;
mod placement;
mod portion;
mod ports;
mod post;
mod preflight;
mod queues;
mod raw;
mod reactor;
mod read_window;
mod reading;
pub(crate) mod repair;
mod replication;
pub(crate) mod reshard;
mod shards;
mod spacing;
mod start;
mod threads;
mod trickle;
mod upgrade;
mod verifier;
mod volume;
mod wal;
mod watchdog;
mod web;
mod write_meter;
mod writing;

pub(crate) use allow_settings::allow_settings;
pub use copy::{copy_to_cluster, copy_to_directory};
pub use error::StartError;
pub use migrate::migrate;
pub use repair::{Examined, Progress, examine};
pub use reshard::reshard;
pub use start::run;
#[doc(hidden)]
pub use vela_security::handshakes::Handshaker;
#[doc(hidden)]
pub use vela_security::unauthenticated::UnauthenticatedCounts;
#[doc(hidden)]
pub use vela_system::RateTable;

#[cfg(test)]
mod tests;
