//! A cache of the offsets of log blocks within their log segments. A segment has no index, and
//! contains thousands of blocks if writes are not batched on a timer.

use std::cell::RefCell;
use std::collections::BTreeMap;

use crate::format::SegmentRef;

/// The byte offset of every `STRIDE`-th log block of a segment is cached.
pub(super) const STRIDE: u64 = 32;
/// Maximum number of log block offsets that one thread caches. At this limit the cache is cleared,
/// and the block headers of a log segment are scanned again.
const OFFSETS_MAX: usize = 16_384;

/// Identifies a log segment by its shard and the sequence numbers of its first and last log block.
/// The content of a log segment with this key never changes.
type SegmentCacheKey = (u32, u64, u64);

/// The cached byte offsets of log blocks, keyed by log segment and block sequence number.
#[derive(Default)]
pub(super) struct BlockOffsetCache(RefCell<BTreeMap<(SegmentCacheKey, u64), u64>>);

impl BlockOffsetCache {
    /// Returns the cached byte offset in `segment` of log block `seq` or of the nearest earlier
    /// block, or 0 if none is cached.
    pub(super) fn before(&self, shard: u32, segment: &SegmentRef, seq: u64) -> u64 {
        let (name, known) = ((shard, segment.first, segment.last), self.0.borrow());
        known
            .range((name, 0)..=(name, seq))
            .next_back()
            .map_or(0, |(_, offset)| *offset)
    }

    pub(super) fn note(&self, shard: u32, segment: &SegmentRef, seq: u64, offset: u64) {
        if seq.is_multiple_of(STRIDE) {
            let mut known = self.0.borrow_mut();
            if known.len() >= OFFSETS_MAX {
                known.clear();
            }
            known.insert(((shard, segment.first, segment.last), seq), offset);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_begins_near_its_block_and_only_in_its_own_segment() {
        let segment = SegmentRef {
            first: 5,
            last: 1 << 20,
            bytes: 0,
        };
        let offsets = BlockOffsetCache::default();
        (5..100).for_each(|seq| offsets.note(1, &segment, seq, seq * 10));
        assert_eq!(
            [31, 32, 95, 500].map(|seq| offsets.before(1, &segment, seq)),
            [0, 320, 640, 960]
        );
        assert_eq!(offsets.before(2, &segment, 99), 0);
        assert_eq!(
            offsets.before(
                1,
                &SegmentRef {
                    first: 6,
                    ..segment
                },
                99
            ),
            0
        );
        (100..segment.last).for_each(|seq| offsets.note(1, &segment, seq, seq * 10));
        assert!(offsets.0.borrow().len() <= OFFSETS_MAX);
    }
}
