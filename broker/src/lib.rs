//! Vela: a message broker that speaks the Apache Pulsar binary protocol, thread-per-core on io_uring.

pub mod admin;
pub mod authentication;
pub mod cli;
pub mod config;
pub mod engine;
pub mod histogram;
mod invariant;
pub mod logging;
pub mod runtime;
mod seldom;
pub mod store;
pub mod tls;
