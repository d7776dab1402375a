//! The naming and encoding of data objects.
//!
//! An object is a sequence of frames, each with 64 KiB of content (less in the last frame) and a
//! CRC-32C. The checksum is seeded with the object's name and the frame's number, so a range can be
//! verified on its own, and data from another object or offset fails verification.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;

use crate::ObjectStoreError;

/// Content size of a checksummed frame, in bytes.
pub const FRAME_BYTES: u64 = 64 << 10;
/// Content size of a data object, in bytes. Longer data is split into consecutive objects, the last
/// of which may be smaller.
pub const OBJECT_BYTES: u64 = 4 << 20;
/// Size in bytes of a chunk, which is the unit in which offloaded files are fetched and cached.
pub const CHUNK_BYTES: u64 = 1 << 20;
const CRC_LEN: usize = 4;
/// Buffers shorter than this many bytes are cheaper to copy than to send separately.
const PIECE_BYTES_MIN: usize = 8 << 10;
/// The folder of the data objects.
pub const DATA: &str = "data";

/// The id of a data object, which forms its name in the bucket.
#[derive(Copy, Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct ObjectId {
    /// The generation of the writer that stored the object: a number that increases whenever a
    /// process claims the bucket prefix.
    pub generation: u64,
    /// The object's sequence number among those that the same writing process has stored.
    pub serial: u64,
}

impl ObjectId {
    /// Parses a data object's name. Returns `None` for any other name.
    pub fn parse(name: &str) -> Option<Self> {
        let (generation, serial) = name.strip_prefix("data/")?.split_once('-')?;
        let id = Self {
            generation: generation.parse().ok()?,
            serial: serial.parse().ok()?,
        };
        (id.to_string() == name).then_some(id)
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{DATA}/{:08}-{:012}", self.generation, self.serial)
    }
}

/// A byte range of a data object that consists of whole frames (64 KiB of content, each with a
/// checksum).
#[derive(Copy, Clone, Debug, Eq, Hash, PartialEq)]
pub struct ObjectChunk {
    /// The object that contains the chunk.
    pub object: ObjectId,
    /// Offset of the chunk within the object's content, in bytes.
    pub start: u64,
    /// Content length of the chunk, in bytes.
    pub len: u64,
}

impl ObjectChunk {
    /// Returns the byte range of the chunk's frames in the stored object, including checksums.
    pub fn stored(&self) -> Range<u64> {
        stored_len(self.start)..stored_len(self.start + self.len)
    }

    /// Returns the smallest sub-chunk of whole frames that covers `range` of this chunk's content.
    pub fn around(&self, range: &Range<u64>) -> Self {
        let skip = range.start / FRAME_BYTES * FRAME_BYTES;
        Self {
            object: self.object,
            start: self.start + skip,
            len: range.end.next_multiple_of(FRAME_BYTES).min(self.len) - skip,
        }
    }

    /// Verifies the chunk's `stored` frames and returns their content.
    ///
    /// # Errors
    /// Returns `Damaged` if a checksum or the length does not match.
    pub fn decode(&self, stored: &[u8]) -> Result<Bytes, ObjectStoreError> {
        let name = self.object.to_string();
        let content = decode(&name, self.start / FRAME_BYTES, stored)?;
        match content.len() as u64 == self.len {
            true => Ok(content),
            false => Err(ObjectStoreError::Damaged(name)),
        }
    }
}

/// Returns the stored size in bytes of `content` bytes of content, including the frame checksums.
pub const fn stored_len(content: u64) -> u64 {
    content + content.div_ceil(FRAME_BYTES) * CRC_LEN as u64
}

fn seed(name: &str, frame: u64) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(name.as_bytes()), &frame.to_le_bytes())
}

fn checksum(name: &str, frame: u64, content: &[u8]) -> [u8; CRC_LEN] {
    crc32c::crc32c_append(seed(name, frame), content).to_le_bytes()
}

/// Encodes `content` as the checksummed frames of the object `name`.
pub fn encode(name: &str, content: &[u8]) -> Bytes {
    let mut stored = Vec::with_capacity(stored_len(content.len() as u64) as usize);
    append_frames(name, content, &mut stored);
    stored.into()
}

/// Regroups a sequence of buffers into groups of `len` bytes each, the last of which may be
/// shorter. No data is copied.
pub fn split(
    pieces: impl IntoIterator<Item = Bytes>,
    len: usize,
) -> impl Iterator<Item = Vec<Bytes>> {
    let mut pieces = pieces.into_iter().filter(|it| !it.is_empty()).peekable();
    std::iter::from_fn(move || {
        let (mut group, mut room) = (Vec::new(), len);
        while let Some(piece) = pieces.next_if(|it| it.len() <= room) {
            room -= piece.len();
            group.push(piece);
        }
        group.extend(
            pieces
                .peek_mut()
                .filter(|_| room > 0)
                .map(|it| it.split_to(room)),
        );
        (!group.is_empty()).then_some(group)
    })
}

/// Like [`encode`], but returns the frames as several buffers, and shares the memory of long input
/// buffers instead of copying them.
pub fn encode_pieces(name: &str, content: impl IntoIterator<Item = Bytes>) -> Vec<Bytes> {
    let (mut stored, mut short) = (Vec::new(), Vec::new());
    for (frame, pieces) in (0..).zip(split(content, FRAME_BYTES as usize)) {
        let mut sum = seed(name, frame);
        for piece in pieces {
            sum = crc32c::crc32c_append(sum, &piece);
            match piece.len() < PIECE_BYTES_MIN {
                true => short.extend_from_slice(&piece),
                false => stored.extend([std::mem::take(&mut short).into(), piece]),
            }
        }
        short.extend_from_slice(&sum.to_le_bytes());
    }
    stored.push(short.into());
    stored.retain(|it: &Bytes| !it.is_empty());
    stored
}

/// Encodes `content` as further frames of an object and appends them to `stored`, which must hold
/// only full frames.
pub fn append_frames(name: &str, content: &[u8], stored: &mut Vec<u8>) {
    let first = stored.len() as u64 / stored_len(FRAME_BYTES);
    for (frame, part) in (first..).zip(content.chunks(FRAME_BYTES as usize)) {
        stored.extend_from_slice(part);
        stored.extend_from_slice(&checksum(name, frame, part));
    }
}

/// Verifies the frames of an object, starting with frame number `first`, and returns their content.
///
/// # Errors
/// Returns `Damaged` if there is no frame, or a frame does not match its checksum.
pub fn decode(name: &str, first: u64, stored: &[u8]) -> Result<Bytes, ObjectStoreError> {
    let mut content = Vec::with_capacity(stored.len());
    for (frame, bytes) in (first..).zip(stored.chunks(FRAME_BYTES as usize + CRC_LEN)) {
        match bytes.split_last_chunk() {
            Some((part, sum)) if *sum == checksum(name, frame, part) => {
                content.extend_from_slice(part);
            }
            _ => return Err(ObjectStoreError::Damaged(name.to_owned())),
        }
    }
    match content.is_empty() {
        true => Err(ObjectStoreError::Damaged(name.to_owned())),
        false => Ok(content.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OBJECT: ObjectId = ObjectId {
        generation: 3,
        serial: 17,
    };

    fn whole() -> (ObjectChunk, Vec<u8>, Bytes) {
        let content: Vec<u8> = (0..3 * FRAME_BYTES + 5).map(|n| (n / 3) as u8).collect();
        let (object, start, len) = (OBJECT, 0, content.len() as u64);
        let stored = encode(&OBJECT.to_string(), &content);
        (ObjectChunk { object, start, len }, content, stored)
    }

    fn of(stored: &Bytes, chunk: &ObjectChunk) -> Bytes {
        stored.slice(chunk.stored().start as usize..chunk.stored().end as usize)
    }

    #[test]
    fn any_range_is_verified_by_its_own_frames() {
        let (whole, content, stored) = whole();
        for range in [0..1, 65_535..65_537, 70_000..whole.len, 0..whole.len] {
            let part = whole.around(&range);
            assert!(part.start <= range.start && range.end <= part.start + part.len);
            let found = part.decode(&of(&stored, &part)).unwrap();
            assert_eq!(found, content[part.start as usize..][..part.len as usize]);
        }
    }

    #[test]
    fn an_object_in_pieces_has_the_same_bytes_however_its_content_is_cut() {
        let all = Bytes::from(whole().1);
        for len in [0, 1, 65_536, 65_537, 131_072, all.len()] {
            for step in [100, 8191, 8192, 30_000, 65_536, 70_000, all.len()] {
                let cut = all[..len]
                    .chunks(step)
                    .flat_map(|it| [all.slice_ref(it), Bytes::new()]);
                let pieces = encode_pieces("a", cut);
                assert!(
                    pieces.concat() == encode("a", &all[..len]),
                    "{len} by {step}"
                );
                assert!(pieces.len() <= 1 + 2 * len / PIECE_BYTES_MIN);
            }
        }
    }

    #[test]
    fn long_pieces_are_not_copied() {
        let content = Bytes::from(vec![7; 1 << 20]);
        let mut pieces = encode_pieces("a", [content.clone()]);
        pieces.retain(|it| !content.as_ptr_range().contains(&it.as_ptr()));
        assert_eq!(pieces.concat().len(), 16 * CRC_LEN);
    }

    #[test]
    fn no_other_bytes_pass() {
        let (whole, content, stored) = whole();
        let (first, second) = (whole.around(&(0..1)), whole.around(&(70_000..70_001)));
        assert!(
            second.decode(&of(&stored, &first)).is_err(),
            "another range"
        );
        assert!(whole.decode(&of(&stored, &first)).is_err(), "cut short");
        assert!(whole.decode(&[]).is_err());
        let other = encode("data/00000003-000000000018", &content);
        assert!(whole.decode(&other).is_err(), "another object");
        let mut flipped = stored.to_vec();
        flipped[100_000] ^= 1;
        assert!(whole.decode(&flipped).is_err());
    }

    #[test]
    fn only_our_own_names_are_objects() {
        assert_eq!(ObjectId::parse("data/00000003-000000000017"), Some(OBJECT));
        for name in ["data/3-17", "data/00000003-000000000017#1", "data/a-b"] {
            assert_eq!(ObjectId::parse(name), None);
        }
    }
}
