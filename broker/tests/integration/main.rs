//! Integration tests of the broker: as a process, with hostile clients, and with the Rust client.

#![allow(
    unreachable_pub,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing
)]

mod client_simulation;
mod hostile;
mod process;
