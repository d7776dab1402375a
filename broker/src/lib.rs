//! Vela: a message broker that speaks the Apache Pulsar binary protocol, thread-per-core on
//! io_uring.
//!
//! This crate is stable in part: the calls that start a broker keep working in later releases. A
//! program that embeds the broker makes them as `main.rs` does: with [`cli`], [`config`],
//! [`logging`], [`authentication::bootstrap`] and [`runtime::run`].
//!
//! Everything else is internal and may change in any release. It comes from the crates in the
//! folders beside `src`.

// `println!` panics if standard output has been closed.
#![cfg_attr(not(test), deny(clippy::print_stdout))]

pub mod cli;
mod offline;
pub mod runtime;

pub use vela_config as config;
pub use vela_runtime::logging;
pub use vela_security::authentication;
