//! Code that only tests and the simulator use: a log in memory, and checks of the contracts of storage traits.
//!
//! It is a crate because a Cargo feature of `vela-log` would make the tests compile the engine a second time.
//!
//! This crate is internal: any release may change its API.

#![cfg_attr(
    test,
    allow(
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::indexing_slicing,
        clippy::panic
    )
)]

pub mod coordination_contract;
pub mod memory;
#[cfg(test)]
mod memory_tests;
pub mod stored_shard_contract;
