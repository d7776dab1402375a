//! Fast paths for entry records, which make up most of a log. Their headers are encoded and decoded
//! without going through [`LogRecord`](super::LogRecord).

use super::super::Position;
use super::super::sequences::DedupProducerId;
use super::TopicId;
use super::encoding::{ENTRY, MOVED, SEQUENCED};

/// Length of an entry record's header, in bytes.
pub const ENTRY_HEAD: usize = 21;

/// Length in bytes of the header of an entry record with deduplication, which adds the producer id
/// and the highest sequence id.
pub const SEQUENCED_HEAD: usize = ENTRY_HEAD + 12;

/// Encodes the header of an entry record. The entry's bytes follow it.
#[inline]
pub fn entry_head(topic: TopicId, ledger: i64, entry: i64) -> [u8; ENTRY_HEAD] {
    let [t0, t1, t2, t3] = topic.to_le_bytes();
    let [l0, l1, l2, l3, l4, l5, l6, l7] = ledger.to_le_bytes();
    let [e0, e1, e2, e3, e4, e5, e6, e7] = entry.to_le_bytes();
    [
        ENTRY, t0, t1, t2, t3, l0, l1, l2, l3, l4, l5, l6, l7, e0, e1, e2, e3, e4, e5, e6, e7,
    ]
}

/// Encodes the header of an entry record with deduplication fields. The entry's bytes follow it.
#[inline]
pub fn sequenced_head(
    topic: TopicId,
    at: Position,
    producer: DedupProducerId,
    highest: i64,
) -> [u8; SEQUENCED_HEAD] {
    let mut head = [0; SEQUENCED_HEAD];
    let fields = entry_head(topic, at.ledger, at.entry)
        .into_iter()
        .chain(producer.to_le_bytes())
        .chain(highest.to_le_bytes());
    for (byte, field) in head.iter_mut().zip(fields) {
        *byte = field;
    }
    if let Some(kind) = head.first_mut() {
        *kind = SEQUENCED;
    }
    head
}

/// Returns the offset of the entry's data in a record's `body`, or `None` if the record is not the
/// entry of `topic` at `at`.
#[inline]
pub fn entry_data(body: &[u8], topic: TopicId, at: Position) -> Option<usize> {
    match *body.first()? {
        _ if entry_of(body)? != (topic, at) => None,
        SEQUENCED => (body.len() >= SEQUENCED_HEAD).then_some(SEQUENCED_HEAD),
        _ => Some(ENTRY_HEAD),
    }
}

/// Returns the topic and position from the header of an entry record, or `None` for any other kind
/// of record.
#[inline]
pub fn entry_of(bytes: &[u8]) -> Option<(TopicId, Position)> {
    let (head, _) = bytes.split_first_chunk::<ENTRY_HEAD>()?;
    let (kind, rest) = head.split_first()?;
    if !matches!(*kind, ENTRY | MOVED | SEQUENCED) {
        return None;
    }
    let (topic, rest) = rest.split_first_chunk::<4>()?;
    let (ledger, rest) = rest.split_first_chunk::<8>()?;
    let (entry, _) = rest.split_first_chunk::<8>()?;
    Some((
        u32::from_le_bytes(*topic),
        Position::new(i64::from_le_bytes(*ledger), i64::from_le_bytes(*entry)),
    ))
}
