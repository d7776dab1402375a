//! The IO side of backup and offload; the decisions are made in `vela-backup`. One thread sends all
//! of a broker's requests to its bucket. The commands `vela restore` and `vela check --storage-url`
//! are implemented here too.
//!
//! This crate is internal: any release may change its API.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod cache_file;
mod check;
mod offload;
mod preflight;
mod reads;
mod relocate;
mod remote;
mod restore;
mod service;
mod source;
mod stored;

pub use vela_backup::ObjectStoreError;
pub use vela_object_store_io::{BucketStatusHandle, ObjectStoreBucket, connect, run};

pub use self::check::{RestorePointCheckResult, check, check_with};
pub use self::preflight::check_start;
pub use self::relocate::{check_relocation, relocate};
pub use self::restore::{RestoreMode, RestoreSummary, check_restore, list, restore};
pub use self::service::{BackupLimits, BackupService};
pub use self::source::MetadataStoreHandle;
pub use self::stored::{RestorePointReader, offloaded, offloaded_or_lost};

/// Progress callback. Receives a description of the work, the bytes done and the total bytes.
pub type ProgressCallback<'a> = &'a dyn Fn(&str, u64, u64);

/// Returns the memory budget of an offline command in bytes: `memoryLimit` if set, otherwise the
/// machine's memory, or `u64::MAX` if that is unknown.
pub fn command_memory(settings: &vela_config::Settings) -> u64 {
    let limits = [
        settings.memory_limit.saturating_mul(1 << 20),
        vela_system::capacity::memory(),
    ];
    limits.into_iter().find(|it| *it > 0).unwrap_or(u64::MAX)
}
