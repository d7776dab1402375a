//! Storage for old entries, which are sorted by topic into immutable files with an on-disk index.
//!
//! A *table* consists of one index file and the data files that its rows point into. A row
//! describes a *piece*: consecutive entries of one ledger in one byte range. The range holds
//! records in the same format as a log block, so a piece may be in a sorted file or still in its
//! original log segment.
//!
//! - A [`LogSortJob`] builds a table from the oldest extents of the in-memory index.
//! - A [`SortedTableMergeJob`] merges adjacent tables into one. It copies the pieces out of the files to be
//!   deleted, joins consecutive pieces, and drops entries that are trimmed or [`FullyAckedEntrySet`].
//! - A [`SortedTableQuery`] finds a piece by position, size or time, and reads it. It can also query the
//!   tables' [`DelayedEntryIndex`]s of delayed entries.
//!
//! Each is an `async` function over a [`ShardFileSystem`], so the runtime, the offline tools and the simulator
//! run the same code. A job never modifies existing files, and its table takes effect only with the
//! [`SortedTablesChange`] record that lists it.

mod cache;
mod disk;
mod entries;
mod entry_cache;
mod index;
mod lookup;
mod merge;
pub mod policy;
mod purge;
mod records;
mod salvage;
mod schedule;
mod sort;
mod tables;
#[cfg(test)]
pub(crate) mod tests;
mod writer;

pub use self::cache::{COLD_READS_MAX, SortedTableReadCache};
use self::disk::IoCountingFileSystem;
pub use self::disk::{ShardFileId, ShardFileSystem, run_to_completion};
pub use self::entries::ChecksumVerifiedEntries;
pub(crate) use self::entry_cache::EntryCache;
pub use self::index::{IndexPageCache, SortedIndexRow, SortedIndexRowReader};
pub(crate) use self::lookup::RANGES_MAX;
pub use self::lookup::{EntryLookupTarget, SortedTableQuery, SortedTableQueryResult};
pub use self::merge::{FirstRetainedPositionMap, LiveBytesCountJob, SortedTableMergeJob};
pub use self::purge::{FullyAckedEntrySet, REMOVED};
pub use self::records::{DATA_HEADER_LEN, SortedDataFileHeader, StoredEntry, entries_of, entry_at};
pub use self::schedule::{
    DelayIndexLookupResult, DelayIndexQuery, DelayIndexReply, DelayedEntryIndex, DelayedEntryRow,
    DelayedEntryRows, DeliveryTimeKey,
};
pub(crate) use self::schedule::{SCHEDULED_MAX, verify_schedule};
pub(crate) use self::sort::segment_of;
pub use self::sort::{BlockOffsetInFile, LogSortJob, UnsortedEntryRange, WalSegmentBlockIndex};
pub(crate) use self::tables::SORTS_MAX;
pub use self::tables::{SortedTable, SortedTableDataFile, SortedTableList, SortedTablesChange};
pub use self::writer::{NewSortedTableParams, SortedTableWriter};

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use crate::catalog::{CatalogJobResult, CatalogWriteJob, LoadedTopicState, TopicLoadRequest};
use crate::ranges::BlockRangeReadRequest;
use crate::wal::WalError;
use crate::{Position, TopicId};

/// An entry range (piece) of at least this many bytes is efficient to read on its own, and is not
/// copied to join it with others.
pub const LONG_BYTES: u32 = 32 << 10;

/// Estimates the effort of sorting `entries` with a total size of `bytes`, as a number of bytes to
/// copy. A long entry is not copied, so its size does not matter.
pub fn sort_work(entries: u64, bytes: u64) -> u64 {
    bytes.min(entries * u64::from(LONG_BYTES))
}

/// A background job that changes a shard's sorted tables or catalogs (files of idle topic states).
/// At any time, a shard runs at most one job that builds a table from the log, and one other job.
#[derive(Debug)]
pub enum SortedTableJob {
    /// Builds a sorted table from the oldest entries of the log; see [`LogSortJob`].
    Sort(LogSortJob),
    /// Merges adjacent sorted tables into one; see [`SortedTableMergeJob`].
    Merge(SortedTableMergeJob),
    /// Counts the bytes of sorted tables that topics still retain; see [`LiveBytesCountJob`].
    Count(LiveBytesCountJob),
    /// Writes the states of idle topics into a catalog; see [`CatalogWriteJob`].
    Catalog(CatalogWriteJob),
}

/// A read or job that a shard submits to a background thread.
#[derive(Debug)]
pub enum BackgroundIoTask {
    /// A read of old entries from the sorted tables.
    Read(SortedTableQuery),
    /// A read of one topic's byte ranges from blocks that are still in the log.
    Ranges(BlockRangeReadRequest),
    /// A read of an idle topic's state from the catalog file that stores it.
    Load(TopicLoadRequest),
    /// A job that builds, merges or counts sorted tables or writes idle topic states to a file,
    /// with its resource limits.
    Job(SortedTableJob, SortedTableJobLimits),
}

/// Limits on the disk bandwidth and space that a background job may use.
#[derive(Clone, Debug, Default)]
pub struct SortedTableJobLimits {
    /// Maximum read rate in bytes per second, or 0 for no limit. The shard may change it while the
    /// job runs.
    pub rate: Arc<AtomicU64>,
    /// Whether the job frees disk space, in which case it may use the space that the log otherwise
    /// keeps free.
    pub frees_room: bool,
    /// Counts the disk calls that the job has started, so that a stall can be detected.
    pub steps: Arc<AtomicU64>,
}

/// The result of a background job.
#[derive(Clone, Debug, Default)]
pub struct SortedTableJobReport {
    /// The changes to the list of sorted tables, to be appended to the log.
    pub changes: Vec<SortedTablesChange>,
    /// Number of bytes that the job read.
    pub read_bytes: u64,
    /// Number of bytes that the job wrote.
    pub written_bytes: u64,
    /// For a sort, the [`sort_work`] of the entries that it has sorted.
    pub work: u64,
    /// Files in which the job found damage, and which are therefore kept.
    pub damaged: Vec<ShardFileId>,
    /// For a table merge, the topics from which acknowledged entries were removed.
    pub purged: Vec<TopicId>,
    /// For a table merge, the error that prevented carrying over the input tables' indexes of
    /// delayed entries.
    pub lost_schedule: Option<WalError>,
    /// For a count of live bytes, the error of a table that it could not read from the bucket.
    pub uncounted: Option<WalError>,
    /// For a job that builds a sorted table, the oldest log block with entries that did not fit
    /// into the table and are left for the next job.
    pub rest: Option<u64>,
    /// For a job that builds a sorted table, the file position of the last log block that it found,
    /// from which the next job continues to search.
    pub resume: BlockOffsetInFile,
    /// The result of a [`CatalogWriteJob`].
    pub catalog: Option<CatalogJobResult>,
}

impl SortedTableJobReport {
    fn note_damage(&mut self, file: ShardFileId) {
        if !self.damaged.contains(&file) {
            self.damaged.push(file);
        }
    }

    /// Returns the id and size in bytes of the catalog file that the job wrote, if any.
    pub fn catalog_file(&self) -> Option<(ShardFileId, u64)> {
        let catalog = self.catalog.as_ref()?.change.added.as_ref()?;
        Some((catalog.file(), catalog.bytes()))
    }
}

/// The outcome of [`BackgroundIoTask`].
#[derive(Clone, Debug)]
pub enum BackgroundIoResult {
    /// The result of a [`SortedTableQuery`].
    Read {
        /// The topic of the query.
        topic: TopicId,
        /// The target of the query.
        target: EntryLookupTarget,
        /// The query's result or error.
        result: Result<SortedTableQueryResult, WalError>,
    },
    /// The result of a [`BlockRangeReadRequest`].
    Ranges {
        /// The topic and the first requested entry.
        from: (TopicId, Position),
        /// The intact entries, starting with the first requested one.
        result: Result<ChecksumVerifiedEntries, WalError>,
    },
    /// The result of a [`TopicLoadRequest`] of an idle topic's state.
    Loaded {
        /// The original load request.
        load: TopicLoadRequest,
        /// The loaded topic state, or the read error.
        result: Result<LoadedTopicState, WalError>,
    },
    /// The result of a job that builds a sorted table from the log.
    Sorted(Result<SortedTableJobReport, WalError>),
    /// The result of a job that merges sorted tables, counts their retained bytes or writes idle
    /// topic states to a file.
    Merged(Result<SortedTableJobReport, WalError>),
}

impl BackgroundIoTask {
    /// Returns the range of log blocks that this work must locate in the segments, if any.
    pub fn blocks(&self) -> Option<RangeInclusive<u64>> {
        match self {
            Self::Ranges(read) => Some(read.blocks()),
            Self::Job(SortedTableJob::Sort(sort), _) => Some(sort.blocks.clone()),
            Self::Read(_) | Self::Load(_) | Self::Job(..) => None,
        }
    }

    /// Executes the background task. A job writes its sorted table according to `output`.
    /// `segments` must cover the task's [log blocks](Self::blocks).
    pub async fn run(
        &self,
        disk: &impl ShardFileSystem,
        pages: &IndexPageCache,
        output: NewSortedTableParams,
        segments: &[WalSegmentBlockIndex],
    ) -> BackgroundIoResult {
        match self {
            Self::Read(query) => BackgroundIoResult::Read {
                topic: query.topic,
                target: query.target,
                result: query.run_salvaging(disk, pages).await,
            },
            Self::Ranges(read) => BackgroundIoResult::Ranges {
                from: read.from(),
                result: read.run(disk, segments).await,
            },
            Self::Load(load) => BackgroundIoResult::Loaded {
                load: load.clone(),
                result: load.run(disk).await,
            },
            Self::Job(SortedTableJob::Catalog(job), limits) => BackgroundIoResult::Merged(
                job.run(&IoCountingFileSystem(disk, &limits.steps), output)
                    .await,
            ),
            Self::Job(SortedTableJob::Sort(job), limits) => BackgroundIoResult::Sorted(
                job.run(&IoCountingFileSystem(disk, &limits.steps), output, segments)
                    .await,
            ),
            Self::Job(SortedTableJob::Merge(job), limits) => BackgroundIoResult::Merged(
                job.run(&IoCountingFileSystem(disk, &limits.steps), output)
                    .await,
            ),
            Self::Job(SortedTableJob::Count(job), limits) => BackgroundIoResult::Merged(
                job.run(&IoCountingFileSystem(disk, &limits.steps)).await,
            ),
        }
    }

    /// Returns the result that reports `error` for work that could not be executed.
    pub fn fail(&self, error: WalError) -> BackgroundIoResult {
        match self {
            Self::Read(query) => BackgroundIoResult::Read {
                topic: query.topic,
                target: query.target,
                result: Err(error),
            },
            Self::Load(load) => BackgroundIoResult::Loaded {
                load: load.clone(),
                result: Err(error),
            },
            Self::Ranges(read) => BackgroundIoResult::Ranges {
                from: read.from(),
                result: Err(error),
            },
            Self::Job(SortedTableJob::Sort(_), _) => BackgroundIoResult::Sorted(Err(error)),
            Self::Job(
                SortedTableJob::Merge(_) | SortedTableJob::Count(_) | SortedTableJob::Catalog(_),
                _,
            ) => BackgroundIoResult::Merged(Err(error)),
        }
    }
}
