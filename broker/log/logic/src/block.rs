//! The block: what one group commit writes.
//!
//! A block is 4096-aligned: a 64-byte header, then framed records, then zeros up to the next page.
//!
//! ```text
//! header  magic u32 | version u16 | 0 u16 | header crc u32 | shard u32 | epoch u64 | seq u64 | synced u64
//!         | payload_len u32 | record_count u32 | salt u32 | nonce u64 | zeros up to 64
//! record  len u32 | crc32c u32 | body (len bytes)
//! ```
//! All numbers are little endian. A record's checksum covers its length and its body and starts from the block's salt.
//! Segment files are recycled, so a block that was only partly written can be followed by records of an older block at
//! the very same offsets: the salt is new for every block, so those records fail their checksums.
//!
//! Recycled files also hold old messages, whose bytes a producer chose. The nonce is a random number that no client
//! learns: a header is valid only with the nonce of its segment, and the salts derive from it. Before format 3 it is 0.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;

use vela_base::invariant::{broken, invariant};

mod checksum;
mod pool;
pub mod salvage;

pub(crate) use checksum::Verified;
pub use pool::BufferPool;
pub use pool::{AlignedBuf, salt_of};
use pool::{Pooled, size_class};

/// Alignment and size granularity of blocks, in bytes: the page of direct IO.
pub const PAGE: usize = 4096;
/// Bytes of a block's header.
pub const HEADER_LEN: usize = 64;
/// Bytes that frame one record.
pub const FRAME_LEN: usize = 8;
/// The largest block, padding included, in bytes.
pub const BLOCK_LEN_MAX: usize = 256 << 20;

const MAGIC: u32 = u32::from_le_bytes(*b"VCHK");
const VERSION: u16 = 1;
const FIRST_CAPACITY: usize = 64 << 10;
/// Blocks that take more memory than this are never copied, in bytes.
const COMPACT_MAX: usize = 16 * PAGE;

/// Rounds `len` up to whole pages.
pub const fn padded(len: usize) -> usize {
    len.div_ceil(PAGE) * PAGE
}

/// Why bytes are not a block, or where a block stops being intact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    /// Fewer bytes than a header or than the header promises.
    #[error("the file ends inside the block")]
    Short,
    /// The first bytes are not a block's.
    #[error("no block begins here")]
    Magic,
    /// Written by another version of the format.
    #[error("block format version {0} is not known (this build reads version {VERSION})")]
    Version(u16),
    /// The header's checksum does not match.
    #[error("the block header's checksum does not match")]
    HeaderChecksum,
    /// The header states a size above [`BLOCK_LEN_MAX`].
    #[error("the block header states an impossible size")]
    Size,
    /// A record's length leads out of the payload.
    #[error("a record's length exceeds its block")]
    RecordLength,
    /// A record's checksum does not match.
    #[error("a record's checksum does not match")]
    RecordChecksum,
    /// The number of records is not the one in the header.
    #[error("the block holds a different number of records than its header states")]
    RecordCount,
    /// The bytes after the last record are not zero.
    #[error("the padding of the block is not zero")]
    Padding,
    /// No record begins at the requested offset.
    #[error("no record begins at offset {0} of the block")]
    NoRecord(u32),
}

/// The open block: records are copied in until it is sealed into a [`Block`].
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
    /// An empty block that may grow to `len_max` bytes, header and padding included (at most [`BLOCK_LEN_MAX`], at
    /// least one page). Memory is taken at the first record, 64 KiB first and then doubling, unless it is presized.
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

    /// Takes memory for about `len` bytes at once, so that a large block is not copied at each doubling.
    pub(super) fn presize(&mut self, len: usize) {
        self.reserve(len.next_power_of_two().min(self.max));
    }

    /// Copies one record in, its body given in parts. Returns the record's offset in the block, or `None` when it does
    /// not fit any more (see [`BlockBuilder::fits`]); the block is then unchanged.
    #[inline]
    pub fn append(&mut self, parts: &[&[u8]]) -> Option<u32> {
        self.append_verified(parts, Verified::default())
    }

    #[inline]
    pub(crate) fn append_verified(&mut self, parts: &[&[u8]], tail: Verified) -> Option<u32> {
        let body: usize = parts.iter().map(|p| p.len()).sum();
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
        let mut at = FRAME_LEN;
        for part in parts {
            put_at(record, at, part);
            at += part.len();
        }
        // The length is written to the checksum's field for a moment, so that one pass covers it and the body.
        put_at(record, 4, &len);
        let crc = tail.checksum(self.salt, record.get(4..).unwrap_or_default());
        put_at(record, 0, &len);
        put_at(record, 4, &crc.to_le_bytes());
        self.len = end;
        self.records += 1;
        Some(offset as u32)
    }

    /// Whether a record with a body of `body` bytes still fits.
    #[inline]
    pub fn fits(&self, body: usize) -> bool {
        body.saturating_add(FRAME_LEN).saturating_add(self.len) <= self.max
    }

    /// Bytes used so far, header included, padding not.
    #[allow(clippy::len_without_is_empty)]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether no record was appended yet.
    pub fn is_empty(&self) -> bool {
        self.records == 0
    }

    /// Records appended so far.
    pub fn records(&self) -> u32 {
        self.records
    }

    /// Bytes of memory the open block holds.
    pub fn retained(&self) -> usize {
        self.buf.as_ref().map_or(0, AlignedBuf::footprint)
    }

    /// Finishes the block: writes the header and zeroes the padding.
    ///
    /// `seq` is the block's number in its shard (first is 1), `synced` the prefix that is synced at this moment, see
    /// [`super::wal::Wal::synced`]. A block that uses less than half of its memory moves to a smaller buffer, so that
    /// small blocks hold little.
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
        let bytes = Bytes::from_owner(Pooled {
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

/// What a block's first 64 bytes state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockHeader {
    /// The shard that the block belongs to.
    pub shard: u32,
    /// The epoch in which the block was written.
    pub epoch: u64,
    /// The block's number in the shard, from 1, contiguous over all epochs.
    pub seq: u64,
    /// All blocks of the shard up to this one were synced when this block was submitted.
    pub synced: u64,
    /// Bytes of framed records after the header.
    pub payload_len: u32,
    /// Number of records.
    pub records: u32,
    /// Start value of the records' checksums.
    pub salt: u32,
    /// The random number of the block's epoch.
    pub nonce: u64,
}

impl BlockHeader {
    /// Reads and verifies the header at the start of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<Self, BlockError> {
        let raw: &[u8; HEADER_LEN] = bytes.first_chunk().ok_or(BlockError::Short)?;
        if u32_at(raw, 0) != MAGIC {
            return Err(BlockError::Magic);
        }
        let version = u32_at(raw, 4) as u16;
        if version != VERSION {
            return Err(BlockError::Version(version));
        }
        if u32_at(raw, 8) != header_crc(raw) {
            return Err(BlockError::HeaderChecksum);
        }
        let header = Self {
            shard: u32_at(raw, 12),
            epoch: u64_at(raw, 16),
            seq: u64_at(raw, 24),
            synced: u64_at(raw, 32),
            payload_len: u32_at(raw, 40),
            records: u32_at(raw, 44),
            salt: u32_at(raw, 48),
            nonce: u64_at(raw, 52),
        };
        if header.padded_len() > BLOCK_LEN_MAX {
            return Err(BlockError::Size);
        }
        Ok(header)
    }

    /// Bytes of the whole block, header and padding included.
    pub fn padded_len(&self) -> usize {
        padded(HEADER_LEN + self.payload_len as usize)
    }

    fn encode(&self) -> [u8; HEADER_LEN] {
        let mut raw = [0u8; HEADER_LEN];
        put_at(&mut raw, 0, &MAGIC.to_le_bytes());
        put_at(&mut raw, 4, &VERSION.to_le_bytes());
        put_at(&mut raw, 12, &self.shard.to_le_bytes());
        put_at(&mut raw, 16, &self.epoch.to_le_bytes());
        put_at(&mut raw, 24, &self.seq.to_le_bytes());
        put_at(&mut raw, 32, &self.synced.to_le_bytes());
        put_at(&mut raw, 40, &self.payload_len.to_le_bytes());
        put_at(&mut raw, 44, &self.records.to_le_bytes());
        put_at(&mut raw, 48, &self.salt.to_le_bytes());
        put_at(&mut raw, 52, &self.nonce.to_le_bytes());
        let crc = header_crc(&raw);
        put_at(&mut raw, 8, &crc.to_le_bytes());
        raw
    }
}

fn header_crc(raw: &[u8; HEADER_LEN]) -> u32 {
    let before = crc32c::crc32c(raw.get(..8).unwrap_or_default());
    crc32c::crc32c_append(before, raw.get(12..).unwrap_or_default())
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

/// Copies `data` to `at`, where there has to be room for it.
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

/// The outcome of reading a block: its intact records, and what is wrong after them, if anything.
#[derive(Debug, Clone)]
pub struct ParsedBlock {
    /// The block, cut to its longest prefix of intact records.
    pub block: Block,
    /// Where and why the intact part ends; `None` when the block is whole.
    pub damage: Option<BlockDamage>,
}

/// The first damage inside a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockDamage {
    /// Offset in the block, in bytes.
    pub offset: u32,
    /// What is wrong there.
    pub what: BlockError,
}

impl ParsedBlock {
    /// Whether nothing is wrong with the block.
    pub fn is_whole(&self) -> bool {
        self.damage.is_none()
    }
}

impl Block {
    /// Reads a block from the start of `bytes`, which may be longer or shorter than it. Every record's checksum is
    /// verified. An error means that not even the header can be trusted.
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
                    damage = Some(BlockDamage {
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
            damage = what.map(|what| BlockDamage {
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

    /// The header. After a cut, `payload_len` and `records` state what was kept.
    pub fn header(&self) -> &BlockHeader {
        &self.header
    }

    /// The block's number in its shard.
    pub fn seq(&self) -> u64 {
        self.header.seq
    }

    /// Bytes of framed records.
    #[inline]
    pub fn payload_len(&self) -> u32 {
        self.header.payload_len
    }

    /// Number of records.
    pub fn record_count(&self) -> u32 {
        self.header.records
    }

    /// Bytes of memory that the block keeps alive as long as one slice of it lives.
    pub fn retained(&self) -> usize {
        self.retained
    }

    /// A copy of a small block without padding, if that takes less than half the memory. A block that is only read
    /// needs neither alignment nor whole pages.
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

    /// All records in order: offset of the frame, and where the body lies in [`Block::bytes`].
    pub fn records(&self) -> Records<'_> {
        Records {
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
pub struct Records<'a> {
    block: &'a Block,
    at: usize,
}

impl Iterator for Records<'_> {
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
    let crc = crc32c::crc32c_append(salt, frame.get(..4).unwrap_or_default());
    let crc = crc32c::crc32c_append(crc, bytes.get(body..stop).ok_or(BlockError::Short)?);
    if crc != u32_at(frame, 4) {
        return Err(BlockError::RecordChecksum);
    }
    Ok(stop)
}

#[cfg(test)]
mod tests;
