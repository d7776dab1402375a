//! A shard's side of cold reads: the queries that wait or are under way, and the entries that were read.
//!
//! The cache is apart from that of the log's blocks, so a consumer that catches up evicts nothing of the tail. It knows
//! entries by topic and position, so a merge invalidates nothing in it.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use rustc_hash::{FxHashMap, FxHashSet};
use vela_base::invariant::{invariant, subtract};

use super::schedule::Answers;
use super::{Entries, Found, Query, Reply, Tables, Target};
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
/// Bytes that cached entries take beside their own memory.
const SLOT_COST: usize = 256;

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
struct Slot {
    entries: Entries,
    /// Its number in the queue of eviction.
    serial: u64,
    /// The entries after these were requested.
    followed: bool,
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
    /// By topic and the position after the last entry.
    slots: BTreeMap<(TopicId, Position), Slot>,
    /// The keys of the slots, the next to evict first.
    queue: BTreeMap<u64, (TopicId, Position)>,
    serial: u64,
    bytes: usize,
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
        self.bytes + self.schedules.bytes()
    }

    /// The cached entries that include this one.
    pub(crate) fn around(&self, topic: TopicId, at: Position) -> Option<&Entries> {
        let after = Position::new(at.ledger, at.entry + 1);
        let (_, slot) = self
            .slots
            .range((topic, after)..)
            .next()
            .filter(|(key, _)| key.0 == topic)?;
        (slot.entries.start <= at).then_some(&slot.entries)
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
        let after = Position::new(at.ledger, at.entry + 1);
        let (&(of, end), slot) = self.slots.range_mut((topic, after)..).next()?;
        let data = slot.entries.get(at).filter(|_| of == topic)?;
        if after == end {
            // The reader has finished with these entries, so they go before those that still wait for one.
            self.queue.remove(&slot.serial);
            slot.serial &= u64::MAX >> 1;
            self.queue.insert(slot.serial, (topic, end));
        }
        if in_order && self.wanted.is_empty() && !std::mem::replace(&mut slot.followed, true) {
            let next = ledgers.next(end.before());
            if let Some(next) = next.filter(|next| self.around(topic, *next).is_none()) {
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
            let all = (topic, Position::EARLIEST)..=(topic, Position::LATEST);
            while let Some((&key, _)) = self.slots.range(all.clone()).next() {
                self.remove(key);
            }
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
                self.insert(topic, entries);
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

    fn insert(&mut self, topic: TopicId, entries: Entries) {
        let (start, end) = ((topic, entries.start), (topic, entries.end()));
        // Entries that end within the new ones would hide them from `around`.
        while let Some((&key, _)) = self
            .slots
            .range(start..=end)
            .rfind(|(key, _)| **key != start)
        {
            self.remove(key);
        }
        self.serial += 1;
        let serial = self.serial | 1 << 63;
        self.bytes += entries.memory() + SLOT_COST;
        self.queue.insert(serial, end);
        let followed = false;
        let slot = Slot {
            entries,
            serial,
            followed,
        };
        self.slots.insert(end, slot);
    }

    /// Evicts the entries that include this one.
    pub(crate) fn forget(&mut self, topic: TopicId, at: Position) {
        if let Some(end) = self.around(topic, at).map(Entries::end) {
            self.remove((topic, end));
        }
    }

    fn remove(&mut self, key: (TopicId, Position)) {
        if let Some(slot) = self.slots.remove(&key) {
            self.queue.remove(&slot.serial);
            let bytes = slot.entries.memory() + SLOT_COST;
            subtract!(self.bytes, bytes, "bytes of the cold cache");
        }
    }

    /// Evicts entries until the cache has at most `bytes`. Returns the bytes released.
    pub(crate) fn evict_to(&mut self, bytes: usize) -> usize {
        let before = self.bytes();
        while self.bytes() > bytes
            && let Some((_, &key)) = self.queue.first_key_value()
        {
            self.remove(key);
        }
        self.schedules.evict_to(bytes, 0);
        before - self.bytes()
    }

    /// Evicts entries until the cache is within its limit. Those that were read last stay whatever their size, since
    /// their reader may need several turns for them.
    #[inline]
    pub(crate) fn end_turn(&mut self) {
        while self.bytes > self.bytes_max
            && self.queue.len() > 1
            && let Some((_, &key)) = self.queue.first_key_value()
        {
            self.remove(key);
        }
    }
}
