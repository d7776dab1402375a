//! The log block: the unit that one group commit writes.
//!
//! A block is 4096-byte aligned: a 64-byte header, then framed records, then zeros up to the next page.
//!
//! ```text
//! header  magic u32 | version u16 | 0 u16 | header crc u32 | shard u32 | epoch u64 | seq u64 | synced u64
//!         | payload_len u32 | record_count u32 | salt u32 | nonce u64 | zeros up to 64
//! record  len u32 | crc32c u32 | body (len bytes)
//! ```
//! All numbers are little endian. A record's checksum covers its length and body, and is seeded with the block's salt. Segment files are
//! recycled, so a partly written block can be followed by records of an older block at the same offsets. The salt differs for every block,
//! so those stale records fail their checksums.
//!
//! Recycled files also contain old messages, whose bytes a producer chose. The nonce is a random number that is never revealed to clients:
//! a header is valid only with its segment's nonce, and the salts are derived from it. Before format 3 the nonce is 0.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;

use vela_base::invariant::{broken, invariant};
use vela_codec::checksum::append as crc32c_append;

mod checksum;
mod header;
mod pool;
pub mod salvage;

pub use self::header::BlockHeader;
pub(crate) use checksum::RecordPayloadKind;
pub use pool::BufferPool;
pub use pool::{AlignedBuf, salt_of};
use pool::{PooledBlockBuffer, size_class};

/// Alignment and size granularity of blocks, in bytes: the page of direct IO.
pub const PAGE: usize = 4096;
/// Size of a block header, in bytes.
pub const HEADER_LEN: usize = 64;
/// Size of the length and checksum fields that precede each record in a log block, in bytes.
pub const FRAME_LEN: usize = 8;
/// Maximum size of a block including padding, in bytes.
pub const BLOCK_LEN_MAX: usize = 256 << 20;

const MAGIC: u32 = u32::from_le_bytes(*b"VCHK");
const VERSION: u16 = 1;
const FIRST_CAPACITY: usize = 64 << 10;
/// Blocks that use more memory than this many bytes are never copied by `Block::compact`.
const COMPACT_MAX: usize = 16 * PAGE;

/// Rounds `len` up to whole pages.
pub const fn padded(len: usize) -> usize {
    len.div_ceil(PAGE) * PAGE
}

/// An error from parsing or verifying a log block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    /// The data is shorter than a block header, or than the length that the header declares.
    #[error("the file ends inside the block")]
    Short,
    /// The data does not start with the block magic number.
    #[error("no block begins here")]
    Magic,
    /// The block was written with an unknown block format version.
    #[error("block format version {0} is not known (this build reads version {VERSION})")]
    Version(u16),
    /// The header's checksum does not match.
    #[error("the block header's checksum does not match")]
    HeaderChecksum,
    /// The header states a size above [`BLOCK_LEN_MAX`].
    #[error("the block header states an impossible size")]
    Size,
    /// A record's length extends past the end of the block's payload.
    #[error("a record's length exceeds its block")]
    RecordLength,
    /// A record's checksum does not match.
    #[error("a record's checksum does not match")]
    RecordChecksum,
    /// The number of records differs from the count in the header.
    #[error("the block holds a different number of records than its header states")]
    RecordCount,
    /// The bytes after the last record are not zero.
    #[error("the padding of the block is not zero")]
    Padding,
    /// No record begins at the requested offset.
    #[error("no record begins at offset {0} of the block")]
    NoRecord(u32),
}

/// A log block that is being filled. Records are copied in until it is finished (sealed) into an
/// immutable [`Block`].
pub struct BlockBuilder {
    pool: BufferPool,
    buf: Option<AlignedBuf>,
    capacity: usize,
    len: usize,
    max: usize,
    records: u32,
    salt: u32,
}

impl fmt::Debug for BlockBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockBuilder")
            .field("len", &self.len)
            .field("records", &self.records)
            .finish_non_exhaustive()
    }
}

impl BlockBuilder {
    /// Creates an empty block that may grow to `len_max` bytes including header and padding (clamped between one page and
    /// [`BLOCK_LEN_MAX`]). Unless the block is presized, memory is allocated at the first record, starting with 64 KiB and doubling as
    /// needed.
    pub fn new(pool: &BufferPool, len_max: usize) -> Self {
        let max = len_max.clamp(PAGE, BLOCK_LEN_MAX) / PAGE * PAGE;
        let pool = pool.clone();
        let salt = pool.salt();
        Self {
            pool,
            buf: None,
            capacity: 0,
            len: HEADER_LEN,
            max,
            records: 0,
            salt,
        }
    }

    /// Allocates about `len` bytes up front, so that a large block is not copied each time its buffer doubles.
    pub(super) fn presize(&mut self, len: usize) {
        self.reserve(len.next_power_of_two().min(self.max));
    }

    /// Appends one record whose body is the concatenation of `parts`. Returns the record's offset in the block, or `None` if it does not
    /// fit (see [`BlockBuilder::fits`]), in which case the block is unchanged.
    pub fn append(&mut self, parts: &[&[u8]]) -> Option<u32> {
        self.append_record(&[], &parts.concat(), RecordPayloadKind::Unverified)
    }

    /// Like [`Self::append`], for a body of two parts.
    #[inline(always)]
    pub(crate) fn append_record(
        &mut self,
        head: &[u8],
        payload: &[u8],
        kind: RecordPayloadKind,
    ) -> Option<u32> {
        let body = head.len() + payload.len();
        if !self.fits(body) {
            return None;
        }
        let offset = self.len;
        let end = offset + FRAME_LEN + body;
        if end > self.capacity {
            self.reserve(end);
        }
        let record = self
            .buf
            .as_mut()
            .and_then(|buf| buf.bytes_mut().get_mut(offset..end));
        let Some(record) = record else {
            broken!("a block has no room for a record that ends at {end}");
            return None;
        };
        let len = (body as u32).to_le_bytes();
        // Checksum the parts and not their copy: reading the copy would wait for the block's memory.
        let crc = kind.checksum(crc32c_append(crc32c_append(self.salt, &len), head), payload);
        put_at(record, 0, &len);
        put_at(record, 4, &crc.to_le_bytes());
        put_at(record, FRAME_LEN, head);
        put_at(record, FRAME_LEN + head.len(), payload);
        self.len = end;
        self.records += 1;
        Some(offset as u32)
    }

    /// Whether a record with a body of `body` bytes still fits.
    #[inline]
    pub fn fits(&self, body: usize) -> bool {
        body.saturating_add(FRAME_LEN).saturating_add(self.len) <= self.max
    }

    /// Returns the number of bytes used so far, including the header and excluding padding.
    #[allow(clippy::len_without_is_empty)]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether no record was appended yet.
    pub fn is_empty(&self) -> bool {
        self.records == 0
    }

    /// Returns the number of records appended so far.
    pub fn records(&self) -> u32 {
        self.records
    }

    /// Returns the memory allocated for the open block, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.buf.as_ref().map_or(0, AlignedBuf::footprint)
    }

    /// Finishes the block: writes the header and zeroes the padding.
    ///
    /// `seq` is the block's number in its shard, starting at 1. `synced` is the last block that is currently synced; see
    /// [`super::wal::Wal::synced`]. A block that uses less than half of its buffer is moved to a smaller one to save memory.
    pub fn seal(mut self, epoch: u64, shard: u32, seq: u64, synced: u64) -> Block {
        let whole = padded(self.len);
        invariant!(seq > 0 && synced < seq, "block {seq} calls {synced} synced");
        let mut buf = match self.buf.take() {
            Some(buf) if size_class(whole) <= buf.capacity / 2 => {
                let mut small = self.pool.take(whole);
                small.put(0, buf.bytes().get(..self.len).unwrap_or_default());
                self.pool.give(buf);
                small
            }
            Some(buf) => buf,
            None => self.pool.take(whole),
        };
        let header = BlockHeader {
            shard,
            epoch,
            seq,
            synced,
            payload_len: (self.len - HEADER_LEN) as u32,
            records: self.records,
            salt: self.salt,
            nonce: self.pool.nonce(),
        };
        buf.put(0, &header.encode());
        if let Some(padding) = buf.bytes_mut().get_mut(self.len..whole) {
            padding.fill(0);
        }
        let retained = buf.footprint();
        let bytes = Bytes::from_owner(PooledBlockBuffer {
            buf: Some(buf),
            len: whole,
            pool: self.pool.clone(),
        });
        Block {
            bytes,
            header,
            retained,
            is_salvaged: false,
        }
    }

    fn reserve(&mut self, end: usize) {
        if end <= self.capacity {
            return;
        }
        // The first record gets a buffer just large enough; further records double it.
        let wanted = match self.capacity {
            0 => end,
            _ => end.next_power_of_two().min(self.max.max(end)),
        };
        let mut larger = self.pool.take(wanted.max(FIRST_CAPACITY.min(self.max)));
        if let Some(old) = self.buf.take() {
            larger.put(0, old.bytes().get(..self.len).unwrap_or_default());
            self.pool.give(old);
        }
        self.capacity = larger.capacity;
        self.buf = Some(larger);
    }
}

impl Drop for BlockBuilder {
    fn drop(&mut self) {
        if let Some(buf) = self.buf.take() {
            self.pool.give(buf);
        }
    }
}

/// The little-endian u32 at `at`; zero when `raw` is too short.
#[inline]
pub fn u32_at(raw: &[u8], at: usize) -> u32 {
    raw.get(at..)
        .and_then(|r| r.first_chunk())
        .map_or(0, |r| u32::from_le_bytes(*r))
}

/// The little-endian u64 at `at`; zero when `raw` is too short.
pub fn u64_at(raw: &[u8], at: usize) -> u64 {
    raw.get(at..)
        .and_then(|r| r.first_chunk())
        .map_or(0, |r| u64::from_le_bytes(*r))
}

/// Copies `data` into `raw` at offset `at`. `raw` must be large enough.
#[inline]
pub fn put_at(raw: &mut [u8], at: usize, data: &[u8]) {
    let room = raw.len();
    match raw.get_mut(at..at + data.len()) {
        Some(target) => target.copy_from_slice(data),
        None => broken!("{} bytes do not fit at {at} of {room}", data.len()),
    }
}

/// A finished block. Cloning it, and slicing records out of it, shares its memory.
#[derive(Debug, Clone)]
pub struct Block {
    bytes: Bytes,
    header: BlockHeader,
    retained: usize,
    is_salvaged: bool,
}

/// The result of parsing a block: its intact records, and the damage that follows them, if any.
#[derive(Debug, Clone)]
pub struct ParsedBlock {
    /// The block, cut to its longest prefix of intact records.
    pub block: Block,
    /// Where and why the intact part ends; `None` when the block is whole.
    pub damage: Option<BlockCorruptionInfo>,
}

/// The first damage inside a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockCorruptionInfo {
    /// Offset in the block, in bytes.
    pub offset: u32,
    /// The kind of damage at that offset.
    pub what: BlockError,
}

impl ParsedBlock {
    /// Whether nothing is wrong with the block.
    pub fn is_whole(&self) -> bool {
        self.damage.is_none()
    }
}

impl Block {
    /// Parses a block from the start of `bytes`, which may be longer or shorter than the block, and verifies every record's checksum.
    /// Returns an error only if the header itself is invalid.
    pub fn parse(bytes: Bytes) -> Result<ParsedBlock, BlockError> {
        let header = BlockHeader::decode(&bytes)?;
        let whole = header.padded_len();
        let end = HEADER_LEN + header.payload_len as usize;
        let bytes = bytes.slice(..whole.min(bytes.len()));
        let (mut at, mut records, mut damage) = (HEADER_LEN, 0u32, None);
        while at < end {
            match check_record(&bytes, at, end, header.salt) {
                Ok(next) => {
                    at = next;
                    records += 1;
                }
                Err(what) => {
                    damage = Some(BlockCorruptionInfo {
                        offset: at as u32,
                        what,
                    });
                    break;
                }
            }
        }
        if damage.is_none() {
            let what = if records != header.records {
                Some(BlockError::RecordCount)
            } else if bytes.len() < whole {
                Some(BlockError::Short)
            } else if bytes.get(end..).is_some_and(|p| p.iter().any(|b| *b != 0)) {
                Some(BlockError::Padding)
            } else {
                None
            };
            damage = what.map(|what| BlockCorruptionInfo {
                offset: at as u32,
                what,
            });
        }
        let retained = bytes.len();
        let header = BlockHeader {
            payload_len: (at - HEADER_LEN) as u32,
            records,
            ..header
        };
        Ok(ParsedBlock {
            block: Block {
                bytes,
                header,
                retained,
                is_salvaged: false,
            },
            damage,
        })
    }

    /// The whole block as it is on disk, padding included.
    #[inline]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the header. After a truncation, `payload_len` and `records` describe only the part that was kept.
    pub fn header(&self) -> &BlockHeader {
        &self.header
    }

    /// The block's number in its shard.
    pub fn seq(&self) -> u64 {
        self.header.seq
    }

    /// Returns the total size of the framed records, in bytes.
    #[inline]
    pub fn payload_len(&self) -> u32 {
        self.header.payload_len
    }

    /// Number of records.
    pub fn record_count(&self) -> u32 {
        self.header.records
    }

    /// Returns the memory in bytes that stays allocated as long as any slice of the block's bytes
    /// is alive.
    pub fn retained(&self) -> usize {
        self.retained
    }

    /// Returns an unpadded copy of a small block, if the copy needs less than half the memory. A block that is only read needs neither
    /// alignment nor padding.
    pub fn compact(&self) -> Option<Self> {
        let len = HEADER_LEN + self.header.payload_len as usize;
        let pays = self.retained <= COMPACT_MAX && len < self.retained / 2;
        let bytes = self.bytes.get(..len).filter(|_| pays)?;
        Some(Self {
            bytes: Bytes::copy_from_slice(bytes),
            header: self.header,
            retained: len,
            is_salvaged: self.is_salvaged,
        })
    }

    /// The body of the record whose frame begins at `offset`, as a slice of the block's memory. The offset must be one
    /// that [`BlockBuilder::append`] or [`Block::records`] returned; checksums were verified when the block was read.
    pub fn record(&self, offset: u32) -> Result<Bytes, BlockError> {
        let range = self
            .frame(offset as usize)
            .ok_or(BlockError::NoRecord(offset))?;
        Ok(self.bytes.slice(range))
    }

    /// Iterates over all records in order, yielding each frame's offset and the range of its body in [`Block::bytes`].
    pub fn records(&self) -> BlockRecordIter<'_> {
        BlockRecordIter {
            block: self,
            at: HEADER_LEN,
        }
    }

    /// Keeps only the records within the first `payload_len` bytes of payload.
    pub fn truncate(&mut self, payload_len: u32) {
        let limit = HEADER_LEN + payload_len as usize;
        let (mut end, mut records) = (HEADER_LEN, 0);
        for (_, body) in self.records() {
            if body.end > limit {
                break;
            }
            end = body.end;
            records += 1;
        }
        self.header.payload_len = (end - HEADER_LEN) as u32;
        self.header.records = records;
    }

    fn frame(&self, at: usize) -> Option<Range<usize>> {
        let end = HEADER_LEN + self.header.payload_len as usize;
        let body = at.checked_add(FRAME_LEN)?;
        if at < HEADER_LEN || body > end.min(self.bytes.len()) {
            return None;
        }
        let stop = body + u32_at(&self.bytes, at) as usize;
        (stop <= end.min(self.bytes.len())).then_some(body..stop)
    }
}

/// Iterator over a block's records, see [`Block::records`].
#[derive(Debug, Clone)]
pub struct BlockRecordIter<'a> {
    block: &'a Block,
    at: usize,
}

impl Iterator for BlockRecordIter<'_> {
    type Item = (u32, Range<usize>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let body = self.block.frame(self.at)?;
        let offset = self.at as u32;
        self.at = body.end;
        Some((offset, body))
    }
}

/// Verifies the record at `at` and returns the offset of the next one.
fn check_record(bytes: &[u8], at: usize, end: usize, salt: u32) -> Result<usize, BlockError> {
    let body = at + FRAME_LEN;
    if body > end {
        return Err(BlockError::RecordLength);
    }
    let frame = bytes.get(at..body).ok_or(BlockError::Short)?;
    let stop = body + u32_at(frame, 0) as usize;
    if stop > end {
        return Err(BlockError::RecordLength);
    }
    let crc = crc32c_append(salt, frame.get(..4).unwrap_or_default());
    let crc = crc32c_append(crc, bytes.get(body..stop).ok_or(BlockError::Short)?);
    if crc != u32_at(frame, 4) {
        return Err(BlockError::RecordChecksum);
    }
    Ok(stop)
}

#[cfg(test)]
mod tests;
