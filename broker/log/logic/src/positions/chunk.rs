//! A single Roaring container, with cached statistics that the `roaring` crate would have to
//! compute by scanning.

use std::sync::Arc;

use roaring::RoaringBitmap;
use vela_base::invariant::invariant;

use crate::RecordDecodeError;
use crate::fields::{BinaryFieldReader, put_len};

/// The last entry offset in a bitmap chunk, which covers 65,536 entries of a ledger.
pub(super) const END: u32 = u16::MAX as u32;
/// Size in bytes of a dense Roaring container, which has one bit per entry offset.
const DENSE_BYTES: u32 = 8192;
/// Tolerance in bytes added to the size at which a Roaring container is converted to a smaller
/// representation. It covers an encoded container's header, and keeps a small container from being
/// converted often.
const SLACK_BYTES: u32 = 64;
/// Memory overhead of a [`BitmapChunk`] in bytes, in addition to the content of its Roaring
/// container.
const OVERHEAD_BYTES: u32 = 256;

/// A Roaring bitmap of entry offsets up to [`END`], covering 65,536 entries of a ledger. The
/// position set drops it when it becomes empty.
#[derive(Clone, Debug)]
pub(super) struct BitmapChunk {
    bits: Arc<RoaringBitmap>,
    pub(super) len: u32,
    pub(super) ranges: u32,
    pub(super) first: u32,
    pub(super) last: u32,
    /// The Roaring container's largest size since it was allocated. Tracked because `roaring` never
    /// releases memory.
    peak_bytes: u32,
}

impl BitmapChunk {
    pub(super) fn new() -> Self {
        Self {
            bits: Arc::default(),
            len: 0,
            ranges: 0,
            first: END,
            last: 0,
            peak_bytes: 0,
        }
    }

    /// Returns the approximate memory use in bytes, or 0 if the bitmap is empty.
    pub(super) fn bytes(&self) -> usize {
        match self.len {
            0 => 0,
            // Add 50%, because a vector that grows by doubling is a third empty on average.
            _ => (OVERHEAD_BYTES + (self.peak_bytes * 3 / 2).min(DENSE_BYTES)) as usize,
        }
    }

    #[inline]
    pub(super) fn contains(&self, offset: u32) -> bool {
        (self.first..=self.last).contains(&offset)
            && (offset == self.last || self.bits.contains(offset))
    }

    pub(super) fn next_present(&self, from: u32) -> Option<u32> {
        (from <= self.last).then(|| self.bits.range(from.max(self.first)..).next())?
    }

    /// Returns the first range of consecutive offsets, ignoring offsets before `from`.
    pub(super) fn range_from(&self, from: u32) -> Option<(u32, u32)> {
        let mut rest = (from <= self.last).then(|| self.bits.range(from.max(self.first)..))?;
        Some(rest.next_range()?.into_inner())
    }

    /// Returns the start of the range of consecutive offsets that contains `offset`.
    pub(super) fn start_of(&self, offset: u32) -> Option<u32> {
        let range = self.bits.range(..=offset).next_range_back()?;
        (*range.end() == offset).then_some(*range.start())
    }

    pub(super) fn count(&self, from: u32, to: u32) -> u64 {
        if from > self.last || to < self.first {
            0
        } else if from <= self.first && self.last <= to {
            self.len.into()
        } else {
            self.bits.range_cardinality(from..=to)
        }
    }

    /// Inserts the offsets `first..=last`. Returns false if a single offset is already present. For
    /// a longer range, the caller must ensure that none is present.
    #[inline]
    pub(super) fn insert_new(&mut self, first: u32, last: u32) -> bool {
        let bits = Arc::make_mut(&mut self.bits);
        if first < last {
            bits.insert_range(first..=last);
        } else if !bits.insert(first) {
            return false;
        }
        self.ranges += 1;
        self.ranges -= u32::from(self.contains(first.wrapping_sub(1)));
        self.ranges -= u32::from(self.contains(last + 1));
        self.len += last - first + 1;
        (self.first, self.last) = (self.first.min(first), self.last.max(last));
        self.compress();
        true
    }

    /// Removes the offsets before `offset`.
    pub(super) fn remove_before(&mut self, offset: u32) {
        if offset > self.last {
            (self.len, self.ranges) = (0, 0);
            return;
        }
        let mut rest = self.bits.range(self.first..);
        while let Some(range) = rest.next_range() {
            if *range.end() >= offset {
                return self.begin_at(offset.max(*range.start()));
            }
            self.ranges -= 1;
        }
    }

    /// Removes the first range, and returns its end.
    pub(super) fn pop_range(&mut self) -> Option<u32> {
        let mut rest = self.bits.range(self.first..);
        let end = *rest.next_range()?.end();
        self.ranges -= 1;
        match rest.next() {
            Some(next) => self.begin_at(next),
            None => self.len = 0,
        }
        Some(end)
    }

    fn begin_at(&mut self, first: u32) {
        self.len -= Arc::make_mut(&mut self.bits).remove_range(self.first..first) as u32;
        self.first = first;
        self.compress();
    }

    /// Converts the container to its smallest representation if that halves its size. `roaring`
    /// does not switch to or from run containers automatically.
    #[inline]
    fn compress(&mut self) {
        self.peak_bytes = self.peak_bytes.max(self.bits.serialized_size() as u32);
        let smallest = (2 * self.len).min(4 * self.ranges);
        if self.peak_bytes > (2 * smallest).min(DENSE_BYTES) + SLACK_BYTES {
            self.reallocate();
        }
    }

    #[cold]
    fn reallocate(&mut self) {
        let mut bits = RoaringBitmap::clone(&self.bits);
        bits.optimize();
        self.peak_bytes = bits.serialized_size() as u32;
        self.bits = Arc::new(bits);
    }

    /// Appends the length and the bytes of Roaring's portable format.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_len(out, self.bits.serialized_size());
        let written = self.bits.serialize_into(out);
        invariant!(written.is_ok(), "a bitmap was not encoded: {written:?}");
    }

    pub(super) fn decode(r: &mut BinaryFieldReader<'_>) -> Result<Self, RecordDecodeError> {
        const DAMAGED: RecordDecodeError = RecordDecodeError::Inconsistent("bitmap of entries");
        let encoded = r.blob()?;
        let mut bytes = encoded;
        let bits = RoaringBitmap::deserialize_from(&mut bytes).map_err(|_| DAMAGED)?;
        let (Some(first), Some(last @ ..=END), []) = (bits.min(), bits.max(), bytes) else {
            return Err(DAMAGED);
        };
        Ok(Self {
            len: bits.len() as u32,
            ranges: count_ranges(&bits, encoded),
            first,
            last,
            peak_bytes: bits.serialized_size() as u32,
            bits: Arc::new(bits),
        })
    }
}

/// Counts the ranges of consecutive offsets in a container. A dense container is counted a word at
/// a time, using the bitmap at the end of its `encoded` form.
fn count_ranges(bits: &RoaringBitmap, encoded: &[u8]) -> u32 {
    let dense = encoded.last_chunk::<{ DENSE_BYTES as usize }>();
    let Some(dense) = dense.filter(|_| bits.statistics().n_bitset_containers == 1) else {
        let mut rest = bits.iter();
        return std::iter::from_fn(|| rest.next_range()).count() as u32;
    };
    let (mut ranges, mut carry) = (0, 0);
    for word in dense.as_chunks().0.iter().copied().map(u64::from_le_bytes) {
        ranges += (word & !(word << 1 | carry)).count_ones();
        carry = word >> 63;
    }
    ranges
}
