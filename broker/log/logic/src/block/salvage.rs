//! Recovers the intact records of a damaged block.
//!
//! Each record has its own checksum, so the records after a damaged one can be found again. A CRC-32C also identifies
//! the wrong byte, if only one is wrong. For other damage it may point at a correct byte, more often the longer the
//! record is, so the caller decides how far to trust a correction.

use bytes::Bytes;

use super::{
    BLOCK_LEN_MAX, Block, BlockBuilder, BlockHeader, BufferPool, FRAME_LEN, HEADER_LEN,
    check_record, header_crc, put_at, u32_at,
};
use crate::record::entry_of;

/// The CRC-32C polynomial, reflected.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// Up to this length any one byte is corrected, above it only one bit. Other damage is mistaken for that in at most 1
/// of 1,000 cases up to 512 KiB, and in 1 of 100 at 5 MiB.
const ANY_BYTE_MAX: usize = 16 << 10;
/// Bytes that the search for intact records may checksum in one block. Message bytes can look like many records.
const SEARCH_MAX: usize = 1 << 30;

/// How far a record can be trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The body matches its checksum.
    Intact,
    /// The body matches its checksum after one byte was corrected.
    Corrected,
    /// One or more records, of which any byte may be wrong.
    Damaged,
}

/// A record of a block, or the bytes between two intact records.
#[derive(Debug, Clone)]
pub struct Piece {
    /// Where its frame begins in the block.
    pub offset: u32,
    /// The body of the record.
    pub body: Bytes,
    /// Whether it is intact.
    pub condition: Condition,
}

impl Block {
    /// The intact entries of the damaged block `seq`, as a block that is only good for reading them: they have other
    /// offsets. `None` if there is no such entry.
    pub fn salvaged(shard: u32, seq: u64, pieces: &[Piece]) -> Option<Self> {
        let mut builder = BlockBuilder::new(&BufferPool::new(0, 0), BLOCK_LEN_MAX);
        for piece in pieces {
            if piece.condition == Condition::Intact && entry_of(&piece.body).is_some() {
                builder.append(&[&piece.body])?;
            }
        }
        (!builder.is_empty()).then(|| Self {
            is_salvaged: true,
            ..builder.seal(0, shard, seq, 0)
        })
    }

    /// Whether the block comes from [`Self::salvaged`].
    #[inline]
    pub fn is_salvaged(&self) -> bool {
        self.is_salvaged
    }
}

/// Undoes the one wrong byte that explains why `bytes` have the checksum `computed` instead of `stored`. `Some(true)`
/// if it was in `bytes`, `Some(false)` if it is in the stored checksum, `None` if no single byte explains it.
pub fn correct(bytes: &mut [u8], computed: u32, stored: u32) -> Option<bool> {
    let mut syndrome = computed ^ stored;
    if syndrome.to_le_bytes().iter().filter(|b| **b != 0).count() <= 1 {
        return Some(false);
    }
    let any_byte = bytes.len() <= ANY_BYTE_MAX;
    // A CRC is linear: run backwards, the difference shrinks to the error at the byte where the error was introduced.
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

/// The header that `raw` begins with if one wrong byte is corrected.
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

/// The records of a block whose payload ends at `end`.
pub fn pieces(block: &Bytes, end: usize, salt: u32) -> Vec<Piece> {
    let end = end.min(block.len());
    let (mut pieces, mut at, mut budget) = (Vec::new(), HEADER_LEN, SEARCH_MAX);
    let begins_record = |at: usize| at == end || check_record(block, at, end, salt).is_ok();
    while at < end {
        let stated = at + FRAME_LEN + u32_at(block, at) as usize;
        let (piece, next) = if check_record(block, at, end, salt).is_ok() {
            (piece(block, at, stated, Condition::Intact), stated)
        } else {
            let stated = Some(stated).filter(|stated| *stated <= end && begins_record(*stated));
            let mended = stated.and_then(|next| Some((mend(block, at, next, salt)?, next)));
            mended.unwrap_or_else(|| {
                let next = search(block, at, end, salt, &mut budget);
                let next = next.or(stated).unwrap_or(end);
                let damaged = || piece(block, at, next, Condition::Damaged);
                (mend(block, at, next, salt).unwrap_or_else(damaged), next)
            })
        };
        pieces.push(piece);
        at = next;
    }
    pieces
}

fn piece(block: &Bytes, at: usize, next: usize, condition: Condition) -> Piece {
    Piece {
        offset: at as u32,
        body: block.slice((at + FRAME_LEN).min(next)..next),
        condition,
    }
}

/// The bytes from `at` to `next` as one record, if nothing but its length field, or else one byte, is wrong.
fn mend(block: &Bytes, at: usize, next: usize, salt: u32) -> Option<Piece> {
    let mut body = block.get(at + FRAME_LEN..next)?.to_vec();
    let crc = crc32c::crc32c_append(salt, &(body.len() as u32).to_le_bytes());
    let crc = crc32c::crc32c_append(crc, &body);
    let condition = match correct(&mut body, crc, u32_at(block, at + 4))? {
        // A wiped stretch of several records can pass for one record with one wrong byte, which would hide their loss.
        true if u32_at(block, at) as usize != body.len() => return None,
        true => Condition::Corrected,
        false => Condition::Intact,
    };
    Some(Piece {
        offset: at as u32,
        body: body.into(),
        condition,
    })
}

/// Where the first intact record after the damaged one at `from` begins.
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

    /// Records that take 32 bytes each, so that one bit of a length leads to the frame of another.
    fn block() -> (Block, Vec<Vec<u8>>) {
        let bodies: Vec<_> = (1..=6).map(|n| vec![n; 24]).collect();
        let mut builder = BlockBuilder::new(&BufferPool::with_nonce(1, 77, 1, 0), 1 << 20);
        for body in &bodies {
            builder.append(&[body]).unwrap();
        }
        (builder.seal(1, 0, 1, 0), bodies)
    }

    fn salvaged(block: &Block, raw: Vec<u8>) -> Vec<Piece> {
        let end = HEADER_LEN + block.payload_len() as usize;
        pieces(&raw.into(), end, block.header().salt)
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
                let corrected = pieces.iter().any(|p| p.condition == Condition::Corrected);
                assert_eq!(corrected, in_body, "{at} {error}");
            }
        }
    }

    #[test]
    fn wiped_records_that_pass_for_one_wrong_byte_are_damaged() {
        let (block, _) = block();
        let (mut raw, at) = (block.bytes().to_vec(), HEADER_LEN + 32);
        raw[at + FRAME_LEN..at + 96].fill(0);
        // The checksum that the first of the three has by chance.
        let crc = crc32c::crc32c_append(block.header().salt, &88_u32.to_le_bytes());
        let crc = crc32c::crc32c_append(crc, &raw[at + FRAME_LEN..at + 96]);
        put_at(&mut raw, at + 4, &crc.to_le_bytes());
        raw[at + 50] ^= 0x5a;
        assert_eq!(salvaged(&block, raw)[1].condition, Condition::Damaged);
    }

    #[test]
    fn records_after_a_wiped_stretch_are_found() {
        let (block, bodies) = block();
        let mut raw = block.bytes().to_vec();
        raw[HEADER_LEN + 34..HEADER_LEN + 100].fill(0xee);
        let pieces = salvaged(&block, raw);
        let intact = pieces.iter().filter(|p| p.condition == Condition::Intact);
        assert!(intact.map(|p| &p.body).eq([0, 4, 5].map(|n| &bodies[n])));
        assert_eq!(pieces[1].condition, Condition::Damaged);
        assert_eq!(pieces.len(), 4);
    }
}
