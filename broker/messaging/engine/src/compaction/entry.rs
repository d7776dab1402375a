//! An entry of a compacted view (the result of topic compaction), and how it is stored.
//!
//! The format is `ledger: i64, entry: u32, flags: u8, words: u16, kept: [i64; words]`,
//! little-endian, and then the entry as a consumer gets it. `kept` is the bit set of a batch's
//! retained messages. Without it the header is shorter than the entry's SEND command, so the result
//! fits into the log.

use bytes::{Buf, BufMut, Bytes};

use vela_log::Position;

const UNFINISHED: u8 = 1;
const UNLEARNT: u8 = 2;

/// The part of a topic's entry that compaction has kept.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct CompactedEntry {
    /// The entry's position in the topic: message ids do not change.
    pub(crate) position: Position,
    /// The retained messages of a batch, as an ack set in which a set bit means retained. Empty
    /// means all messages.
    pub(crate) kept: Vec<i64>,
    /// For a chunk: the last chunk of its message has not been seen.
    pub(super) unfinished: bool,
    /// For a batch: it could not be unpacked when it was first compacted, so its keys may occur
    /// more than once in the compacted view.
    pub(super) unlearnt: bool,
    pub(crate) data: Bytes,
}

impl CompactedEntry {
    /// Wraps an uncompacted entry of the topic.
    pub(super) fn original(position: Position, data: Bytes) -> Self {
        CompactedEntry {
            position,
            kept: Vec::new(),
            unfinished: true,
            unlearnt: false,
            data,
        }
    }

    /// Whether compaction has kept the message at `index` in the batch.
    pub(super) fn has(&self, index: usize) -> bool {
        let word = self.kept.get(index / 64);
        self.kept.is_empty() || word.is_some_and(|word| (word >> (index % 64)) & 1 == 1)
    }

    /// Returns the size in bytes of a compacted entry's header for a batch of `messages` messages,
    /// when some of them are removed.
    pub(crate) fn header_len(messages: usize) -> usize {
        8 + 4 + 1 + 2 + 8 * messages.div_ceil(64)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_i64_le(self.position.ledger);
        out.put_u32_le(self.position.entry as u32);
        out.put_u8((u8::from(self.unfinished) * UNFINISHED) | (u8::from(self.unlearnt) * UNLEARNT));
        out.put_u16_le(self.kept.len() as u16);
        for word in &self.kept {
            out.put_i64_le(*word);
        }
        out.put_slice(&self.data);
    }

    /// Decodes a stored entry of a compacted view. Returns `None` if the header is truncated.
    pub(super) fn decode(mut data: Bytes) -> Option<Self> {
        let ledger = data.try_get_i64_le().ok()?;
        let entry = data.try_get_u32_le().ok()?;
        let flags = data.try_get_u8().ok()?;
        let words = data.try_get_u16_le().ok()?;
        let kept = (0..words).map(|_| data.try_get_i64_le().ok());
        Some(CompactedEntry {
            position: Position::new(ledger, entry.into()),
            kept: kept.collect::<Option<_>>()?,
            unfinished: flags & UNFINISHED != 0,
            unlearnt: flags & UNLEARNT != 0,
            data,
        })
    }
}

/// Intersects the message bit set `set` with `other`. An empty set stands for all messages; missing
/// words count as zero.
pub(crate) fn intersect(set: &mut Vec<i64>, other: &[i64]) {
    if set.is_empty() {
        set.extend_from_slice(other);
    } else if !other.is_empty() {
        set.truncate(other.len());
        set.iter_mut().zip(other).for_each(|(a, b)| *a &= b);
    }
}
