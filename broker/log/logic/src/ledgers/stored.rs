//! Encodes and decodes the ledgers of a topic in a checkpoint.

use super::{ENTRY_OVERHEAD, EntryRangeInBlock, LedgerInfo, LedgerPrefixSize, TopicLedgerList};
use crate::RecordDecodeError;
use crate::checkpoint::{VERSION_2, VERSION_4};
use crate::fields::{BinaryFieldReader, put_i64, put_len, put_u32, put_u64};
use crate::sorted::SORTS_MAX;

/// Upper bound on the number of entries that a topic has ever had. A checkpoint that exceeds it is
/// damaged; the bound keeps sums of counts from overflowing.
const BASE_MAX: u64 = 1 << 62;

/// Encodes a ledger without the log locations of its entries.
pub(crate) fn put_ledger(out: &mut Vec<u8>, ledger: &LedgerInfo) {
    put_i64(out, ledger.id);
    put_u64(out, ledger.opened_ms);
    put_i64(out, ledger.entries);
    put_u64(out, ledger.bytes);
    put_u64(out, ledger.closed_ms);
    for prefix in [ledger.trimmed, ledger.sorted] {
        put_u32(out, prefix.entries as u32);
        put_u64(out, prefix.bytes);
    }
    put_u64(out, ledger.sorts.0);
    put_u64(out, ledger.sorts.1);
    put_len(out, ledger.extents.len());
}

fn ledger(
    r: &mut BinaryFieldReader<'_>,
    version: u32,
    base: u64,
) -> Result<LedgerInfo, RecordDecodeError> {
    let (id, opened_ms, entries, bytes) = (r.i64()?, r.u64()?, r.i64()?, r.u64()?);
    let closed_ms = if version > VERSION_2 { r.u64()? } else { 0 };
    let (mut prefixes, mut sorts) = ([LedgerPrefixSize::default(); 2], (0, 0));
    if version > VERSION_4 {
        for prefix in &mut prefixes {
            (prefix.entries, prefix.bytes) = (r.u32()?.into(), r.u64()?);
        }
        sorts = (r.u64()?, r.u64()?);
    }
    let [trimmed, sorted] = prefixes;
    let count = r.count(16)?;
    let mut extents = Vec::with_capacity(count);
    for _ in 0..count {
        extents.push(EntryRangeInBlock {
            seq: r.u64()?,
            first: r.u32()?,
            offset: r.u32()?,
            bytes: if version > VERSION_2 { r.u32()? } else { 0 },
        });
    }
    let first = extents.first().map_or(entries, |it| it.first.into());
    let fits = (0..=i64::from(u32::MAX)).contains(&entries)
        // An entry's length is a 32-bit value, which bounds the ledger's size.
        && bytes <= entries.unsigned_abs() * u64::from(u32::MAX)
        && [trimmed.bytes, sorted.bytes, bytes].is_sorted()
        && trimmed.entries <= sorted.entries.min((entries - 1).max(0))
        && first == sorted.entries
        && sorts.0 <= sorts.1
        && sorts.1 <= SORTS_MAX
        && extents.last().is_none_or(|it| i64::from(it.first) < entries)
        && extents.is_sorted_by(|a, b| a.first < b.first)
        && base <= BASE_MAX;
    if !fits {
        return Err(RecordDecodeError::Inconsistent("ledgers"));
    }
    if version <= VERSION_2 {
        estimate_sizes(&mut extents, entries.unsigned_abs(), bytes);
    }
    Ok(LedgerInfo {
        id,
        entries,
        bytes,
        opened_ms,
        closed_ms,
        trimmed,
        sorted,
        sorts,
        extents: extents.into(),
        base,
    })
}

/// Estimates the size of each extent (consecutive entries in one log block) from the ledger's
/// average entry size, for old checkpoints that do not store those sizes.
fn estimate_sizes(extents: &mut [EntryRangeInBlock], entries: u64, bytes: u64) {
    let each = (bytes / entries.max(1)).saturating_add(u64::from(ENTRY_OVERHEAD));
    let mut end = entries;
    for extent in extents.iter_mut().rev() {
        let count = end.saturating_sub(u64::from(extent.first));
        extent.bytes = u32::try_from(count.saturating_mul(each)).unwrap_or(u32::MAX);
        end = u64::from(extent.first);
    }
}

impl TopicLedgerList {
    /// Reads the ledgers of a topic from a checkpoint of this version.
    pub(crate) fn decode(
        r: &mut BinaryFieldReader<'_>,
        version: u32,
    ) -> Result<Self, RecordDecodeError> {
        let (mut all, mut base) = (Self::new(), r.u64()?);
        let count = r.count(36)?;
        all.ledgers.reserve_exact(count);
        for _ in 0..count {
            let ledger = ledger(r, version, base)?;
            let follows = all.ledgers.back().map_or(ledger.id >= 0, |last| {
                let is_in_order = last.extents.is_empty() || ledger.sorted.entries == 0;
                last.id < ledger.id
                    && last.entries > 0
                    && ledger.trimmed == LedgerPrefixSize::default()
                    && is_in_order
            });
            let sum = all.bytes.checked_add(ledger.kept_bytes());
            let sum = sum.filter(|sum| follows && *sum <= BASE_MAX);
            all.bytes = sum.ok_or(RecordDecodeError::Inconsistent("ledgers"))?;
            all.entries += ledger.entries.abs_diff(ledger.trimmed.entries);
            base += ledger.entries.unsigned_abs();
            if let Some(last) = all.ledgers.back_mut().filter(|_| version <= VERSION_2) {
                last.closed_ms = ledger.opened_ms;
            }
            all.ledgers.push_back(ledger);
        }
        Ok(all)
    }
}
