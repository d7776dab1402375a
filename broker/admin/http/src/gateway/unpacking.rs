//! The memory that a socket's client needs for an entry, found before the client sees it.

use vela_codec::compress::{Stream, decompress};
use vela_codec::entry::Entry;
use vela_codec::hot::MetadataView;
use vela_codec::weight;
use vela_proto::CompressionType;

/// Largest message after decompression or after its chunks are joined. The client treats a larger one as damaged, so this
/// must not depend on the memory.
pub(super) const UNCOMPRESSED_MAX: usize = 256 << 20;
/// The client joins a little more, because compression can enlarge a message. A socket that overdraws the pool of
/// incomplete messages may hold this much in all, if the broker has it.
pub(super) const JOINED_MAX: usize = UNCOMPRESSED_MAX + UNCOMPRESSED_MAX / 4 + 1024;
/// Copies of metadata at once: decoded, as a tree of JSON, as text, and that of the batch's next message.
const COPIES: usize = 4;
/// Decoded metadata up to this many bytes is a part of what each socket is charged.
const SLIGHT: usize = 4 << 10;
/// Bytes that the client keeps for each message of a batch.
const PLACE: usize = 8;

pub(super) struct Unpacking<'a> {
    entry: Entry<'a>,
    metadata: MetadataView<'a>,
}

fn with_copies(weight: usize) -> usize {
    if weight > SLIGHT { COPIES * weight } else { 0 }
}

impl<'a> Unpacking<'a> {
    /// `None` if the entry is malformed. The client then allocates nothing for it.
    pub(super) fn of(entry: &'a [u8]) -> Option<Self> {
        let entry = Entry::parse(entry).ok()?;
        let metadata = entry.metadata_view()?;
        Some(Self { entry, metadata })
    }

    fn is_chunk(&self) -> bool {
        self.metadata.num_chunks > Some(1)
    }

    /// For a chunk: the bytes of its message's identity.
    pub(super) fn uuid_bytes(&self) -> Option<usize> {
        self.is_chunk()
            .then(|| self.metadata.uuid.map_or(0, <[u8]>::len))
    }

    /// The bytes of the whole message, if this is its chunk of that number; otherwise 0.
    fn joined_at(&self, chunk: i32) -> usize {
        let size = usize::try_from(self.metadata.total_chunk_msg_size.unwrap_or(0)).unwrap_or(0);
        let is_it = self.is_chunk() && self.metadata.chunk_id.unwrap_or(0) == chunk;
        if is_it && size <= JOINED_MAX { size } else { 0 }
    }

    /// The bytes into which the client joins the message that this entry begins.
    pub(super) fn begun(&self) -> usize {
        self.joined_at(0)
    }

    /// The same for the message that this entry completes. They are allocated already.
    pub(super) fn completed(&self) -> usize {
        self.joined_at(self.metadata.num_chunks.unwrap_or(0).saturating_sub(1))
    }

    /// How the client decompresses, and to what size; `None` if it does not.
    fn compression(&self) -> Option<(CompressionType, usize)> {
        let kind = CompressionType::try_from(self.metadata.compression).ok()?;
        let size = self.metadata.uncompressed_size as usize;
        let is_readable = self.metadata.encryption_keys == 0 && size <= UNCOMPRESSED_MAX;
        (kind != CompressionType::None && is_readable).then_some((kind, size))
    }

    /// The bytes for decoding the entry's metadata, and for decompressing its payload.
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

    /// The bytes for taking a batch apart. Finding them needs those of [`expanded`](Self::expanded).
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
            // The client meets the same error, and reports it.
            Some((kind, size)) => {
                decompress(kind, self.entry.payload, size, size).map_or(0, |it| weigh(&it))
            }
        }
    }
}
