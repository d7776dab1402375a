//! A B-tree of a table's delayed-entry schedule. Its pages have the same header as the main
//! [index](crate::sorted::index), and variable-length rows.
//!
//! ```text
//! row  topic u32 | time u64 | ledger i64 | entry u32 | length u16 | data
//! ```
//! In a leaf, the data is the entry itself, or empty if the entry is large.
//!
//! A row at a higher level holds the first key of its child. Its data is the child's page number
//! (u32) and the number of leaf rows before that child (u64).

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::{Range, RangeInclusive};

use bytes::{Buf, Bytes};

use super::DelayIndexTree;
use crate::block::{PAGE, u32_at, u64_at};
use crate::fields::{put_i64, put_u32, put_u64};
use crate::sorted::disk::ReadAheadBuffer;
use crate::sorted::index::{BODY_LEN, SCAN_BYTES, SortedIndexPage, put_page};
use crate::sorted::{IndexPageCache, ShardFileId, ShardFileSystem};
use crate::wal::WalError;
use crate::{Position, TopicId};

const HEAD_LEN: usize = 26;

/// The sort key of a row in a delayed-entry index: topic, delivery time and position.
#[derive(Copy, Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct DelayIndexKey {
    pub(super) topic: TopicId,
    pub(super) at_ms: u64,
    pub(super) position: Position,
}

impl DelayIndexKey {
    pub(super) fn new(topic: TopicId, at_ms: u64, position: Position) -> Self {
        Self {
            topic,
            at_ms,
            position,
        }
    }
}

/// A row in a B-tree of a sorted table's delayed-entry index.
#[derive(Clone, Debug)]
pub(super) struct DelayIndexRow {
    pub(super) key: DelayIndexKey,
    pub(super) data: Bytes,
}

/// The unread rows of one B-tree page of a delayed-entry index.
#[derive(Debug, Default)]
struct DelayIndexPageRows {
    rest: Bytes,
    count: usize,
}

impl DelayIndexPageRows {
    fn of(page: &SortedIndexPage) -> Self {
        Self {
            rest: page.body(),
            count: page.count(),
        }
    }

    fn next_if(&mut self, wanted: impl Fn(&DelayIndexKey) -> bool) -> Option<DelayIndexRow> {
        let head = self.rest.get(..HEAD_LEN).filter(|_| self.count > 0)?;
        let position = Position::new(u64_at(head, 12).cast_signed(), u32_at(head, 20).into());
        let key = DelayIndexKey::new(u32_at(head, 0), u64_at(head, 4), position);
        let len = (u32_at(head, 22) >> 16) as usize;
        if HEAD_LEN + len > self.rest.len() || !wanted(&key) {
            return None;
        }
        self.count -= 1;
        self.rest.advance(HEAD_LEN);
        let data = self.rest.split_to(len);
        Some(DelayIndexRow { key, data })
    }
}

/// An iterator over the leaf rows of one B-tree of a delayed-entry index, in key order.
#[derive(Debug)]
pub(super) struct DelayIndexRowIter {
    table: u64,
    pages: Range<u32>,
    leaf: DelayIndexPageRows,
    window: ReadAheadBuffer,
}

impl DelayIndexRowIter {
    /// Creates an iterator positioned before the B-tree's first row.
    pub(super) fn new(table: u64, tree: &DelayIndexTree) -> Self {
        Self {
            table,
            pages: tree.pages.clone(),
            leaf: DelayIndexPageRows::default(),
            window: ReadAheadBuffer::default(),
        }
    }

    /// Seeks to the first row at or after `key`. Returns the number of rows before it.
    pub(super) async fn seek(
        &mut self,
        key: DelayIndexKey,
        disk: &impl ShardFileSystem,
        cache: &IndexPageCache,
    ) -> Result<u64, WalError> {
        let (mut number, mut before) = (self.pages.end - 1, 0_u64);
        loop {
            let page = cache.get(disk, self.table, number).await?;
            let mut rows = DelayIndexPageRows::of(&page);
            let first = rows.next_if(|_| page.level() > 0);
            let passed = std::iter::from_fn(|| rows.next_if(|it| *it < key));
            let Some(first) = first else {
                before = before.saturating_add(passed.count() as u64);
                (self.leaf, self.pages.start) = (rows, number + 1);
                return Ok(before);
            };
            let child = passed.last().unwrap_or(first).data;
            // A child page is always written before its parent, so any other page number indicates
            // damage.
            if !(self.pages.start..number).contains(&u32_at(&child, 0)) {
                let (file, offset) = self.place(number);
                return Err(disk.damage(file, offset, "a page of a schedule leads nowhere"));
            }
            (number, before) = (u32_at(&child, 0), u64_at(&child, 4));
        }
    }

    pub(super) async fn next(
        &mut self,
        disk: &impl ShardFileSystem,
    ) -> Result<Option<DelayIndexRow>, WalError> {
        loop {
            if let Some(item) = self.leaf.next_if(|_| true) {
                return Ok(Some(item));
            }
            let Some(number) = self.pages.next() else {
                return Ok(None);
            };
            // Grow the read-ahead with the bytes read so far, because a delayed-entry query may
            // need just one index page or very many.
            let ahead = (self.window.read_bytes as usize / 2 / PAGE * PAGE).min(SCAN_BYTES);
            let at = self.place(number);
            let raw = self.window.get(disk, at, PAGE, ahead).await?;
            let page = SortedIndexPage::verify(disk, self.table, number, raw)?;
            if page.level() == 0 {
                self.leaf = DelayIndexPageRows::of(&page);
            }
        }
    }

    fn place(&self, page: u32) -> (ShardFileId, u64) {
        (
            ShardFileId::index(self.table),
            u64::from(page) * PAGE as u64,
        )
    }
}

/// Merges the rows of several delayed-entry index B-trees in key order.
#[derive(Debug, Default)]
pub(super) struct MergedDelayIndexRows {
    /// The iterator over each B-tree, with the data of its current row, whose key is in `heads`.
    inputs: Vec<(DelayIndexRowIter, Bytes)>,
    heads: BinaryHeap<Reverse<(DelayIndexKey, usize)>>,
    /// The positions in `inputs` of the B-trees whose next row must be read.
    due: Vec<usize>,
    /// The id of the most recently read sorted table, to which any error applies.
    pub(super) table: u64,
}

impl MergedDelayIndexRows {
    pub(super) fn add(&mut self, items: DelayIndexRowIter) {
        self.due.push(self.inputs.len());
        self.inputs.push((items, Bytes::new()));
    }

    /// Returns the next row in key order, and the index of the tree that it came from.
    pub(super) async fn next(
        &mut self,
        disk: &impl ShardFileSystem,
    ) -> Result<Option<(DelayIndexRow, usize)>, WalError> {
        while let Some(index) = self.due.pop()
            && let Some((items, data)) = self.inputs.get_mut(index)
        {
            self.table = items.table;
            if let Some(item) = items.next(disk).await? {
                *data = item.data;
                self.heads.push(Reverse((item.key, index)));
            }
        }
        Ok(self.heads.pop().and_then(|Reverse((key, index))| {
            self.due.push(index);
            let data = std::mem::take(&mut self.inputs.get_mut(index)?.1);
            Some((DelayIndexRow { key, data }, index))
        }))
    }

    pub(super) fn read_bytes(&self) -> u64 {
        self.inputs.iter().map(|(it, _)| it.window.read_bytes).sum()
    }
}

/// The unfinished page at one level of a tree being built.
#[derive(Debug, Default)]
struct DelayIndexPageBuilder {
    /// The page's first key, and the number of leaf rows before that key.
    first: Option<(DelayIndexKey, u64)>,
    count: usize,
    body: Vec<u8>,
}

/// Builds the B-trees of a delayed-entry index one after another, each from rows in ascending
/// order.
#[derive(Debug)]
pub(super) struct DelayIndexTreeBuilder {
    table: u64,
    pages: Range<u32>,
    topics: Option<RangeInclusive<TopicId>>,
    levels: Vec<DelayIndexPageBuilder>,
    rows: u64,
}

impl DelayIndexTreeBuilder {
    pub(super) fn new(table: u64, first_page: u32) -> Self {
        Self {
            table,
            pages: first_page..first_page,
            topics: None,
            levels: Vec::new(),
            rows: 0,
        }
    }

    /// Adds a row, and appends the pages that this completes to `out`.
    pub(super) fn push(&mut self, key: DelayIndexKey, data: &[u8], out: &mut Vec<u8>) {
        let first = self.topics.as_ref().map_or(key.topic, |it| *it.start());
        self.topics = Some(first..=key.topic);
        self.push_at(0, (key, self.rows), data, out);
        self.rows += 1;
    }

    /// Appends the remaining pages to `out`. Returns the finished tree, or `None` if it has no
    /// rows.
    pub(super) fn finish(&mut self, out: &mut Vec<u8>) -> Option<DelayIndexTree> {
        let mut level = 0;
        while level < self.levels.len() {
            self.write_page(level, level + 1 == self.levels.len(), out);
            level += 1;
        }
        let next = Self::new(self.table, self.pages.end);
        let Self { pages, topics, .. } = std::mem::replace(self, next);
        topics.map(|topics| DelayIndexTree { pages, topics })
    }

    fn push_at(
        &mut self,
        level: usize,
        (key, before): (DelayIndexKey, u64),
        data: &[u8],
        out: &mut Vec<u8>,
    ) {
        match self.levels.get(level).map(|page| page.body.len()) {
            Some(len) if len + HEAD_LEN + data.len() > BODY_LEN => {
                self.write_page(level, false, out)
            }
            Some(_) => {}
            None => self.levels.push(DelayIndexPageBuilder::default()),
        }
        if let Some(DelayIndexPageBuilder { first, count, body }) = self.levels.get_mut(level) {
            first.get_or_insert((key, before));
            *count += 1;
            put_u32(body, key.topic);
            put_u64(body, key.at_ms);
            put_i64(body, key.position.ledger);
            put_u32(body, key.position.entry as u32);
            body.extend_from_slice(&(data.len() as u16).to_le_bytes());
            body.extend_from_slice(data);
        }
    }

    fn write_page(&mut self, level: usize, is_root: bool, out: &mut Vec<u8>) {
        let Some(page) = self.levels.get_mut(level) else {
            return;
        };
        let (number, count) = (self.pages.end, std::mem::take(&mut page.count));
        put_page(out, (self.table, number), level, count, |out| {
            out.append(&mut page.body)
        });
        self.pages.end += 1;
        if let Some((key, before)) = page.first.take().filter(|_| !is_root) {
            let child = [
                number.to_le_bytes().as_slice(),
                before.to_le_bytes().as_slice(),
            ]
            .concat();
            self.push_at(level + 1, (key, before), &child, out);
        }
    }
}
