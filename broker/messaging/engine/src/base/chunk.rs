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
use vela_log::Position;

use super::murmur::murmur3;

/// An entry's place in a chunked message.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) struct Chunk {
    pub(crate) uuid: Uuid,
    /// The chunk's number in its message, from 0.
    pub(crate) index: i32,
    is_last: bool,
    /// The low bits of the publish time, which most clients give to all chunks of a message.
    pub(crate) time: u16,
}

/// The hash of a chunked message's uuid.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Debug)]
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
    /// Returns chunk `index` of a message of `count` chunks.
    #[cfg(test)]
    pub(crate) fn numbered(uuid: &str, index: i32, count: i32) -> Self {
        Chunk {
            uuid: Uuid::of(uuid.as_bytes()),
            index,
            is_last: index == count - 1,
            time: 0,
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
            time: metadata.publish_time as u16,
        })
    }

    /// Returns `None` if the entry is not a chunk, or is malformed.
    #[inline(never)]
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

/// Collects the chunks of a message, going backwards from its last one.
#[derive(Debug)]
pub(crate) struct Assembly {
    pub(crate) uuid: Uuid,
    /// The number of chunks before those that were found.
    missing: i32,
    /// The latest entry of each chunk but the last, in falling order.
    pub(crate) parts: Vec<Position>,
    /// The other entries of those chunks, which resends have stored.
    pub(crate) copies: Vec<Position>,
}

/// What an [`Assembly`] knows about its message.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum Progress {
    Incomplete,
    Complete,
    /// No earlier chunk belongs to the message, and some are missing.
    Broken,
}

impl Assembly {
    pub(crate) fn new(last: Chunk) -> Self {
        Assembly {
            uuid: last.uuid,
            missing: last.index,
            parts: Vec::new(),
            copies: Vec::new(),
        }
    }

    /// Takes the next earlier chunk that has the message's uuid.
    pub(crate) fn offer(&mut self, at: Position, chunk: Chunk) -> Progress {
        if chunk.is_last {
            return Progress::Broken;
        }
        if chunk.index == self.missing - 1 {
            self.missing -= 1;
            self.parts.push(at);
        } else {
            self.copies.push(at);
        }
        match self.missing {
            0 => Progress::Complete,
            _ if chunk.is_first() => Progress::Broken,
            _ => Progress::Incomplete,
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        (self.parts.capacity() + self.copies.capacity()) * size_of::<Position>()
    }
}
