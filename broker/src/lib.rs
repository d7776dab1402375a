//! Vela: a message broker that speaks the Apache Pulsar binary protocol, thread-per-core on io_uring.
//!
//! A program that embeds the broker configures and starts it as `main.rs` does: with [`cli`], [`config`], [`logging`],
//! [`authentication::bootstrap`] and [`runtime::run`]. These calls keep working in later releases.
//!
//! Everything else is internal and may change in any release. It comes from the crates in the folders beside `src`.

// `println!` panics when its reader has gone.
#![cfg_attr(not(test), deny(clippy::print_stdout))]

pub mod cli;
pub mod logging;
pub mod runtime;

pub use vela_base::histogram;
pub use vela_config as config;
pub use vela_engine as engine;
pub use vela_http as admin;
pub use vela_security::{authentication, tls};

/// Stored state: the log of each shard, the metadata store and the lock of the data directory.
pub mod store {
    pub use vela_log as log;
    pub use vela_log::{block, memory, wal};
    pub use vela_store::*;
}
