//! The header of a log block: its fields, encoding and checksum.

use super::{
    BLOCK_LEN_MAX, BlockError, HEADER_LEN, MAGIC, VERSION, padded, put_at, u32_at, u64_at,
};

/// The decoded 64-byte header of a log block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockHeader {
    /// The shard that the block belongs to.
    pub shard: u32,
    /// The log epoch in which the block was written. A new epoch begins each time the log is opened.
    pub epoch: u64,
    /// The block's number in the shard's log. Numbers start at 1 and stay contiguous across
    /// restarts.
    pub seq: u64,
    /// The number of the last block that was known to be synced to disk when this block was
    /// submitted.
    pub synced: u64,
    /// Total size of the framed records after the header, in bytes.
    pub payload_len: u32,
    /// Number of records.
    pub records: u32,
    /// The seed for the records' checksums.
    pub salt: u32,
    /// A random number chosen each time the log is opened, which distinguishes real headers from message bytes that imitate one.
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

    /// Returns the size of the whole block in bytes, including header and padding.
    pub fn padded_len(&self) -> usize {
        padded(HEADER_LEN + self.payload_len as usize)
    }

    pub(super) fn encode(&self) -> [u8; HEADER_LEN] {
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

pub(super) fn header_crc(raw: &[u8; HEADER_LEN]) -> u32 {
    let before = crc32c::crc32c(raw.get(..8).unwrap_or_default());
    crc32c::crc32c_append(before, raw.get(12..).unwrap_or_default())
}
