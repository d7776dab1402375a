//! Old entries: sorted by topic into immutable files, with their index on disk.
//!
//! A *table* is one index file and the data files that its rows point into. A row describes a *piece*: consecutive
//! entries of one ledger in one byte range. The range holds records as a block of the log does, so a piece may be in a
//! sorted file or still in the segment that it was written to.
//!
//! - A [`SortJob`] makes a table from the oldest extents of the index in memory.
//! - A [`MergeJob`] makes one table from adjacent ones. It copies the pieces of the files that it is to empty, joins
//!   those that follow each other, and leaves out what is trimmed or [`Acknowledged`].
//! - A [`Query`] finds a piece by position, size or time, and reads it. Or it asks the tables' [`Schedule`]s.
//!
//! Each is an `async` function over a [`Disk`], so the runtime, the offline tools and the simulator run the same code.
//! A job changes nothing that exists: its table counts only from the [`Change`] record that names it.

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

pub use self::cache::{COLD_READS_MAX, ColdCache};
use self::disk::Counting;
pub use self::disk::{Disk, FileId, complete};
pub use self::entries::Entries;
pub(crate) use self::entry_cache::EntryCache;
pub use self::index::{PageCache, Row, Rows};
pub(crate) use self::lookup::RANGES_MAX;
pub use self::lookup::{Found, Query, Target};
pub use self::merge::{CountJob, Floors, MergeJob};
pub use self::purge::{Acknowledged, REMOVED};
pub use self::records::{DATA_HEADER_LEN, DataHeader, StoredEntry, entries_of, entry_at};
pub use self::schedule::{DueKey, DueRow, DueRows, Lookup, Question, Reply, Schedule};
pub(crate) use self::schedule::{SCHEDULED_MAX, verify_schedule};
pub(crate) use self::sort::segment_of;
pub use self::sort::{BlockPlace, PlannedExtent, SegmentMap, SortJob};
pub(crate) use self::tables::SORTS_MAX;
pub use self::tables::{Change, Source, Table, Tables};
pub use self::writer::{Output, TableWriter};

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use crate::catalog::{CatalogJob, Load, Loaded, Written};
use crate::ranges::RangeRead;
use crate::wal::WalError;
use crate::{Position, TopicId};

/// A piece of at least so many bytes is worth a read of its own, and is not copied to join it with others.
pub const LONG_BYTES: u32 = 32 << 10;

/// Work that changes the tables. A shard has at most one sort, and one job of the other kinds, under way.
#[derive(Debug)]
pub enum Job {
    /// See [`SortJob`].
    Sort(SortJob),
    /// See [`MergeJob`].
    Merge(MergeJob),
    /// See [`CountJob`].
    Count(CountJob),
    /// See [`CatalogJob`].
    Catalog(CatalogJob),
}

/// What a shard has done in the background.
#[derive(Debug)]
pub enum Work {
    /// A read of sorted entries.
    Read(Query),
    /// A read of entries that are still in the log.
    Ranges(RangeRead),
    /// A read of a stored topic.
    Load(Load),
    /// A job.
    Job(Job, JobLimits),
}

/// What a job may take of the disk.
#[derive(Clone, Debug, Default)]
pub struct JobLimits {
    /// Bytes that it may read per second; 0: any number. The shard may change this while the job runs.
    pub rate: Arc<AtomicU64>,
    /// The job frees room, so it may use the headroom of the disk.
    pub frees_room: bool,
    /// Counts the calls that the job has begun on its disk, so that a stall can be detected.
    pub steps: Arc<AtomicU64>,
}

/// What a job has made.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The changes to append to the log.
    pub changes: Vec<Change>,
    /// Bytes that it has read.
    pub read_bytes: u64,
    /// Bytes that it has written.
    pub written_bytes: u64,
    /// Files with damage, which therefore stay.
    pub damaged: Vec<FileId>,
    /// Of a merge: the topics that it has removed acknowledged entries of.
    pub purged: Vec<TopicId>,
    /// Of a merge: why it could not take over the schedules of its tables.
    pub lost_schedule: Option<WalError>,
    /// Of a sort: the oldest block with a planned extent that it has left for the next one.
    pub rest: Option<u64>,
    /// Of a sort: the last block that it has found.
    pub resume: BlockPlace,
    /// Of a [`CatalogJob`].
    pub catalog: Option<Written>,
}

impl Report {
    fn note_damage(&mut self, file: FileId) {
        if !self.damaged.contains(&file) {
            self.damaged.push(file);
        }
    }

    /// The catalog that the job has written, and its size.
    pub fn catalog_file(&self) -> Option<(FileId, u64)> {
        let catalog = self.catalog.as_ref()?.change.added.as_ref()?;
        Some((catalog.file(), catalog.bytes()))
    }
}

/// The outcome of [`Work`].
#[derive(Clone, Debug)]
pub enum Done {
    /// The answer to a [`Query`].
    Read {
        /// As in the query.
        topic: TopicId,
        /// As in the query.
        target: Target,
        /// What was found.
        result: Result<Found, WalError>,
    },
    /// The answer to a [`RangeRead`].
    Ranges {
        /// The topic, and the first entry that was wanted.
        from: (TopicId, Position),
        /// The entries that were intact from that one on.
        result: Result<Entries, WalError>,
    },
    /// The answer to a [`Load`].
    Loaded {
        /// The request.
        load: Load,
        /// What was read.
        result: Result<Loaded, WalError>,
    },
    /// A sort has ended.
    Sorted(Result<Report, WalError>),
    /// Any other job has ended.
    Merged(Result<Report, WalError>),
}

impl Work {
    /// The blocks of the log that it has to find.
    pub fn blocks(&self) -> Option<RangeInclusive<u64>> {
        match self {
            Self::Ranges(read) => Some(read.blocks()),
            Self::Job(Job::Sort(sort), _) => Some(sort.blocks.clone()),
            Self::Read(_) | Self::Load(_) | Self::Job(..) => None,
        }
    }

    /// Does the work. A job writes its table as `output` says; `segments` have its [blocks](Self::blocks).
    pub async fn run(
        &self,
        disk: &impl Disk,
        pages: &PageCache,
        output: Output,
        segments: &[SegmentMap],
    ) -> Done {
        match self {
            Self::Read(query) => Done::Read {
                topic: query.topic,
                target: query.target,
                result: query.run_salvaging(disk, pages).await,
            },
            Self::Ranges(read) => Done::Ranges {
                from: read.from(),
                result: read.run(disk, segments).await,
            },
            Self::Load(load) => Done::Loaded {
                load: load.clone(),
                result: load.run(disk).await,
            },
            Self::Job(Job::Catalog(job), limits) => {
                Done::Merged(job.run(&Counting(disk, &limits.steps), output).await)
            }
            Self::Job(Job::Sort(job), limits) => Done::Sorted(
                job.run(&Counting(disk, &limits.steps), output, segments)
                    .await,
            ),
            Self::Job(Job::Merge(job), limits) => {
                Done::Merged(job.run(&Counting(disk, &limits.steps), output).await)
            }
            Self::Job(Job::Count(job), limits) => {
                Done::Merged(job.run(&Counting(disk, &limits.steps)).await)
            }
        }
    }

    /// The outcome of work that could not be done.
    pub fn fail(&self, error: WalError) -> Done {
        match self {
            Self::Read(query) => Done::Read {
                topic: query.topic,
                target: query.target,
                result: Err(error),
            },
            Self::Load(load) => Done::Loaded {
                load: load.clone(),
                result: Err(error),
            },
            Self::Ranges(read) => Done::Ranges {
                from: read.from(),
                result: Err(error),
            },
            Self::Job(Job::Sort(_), _) => Done::Sorted(Err(error)),
            Self::Job(Job::Merge(_) | Job::Count(_) | Job::Catalog(_), _) => {
                Done::Merged(Err(error))
            }
        }
    }
}
