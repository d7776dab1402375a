//! Checkpoints: snapshots of a shard's state, so that recovery need not replay the log from its
//! beginning.

mod encoder;

use std::cell::LazyCell;
use std::collections::BTreeMap;

pub use self::encoder::CheckpointEncoder;
pub(crate) use self::encoder::encode_unnamed;
use super::attributes::{Attribute, keyed};
use super::fields::BinaryFieldReader;
use super::idle::TopicIds;
use super::ledgers::TopicLedgerList;
use super::record::{RecordDecodeError, TopicId};
use super::sorted::SortedTableList;
use super::transactions::TopicTxnState;
use super::{
    CursorAckState, CursorState, Format, ProducerDedupState, ShardState, TopicDedupState,
    TopicState,
};

const MAGIC: u32 = u32::from_le_bytes(*b"VCKP");
pub(crate) const VERSION: u32 = 9;
/// The last checkpoint version that stores attributes as named byte strings.
pub(crate) const VERSION_8: u32 = 8;
/// Checkpoint version without redelivery counts. Written only as the shortest form of an idle topic.
pub(crate) const VERSION_7: u32 = 7;
/// The last checkpoint version that has neither separate files for idle topic states nor
/// acknowledgment bitmaps. Still readable.
const VERSION_6: u32 = 6;
/// Checkpoint version without the state of Pulsar transactions. Still readable.
const VERSION_5: u32 = 5;
/// Checkpoint version without sorted tables, and without each ledger's counts of trimmed entries
/// and of entries in sorted tables. Still readable.
pub(crate) const VERSION_4: u32 = 4;
/// The last checkpoint version that stores neither the source cluster's ledger id for each
/// geo-replicator nor the message index of the broker entry metadata. Still readable.
const VERSION_3: u32 = 3;
/// Checkpoint version without ledger closing times and the sizes of extents (a topic's consecutive
/// entries in one log block). Still readable.
pub(crate) const VERSION_2: u32 = 2;
/// The first checkpoint version, without deduplication sequence ids. Still readable.
const VERSION_1: u32 = 1;

/// In place of the 1 before a topic, this byte precedes the entries that producers may send again.
const SENDS: u8 = 2;

/// Encoded size in bytes of one acknowledged range (first position and last entry id) in
/// checkpoints up to version 6.
pub const RANGE_BYTES: u64 = 24;

/// Encodes the checkpoint of a shard whose state reflects exactly the records in the blocks up to
/// `seq`.
///
/// [`super::ShardLog::seal_open_block`] returns such a block number. Store the checkpoint only
/// after that block is committed, because a checkpoint must not be ahead of the log. `topics` must
/// be all topics except the idle ones whose current state is in a catalog file listed in `tables`.
pub fn encode<'a>(
    seq: u64,
    next_topic: TopicId,
    tables: &SortedTableList,
    topics: impl IntoIterator<Item = &'a TopicState>,
) -> Vec<u8> {
    encode_as(Format::default(), seq, next_topic, tables, topics)
}

/// Like [`encode`], but for the given storage format, instead of the default.
pub fn encode_as<'a>(
    format: Format,
    seq: u64,
    next_topic: TopicId,
    tables: &SortedTableList,
    topics: impl IntoIterator<Item = &'a TopicState>,
) -> Vec<u8> {
    let mut encoder = CheckpointEncoder::with_format(format, seq, next_topic, tables, 0);
    for topic in topics {
        encoder.add(topic);
        encoder.write(&mut { usize::MAX });
    }
    encoder.finish()
}

/// Decodes a checkpoint, and returns the last block that it covers and the shard's state. Never
/// panics.
///
/// # Errors
/// Returns [`RecordDecodeError`] if the bytes are damaged or have an unknown version.
pub fn decode(bytes: &[u8]) -> Result<(u64, ShardState), RecordDecodeError> {
    decode_into(bytes, ShardState::default(), ShardState::add)
}

/// Verifies that a checkpoint can be decoded, and returns the last block that it covers. Holds only
/// one topic in memory at a time.
///
/// # Errors
/// Same as [`decode`].
pub fn verify(bytes: &[u8]) -> Result<u64, RecordDecodeError> {
    decode_into(bytes, ShardState::default(), |_, _| {}).map(|(seq, _)| seq)
}

/// Like [`decode`], but decodes into the empty state `shard` and passes each topic to `add`.
pub(crate) fn decode_into(
    bytes: &[u8],
    mut shard: ShardState,
    add: fn(&mut ShardState, TopicState),
) -> Result<(u64, ShardState), RecordDecodeError> {
    let (content, stored) = bytes
        .split_last_chunk::<4>()
        .ok_or(RecordDecodeError::Short)?;
    let mut r = BinaryFieldReader::new(content);
    let (magic, version) = (r.u32()?, r.u32()?);
    if magic != MAGIC || !(VERSION_1..=VERSION).contains(&version) {
        return Err(RecordDecodeError::Version(version));
    }
    let (stored, computed) = (u32::from_le_bytes(*stored), crc32c::crc32c(content));
    if stored != computed {
        return Err(RecordDecodeError::Checksum { stored, computed });
    }
    let seq = r.u64()?;
    shard.next_topic = r.u32()?;
    if version > VERSION_4 {
        shard.tables = SortedTableList::decode(&mut r)?;
    }
    let (mut known, numbers) = (
        TopicIds::new(),
        RecordDecodeError::Inconsistent("topic numbers"),
    );
    if version > VERSION_6 {
        known = shard.tables.decode_catalogs(&mut r)?;
    }
    while let marker @ 1.. = r.u8()? {
        if marker == SENDS && version > VERSION_8 {
            shard.sends.decode(&mut r)?;
            continue;
        }
        let (id, name) = (r.u32()?, r.text()?);
        let topic = decode_unnamed(&mut r, version, id, name)?;
        if topic.ledgers.last_block() > Some(seq) {
            return Err(RecordDecodeError::Inconsistent(
                "entries after the checkpoint",
            ));
        }
        if !known.insert(id) {
            return Err(numbers);
        }
        add(&mut shard, topic);
    }
    if known.max() >= Some(shard.next_topic) {
        return Err(numbers);
    }
    r.end()?;
    Ok((seq, shard))
}

/// Decodes the fields of a topic's state that follow its id and name.
pub(crate) fn decode_unnamed(
    r: &mut BinaryFieldReader<'_>,
    version: u32,
    id: TopicId,
    name: &str,
) -> Result<TopicState, RecordDecodeError> {
    let mut topic = TopicState::new(id, name, r.u64()?);
    if r.u8()? != 0 {
        topic.terminated = Some(r.position()?);
    }
    let (mut attributes, mut named) = (Vec::new(), Vec::new());
    for _ in 0..r.count(3)? {
        match version > VERSION_8 {
            true => attributes.push(Attribute::take(r)?),
            false => named.push((r.text()?, r.blob()?)),
        }
    }
    topic.ledgers = TopicLedgerList::decode(r, version)?;
    topic.next_cursor = r.u32()?;
    for _ in 0..r.count(36)? {
        let id = r.u32()?;
        let name = r.text()?.to_owned();
        let mut properties = Vec::new();
        for _ in 0..r.count(8)? {
            properties.push((r.text()?.to_owned(), r.text()?.to_owned()));
        }
        let acks = CursorAckState::decode(r, version, &topic.ledgers)?;
        let cursor = CursorState {
            name,
            properties,
            acks,
        };
        if id >= topic.next_cursor || topic.cursors.insert(id, Box::new(cursor)).is_some() {
            return Err(RecordDecodeError::Inconsistent("cursor numbers"));
        }
    }
    if version > VERSION_1 {
        topic.sequences = sequences(r, version)?;
    }
    if version > VERSION_3 {
        topic.next_index = r.u64()?;
    }
    if version > VERSION_5 {
        topic.transactions = TopicTxnState::decode(r)?;
    }
    let cursors = topic.cursors.iter().map(|(id, it)| (it.name.as_str(), *id));
    let cursors = LazyCell::new(|| BTreeMap::from_iter(cursors));
    for (key, value) in named {
        attributes.extend(keyed::decode(key, value, |it| cursors.get(it).copied())?);
    }
    drop(cursors);
    attributes.into_iter().for_each(|it| topic.set(it));
    Ok(topic)
}

fn sequences(
    r: &mut BinaryFieldReader<'_>,
    version: u32,
) -> Result<TopicDedupState, RecordDecodeError> {
    let next = r.u32()?;
    let mut known = Vec::new();
    for _ in 0..r.count(16)? {
        let id = r.u32()?;
        let sequence = ProducerDedupState {
            name: r.text()?.to_owned(),
            highest: r.i64()?,
            source_ledger: if version > VERSION_3 { r.i64()? } else { -1 },
        };
        known.push((id, sequence));
    }
    TopicDedupState::restore(next, known.into_iter())
        .ok_or(RecordDecodeError::Inconsistent("producer numbers"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::testing::{run, shard_ops};
    use super::*;

    #[test]
    fn empty_and_foreign() {
        let bytes = encode(7, 3, &SortedTableList::default(), []);
        let empty = ShardState {
            next_topic: 3,
            ..ShardState::default()
        };
        assert_eq!(decode(&bytes), Ok((7, empty)));
        assert_eq!(decode(&[]), Err(RecordDecodeError::Short));
        let mut newer = bytes.clone();
        newer[4] = 10;
        assert_eq!(decode(&newer), Err(RecordDecodeError::Version(10)));
        // A topic id that the shard never assigned, or a duplicate id, must be rejected.
        let topic = TopicState::new(3, "t", 0);
        for bytes in [
            encode(7, 3, &SortedTableList::default(), [&topic]),
            encode(7, 4, &SortedTableList::default(), [&topic, &topic]),
        ] {
            assert!(matches!(
                decode(&bytes),
                Err(RecordDecodeError::Inconsistent(_))
            ));
        }
    }

    proptest! {
        #[test]
        fn round_trip_and_damage(
            ops in shard_ops(80),
            at in any::<prop::sample::Index>(),
            flip in 1u8..,
            cut in any::<prop::sample::Index>(),
        ) {
            let run = run(&ops);
            let (seq, live) = (run.shard.committed(), run.state);
            let mut bytes = encode(seq, live.next_topic, &live.tables, live.topics.values());
            prop_assert_eq!(decode(&bytes), Ok((seq, live)));
            let n = bytes.len();
            prop_assert!(decode(&bytes[..cut.index(n)]).is_err());
            bytes[at.index(n)] ^= flip;
            prop_assert!(decode(&bytes).is_err());
            // Corrupt data with a valid checksum (from a faulty writer) may fail or decode to some
            // state, but must never panic.
            let crc = crc32c::crc32c(&bytes[..n - 4]).to_le_bytes();
            bytes[n - 4..].copy_from_slice(&crc);
            let _ = decode(&bytes);
        }
    }
}
