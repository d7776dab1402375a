//! Copies shards into any number of new ones ([`Plan`]), and so gives a data directory another number of shards.
//!
//! 1. The unsorted entries that topics still have are copied into new logs ([`copy`]).
//! 2. Each new shard gets one table with its sorted entries ([`table`]). The table and the log are read back, which
//!    checks them and yields the log's index, and the shard gets a checkpoint with the topics' state.
//! 3. In a data directory, the new logs replace the old ones ([`staging`]).
//!
//! A new log in a directory continues after its last entry. A table is finished once a checkpoint names it.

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

use self::logs::Logs;
pub use self::logs::write_shards;
pub use self::plan::{Layout, NewShard, Plan, Progress};
use super::REMEDY;
use super::file::{FileOptions, FileWal, Offloaded, StoredFiles, shard_dir};
use super::lock::DataDir;
use super::meta::{Meta, MetaError};
use bytes::Bytes;
use vela_log::sorted::complete;
use vela_log::wal::{Recovery, WalError};
use vela_log::{Position, RecoverError};
use vela_metadata::keys::{LEDGER_FLOOR, Table};

/// Why resharding stopped. The data directory has lost nothing.
#[derive(Debug, thiserror::Error)]
pub enum ReshardError {
    /// A log cannot be read or written.
    #[error(transparent)]
    Log(#[from] WalError),
    /// An old log is damaged.
    #[error(transparent)]
    Recover(#[from] RecoverError),
    /// The metadata store failed.
    #[error(transparent)]
    Meta(#[from] MetaError),
    /// The file system refused.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// There is no room for the copy.
    #[error(
        "there is not enough disk space for the new logs beside the old ones ({0}): free some space and run the command again"
    )]
    Full(String),
    /// A shard's directory cannot be replaced by renaming another.
    #[error("{} is a link or a mount point: move its files into the data directory's own volume first", .0.display())]
    Elsewhere(PathBuf),
    /// A shard has no log.
    #[error("shard {0} has no log. {REMEDY}")]
    NoLog(u32),
    /// An entry that a topic still has cannot be read.
    #[error(
        "the block or piece with entry {at} of {topic} cannot be copied, and the data directory is unchanged: {cause}"
    )]
    Damaged {
        /// The topic.
        topic: String,
        /// Its first entry in the damaged block or piece.
        at: Position,
        /// What is wrong.
        cause: WalError,
    },
    /// The entries that were read back differ from those of the topic.
    #[error("the copy of {0} does not match its index; the old logs stay in use")]
    Mismatch(String),
}

/// What the new shards hold.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Entries in all.
    pub entries: u64,
    /// The entries that this run has copied; an earlier one has copied the others.
    pub copied: u64,
}

/// New shards that are complete and checked, beside the old ones.
pub struct Staged {
    /// What they hold.
    pub summary: Summary,
    /// Stays the same while the copy is resumed. A broker discards the copy before it changes the old shards.
    pub token: Bytes,
    /// Above every epoch that the directory has had.
    pub epoch: u64,
    /// Above every ledger id that it has assigned.
    pub ledger_floor: i64,
    dir: PathBuf,
    options: FileOptions,
}

impl Staged {
    /// The directory and the log of a new shard. Its tables point into none of its segments.
    ///
    /// # Errors
    /// If the log cannot be read.
    pub fn open(&self, shard: u32) -> Result<(PathBuf, Recovery), WalError> {
        let (_, log) = Logs::new(&self.dir, self.epoch, &self.options).open(shard)?;
        Ok((shard_dir(&self.dir, shard), log))
    }

    /// A new shard, to be copied further.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn stored(&self, shard: u32) -> Result<StoredFiles, WalError> {
        StoredFiles::open(&self.dir, shard, None)
    }
}

/// Where the numbers of a copy begin, so that it repeats none of its source.
#[derive(Clone, Copy, Debug)]
pub struct Floors {
    /// Above every epoch. The names that brokers generate for producers have the epoch in them.
    pub epoch: u64,
    /// Above every ledger id. The ids of transactions are made from ledger ids.
    pub ledger: i64,
}

impl Plan<StoredFiles> {
    /// The plan for a data directory, whose offloaded files are in `bucket`. `shard_of` maps a topic's name to its new
    /// shard.
    ///
    /// # Errors
    /// If a shard is damaged or cannot be read.
    pub fn of_directory(
        data: &DataDir,
        bucket: Option<&Arc<dyn Offloaded>>,
        shards: u32,
        shard_of: &dyn Fn(&str) -> u32,
    ) -> Result<Self, ReshardError> {
        let mut plan = Self::new(shards);
        for shard in 0..data.shards() {
            if !FileWal::exists(data.path(), shard) {
                return Err(ReshardError::NoLog(shard));
            }
            let stored = StoredFiles::open(data.path(), shard, bucket.cloned())?;
            complete(plan.add(stored, shard_of))?;
        }
        Ok(plan)
    }

    /// Marks the directory as being copied. Returns the copy's token, see [`Staged::token`], and its floors.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub fn begin(
        &self,
        data: &DataDir,
        meta: &mut dyn Meta,
    ) -> Result<(Bytes, Floors), ReshardError> {
        let epoch = meta.new_epoch()?;
        retire_ledger_ids(meta, data.shards(), self.newest_ledger(), epoch)?;
        let token = staging::token(&staging::begin(data, self.shards())?)?;
        let ledger = ledger_floor(meta, epoch)?;
        Ok((token, Floors { epoch, ledger }))
    }

    /// Replaces the directory's shards by the new ones, or resumes doing so.
    ///
    /// # Errors
    /// [`ReshardError`]; a broker can start on the directory as well as it could before.
    pub fn replace(
        self,
        data: DataDir,
        meta: &mut dyn Meta,
        options: &FileOptions,
        progress: Progress<'_>,
    ) -> Result<Summary, ReshardError> {
        staging::check(&data)?;
        let staged = self.stage(&data, meta, options, progress)?;
        staging::commit(data.path())?;
        staging::finish(data.path())?;
        Ok(staged.summary)
    }

    fn stage(
        self,
        data: &DataDir,
        meta: &mut dyn Meta,
        options: &FileOptions,
        progress: Progress<'_>,
    ) -> Result<Staged, ReshardError> {
        let (token, floors) = self.begin(data, meta)?;
        let (dir, epochs) = (staging::path(data), [floors.epoch, meta.new_epoch()?]);
        let written = write_shards(self, &dir, data.format(), epochs, options, progress);
        Ok(Staged {
            summary: complete(written)?,
            token,
            epoch: meta.new_epoch()?,
            ledger_floor: floors.ledger,
            dir,
            options: options.clone(),
        })
    }
}

/// [`Plan::replace`] for a directory without offloaded files.
///
/// # Errors
/// As that.
pub fn reshard(
    data: DataDir,
    meta: &mut dyn Meta,
    shards: u32,
    shard_of: &dyn Fn(&str) -> u32,
    options: &FileOptions,
) -> Result<Summary, ReshardError> {
    Plan::of_directory(&data, None, shards, shard_of)?.replace(data, meta, options, &|_, _, _| {})
}

/// Steps 1 and 2 of [`reshard`]: makes the new shards in the staging directory. The old ones stay in use.
///
/// # Errors
/// As [`reshard`].
pub fn stage(
    data: &DataDir,
    meta: &mut dyn Meta,
    shards: u32,
    shard_of: &dyn Fn(&str) -> u32,
    options: &FileOptions,
) -> Result<Staged, ReshardError> {
    Plan::of_directory(data, None, shards, shard_of)?.stage(data, meta, options, &|_, _, _| {})
}

/// Replaces the shards' reservations, whose meaning depends on the number of shards, by one id above them all. That is
/// right for the old number and for the new one.
fn retire_ledger_ids(
    meta: &mut dyn Meta,
    shards: u32,
    newest: i64,
    epoch: u64,
) -> Result<(), MetaError> {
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

/// The lowest ledger id that a shard without a reservation may assign in `epoch`.
///
/// # Errors
/// If the store cannot be read.
pub fn ledger_floor(meta: &dyn Meta, epoch: u64) -> Result<i64, MetaError> {
    // Before ids were reserved they were `epoch << 24` and what follows it.
    let by_epoch = i64::try_from(epoch << 24).unwrap_or(i64::MAX);
    Ok(number(meta, LEDGER_FLOOR)?.unwrap_or(by_epoch))
}

fn number(meta: &dyn Meta, key: &str) -> Result<Option<i64>, MetaError> {
    Ok(meta
        .get(key)?
        .and_then(|found| std::str::from_utf8(&found.value).ok()?.parse().ok()))
}
