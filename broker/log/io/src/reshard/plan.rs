//! Copies any set of [`ReadOnlyShardStorage`]s into any number of [`CopyTargetShard`]s.
//!
//! The same old shards always yield the same sequence of entries, so an interrupted copy can resume
//! from the contents of the new shards alone.

use std::cell::Cell;

use rustc_hash::FxHashMap;
use vela_log::block::Block;
use vela_log::sorted::{NewSortedTableParams, ShardFileSystem, SortedTableList};
use vela_log::stored::{self, ReadOnlyShardStorage};
use vela_log::wal::Checkpoint;
use vela_log::{Format, Position, TopicId, TopicState};

use super::copy::{ReshardLogWriter, copy_unsorted};
use super::index::complete_shard;
use super::{ReshardError, ReshardSummary};

/// Maximum number of new logs written at once, each with its own buffers. Further logs need another
/// pass over the old logs.
const WRITERS_MAX: usize = 32;

/// Progress callback. Receives a description of the work, the bytes done and the total bytes.
pub type CopyProgressCallback<'a> = &'a dyn Fn(&str, u64, u64);

/// Parameters for writing the files of a new shard.
#[derive(Clone, Copy, Debug)]
pub struct ShardFileWriteParams {
    /// The log epoch (a number that increases each time a log is opened) to write into the new
    /// shard's block headers.
    pub epoch: u64,
    /// The random number (nonce) to write into the new shard's block headers.
    pub nonce: u64,
    /// The number of the next block.
    pub next_seq: u64,
    /// Maximum size of a block, in bytes.
    pub block_len_max: usize,
    /// The last entry that an earlier, interrupted attempt wrote to the log.
    pub last_entry: Option<(TopicId, Position)>,
    /// Output parameters for the shard's sorted table.
    pub table: NewSortedTableParams,
}

/// The destination shard of a copy, in a directory or in a cluster. The methods are called in the
/// order in which they are declared.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait CopyTargetShard {
    /// Returns the parameters for writing this shard's files.
    fn layout(&self) -> ShardFileWriteParams;

    /// Returns the storage format version that may be written to this shard.
    fn format(&self) -> Format;

    /// Appends a block to the log. Returns the number of the last block whose write is complete:
    /// either this block or the previous one.
    async fn append(&mut self, block: Block) -> Result<u64, ReshardError>;

    /// Closes the log, then reads all its blocks back and passes each to `take`.
    async fn end_log(&mut self, take: impl FnMut(&Block)) -> Result<(), ReshardError>;

    /// Returns the sorted table completed by an earlier, interrupted attempt. If there is none, a
    /// new sorted table can be written.
    fn earlier_tables(&mut self) -> Result<Option<SortedTableList>, ReshardError>;

    /// Returns a `ShardFileSystem` that writes the files of a new sorted table and reads the files
    /// of `tables`.
    fn disk(&self, tables: &SortedTableList) -> impl ShardFileSystem;

    /// Stores `checkpoint`, which completes the shard.
    async fn commit(self, checkpoint: Checkpoint) -> Result<(), ReshardError>;
}

/// An old shard from which resharding copies topics.
pub(super) struct ReshardingSourceShard<S> {
    pub(super) stored: S,
    pub(super) tables: SortedTableList,
    /// Whether the state of some of the shard's idle topics was stored in catalog files instead of
    /// its checkpoint.
    pub(super) has_stored: bool,
    /// Maps each topic id in this shard to its new shard and new topic id.
    pub(super) destinations: FxHashMap<TopicId, (u32, TopicId)>,
}

/// A topic assigned to a new shard, where topic ids start at 0. Its entry index refers to blocks of
/// the old log until the new log is read back.
pub(super) struct ReshardedTopic {
    pub(super) source: usize,
    /// The topic's id in the old shard.
    pub(super) old_id: TopicId,
    pub(super) state: TopicState,
}

/// A copy plan, which assigns the topics of the old shards to the new shards.
pub struct ReshardPlan<S> {
    sources: Vec<ReshardingSourceShard<S>>,
    targets: Vec<Vec<ReshardedTopic>>,
}

impl<S: ReadOnlyShardStorage> ReshardPlan<S> {
    /// Creates an empty plan with `shards` new shards.
    pub fn new(shards: u32) -> Self {
        Self {
            sources: Vec::new(),
            targets: (0..shards).map(|_| Vec::new()).collect(),
        }
    }

    /// Recovers the next old shard. `shard_of` maps a topic's name to its new shard.
    ///
    /// # Errors
    /// If the shard is damaged or cannot be read.
    pub async fn add(
        &mut self,
        stored: S,
        shard_of: &dyn Fn(&str) -> u32,
    ) -> Result<(), ReshardError> {
        self.add_part(stored, &|name| Some(shard_of(name))).await
    }

    /// Like [`Self::add`], but skips topics for which `shard_of` returns `None`.
    ///
    /// # Errors
    /// Same as `add`.
    pub async fn add_part(
        &mut self,
        stored: S,
        shard_of: &dyn Fn(&str) -> Option<u32>,
    ) -> Result<(), ReshardError> {
        let (state, _, in_catalogs) = stored::recover_counting(&stored).await?;
        let (source, mut destinations) = (self.sources.len(), FxHashMap::default());
        for (old_id, mut state) in state.topics {
            let Some(shard) = shard_of(&state.name) else {
                continue;
            };
            let topics = self.targets.get_mut(shard as usize);
            let topics = topics.ok_or_else(|| ReshardError::Mismatch(state.name.clone()))?;
            state.id = topics.len() as TopicId;
            destinations.insert(old_id, (shard, state.id));
            topics.push(ReshardedTopic {
                source,
                old_id,
                state,
            });
        }
        self.sources.push(ReshardingSourceShard {
            stored,
            tables: state.tables,
            has_stored: in_catalogs > 0,
            destinations,
        });
        Ok(())
    }

    /// Returns the most recently added source shard and its topics.
    pub fn last_added(&self) -> Option<(&S, impl Iterator<Item = &TopicState>)> {
        let source = self.sources.last()?;
        let topic = |&(shard, id): &(u32, TopicId)| {
            Some(&self.targets.get(shard as usize)?.get(id as usize)?.state)
        };
        Some((
            &source.stored,
            source.destinations.values().filter_map(topic),
        ))
    }

    /// The number of topics, including partitions and internal topics.
    pub fn topic_count(&self) -> u64 {
        self.targets.iter().map(|it| it.len() as u64).sum()
    }

    /// The number of new shards.
    pub fn shards(&self) -> u32 {
        self.targets.len() as u32
    }

    /// Returns the highest ledger id of any topic.
    pub(super) fn newest_ledger(&self) -> i64 {
        let topics = self.targets.iter().flatten();
        topics
            .map(|it| it.state.ledgers.end().ledger)
            .max()
            .unwrap_or(0)
    }

    /// Writes each new shard, reads it back to verify it, and commits it. `open` returns `None` for
    /// a shard that is already complete.
    ///
    /// # Errors
    /// See [`ReshardError`]. The old shards are never modified.
    pub async fn copy<N: CopyTargetShard>(
        self,
        open: impl Fn(u32) -> Result<Option<N>, ReshardError>,
        progress: CopyProgressCallback<'_>,
    ) -> Result<ReshardSummary, ReshardError> {
        let bytes = |topics: &[ReshardedTopic]| {
            topics
                .iter()
                .map(|it| it.state.ledgers.bytes())
                .sum::<u64>()
        };
        let topics = self.targets.iter().flatten();
        let entries = topics.map(|it| it.state.ledgers.entries()).sum();
        let meter = CopyProgressTracker {
            entries: Cell::new(0),
            bytes: Cell::new(0),
            total: self.targets.iter().map(|it| bytes(it)).sum(),
            progress,
        };
        let mut targets = (0..).zip(self.targets).peekable();
        while targets.peek().is_some() {
            let (mut writers, mut bytes_after) = (Vec::new(), meter.bytes.get());
            for (shard, topics) in targets.by_ref().take(WRITERS_MAX) {
                bytes_after += bytes(&topics);
                match open(shard)? {
                    Some(new) => writers.push(ReshardLogWriter::new(shard, new, topics)),
                    None => meter.bytes.update(|done| done + bytes(&topics)),
                }
            }
            copy_unsorted(&self.sources, &mut writers, &meter).await?;
            for writer in writers {
                let (new, topics) = writer.finish().await?;
                complete_shard(new, topics, &self.sources, &meter).await?;
            }
            meter.bytes.set(bytes_after);
            meter.report();
        }
        Ok(ReshardSummary {
            entries,
            copied: meter.entries.get(),
        })
    }
}

/// Tracks and reports the progress of a copy.
pub(super) struct CopyProgressTracker<'a> {
    /// Number of entries copied by this attempt.
    entries: Cell<u64>,
    bytes: Cell<u64>,
    total: u64,
    progress: CopyProgressCallback<'a>,
}

impl CopyProgressTracker<'_> {
    pub(super) fn count(&self, entry: &[u8]) {
        self.entries.update(|entries| entries + 1);
        self.bytes.update(|bytes| bytes + entry.len() as u64);
    }

    pub(super) fn report(&self) {
        (self.progress)("copying and verifying", self.bytes.get(), self.total);
    }
}
