//! The format of a table's data files: framed entry records, as in a log block. Each record has its
//! own checksum and names its topic and position, so damage loses only single entries, and a file
//! can be read without its index.
//!
//! ```text
//! data file  header | pieces, back to back | zeros up to the next page
//! header     magic u32 | version u32 | salt u32 | file id u64 | crc32c u32 | zeros up to 32
//! ```

use vela_codec::checksum;

use crate::block::{FRAME_LEN, put_at, u32_at, u64_at};
use crate::record::{ENTRY_HEAD, entry_data, entry_head, entry_of};
use crate::{Position, TopicId};

use super::{REMOVED, ShardFileId, SortedIndexRow};

/// Size of a data file's header, in bytes.
pub const DATA_HEADER_LEN: usize = 32;
const MAGIC: u32 = u32::from_le_bytes(*b"VSRT");
const VERSION: u32 = 1;

/// The header of a sorted table's data file. Only a repair needs it, because the table's index rows
/// hold the same information.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct SortedDataFileHeader {
    /// The id of the data file.
    pub file: ShardFileId,
    /// The seed for the records' checksums. No client knows it, so no message bytes can be mistaken
    /// for a record.
    pub salt: u32,
}

impl SortedDataFileHeader {
    pub(super) fn encode(&self) -> [u8; DATA_HEADER_LEN] {
        let mut raw = [0; DATA_HEADER_LEN];
        put_at(&mut raw, 0, &MAGIC.to_le_bytes());
        put_at(&mut raw, 4, &VERSION.to_le_bytes());
        put_at(&mut raw, 8, &self.salt.to_le_bytes());
        put_at(&mut raw, 12, &self.file.0.to_le_bytes());
        let crc = crc32c::crc32c(raw.get(..20).unwrap_or_default());
        put_at(&mut raw, 20, &crc.to_le_bytes());
        raw
    }

    /// The header at the start of `raw`; `None` if it is damaged.
    pub fn decode(raw: &[u8]) -> Option<Self> {
        let header = Self {
            file: ShardFileId(u64_at(raw, 12)),
            salt: u32_at(raw, 8),
        };
        raw.starts_with(&header.encode()).then_some(header)
    }
}

/// An intact entry record.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct StoredEntry<'a> {
    /// The entry's topic.
    pub topic: TopicId,
    /// The entry's position.
    pub at: Position,
    /// The entry's bytes as published.
    pub data: &'a [u8],
}

/// Appends the record of an entry.
pub(super) fn put_entry(out: &mut Vec<u8>, salt: u32, entry: &StoredEntry<'_>) {
    let start = out.len();
    let len = ((ENTRY_HEAD + entry.data.len()) as u32).to_le_bytes();
    // Temporarily write the length into the checksum field, so that one contiguous pass checksums
    // both the length and the body.
    out.extend_from_slice(&len);
    out.extend_from_slice(&len);
    out.extend_from_slice(&entry_head(entry.topic, entry.at.ledger, entry.at.entry));
    out.extend_from_slice(entry.data);
    let crc = checksum::append(salt, out.get(start + 4..).unwrap_or_default());
    put_at(out, start + 4, &crc.to_le_bytes());
}

/// Iterates over the framed records in `bytes` by following their length fields. Checksums are not
/// verified.
pub(super) fn frames(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let len = u32_at(bytes, 0) as usize;
        let (frame, rest) = bytes.split_at_checked(FRAME_LEN + len)?;
        bytes = rest;
        Some(frame)
    })
}

/// Returns the unverified topic and position of the record at the start of `bytes`, if it is an
/// entry record.
pub(super) fn claim(bytes: &[u8]) -> Option<(TopicId, Position)> {
    entry_of(bytes.get(FRAME_LEN..)?)
}

/// Decodes and verifies the entry record at the start of `bytes`. Returns the entry and the
/// record's length, or `None` if the record is not an intact entry.
pub fn entry_at(bytes: &[u8], salt: u32) -> Option<(StoredEntry<'_>, usize)> {
    let frame = frames(bytes).next()?;
    let (topic, at) = claim(frame)?;
    let (head, body) = frame.split_at_checked(FRAME_LEN)?;
    let crc = checksum::append(checksum::append(salt, head.get(..4)?), body);
    let begin = entry_data(body, topic, at)?;
    let data = body.get(begin..).filter(|_| crc == u32_at(head, 4))?;
    Some((StoredEntry { topic, at, data }, frame.len()))
}

/// Iterates over the intact entries of an index `row`, given the bytes of its range. In a log
/// segment, other records may lie between them.
///
/// Acknowledged entries that a table merge removed are returned as [`REMOVED`]. If any other entry
/// is missing, removed and damaged entries cannot be distinguished, and both are omitted.
pub fn entries_of<'a>(
    row: &SortedIndexRow,
    bytes: &'a [u8],
) -> impl Iterator<Item = StoredEntry<'a>> + use<'a> {
    match row.removed {
        0 => Vec::new().into_iter().chain(records_of(*row, bytes)),
        _ => with_removed(row, bytes)
            .into_iter()
            .chain(records_of(*row, &[])),
    }
}

fn with_removed<'a>(row: &SortedIndexRow, bytes: &'a [u8]) -> Vec<StoredEntry<'a>> {
    let stored: Vec<_> = records_of(*row, bytes).collect();
    let kept = stored.iter().filter(|it| it.data != REMOVED).count();
    if kept + row.removed as usize != row.count as usize {
        return stored;
    }
    let (mut stored, topic) = (stored.into_iter().peekable(), row.topic);
    let entry = |entry| {
        let (at, data) = (Position::new(row.ledger, entry), REMOVED);
        stored
            .next_if(|it| it.at == at)
            .unwrap_or(StoredEntry { topic, at, data })
    };
    (row.start().entry..row.end().entry).map(entry).collect()
}

fn records_of(row: SortedIndexRow, bytes: &[u8]) -> impl Iterator<Item = StoredEntry<'_>> {
    frames(bytes)
        .filter(move |frame| claim(frame).is_some_and(|(topic, at)| row.holds(topic, at)))
        .filter_map(move |frame| Some(entry_at(frame, row.salt)?.0))
        .take(row.count as usize)
}
