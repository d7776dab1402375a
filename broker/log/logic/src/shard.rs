//! The writing side of a shard: appends records to the open block, submits blocks to be written, and reads entries
//! back.
//!
//! A shard does no IO. The runtime takes blocks from [`ShardLog::next_write`] and reports their commit to
//! [`ShardLog::acknowledge`]. It takes block numbers from [`ShardLog::take_reads`] and passes each outcome to
//! [`ShardLog::loaded`].

use std::collections::VecDeque;

use bytes::Bytes;
use vela_codec::entry::MAGIC_CHECKSUM;

use self::config::RECORD_MAX;
pub use self::config::ShardConfig;
use self::loading::Loading;
pub use self::loading::READS_MAX;
pub use self::room::{ReadRoom, probable_len};
pub use self::turns::{WORTH_A_WRITE, WRITE_WINDOW_MAX};
use super::cache::BlockCache;
use super::idle::TopicIds;
use super::ids::LedgerIds;
use super::ranges::RangeReads;
use super::record::{ENTRY_HEAD, Record, SEQUENCED_HEAD, TopicId, entry_head, sequenced_head};
use super::sequences::SequenceId;
use super::sorted::{ColdCache, Tables};
use super::{Ledgers, Position};
use crate::Format;
use crate::block::{
    BLOCK_LEN_MAX, Block, BlockBuilder, BufferPool, FRAME_LEN, HEADER_LEN, Verified, padded,
};
use vela_base::invariant::{broken, invariant, subtract};

/// Cuts remembered for [`ShardLog::bytes_since_checkpoint`].
const CUTS_MAX: usize = 4;
/// For a shorter entry, a second pass is quicker than combining checksums.
const COMBINED_MIN: usize = 8 << 10;

/// The location of an appended record.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct Appended {
    /// The block's number. The record is committed when the block is.
    pub seq: u64,
    /// Where in the block the record begins, bytes.
    pub offset: u32,
}

/// A record above the shard's limit. Nothing was appended.
#[derive(Copy, Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "a log record of {bytes} bytes is larger than the limit of {max} bytes: raise maxMessageSize or send less at once"
)]
pub struct TooLarge {
    /// The record's size.
    pub bytes: usize,
    /// The limit.
    pub max: usize,
}

/// The outcome of reading an entry.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Read {
    /// The entry as published, a slice of its block.
    Entry(Bytes),
    /// The entry is not in memory and will be read; try again when [`ShardLog::take_woken`] names its topic. An entry of the open
    /// block is a miss too: only committed entries should be read.
    Miss,
    /// There is no such entry (any more).
    Gone,
    /// The block is damaged, or the entry is not where it should be.
    Corrupt,
}

/// Where the last read of a reader ended; makes reading in order cheap. One per reader, [`Default`] at first.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub struct ReadHint {
    topic: TopicId,
    ledger: i64,
    seq: u64,
    /// Where the record after the last one read begins.
    offset: u32,
    /// The entry after the last one read.
    entry: i64,
    /// Entries below this one are in the same block.
    end: i64,
}

impl ReadHint {
    /// The block of the last entry read; `None` if that entry was read without its block, or there was none.
    #[inline]
    pub fn block(&self) -> Option<u64> {
        (self.seq > 0).then_some(self.seq)
    }

    /// That of a reader which has got this entry without its block.
    fn after(topic: TopicId, at: Position) -> Self {
        Self {
            topic,
            ledger: at.ledger,
            entry: at.entry + 1,
            ..Self::default()
        }
    }

    /// Whether the reader goes on in order, if it reads this one next.
    fn leads_to(&self, topic: TopicId, at: Position, skipped_max: i64) -> bool {
        let is_near = (self.entry..=self.entry + skipped_max).contains(&at.entry);
        let is_next = (self.ledger == at.ledger && is_near) || at.entry == 0;
        self.topic == topic && self.entry > 0 && is_next
    }
}

/// The writing side of one shard, and its blocks in memory.
#[derive(Debug)]
pub struct ShardLog {
    index: u32,
    epoch: u64,
    config: ShardConfig,
    pool: BufferPool,
    open: Option<BlockBuilder>,
    /// Number of the open block, or of the next one.
    open_seq: u64,
    /// Sealed and not committed: all blocks after `committed` and before `open_seq`.
    uncommitted: VecDeque<Block>,
    uncommitted_bytes: usize,
    /// The last block submitted to be written.
    submitted: u64,
    committed: u64,
    /// The last block that headers may call synced. It lags `committed` when writes are not synced.
    synced: u64,
    /// The source of the shard's ledger ids.
    pub ids: LedgerIds,
    /// Bytes of all blocks ever sealed here.
    sealed_bytes: u64,
    /// Block number and `sealed_bytes` at the last cuts.
    cuts: VecDeque<(u64, u64)>,
    checkpoint_bytes: u64,
    cache: BlockCache,
    cold: ColdCache,
    ranges: RangeReads,
    tables: Tables,
    /// See [`Self::scheduled`].
    scheduled: TopicIds,
    loading: Loading,
    head: Vec<u8>,
    next_beat_ms: u64,
    format: Format,
}

impl ShardLog {
    /// The shard `index` in `epoch`, whose next block is number `next_seq` (from 1); all earlier blocks are committed.
    /// Its ledgers have ids from 1 on: set [`ids`](Self::ids) where there are other shards, or were other starts.
    pub fn new(index: u32, epoch: u64, next_seq: u64, config: ShardConfig) -> Self {
        invariant!(next_seq > 0, "shard {index} begins with block 0");
        let before = next_seq.saturating_sub(1);
        Self {
            index,
            epoch,
            config,
            pool: BufferPool::new(epoch, config.pool_bytes),
            open: None,
            open_seq: next_seq,
            uncommitted: VecDeque::new(),
            uncommitted_bytes: 0,
            submitted: before,
            committed: before,
            synced: before,
            ids: LedgerIds::begin(0, 1, None, 1, u64::from(u32::MAX)).0,
            sealed_bytes: 0,
            cuts: VecDeque::new(),
            checkpoint_bytes: 0,
            cache: BlockCache::new(config.cache_bytes),
            cold: ColdCache::new(config.cold_bytes),
            ranges: RangeReads::new(next_seq, config.outline_bytes),
            tables: Tables::default(),
            scheduled: TopicIds::new(),
            loading: Loading::default(),
            head: Vec::new(),
            next_beat_ms: 0,
            format: Format::default(),
        }
    }

    /// Has the blocks carry the nonce that the write-ahead log requires. To be called before the first record.
    #[must_use]
    pub fn with_nonce(mut self, nonce: u64) -> Self {
        self.pool =
            BufferPool::with_nonce(self.epoch, nonce, self.open_seq, self.config.pool_bytes);
        self
    }

    /// What the shard may write.
    pub fn format(&self) -> Format {
        self.format
    }

    /// Sets [`Self::format`]. It must not fall once the shard has written.
    pub fn set_format(&mut self, format: Format) {
        self.format = format;
    }

    /// Takes the memory for further blocks from the idle buffers of its core. A core without any adopts this log's.
    pub fn share_buffers(&mut self, of_core: &mut Option<BufferPool>) {
        match of_core {
            Some(pool) => self.pool.share_with(pool),
            None => *of_core = Some(self.pool.clone()),
        }
    }

    /// Copies a record into the open block; seals the block before if it has no room left.
    ///
    /// Never refuses for a full budget, so that acks and cursor changes, which free memory, always succeed. Publishes
    /// check [`Self::is_full`] first.
    ///
    /// # Errors
    /// [`TooLarge`] above `max_entry` and 2 MiB.
    pub fn append(&mut self, record: &Record<'_>) -> Result<Appended, TooLarge> {
        debug_assert!(
            record.feature().is_none_or(|it| self.format.allows(it)),
            "a shard of format {} writes {record:?}",
            self.format
        );
        let mut head = std::mem::take(&mut self.head);
        head.clear();
        record.encode_head(&mut head);
        let max = match record {
            Record::Entry { .. } | Record::Sequenced { .. } => self.config.max_entry,
            _ => self.record_max(),
        };
        let appended = self.place(&head, record.payload(), Verified::default(), max);
        self.head = head;
        appended
    }

    /// The largest payload of a record that is no new entry, bytes.
    fn record_max(&self) -> usize {
        self.config.max_entry.max(RECORD_MAX)
    }

    /// [`Self::append`] of an entry: its bytes are copied once, here.
    ///
    /// # Errors
    /// [`TooLarge`] above `max_entry`.
    #[inline]
    pub fn append_entry(
        &mut self,
        topic: TopicId,
        ledger: i64,
        entry: i64,
        data: &[u8],
    ) -> Result<Appended, TooLarge> {
        let head = entry_head(topic, ledger, entry);
        self.place(&head, data, Verified::default(), self.config.max_entry)
    }

    /// [`Self::append_entry`] with the sequence id that deduplication remembers.
    ///
    /// # Errors
    /// [`TooLarge`] above `max_entry`.
    #[inline]
    pub fn append_sequenced(
        &mut self,
        topic: TopicId,
        at: Position,
        producer: SequenceId,
        highest: i64,
        data: &[u8],
    ) -> Result<Appended, TooLarge> {
        let head = sequenced_head(topic, at, producer, highest);
        self.place(&head, data, Verified::default(), self.config.max_entry)
    }

    /// Either of these for an entry whose own checksum, if it has one, is known to match. The record's is derived from it.
    ///
    /// # Errors
    /// [`TooLarge`] above `max_entry`.
    #[inline]
    pub fn append_verified(
        &mut self,
        topic: TopicId,
        at: Position,
        sequence: Option<(SequenceId, i64)>,
        data: &[u8],
    ) -> Result<Appended, TooLarge> {
        let (mut tail, max) = (Verified::default(), self.config.max_entry);
        if data.len() >= COMBINED_MIN
            && let Some(rest) = data.strip_prefix(&MAGIC_CHECKSUM.to_be_bytes())
            && let Some((crc, covered)) = rest.split_first_chunk()
        {
            (tail.len, tail.crc) = (covered.len() as u32, u32::from_be_bytes(*crc));
        }
        match sequence {
            Some((id, highest)) => {
                self.place(&sequenced_head(topic, at, id, highest), data, tail, max)
            }
            None => self.place(&entry_head(topic, at.ledger, at.entry), data, tail, max),
        }
    }

    /// `max` is the largest payload.
    #[inline]
    fn place(
        &mut self,
        head: &[u8],
        payload: &[u8],
        tail: Verified,
        max: usize,
    ) -> Result<Appended, TooLarge> {
        if let Some(open) = &mut self.open
            && let Some(offset) = open.append_verified(&[head, payload], tail)
        {
            return Ok(Appended {
                seq: self.open_seq,
                offset,
            });
        }
        self.place_in_new(head, payload, tail, max)
    }

    #[cold]
    fn place_in_new(
        &mut self,
        head: &[u8],
        payload: &[u8],
        tail: Verified,
        max: usize,
    ) -> Result<Appended, TooLarge> {
        let body = head.len().saturating_add(payload.len());
        let whole = padded(body.saturating_add(HEADER_LEN + FRAME_LEN));
        let max = max
            .saturating_add(head.len().clamp(ENTRY_HEAD, SEQUENCED_HEAD))
            .min(BLOCK_LEN_MAX - HEADER_LEN - FRAME_LEN);
        if body > max {
            return Err(TooLarge { bytes: body, max });
        }
        self.seal();
        let mut open = BlockBuilder::new(&self.pool, self.config.block_bytes.max(whole));
        // Under load a block gets about as large as the one that is still being written.
        let ahead = self
            .uncommitted
            .back()
            .map_or(0, |block| block.bytes().len());
        let expected = ahead.min(self.config.budget_bytes / 8);
        if expected > whole {
            open.presize(expected);
        }
        let Some(offset) = open.append_verified(&[head, payload], tail) else {
            broken!("a block made for a record of {body} bytes does not take it");
            return Err(TooLarge { bytes: body, max });
        };
        self.open = Some(open);
        Ok(Appended {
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
        self.check_numbers();
    }

    /// Verifies the order of the block numbers.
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

    /// The number of the block that is open, or opens next: the next record goes there, or into a later one.
    pub fn open_seq(&self) -> u64 {
        self.open_seq
    }

    /// Seals the open block even if the disk is busy, and returns the number of the last sealed block. A checkpoint
    /// that covers that number holds the state of this moment.
    pub fn cut(&mut self) -> u64 {
        self.seal();
        let last = self.open_seq - 1;
        if self.cuts.len() >= CUTS_MAX {
            self.cuts.pop_front();
        }
        self.cuts.push_back((last, self.sealed_bytes));
        last
    }

    /// Blocks that are submitted and not committed.
    fn in_flight(&self) -> usize {
        (self.submitted - self.committed) as usize
    }

    /// Notes that all blocks up to `upto` are committed and those up to `synced` are synced. `upto` never decreases or
    /// exceeds the last submitted block. Block headers claim only `synced`, so that a torn end is not taken for damage
    /// where writes are not synced. `synced` may be ahead of `upto`: of several outcomes that arrive at once, the first
    /// sees the newest state of the log.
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
            // The cache may compact the block, and this is the last other reference to its memory.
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

    /// Memory of all uncommitted blocks, the open one included, in bytes.
    pub fn uncommitted_bytes(&self) -> usize {
        self.uncommitted_bytes + self.open.as_ref().map_or(0, BlockBuilder::retained)
    }

    /// Whether publishes must wait.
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

    /// The shard's sizes.
    pub fn config(&self) -> &ShardConfig {
        &self.config
    }

    /// The epoch.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Reads one entry of a topic. `hint` is the reader's own; reads in order then step from record to record.
    #[inline]
    pub fn read_entry(
        &mut self,
        ledgers: &Ledgers,
        topic: TopicId,
        at: Position,
        hint: &mut ReadHint,
    ) -> Read {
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
            return Read::Corrupt;
        };
        *hint = ReadHint {
            topic,
            ledger: at.ledger,
            seq,
            offset: found.next_offset,
            entry: at.entry + 1,
            end,
        };
        Read::Entry(block.bytes().slice(found.data))
    }

    /// Bytes of all blocks sealed since the start.
    pub fn sealed_bytes(&self) -> u64 {
        self.sealed_bytes
    }

    /// Bytes of log written since the last checkpoint, or since this shard began.
    pub fn bytes_since_checkpoint(&self) -> u64 {
        let open = self.open.as_ref().map_or(0, |open| open.len() as u64);
        self.sealed_bytes + open - self.checkpoint_bytes
    }

    /// A checkpoint covering block `seq`, a number that [`Self::cut`] returned, is on disk.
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
mod room;
mod schedules;
#[cfg(test)]
mod tests;
mod turns;
