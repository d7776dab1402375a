//! The broker's runtime: the sockets, disk I/O, timers and core threads around the engine. This is
//! the only crate that uses io_uring.
//!
//! This crate is internal: any release may change its API.

// `println!` is denied because it panics if stdout is a closed pipe.
#![cfg_attr(not(test), deny(clippy::print_stdout))]

mod access;
mod allocator;
mod backend;
mod background;
mod bootstrap;
mod bucket;
mod clock;
mod closing;
mod cluster;
mod conn;
mod connection_limits;
mod contract;
mod core;
mod cores;
mod disk;
mod dynamic;
mod error;
mod floods;
mod gauge;
mod grace;
mod hosts;
mod listen;
pub mod logging;
mod long_reads;
mod longest_turn;
mod memory;
mod meta_charges;
mod meta_store;
mod metadata;
mod moving;
mod pace;
mod placement;
mod portion;
mod ports;
mod post;
mod preflight;
mod queues;
mod raw;
mod reactor;
mod read_window;
mod reading;
mod replication;
mod schema_checker;
mod shard_stalls;
mod shards;
mod start;
mod threads;
mod trickle;
mod upgrade;
mod verifier;
mod volume;
mod wal;
mod watchdog;
mod web;
mod write_meter;
mod writing;

pub use allocator::tune as tune_allocator;
pub use error::StartError;
pub use preflight::cpus;
pub use shards::{check_epoch, segment_bytes, shard_config, wal_options};
pub use start::{raise_open_files, serve};
pub use volume::DataVolume;

#[cfg(test)]
mod tests;
