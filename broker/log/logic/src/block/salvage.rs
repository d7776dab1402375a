//! Recovers the intact records of a damaged block.
//!
//! Each record has its own checksum, so the records after a damaged one can still be found. If
//! exactly one byte is wrong, a CRC-32C also identifies that byte. For other damage it may falsely
//! point at a correct byte, more often in longer records, so the caller decides how far to trust a
//! correction.

use bytes::Bytes;

use super::header::header_crc;
use super::{
    BLOCK_LEN_MAX, Block, BlockBuilder, BlockHeader, BufferPool, FRAME_LEN, HEADER_LEN,
    check_record, put_at, u32_at,
};
use crate::record::entry_of;

/// The CRC-32C polynomial, reflected.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// Records up to this length get single-byte error correction, and longer ones only single-bit
/// correction. Other damage is mistaken for such an error in at most 1 of 1,000 cases up to 512
/// KiB, and in 1 of 100 at 5 MiB.
const ANY_BYTE_MAX: usize = 16 << 10;
/// Maximum bytes to checksum while searching one block for intact records. The limit is needed
/// because message bytes can look like many records.
const SEARCH_MAX: usize = 1 << 30;

/// The integrity of a record recovered from a damaged block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordIntegrityStatus {
    /// The body matches its checksum.
    Intact,
    /// The body matches its checksum after one byte was corrected.
    Corrected,
    /// The bytes span one or more damaged records, and any byte may be wrong.
    Damaged,
}

/// A record recovered from a damaged block, or the damaged bytes between two intact records.
#[derive(Debug, Clone)]
pub struct SalvagedRecord {
    /// Offset of the record's frame in the block.
    pub offset: u32,
    /// The body of the record.
    pub body: Bytes,
    /// Whether the record is intact, corrected or damaged.
    pub condition: RecordIntegrityStatus,
}

impl Block {
    /// Builds a read-only block from the intact entries of the damaged block `seq`. The entries
    /// have different offsets than in the original. Returns `None` if no entry is intact.
    pub fn salvaged(shard: u32, seq: u64, pieces: &[SalvagedRecord]) -> Option<Self> {
        let mut builder = BlockBuilder::new(&BufferPool::new(0, 0), BLOCK_LEN_MAX);
        for piece in pieces {
            if piece.condition == RecordIntegrityStatus::Intact && entry_of(&piece.body).is_some() {
                builder.append(&[&piece.body])?;
            }
        }
        (!builder.is_empty()).then(|| Self {
            is_salvaged: true,
            ..builder.seal(0, shard, seq, 0)
        })
    }

    /// Whether the block was rebuilt from the intact entries of a damaged block, by
    /// [`Self::salvaged`].
    #[inline]
    pub fn is_salvaged(&self) -> bool {
        self.is_salvaged
    }
}

/// Corrects a single wrong byte that explains why `bytes` has the checksum `computed` instead of
/// `stored`. Returns `Some(true)` if the error was in `bytes`, `Some(false)` if it is in the stored
/// checksum, and `None` if no single byte explains the mismatch.
pub fn correct(bytes: &mut [u8], computed: u32, stored: u32) -> Option<bool> {
    let mut syndrome = computed ^ stored;
    if syndrome.to_le_bytes().iter().filter(|b| **b != 0).count() <= 1 {
        return Some(false);
    }
    let any_byte = bytes.len() <= ANY_BYTE_MAX;
    // A CRC is linear, so running it backwards reduces the checksum difference to the error pattern
    // at the corrupted byte.
    for byte in bytes.iter_mut().rev() {
        for _ in 0..8 {
            syndrome = match syndrome >> 31 {
                1 => (syndrome ^ POLYNOMIAL) << 1 | 1,
                _ => syndrome << 1,
            };
        }
        if let Ok(error) = u8::try_from(syndrome)
            && (any_byte || error.is_power_of_two())
        {
            *byte ^= error;
            return Some(true);
        }
    }
    None
}

/// Decodes the block header at the start of `raw` after correcting one wrong byte. Returns `None`
/// if that is not possible.
pub fn corrected_header(raw: &[u8]) -> Option<BlockHeader> {
    let mut header: [u8; HEADER_LEN] = *raw.first_chunk()?;
    let mut covered = [header.get(..8)?, header.get(12..)?].concat();
    correct(&mut covered, header_crc(&header), u32_at(&header, 8))?;
    let (before, after) = covered.split_at_checked(8)?;
    put_at(&mut header, 0, before);
    put_at(&mut header, 12, after);
    let crc = header_crc(&header);
    put_at(&mut header, 8, &crc.to_le_bytes());
    BlockHeader::decode(&header).ok()
}

/// Splits a possibly damaged block, whose payload ends at `end`, into intact, corrected and damaged
/// records.
pub fn salvage_records(block: &Bytes, end: usize, salt: u32) -> Vec<SalvagedRecord> {
    let end = end.min(block.len());
    let (mut pieces, mut at, mut budget) = (Vec::new(), HEADER_LEN, SEARCH_MAX);
    let begins_record = |at: usize| at == end || check_record(block, at, end, salt).is_ok();
    while at < end {
        let stated = at + FRAME_LEN + u32_at(block, at) as usize;
        let (piece, next) = if check_record(block, at, end, salt).is_ok() {
            (
                piece(block, at, stated, RecordIntegrityStatus::Intact),
                stated,
            )
        } else {
            let stated = Some(stated).filter(|stated| *stated <= end && begins_record(*stated));
            let mended = stated.and_then(|next| Some((mend(block, at, next, salt)?, next)));
            mended.unwrap_or_else(|| {
                let next = search(block, at, end, salt, &mut budget);
                let next = next.or(stated).unwrap_or(end);
                let damaged = || piece(block, at, next, RecordIntegrityStatus::Damaged);
                (mend(block, at, next, salt).unwrap_or_else(damaged), next)
            })
        };
        pieces.push(piece);
        at = next;
    }
    pieces
}

fn piece(
    block: &Bytes,
    at: usize,
    next: usize,
    condition: RecordIntegrityStatus,
) -> SalvagedRecord {
    SalvagedRecord {
        offset: at as u32,
        body: block.slice((at + FRAME_LEN).min(next)..next),
        condition,
    }
}

/// Tries to recover the bytes from `at` to `next` as one record. Succeeds if only its length field,
/// or else only one byte, is wrong.
fn mend(block: &Bytes, at: usize, next: usize, salt: u32) -> Option<SalvagedRecord> {
    let mut body = block.get(at + FRAME_LEN..next)?.to_vec();
    let crc = crc32c::crc32c_append(salt, &(body.len() as u32).to_le_bytes());
    let crc = crc32c::crc32c_append(crc, &body);
    let condition = match correct(&mut body, crc, u32_at(block, at + 4))? {
        // Reject a correction if the length is wrong too: several wiped records could pass for one
        // record with one wrong byte, hiding their loss.
        true if u32_at(block, at) as usize != body.len() => return None,
        true => RecordIntegrityStatus::Corrected,
        false => RecordIntegrityStatus::Intact,
    };
    Some(SalvagedRecord {
        offset: at as u32,
        body: body.into(),
        condition,
    })
}

/// Returns the offset of the first intact record after the damaged record at `from`.
fn search(block: &[u8], from: usize, end: usize, salt: u32, budget: &mut usize) -> Option<usize> {
    for at in from + 1..end.saturating_sub(FRAME_LEN) {
        let len = u32_at(block, at) as usize;
        if len == 0 || len > end - at - FRAME_LEN {
            continue;
        }
        *budget = budget.checked_sub(len)?;
        if check_record(block, at, end, salt).is_ok() {
            return Some(at);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::super::{Block, BlockBuilder, BufferPool};
    use super::*;

    /// Builds a block of 32-byte records, so that flipping one bit of a length makes it point to
    /// another record's frame.
    fn block() -> (Block, Vec<Vec<u8>>) {
        let bodies: Vec<_> = (1..=6).map(|n| vec![n; 24]).collect();
        let mut builder = BlockBuilder::new(&BufferPool::with_nonce(1, 77, 1, 0), 1 << 20);
        for body in &bodies {
            builder.append(&[body]).unwrap();
        }
        (builder.seal(1, 0, 1, 0), bodies)
    }

    fn salvaged(block: &Block, raw: Vec<u8>) -> Vec<SalvagedRecord> {
        let end = HEADER_LEN + block.payload_len() as usize;
        salvage_records(&raw.into(), end, block.header().salt)
    }

    #[test]
    fn any_one_wrong_byte_is_corrected() {
        let (block, bodies) = block();
        for at in 0..HEADER_LEN + block.payload_len() as usize {
            for error in [1, 32, 128, 0x5a, 0xff] {
                let mut raw = block.bytes().to_vec();
                raw[at] ^= error;
                assert_eq!(corrected_header(&raw), Some(*block.header()), "{at}");
                let pieces = salvaged(&block, raw);
                assert!(pieces.iter().map(|p| &p.body).eq(&bodies), "{at} {error}");
                let in_body = at >= HEADER_LEN && at % 32 >= FRAME_LEN;
                let corrected = pieces
                    .iter()
                    .any(|p| p.condition == RecordIntegrityStatus::Corrected);
                assert_eq!(corrected, in_body, "{at} {error}");
            }
        }
    }

    #[test]
    fn wiped_records_that_pass_for_one_wrong_byte_are_damaged() {
        let (block, _) = block();
        let (mut raw, at) = (block.bytes().to_vec(), HEADER_LEN + 32);
        raw[at + FRAME_LEN..at + 96].fill(0);
        // Give the first record a checksum that covers all three records, as could happen by
        // chance.
        let crc = crc32c::crc32c_append(block.header().salt, &88_u32.to_le_bytes());
        let crc = crc32c::crc32c_append(crc, &raw[at + FRAME_LEN..at + 96]);
        put_at(&mut raw, at + 4, &crc.to_le_bytes());
        raw[at + 50] ^= 0x5a;
        assert_eq!(
            salvaged(&block, raw)[1].condition,
            RecordIntegrityStatus::Damaged
        );
    }

    #[test]
    fn records_after_a_wiped_stretch_are_found() {
        let (block, bodies) = block();
        let mut raw = block.bytes().to_vec();
        raw[HEADER_LEN + 34..HEADER_LEN + 100].fill(0xee);
        let pieces = salvaged(&block, raw);
        let intact = pieces
            .iter()
            .filter(|p| p.condition == RecordIntegrityStatus::Intact);
        assert!(intact.map(|p| &p.body).eq([0, 4, 5].map(|n| &bodies[n])));
        assert_eq!(pieces[1].condition, RecordIntegrityStatus::Damaged);
        assert_eq!(pieces.len(), 4);
    }
}
