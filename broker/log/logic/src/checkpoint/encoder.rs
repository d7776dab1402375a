//! Encodes a checkpoint in steps whose size the caller chooses.

use std::collections::VecDeque;
use std::sync::Arc;

use super::super::attributes::keyed;
use super::super::fields::{put_blob, put_i64, put_len, put_position, put_text, put_u32, put_u64};
use super::super::ledgers::{EntryRangeInBlock, put_ledger};
use super::super::pieces::{EncoderOutput, IncrementallyEncodable};
use super::super::recent_sends::RecentSends;
use super::super::record::TopicId;
use super::super::sorted::SortedTableList;
use super::super::transactions::TopicTxnState;
use super::super::{CursorState, Feature, Format, TopicState};
use super::MAGIC;
use vela_base::invariant::invariant;

/// If a ledger's in-memory entry index has more than this many items (about one per log block), the
/// checkpoint encoder references them and copies them later. The limit is low because one event
/// loop iteration may add thousands of topics to a checkpoint.
const SHARED_FROM: usize = 16;
/// Small topics are batched into parts of about this many bytes, each of which is written to the
/// output in one step.
const PART_BYTES: usize = 32 << 10;
/// Encoded size in a checkpoint of an extent (the location of a topic's consecutive entries in one
/// log block), in bytes.
const EXTENT_BYTES: usize = 20;

/// Checkpoint data that was added to the encoder but not yet written to the output.
#[derive(Debug)]
enum UnwrittenCheckpointData {
    Bytes(Vec<u8>),
    /// A snapshot of a ledger's extents (the locations of its entries in log blocks), and the index
    /// of the next one to encode.
    Extents(Arc<VecDeque<EntryRangeInBlock>>, usize),
    Pieces(Box<dyn IncrementallyEncodable>),
}

/// A checkpoint that is being encoded. Topics may be added in any order, each once.
#[derive(Debug)]
pub struct CheckpointEncoder {
    version: u32,
    seq: u64,
    out: Vec<u8>,
    /// The checksum of `out`.
    crc: u32,
    parts: VecDeque<UnwrittenCheckpointData>,
    /// Encoded checkpoint bytes that follow everything queued in `parts`.
    tail: Vec<u8>,
}

/// Returns the checkpoint version to write for a storage format.
fn version(format: Format) -> u32 {
    match format.allows(Feature::Attributes) {
        true => super::VERSION,
        false => super::VERSION_8,
    }
}

impl CheckpointEncoder {
    /// Starts a checkpoint of the state after block `seq`. `capacity` is the initial size of the
    /// output buffer, in bytes.
    pub fn new(seq: u64, next_topic: TopicId, tables: &SortedTableList, capacity: usize) -> Self {
        Self::with_format(Format::default(), seq, next_topic, tables, capacity)
    }

    /// Like [`Self::new`], but for the given storage format instead of the default.
    pub fn with_format(
        format: Format,
        seq: u64,
        next_topic: TopicId,
        tables: &SortedTableList,
        capacity: usize,
    ) -> Self {
        let mut tail = Vec::new();
        put_u32(&mut tail, MAGIC);
        put_u32(&mut tail, version(format));
        put_u64(&mut tail, seq);
        put_u32(&mut tail, next_topic);
        tables.encode(&mut tail);
        tables.encode_catalogs(&mut tail);
        Self {
            version: version(format),
            seq,
            out: Vec::with_capacity(capacity),
            crc: 0,
            parts: VecDeque::new(),
            tail,
        }
    }

    /// The last block that the checkpoint covers.
    pub fn seq(&self) -> u64 {
        self.seq
    }

    /// Adds the entries that producers may send again, unless the format has no place for them.
    pub fn add_sends(&mut self, sends: &RecentSends) {
        if self.version > super::VERSION_8 && !sends.is_empty() {
            self.tail.push(super::SENDS);
            sends.encode(&mut self.tail);
        }
    }

    /// Adds a topic to the checkpoint. The in-memory entry index of a long ledger is shared rather
    /// than copied, so the cost does not grow with its length. The topic may be modified
    /// afterwards.
    pub fn add_shared(&mut self, topic: &mut TopicState) {
        self.begin_topic(topic);
        for ledger in topic.ledgers.ledgers_mut() {
            put_ledger(&mut self.tail, ledger);
            if ledger.extents.len() <= SHARED_FROM {
                put_runs(&mut self.tail, ledger.extents.iter());
            } else {
                let before = UnwrittenCheckpointData::Bytes(std::mem::take(&mut self.tail));
                self.parts.extend([
                    before,
                    UnwrittenCheckpointData::Extents(ledger.extents.share(), 0),
                ]);
            }
        }
        end_topic(self, topic, self.version);
        if self.tail.len() >= PART_BYTES {
            let part = UnwrittenCheckpointData::Bytes(std::mem::take(&mut self.tail));
            self.parts.push_back(part);
        }
    }

    /// Adds a topic to the checkpoint, copying all its state immediately.
    pub(crate) fn add(&mut self, topic: &TopicState) {
        self.begin_topic(topic);
        put_ledgers(&mut self.tail, topic);
        end_topic(self, topic, self.version);
    }

    /// Encodes the fields before a topic's ledgers.
    fn begin_topic(&mut self, topic: &TopicState) {
        let (seq, last) = (self.seq, topic.ledgers.last_block());
        invariant!(
            last <= Some(seq),
            "a checkpoint up to block {seq} knows of an entry of topic {} in block {last:?}",
            topic.id
        );
        let out = &mut self.tail;
        // Write a marker before each topic instead of a leading count, because the number of topics
        // is not known yet.
        out.push(1);
        put_u32(out, topic.id);
        put_text(out, &topic.name);
        put_head(out, topic, self.version);
    }

    /// Moves about `budget` bytes of added data to the output, and subtracts them from the budget. If some of the
    /// budget is left, all data was moved.
    pub fn write(&mut self, budget: &mut usize) {
        let start = self.out.len();
        while self.out.len() - start < *budget {
            match self.parts.pop_front() {
                Some(UnwrittenCheckpointData::Bytes(bytes)) => self.out.extend_from_slice(&bytes),
                Some(UnwrittenCheckpointData::Extents(extents, from)) => {
                    let fit = (*budget - (self.out.len() - start)).div_ceil(EXTENT_BYTES);
                    let to = extents.len().min(from.saturating_add(fit));
                    put_runs(&mut self.out, extents.range(from..to));
                    if to < extents.len() {
                        self.parts
                            .push_front(UnwrittenCheckpointData::Extents(extents, to));
                    }
                }
                Some(UnwrittenCheckpointData::Pieces(mut pieces)) => {
                    if pieces.write_next(&mut self.out) {
                        self.parts
                            .push_front(UnwrittenCheckpointData::Pieces(pieces));
                    }
                }
                None => {
                    self.out.append(&mut self.tail);
                    break;
                }
            }
        }
        let written = self.out.get(start..).unwrap_or_default();
        self.crc = crc32c::crc32c_append(self.crc, written);
        *budget = budget.saturating_sub(written.len());
    }

    /// Finishes the encoding and returns the checkpoint's bytes.
    pub fn finish(mut self) -> Vec<u8> {
        self.tail.push(0);
        self.write(&mut { usize::MAX });
        put_u32(&mut self.out, self.crc);
        self.out
    }
}

impl EncoderOutput for CheckpointEncoder {
    fn now(&mut self) -> &mut Vec<u8> {
        &mut self.tail
    }

    fn later(&mut self, pieces: impl IncrementallyEncodable + 'static) {
        let before = UnwrittenCheckpointData::Bytes(std::mem::take(&mut self.tail));
        self.parts
            .extend([before, UnwrittenCheckpointData::Pieces(Box::new(pieces))]);
    }
}

/// Encodes all fields that follow a topic's name in one step, in the checkpoint version that
/// [`TopicState::packed_version`] returns.
pub(crate) fn encode_unnamed(out: &mut Vec<u8>, topic: &TopicState) {
    let version = topic.packed_version();
    put_head(out, topic, version);
    put_ledgers(out, topic);
    end_topic(out, topic, version);
}

/// Encodes the fields between a topic's name and its ledgers.
fn put_head(out: &mut Vec<u8>, topic: &TopicState, version: u32) {
    let TopicState {
        created_ms,
        terminated,
        attributes,
        ledgers,
        // The caller has already encoded the id and name.
        id: _,
        name: _,
        // `end_topic` encodes the remaining fields.
        cursors: _,
        next_cursor: _,
        sequences: _,
        next_index: _,
        transactions: _,
    } = topic;
    put_u64(out, *created_ms);
    match *terminated {
        Some(at) => {
            out.push(1);
            put_position(out, at);
        }
        None => out.push(0),
    }
    let attributes = attributes.contents();
    if version > super::VERSION_8 {
        put_len(out, attributes.len());
        attributes.iter().for_each(|it| it.encode(out));
    } else {
        let named = Vec::from_iter(attributes.iter().filter_map(|it| keyed::encode(it, topic)));
        put_len(out, named.len());
        for (key, value) in named {
            put_text(out, &key);
            put_blob(out, &value);
        }
    }
    put_u64(out, ledgers.base());
    put_len(out, ledgers.ledgers().len());
}

fn put_ledgers(out: &mut Vec<u8>, topic: &TopicState) {
    for ledger in topic.ledgers.ledgers() {
        put_ledger(out, ledger);
        put_runs(out, ledger.extents.iter());
    }
}

fn put_runs<'a>(out: &mut Vec<u8>, extents: impl Iterator<Item = &'a EntryRangeInBlock>) {
    for extent in extents {
        put_u64(out, extent.seq);
        put_u32(out, extent.first);
        put_u32(out, extent.offset);
        put_u32(out, extent.bytes);
    }
}

/// Encodes the fields after a topic's ledgers.
fn end_topic(sink: &mut impl EncoderOutput, topic: &TopicState, version: u32) {
    put_u32(sink.now(), topic.next_cursor);
    put_len(sink.now(), topic.cursors.len());
    for (id, cursor) in &topic.cursors {
        put_u32(sink.now(), *id);
        put_cursor(sink, cursor, version);
    }
    let out = sink.now();
    put_u32(out, topic.sequences.next());
    put_len(out, topic.sequences.len());
    for (id, sequence) in topic.sequences.iter() {
        put_u32(out, id);
        put_text(out, &sequence.name);
        put_i64(out, sequence.highest);
        put_i64(out, sequence.source_ledger);
    }
    put_u64(out, topic.next_index);
    TopicTxnState::encode(topic.transactions.as_deref(), sink);
}

fn put_cursor(sink: &mut impl EncoderOutput, cursor: &CursorState, version: u32) {
    let CursorState {
        name,
        properties,
        acks,
    } = cursor;
    let out = sink.now();
    put_text(out, name);
    put_len(out, properties.len());
    for (key, value) in properties {
        put_text(out, key);
        put_text(out, value);
    }
    acks.encode(sink, version);
}

#[cfg(test)]
mod tests {
    use super::super::super::Position;
    use super::super::encode;
    use super::*;

    /// Builds a topic with three ledgers, each with `extents` extents of one entry.
    fn topic(id: TopicId, extents: i64) -> TopicState {
        let mut topic = TopicState::new(id, "t", 0);
        let mut seq = 0;
        for ledger in 1..=3 {
            topic.ledgers.open(ledger, 0).unwrap();
            for entry in 0..extents {
                seq += 1;
                let at = Position::new(ledger, entry);
                topic.ledgers.push(at, 10, seq, 64).unwrap();
            }
        }
        topic
    }

    #[test]
    fn steps_are_bounded_and_later_changes_do_not_show() {
        const STEP: usize = 1000;
        let mut topics = [topic(0, 2000), topic(1, 2)];
        let expected = encode(6000, 2, &SortedTableList::default(), &topics);
        let mut encoder = CheckpointEncoder::new(6000, 2, &SortedTableList::default(), 0);
        for topic in &mut topics {
            encoder.add_shared(topic);
            let ledgers = &mut topic.ledgers;
            ledgers.relocate(Position::new(2, 1), 10, 6001, 64).unwrap();
            let next = ledgers.next_position().unwrap();
            ledgers.push(next, 10, 6002, 64).unwrap();
            ledgers.trim(1);
        }
        let mut budget = 0;
        while budget == 0 {
            let before = encoder.out.len();
            budget = STEP;
            encoder.write(&mut budget);
            assert!(encoder.out.len() - before < 2 * STEP);
        }
        assert_eq!(expected.len() - encoder.out.len(), 5, "the end is left");
        assert_eq!(encoder.finish(), expected);
    }

    #[test]
    fn a_large_cursor_is_encoded_in_steps_as_it_was_when_added() {
        let mut topic = topic(0, 10_000);
        topic
            .create_cursor(0, "s", Position::EARLIEST, &[])
            .unwrap();
        let acks = &mut topic.cursors.get_mut(&0).unwrap().acks;
        for n in (1..30_000).step_by(2) {
            let at = Position::new(1 + n / 10_000, n % 10_000);
            acks.ack(&topic.ledgers, at);
            acks.ack_partial(&topic.ledgers, at.before(), &[6], Some(3));
        }
        let expected = encode(30_000, 1, &SortedTableList::default(), [&topic]);
        let mut encoder = CheckpointEncoder::new(30_000, 1, &SortedTableList::default(), 0);
        encoder.add_shared(&mut topic);
        topic.ack_cumulative(0, Position::new(2, 5000), &[2]);
        let mut budget = 0;
        while budget == 0 {
            let before = encoder.out.len();
            budget = 1000;
            encoder.write(&mut budget);
            assert!(encoder.out.len() - before < 10_000);
        }
        assert!(encoder.finish() == expected);
    }
}
