//! The runtime: sockets, disk, timers and cores around the engine. The only code that knows io_uring.

mod capacity;
mod clock;
mod cluster;
mod conn;
mod connection_limits;
mod contract;
mod core;
mod disk;
mod dynamic;
mod error;
mod executor;
mod grace;
mod listen;
mod memory;
mod pace;
mod portion;
mod ports;
mod post;
mod preflight;
mod rates;
mod raw;
mod reactor;
mod reading;
mod shards;
mod start;
mod trickle;
mod volume;
mod watchdog;
mod web;
mod writing;

pub use error::StartError;
pub(crate) use preflight::connection_descriptors;
pub use rates::RateTable;
pub use start::run;

#[cfg(test)]
mod tests;
