//! Local storage of a broker: the write-ahead log of each shard, the metadata store and the lock on
//! the data directory.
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

pub mod file;
pub mod lock;
pub mod meta;
mod regular;
pub mod repair;
pub mod reshard;
#[cfg(test)]
mod testing;

pub use vela_log::REMEDY;
