//! The definition of a chunked message.
//!
//! A message begins at a first chunk, and that chunk's position identifies it. A later chunk
//! belongs to the latest message before it that has the same uuid. The uuid alone is no identity,
//! because a named producer repeats its uuids when it is reopened. The publish time cannot be part
//! of it, because the F# client sets it for each chunk.

use std::hash::Hasher;

use rustc_hash::FxHasher;
use vela_codec::entry::Entry;
use vela_codec::hot::MetadataView;

use super::murmur::murmur3;

/// Time after which an incomplete message counts as abandoned, in milliseconds. By default, the
/// official clients give it up as soon.
pub(crate) const ABANDONED_MS: u64 = 60_000;

/// An entry's place in a chunked message.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) struct Chunk {
    pub(crate) uuid: Uuid,
    /// The chunk's number in its message, from 0.
    pub(crate) index: i32,
    is_last: bool,
}

/// The hash of a chunked message's uuid.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) struct Uuid([u32; 2]);

impl Uuid {
    #[cold]
    fn of(text: &[u8]) -> Self {
        let mut hasher = FxHasher::default();
        hasher.write(text);
        Uuid([murmur3(text), hasher.finish() as u32])
    }

    pub(crate) fn bytes(self) -> [u8; 8] {
        (u64::from(self.0[0]) << 32 | u64::from(self.0[1])).to_le_bytes()
    }

    /// The part of the hash that stored records contain.
    pub(crate) fn stored(self) -> u32 {
        self.0[0]
    }
}

impl Chunk {
    /// Returns the first or the last chunk of a two-chunk message.
    #[cfg(test)]
    pub(crate) const fn half(is_first: bool) -> Self {
        Chunk {
            uuid: Uuid([0; 2]),
            index: !is_first as i32,
            is_last: !is_first,
        }
    }

    /// Returns `None` if the entry is not a chunk.
    #[inline(always)]
    pub(crate) fn of(metadata: &MetadataView<'_>) -> Option<Self> {
        let (uuid, index, count) = (metadata.uuid?, metadata.chunk_id?, metadata.num_chunks?);
        (count >= 2).then(|| Chunk {
            uuid: Uuid::of(uuid),
            index: index.max(0),
            is_last: index >= count - 1,
        })
    }

    /// Returns `None` if the entry is not a chunk, or is malformed.
    pub(crate) fn of_entry(data: &[u8]) -> Option<Self> {
        Chunk::of(&Entry::parse(data).ok()?.metadata_view()?)
    }

    pub(crate) fn is_first(self) -> bool {
        self.index == 0
    }

    pub(crate) fn is_last(self) -> bool {
        self.is_last
    }

    /// Returns whether this chunk belongs to the message of `earlier`, provided that no other chunk
    /// with their uuid lies between them.
    pub(crate) fn continues(self, earlier: Chunk) -> bool {
        self.uuid == earlier.uuid && !self.is_first() && !earlier.is_last
    }
}

/// Returns whether an entry is a chunk, and not the last of its message.
pub(crate) fn is_inner(data: &[u8]) -> bool {
    Chunk::of_entry(data).is_some_and(|it| !it.is_last)
}

/// The number of chunked messages of which a consumer has received some chunks, but not the last.
/// A message that its producer has abandoned stays in the count.
#[derive(Copy, Clone, Default, Debug)]
pub(crate) struct UnfinishedChunkCount(u16);

impl UnfinishedChunkCount {
    pub(crate) fn note_sent(&mut self, chunk: Chunk) {
        self.0 = match chunk {
            Chunk { index: 0, .. } => self.0.saturating_add(1),
            Chunk { is_last: true, .. } => self.0.saturating_sub(1),
            _ => self.0.max(1),
        };
    }

    #[inline]
    pub(crate) fn any(self) -> bool {
        self.0 > 0
    }
}
