//! A shard's state for reads from sorted tables (cold reads): the queued and in-flight queries, and
//! a cache of the entries read.
//!
//! This cache is separate from the log's block cache, so a consumer that is catching up evicts
//! nothing that tailing consumers need. It is keyed by topic and position, so a merge invalidates
//! nothing in it.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use rustc_hash::{FxHashMap, FxHashSet};
use vela_base::invariant::{invariant, subtract};

use super::schedule::DelayIndexReplies;
use super::{
    DelayIndexReply, EntryCache, EntryLookupTarget, SortedTableList, SortedTableQuery,
    SortedTableQueryResult,
};
use crate::shard::{ReadMemoryBudget, probable_len};
use crate::wal::WalError;
use crate::{LogEntryReadResult, Position, TopicId, TopicLedgerList};

/// Maximum number of in-flight queries of sorted tables per shard.
pub const COLD_READS_MAX: usize = 8;
/// Maximum number of queued queries of sorted tables. A topic whose query is rejected is woken when
/// the queue has space.
const WANTED_MAX: usize = 4096;
/// Maximum number of remembered results of sorted table searches, and of damaged locations in those
/// tables. A full list is cleared, and the next request reads the tables again.
const ANSWERS_MAX: usize = 4096;
/// Maximum bytes that one sorted table query reads for a sequential reader. The entries of a single
/// index row may exceed it.
const AHEAD_MAX: usize = 512 << 10;

/// A queued query of the sorted tables. The tables to search are chosen when it starts.
#[derive(Debug)]
struct QueuedSortedTableQuery {
    topic: TopicId,
    target: EntryLookupTarget,
    floor: Position,
    sorts: (u64, u64),
    /// The estimated relative position of the wanted entry among the table-building jobs numbered
    /// `sorts`, in units of 1/65,536. It selects the sorted table to search first.
    share: u64,
    in_order: bool,
    /// The estimated size of the entry, in bytes.
    bytes: usize,
}

#[derive(Debug)]
enum CachedEntryLookupResult {
    Piece(Option<Range<Position>>),
    /// A byte offset in the ledger, and the position of the entry that contains it.
    Byte(u64, Position),
    Damaged,
}

/// A shard's cache of entries read from sorted tables, together with its queued and in-flight table
/// queries.
#[derive(Debug, Default)]
pub struct SortedTableReadCache {
    pub(crate) entries: EntryCache,
    bytes_max: usize,
    answers: FxHashMap<(TopicId, EntryLookupTarget), CachedEntryLookupResult>,
    /// Ranges of lost entries. Maps the topic and the position after each range to the range's
    /// first position.
    lost: BTreeMap<(TopicId, Position), Position>,
    wanted: VecDeque<QueuedSortedTableQuery>,
    /// The queued and in-flight queries. The value is true if the list of sorted tables has changed
    /// since the query was made.
    asked: FxHashMap<(TopicId, EntryLookupTarget), bool>,
    under_way: usize,
    pub(crate) read_room: ReadMemoryBudget,
    /// The pending queries that may return acknowledged entries which a table merge has removed in
    /// the meantime.
    outdated: FxHashSet<(TopicId, EntryLookupTarget)>,
    pub(crate) schedules: DelayIndexReplies,
}

/// Returns the key that identifies a sorted table query. All queries by byte offset in one ledger
/// share a key, because the offset that backlog quota enforcement searches for changes with every
/// publish.
fn key(topic: TopicId, target: EntryLookupTarget) -> (TopicId, EntryLookupTarget) {
    match target {
        EntryLookupTarget::Byte(ledger, _) => (topic, EntryLookupTarget::Byte(ledger, 0)),
        other => (topic, other),
    }
}

impl SortedTableReadCache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            ..Self::default()
        }
    }

    /// Returns the memory used by the cached entries and the replies to delayed-entry queries, in
    /// bytes.
    pub fn bytes(&self) -> usize {
        self.entries.bytes() + self.schedules.bytes()
    }

    /// Takes the entry that a query found for a byte offset in a ledger. The result may be for an
    /// earlier offset than `byte`, because a backlog quota's target advances with every publish and
    /// would otherwise never be answered.
    pub(crate) fn take_with_byte(
        &mut self,
        topic: TopicId,
        ledger: i64,
        byte: u64,
    ) -> Option<Position> {
        let key = key(topic, EntryLookupTarget::Byte(ledger, byte));
        let &CachedEntryLookupResult::Byte(found, at) = self.answers.get(&key)? else {
            return None;
        };
        self.answers.remove(&key);
        (found <= byte).then_some(at)
    }

    /// Returns a cached entry. For a sequential reader (`in_order`), also requests the entries
    /// after the cached ones if no other query is queued.
    #[inline]
    pub(crate) fn read(
        &mut self,
        ledgers: &TopicLedgerList,
        topic: TopicId,
        at: Position,
        in_order: bool,
    ) -> Option<LogEntryReadResult> {
        let goes_on = in_order && self.wanted.is_empty();
        let (data, end) = self.entries.read(topic, at, goes_on)?;
        if let Some(end) = end {
            let next = ledgers.next(end.before());
            if let Some(next) = next.filter(|next| self.entries.around(topic, *next).is_none()) {
                self.want(ledgers, topic, EntryLookupTarget::Entry(next), true);
            }
        }
        Some(LogEntryReadResult::Entry(data))
    }

    /// Returns the cached result of searching the sorted tables by time, if there is one. A damaged
    /// table index counts as having no match.
    pub(crate) fn piece(
        &self,
        topic: TopicId,
        target: EntryLookupTarget,
    ) -> Option<Option<Range<Position>>> {
        match self.answers.get(&(topic, target))? {
            CachedEntryLookupResult::Piece(piece) => Some(piece.clone()),
            CachedEntryLookupResult::Byte(..) | CachedEntryLookupResult::Damaged => Some(None),
        }
    }

    pub(crate) fn is_damaged(&self, topic: TopicId, target: EntryLookupTarget) -> bool {
        matches!(
            self.answers.get(&key(topic, target)),
            Some(CachedEntryLookupResult::Damaged)
        ) || matches!(target, EntryLookupTarget::Entry(at) if self.is_lost(topic, at))
    }

    pub(crate) fn is_lost(&self, topic: TopicId, at: Position) -> bool {
        let after = Position::new(at.ledger, at.entry + 1);
        let mut runs = self.lost.range((topic, after)..(topic, Position::LATEST));
        runs.next().is_some_and(|(_, first)| *first <= at)
    }

    pub(crate) fn forget_damage(&mut self) {
        self.lost.clear();
        self.answers
            .retain(|_, it| !matches!(it, CachedEntryLookupResult::Damaged));
    }

    fn note_lost(&mut self, topic: TopicId, run: Range<Position>) {
        if self.lost.len() >= ANSWERS_MAX {
            self.lost.clear();
        }
        // Remove the known ranges of lost entries that end inside the new lost range, because
        // lookups would find them instead of it.
        let within = (topic, run.start)..(topic, run.end);
        (self.lost.extract_if(within, |(_, end), _| *end > run.start)).for_each(drop);
        self.lost.insert((topic, run.end), run.start);
    }

    /// Queues a query of the sorted tables. Returns false if the queue is full.
    pub(crate) fn want(
        &mut self,
        ledgers: &TopicLedgerList,
        topic: TopicId,
        target: EntryLookupTarget,
        in_order: bool,
    ) -> bool {
        if self.asked.contains_key(&key(topic, target)) || self.is_damaged(topic, target) {
            return true;
        }
        if self.wanted.len() >= WANTED_MAX {
            return false;
        }
        if let Some((sorts, share)) = ledgers.sorts_with(target) {
            self.asked.insert(key(topic, target), false);
            self.wanted.push_back(QueuedSortedTableQuery {
                topic,
                target,
                floor: ledgers.first().unwrap_or(Position::LATEST),
                sorts,
                share,
                in_order,
                bytes: match target {
                    EntryLookupTarget::Entry(at) => probable_len(ledgers, at),
                    _ => 0,
                },
            });
        }
        true
    }

    /// Returns the number of further queries that can be queued.
    pub(crate) fn room(&self) -> usize {
        WANTED_MAX - self.wanted.len()
    }

    /// Returns the next sorted table query to start. The caller passes its result to
    /// [`Self::loaded`].
    #[inline]
    pub(crate) fn next_query(&mut self, tables: &SortedTableList) -> Option<SortedTableQuery> {
        if self.under_way >= COLD_READS_MAX {
            return None;
        }
        // Reserve twice the size in memory, because a query holds both the bytes read from disk and
        // the entries extracted from them.
        let wanted = self
            .wanted
            .pop_front_if(|it| self.read_room.begin(it.bytes, 2))?;
        self.under_way += 1;
        let (tables, (first, last)) = (tables.of_sorts(wanted.sorts), wanted.sorts);
        let probable = first + (((last - first + 1) * wanted.share) >> 16);
        // Divide the read-ahead budget among all readers with pending queries.
        let ahead = self.bytes_max / 2 / self.asked.len().max(1);
        Some(SortedTableQuery {
            topic: wanted.topic,
            target: wanted.target,
            floor: wanted.floor,
            guess: tables.partition_point(|table| table.sorts.1 < probable),
            tables: tables.to_vec(),
            ahead: usize::from(wanted.in_order) * ahead.min(AHEAD_MAX),
        })
    }

    /// Marks all pending queries as stale after the list of sorted tables has changed. They may
    /// refer to index rows or files that no longer exist, so their errors are ignored.
    pub(crate) fn tables_changed(&mut self) {
        self.asked.values_mut().for_each(|stale| *stale = true);
    }

    /// Evicts the cached entries of `topics`, which must be in order, after a table merge has
    /// removed some of their acknowledged entries. A removed entry must not be read again: it has
    /// no row in the delayed-entry index, so a subscription that deferred it would never return to
    /// it.
    pub(crate) fn purged(&mut self, topics: &[TopicId]) {
        for &topic in topics {
            self.entries.forget_topic(topic);
        }
        let asked = self
            .asked
            .keys()
            .filter(|(topic, _)| topics.binary_search(topic).is_ok());
        self.outdated.extend(asked);
    }

    /// Handles the result of a sorted table query. The entries stay cached at least until the end
    /// of the event loop iteration.
    ///
    /// # Errors
    /// Returns the query's error unless the list of tables has changed since the query was made.
    /// Damage is remembered; after any other error the next request queries again.
    pub(crate) fn loaded(
        &mut self,
        topic: TopicId,
        target: EntryLookupTarget,
        result: Result<SortedTableQueryResult, WalError>,
    ) -> Result<(), WalError> {
        let key = key(topic, target);
        subtract!(self.under_way, 1, "queries under way");
        self.read_room.end(match &result {
            Ok(SortedTableQueryResult::Entries(entries)) => entries.memory(),
            _ => 0,
        });
        let stale = self.asked.remove(&key);
        invariant!(stale.is_some(), "{key:?} was read, and was not requested");
        if self.answers.len() >= ANSWERS_MAX {
            self.answers.clear();
        }
        let is_outdated = self.outdated.remove(&key);
        match result {
            Ok(SortedTableQueryResult::Entries(_)) if is_outdated => {}
            Ok(SortedTableQueryResult::Entries(entries)) => {
                if let EntryLookupTarget::Byte(_, byte) = target {
                    // If no entry contains the byte offset, an entry in the range is damaged or the
                    // recorded sizes are estimates.
                    let answer = entries
                        .with_byte(byte)
                        .map_or(CachedEntryLookupResult::Damaged, |at| {
                            CachedEntryLookupResult::Byte(byte, at)
                        });
                    self.answers.insert(key, answer);
                }
                self.entries.insert(topic, entries);
            }
            Ok(SortedTableQueryResult::Piece(piece)) => {
                self.answers
                    .insert(key, CachedEntryLookupResult::Piece(piece));
            }
            Ok(
                SortedTableQueryResult::Lost(..)
                | SortedTableQueryResult::Schedule(DelayIndexReply::Damaged(..)),
            )
            | Err(_)
                if stale == Some(true) => {}
            Ok(SortedTableQueryResult::Schedule(DelayIndexReply::Damaged(table, error))) => {
                self.schedules.damaged.insert(table);
                self.schedules
                    .insert(topic, target, DelayIndexReply::Unindexed);
                return Err(error);
            }
            Ok(SortedTableQueryResult::Schedule(reply)) => {
                self.schedules.insert(topic, target, reply);
                self.schedules.evict_to(self.bytes_max / 4, COLD_READS_MAX);
            }
            Ok(SortedTableQueryResult::Lost(run, error)) => {
                self.note_lost(topic, run);
                return Err(error);
            }
            Err(error) => {
                if matches!(error, WalError::Corrupt { .. }) {
                    self.answers.insert(key, CachedEntryLookupResult::Damaged);
                }
                return Err(error);
            }
        }
        Ok(())
    }

    /// Evicts entries until the cache has at most `bytes`. Returns the bytes released.
    pub(crate) fn evict_to(&mut self, bytes: usize) -> usize {
        let before = self.bytes();
        (self.entries).evict_to(bytes.saturating_sub(self.schedules.bytes()), 0);
        self.schedules.evict_to(bytes, 0);
        before - self.bytes()
    }
}
