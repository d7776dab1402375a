//! Searches all files of a shard for copies of entries that are damaged where the entry index or a
//! sorted table locates them, or that neither lists.

use std::io;

use bytes::Bytes;

use super::ShardRepairContext;
use super::found::IntactEntryBitmap;
use super::reader::{DamageTolerantReader, SalvagedEntries, row_of};
use super::topics::IntegrityCheckTopicStates;
use super::walk::SegmentBlockIterator;
use crate::sorted::SortedIndexRow;
use crate::stored::ReadOnlyShardStorage;
use crate::{Position, TopicId};

/// Adjacent entries found by a search are read together, up to about this many bytes.
const RUN_BYTES: u32 = 128 << 10;

/// A range of consecutive entries in one ledger: topic id, first position and last position.
pub(super) type TopicEntryRange = (TopicId, Position, Position);

/// A search of a shard's files for intact copies of missing entries.
pub(super) struct MissingEntryFinder<'a, S> {
    pub(super) reader: &'a DamageTolerantReader<'a, S>,
    /// The ranges of entries to search for, in sorted order.
    pub(super) missing: &'a [TopicEntryRange],
}

impl<S: ReadOnlyShardStorage> MissingEntryFinder<'_, S> {
    /// Adds each missing entry that has an intact copy to `found`, and calls `visit` with the
    /// copy's location in the form of a sorted table index row.
    pub(super) async fn run(
        &self,
        found: &mut IntactEntryBitmap,
        cx: &ShardRepairContext<'_>,
        mut visit: impl FnMut(SortedIndexRow),
    ) -> io::Result<()> {
        if self.missing.is_empty() {
            return Ok(());
        }
        let mut offer = |row: SortedIndexRow| {
            let (topic, at, missing) = (row.topic, row.start(), self.missing);
            let next = missing.partition_point(|(of, _, last)| (*of, *last) < (topic, at));
            let is_missing = |(of, first, _): &TopicEntryRange| *of == topic && *first <= at;
            // Skip empty entries, which an earlier repair wrote in place of lost ones.
            if row.bytes > 0
                && missing.get(next).is_some_and(is_missing)
                && found.add(topic, at, row.bytes as usize)
            {
                visit(row);
            }
        };
        self.reader.each_entry(cx, &mut offer).await?;
        let stored = self.reader.stored;
        for spans in [&stored.inventory().spans, &stored.inventory().retired] {
            let mut walk = SegmentBlockIterator::new(stored, spans, "searching", 0);
            while let Some((span, block)) = walk.next(cx).await? {
                let base = (span.file(), block.offset.cast_signed());
                let rows = block.pieces.iter().map(|it| row_of(it, base, block.salt));
                rows.flatten().for_each(&mut offer);
            }
        }
        Ok(())
    }

    /// Searches for the missing entries and returns the locations of their intact copies.
    pub(super) async fn copies(
        &self,
        topics: &IntegrityCheckTopicStates,
        cx: &ShardRepairContext<'_>,
    ) -> io::Result<IntactEntryCopyLocations> {
        let mut rows: Vec<SortedIndexRow> = Vec::new();
        self.run(&mut IntactEntryBitmap::new(topics), cx, |row| {
            let adjoins = |run: &&mut SortedIndexRow| {
                (run.file, run.salt, run.topic, run.end())
                    == (row.file, row.salt, row.topic, row.start())
                    && run.offset.checked_add(run.len) == Some(row.offset)
                    && run.len < RUN_BYTES
            };
            match rows.last_mut().filter(adjoins) {
                Some(run) => (run.count, run.len) = (run.count + 1, run.len + row.len),
                None => rows.push(row),
            }
        })
        .await?;
        rows.sort_unstable_by_key(|row| (row.topic, row.start()));
        Ok(IntactEntryCopyLocations { rows, last: None })
    }
}

/// The locations of the intact copies that a search has found.
pub(super) struct IntactEntryCopyLocations {
    /// The locations of the entry copies, in the form of sorted table index rows, ordered by topic
    /// and position.
    pub(super) rows: Vec<SortedIndexRow>,
    /// Cache of the most recently read entries, with the index of their row in `rows`.
    last: Option<(usize, SalvagedEntries)>,
}

impl IntactEntryCopyLocations {
    /// Reads a missing entry from its copy. Returns empty bytes if the entry is lost.
    pub(super) async fn get(
        &mut self,
        reader: &DamageTolerantReader<'_, impl ReadOnlyShardStorage>,
        found: &IntactEntryBitmap,
        (topic, at): (TopicId, Position),
    ) -> io::Result<Bytes> {
        if !found.has(topic, at) {
            return Ok(Bytes::new());
        }
        let index = (self.rows).partition_point(|row| (row.topic, row.end()) <= (topic, at));
        let row = self.rows.get(index).filter(|row| row.holds(topic, at));
        self.last.take_if(|(of, _)| *of != index || row.is_none());
        if let Some(row) = row.filter(|_| self.last.is_none()) {
            self.last = Some((index, reader.piece(row).await?));
        }
        let data = self.last.as_ref().and_then(|(_, piece)| piece.get(at));
        data.cloned().ok_or_else(|| {
            io::Error::other(format!(
                "entry {at} of topic {topic} was readable once, but a second read failed"
            ))
        })
    }
}
