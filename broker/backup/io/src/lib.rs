//! Carries out what `vela-bucket` decides: one thread makes all requests of a broker to its bucket, and the commands
//! `vela restore` and `vela check --storage-url` make theirs.
//!
//! This crate is internal: any release may change its API.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod cache_file;
mod check;
mod offload;
mod reads;
mod relocate;
mod remote;
mod restore;
mod service;
mod source;
mod stored;

pub use vela_backup::Error;
pub use vela_object_store_io::{Objects, Report, connect, run};

pub use self::check::{Checked, check, check_with};
pub use self::relocate::{check_relocation, relocate};
pub use self::restore::{Mode, Restored, check_restore, list, restore};
pub use self::service::{Limits, Service};
pub use self::source::MetaHandle;
pub use self::stored::{StoredPoint, offloaded, offloaded_or_lost};

/// Receives a description of the work, the bytes done and the total bytes.
pub type Progress<'a> = &'a dyn Fn(&str, u64, u64);

/// The bytes of memory that a command may take: `memoryLimit`, or else what the machine has, if that is known.
pub fn command_memory(settings: &vela_config::Settings) -> u64 {
    let limits = [
        settings.memory_limit.saturating_mul(1 << 20),
        vela_system::capacity::memory(),
    ];
    limits.into_iter().find(|it| *it > 0).unwrap_or(u64::MAX)
}
