//! The names and the bytes of objects.
//!
//! An object is a sequence of frames: 64 KiB of content, less in the last one, and a CRC-32C. The checksum starts from
//! the object's name and the frame's number, so a range can be verified by itself, and no other bytes pass for it.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;

use crate::Error;

/// Bytes of content in a frame.
pub const FRAME_BYTES: u64 = 64 << 10;
/// Bytes of content in a data object; the last one of a run may have fewer.
pub const OBJECT_BYTES: u64 = 4 << 20;
/// Bytes of content that a read of an offloaded file fetches and caches together.
pub const CHUNK_BYTES: u64 = 1 << 20;
const CRC_LEN: usize = 4;
/// A shorter piece of content is cheaper to copy than to send by itself.
const PIECE_BYTES_MIN: usize = 8 << 10;
/// The folder of the data objects.
pub const DATA: &str = "data";

/// A data object.
#[derive(Copy, Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct ObjectId {
    /// The number of the writer.
    pub generation: u64,
    /// The object's number among those of its writer.
    pub serial: u64,
}

impl ObjectId {
    /// The object that has this name; `None` for any other name.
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

/// Whole frames of a data object.
#[derive(Copy, Clone, Debug, Eq, Hash, PartialEq)]
pub struct Chunk {
    /// The object.
    pub object: ObjectId,
    /// Bytes of content before the first frame.
    pub start: u64,
    /// Bytes of content.
    pub len: u64,
}

impl Chunk {
    /// Where the frames are in the object.
    pub fn stored(&self) -> Range<u64> {
        stored_len(self.start)..stored_len(self.start + self.len)
    }

    /// The frames that have `range` of the chunk's content.
    pub fn around(&self, range: &Range<u64>) -> Self {
        let skip = range.start / FRAME_BYTES * FRAME_BYTES;
        Self {
            object: self.object,
            start: self.start + skip,
            len: range.end.next_multiple_of(FRAME_BYTES).min(self.len) - skip,
        }
    }

    /// The content of the frames.
    ///
    /// # Errors
    /// `Damaged` if these bytes are not the frames.
    pub fn decode(&self, stored: &[u8]) -> Result<Bytes, Error> {
        let name = self.object.to_string();
        let content = decode(&name, self.start / FRAME_BYTES, stored)?;
        match content.len() as u64 == self.len {
            true => Ok(content),
            false => Err(Error::Damaged(name)),
        }
    }
}

/// Bytes of the frames with so much content.
pub const fn stored_len(content: u64) -> u64 {
    content + content.div_ceil(FRAME_BYTES) * CRC_LEN as u64
}

fn seed(name: &str, frame: u64) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(name.as_bytes()), &frame.to_le_bytes())
}

fn checksum(name: &str, frame: u64, content: &[u8]) -> [u8; CRC_LEN] {
    crc32c::crc32c_append(seed(name, frame), content).to_le_bytes()
}

/// The frames of an object with this name and content.
pub fn encode(name: &str, content: &[u8]) -> Bytes {
    let mut stored = Vec::with_capacity(stored_len(content.len() as u64) as usize);
    append_frames(name, content, &mut stored);
    stored.into()
}

/// Cuts bytes that are in pieces into groups of `len` bytes, and a shorter last one. It copies none.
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

/// The bytes of [`encode`] in pieces, which share the memory of the content's long pieces.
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

/// Continues an object of which `stored` has whole frames.
pub fn append_frames(name: &str, content: &[u8], stored: &mut Vec<u8>) {
    let first = stored.len() as u64 / stored_len(FRAME_BYTES);
    for (frame, part) in (first..).zip(content.chunks(FRAME_BYTES as usize)) {
        stored.extend_from_slice(part);
        stored.extend_from_slice(&checksum(name, frame, part));
    }
}

/// The content of frames of an object, from number `first` on.
///
/// # Errors
/// `Damaged` if there is none, or one does not match its checksum.
pub fn decode(name: &str, first: u64, stored: &[u8]) -> Result<Bytes, Error> {
    let mut content = Vec::with_capacity(stored.len());
    for (frame, bytes) in (first..).zip(stored.chunks(FRAME_BYTES as usize + CRC_LEN)) {
        match bytes.split_last_chunk() {
            Some((part, sum)) if *sum == checksum(name, frame, part) => {
                content.extend_from_slice(part);
            }
            _ => return Err(Error::Damaged(name.to_owned())),
        }
    }
    match content.is_empty() {
        true => Err(Error::Damaged(name.to_owned())),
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

    fn whole() -> (Chunk, Vec<u8>, Bytes) {
        let content: Vec<u8> = (0..3 * FRAME_BYTES + 5).map(|n| (n / 3) as u8).collect();
        let (object, start, len) = (OBJECT, 0, content.len() as u64);
        let stored = encode(&OBJECT.to_string(), &content);
        (Chunk { object, start, len }, content, stored)
    }

    fn of(stored: &Bytes, chunk: &Chunk) -> Bytes {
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
