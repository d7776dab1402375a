//! A cursor in a checkpoint: the mark-delete position, the acknowledged entries, the ack sets, and the redelivery counts.

use super::CursorAckState;
use super::partials::PartialAckMap;
use crate::fields::{BinaryFieldReader, put_len, put_position, put_words};
use crate::pieces::{EncoderOutput, IncrementallyEncodable};
use crate::positions::following;
use crate::{Position, PositionSet, RANGE_BYTES, RecordDecodeError, TopicLedgerList};

/// The first checkpoint version that stores individual acknowledgments as bitmaps, and batch ack
/// sets in the compact encoding of [`put_short_set`].
const COMPACT_VERSION: u32 = 7;
/// The first checkpoint version that stores redelivery counts.
const COUNTS_VERSION: u32 = 8;
/// Number of bytes of cursor state that one step of writing a checkpoint encodes. Smaller state is
/// encoded immediately.
const PIECE_BYTES: usize = 4096;
const INCONSISTENT: RecordDecodeError = RecordDecodeError::Inconsistent("acknowledged ranges");

impl CursorAckState {
    /// Encodes the cursor for checkpoint version `version`. Large parts are passed to `out` as
    /// snapshots to be encoded later.
    pub(crate) fn encode(&self, out: &mut impl EncoderOutput, version: u32) {
        put_position(out.now(), self.mark_delete);
        self.acked.encode(out);
        put_sets(out, &self.partial);
        if version >= COUNTS_VERSION {
            match self.redeliveries.pages() {
                Some(counts) => put_sets(out, counts),
                None => put_len(out.now(), 0),
            }
        }
    }

    /// Reads a cursor of a checkpoint of this version, and checks it against the ledgers.
    pub(crate) fn decode(
        r: &mut BinaryFieldReader<'_>,
        version: u32,
        ledgers: &TopicLedgerList,
    ) -> Result<Self, RecordDecodeError> {
        let compact = version >= COMPACT_VERSION;
        // Clamp to the last entry: as when replaying records, future entries must never be
        // acknowledged in advance.
        let mut state = Self::new(r.position()?.min(ledgers.end()));
        state.acked = match compact {
            true => PositionSet::decode(r)?,
            false => ranges(r, ledgers)?,
        };
        // Validate the first acknowledged entry of each ledger, and detect any entry beyond a
        // ledger's end.
        let mut next = state.acked.first();
        while let Some(at) = next {
            let valid = at > state.mark_delete && ledgers.contains(at);
            let last = ledgers.last_of(at.ledger).filter(|_| valid);
            next = state
                .acked
                .next_present(following(last.ok_or(INCONSISTENT)?));
        }
        let mut last = Position::EARLIEST;
        for _ in 0..r.count(3)? {
            let (at, open) = match compact {
                true => short_set(r, last)?,
                false => (r.position()?, r.words()?),
            };
            let is_trimmed = open.last().is_some_and(|word| *word != 0);
            if state.is_acked(at) || !is_trimmed || !ledgers.contains(at) {
                return Err(INCONSISTENT);
            }
            state.partial.insert(at, &open);
            last = at;
        }
        if version >= COUNTS_VERSION {
            state.decode_counts(r, ledgers)?;
        }
        state.advance_mark_delete(ledgers);
        Ok(state)
    }

    fn decode_counts(
        &mut self,
        r: &mut BinaryFieldReader<'_>,
        ledgers: &TopicLedgerList,
    ) -> Result<(), RecordDecodeError> {
        let mut last = Position::EARLIEST;
        for _ in 0..r.count(3)? {
            let (at, words) = short_set(r, last)?;
            let count = match words[..] {
                [word] => u32::try_from(word).ok(),
                _ => None,
            };
            if !count.is_some_and(|count| self.set_redeliveries(ledgers, at, count)) {
                return Err(RecordDecodeError::Inconsistent("redelivery counts"));
            }
            last = at;
        }
        Ok(())
    }
}

fn put_sets(out: &mut impl EncoderOutput, sets: &PartialAckMap) {
    put_len(out.now(), sets.len());
    let pieces = AckSetsEncoder {
        sets: sets.clone(),
        last: Position::EARLIEST,
    };
    match sets.bytes() < PIECE_BYTES {
        true => out.now().later(pieces),
        false => out.later(pieces),
    }
}

/// Reads the acknowledged ranges of checkpoint versions up to 6.
fn ranges(
    r: &mut BinaryFieldReader<'_>,
    ledgers: &TopicLedgerList,
) -> Result<PositionSet, RecordDecodeError> {
    let (mut set, mut hole) = (PositionSet::new(), Position::EARLIEST);
    for _ in 0..r.count(RANGE_BYTES as usize)? {
        let first = r.position()?;
        let last = Position::new(first.ledger, r.i64()?);
        if first <= hole || !ledgers.contains(last) || !set.insert_new(first, last.entry) {
            return Err(INCONSISTENT);
        }
        hole = following(last);
    }
    Ok(set)
}

/// Incremental encoder of ack sets, which continues after the position `last`.
#[derive(Debug)]
struct AckSetsEncoder {
    sets: PartialAckMap,
    last: Position,
}

impl IncrementallyEncodable for AckSetsEncoder {
    fn write_next(&mut self, out: &mut Vec<u8>) -> bool {
        let end = out.len() + PIECE_BYTES;
        for (at, open) in self.sets.starting_at(following(self.last)) {
            if out.len() >= end {
                return true;
            }
            put_short_set(out, self.last, at, open);
            self.last = at;
        }
        false
    }
}

/// Encodes an ack set compactly: one byte for the distance from the `last` entry, one byte for the
/// length, and the set without trailing zero bytes. If a number does not fit in a byte, a 0 is
/// written instead, followed by the full position or the full set.
fn put_short_set(out: &mut Vec<u8>, last: Position, at: Position, open: &[i64]) {
    match u8::try_from(at.entry - last.entry) {
        Ok(distance) if at.ledger == last.ledger => out.push(distance),
        _ => {
            out.push(0);
            put_position(out, at);
        }
    }
    let len = u8::try_from(super::bit_len(open).div_ceil(8)).unwrap_or(0);
    out.push(len);
    match len {
        0 => put_words(out, open),
        _ => out.extend(open.iter().flat_map(|it| it.to_le_bytes()).take(len.into())),
    }
}

fn short_set(
    r: &mut BinaryFieldReader<'_>,
    last: Position,
) -> Result<(Position, Vec<i64>), RecordDecodeError> {
    let at = match r.u8()? {
        0 => r.position()?,
        distance => Position::new(last.ledger, last.entry.saturating_add(distance.into())),
    };
    let word = |bytes: &[u8]| bytes.iter().rfold(0, |word, it| word << 8 | i64::from(*it));
    let open = match r.u8()? {
        0 => r.words()?,
        len => r.take(len.into())?.chunks(8).map(word).collect(),
    };
    Ok((at, open))
}
