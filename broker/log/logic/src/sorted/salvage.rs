//! Reads a damaged range of entries in a sorted table, and determines which of its entries are
//! intact and which are lost.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::disk::ReadAheadBuffer;
use super::{ChecksumVerifiedEntries, ShardFileSystem, SortedIndexRow, SortedTableQueryResult};
use crate::Position;
use crate::block::salvage::{RecordIntegrityStatus, SalvagedRecord, salvage_records};
use crate::block::{BlockHeader, HEADER_LEN};
use crate::record::{entry_data, entry_of};
use crate::wal::WalError;

/// Read-ahead size in bytes when searching a segment for a block.
const AHEAD_BYTES: usize = 256 << 10;

/// Returns the consecutive intact entries that start at `wanted` or, if that entry is lost, the
/// range of lost entries around it.
pub(super) async fn read(
    disk: &impl ShardFileSystem,
    row: &SortedIndexRow,
    wanted: Position,
) -> Result<SortedTableQueryResult, WalError> {
    let damage = |what: &str| disk.damage(row.file, row.offset.into(), what);
    let records = match (row.len, row.salt) {
        (0, 0) => return Err(damage("a sort has lost track of entries")),
        (0, _) => of_block(disk, row).await,
        _ => of_piece(disk, row).await,
    };
    let records = match records {
        Err(missing @ WalError::Corrupt { .. }) => {
            return Ok(SortedTableQueryResult::Lost(
                row.start()..row.end(),
                missing,
            ));
        }
        records => records?,
    };
    let intact = records
        .iter()
        .filter(|it| it.condition == RecordIntegrityStatus::Intact);
    let intact = BTreeMap::from_iter(intact.filter_map(|SalvagedRecord { body, .. }| {
        let (topic, at) = entry_of(body).filter(|(topic, at)| row.holds(*topic, *at))?;
        let begin = entry_data(body, topic, at)?;
        Some((at, body.get(begin..)?))
    }));
    let (mut before, mut after) = (intact.range(..wanted), intact.range(wanted..));
    if intact.contains_key(&wanted) {
        let run = after
            .zip(wanted.entry..)
            .map_while(|((at, data), entry)| (at.entry == entry).then_some(*data));
        let skipped = before.map(|(_, data)| data.len()).sum();
        let mut entries = ChecksumVerifiedEntries::new(row, wanted, skipped);
        entries.extend(&Vec::from_iter(run), None);
        return Ok(SortedTableQueryResult::Entries(entries));
    }
    let start = before.next_back().map_or(row.start(), |(at, _)| {
        Position::new(at.ledger, at.entry + 1)
    });
    let end = after.next().map_or(row.end(), |(at, _)| *at);
    let what = format!("entry {start} does not match its checksum");
    Ok(SortedTableQueryResult::Lost(start..end, damage(&what)))
}

async fn of_piece(
    disk: &impl ShardFileSystem,
    row: &SortedIndexRow,
) -> Result<Vec<SalvagedRecord>, WalError> {
    let records = disk
        .read(row.file, row.offset.into(), row.len as usize)
        .await?;
    let block = Bytes::from([&[0; HEADER_LEN], &records[..]].concat());
    Ok(salvage_records(&block, block.len(), row.salt))
}

/// Returns the records of a log block that was missing when its sorted table was built, if its
/// segment has since been restored.
async fn of_block(
    disk: &impl ShardFileSystem,
    row: &SortedIndexRow,
) -> Result<Vec<SalvagedRecord>, WalError> {
    let mut window = ReadAheadBuffer::default();
    // The candidate offsets of the next block, which differ between segments with and without page
    // padding.
    let mut places = vec![u64::from(row.offset)];
    while let Some(offset) = places.pop() {
        let raw = window
            .get(disk, (row.file, offset), HEADER_LEN, AHEAD_BYTES)
            .await?;
        let Ok(header) = BlockHeader::decode(&raw) else {
            continue;
        };
        let len = HEADER_LEN + header.payload_len as usize;
        if header.seq as u32 == row.salt {
            let block = window.get(disk, (row.file, offset), len, 0).await?;
            return Ok(salvage_records(&block, len, header.salt));
        }
        places = vec![offset + header.padded_len() as u64, offset + len as u64];
    }
    Ok(Vec::new())
}
