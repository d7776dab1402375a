//! Backup and offload logic: the layout of a bucket, and the rules for writing and deleting its
//! objects.
//!
//! ```text
//! writers/G        the record of backup writer number G, which locks out earlier writers: one per
//!                  start and upgrade, created only if absent, never deleted
//! points/G-N-TIME  a restore point, which references a file list and a copy of the metadata store
//! data/G-SERIAL    up to 4 MiB of a file, a file list or the metadata; its content never changes
//! ```
//!
//! This crate has no IO and no clock. Each procedure is an `async` function over a [`Bucket`] and a
//! [`BackupSource`], so the broker, the offline commands and the simulator run the same code.
//!
//! This crate is internal: any release may change its API.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::indexing_slicing))]

mod backup;
mod buffers;
mod claim;
mod fence;
pub mod format;
mod losses;
mod object_set;
mod pressure;
mod records;
mod relocate;
mod restore;
mod sweep;
mod witness;

pub use vela_object_store::LEDGER_MARGIN;
pub use vela_object_store::{
    Bucket, BucketClient, BucketRequestCounts, BucketStatus, CacheFileSlotMap, Clock,
    ObjectStoreError, ReadAheadTracker, RestorePointId, WHOLE_MAX, object,
};

pub use self::backup::{
    BackupConfig, BackupEndReason, BackupRunner, BackupSource, DataDirSnapshot,
};
pub use self::claim::{BackupDataDir, BucketOwnershipRequest, check_claim, claim};
pub use self::fence::BackupFencingToken;
pub use self::pressure::{DiskPressureLevel, OffloadThresholds};
pub use self::relocate::{BucketMigrationSummary, BucketPrefixMigration, check_origin};
pub use self::restore::{LoadedRestorePoint, check_take_over, choose_restore_point, take_over};
pub use self::witness::{BucketReachabilityMarker, own_catalog};
