//! A shard's side of cold reads: the queries that wait or are under way, and the entries that were read.
//!
//! The cache is apart from that of the log's blocks, so a consumer that catches up evicts nothing of the tail. It knows
//! entries by topic and position, so a merge invalidates nothing in it.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use rustc_hash::{FxHashMap, FxHashSet};
use vela_base::invariant::{invariant, subtract};

use super::schedule::Answers;
use super::{EntryCache, Found, Query, Reply, Tables, Target};
use crate::shard::{ReadRoom, probable_len};
use crate::wal::WalError;
use crate::{Ledgers, Position, Read, TopicId};

/// Queries of a shard that may be under way.
pub const COLD_READS_MAX: usize = 8;
/// Queries that may wait. A topic that finds no room is woken when there is some.
const WANTED_MAX: usize = 4096;
/// Times and damage that are remembered. A full list is cleared, and the next request asks again.
const ANSWERS_MAX: usize = 4096;
/// Bytes that one query reads for a reader in order, at most; a single piece may be larger.
const AHEAD_MAX: usize = 512 << 10;

/// A query that is not under way yet. It gets its tables when it begins.
#[derive(Debug)]
struct Wanted {
    topic: TopicId,
    target: Target,
    floor: Position,
    sorts: (u64, u64),
    /// How far into these sorts the target probably is, in 65,536ths.
    share: u64,
    in_order: bool,
    /// The probable length of the entry.
    bytes: usize,
}

#[derive(Debug)]
enum Answer {
    Piece(Option<Range<Position>>),
    /// A byte of the ledger, and the entry that has it.
    Byte(u64, Position),
    Damaged,
}

/// See the module.
#[derive(Debug, Default)]
pub struct ColdCache {
    pub(crate) entries: EntryCache,
    bytes_max: usize,
    answers: FxHashMap<(TopicId, Target), Answer>,
    /// Runs of lost entries: the first of each, by topic and the position after the last.
    lost: BTreeMap<(TopicId, Position), Position>,
    wanted: VecDeque<Wanted>,
    /// The queries that wait or are under way. For each: whether the tables have changed since it was made.
    asked: FxHashMap<(TopicId, Target), bool>,
    under_way: usize,
    pub(crate) read_room: ReadRoom,
    /// Those of them that may bring entries which were purged meanwhile.
    outdated: FxHashSet<(TopicId, Target)>,
    pub(crate) schedules: Answers,
}

/// The byte that a quota looks for changes with every publish, so such queries are one and the same for a ledger.
fn key(topic: TopicId, target: Target) -> (TopicId, Target) {
    match target {
        Target::Byte(ledger, _) => (topic, Target::Byte(ledger, 0)),
        other => (topic, other),
    }
}

impl ColdCache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            ..Self::default()
        }
    }

    /// Bytes of memory of the cached entries and answers.
    pub fn bytes(&self) -> usize {
        self.entries.bytes() + self.schedules.bytes()
    }

    /// The entry that a query has found for a byte of a ledger, once. That may be an earlier byte than this one: what a
    /// quota looks for moves on with every publish, and would never be answered otherwise.
    pub(crate) fn take_with_byte(
        &mut self,
        topic: TopicId,
        ledger: i64,
        byte: u64,
    ) -> Option<Position> {
        let key = key(topic, Target::Byte(ledger, byte));
        let &Answer::Byte(found, at) = self.answers.get(&key)? else {
            return None;
        };
        self.answers.remove(&key);
        (found <= byte).then_some(at)
    }

    /// A cached entry. For a reader `in_order`, the entries after its cached neighbours are requested, if the disk has
    /// nothing else to do.
    #[inline]
    pub(crate) fn read(
        &mut self,
        ledgers: &Ledgers,
        topic: TopicId,
        at: Position,
        in_order: bool,
    ) -> Option<Read> {
        let goes_on = in_order && self.wanted.is_empty();
        let (data, end) = self.entries.read(topic, at, goes_on)?;
        if let Some(end) = end {
            let next = ledgers.next(end.before());
            if let Some(next) = next.filter(|next| self.entries.around(topic, *next).is_none()) {
                self.want(ledgers, topic, Target::Entry(next), true);
            }
        }
        Some(Read::Entry(data))
    }

    /// The answer to a search by time, if it is known. A damaged index counts as having no such piece.
    pub(crate) fn piece(&self, topic: TopicId, target: Target) -> Option<Option<Range<Position>>> {
        match self.answers.get(&(topic, target))? {
            Answer::Piece(piece) => Some(piece.clone()),
            Answer::Byte(..) | Answer::Damaged => Some(None),
        }
    }

    pub(crate) fn is_damaged(&self, topic: TopicId, target: Target) -> bool {
        matches!(self.answers.get(&key(topic, target)), Some(Answer::Damaged))
            || matches!(target, Target::Entry(at) if self.is_lost(topic, at))
    }

    pub(crate) fn is_lost(&self, topic: TopicId, at: Position) -> bool {
        let after = Position::new(at.ledger, at.entry + 1);
        let mut runs = self.lost.range((topic, after)..(topic, Position::LATEST));
        runs.next().is_some_and(|(_, first)| *first <= at)
    }

    pub(crate) fn forget_damage(&mut self) {
        self.lost.clear();
        self.answers.retain(|_, it| !matches!(it, Answer::Damaged));
    }

    fn note_lost(&mut self, topic: TopicId, run: Range<Position>) {
        if self.lost.len() >= ANSWERS_MAX {
            self.lost.clear();
        }
        // Runs that end within the new one would hide it.
        let within = (topic, run.start)..(topic, run.end);
        (self.lost.extract_if(within, |(_, end), _| *end > run.start)).for_each(drop);
        self.lost.insert((topic, run.end), run.start);
    }

    /// Requests a query. False if there is no room for it.
    pub(crate) fn want(
        &mut self,
        ledgers: &Ledgers,
        topic: TopicId,
        target: Target,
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
            self.wanted.push_back(Wanted {
                topic,
                target,
                floor: ledgers.first().unwrap_or(Position::LATEST),
                sorts,
                share,
                in_order,
                bytes: match target {
                    Target::Entry(at) => probable_len(ledgers, at),
                    _ => 0,
                },
            });
        }
        true
    }

    /// How many more queries may wait.
    pub(crate) fn room(&self) -> usize {
        WANTED_MAX - self.wanted.len()
    }

    /// The next query to begin. Its outcome is to be passed to [`Self::loaded`].
    #[inline]
    pub(crate) fn next_query(&mut self, tables: &Tables) -> Option<Query> {
        if self.under_way >= COLD_READS_MAX {
            return None;
        }
        // A query holds the stored pieces and their entries.
        let wanted = self
            .wanted
            .pop_front_if(|it| self.read_room.begin(it.bytes, 2))?;
        self.under_way += 1;
        let (tables, (first, last)) = (tables.of_sorts(wanted.sorts), wanted.sorts);
        let probable = first + (((last - first + 1) * wanted.share) >> 16);
        // The readers that wait share the cache.
        let ahead = self.bytes_max / 2 / self.asked.len().max(1);
        Some(Query {
            topic: wanted.topic,
            target: wanted.target,
            floor: wanted.floor,
            guess: tables.partition_point(|table| table.sorts.1 < probable),
            tables: tables.to_vec(),
            ahead: usize::from(wanted.in_order) * ahead.min(AHEAD_MAX),
        })
    }

    /// Earlier queries may be for rows or files that no longer exist, so their errors mean nothing.
    pub(crate) fn tables_changed(&mut self) {
        self.asked.values_mut().for_each(|stale| *stale = true);
    }

    /// Evicts the entries of these topics, which are in rising order. A removed entry must not be read again: it has no
    /// row in a schedule, so a subscription that put it off would never come back to it.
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

    /// Takes the outcome of a query. Entries stay at least until the turn ends.
    ///
    /// # Errors
    /// Any error that counts. Damage is remembered; after other errors the next request asks again.
    pub(crate) fn loaded(
        &mut self,
        topic: TopicId,
        target: Target,
        result: Result<Found, WalError>,
    ) -> Result<(), WalError> {
        let key = key(topic, target);
        subtract!(self.under_way, 1, "queries under way");
        self.read_room.end(match &result {
            Ok(Found::Entries(entries)) => entries.memory(),
            _ => 0,
        });
        let stale = self.asked.remove(&key);
        invariant!(stale.is_some(), "{key:?} was read, and was not requested");
        if self.answers.len() >= ANSWERS_MAX {
            self.answers.clear();
        }
        let is_outdated = self.outdated.remove(&key);
        match result {
            Ok(Found::Entries(_)) if is_outdated => {}
            Ok(Found::Entries(entries)) => {
                if let Target::Byte(_, byte) = target {
                    // Without the byte, an entry of the piece is damaged or its sizes are estimates.
                    let answer = entries
                        .with_byte(byte)
                        .map_or(Answer::Damaged, |at| Answer::Byte(byte, at));
                    self.answers.insert(key, answer);
                }
                self.entries.insert(topic, entries);
            }
            Ok(Found::Piece(piece)) => drop(self.answers.insert(key, Answer::Piece(piece))),
            Ok(Found::Lost(..) | Found::Schedule(Reply::Damaged(..))) | Err(_)
                if stale == Some(true) => {}
            Ok(Found::Schedule(Reply::Damaged(table, error))) => {
                self.schedules.damaged.insert(table);
                self.schedules.insert(topic, target, Reply::Unindexed);
                return Err(error);
            }
            Ok(Found::Schedule(reply)) => {
                self.schedules.insert(topic, target, reply);
                self.schedules.evict_to(self.bytes_max / 4, COLD_READS_MAX);
            }
            Ok(Found::Lost(run, error)) => {
                self.note_lost(topic, run);
                return Err(error);
            }
            Err(error) => {
                if matches!(error, WalError::Corrupt { .. }) {
                    self.answers.insert(key, Answer::Damaged);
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
