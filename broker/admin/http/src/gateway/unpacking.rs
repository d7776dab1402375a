//! Computes the memory that a WebSocket's internal client will need to unpack an entry, before the
//! client receives the entry.

use vela_codec::compress::{Stream, decompress};
use vela_codec::entry::Entry;
use vela_codec::hot::MetadataView;
use vela_codec::weight;
use vela_proto::CompressionType;

/// Maximum message size after decompression or chunk reassembly. The client treats a larger message
/// as corrupt, so this limit must not depend on the available memory.
pub(super) const UNCOMPRESSED_MAX: usize = 256 << 20;
/// Maximum size of a reassembled chunked message. Slightly above `UNCOMPRESSED_MAX`, because
/// compression can enlarge a message. Also the most memory that one WebSocket may use for
/// reassembling chunked messages when the shared memory pool for them is full, provided that the
/// broker has that much memory.
pub(super) const JOINED_MAX: usize = UNCOMPRESSED_MAX + UNCOMPRESSED_MAX / 4 + 1024;
/// Number of simultaneous copies of message metadata: decoded, as a JSON tree, as text, and for the
/// batch's next message.
const COPIES: usize = 4;
/// Decoded message metadata up to this many bytes is not charged separately, because each
/// WebSocket's fixed memory charge covers it.
const SLIGHT: usize = 4 << 10;
/// Bytes of bookkeeping that the WebSocket's internal client keeps for each message of a batch.
const PLACE: usize = 8;

pub(super) struct EntryMemoryEstimator<'a> {
    entry: Entry<'a>,
    metadata: MetadataView<'a>,
}

fn with_copies(weight: usize) -> usize {
    if weight > SLIGHT { COPIES * weight } else { 0 }
}

impl<'a> EntryMemoryEstimator<'a> {
    /// Parses an entry's metadata. Returns `None` if the entry is malformed, in which case the
    /// WebSocket's internal client allocates nothing for it.
    pub(super) fn of(entry: &'a [u8]) -> Option<Self> {
        let entry = Entry::parse(entry).ok()?;
        let metadata = entry.metadata_view()?;
        Some(Self { entry, metadata })
    }

    fn is_chunk(&self) -> bool {
        self.metadata.num_chunks > Some(1)
    }

    /// If the entry is a chunk, returns the length in bytes of its message's UUID.
    pub(super) fn uuid_bytes(&self) -> Option<usize> {
        self.is_chunk()
            .then(|| self.metadata.uuid.map_or(0, <[u8]>::len))
    }

    /// Returns the whole message's size if this entry is chunk number `chunk`, and 0 otherwise.
    fn joined_at(&self, chunk: i32) -> usize {
        let size = usize::try_from(self.metadata.total_chunk_msg_size.unwrap_or(0)).unwrap_or(0);
        let is_it = self.is_chunk() && self.metadata.chunk_id.unwrap_or(0) == chunk;
        if is_it && size <= JOINED_MAX { size } else { 0 }
    }

    /// Returns the size of the reassembly buffer if this entry is a message's first chunk, and 0
    /// otherwise.
    pub(super) fn begun(&self) -> usize {
        self.joined_at(0)
    }

    /// Returns the size of the already allocated reassembly buffer if this entry is a message's
    /// last chunk, and 0 otherwise.
    pub(super) fn completed(&self) -> usize {
        self.joined_at(self.metadata.num_chunks.unwrap_or(0).saturating_sub(1))
    }

    /// Returns the compression type and uncompressed size, or `None` if the WebSocket's internal
    /// client will not decompress the entry.
    fn compression(&self) -> Option<(CompressionType, usize)> {
        let kind = CompressionType::try_from(self.metadata.compression).ok()?;
        let size = self.metadata.uncompressed_size as usize;
        let is_readable = self.metadata.encryption_keys == 0 && size <= UNCOMPRESSED_MAX;
        (kind != CompressionType::None && is_readable).then_some((kind, size))
    }

    /// Returns the bytes needed to decode the entry's metadata and decompress its payload.
    pub(super) fn expanded(&self) -> usize {
        let payload = match self.compression() {
            None => 0,
            Some(_) if self.is_chunk() && self.completed() == 0 => 0,
            Some((_, size)) if self.is_chunk() || self.metadata.num_messages_in_batch.is_some() => {
                size
            }
            Some((kind, size)) => {
                Stream::new(kind, self.entry.payload, size).map_or(size, |it| it.memory())
            }
        };
        payload + with_copies(self.entry.metadata.map_or(0, weight::of_metadata))
    }

    /// Returns the bytes needed to split a batch into messages. This call itself needs the memory
    /// reported by [`expanded`](Self::expanded).
    pub(super) fn batched(&self) -> usize {
        let count = self.metadata.num_messages_in_batch;
        let Some(count @ 1..) = count.filter(|_| !self.is_chunk()) else {
            return 0;
        };
        let weigh = |batch: &[u8]| {
            let places = PLACE * batch.len().min(count.unsigned_abs() as usize);
            places + with_copies(weight::of_heaviest_in_batch(batch, count))
        };
        match self.compression() {
            None => weigh(self.entry.payload),
            // Ignore a decompression error here: the WebSocket's internal client hits the same
            // error and reports it.
            Some((kind, size)) => {
                decompress(kind, self.entry.payload, size, size).map_or(0, |it| weigh(&it))
            }
        }
    }
}
