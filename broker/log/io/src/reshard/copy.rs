//! Copies the retained entries of all topics from the old logs to the new logs, in one pass over
//! each old log.

use super::ReshardError;
use super::plan::{CopyProgressTracker, CopyTargetShard, ReshardedTopic, ReshardingSourceShard};
use vela_log::block::Block;
use vela_log::record::{entry_data, entry_of};
use vela_log::stored::{ReadOnlyShardStorage, VerifiedBlockReader};
use vela_log::wal::WalError;
use vela_log::{LogRecord, Position, RecordTooLargeError, ShardLog, ShardLogConfig, TopicId};

/// The source of an entry: the index of the old shard and a block number in its log. Sorts in copy
/// order.
type SourceShardBlockId = (usize, u64);

/// Copies all entries that are not yet in a sorted table from the old shards' logs into the new
/// logs. `writers` must be sorted by shard number.
pub(super) async fn copy_unsorted(
    sources: &[ReshardingSourceShard<impl ReadOnlyShardStorage>],
    writers: &mut [ReshardLogWriter<impl CopyTargetShard>],
    meter: &CopyProgressTracker<'_>,
) -> Result<(), ReshardError> {
    for (number, source) in sources.iter().enumerate() {
        let mut wanted = Vec::from_iter(writers.iter().flat_map(|writer| writer.wanted(number)));
        wanted.sort_unstable();
        wanted.dedup();
        let mut blocks = VerifiedBlockReader::new(&source.stored);
        for seq in wanted {
            let block = blocks.get(seq).await;
            let block = block.map_err(|cause| unreadable(writers, (number, seq), cause))?;
            for entry in entries(&block) {
                // Skip entries of deleted topics, and of new shards that a separate pass over the
                // old logs writes.
                if let Some(&(shard, topic)) = source.destinations.get(&entry.topic)
                    && let Ok(index) = writers.binary_search_by_key(&shard, |it| it.shard)
                    && let Some(writer) = writers.get_mut(index)
                    && writer
                        .offer((number, seq), &DecodedLedgerEntry { topic, ..entry })
                        .await?
                {
                    meter.count(entry.data);
                }
            }
            meter.report();
        }
    }
    Ok(())
}

/// Builds the error for an unreadable block of an old log, naming an affected topic and entry if
/// possible.
fn unreadable<N>(
    writers: &[ReshardLogWriter<N>],
    (source, seq): SourceShardBlockId,
    cause: WalError,
) -> ReshardError {
    let topics = writers.iter().flat_map(|writer| &writer.topics);
    for ReshardedTopic { state, .. } in topics.filter(|topic| topic.source == source) {
        for ledger in state.ledgers.ledgers() {
            if let Some(extent) = ledger.extents.iter().find(|extent| extent.seq == seq) {
                let (topic, at) = (
                    state.name.clone(),
                    Position::new(ledger.id, extent.first.into()),
                );
                return ReshardError::Damaged { topic, at, cause };
            }
        }
    }
    cause.into()
}

/// Writes the log of one new shard during resharding.
pub(super) struct ReshardLogWriter<N> {
    shard: u32,
    new: N,
    blocks: ShardLog,
    topics: Vec<ReshardedTopic>,
    /// For each topic, the block and the position of the entry that was appended last.
    last: Vec<(u64, Position)>,
    /// When resuming, the last entry that the interrupted attempt copied. Cleared once this attempt
    /// has passed that entry.
    resume: Option<(SourceShardBlockId, TopicId, Position)>,
}

impl<N: CopyTargetShard> ReshardLogWriter<N> {
    pub(super) fn new(shard: u32, new: N, topics: Vec<ReshardedTopic>) -> Self {
        let layout = new.layout();
        let config = ShardLogConfig {
            // An entry may be from a time when maxMessageSize was larger.
            max_entry: layout.block_len_max,
            cache_bytes: 0,
            pool_bytes: 2 << 20,
            ..ShardLogConfig::default()
        };
        let resume = |(topic, at)| Some((origin(&topics, topic, at)?, topic, at));
        Self {
            shard,
            new,
            blocks: ShardLog::new(shard, layout.epoch, layout.next_seq, config)
                .with_nonce(layout.nonce),
            last: vec![(0, Position::EARLIEST); topics.len()],
            resume: layout.last_entry.and_then(resume),
            topics,
        }
    }

    /// Returns the numbers of the blocks in old shard `source` that hold entries still to be copied
    /// into this log.
    fn wanted(&self, source: usize) -> impl Iterator<Item = u64> {
        let topics = self
            .topics
            .iter()
            .filter(move |topic| topic.source == source);
        let extents = topics
            .flat_map(|topic| topic.state.ledgers.ledgers())
            .flat_map(|ledger| ledger.extents.iter());
        extents
            .map(|extent| extent.seq)
            .filter(move |seq| self.resume.is_none_or(|(from, ..)| (source, *seq) >= from))
    }

    /// Appends an entry, unless it was trimmed, moved to another block, or already copied. Returns
    /// whether it was appended.
    async fn offer(
        &mut self,
        from: SourceShardBlockId,
        entry: &DecodedLedgerEntry<'_>,
    ) -> Result<bool, ReshardError> {
        let (topic, at) = (entry.topic, entry.at);
        let live = origin(&self.topics, topic, at) == Some(from);
        let Some(last) = self.last.get_mut(topic as usize).filter(|_| live) else {
            return Ok(false);
        };
        if self.resume.is_some() {
            self.resume.take_if(|resume| *resume == (from, topic, at));
            return Ok(false);
        }
        // Start a new block if the entry is out of order. Entries that were rewritten later in the
        // old log arrive after their successors, and readers scan a block only forwards.
        if last.0 == self.blocks.open_seq() && at < last.1 {
            self.blocks.seal_open_block();
        }
        let appended = self
            .blocks
            .append_entry(topic, at.ledger, at.entry, entry.data)
            .map_err(too_large)?;
        *last = (appended.seq, at);
        self.submit().await?;
        Ok(true)
    }

    /// Appends all completely built blocks to the new shard's log.
    async fn submit(&mut self) -> Result<(), ReshardError> {
        while self.blocks.submitted() + 1 < self.blocks.open_seq() {
            let block = self.blocks.next_write().ok_or(WalError::Backpressure)?;
            let written = self.new.append(block).await?;
            self.blocks.commit(written, written);
        }
        Ok(())
    }

    pub(super) async fn finish(mut self) -> Result<(N, Vec<ReshardedTopic>), ReshardError> {
        if !self.topics.is_empty() {
            // The new shard's topics exist only in its checkpoint. If that is lost, this record for
            // an unknown topic makes recovery fail, rather than yield an empty shard when no topic
            // has entries.
            self.blocks
                .append(&LogRecord::TopicProperty {
                    topic: 0,
                    key: "",
                    value: &[],
                })
                .map_err(too_large)?;
        }
        self.blocks.seal_open_block();
        self.submit().await?;
        Ok((self.new, self.topics))
    }
}

/// Returns the old shard and block that hold an entry, or `None` if its topic no longer retains the
/// entry.
fn origin(topics: &[ReshardedTopic], topic: TopicId, at: Position) -> Option<SourceShardBlockId> {
    let topic = topics.get(topic as usize)?;
    Some((topic.source, topic.state.ledgers.locate(at)?.seq))
}

fn too_large(RecordTooLargeError { bytes, max }: RecordTooLargeError) -> WalError {
    WalError::TooLarge { bytes, max }
}

/// A decoded entry record in a log block.
pub(super) struct DecodedLedgerEntry<'a> {
    pub(super) topic: TopicId,
    pub(super) at: Position,
    pub(super) offset: u32,
    pub(super) data: &'a [u8],
}

pub(super) fn entries(block: &Block) -> impl Iterator<Item = DecodedLedgerEntry<'_>> {
    block.records().filter_map(|(offset, body)| {
        let body = block.bytes().get(body)?;
        let (topic, at) = entry_of(body)?;
        let data = body.get(entry_data(body, topic, at)?..)?;
        Some(DecodedLedgerEntry {
            topic,
            at,
            offset,
            data,
        })
    })
}
