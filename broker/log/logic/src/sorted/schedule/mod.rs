//! The *schedule* of a table: its delayed entries in the order of topic and delivery time.
//!
//! It follows the pieces' B-tree in the index file, as one or more [trees](tree). It names entries by position and has
//! copies of the small ones, so it says nothing of files, and can be made anew from the pieces.

mod answers;
mod query;
#[cfg(test)]
pub(super) mod tests;
mod tree;
mod writer;

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use vela_codec::entry::Entry;

pub(super) use self::answers::Answers;
pub use self::query::{Question, Reply};
pub(super) use self::writer::{ScheduleWriter, Unsorted};
use super::{Disk, Table};
use crate::block::PAGE;
use crate::fields::{Reader, put_len, put_u32, put_u64};
use crate::idle::TopicIds;
use crate::wal::WalError;
use crate::{Malformed, Position, TopicId};

/// The largest entry that a schedule has a copy of, bytes. Two fit into a page.
pub(super) const INLINE_MAX: usize = 2000;
/// Topics of a shard that get schedules. The subscriptions of further ones find their due entries by reading.
pub(crate) const SCHEDULED_MAX: u64 = 65_536;
/// Trees of one table that a query reads. With more, the table has to be merged first.
const QUERY_TREES_MAX: usize = 16;

/// A delivery time in milliseconds since 1970, and the position that orders entries of the same time.
pub type DueKey = (u64, Position);

/// A delayed entry.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct DueRow {
    /// Its delivery time, milliseconds since 1970.
    pub at_ms: u64,
    /// Its position.
    pub position: Position,
    /// The entry as published, if it is small. It shares its memory with nothing.
    pub data: Option<Bytes>,
}

/// Delayed entries in the order of their keys.
#[derive(Clone, Debug, Default)]
pub struct DueRows {
    /// There may be none even if more follow.
    pub rows: Vec<DueRow>,
    /// The key to continue with; `None` at the end.
    pub next: Option<DueKey>,
}

/// The outcome of a question to the schedules.
#[derive(Clone, Debug)]
pub enum Lookup<T> {
    /// The answer. It is handed out once.
    Ready(T),
    /// The disk is read. The topic is woken then, and asks the same again.
    Miss,
    /// A table has no schedule of the topic, or a damaged one.
    Unindexed,
}

/// One B-tree of a schedule. Its root is its last page.
#[derive(Clone, Debug, Eq, PartialEq)]
struct Tree {
    pages: Range<u32>,
    /// Those of its first and its last row.
    topics: RangeInclusive<TopicId>,
}

/// What a [`Table`] knows of its schedule.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Schedule {
    /// The topics whose delayed entries all have a row. Rows of other topics mean nothing.
    topics: TopicIds,
    trees: Vec<Tree>,
    /// [`Table::live`] when the trees were written.
    live: u64,
}

impl Eq for Schedule {}

impl Schedule {
    /// The topics that it was made for.
    pub fn topics(&self) -> &TopicIds {
        &self.topics
    }

    /// Whether it answers questions about a topic.
    pub fn serves(&self, topic: TopicId) -> bool {
        self.topics.contains(topic) && self.trees_of(topic).nth(QUERY_TREES_MAX).is_none()
    }

    /// Its bytes in the index file.
    pub fn bytes(&self) -> u64 {
        let ends = self.trees.first().zip(self.trees.last());
        let pages = ends.map_or(0, |(first, last)| last.pages.end - first.pages.start);
        u64::from(pages) * PAGE as u64
    }

    /// Whether the table has none, and is stored as before format 8.
    pub(super) fn is_empty(&self) -> bool {
        self.topics.is_empty() && self.trees.is_empty()
    }

    /// Whether half of what it was written for has died, now that its table has so many `live` bytes.
    pub(super) fn is_outdated(&self, live: u64) -> bool {
        live < self.live / 2
    }

    fn trees_of(&self, topic: TopicId) -> impl Iterator<Item = &Tree> {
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

    /// Reads a schedule that begins at page `start`.
    pub(super) fn decode(r: &mut Reader<'_>, mut start: u32) -> Result<Self, Malformed> {
        let malformed = Malformed::Inconsistent("a schedule");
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
            schedule.trees.push(Tree { pages, topics });
        }
        (!schedule.is_empty()).then_some(schedule).ok_or(malformed)
    }
}

/// Reads all of a table's schedule. The error is that of its first damaged page.
pub(crate) async fn verify_schedule(table: &Table, disk: &impl Disk) -> Result<(), WalError> {
    for tree in &table.schedule.trees {
        let mut items = tree::Items::new(table.id, tree);
        while items.next(disk).await?.is_some() {}
    }
    Ok(())
}

/// The delivery time of an entry, if it has one. The entry's first bytes are enough.
pub(super) fn due_time(data: &[u8]) -> Option<u64> {
    let at = Entry::parse(data).ok()?.metadata_view()?.deliver_at_time?;
    u64::try_from(at).ok().filter(|at| *at > 0)
}
