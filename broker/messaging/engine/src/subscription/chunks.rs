//! Chunked messages on a Shared subscription. All chunks of a message go to one consumer, which reassembles them.
//!
//! The first dispatched chunk binds the message to a consumer. A chunk whose consumer cannot take it now is parked, and
//! dispatch continues with later entries. When the consumer leaves, all its chunks may go to another one.

use std::collections::{BTreeMap, VecDeque};
use std::hash::Hasher;

use rustc_hash::FxHasher;
use vela_codec::hot::MetadataView;

use super::memory::POSITION_BYTES;
use crate::base::keys::ConsumerKey;
use vela_log::Position;

/// Maximum number of incomplete chunked messages per subscription that are bound to a consumer.
/// Beyond this limit the oldest binding is dropped, so that a producer that died mid-message does
/// not leave one forever.
const MAX_BOUND: usize = 1024;
/// Maximum number of chunks per subscription that wait for their consumer. Dispatch stops at this
/// limit.
pub(crate) const MAX_PARKED: usize = 1024;

/// Identifies the chunked message that an entry belongs to, and whether the entry is its first or
/// last chunk.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) struct Chunk {
    /// Hash of the message's uuid. A collision only sends two messages to the same consumer.
    message: u64,
    first: bool,
    last: bool,
}

impl Chunk {
    /// Returns the first or the last chunk of a two-chunk message.
    #[cfg(test)]
    pub(super) const fn half(first: bool) -> Self {
        Chunk {
            message: 0,
            first,
            last: !first,
        }
    }

    /// Returns the chunk information of an entry, or `None` if the entry is not a chunk.
    #[inline(always)]
    pub(crate) fn of(metadata: &MetadataView<'_>) -> Option<Self> {
        let (uuid, id, count) = (metadata.uuid?, metadata.chunk_id?, metadata.num_chunks?);
        if count < 2 {
            return None;
        }
        let mut hasher = FxHasher::default();
        hasher.write(uuid);
        Some(Chunk {
            message: hasher.finish(),
            first: id <= 0,
            last: id >= count - 1,
        })
    }

    pub(super) fn message(self) -> u64 {
        self.message
    }

    pub(crate) fn has_message_of(self, other: Chunk) -> bool {
        self.message == other.message
    }

    pub(crate) fn is_first(self) -> bool {
        self.first
    }

    pub(crate) fn is_last(self) -> bool {
        self.last
    }
}

/// The number of chunked messages for which a consumer has received some chunks but not the last
/// one.
///
/// A message that its producer has abandoned stays in the count.
#[derive(Copy, Clone, Default, Debug)]
pub(super) struct UnfinishedChunkCount(u16);

impl UnfinishedChunkCount {
    pub(super) fn note_sent(&mut self, chunk: Chunk) {
        self.0 = match chunk {
            Chunk { first: true, .. } => self.0.saturating_add(1),
            Chunk { last: true, .. } => self.0.saturating_sub(1),
            _ => self.0.max(1),
        };
    }

    #[inline]
    pub(super) fn any(self) -> bool {
        self.0 > 0
    }
}

/// Binds an incomplete chunked message to the consumer that receives its chunks.
#[derive(Debug)]
struct ChunkConsumerAssignment {
    message: u64,
    /// The position of the message's first dispatched chunk. The uuid alone does not identify a
    /// message, because a named producer repeats its uuids when it is reopened.
    since: Position,
    consumer: ConsumerKey,
}

/// Routes chunks on a Shared subscription: records the consumer of each incomplete chunked message,
/// and the chunks that wait for that consumer (parked chunks).
#[derive(Default, Debug)]
pub(crate) struct ChunkRouter {
    /// The bindings of incomplete chunked messages to consumers, ordered by their most recently
    /// dispatched chunk; at most [`MAX_BOUND`].
    bound: VecDeque<ChunkConsumerAssignment>,
    /// The chunks that wait for their consumer; at most [`MAX_PARKED`].
    parked: BTreeMap<Position, ConsumerKey>,
}

impl ChunkRouter {
    /// Finds the record of which consumer receives a chunk's message, and returns its index: the
    /// latest record with the same uuid that began at or before the chunk.
    fn find(&self, chunk: Chunk, at: Position) -> Option<usize> {
        let all = self.bound.iter().enumerate();
        all.filter(|(_, it)| it.message == chunk.message)
            .filter(|(_, it)| it.since == at || (it.since < at && !chunk.first))
            .max_by_key(|(_, it)| it.since)
            .map(|(index, _)| index)
    }

    /// Returns the consumer that received the message's earlier chunks, or `None` for a first chunk
    /// or if that consumer was forgotten.
    pub(crate) fn owner(&self, chunk: Chunk, at: Position) -> Option<ConsumerKey> {
        if chunk.first {
            return None;
        }
        Some(self.bound.get(self.find(chunk, at)?)?.consumer)
    }

    /// Records that a chunk was sent, so that the rest of its message goes to the same consumer.
    /// Returns `true` if the consumer of another chunked message was forgotten to make space.
    pub(crate) fn sent(&mut self, chunk: Chunk, at: Position, consumer: ConsumerKey) -> bool {
        let earlier = self.find(chunk, at).and_then(|it| self.bound.remove(it));
        if chunk.last {
            return false;
        }
        let is_full = self.bound.len() >= MAX_BOUND;
        if is_full {
            self.bound.pop_front();
        }
        self.bound.push_back(ChunkConsumerAssignment {
            message: chunk.message,
            since: earlier.map_or(at, |it| it.since),
            consumer,
        });
        is_full
    }

    /// Sets a chunk aside until its consumer can receive it. Returns `false` if too many chunks are
    /// waiting.
    pub(crate) fn park(&mut self, position: Position, consumer: ConsumerKey) -> bool {
        if self.parked.len() >= MAX_PARKED && !self.parked.contains_key(&position) {
            return false;
        }
        self.parked.insert(position, consumer);
        true
    }

    /// The chunks that wait until their consumer can receive them, each with that consumer.
    pub(crate) fn parked(&self) -> impl Iterator<Item = (Position, ConsumerKey)> + '_ {
        self.parked
            .iter()
            .map(|(position, consumer)| (*position, *consumer))
    }

    pub(crate) fn parked_bytes(&self) -> usize {
        self.parked.len() * POSITION_BYTES
    }

    pub(crate) fn bound_bytes(&self) -> usize {
        self.bound.capacity() * size_of::<ChunkConsumerAssignment>()
    }

    pub(crate) fn is_parked(&self, position: Position) -> bool {
        self.parked.contains_key(&position)
    }

    pub(crate) fn unpark(&mut self, position: Position) {
        self.parked.remove(&position);
    }

    /// Unbinds a disconnecting consumer from its incomplete chunked messages, and returns the
    /// chunks that were waiting for it.
    pub(crate) fn left(&mut self, consumer: ConsumerKey) -> Vec<Position> {
        self.bound.retain(|it| it.consumer != consumer);
        let free: Vec<Position> = self
            .parked()
            .filter(|(_, waits_for)| *waits_for == consumer)
            .map(|(position, _)| position)
            .collect();
        for position in &free {
            self.parked.remove(position);
        }
        free
    }

    pub(crate) fn clear(&mut self) {
        self.bound.clear();
        self.parked.clear();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::expect_used)]

    use super::*;
    use crate::base::keys::SlabKey;

    fn c(place: u32) -> ConsumerKey {
        ConsumerKey::new(place)
    }

    fn at(entry: i64) -> Position {
        Position::new(1, entry)
    }

    fn chunk(uuid: &str, id: i32, count: i32) -> Chunk {
        let metadata = MetadataView {
            uuid: Some(uuid.as_bytes()),
            chunk_id: Some(id),
            num_chunks: Some(count),
            ..MetadataView::default()
        };
        Chunk::of(&metadata).expect("a chunk")
    }

    #[test]
    fn chunks_follow_the_first_until_the_last() {
        let mut chunks = ChunkRouter::default();
        assert_eq!(chunks.owner(chunk("a", 0, 3), at(0)), None);
        chunks.sent(chunk("a", 0, 3), at(0), c(1));
        chunks.sent(chunk("b", 0, 3), at(0), c(2));
        assert_eq!(chunks.owner(chunk("a", 1, 3), at(1)), Some(c(1)));
        assert_eq!(chunks.owner(chunk("b", 2, 3), at(2)), Some(c(2)));
        // A redelivered first chunk may go to another consumer, and the other chunks follow it.
        assert_eq!(chunks.owner(chunk("a", 0, 3), at(0)), None);
        chunks.sent(chunk("a", 0, 3), at(0), c(2));
        assert_eq!(chunks.owner(chunk("a", 1, 3), at(1)), Some(c(2)));
        chunks.sent(chunk("a", 2, 3), at(2), c(2));
        assert_eq!(chunks.owner(chunk("a", 1, 3), at(1)), None);
    }

    #[test]
    fn messages_with_one_uuid_keep_their_own_consumers() {
        let mut chunks = ChunkRouter::default();
        chunks.sent(chunk("a", 0, 2), at(0), c(1));
        chunks.sent(chunk("a", 0, 2), at(2), c(2));
        assert_eq!(chunks.owner(chunk("a", 1, 2), at(3)), Some(c(2)));
        chunks.sent(chunk("a", 1, 2), at(3), c(2));
        assert_eq!(chunks.owner(chunk("a", 1, 2), at(1)), Some(c(1)));
    }

    #[test]
    fn a_message_in_one_piece_is_no_chunk() {
        let metadata = MetadataView {
            uuid: Some(b"a"),
            chunk_id: Some(0),
            num_chunks: Some(1),
            ..MetadataView::default()
        };
        assert_eq!(Chunk::of(&metadata), None);
    }

    #[test]
    fn a_leaver_frees_what_waited_for_it() {
        let mut chunks = ChunkRouter::default();
        chunks.sent(chunk("a", 0, 4), at(0), c(1));
        assert!(chunks.park(Position::new(1, 1), c(1)));
        assert!(chunks.park(Position::new(1, 2), c(2)));
        assert_eq!(chunks.left(c(1)), [Position::new(1, 1)]);
        assert_eq!(chunks.owner(chunk("a", 1, 4), at(1)), None);
        assert_eq!(chunks.parked().count(), 1);
    }

    #[test]
    fn both_lists_are_bounded() {
        let mut chunks = ChunkRouter::default();
        for n in 0..=MAX_BOUND {
            chunks.sent(chunk(&n.to_string(), 0, 2), at(0), c(n as u32));
        }
        assert_eq!(chunks.owner(chunk("0", 1, 2), at(1)), None);
        assert_eq!(chunks.owner(chunk("1", 1, 2), at(1)), Some(c(1)));
        for n in 0..MAX_PARKED as i64 {
            assert!(chunks.park(Position::new(1, n), c(1)));
        }
        assert!(!chunks.park(Position::new(2, 0), c(1)));
        assert!(chunks.park(Position::new(1, 0), c(2)));
    }
}
