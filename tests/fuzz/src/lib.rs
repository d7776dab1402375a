//! The bodies of the fuzz targets. Each `run` takes arbitrary bytes and panics if the code under test misbehaves.
//!
//! `scripts/fuzz` runs them under libFuzzer, and `broker/tests/integration/hostile.rs` replays `tests/fuzz/corpus` through them.
//!
//! This crate is internal: any release may change its API.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a panic is how a target reports a finding"
)]

pub mod avro;
pub mod broker_conf;
pub mod checkpoint;
pub mod frames;
pub mod hot_readers;
pub mod jwt;
pub mod recovery;
pub mod selector;
pub mod tables;
