//! Executes a query over the delayed-entry indexes (schedules) of several sorted tables.

use bytes::Bytes;

use super::tree::{DelayIndexKey, DelayIndexRowIter, MergedDelayIndexRows};
use super::{DelayedEntryRow, DelayedEntryRows, DeliveryTimeKey};
use crate::Position;
use crate::sorted::{IndexPageCache, ShardFileSystem, SortedTableQuery};
use crate::wal::WalError;

/// Maximum number of delayed entries in one reply from the sorted tables' delayed-entry indexes.
/// The next query continues after them.
const ROWS_MAX: usize = 1024;
/// Maximum total size in bytes of the small entries that one reply from a delayed-entry index
/// includes inline. The last entry may exceed it.
const ROWS_BYTES: usize = 256 << 10;
/// Maximum number of delayed-entry index rows that one query examines, which matters if most are
/// outside its range of positions.
const SEEN_MAX: usize = 8192;

/// A query about the delayed entries in a range of positions.
#[derive(Copy, Clone, Debug, Eq, Hash, PartialEq)]
pub enum DelayIndexQuery {
    /// List the delayed entries, starting at this delivery time and position.
    Rows(DeliveryTimeKey),
    /// Count the delayed entries that are due at this time or later, in all sorted tables that
    /// overlap the queried positions.
    Count(u64),
}

/// The reply to a [`DelayIndexQuery`].
#[derive(Clone, Debug)]
pub enum DelayIndexReply {
    /// The delayed entries requested by [`DelayIndexQuery::Rows`].
    Rows(DelayedEntryRows),
    /// The number of entries requested by [`DelayIndexQuery::Count`].
    Count(u64),
    /// One of the sorted tables has no index of the topic's delayed entries.
    Unindexed,
    /// The delayed-entry index of the sorted table with this id is damaged, or the disk cannot read
    /// it.
    Damaged(u64, WalError),
}

impl DelayIndexReply {
    /// Returns the approximate heap usage in bytes.
    pub(super) fn memory(&self) -> usize {
        match self {
            Self::Rows(DelayedEntryRows { rows, .. }) => {
                let entries = rows.iter().filter_map(|row| row.data.as_ref());
                rows.capacity() * size_of::<DelayedEntryRow>()
                    + entries.map(Bytes::len).sum::<usize>()
            }
            Self::Count(_) | Self::Unindexed | Self::Damaged(..) => 0,
        }
    }
}

impl DelayIndexQuery {
    /// Executes this delayed-entry query for the topic's entries at the positions from `first` to
    /// `last`.
    pub(in crate::sorted) async fn answer(
        self,
        query: &SortedTableQuery,
        (first, last): (Position, Position),
        disk: &impl ShardFileSystem,
        cache: &IndexPageCache,
    ) -> Result<DelayIndexReply, WalError> {
        if !query
            .tables
            .iter()
            .all(|it| it.schedule.serves(query.topic))
        {
            return Ok(DelayIndexReply::Unindexed);
        }
        let mut search = DelayIndexSearch {
            query,
            first: first.max(query.floor),
            last,
            disk,
            cache,
            items: MergedDelayIndexRows::default(),
        };
        let reply = match self {
            Self::Rows(from) => search.rows(from).await.map(DelayIndexReply::Rows),
            Self::Count(ms) => search.count(ms).await.map(DelayIndexReply::Count),
        };
        match reply {
            // Treat a disk read error as a damaged delayed-entry index, so that a bad sector does
            // not hold back readable entries. An unavailable bucket yields a different error.
            Err(error @ (WalError::Corrupt { .. } | WalError::Unavailable(_))) => {
                Ok(DelayIndexReply::Damaged(search.items.table, error))
            }
            reply => reply,
        }
    }
}

struct DelayIndexSearch<'a, D> {
    query: &'a SortedTableQuery,
    first: Position,
    last: Position,
    disk: &'a D,
    cache: &'a IndexPageCache,
    items: MergedDelayIndexRows,
}

impl<D: ShardFileSystem> DelayIndexSearch<'_, D> {
    /// Seeks to a delivery time and position in all B-trees of the tables' delayed-entry indexes.
    /// Returns the total number of rows before that key.
    async fn seek(&mut self, (at_ms, position): DeliveryTimeKey) -> Result<u64, WalError> {
        let key = DelayIndexKey::new(self.query.topic, at_ms, position);
        let mut before = 0_u64;
        self.items = MergedDelayIndexRows::default();
        for table in &self.query.tables {
            self.items.table = table.id;
            for tree in table.schedule.trees_of(key.topic) {
                let mut items = DelayIndexRowIter::new(table.id, tree);
                before = before.saturating_add(items.seek(key, self.disk, self.cache).await?);
                self.items.add(items);
            }
        }
        Ok(before)
    }

    async fn rows(&mut self, from: DeliveryTimeKey) -> Result<DelayedEntryRows, WalError> {
        self.seek(from).await?;
        let (mut found, mut bytes, mut seen) = (DelayedEntryRows::default(), 0, 0);
        while let Some((item, _)) = self.items.next(self.disk).await?
            && item.key.topic == self.query.topic
        {
            let (at_ms, position) = (item.key.at_ms, item.key.position);
            if found.rows.len() >= ROWS_MAX || bytes >= ROWS_BYTES || seen >= SEEN_MAX {
                found.next = Some((at_ms, position));
                break;
            }
            seen += 1;
            if (self.first..=self.last).contains(&position) {
                bytes += item.data.len();
                let data = (!item.data.is_empty()).then(|| Bytes::copy_from_slice(&item.data));
                found.rows.push(DelayedEntryRow {
                    at_ms,
                    position,
                    data,
                });
            }
        }
        Ok(found)
    }

    async fn count(&mut self, ms: u64) -> Result<u64, WalError> {
        let before = self.seek((ms, Position::EARLIEST)).await?;
        let all = self.seek((u64::MAX, Position::LATEST)).await?;
        Ok(all.saturating_sub(before))
    }
}
