//! Integration tests that run the `vela-bench` executable.

#![allow(
    unreachable_pub,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing
)]

mod against_broker;
mod floor;
