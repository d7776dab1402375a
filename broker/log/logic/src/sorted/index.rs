//! The index file of a sorted table: an immutable B-tree of rows, built bottom-up. Each leaf row
//! locates consecutive entries of one ledger. The root is the tree's last page, and may be followed
//! by the table's index of delayed entries.
//!
//! ```text
//! page  crc32c u32 | version u8 | level u8 | rows u16 | table u64 | rows | zeros up to 4096
//! row   topic u32 | ledger i64 | first u32 | count u32 | bytes u32 | before u64 | published u64 | stored u64
//!       | file u64 | offset u32 | len u32 | salt u32
//! ```
//! The checksum is seeded with the page number. Leaves have level 0. A row at a higher level is a
//! copy of its child's first row, with the child's page number in `offset`. A search can therefore
//! descend by position, size or time.
//!
//! From storage format 8 on, `count` may have its highest bit set. It then holds the number of
//! acknowledged entries that a table merge removed in 15 bits, and the total number of entries in
//! 16 bits.

use std::cell::RefCell;
use std::collections::VecDeque;

use bytes::Bytes;
use rustc_hash::FxHashMap;

use super::disk::ReadAheadBuffer;
use super::{ShardFileId, ShardFileSystem, SortedTable};
use crate::block::{PAGE, put_at, u32_at, u64_at};
use crate::fields::{put_i64, put_u32, put_u64};
use crate::ledgers::ENTRY_OVERHEAD;
use crate::wal::WalError;
use crate::{Position, TopicId};

const VERSION: u8 = 1;
const HAS_REMOVED: u32 = 1 << 31;
const HEADER_LEN: usize = 16;
pub(super) const ROW_LEN: usize = 68;
/// Number of bytes available for rows in an index page.
pub(super) const BODY_LEN: usize = PAGE - HEADER_LEN;
const ROWS_PER_PAGE: usize = BODY_LEN / ROW_LEN;
/// Number of bytes that a sequential scan of a sorted table's index file reads at once.
pub(super) const SCAN_BYTES: usize = 16 * PAGE;

/// A row of a sorted table's index. It describes a *piece*: consecutive entries of one ledger,
/// stored in one byte range of a file.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub struct SortedIndexRow {
    /// The id of the entries' topic.
    pub topic: TopicId,
    /// The id of the entries' ledger.
    pub ledger: i64,
    /// The id of the first entry.
    pub first: u32,
    /// The number of entries.
    pub count: u32,
    /// Number of the row's entries that a table merge has removed because all subscriptions had
    /// acknowledged them. They still count in `bytes`.
    pub removed: u32,
    /// Total size of the entries as published, in bytes.
    pub bytes: u32,
    /// Total size of all earlier entries in the ledger, in bytes.
    pub before: u64,
    /// The first readable publish time among the entries, in milliseconds since the Unix epoch, or
    /// 0 if there is none.
    pub published_ms: u64,
    /// Upper bound on the time at which the broker stored these entries, in milliseconds since the
    /// Unix epoch.
    pub stored_ms: u64,
    /// The file that holds the entries.
    pub file: ShardFileId,
    /// Offset of the first record in the file.
    pub offset: u32,
    /// Length of the byte range that holds the records of the row's entries. 0 means that the job
    /// that built the table could not find their log block. In that case `offset` is where the
    /// damage begins and `salt` holds the low bits of the block number, unless both are 0.
    pub len: u32,
    /// The seed for the records' checksums.
    pub salt: u32,
}

impl SortedIndexRow {
    /// The position of the first entry.
    pub fn start(&self) -> Position {
        Position::new(self.ledger, self.first.into())
    }

    /// The position after the last entry.
    pub fn end(&self) -> Position {
        Position::new(self.ledger, i64::from(self.first) + i64::from(self.count))
    }

    /// Returns whether this row covers the entry at `at` of `topic`.
    pub fn holds(&self, topic: TopicId, at: Position) -> bool {
        topic == self.topic && (self.start()..self.end()).contains(&at)
    }

    /// Returns the stored size of the entries in bytes, including record overhead.
    pub fn stored_bytes(&self) -> u64 {
        if self.removed > 0 {
            return self.len.into();
        }
        u64::from(self.bytes) + u64::from(self.count) * u64::from(ENTRY_OVERHEAD)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        put_u32(out, self.topic);
        put_i64(out, self.ledger);
        let count = match self.removed {
            0 => self.count,
            removed => HAS_REMOVED | (removed << 16) | self.count,
        };
        for field in [self.first, count, self.bytes] {
            put_u32(out, field);
        }
        for field in [self.before, self.published_ms, self.stored_ms, self.file.0] {
            put_u64(out, field);
        }
        for field in [self.offset, self.len, self.salt] {
            put_u32(out, field);
        }
    }

    fn decode(raw: &[u8; ROW_LEN]) -> Self {
        let (count, removed) = match u32_at(raw, 16) {
            count @ ..HAS_REMOVED => (count, 0),
            both => (both & 0xffff, (both & !HAS_REMOVED) >> 16),
        };
        Self {
            topic: u32_at(raw, 0),
            ledger: u64_at(raw, 4).cast_signed(),
            first: u32_at(raw, 12),
            count,
            removed,
            bytes: u32_at(raw, 20),
            before: u64_at(raw, 24),
            published_ms: u64_at(raw, 32),
            stored_ms: u64_at(raw, 40),
            file: ShardFileId(u64_at(raw, 48)),
            offset: u32_at(raw, 56),
            len: u32_at(raw, 60),
            salt: u32_at(raw, 64),
        }
    }
}

/// A verified page of a sorted table's index file.
#[derive(Clone, Debug)]
pub(super) struct SortedIndexPage(Bytes);

impl SortedIndexPage {
    pub(super) fn verify(
        disk: &impl ShardFileSystem,
        table: u64,
        number: u32,
        raw: Bytes,
    ) -> Result<Self, WalError> {
        let crc = crc32c::crc32c_append(number, raw.get(4..).unwrap_or_default());
        let ours = raw.len() == PAGE && raw.get(4) == Some(&VERSION) && u64_at(&raw, 8) == table;
        if !ours || crc != u32_at(&raw, 0) {
            let offset = u64::from(number) * PAGE as u64;
            let what = "a page of the index does not match its checksum";
            return Err(disk.damage(ShardFileId::index(table), offset, what));
        }
        Ok(Self(raw))
    }

    pub(super) fn level(&self) -> u8 {
        self.0.get(5).copied().unwrap_or(0)
    }

    /// Returns the number of rows in the page.
    pub(super) fn count(&self) -> usize {
        (u32_at(&self.0, 4) >> 16) as usize
    }

    pub(super) fn body(&self) -> Bytes {
        self.0.slice(HEADER_LEN..)
    }

    fn rows(&self) -> &[[u8; ROW_LEN]] {
        let (rows, _) = self.0.get(HEADER_LEN..).unwrap_or_default().as_chunks();
        rows.get(..self.count()).unwrap_or_default()
    }

    pub(super) fn row(&self, index: usize) -> Option<SortedIndexRow> {
        self.rows().get(index).map(SortedIndexRow::decode)
    }

    /// Returns the number of leading rows for which `before` is true. The rows must be partitioned
    /// by that predicate.
    pub(super) fn partition_point(&self, before: impl Fn(&SortedIndexRow) -> bool) -> usize {
        self.rows()
            .partition_point(|raw| before(&SortedIndexRow::decode(raw)))
    }
}

/// Appends an index page with `count` rows to `out`. `put_rows` writes the encoded rows.
pub(super) fn put_page(
    out: &mut Vec<u8>,
    (table, number): (u64, u32),
    level: usize,
    count: usize,
    put_rows: impl FnOnce(&mut Vec<u8>),
) {
    let start = out.len();
    out.extend_from_slice(&[0, 0, 0, 0, VERSION, level as u8]);
    out.extend_from_slice(&(count as u16).to_le_bytes());
    put_u64(out, table);
    put_rows(out);
    out.resize(start + PAGE, 0);
    let crc = crc32c::crc32c_append(number, out.get(start + 4..).unwrap_or_default());
    put_at(out, start, &crc.to_le_bytes());
}

/// Builds a sorted table's B-tree index from rows in ascending order.
#[derive(Debug)]
pub(super) struct SortedIndexBuilder {
    table: u64,
    /// The rows of the unfinished page at each level.
    levels: Vec<Vec<SortedIndexRow>>,
    pub(super) pages: u32,
}

impl SortedIndexBuilder {
    pub(super) fn new(table: u64) -> Self {
        Self {
            table,
            levels: Vec::new(),
            pages: 0,
        }
    }

    /// Adds a row at a level of the B-tree, and appends the index pages that this completes to
    /// `out`.
    pub(super) fn push(&mut self, level: usize, row: SortedIndexRow, out: &mut Vec<u8>) {
        if self.levels.get(level).map(Vec::len) == Some(ROWS_PER_PAGE) {
            let parent = self.write_page(level, out);
            self.push(level + 1, parent, out);
        }
        match self.levels.get_mut(level) {
            Some(rows) => rows.push(row),
            None => self.levels.push(vec![row]),
        }
    }

    /// Appends the remaining pages to `out`, the root last.
    pub(super) fn finish(&mut self, out: &mut Vec<u8>) {
        let mut level = 0;
        while level < self.levels.len() {
            let parent = self.write_page(level, out);
            level += 1;
            if level < self.levels.len() {
                self.push(level, parent, out);
            }
        }
    }

    /// Writes the unfinished page of `level` to `out`, and returns the parent row that points to
    /// it.
    fn write_page(&mut self, level: usize, out: &mut Vec<u8>) -> SortedIndexRow {
        let rows = self.levels.get_mut(level).map(std::mem::take);
        let (rows, number) = (rows.unwrap_or_default(), self.pages);
        put_page(out, (self.table, number), level, rows.len(), |out| {
            rows.iter().for_each(|row| row.encode(out));
        });
        self.pages += 1;
        SortedIndexRow {
            offset: number,
            ..rows.first().copied().unwrap_or_default()
        }
    }
}

/// An iterator over all leaf rows of a sorted table's B-tree index, in order.
#[derive(Debug)]
pub struct SortedIndexRowReader {
    table: u64,
    pages: std::ops::Range<u32>,
    leaf: Option<(SortedIndexPage, usize)>,
    pub(super) window: ReadAheadBuffer,
}

impl SortedIndexRowReader {
    /// Creates an iterator positioned before the table's first row.
    pub fn new(table: &SortedTable) -> Self {
        Self {
            table: table.id,
            pages: 0..table.pages,
            leaf: None,
            window: ReadAheadBuffer::default(),
        }
    }

    /// Returns the next row, or `None` at the end of the index.
    ///
    /// # Errors
    /// Fails if a page is unreadable or damaged. The next call continues after that page.
    pub async fn next(
        &mut self,
        disk: &impl ShardFileSystem,
    ) -> Result<Option<SortedIndexRow>, WalError> {
        loop {
            if let Some((page, index)) = &mut self.leaf
                && let Some(row) = page.row(*index)
            {
                *index += 1;
                return Ok(Some(row));
            }
            let Some(number) = self.pages.next() else {
                return Ok(None);
            };
            let at = (
                ShardFileId::index(self.table),
                u64::from(number) * PAGE as u64,
            );
            let raw = self.window.get(disk, at, PAGE, SCAN_BYTES).await?;
            let page = SortedIndexPage::verify(disk, self.table, number, raw)?;
            self.leaf = (page.level() == 0).then_some((page, 0));
        }
    }
}

/// The cache key of an index page: shard, table id and page number.
type IndexPageKey = (u32, u64, u32);

/// A cache of recently used pages from the index files of sorted tables, shared by all shards of
/// one thread. Uses second-chance eviction.
#[derive(Debug)]
pub struct IndexPageCache {
    pages_max: usize,
    /// The cached pages, each with a flag for whether it was used since it was last considered for
    /// eviction.
    pages: RefCell<FxHashMap<IndexPageKey, (SortedIndexPage, bool)>>,
    queue: RefCell<VecDeque<IndexPageKey>>,
}

impl IndexPageCache {
    /// Creates an empty cache with a capacity of `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        Self {
            pages_max: bytes_max / PAGE,
            pages: RefCell::default(),
            queue: RefCell::default(),
        }
    }

    pub(super) async fn get(
        &self,
        disk: &impl ShardFileSystem,
        table: u64,
        number: u32,
    ) -> Result<SortedIndexPage, WalError> {
        let key = (disk.shard(), table, number);
        if let Some((page, used)) = self.pages.borrow_mut().get_mut(&key) {
            *used = true;
            return Ok(page.clone());
        }
        let offset = u64::from(number) * PAGE as u64;
        let raw = disk.read(ShardFileId::index(table), offset, PAGE).await?;
        let page = SortedIndexPage::verify(disk, table, number, raw)?;
        self.insert(key, page.clone());
        Ok(page)
    }

    /// Evicts the pages that have not been found in the cache since the previous call. The cache
    /// does not learn when a table is deleted, so without such calls it fills up with dead pages.
    pub fn evict_unused(&self) {
        let (mut pages, mut queue) = (self.pages.borrow_mut(), self.queue.borrow_mut());
        pages.retain(|_, (_, used)| std::mem::take(used));
        queue.retain(|key| pages.contains_key(key));
    }

    fn insert(&self, key: IndexPageKey, page: SortedIndexPage) {
        let (mut pages, mut queue) = (self.pages.borrow_mut(), self.queue.borrow_mut());
        // Another search may have read the page meanwhile.
        if pages.insert(key, (page, false)).is_none() {
            queue.push_back(key);
        }
        while pages.len() > self.pages_max
            && let Some(oldest) = queue.pop_front()
        {
            let used = pages.get_mut(&oldest).map(|(_, used)| std::mem::take(used));
            match used {
                Some(true) => queue.push_back(oldest),
                _ => drop(pages.remove(&oldest)),
            }
        }
    }
}
