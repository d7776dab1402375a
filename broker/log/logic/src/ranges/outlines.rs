//! Block outlines: an in-memory record of the byte ranges that each topic occupies in recent
//! blocks.

use std::collections::VecDeque;
use std::ops::Range;

use crate::block::{Block, HEADER_LEN};
use crate::record::{ENTRY_HEAD, SEQUENCED_HEAD, entry_of};
use crate::sorted::LONG_BYTES;
use crate::{EntryRangeInBlock, TopicId};

/// Each topic's byte ranges in a log block are remembered only if the block's records average at
/// least this many bytes.
const RECORD_MIN: u32 = 512;
/// The fixed cost of one disk request, expressed as an equivalent number of bytes.
const REQUEST_BYTES: u32 = 32 << 10;

#[derive(Copy, Clone, Debug)]
struct ByteRangeCacheBlockInfo {
    salt: u32,
    /// Offset in the block at which its last record ends.
    len: u32,
    /// The total number of runs (consecutive records of one topic) in all earlier blocks, modulo
    /// 2^32.
    runs_before: u32,
    /// The total cost so far of reading single topics' byte ranges from this block: the bytes read,
    /// plus a fixed amount per disk request.
    spent: u32,
}

/// The byte ranges of each topic in the newest blocks, kept within a memory limit.
#[derive(Debug)]
pub(crate) struct TopicByteRangeCache {
    bytes_max: usize,
    first_seq: u64,
    blocks: VecDeque<ByteRangeCacheBlockInfo>,
    /// The topic and start offset of each run of consecutive records of one topic, in block order.
    runs: VecDeque<(TopicId, u32)>,
    runs_dropped: u32,
}

impl TopicByteRangeCache {
    pub(super) fn new(first_seq: u64, bytes_max: usize) -> Self {
        Self {
            bytes_max,
            first_seq,
            blocks: VecDeque::new(),
            runs: VecDeque::new(),
            runs_dropped: 0,
        }
    }

    /// Returns the memory use in bytes.
    pub(crate) fn bytes(&self) -> usize {
        memory(self.blocks.capacity(), self.runs.capacity())
    }

    /// Records the per-topic byte ranges of the shard's next block.
    pub(crate) fn push(&mut self, block: &Block) {
        if self.bytes_max == 0 {
            return;
        }
        let header = block.header();
        self.blocks.push_back(ByteRangeCacheBlockInfo {
            salt: header.salt,
            len: HEADER_LEN as u32 + header.payload_len,
            runs_before: self.runs_dropped.wrapping_add(self.runs.len() as u32),
            spent: 0,
        });
        if header.records <= header.payload_len / RECORD_MIN {
            let mut last = None;
            self.runs
                .extend(block.records().filter_map(|(offset, body)| {
                    let (topic, _) = entry_of(block.bytes().get(body)?)?;
                    (last.replace(topic) != Some(topic)).then_some((topic, offset))
                }));
        }
        // Use only half of the limit, because the queues grow by doubling.
        while memory(self.blocks.len(), self.runs.len()) > self.bytes_max / 2 {
            self.forget_before(self.first_seq + 1);
        }
    }

    pub(crate) fn forget_before(&mut self, seq: u64) {
        let count = (seq.saturating_sub(self.first_seq) as usize).min(self.blocks.len());
        let runs = self.first_run(count);
        self.blocks.drain(..count);
        self.runs.drain(..runs);
        self.first_seq += count as u64;
        self.runs_dropped = self.runs_dropped.wrapping_add(runs as u32);
        if self.bytes()
            > self
                .bytes_max
                .min(4 * memory(self.blocks.len(), self.runs.len()))
        {
            self.blocks.shrink_to(self.blocks.len() * 3 / 2);
            self.runs.shrink_to(self.runs.len() * 3 / 2);
        }
    }

    fn first_run(&self, index: usize) -> usize {
        let block = self.blocks.get(index);
        block.map_or(self.runs.len(), |it| {
            it.runs_before.wrapping_sub(self.runs_dropped) as usize
        })
    }

    fn index(&self, seq: u64) -> Option<usize> {
        usize::try_from(seq.checked_sub(self.first_seq)?).ok()
    }

    /// Disables reads of individual topics' byte ranges for block `seq`, so that it is always read
    /// whole.
    pub(super) fn give_up(&mut self, seq: u64) {
        if let Some(outline) = self.index(seq).and_then(|it| self.blocks.get_mut(it)) {
            outline.spent = u32::MAX;
        }
    }

    /// Returns a block's checksum seed (salt) and the byte ranges in it that hold `extent`, which
    /// is `count` consecutive entries of one topic. `next` is the topic's next extent.
    ///
    /// Returns `None` if the block should be read whole. That is the case once range reads have
    /// cost as much as a whole read, because the block then has many readers and one read serves
    /// them all.
    pub(super) fn take_ranges(
        &mut self,
        topic: TopicId,
        (extent, count): (&EntryRangeInBlock, u32),
        next: Option<&EntryRangeInBlock>,
    ) -> Option<(u32, Vec<Range<u32>>)> {
        let index = self
            .index(extent.seq)
            .filter(|it| *it < self.blocks.len())?;
        let runs = self
            .runs
            .range(self.first_run(index)..self.first_run(index + 1));
        let outline = self.blocks.get_mut(index)?;
        let mut end = next
            .filter(|it| it.seq == extent.seq)
            .map_or(outline.len, |it| it.offset);
        if count == 1 {
            end = end.min(extent.offset + extent.bytes + (SEQUENCED_HEAD - ENTRY_HEAD) as u32);
        }
        let mut ranges = Vec::new();
        if count == 1 || runs.len() == 0 {
            ranges.push(extent.offset..end);
        } else {
            let ends = runs.clone().skip(1).map(|run| run.1).chain([end]);
            let own = runs.zip(ends).filter(|(run, _)| run.0 == topic);
            let own = own.map(|(run, to)| run.1.max(extent.offset)..to.min(end));
            ranges.extend(own.filter(|range| !range.is_empty()));
        }
        let costs = ranges.iter().map(|it| it.end - it.start + REQUEST_BYTES);
        let cost = costs.fold(0, u32::saturating_add);
        let is_long = extent.bytes >= LONG_BYTES && cost / 3 < extent.bytes;
        // For a topic with many bytes in the block, reading only its ranges beats a whole read. So
        // count half the bytes, which lets two readers read all such topics that way.
        let cost = if is_long { extent.bytes / 2 } else { cost };
        let spent = outline.spent.checked_add(cost);
        outline.spent = spent.filter(|it| *it <= outline.len + REQUEST_BYTES)?;
        Some((outline.salt, ranges))
    }
}

fn memory(blocks: usize, runs: usize) -> usize {
    blocks * size_of::<ByteRangeCacheBlockInfo>() + runs * size_of::<(TopicId, u32)>()
}
