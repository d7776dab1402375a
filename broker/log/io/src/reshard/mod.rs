//! Resharding: copies shards into any number of new shards ([`ReshardPlan`]), which changes a data
//! directory's shard count.
//!
//! 1. The retained entries that are not in a sorted table are copied into new logs ([`copy`]).
//! 2. The other entries of each new shard are written into one sorted table ([`table`]). The table
//!    and the log are read back, which verifies them and yields the log's entry index. The shard
//!    then gets a checkpoint with the state of its topics.
//! 3. In a data directory, the new logs replace the old ones ([`staging`]).
//!
//! When an interrupted copy is resumed, a new log in a directory continues after its last entry. A
//! sorted table counts as finished once a checkpoint references it.

mod copy;
mod index;
mod logs;
mod plan;
pub mod staging;
mod table;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;

use self::logs::ReshardLogOpener;
pub use self::logs::write_shards;
pub use self::plan::{CopyProgressCallback, CopyTargetShard, ReshardPlan, ShardFileWriteParams};
use super::REMEDY;
use super::file::{FileWal, FileWalOptions, OffloadedFileReader, ReadOnlyShardFiles, shard_dir};
use super::lock::DataDir;
use super::meta::{LocalMetadataError, LocalMetadataStore};
use bytes::Bytes;
use vela_log::sorted::run_to_completion;
use vela_log::wal::{WalError, WalRecoveryData};
use vela_log::{Position, ShardRecoveryError};
use vela_metadata::keys::{LEDGER_FLOOR, Table};

/// An error during resharding. No data in the data directory has been lost.
#[derive(Debug, thiserror::Error)]
pub enum ReshardError {
    /// A log cannot be read or written.
    #[error(transparent)]
    Log(#[from] WalError),
    /// An old log is damaged.
    #[error(transparent)]
    Recover(#[from] ShardRecoveryError),
    /// The metadata store failed.
    #[error(transparent)]
    Meta(#[from] LocalMetadataError),
    /// A file system operation failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// There is not enough disk space for the copy.
    #[error(
        "there is not enough disk space for the new logs beside the old ones ({0}): free some space and run the command again"
    )]
    Full(String),
    /// A shard's directory is a symlink or mount point, so it cannot be replaced by a rename.
    #[error("{} is a link or a mount point: move its files into the data directory's own volume first", .0.display())]
    Elsewhere(PathBuf),
    /// A shard has no log.
    #[error("shard {0} has no log. {REMEDY}")]
    NoLog(u32),
    /// An entry that a topic retains cannot be read.
    #[error(
        "the block or piece with entry {at} of {topic} cannot be copied, and the data directory is unchanged: {cause}"
    )]
    Damaged {
        /// The name of the affected topic.
        topic: String,
        /// The topic's first entry in the damaged log block or range of a sorted table.
        at: Position,
        /// The underlying read error.
        cause: WalError,
    },
    /// The entries read back from a new shard do not match the entry index of the named topic.
    #[error("the copy of {0} does not match its index; the old logs stay in use")]
    Mismatch(String),
}

/// Entry counts of a completed copy into new shards.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReshardSummary {
    /// Total number of entries in the new shards.
    pub entries: u64,
    /// Number of entries copied by this attempt. The rest were copied by an earlier, interrupted
    /// attempt.
    pub copied: u64,
}

/// Complete and verified new shards in the staging directory, while the old shards are still in
/// use.
pub struct StagedReshardOutput {
    /// Entry counts of the new shards.
    pub summary: ReshardSummary,
    /// Identifies this resharded copy, and stays the same when copying is resumed. It cannot go
    /// stale, because a broker deletes the copy before it changes the old shards.
    pub token: Bytes,
    /// A log epoch number higher than any that the data directory has used.
    pub epoch: u64,
    /// A ledger id higher than any that the data directory has assigned.
    pub ledger_floor: i64,
    dir: PathBuf,
    options: FileWalOptions,
}

impl StagedReshardOutput {
    /// Opens a new shard, and returns its directory and its recovered log. The shard's sorted
    /// tables reference none of its log segments.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub fn open(&self, shard: u32) -> Result<(PathBuf, WalRecoveryData), WalError> {
        let (_, log) = ReshardLogOpener::new(&self.dir, self.epoch, &self.options).open(shard)?;
        Ok((shard_dir(&self.dir, shard), log))
    }

    /// Opens a new shard read-only, as the source of a further copy.
    ///
    /// # Errors
    /// Fails if the shard cannot be read.
    pub fn stored(&self, shard: u32) -> Result<ReadOnlyShardFiles, WalError> {
        ReadOnlyShardFiles::open(&self.dir, shard, None)
    }
}

/// The lowest log epoch number and ledger id that a resharded copy may use without reusing any from
/// its source shards.
#[derive(Clone, Copy, Debug)]
pub struct MinEpochAndLedgerId {
    /// A log epoch number higher than any that the source shards have used. Generated producer
    /// names contain the epoch.
    pub epoch: u64,
    /// A ledger id higher than any that the source shards have used. Pulsar transaction ids are
    /// derived from ledger ids.
    pub ledger: i64,
}

impl ReshardPlan<ReadOnlyShardFiles> {
    /// Builds the copy plan for a data directory whose offloaded files are in `bucket`. `shard_of`
    /// maps a topic name to its new shard.
    ///
    /// # Errors
    /// Fails if a shard is damaged or cannot be read.
    pub fn of_directory(
        data: &DataDir,
        bucket: Option<&Arc<dyn OffloadedFileReader>>,
        shards: u32,
        shard_of: &dyn Fn(&str) -> u32,
    ) -> Result<Self, ReshardError> {
        let mut plan = Self::new(shards);
        for shard in 0..data.shards() {
            if !FileWal::exists(data.path(), shard) {
                return Err(ReshardError::NoLog(shard));
            }
            let stored = ReadOnlyShardFiles::open(data.path(), shard, bucket.cloned())?;
            run_to_completion(plan.add(stored, shard_of))?;
        }
        Ok(plan)
    }

    /// Marks the data directory as being copied into new shards. Returns the copy's random id (see
    /// [`StagedReshardOutput::token`]) and the lowest log epoch number and ledger id that the copy may
    /// use.
    ///
    /// # Errors
    /// Fails if the directory cannot be written.
    pub fn begin(
        &self,
        data: &DataDir,
        meta: &mut dyn LocalMetadataStore,
    ) -> Result<(Bytes, MinEpochAndLedgerId), ReshardError> {
        let epoch = meta.new_epoch()?;
        retire_ledger_ids(meta, data.shards(), self.newest_ledger(), epoch)?;
        let token = staging::token(&staging::begin(data, self.shards())?)?;
        let ledger = ledger_floor(meta, epoch)?;
        Ok((token, MinEpochAndLedgerId { epoch, ledger }))
    }

    /// Replaces the directory's shards with the new shards, or resumes doing so.
    ///
    /// # Errors
    /// See [`ReshardError`]. After an error, the directory is as usable for a broker as it was
    /// before.
    pub fn replace(
        self,
        data: DataDir,
        meta: &mut dyn LocalMetadataStore,
        options: &FileWalOptions,
        progress: CopyProgressCallback<'_>,
    ) -> Result<ReshardSummary, ReshardError> {
        staging::check(&data)?;
        let staged = self.stage(&data, meta, options, progress)?;
        staging::commit(data.path())?;
        staging::finish(data.path())?;
        Ok(staged.summary)
    }

    fn stage(
        self,
        data: &DataDir,
        meta: &mut dyn LocalMetadataStore,
        options: &FileWalOptions,
        progress: CopyProgressCallback<'_>,
    ) -> Result<StagedReshardOutput, ReshardError> {
        let (token, floors) = self.begin(data, meta)?;
        let (dir, epochs) = (staging::path(data), [floors.epoch, meta.new_epoch()?]);
        let written = write_shards(self, &dir, data.format(), epochs, options, progress);
        Ok(StagedReshardOutput {
            summary: run_to_completion(written)?,
            token,
            epoch: meta.new_epoch()?,
            ledger_floor: floors.ledger,
            dir,
            options: options.clone(),
        })
    }
}

/// Reshards a data directory that has no offloaded files; see [`ReshardPlan::replace`].
///
/// # Errors
/// Same as `ReshardPlan::replace`.
pub fn reshard(
    data: DataDir,
    meta: &mut dyn LocalMetadataStore,
    shards: u32,
    shard_of: &dyn Fn(&str) -> u32,
    options: &FileWalOptions,
) -> Result<ReshardSummary, ReshardError> {
    ReshardPlan::of_directory(&data, None, shards, shard_of)?.replace(
        data,
        meta,
        options,
        &|_, _, _| {},
    )
}

/// The first part of [`reshard`]: writes and verifies the new shards in the staging directory. The
/// old ones stay in use.
///
/// # Errors
/// Same as [`reshard`].
pub fn stage(
    data: &DataDir,
    meta: &mut dyn LocalMetadataStore,
    shards: u32,
    shard_of: &dyn Fn(&str) -> u32,
    options: &FileWalOptions,
) -> Result<StagedReshardOutput, ReshardError> {
    ReshardPlan::of_directory(data, None, shards, shard_of)?.stage(
        data,
        meta,
        options,
        &|_, _, _| {},
    )
}

/// Replaces the per-shard ledger id reservations, whose meaning depends on the shard count, with a
/// single lowest usable ledger id above all of them. That id is valid for both the old and the new
/// shard count.
fn retire_ledger_ids(
    meta: &mut dyn LocalMetadataStore,
    shards: u32,
    newest: i64,
    epoch: u64,
) -> Result<(), LocalMetadataError> {
    let unreserved = ledger_floor(meta, epoch)?;
    let (mut floor, mut keys) = (newest.saturating_add(1), Vec::new());
    for key in (0..shards).map(|shard| Table::Ledgers.key(shard)) {
        let reserved = number(meta, &key)?;
        floor = floor.max(reserved.map_or(unreserved, |end| end.saturating_mul(shards.into())));
        keys.extend(reserved.map(|_| key));
    }
    meta.put(LEDGER_FLOOR, floor.to_string().into(), None)?;
    keys.iter().try_for_each(|key| meta.delete(key, None))
}

/// Returns the lowest ledger id that a shard may assign if it has reserved no ledger ids in the
/// metadata store and opens its log in `epoch`.
///
/// # Errors
/// Fails if the metadata store cannot be read.
pub fn ledger_floor(meta: &dyn LocalMetadataStore, epoch: u64) -> Result<i64, LocalMetadataError> {
    // Older builds did not reserve ledger ids, and assigned them from `epoch << 24` upwards.
    let by_epoch = i64::try_from(epoch << 24).unwrap_or(i64::MAX);
    Ok(number(meta, LEDGER_FLOOR)?.unwrap_or(by_epoch))
}

fn number(meta: &dyn LocalMetadataStore, key: &str) -> Result<Option<i64>, LocalMetadataError> {
    Ok(meta
        .get(key)?
        .and_then(|found| std::str::from_utf8(&found.value).ok()?.parse().ok()))
}
