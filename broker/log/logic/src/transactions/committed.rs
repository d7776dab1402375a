//! The sequence numbers of a coordinator's committed transactions, stored as ranges in the order of
//! their most recent commits.
//!
//! This is not numeric order, because a long-running transaction has a low number and its client
//! may ask for the outcome right after the commit. It is close to numeric order, though, so a
//! delta-encoded range takes about two bytes, and few of the encoded groups of ranges can contain a
//! given number.

use std::collections::VecDeque;

use crate::RecordDecodeError;
use crate::fields::{BinaryFieldReader, put_blob, put_varint, take_varint};

/// Maximum number of ranges of committed transaction numbers per [`EncodedTxnIdRanges`]. An update
/// rewrites one whole `EncodedTxnIdRanges`.
const BLOCK_RANGES: usize = 128;

/// An inclusive range of transaction numbers.
type TxnSequenceRange = (u64, u64);

#[derive(Clone, Debug, Default)]
struct EncodedTxnIdRanges {
    /// Two varints per range: its zigzag-encoded distance from the previous range, and its length
    /// minus one.
    bytes: Vec<u8>,
    ranges: usize,
    /// The last transaction number of the newest range in this group of ranges.
    newest: u64,
    /// The lowest and highest transaction number in this group of ranges.
    span: Option<TxnSequenceRange>,
}

fn unpack(bytes: &mut &[u8], before: &mut u64) -> Option<TxnSequenceRange> {
    let zigzag = take_varint(bytes)?;
    let first = before.wrapping_add((zigzag >> 1) ^ (zigzag & 1).wrapping_neg());
    *before = first.wrapping_add(take_varint(bytes)?);
    Some((first, *before))
}

impl EncodedTxnIdRanges {
    fn push(&mut self, (first, last): TxnSequenceRange) {
        let distance = first.wrapping_sub(self.newest).cast_signed();
        put_varint(
            &mut self.bytes,
            ((distance << 1) ^ (distance >> 63)).cast_unsigned(),
        );
        put_varint(&mut self.bytes, last.wrapping_sub(first));
        let (lowest, highest) = self.span.unwrap_or((first, last));
        self.span = Some((lowest.min(first), highest.max(last)));
        (self.newest, self.ranges) = (last, self.ranges + 1);
    }

    fn iter(&self) -> impl Iterator<Item = TxnSequenceRange> {
        let (mut bytes, mut before) = (&*self.bytes, 0);
        std::iter::from_fn(move || unpack(&mut bytes, &mut before))
    }

    fn find(&self, number: u64) -> Option<TxnSequenceRange> {
        let has = |&(first, last): &TxnSequenceRange| first <= number && number <= last;
        self.span.filter(has).and_then(|_| self.iter().find(has))
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct CommittedTxnRanges {
    /// The ranges of committed transaction numbers, encoded in non-empty groups, oldest first.
    blocks: VecDeque<EncodedTxnIdRanges>,
    ranges: usize,
    /// Total capacity of the buffers in `blocks`, in bytes.
    bytes: usize,
    /// Upper bound on the transaction numbers in all ranges.
    highest: u64,
}

/// Compares the ranges in order and ignores how they are grouped, which a checkpoint does not
/// preserve.
impl PartialEq for CommittedTxnRanges {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for CommittedTxnRanges {}

impl CommittedTxnRanges {
    pub(super) fn len(&self) -> usize {
        self.ranges
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.blocks.capacity() * size_of::<EncodedTxnIdRanges>()
    }

    pub(super) fn contains(&self, number: u64) -> bool {
        self.find(number).is_some()
    }

    fn find(&self, number: u64) -> Option<(usize, TxnSequenceRange)> {
        if number > self.highest {
            return None;
        }
        let mut blocks = self.blocks.iter().enumerate().rev();
        blocks.find_map(|(index, block)| Some((index, block.find(number)?)))
    }

    /// Adds a committed transaction number. It is merged with any adjacent ranges, and the result
    /// becomes the newest range.
    pub(super) fn add(&mut self, number: u64) {
        let mut joined = (number, number);
        for neighbour in [number.saturating_sub(1), number.saturating_add(1)] {
            if let Some((index, range)) = self.find(neighbour) {
                self.remove(index, range);
                joined = (joined.0.min(range.0), joined.1.max(range.1));
            }
        }
        self.push(joined);
    }

    /// Appends `range` as the newest range. It must not be adjacent to any other.
    pub(super) fn push(&mut self, range: TxnSequenceRange) {
        let open = self.blocks.pop_back_if(|it| it.ranges < BLOCK_RANGES);
        let mut block = open.unwrap_or_default();
        self.bytes -= block.bytes.capacity();
        block.push(range);
        if block.ranges == BLOCK_RANGES {
            block.bytes.shrink_to_fit();
        }
        self.bytes += block.bytes.capacity();
        self.blocks.push_back(block);
        (self.ranges, self.highest) = (self.ranges + 1, self.highest.max(range.1));
    }

    /// Removes the oldest range, and returns its last number.
    pub(super) fn pop_oldest(&mut self) -> Option<u64> {
        let oldest = self.iter().next()?;
        self.remove(0, oldest);
        Some(oldest.1)
    }

    fn remove(&mut self, index: usize, range: TxnSequenceRange) {
        let Some(block) = self.blocks.get_mut(index) else {
            return;
        };
        let old = std::mem::take(block);
        block.bytes.reserve_exact(old.bytes.len());
        old.iter()
            .filter(|it| *it != range)
            .for_each(|it| block.push(it));
        self.ranges -= old.ranges - block.ranges;
        self.bytes -= old.bytes.capacity();
        match block.ranges {
            0 => _ = self.blocks.remove(index),
            _ => self.bytes += block.bytes.capacity(),
        }
    }

    /// Iterates over the ranges of committed transaction numbers, oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = TxnSequenceRange> {
        self.blocks.iter().flat_map(EncodedTxnIdRanges::iter)
    }

    /// Encodes each [`EncodedTxnIdRanges`] of committed transaction numbers into `out`, prefixed with
    /// the byte `kind`.
    pub(super) fn encode(&self, kind: u8, out: &mut Vec<u8>) {
        for block in &self.blocks {
            out.push(kind);
            put_blob(out, &block.bytes);
        }
    }

    /// Adds the ranges of committed transaction numbers from one encoded [`EncodedTxnIdRanges`].
    pub(super) fn decode_block(
        &mut self,
        r: &mut BinaryFieldReader<'_>,
    ) -> Result<(), RecordDecodeError> {
        let (mut bytes, mut before) = (r.blob()?, 0);
        while !bytes.is_empty() {
            self.push(unpack(&mut bytes, &mut before).ok_or(RecordDecodeError::Short)?);
        }
        Ok(())
    }
}
