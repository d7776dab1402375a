//! Reads the files of sorted tables while tolerating any damage in them.

use std::cell::RefCell;
use std::io;

use bytes::Bytes;
use rustc_hash::FxHashMap;

use super::ShardRepairContext;
use super::verify::intact_entry;
use crate::Position;
use crate::block::salvage::{SalvagedRecord, salvage_records};
use crate::block::{FRAME_LEN, HEADER_LEN, PAGE, u32_at};
use crate::sorted::{
    DATA_HEADER_LEN, REMOVED, ShardFileId, ShardFileSystem, SortedDataFileHeader, SortedIndexRow,
};
use crate::stored::rows::whole_piece;
use crate::stored::{ReadOnlyShardStorage, StrictReadOnlyFileSystem};
use crate::wal::WalError;

/// A search of a sorted table's data file for intact entries reads `1 / WINDOW_PARTS` of the
/// offline command's memory limit at a time.
const WINDOW_PARTS: u64 = 128;

/// The checksum seed (salt) of each sorted table's data files by table id, for those learned so far
/// from an index row or a file header.
pub(super) type SortedTableCrcSeeds = FxHashMap<u64, u32>;

/// Damage-tolerant reader of a shard's files. A missing file reads as empty, and ranges lost by the
/// disk or the bucket read as zeros.
pub(super) struct DamageTolerantReader<'a, S> {
    pub(super) stored: &'a S,
    pub(super) salts: RefCell<SortedTableCrcSeeds>,
}

/// The intact entries recovered from the byte range that one index row of a sorted table points to.
pub(super) struct SalvagedEntries {
    /// The intact entries, in order.
    entries: Vec<(Position, Bytes)>,
    /// Whether the byte range is undamaged, so that a broker can read all its entries.
    pub(super) is_whole: bool,
}

impl SalvagedEntries {
    pub(super) fn get(&self, at: Position) -> Option<&Bytes> {
        let index = self.entries.binary_search_by_key(&at, |(at, _)| *at).ok()?;
        self.entries.get(index).map(|(_, data)| data)
    }

    /// Returns the total size of the intact entries, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.entries.iter().map(|(_, data)| data.len() as u64).sum()
    }
}

/// Builds a sorted table index row for `record` if it is an intact entry. The record's offset is
/// relative to byte `base` of `file`.
pub(super) fn row_of(
    record: &SalvagedRecord,
    (file, base): (ShardFileId, i64),
    salt: u32,
) -> Option<SortedIndexRow> {
    let (topic, at, data) = intact_entry(record)?;
    Some(SortedIndexRow {
        topic,
        ledger: at.ledger,
        first: u32::try_from(at.entry).ok()?,
        count: 1,
        bytes: data.len() as u32,
        file,
        offset: u32::try_from(base + i64::from(record.offset)).ok()?,
        len: (FRAME_LEN + record.body.len()) as u32,
        salt,
        ..SortedIndexRow::default()
    })
}

/// Finds the records in `bytes` by salvaging them as from a damaged block. The returned offsets
/// include the length of a block header.
fn records(bytes: &[u8], salt: u32) -> Vec<SalvagedRecord> {
    if bytes.iter().all(|byte| *byte == 0) {
        return Vec::new();
    }
    let block = Bytes::from([&[0; HEADER_LEN], bytes].concat());
    salvage_records(&block, block.len(), salt)
}

impl<'a, S: ReadOnlyShardStorage> DamageTolerantReader<'a, S> {
    pub(super) fn new(stored: &'a S, salts: SortedTableCrcSeeds) -> Self {
        let salts = RefCell::new(salts);
        Self { stored, salts }
    }

    pub(super) async fn list(&self) -> io::Result<Vec<ShardFileId>> {
        self.stored.table_files().await.map_err(io::Error::other)
    }

    pub(super) async fn size(&self, file: ShardFileId) -> io::Result<Option<u64>> {
        self.stored.size(file).await.map_err(io::Error::other)
    }

    /// Verifies the bucket objects of a file, and returns a report line for each problem.
    pub(super) async fn verify(&self, file: ShardFileId) -> io::Result<Vec<String>> {
        let found = self.stored.verify(file).await.map_err(io::Error::other)?;
        let line = |what| format!("{}: {what}", self.stored.name(file));
        Ok(found.into_iter().map(line).collect())
    }

    pub(super) async fn bytes(
        &self,
        file: ShardFileId,
        offset: u64,
        len: usize,
    ) -> io::Result<Bytes> {
        self.read(file, offset, len).await.map_err(io::Error::other)
    }

    /// Whether a data file of a sorted table has an intact header.
    pub(super) async fn has_header(&self, file: ShardFileId) -> io::Result<bool> {
        let header = SortedDataFileHeader::decode(&self.bytes(file, 0, DATA_HEADER_LEN).await?);
        let header = header.filter(|header| header.file == file);
        header.inspect(|header| self.learn_salt(file, header.salt));
        Ok(header.is_some())
    }

    pub(super) fn learn_salt(&self, file: ShardFileId, salt: u32) {
        if let Some((table, _)) = file.as_part() {
            self.salts.borrow_mut().insert(table, salt);
        }
    }

    pub(super) async fn piece(&self, row: &SortedIndexRow) -> io::Result<SalvagedEntries> {
        let raw = match row.len {
            0 => Bytes::new(),
            len => {
                self.bytes(row.file, row.offset.into(), len as usize)
                    .await?
            }
        };
        if let Some(entries) = whole_piece(row, &raw) {
            let entries = entries.iter().map(|it| match it.data {
                REMOVED => (it.at, Bytes::from_static(REMOVED)),
                data => (it.at, raw.slice_ref(data)),
            });
            return Ok(SalvagedEntries {
                entries: entries.collect(),
                is_whole: true,
            });
        }
        let own = |record: &SalvagedRecord| {
            let (topic, at, data) = intact_entry(record)?;
            row.holds(topic, at)
                .then(|| (at, record.body.slice_ref(data)))
        };
        let mut entries: Vec<_> = records(&raw, row.salt).iter().filter_map(own).collect();
        entries.sort_by_key(|(at, _)| *at);
        Ok(SalvagedEntries {
            entries,
            is_whole: false,
        })
    }

    /// Scans the data files of all sorted tables, and calls `visit` with a table index row that
    /// locates each intact entry.
    pub(super) async fn each_entry(
        &self,
        cx: &ShardRepairContext<'_>,
        mut visit: impl FnMut(SortedIndexRow),
    ) -> io::Result<()> {
        let mut files = Vec::new();
        for file in self.list().await? {
            if let Some((table, 1..)) = file.as_part().filter(|_| !file.is_catalog()) {
                self.has_header(file).await?;
                files.push((file, table, self.size(file).await?.unwrap_or(0)));
            }
        }
        let (mut done, all) = (0, files.iter().map(|(.., size)| size).sum());
        for (file, table, size) in files {
            (cx.progress)("searching sorted files", done, all);
            done += size;
            let header = self.bytes(file, 0, DATA_HEADER_LEN).await?;
            let known = self.salts.borrow().get(&table).copied();
            // If the file's checksum seed (salt) is unknown, take it from the damaged header, where
            // it may have survived.
            let salt = known.unwrap_or_else(|| u32_at(&header, 8));
            // Limit the search to 4 GiB, because a sorted table's index stores 32-bit file offsets.
            let size = size.min(u32::MAX.into());
            self.search_file((file, size), salt, cx, &mut visit).await?;
        }
        Ok(())
    }

    /// Searches a sorted table's data file for intact entries, one byte range at a time. Each range
    /// starts after the last intact entry, and grows until it contains one.
    async fn search_file(
        &self,
        (file, size): (ShardFileId, u64),
        salt: u32,
        cx: &ShardRepairContext<'_>,
        visit: &mut impl FnMut(SortedIndexRow),
    ) -> io::Result<()> {
        let least = (cx.memory / WINDOW_PARTS).max(PAGE as u64);
        let (mut at, mut window) = (DATA_HEADER_LEN as u64, least);
        while at < size {
            let is_last = window >= size - at;
            let mut raw = self.bytes(file, at, window.min(size - at) as usize).await?;
            let zeros = raw.iter().take_while(|byte| **byte == 0).count();
            if !is_last && window == least {
                raw.truncate(whole_frames(&raw));
            }
            // Skip leading zeros, except for the last few, because a record's length field may
            // begin with zero bytes.
            let mut next = at + zeros.saturating_sub(FRAME_LEN) as u64;
            let base = (file, at.cast_signed() - HEADER_LEN as i64);
            for row in records(&raw, salt)
                .iter()
                .filter_map(|it| row_of(it, base, salt))
            {
                next = u64::from(row.offset) + u64::from(row.len);
                visit(row);
            }
            match () {
                () if is_last => break,
                () if next > at => (at, window) = (next, least),
                () => window *= 2,
            }
        }
        Ok(())
    }
}

/// Returns the length of the complete records at the start of `bytes`. A truncated record would be
/// treated as damage, which is slow to search.
fn whole_frames(bytes: &[u8]) -> usize {
    let next = |at: &usize| {
        Some(at + FRAME_LEN + u32_at(bytes, *at) as usize).filter(|end| *end <= bytes.len())
    };
    std::iter::successors(Some(0), next).last().unwrap_or(0)
}

impl<S: ReadOnlyShardStorage> ShardFileSystem for DamageTolerantReader<'_, S> {
    fn shard(&self) -> u32 {
        StrictReadOnlyFileSystem(self.stored).shard()
    }

    async fn read(&self, file: ShardFileId, offset: u64, len: usize) -> Result<Bytes, WalError> {
        Ok(self.stored.read(file, offset, len).await?.bytes)
    }

    async fn append(&self, file: ShardFileId, offset: u64, data: &[u8]) -> Result<(), WalError> {
        StrictReadOnlyFileSystem(self.stored)
            .append(file, offset, data)
            .await
    }

    async fn finish(&self, file: ShardFileId) -> Result<(), WalError> {
        StrictReadOnlyFileSystem(self.stored).finish(file).await
    }

    fn damage(&self, file: ShardFileId, offset: u64, what: &str) -> WalError {
        StrictReadOnlyFileSystem(self.stored).damage(file, offset, what)
    }
}
