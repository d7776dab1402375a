//! The in-memory cache of log blocks: uncommitted blocks, and recently used committed blocks.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::mem::size_of;
use std::ops::Range;

use roaring::RoaringBitmap;
use rustc_hash::FxHashMap;

use super::Position;
use super::record::{TopicId, entry_data, entry_of};
use crate::block::{Block, FRAME_LEN, HEADER_LEN, u32_at};
use vela_base::invariant::{broken, invariant, subtract};

/// Number of records that an entry lookup scans linearly before it builds and uses an index of the
/// cached block's entries.
const SCAN_MAX: usize = 64;
/// Number of records that an entry lookup scans linearly if the cached block already has an index
/// of its entries.
const SCAN_INDEXED: usize = 4;

/// Memory overhead per cached block, in bytes: its slots in the hash table (which may be half
/// empty) and in the eviction queue, its reference count, and allocator overhead. For a block with
/// one small entry this exceeds the block's own size.
pub(super) const SLOT_COST: usize = 2 * size_of::<(u64, CachedBlock)>() + 2 * size_of::<u64>() + 48;
/// The hash table is never shrunk below this number of slots.
const SLOTS_MIN: usize = 1024;
/// The extra capacity that the block cache gains from repeated disk reads shrinks by one byte for
/// every `RELAX_PART` bytes committed to the log.
const RELAX_PART: usize = 8;
/// Maximum number of blocks that the cache remembers as having been read from disk, to detect
/// repeated reads. The set is cleared when it is full.
const READ_BACK_MAX: u64 = 16_384;

/// The topic and position of an entry, and the offset of its record in the block.
type EntryOffsetInBlock = (TopicId, Position, u32);

/// An entry found in a block.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct EntryBytesInBlock {
    /// The entry's bytes in the block.
    pub(super) data: Range<usize>,
    /// Offset of the next record in the block.
    pub(super) next_offset: u32,
}

/// A block in the cache.
#[derive(Debug)]
pub(super) struct CachedBlock {
    pub(super) block: Block,
    /// A sorted index of the block's entries, built once a lookup has had to scan many records.
    /// Without it, a block shared by many topics would be scanned in full for each topic.
    index: Vec<EntryOffsetInBlock>,
    pinned: bool,
    /// The second-chance flag: whether the block was added or read since it was last considered for
    /// eviction.
    used: bool,
}

impl CachedBlock {
    fn bytes(&self) -> usize {
        SLOT_COST + self.block.retained() + self.index.capacity() * size_of::<EntryOffsetInBlock>()
    }

    /// The body of the record whose frame begins at `offset`.
    #[inline]
    fn body(&self, offset: u32) -> Option<Range<usize>> {
        let bytes = self.block.bytes();
        let end = bytes
            .len()
            .min(HEADER_LEN + self.block.payload_len() as usize);
        let start = (offset as usize)
            .checked_add(FRAME_LEN)
            .filter(|start| *start <= end)?;
        let stop = start.checked_add(u32_at(bytes, offset as usize) as usize)?;
        (offset as usize >= HEADER_LEN && stop <= end).then_some(start..stop)
    }

    /// Scans for an entry in the record at `offset` and in the next `steps` records.
    #[inline(always)]
    fn scan(
        &self,
        mut offset: u32,
        steps: usize,
        topic: TopicId,
        at: Position,
    ) -> Option<EntryBytesInBlock> {
        for _ in 0..=steps {
            let body = self.body(offset)?;
            offset = u32::try_from(body.end).ok()?;
            if let Some(begin) = self
                .block
                .bytes()
                .get(body.clone())
                .and_then(|bytes| entry_data(bytes, topic, at))
            {
                return Some(EntryBytesInBlock {
                    data: body.start + begin..body.end,
                    next_offset: offset,
                });
            }
        }
        None
    }

    #[cold]
    fn make_index(&mut self) {
        let bytes = self.block.bytes();
        let places = self.block.records().filter_map(|(offset, body)| {
            let (topic, at) = entry_of(bytes.get(body)?)?;
            Some((topic, at, offset))
        });
        self.index = places.collect();
        self.index.sort_unstable();
        self.index.shrink_to_fit();
    }

    fn look_up(&self, topic: TopicId, at: Position) -> Option<EntryBytesInBlock> {
        let place = self
            .index
            .partition_point(|place| (place.0, place.1) < (topic, at));
        let offset = self
            .index
            .get(place)
            .filter(|place| (place.0, place.1) == (topic, at))?
            .2;
        self.scan(offset, 0, topic, at)
    }

    /// Looks up an entry in a block salvaged from damage. Its offsets differ from the stored
    /// block's, so no usable next offset is returned.
    #[cold]
    fn look_up_salvaged(&self, topic: TopicId, at: Position) -> Option<EntryBytesInBlock> {
        Some(EntryBytesInBlock {
            next_offset: HEADER_LEN as u32,
            ..self.look_up(topic, at)?
        })
    }
}

/// A cache of log blocks by block number. Uncommitted blocks are pinned. Committed blocks are
/// evicted with the second-chance algorithm to stay within a byte limit. The newest block is kept
/// regardless of its size, so that its reader can be served.
#[derive(Debug)]
pub struct BlockCache {
    slots: FxHashMap<u64, CachedBlock>,
    /// The numbers of the evictable blocks, with the next eviction candidate first.
    queue: VecDeque<u64>,
    bytes: usize,
    /// The part of `bytes` that pinned (uncommitted) blocks use. It does not count against
    /// `bytes_max`.
    pinned_bytes: usize,
    bytes_max: usize,
    /// Extra capacity in bytes beyond `bytes_max`, granted when blocks are read from disk
    /// repeatedly.
    growth: usize,
    /// The low 32 bits of the numbers of the blocks that were read from disk.
    read_back: RoaringBitmap,
}

impl BlockCache {
    /// Creates an empty cache with a limit of `bytes_max` bytes, not counting pinned blocks and the
    /// newest block.
    pub fn new(bytes_max: usize) -> Self {
        Self {
            slots: FxHashMap::default(),
            queue: VecDeque::new(),
            bytes: 0,
            pinned_bytes: 0,
            bytes_max,
            growth: 0,
            read_back: RoaringBitmap::new(),
        }
    }

    /// Adds a block to the cache. A `pinned` (uncommitted) block is not evicted until
    /// [`Self::unpin`].
    pub fn insert(&mut self, block: Block, pinned: bool) {
        let seq = block.seq();
        if !invariant!(
            !self.slots.contains_key(&seq),
            "block {seq} comes into the cache twice"
        ) {
            return;
        }
        let mut slot = CachedBlock {
            block,
            index: Vec::new(),
            pinned,
            used: true,
        };
        if slot.block.is_salvaged() {
            slot.make_index();
        }
        self.bytes += slot.bytes();
        if pinned {
            self.pinned_bytes += slot.bytes();
        }
        self.slots.insert(seq, slot);
        if !pinned {
            self.queue.push_back(seq);
        }
        self.evict();
    }

    /// Allows a block's eviction once it is committed. A small block is copied into less memory,
    /// because it no longer needs an aligned buffer for writing.
    pub fn unpin(&mut self, seq: u64) {
        let Some(slot) = self.slots.get_mut(&seq).filter(|slot| slot.pinned) else {
            broken!("block {seq} is committed, and the cache does not keep it for that");
            return;
        };
        slot.pinned = false;
        subtract!(self.pinned_bytes, slot.bytes(), "bytes of pinned blocks");
        subtract!(self.bytes, slot.bytes(), "bytes of the cache");
        if let Some(small) = slot.block.compact() {
            slot.block = small;
        }
        let bytes = slot.bytes();
        self.bytes += bytes;
        self.queue.push_back(seq);
        self.relax(bytes / RELAX_PART);
        self.evict();
    }

    /// Whether the block is cached.
    pub fn contains(&self, seq: u64) -> bool {
        self.slots.contains_key(&seq)
    }

    /// Returns the memory in bytes of all cached blocks, committed or not, including their entry
    /// indexes and hash table slots.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the part of [`Self::bytes`] that committed blocks use.
    pub fn committed_bytes(&self) -> usize {
        invariant!(
            self.pinned_bytes <= self.bytes,
            "of {} bytes of the cache {} are of pinned blocks",
            self.bytes,
            self.pinned_bytes
        );
        self.bytes.saturating_sub(self.pinned_bytes)
    }

    /// Returns the memory used by the hash table and the eviction queue, in bytes.
    #[cfg(test)]
    pub(super) fn table_bytes(&self) -> usize {
        self.slots.capacity() * 8 / 7 * (size_of::<(u64, CachedBlock)>() + 1)
            + self.queue.capacity() * size_of::<u64>()
    }

    /// Number of cached blocks.
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Whether no block is cached.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Looks up block `seq` and the entry at `at` in it, searching from the record at `offset`
    /// first and then the whole block. Returns `None` if the block is not cached.
    #[inline(always)]
    pub(super) fn find(
        &mut self,
        seq: u64,
        offset: u32,
        topic: TopicId,
        at: Position,
    ) -> Option<(&Block, Option<EntryBytesInBlock>)> {
        let slot = self.slots.get_mut(&seq)?;
        slot.used = true;
        let steps = if slot.index.is_empty() {
            SCAN_MAX
        } else if slot.block.is_salvaged() {
            return Some((&slot.block, slot.look_up_salvaged(topic, at)));
        } else {
            SCAN_INDEXED
        };
        let mut found = slot.scan(offset, steps, topic, at);
        if found.is_none() {
            if slot.index.is_empty() {
                slot.make_index();
                let index = slot.index.capacity() * size_of::<EntryOffsetInBlock>();
                self.bytes += index;
                if slot.pinned {
                    self.pinned_bytes += index;
                }
            }
            found = slot.look_up(topic, at);
        }
        Some((&slot.block, found))
    }

    /// Evicts all blocks that were salvaged from damaged blocks.
    pub(super) fn evict_salvaged(&mut self) {
        for (_, slot) in self.slots.extract_if(|_, slot| slot.block.is_salvaged()) {
            subtract!(self.bytes, slot.bytes(), "bytes of the cache");
        }
        self.queue.retain(|seq| self.slots.contains_key(seq));
    }

    /// Adds a block that was read from disk. If the block was read before, the cache's capacity
    /// grows by its size, up to `growth_max` in total. A single pass over a backlog would gain
    /// nothing from more memory.
    pub(super) fn insert_read(&mut self, block: Block, growth_max: usize) {
        if self.read_back.len() >= READ_BACK_MAX {
            self.read_back.clear();
        }
        if growth_max > 0 && !self.read_back.insert(block.seq() as u32) {
            self.growth = growth_max.min(self.growth + SLOT_COST + block.retained());
        }
        self.insert(block, false);
    }

    fn relax(&mut self, bytes: usize) {
        self.growth = self.growth.saturating_sub(bytes);
    }

    fn evict(&mut self) {
        self.evict_to(self.bytes_max + self.growth, 1);
    }

    /// Evicts up to `bytes` of committed blocks, the least recently read first. Returns the bytes evicted.
    pub fn shrink(&mut self, bytes: usize) -> usize {
        let before = self.committed_bytes();
        self.relax(bytes);
        self.evict_to(before.saturating_sub(bytes), 0);
        self.check();
        before - self.committed_bytes()
    }

    /// Verifies the byte counts. It is costly, so it runs only on rare paths and with debug assertions.
    fn check(&self) {
        if cfg!(debug_assertions) {
            let sum = |pinned: bool| {
                let slots = self.slots.values().filter(|slot| slot.pinned == pinned);
                slots.map(CachedBlock::bytes).sum::<usize>()
            };
            let (pinned, others) = (sum(true), sum(false));
            invariant!(
                (pinned, pinned + others) == (self.pinned_bytes, self.bytes),
                "blocks take {pinned} bytes pinned and {others} others; the cache counts {} and {} in all",
                self.pinned_bytes,
                self.bytes
            );
        }
    }

    /// Evicts until committed blocks take at most `bytes_max`, or only `left` of them remain.
    fn evict_to(&mut self, bytes_max: usize, left: usize) {
        // The loop terminates: each iteration evicts a block or clears its second-chance flag, and
        // only reads set that flag again.
        while self.committed_bytes() > bytes_max
            && self.queue.len() > left
            && let Some(seq) = self.queue.pop_front()
        {
            let Entry::Occupied(mut slot) = self.slots.entry(seq) else {
                broken!("block {seq} is to be evicted, and is not in the cache");
                continue;
            };
            if std::mem::take(&mut slot.get_mut().used) {
                self.queue.push_back(seq);
            } else {
                let slot = slot.remove();
                invariant!(
                    !slot.pinned,
                    "block {seq} is evicted on its way to the disk"
                );
                subtract!(self.bytes, slot.bytes(), "bytes of the cache");
            }
        }
        let places = self.slots.len().saturating_mul(4).max(SLOTS_MIN);
        if self.slots.capacity() > places {
            self.slots.shrink_to(places / 2);
            self.queue.shrink_to(places / 2);
        }
    }
}
