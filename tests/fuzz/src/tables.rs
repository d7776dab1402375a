//! The index and the pieces of a table. The input is a series of records, each preceded by its length in one byte, up to a
//! length of zero; every data file consists of these. Pages follow: a level, a number of rows, and the rows. The checksums
//! are added here.

use std::sync::Arc;

use bytes::Bytes;
use vela_log::Position;
use vela_log::block::PAGE;
use vela_log::sorted::{
    EntryLookupTarget, IndexPageCache, ShardFileId, ShardFileSystem, SortedIndexRowReader,
    SortedTable, SortedTableQuery, SortedTableQueryResult, entries_of, run_to_completion,
};
use vela_log::wal::WalError;

use super::recovery::next_record;

const TABLE: u64 = 1;
const ROW_LEN: usize = 68;
/// The high bytes of a row's `before` and `len`. They are cleared: no ledger or piece has such a size.
const HIGH_BYTES: [usize; 3] = [31, 62, 63];
/// Rows that are searched for, at most.
const SEARCHED_MAX: usize = 8;

struct Files {
    records: Bytes,
    index: Bytes,
}

impl ShardFileSystem for Files {
    fn shard(&self) -> u32 {
        0
    }

    async fn read(&self, file: ShardFileId, offset: u64, len: usize) -> Result<Bytes, WalError> {
        let is_index = file == ShardFileId::index(TABLE);
        let bytes = if is_index { &self.index } else { &self.records };
        let start = bytes.len().min(usize::try_from(offset).unwrap());
        Ok(bytes.slice(start..bytes.len().min(start + len)))
    }

    async fn append(&self, file: ShardFileId, _: u64, _: &[u8]) -> Result<(), WalError> {
        panic!("a read writes to {file}");
    }

    async fn finish(&self, file: ShardFileId) -> Result<(), WalError> {
        panic!("a read writes to {file}");
    }

    fn damage(&self, file: ShardFileId, offset: u64, what: &str) -> WalError {
        WalError::Corrupt {
            file: file.to_string().into(),
            offset,
            seq: 0,
            what: what.into(),
        }
    }
}

/// Reads all rows, and searches for some in each way. A search may fail, but must end, and must not return other entries
/// than it was asked for.
pub fn run(mut data: &[u8]) {
    let records = records(&mut data);
    let index = index(data);
    let table = Arc::new(SortedTable {
        id: TABLE,
        sorts: (1, 1),
        level: 0,
        pages: u32::try_from(index.len() / PAGE).unwrap(),
        sources: Vec::new(),
        schedule: Default::default(),
    });
    let (files, pages) = (Files { records, index }, IndexPageCache::new(2 * PAGE));
    let (mut rows, mut all) = (SortedIndexRowReader::new(&table), Vec::new());
    while let Some(row) = run_to_completion(rows.next(&files)).unwrap() {
        assert!(entries_of(&row, &files.records).all(|entry| row.holds(entry.topic, entry.at)));
        all.push(row);
    }
    for row in all.iter().take(SEARCHED_MAX) {
        for target in [
            EntryLookupTarget::Entry(row.start()),
            EntryLookupTarget::Entry(row.end().before()),
            EntryLookupTarget::Byte(row.ledger, row.before),
            EntryLookupTarget::Published(row.published_ms.saturating_add(1)),
            EntryLookupTarget::Stored(row.stored_ms.saturating_add(1)),
        ] {
            let query = SortedTableQuery {
                topic: row.topic,
                target,
                floor: Position::EARLIEST,
                tables: vec![Arc::clone(&table)],
                guess: 0,
                ahead: PAGE,
            };
            if let (EntryLookupTarget::Entry(at), Ok(found)) =
                (target, run_to_completion(query.run(&files, &pages)))
            {
                assert!(
                    matches!(found, SortedTableQueryResult::Entries(entries) if entries.get(at).is_some())
                );
            }
        }
    }
}

/// Framed with the salt 0.
fn records(data: &mut &[u8]) -> Bytes {
    let mut out = Vec::new();
    while let Some(body) = next_record(data) {
        let len = u32::try_from(body.len()).unwrap().to_le_bytes();
        let crc = crc32c::crc32c_append(crc32c::crc32c(&len), body);
        out.extend([&len, &crc.to_le_bytes(), body].concat());
    }
    out.into()
}

fn index(mut data: &[u8]) -> Bytes {
    let mut out = Vec::new();
    for number in 0.. {
        let Some(&[level, count]) = data.split_off(..2) else {
            break;
        };
        let len = data.len().min(usize::from(count) * ROW_LEN);
        let rows = data.split_off(..len).unwrap().iter().enumerate();
        let mut page = [&[1, level, count, 0][..], &TABLE.to_le_bytes()].concat();
        page.extend(rows.map(|(at, byte)| byte * u8::from(!HIGH_BYTES.contains(&(at % ROW_LEN)))));
        page.resize(PAGE - 4, 0);
        out.extend(crc32c::crc32c_append(number, &page).to_le_bytes());
        out.extend(page);
    }
    out.into()
}
