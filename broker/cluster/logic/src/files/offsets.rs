//! Where blocks begin in their segments. A segment has no index, and without a beat it has thousands of blocks.

use std::cell::RefCell;
use std::collections::BTreeMap;

use crate::format::SegmentRef;

/// The offset of one in so many blocks is kept.
pub(super) const STRIDE: u64 = 32;
/// Offsets that one thread keeps. It then begins anew, and walks the headers of a segment once more.
const OFFSETS_MAX: usize = 16_384;

/// A shard, and the first and the last block of a segment: its name, which never gets a second content.
type Name = (u32, u64, u64);

/// By segment and block.
#[derive(Default)]
pub(super) struct Offsets(RefCell<BTreeMap<(Name, u64), u64>>);

impl Offsets {
    /// The offset of this block or of an earlier one.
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
        let offsets = Offsets::default();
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
