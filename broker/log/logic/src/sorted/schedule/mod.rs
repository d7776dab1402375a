//! The *schedule* of a table: an index of its delayed entries, ordered by topic and delivery time.
//!
//! The schedule follows the main B-tree in the index file, as one or more [trees](tree). It
//! identifies entries by position and holds copies of the small ones, so it does not depend on file
//! locations and can be rebuilt from the table's entries.

mod answers;
mod query;
#[cfg(test)]
pub(super) mod tests;
mod tree;
mod writer;

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use vela_codec::entry::Entry;

pub(super) use self::answers::DelayIndexReplies;
pub use self::query::{DelayIndexQuery, DelayIndexReply};
pub(super) use self::writer::{DelayIndexWriter, UnsortedDelayedRows};
use super::{ShardFileSystem, SortedTable};
use crate::block::PAGE;
use crate::fields::{BinaryFieldReader, put_len, put_u32, put_u64};
use crate::idle::TopicIds;
use crate::wal::WalError;
use crate::{Position, RecordDecodeError, TopicId};

/// Maximum size in bytes of an entry that a sorted table's delayed-entry index stores inline. Two
/// such entries fit into a page.
pub(super) const INLINE_MAX: usize = 2000;
/// Maximum number of topics per shard whose delayed entries the sorted tables index by delivery
/// time. Subscriptions of further topics find due entries by reading the entries themselves.
pub(crate) const SCHEDULED_MAX: u64 = 65_536;
/// Maximum number of B-trees in a sorted table's delayed-entry index that a query reads. A table
/// with more must be merged first.
const QUERY_TREES_MAX: usize = 16;

/// The sort key of a delayed entry: its delivery time in milliseconds since the Unix epoch, and its
/// position as a tie-breaker.
pub type DeliveryTimeKey = (u64, Position);

/// A delayed entry returned from a sorted table's index by delivery time.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct DelayedEntryRow {
    /// The entry's delivery time, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The entry's position.
    pub position: Position,
    /// The entry's published bytes, if it is small enough to be stored inline. The buffer is not
    /// shared.
    pub data: Option<Bytes>,
}

/// One page of delayed entries, ordered by delivery time and position.
#[derive(Clone, Debug, Default)]
pub struct DelayedEntryRows {
    /// The delayed entries. The list may be empty even if more entries follow.
    pub rows: Vec<DelayedEntryRow>,
    /// The key at which the next query should continue, or `None` at the end.
    pub next: Option<DeliveryTimeKey>,
}

/// The result of querying the sorted tables' indexes of delayed entries.
#[derive(Clone, Debug)]
pub enum DelayIndexLookupResult<T> {
    /// The query's result, which is returned only once.
    Ready(T),
    /// The result is being read from disk. The topic is woken when it is ready, and must repeat the
    /// query.
    Miss,
    /// A sorted table has no index of the topic's delayed entries, or that index is damaged.
    Unindexed,
}

/// One B-tree of a sorted table's delayed-entry index. The root is its last page.
#[derive(Clone, Debug, Eq, PartialEq)]
struct DelayIndexTree {
    pages: Range<u32>,
    /// The topic ids of the tree's first and last rows.
    topics: RangeInclusive<TopicId>,
}

/// The descriptor of a [`SortedTable`]'s schedule, which is its index of delayed entries by delivery
/// time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DelayedEntryIndex {
    /// The topics whose delayed entries are all indexed. Rows of other topics are ignored.
    topics: TopicIds,
    trees: Vec<DelayIndexTree>,
    /// The table's retained bytes ([`SortedTable::live`]) at the time this delayed-entry index was
    /// written.
    live: u64,
}

impl Eq for DelayedEntryIndex {}

impl DelayedEntryIndex {
    /// Returns the topics whose delayed entries this index covers.
    pub fn topics(&self) -> &TopicIds {
        &self.topics
    }

    /// Returns whether this delayed-entry index can be queried for `topic`: it covers the topic, in
    /// no more than `QUERY_TREES_MAX` B-trees.
    pub fn serves(&self, topic: TopicId) -> bool {
        self.topics.contains(topic) && self.trees_of(topic).nth(QUERY_TREES_MAX).is_none()
    }

    /// Returns the size of the delayed-entry index within the sorted table's index file, in bytes.
    pub fn bytes(&self) -> u64 {
        let ends = self.trees.first().zip(self.trees.last());
        let pages = ends.map_or(0, |(first, last)| last.pages.end - first.pages.start);
        u64::from(pages) * PAGE as u64
    }

    /// Returns whether the sorted table has no delayed-entry index, in which case it is encoded as
    /// before storage format 8.
    pub(super) fn is_empty(&self) -> bool {
        self.topics.is_empty() && self.trees.is_empty()
    }

    /// Returns whether the sorted table's retained bytes (`live`) have dropped below half of their
    /// value when this delayed-entry index was written.
    pub(super) fn is_outdated(&self, live: u64) -> bool {
        live < self.live / 2
    }

    fn trees_of(&self, topic: TopicId) -> impl Iterator<Item = &DelayIndexTree> {
        self.trees
            .iter()
            .filter(move |it| it.topics.contains(&topic))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_u64(out, self.live);
        put_len(out, self.topics.serialized_size());
        // Writing to a vector cannot fail.
        let _ = self.topics.serialize_into(&mut *out);
        put_len(out, self.trees.len());
        for tree in &self.trees {
            for field in [tree.pages.end, *tree.topics.start(), *tree.topics.end()] {
                put_u32(out, field);
            }
        }
    }

    /// Decodes the descriptor of a delayed-entry index whose first page in the sorted table's index
    /// file is `start`.
    pub(super) fn decode(
        r: &mut BinaryFieldReader<'_>,
        mut start: u32,
    ) -> Result<Self, RecordDecodeError> {
        let malformed = RecordDecodeError::Inconsistent("a schedule");
        let mut schedule = Self {
            live: r.u64()?,
            topics: TopicIds::deserialize_from(r.blob()?).map_err(|_| malformed)?,
            trees: Vec::new(),
        };
        for _ in 0..r.count(12)? {
            let (pages, topics) = (start..r.u32()?, r.u32()?..=r.u32()?);
            if pages.is_empty() {
                return Err(malformed);
            }
            start = pages.end;
            schedule.trees.push(DelayIndexTree { pages, topics });
        }
        (!schedule.is_empty()).then_some(schedule).ok_or(malformed)
    }
}

/// Reads and verifies a sorted table's entire delayed-entry index. Returns the error for the first
/// damaged page.
pub(crate) async fn verify_schedule(
    table: &SortedTable,
    disk: &impl ShardFileSystem,
) -> Result<(), WalError> {
    for tree in &table.schedule.trees {
        let mut items = tree::DelayIndexRowIter::new(table.id, tree);
        while items.next(disk).await?.is_some() {}
    }
    Ok(())
}

/// Returns an entry's `deliver_at_time`, if it has one. `data` needs to contain only the entry's
/// metadata.
pub(super) fn due_time(data: &[u8]) -> Option<u64> {
    let at = Entry::parse(data).ok()?.metadata_view()?.deliver_at_time?;
    u64::try_from(at).ok().filter(|at| *at > 0)
}
