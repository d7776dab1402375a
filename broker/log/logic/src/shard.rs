//! The write path of a shard: appends records to the open block, submits blocks for writing, and
//! reads entries back.
//!
//! A shard does no IO. The runtime takes blocks from [`ShardLog::next_write`] and reports their
//! commit to [`ShardLog::commit`]. It takes block numbers from [`ShardLog::take_reads`] and passes
//! each result to [`ShardLog::on_block_read`].

use std::collections::VecDeque;

use bytes::Bytes;

use self::config::RECORD_MAX;
pub use self::config::ShardLogConfig;
use self::loading::BlockReadQueue;
pub use self::loading::READS_MAX;
pub use self::read_hint::SequentialReadHint;
pub use self::room::{ReadMemoryBudget, probable_len};
pub use self::turns::{WORTH_A_WRITE, WRITE_WINDOW_MAX};
use super::cache::BlockCache;
use super::idle::TopicIds;
use super::ids::LedgerIdAllocator;
use super::ranges::ByteRangeReadTracker;
use super::record::{ENTRY_HEAD, LogRecord, SEQUENCED_HEAD, TopicId, entry_head, sequenced_head};
use super::sequences::DedupProducerId;
use super::sorted::{SortedTableList, SortedTableReadCache};
use super::{Position, TopicLedgerList};
use crate::Format;
use crate::block::{
    BLOCK_LEN_MAX, Block, BlockBuilder, BufferPool, FRAME_LEN, HEADER_LEN, RecordPayloadKind,
    padded,
};
use vela_base::invariant::{broken, invariant, subtract};

/// Maximum number of remembered log positions at which a checkpoint may have been taken, for
/// [`ShardLog::bytes_since_checkpoint`].
const CUTS_MAX: usize = 4;

/// The location of an appended record.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct AppendLocation {
    /// The block's number. The record is committed when the block is.
    pub seq: u64,
    /// Byte offset of the record in the block.
    pub offset: u32,
}

/// The error for a record that exceeds the shard's size limit. Nothing was appended.
#[derive(Copy, Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "a log record of {bytes} bytes is larger than the limit of {max} bytes: raise maxMessageSize or send less at once"
)]
pub struct RecordTooLargeError {
    /// The record's size, in bytes.
    pub bytes: usize,
    /// The maximum allowed size, in bytes.
    pub max: usize,
}

/// The outcome of reading an entry.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum LogEntryReadResult {
    /// The entry's published bytes, as a slice of the cached data.
    Entry(Bytes),
    /// The entry is not in memory and will be fetched. Retry when [`ShardLog::take_woken`] returns
    /// its topic. An entry in the open block is also a miss, because only committed entries should
    /// be read.
    Miss,
    /// The entry does not exist, or no longer exists.
    Gone,
    /// The block is damaged, or the entry is not where it should be.
    Corrupt,
}

/// The write path of one shard's log, together with its cached blocks.
#[derive(Debug)]
pub struct ShardLog {
    index: u32,
    epoch: u64,
    config: ShardLogConfig,
    pool: BufferPool,
    open: Option<BlockBuilder>,
    /// Number of the open block's records that are acknowledgments.
    open_acks: u32,
    /// Number of the log block that is being filled or, if there is none, of the next one.
    open_seq: u64,
    /// The finished (sealed) but uncommitted log blocks, which are all blocks after `committed` and
    /// before `open_seq`.
    uncommitted: VecDeque<Block>,
    uncommitted_bytes: usize,
    /// The last block submitted to be written.
    submitted: u64,
    committed: u64,
    /// The last block that new block headers may declare as synced. It lags behind `committed` when
    /// writes are not synced.
    synced: u64,
    /// The allocator of the shard's ledger ids.
    pub ids: LedgerIdAllocator,
    /// Total size in bytes of all blocks finished (sealed) since this log was created.
    sealed_bytes: u64,
    /// The block number and `sealed_bytes` at each recent call of [`Self::seal_open_block`], which
    /// is where a checkpoint may be taken.
    cuts: VecDeque<(u64, u64)>,
    checkpoint_bytes: u64,
    cache: BlockCache,
    cold: SortedTableReadCache,
    ranges: ByteRangeReadTracker,
    tables: SortedTableList,
    /// The topics whose delayed entries the sorted tables index by delivery time; see [`Self::scheduled`].
    scheduled: TopicIds,
    loading: BlockReadQueue,
    head: Vec<u8>,
    next_beat_ms: u64,
    format: Format,
}

impl ShardLog {
    /// Creates the log of shard `index` in `epoch`. The next block is number `next_seq` (at least
    /// 1), and all earlier blocks count as committed. Ledger ids start at 1, so set
    /// [`ids`](Self::ids) if there are other shards or the broker has run before.
    pub fn new(index: u32, epoch: u64, next_seq: u64, config: ShardLogConfig) -> Self {
        invariant!(next_seq > 0, "shard {index} begins with block 0");
        let before = next_seq.saturating_sub(1);
        Self {
            index,
            epoch,
            config,
            pool: BufferPool::new(epoch, config.pool_bytes),
            open: None,
            open_acks: 0,
            open_seq: next_seq,
            uncommitted: VecDeque::new(),
            uncommitted_bytes: 0,
            submitted: before,
            committed: before,
            synced: before,
            ids: LedgerIdAllocator::begin(0, 1, None, 1, u64::from(u32::MAX)).0,
            sealed_bytes: 0,
            cuts: VecDeque::new(),
            checkpoint_bytes: 0,
            cache: BlockCache::new(config.cache_bytes),
            cold: SortedTableReadCache::new(config.cold_bytes),
            ranges: ByteRangeReadTracker::new(next_seq, config.outline_bytes),
            tables: SortedTableList::default(),
            scheduled: TopicIds::new(),
            loading: BlockReadQueue::default(),
            head: Vec::new(),
            next_beat_ms: 0,
            format: Format::default(),
        }
    }

    /// Sets the random number (nonce) that the write-ahead log requires in every block header. Call this before
    /// appending the first record.
    #[must_use]
    pub fn with_nonce(mut self, nonce: u64) -> Self {
        self.pool =
            BufferPool::with_nonce(self.epoch, nonce, self.open_seq, self.config.pool_bytes);
        self
    }

    /// Returns the storage format version that the shard may write.
    pub fn format(&self) -> Format {
        self.format
    }

    /// Sets [`Self::format`]. The format must not be lowered once the shard has written anything.
    pub fn set_format(&mut self, format: Format) {
        self.format = format;
    }

    /// Makes this log allocate block buffers from the pool that all shards of its event loop thread
    /// share. If there is no such pool yet, this log's pool becomes it.
    pub fn share_buffers(&mut self, of_core: &mut Option<BufferPool>) {
        match of_core {
            Some(pool) => self.pool.share_with(pool),
            None => *of_core = Some(self.pool.clone()),
        }
    }

    /// Copies a record into the open block, first sealing that block if the record does not fit.
    ///
    /// Never fails because the write budget is exhausted, so that acks and cursor changes, which
    /// free memory, always succeed. Publishes check [`Self::is_full`] first.
    ///
    /// # Errors
    /// Returns [`RecordTooLargeError`] if an entry exceeds `max_entry`, or another record exceeds both
    /// `max_entry` and 2 MiB.
    pub fn append(
        &mut self,
        record: &LogRecord<'_>,
    ) -> Result<AppendLocation, RecordTooLargeError> {
        debug_assert!(
            record.feature().is_none_or(|it| self.format.allows(it)),
            "a shard of format {} writes {record:?}",
            self.format
        );
        let mut head = std::mem::take(&mut self.head);
        head.clear();
        record.encode_head(&mut head);
        let max = match record {
            LogRecord::Entry { .. } | LogRecord::Sequenced { .. } => self.config.max_entry,
            _ => self.record_max(),
        };
        let appended =
            self.append_framed(&head, record.payload(), RecordPayloadKind::Unverified, max);
        self.head = head;
        let is_ack = matches!(
            record,
            LogRecord::Acked { .. } | LogRecord::MarkDeleted { .. }
        );
        self.open_acks += u32::from(is_ack && appended.is_ok());
        appended
    }

    /// Returns the maximum payload size in bytes of any record other than a new entry.
    fn record_max(&self) -> usize {
        self.config.max_entry.max(RECORD_MAX)
    }

    /// Like [`Self::append`], specialized for an entry. The entry's bytes are copied exactly once.
    ///
    /// # Errors
    /// Returns [`RecordTooLargeError`] if the entry exceeds `max_entry`.
    #[inline]
    pub fn append_entry(
        &mut self,
        topic: TopicId,
        ledger: i64,
        entry: i64,
        data: &[u8],
    ) -> Result<AppendLocation, RecordTooLargeError> {
        let head = entry_head(topic, ledger, entry);
        self.append_framed(
            &head,
            data,
            RecordPayloadKind::Unverified,
            self.config.max_entry,
        )
    }

    /// Like [`Self::append_entry`], but also stores the producer and sequence id for deduplication.
    ///
    /// # Errors
    /// Returns [`RecordTooLargeError`] if the entry exceeds `max_entry`.
    #[inline]
    pub fn append_sequenced(
        &mut self,
        topic: TopicId,
        at: Position,
        producer: DedupProducerId,
        highest: i64,
        data: &[u8],
    ) -> Result<AppendLocation, RecordTooLargeError> {
        let head = sequenced_head(topic, at, producer, highest);
        self.append_framed(
            &head,
            data,
            RecordPayloadKind::Unverified,
            self.config.max_entry,
        )
    }

    /// Appends an entry, with deduplication fields if `sequence` is given. The entry's own
    /// checksum, if present, must already be verified, because the record's checksum is derived
    /// from it.
    ///
    /// # Errors
    /// Returns [`RecordTooLargeError`] if the entry exceeds `max_entry`.
    #[inline(always)]
    pub fn append_verified(
        &mut self,
        topic: TopicId,
        at: Position,
        sequence: Option<(DedupProducerId, i64)>,
        data: &[u8],
    ) -> Result<AppendLocation, RecordTooLargeError> {
        let (kind, max) = (RecordPayloadKind::VerifiedEntry, self.config.max_entry);
        match sequence {
            Some((id, highest)) => {
                self.append_framed(&sequenced_head(topic, at, id, highest), data, kind, max)
            }
            None => self.append_framed(&entry_head(topic, at.ledger, at.entry), data, kind, max),
        }
    }

    /// Appends a record to the open block, or to a new block if it does not fit. `max` is the
    /// maximum payload size.
    #[inline(always)]
    fn append_framed(
        &mut self,
        head: &[u8],
        payload: &[u8],
        kind: RecordPayloadKind,
        max: usize,
    ) -> Result<AppendLocation, RecordTooLargeError> {
        if let Some(open) = &mut self.open
            && let Some(offset) = open.append_record(head, payload, kind)
        {
            return Ok(AppendLocation {
                seq: self.open_seq,
                offset,
            });
        }
        self.place_in_new(head, payload, kind, max)
    }

    #[cold]
    fn place_in_new(
        &mut self,
        head: &[u8],
        payload: &[u8],
        kind: RecordPayloadKind,
        max: usize,
    ) -> Result<AppendLocation, RecordTooLargeError> {
        let body = head.len().saturating_add(payload.len());
        let whole = padded(body.saturating_add(HEADER_LEN + FRAME_LEN));
        let max = max
            .saturating_add(head.len().clamp(ENTRY_HEAD, SEQUENCED_HEAD))
            .min(BLOCK_LEN_MAX - HEADER_LEN - FRAME_LEN);
        if body > max {
            return Err(RecordTooLargeError { bytes: body, max });
        }
        self.seal();
        let mut open = BlockBuilder::new(&self.pool, self.config.block_bytes.max(whole));
        // Presize the new block: under load it will grow to about the size of the block that is
        // still being written.
        let ahead = self
            .uncommitted
            .back()
            .map_or(0, |block| block.bytes().len());
        let expected = ahead.min(self.config.budget_bytes / 8);
        if expected > whole {
            open.presize(expected);
        }
        let Some(offset) = open.append_record(head, payload, kind) else {
            broken!("a block made for a record of {body} bytes does not take it");
            return Err(RecordTooLargeError { bytes: body, max });
        };
        self.open = Some(open);
        Ok(AppendLocation {
            seq: self.open_seq,
            offset,
        })
    }

    fn seal(&mut self) {
        let Some(open) = self.open.take() else {
            // Nothing was appended since the last block was sealed.
            return;
        };
        invariant!(!open.is_empty(), "block {} has no record", self.open_seq);
        let block = open.seal(self.epoch, self.index, self.open_seq, self.synced);
        self.uncommitted_bytes += block.retained();
        self.sealed_bytes += block.bytes().len() as u64;
        self.ranges.outlines.push(&block);
        self.cache.insert(block.clone(), true);
        self.uncommitted.push_back(block);
        self.open_seq += 1;
        self.open_acks = 0;
        self.check_numbers();
    }

    /// Checks the invariant `synced <= committed <= submitted <= sealed` on the block numbers.
    fn check_numbers(&self) {
        let sealed = self.open_seq - 1;
        invariant!(
            self.synced <= self.committed
                && self.committed <= self.submitted
                && self.submitted <= sealed
                && sealed - self.committed == self.uncommitted.len() as u64,
            "shard {}: synced {}, committed {}, submitted {}, sealed {sealed}, of which {} on their way",
            self.index,
            self.synced,
            self.committed,
            self.submitted,
            self.uncommitted.len()
        );
    }

    /// Returns the number of the open block, or of the next block to be opened. The next record
    /// goes into that block or a later one.
    pub fn open_seq(&self) -> u64 {
        self.open_seq
    }

    /// Finishes (seals) the log block that is being filled, even if the disk is busy, and returns
    /// the number of the last finished block. A checkpoint of the current state covers exactly the
    /// blocks up to that number.
    pub fn seal_open_block(&mut self) -> u64 {
        self.seal();
        let last = self.open_seq - 1;
        if self.cuts.len() >= CUTS_MAX {
            self.cuts.pop_front();
        }
        self.cuts.push_back((last, self.sealed_bytes));
        last
    }

    /// Returns the number of blocks that are submitted but not yet committed.
    fn in_flight(&self) -> usize {
        (self.submitted - self.committed) as usize
    }

    /// Records that all blocks up to `upto` are committed, and those up to `synced` are synced.
    /// `upto` must not decrease or exceed the last submitted block. Block headers declare only
    /// `synced`, so that a torn tail of unsynced writes is not mistaken for damage. `synced` may be
    /// ahead of `upto`, because the first of several batched commit events already sees the log's
    /// newest sync state.
    pub fn commit(&mut self, upto: u64, synced: u64) {
        invariant!(
            (self.committed..=self.submitted).contains(&upto),
            "shard {}: block {upto} is committed; {} was before, {} was submitted",
            self.index,
            self.committed,
            self.submitted
        );
        let upto = upto.clamp(self.committed, self.submitted);
        while let Some(block) = self.uncommitted.pop_front_if(|block| block.seq() <= upto) {
            let seq = block.seq();
            subtract!(
                self.uncommitted_bytes,
                block.retained(),
                "bytes of blocks on their way"
            );
            // Drop this reference first, so that the original buffer is freed if the cache copies
            // the block into less memory.
            drop(block);
            self.cache.unpin(seq);
        }
        self.committed = upto;
        self.synced = self.synced.max(synced.min(upto));
        self.check_numbers();
    }

    /// Commits and syncs all submitted blocks.
    #[cfg(test)]
    pub(super) fn commit_all(&mut self) {
        self.commit(self.submitted, self.submitted);
    }

    /// The last block submitted to be written.
    pub fn submitted(&self) -> u64 {
        self.submitted
    }

    /// The last committed block.
    pub fn committed(&self) -> u64 {
        self.committed
    }

    /// Returns the memory used by all uncommitted blocks including the open block, in bytes.
    pub fn uncommitted_bytes(&self) -> usize {
        self.uncommitted_bytes + self.open.as_ref().map_or(0, BlockBuilder::memory_bytes)
    }

    /// Returns whether the uncommitted blocks have reached their memory budget, so that publishes
    /// must wait.
    pub fn is_full(&self) -> bool {
        self.uncommitted_bytes() >= self.config.budget_bytes
    }

    /// Whether everything appended is committed.
    pub fn is_idle(&self) -> bool {
        self.open.is_none() && self.uncommitted.is_empty()
    }

    /// Size of a segment of the write-ahead log, in bytes.
    pub fn segment_bytes(&self) -> u64 {
        self.config.segment_bytes as u64
    }

    /// Returns the shard's size limits.
    pub fn config(&self) -> &ShardLogConfig {
        &self.config
    }

    /// Returns the log's epoch, a number that increases each time the log is opened.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Reads one entry of a topic. `hint` is the reader's own state, which lets sequential reads
    /// step directly from record to record.
    #[inline(always)]
    pub fn read_entry(
        &mut self,
        ledgers: &TopicLedgerList,
        topic: TopicId,
        at: Position,
        hint: &mut SequentialReadHint,
    ) -> LogEntryReadResult {
        let ours = hint.topic == topic && hint.ledger == at.ledger && hint.entry <= at.entry;
        let (seq, offset, end) = if ours && at.entry < hint.end {
            (hint.seq, hint.offset, hint.end)
        } else {
            let Some(place) = ledgers.locate(at) else {
                return self.missed(ledgers, topic, at, hint);
            };
            let ours = ours && hint.seq == place.seq && hint.offset > place.offset;
            (
                place.seq,
                if ours { hint.offset } else { place.offset },
                place.end,
            )
        };
        let Some((block, found)) = self.cache.find(seq, offset, topic, at) else {
            return self.missed(ledgers, topic, at, hint);
        };
        let Some(found) = found else {
            return LogEntryReadResult::Corrupt;
        };
        *hint = SequentialReadHint {
            topic,
            ledger: at.ledger,
            seq,
            offset: found.next_offset,
            entry: at.entry + 1,
            end,
        };
        LogEntryReadResult::Entry(block.bytes().slice(found.data))
    }

    /// Returns the total size in bytes of all blocks finished (sealed) since the log was opened.
    pub fn sealed_bytes(&self) -> u64 {
        self.sealed_bytes
    }

    /// Returns the number of log bytes written since the last checkpoint, or since the log was
    /// opened.
    pub fn bytes_since_checkpoint(&self) -> u64 {
        let open = self.open.as_ref().map_or(0, |open| open.len() as u64);
        self.sealed_bytes + open - self.checkpoint_bytes
    }

    /// Records that a checkpoint covering block `seq` has been stored. `seq` must be a value
    /// returned by [`Self::seal_open_block`].
    pub fn checkpoint_done(&mut self, seq: u64) {
        if !invariant!(
            seq <= self.committed,
            "shard {}: a checkpoint covers block {seq}, committed is {}",
            self.index,
            self.committed
        ) {
            return;
        }
        while let Some(&(cut, bytes)) = self.cuts.front()
            && cut <= seq
        {
            self.checkpoint_bytes = bytes;
            self.cuts.pop_front();
        }
    }
}

mod config;
#[cfg(test)]
mod faults;
mod lagging;
mod loading;
mod read_hint;
mod room;
mod schedules;
#[cfg(test)]
mod tests;
mod turns;
