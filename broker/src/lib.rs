//! Vela: a message broker that speaks the Apache Pulsar binary protocol, thread-per-core on
//! io_uring.
//!
//! This crate is internal: any release may change its API.

// `println!` panics if standard output has been closed.
#![cfg_attr(not(test), deny(clippy::print_stdout))]

pub mod cli;
mod offline;
pub mod runtime;

pub use vela_config as config;
pub use vela_runtime::logging;
pub use vela_security::authentication;
