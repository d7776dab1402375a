//! Encoding and decoding of the little-endian fields of records and checkpoints. Decoding treats
//! its input as untrusted.

use super::Position;
use super::record::RecordDecodeError;

pub(super) fn put_u32(out: &mut Vec<u8>, value: u32) {
    out.extend_from_slice(&value.to_le_bytes());
}

pub(super) fn put_u64(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&value.to_le_bytes());
}

pub(super) fn put_i64(out: &mut Vec<u8>, value: i64) {
    out.extend_from_slice(&value.to_le_bytes());
}

/// Encodes a length as 32 bits. No frame or block reaches 4 GiB; a longer list would be rejected by
/// [`BinaryFieldReader::end`] during recovery.
pub(super) fn put_len(out: &mut Vec<u8>, len: usize) {
    put_u32(out, u32::try_from(len).unwrap_or(u32::MAX));
}

pub(super) fn put_text(out: &mut Vec<u8>, text: &str) {
    put_len(out, text.len());
    out.extend_from_slice(text.as_bytes());
}

pub(super) fn put_blob(out: &mut Vec<u8>, blob: &[u8]) {
    put_len(out, blob.len());
    out.extend_from_slice(blob);
}

pub(super) fn put_position(out: &mut Vec<u8>, position: Position) {
    put_i64(out, position.ledger);
    put_i64(out, position.entry);
}

pub(super) fn put_words(out: &mut Vec<u8>, words: &[i64]) {
    put_len(out, words.len());
    for word in words {
        put_i64(out, *word);
    }
}

/// Encodes a varint: seven bits per byte, least significant first, with the high bit set if more
/// bytes follow.
pub(super) fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

#[inline]
pub(super) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let (mut value, mut shift) = (0, 0);
    loop {
        let byte = *bytes.split_off_first()?;
        value |= u64::from(byte & 0x7f).checked_shl(shift)?;
        if byte < 0x80 {
            return Some(value);
        }
        shift += 7;
    }
}

/// Reads fields off the front of untrusted bytes.
pub(super) struct BinaryFieldReader<'a> {
    rest: &'a [u8],
}

impl<'a> BinaryFieldReader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], RecordDecodeError> {
        let (head, rest) = self
            .rest
            .split_first_chunk::<N>()
            .ok_or(RecordDecodeError::Short)?;
        self.rest = rest;
        Ok(*head)
    }

    pub(super) fn take(&mut self, len: usize) -> Result<&'a [u8], RecordDecodeError> {
        let (head, rest) = self
            .rest
            .split_at_checked(len)
            .ok_or(RecordDecodeError::Short)?;
        self.rest = rest;
        Ok(head)
    }

    pub(super) fn u8(&mut self) -> Result<u8, RecordDecodeError> {
        self.array::<1>().map(|[b]| b)
    }

    pub(super) fn u32(&mut self) -> Result<u32, RecordDecodeError> {
        self.array().map(u32::from_le_bytes)
    }

    pub(super) fn u64(&mut self) -> Result<u64, RecordDecodeError> {
        self.array().map(u64::from_le_bytes)
    }

    pub(super) fn i64(&mut self) -> Result<i64, RecordDecodeError> {
        self.array().map(i64::from_le_bytes)
    }

    /// Reads a list length, and rejects it if the remaining input cannot hold that many items of at
    /// least `item` bytes. This keeps damaged data from causing huge allocations.
    pub(super) fn count(&mut self, item: usize) -> Result<usize, RecordDecodeError> {
        let count = self.u32()? as usize;
        if count > self.rest.len() / item {
            Err(RecordDecodeError::Short)
        } else {
            Ok(count)
        }
    }

    pub(super) fn blob(&mut self) -> Result<&'a [u8], RecordDecodeError> {
        let len = self.u32()? as usize;
        self.take(len)
    }

    pub(super) fn text(&mut self) -> Result<&'a str, RecordDecodeError> {
        std::str::from_utf8(self.blob()?).map_err(|_| RecordDecodeError::NotText)
    }

    pub(super) fn position(&mut self) -> Result<Position, RecordDecodeError> {
        Ok(Position {
            ledger: self.i64()?,
            entry: self.i64()?,
        })
    }

    pub(super) fn words(&mut self) -> Result<Vec<i64>, RecordDecodeError> {
        let count = self.count(8)?;
        let bytes = self.take(count * 8)?;
        let (words, _) = bytes.as_chunks::<8>();
        Ok(words.iter().map(|word| i64::from_le_bytes(*word)).collect())
    }

    pub(super) fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }

    pub(super) fn end(&self) -> Result<(), RecordDecodeError> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(RecordDecodeError::Trailing(self.rest.len()))
        }
    }
}
