//! Entries that are not in memory: requests to read their blocks or pieces, the outcomes, and the topics that wait.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use rustc_hash::{FxHashMap, FxHashSet};

use super::{Read, ReadHint, ReadRoom, ShardLog, probable_len};
use crate::block::Block;
use crate::cache::BlockCache;
use crate::catalog::{Catalog, CatalogChange};
use crate::ranges::RangeRead;
use crate::sorted::{Change, Found, Query, Table, Tables, Target};
use crate::wal::WalError;
use crate::{Damage, Ledgers, Position, TopicId, TopicState, given_up};
use vela_base::invariant::invariant;

/// Reads of blocks and of their ranges that may be in flight.
pub const READS_MAX: usize = 32;
/// Blocks that may wait to be read. A topic that finds no room is woken when there is some.
const WANTED_MAX: usize = 4096;
/// So many of the last committed blocks may be read before older ones.
pub(super) const NEW_BLOCKS: u64 = 16;
/// Blocks that are remembered as unreadable. A full list is cleared, and the next read finds the error again.
const BAD_MAX: usize = 1024;
/// A read of ranges holds their pages and their entries.
const RANGE_COPIES: usize = 2;

#[derive(Copy, Clone, Debug, Eq, PartialEq)]
enum Bad {
    Gone,
    Corrupt,
}

/// A read that waits for its turn.
#[derive(Debug)]
enum Wanted {
    /// The whole block, which is known to have so many bytes.
    Block(usize),
    Ranges(Box<RangeRead>),
}

/// The reads of a shard's blocks, and the topics that wait for any read. A topic is in each list at most once for each
/// read, so the lists are bounded by the topics and their readers.
#[derive(Debug, Default)]
pub(super) struct Loading {
    /// Each with its first block.
    wanted: VecDeque<(u64, Wanted)>,
    /// The next read is of the newest of those, and not of the first.
    takes_newest: bool,
    room: ReadRoom,
    wanted_set: FxHashSet<u64>,
    requested: FxHashSet<u64>,
    bad: FxHashMap<u64, Bad>,
    /// The cache may have salvaged blocks.
    has_salvaged: bool,
    /// Blocks, and the topics that wait for each.
    waiting: BTreeSet<(u64, TopicId)>,
    /// Topics whose request found no room, in order.
    refused: VecDeque<TopicId>,
    refused_set: FxHashSet<TopicId>,
    woken: Vec<TopicId>,
}

impl Loading {
    /// The next read, if it has room. Every other one is the newest, if that has just been committed: where memory is
    /// so short that nothing is cached, consumers that keep up must not wait for all that lag.
    fn next_read(&mut self, committed: u64) -> Option<(u64, Wanted)> {
        let &(first, _) = self.wanted.front()?;
        let is_new = |seq: u64| seq + NEW_BLOCKS > committed;
        let mut at = 0;
        if self.takes_newest && !is_new(first) {
            let last = self.wanted.iter().enumerate().rev().take(READS_MAX);
            let newest = last.max_by_key(|(_, it)| it.0);
            at = newest.filter(|(_, it)| is_new(it.0)).map_or(0, |it| it.0);
        }
        self.wanted.get(at).filter(|(_, wanted)| match wanted {
            Wanted::Block(bytes) => self.room.begin(*bytes, 1),
            Wanted::Ranges(read) => self.room.begin_known(read.bytes() * RANGE_COPIES),
        })?;
        self.takes_newest = at == 0;
        self.wanted.remove(at)
    }

    /// The number of reads that wait for their turn.
    pub(super) fn wanted(&self) -> usize {
        self.wanted.len()
    }

    /// Whether a further read may wait, and the block is neither requested whole nor known to be unreadable.
    pub(super) fn takes_ranges_of(&self, seq: u64) -> bool {
        self.wanted.len() < WANTED_MAX
            && !self.wanted_set.contains(&seq)
            && !self.requested.contains(&seq)
            && !self.bad.contains_key(&seq)
    }

    pub(super) fn want_ranges(&mut self, read: RangeRead) {
        let seq = *read.blocks().start();
        self.wanted.push_back((seq, Wanted::Ranges(Box::new(read))));
    }

    pub(super) fn ranges_read(&mut self, topic: TopicId, bytes: usize) {
        self.room.end_known(bytes * RANGE_COPIES);
        self.woken.push(topic);
    }

    fn refuse(&mut self, topic: TopicId) {
        if self.refused_set.insert(topic) {
            self.refused.push_back(topic);
        }
    }
}

impl ShardLog {
    /// [`Self::read_entry`], but an unreadable entry that was [given up](given_up) is empty, as after a repair.
    #[inline]
    pub fn read_kept(&mut self, topic: &TopicState, at: Position, hint: &mut ReadHint) -> Read {
        match self.read_entry(&topic.ledgers, topic.id, at, hint) {
            Read::Corrupt if given_up::contains(topic, at) => Read::Entry(Bytes::new()),
            read => read,
        }
    }

    /// Of an entry that is [`Read::Corrupt`]: whether its own bytes are damaged or missing, and not only the way to them.
    pub fn is_lost(&self, topic: &TopicState, at: Position) -> bool {
        topic.ledgers.sorted_ledger(at).is_none() || self.cold.is_lost(topic.id, at)
    }

    /// Has whatever was found damaged read again when it is next needed. A file may have come back.
    pub fn forget_damage(&mut self) {
        self.loading.bad.retain(|_, bad| *bad == Bad::Gone);
        self.cold.forget_damage();
        if std::mem::take(&mut self.loading.has_salvaged) {
            self.cache.evict_salvaged();
        }
    }

    /// An entry is not in a cached block: it is sorted, or its block has to be read, or there is no such entry.
    #[inline(never)]
    pub(super) fn missed(
        &mut self,
        ledgers: &Ledgers,
        topic: TopicId,
        at: Position,
        hint: &mut ReadHint,
    ) -> Read {
        if ledgers.sorted_ledger(at).is_none() {
            // A hint can only name the block that the index names.
            let Some(place) = ledgers.locate(at) else {
                return Read::Gone;
            };
            let read = self.read_in_ranges(ledgers, topic, at, hint);
            return read.unwrap_or_else(|| {
                let bytes = probable_len(ledgers, at) * (place.end - place.first) as usize;
                self.want(place.seq, bytes, topic)
            });
        }
        let in_order = hint.leads_to(topic, at, 0);
        let Some(read) = self.cold.read(ledgers, topic, at, in_order) else {
            return self.want_sorted(ledgers, topic, Target::Entry(at), in_order);
        };
        *hint = ReadHint::after(topic, at);
        read
    }

    #[cold]
    pub(super) fn want_sorted(
        &mut self,
        ledgers: &Ledgers,
        topic: TopicId,
        target: Target,
        in_order: bool,
    ) -> Read {
        if self.cold.is_damaged(topic, target) {
            return Read::Corrupt;
        }
        if !self.cold.want(ledgers, topic, target, in_order) {
            self.loading.refuse(topic);
        }
        Read::Miss
    }

    /// The blocks in memory.
    pub fn cache(&self) -> &BlockCache {
        &self.cache
    }

    /// Bytes of committed blocks and of entries that are kept for reads.
    #[inline]
    pub fn cached_bytes(&self) -> usize {
        self.cache.committed_bytes() + self.cold.bytes() + self.ranges.entries.bytes()
    }

    /// Releases up to `bytes`: idle memory first, then entries, then blocks. Returns the bytes released. What is
    /// evicted is read again when needed. Memory that a slice still refers to is freed only with that slice.
    pub fn shrink(&mut self, bytes: usize) -> usize {
        let idle = self.pool.shrink(bytes);
        let kept = self.cold.bytes().saturating_sub(bytes.saturating_sub(idle));
        let idle = idle + self.cold.evict_to(kept);
        let unsorted = &mut self.ranges.entries;
        let kept = unsorted.bytes().saturating_sub(bytes.saturating_sub(idle));
        let idle = idle + unsorted.evict_to(kept, 0);
        let cached = self.cache.shrink(bytes.saturating_sub(idle));
        // The buffers of the evicted blocks are idle now.
        self.pool.shrink(cached);
        idle + cached
    }

    /// What admits the reads of blocks, and the queries.
    #[inline]
    pub fn read_rooms(&mut self) -> [&mut ReadRoom; 2] {
        [&mut self.loading.room, &mut self.cold.read_room]
    }

    /// Whether [`Self::read_entry`] needs no disk for an entry.
    pub fn has_cached(&self, ledgers: &Ledgers, topic: TopicId, at: Position) -> bool {
        match ledgers.locate(at) {
            Some(place) => {
                self.cache.contains(place.seq) || self.ranges.entries.around(topic, at).is_some()
            }
            None => !ledgers.contains(at) || self.cold.entries.around(topic, at).is_some(),
        }
    }

    /// Takes the piece with an entry out of the cache: it was read for that entry alone.
    pub fn forget_piece(&mut self, topic: TopicId, at: Position) {
        self.cold.entries.forget(topic, at);
        self.ranges.entries.forget(topic, at);
    }

    /// The piece that a search by time finds among the sorted entries of a topic, if any. The outer `None`: the index
    /// has to be read first.
    pub fn find_piece(
        &mut self,
        ledgers: &Ledgers,
        topic: TopicId,
        target: Target,
    ) -> Option<Option<Range<Position>>> {
        if ledgers.last_sorted().is_none() {
            return Some(None);
        }
        let known = self.cold.piece(topic, target);
        if known.is_none() {
            self.want_sorted(ledgers, topic, target, false);
        }
        known
    }

    /// Bytes of all entries of its ledger before a sorted entry; `None` if the entry is damaged. The outer `None`: it has
    /// to be read first.
    pub fn bytes_before(
        &mut self,
        ledgers: &Ledgers,
        topic: TopicId,
        at: Position,
    ) -> Option<Option<u64>> {
        if let Some(entries) = self.cold.entries.around(topic, at) {
            return Some(entries.bytes_before(at));
        }
        (self.want_sorted(ledgers, topic, Target::Entry(at), false) != Read::Miss).then_some(None)
    }

    /// The sorted entry that has this byte of its ledger, or the byte of the last call; `None` if it is damaged. The outer `None`: it has to be read
    /// first.
    pub fn entry_with_byte(
        &mut self,
        ledgers: &Ledgers,
        topic: TopicId,
        (ledger, byte): (i64, u64),
    ) -> Option<Option<Position>> {
        if let Some(at) = self.cold.take_with_byte(topic, ledger, byte) {
            return Some(Some(at));
        }
        let target = Target::Byte(ledger, byte);
        (self.want_sorted(ledgers, topic, target, false) != Read::Miss).then_some(None)
    }

    #[cold]
    fn want(&mut self, seq: u64, bytes: usize, topic: TopicId) -> Read {
        let loading = &mut self.loading;
        match loading.bad.get(&seq) {
            Some(Bad::Gone) => return Read::Gone,
            Some(Bad::Corrupt) => return Read::Corrupt,
            None if seq > self.committed => return Read::Miss,
            None => {}
        }
        if !loading.requested.contains(&seq) && !loading.wanted_set.contains(&seq) {
            if loading.wanted.len() >= WANTED_MAX {
                loading.refuse(topic);
                return Read::Miss;
            }
            loading.wanted.push_back((seq, Wanted::Block(bytes)));
            loading.wanted_set.insert(seq);
        }
        loading.waiting.insert((seq, topic));
        Read::Miss
    }

    /// Numbers of blocks to read from the log. The caller passes each outcome to [`Self::loaded`]. At most
    /// [`READS_MAX`] are in flight, as far as they have [room](ReadRoom), and the rest wait.
    pub fn take_reads(&mut self) -> Vec<u64> {
        let (loading, mut reads) = (&mut self.loading, Vec::new());
        while loading.requested.len() + self.ranges.under_way() < READS_MAX
            && let Some((seq, wanted)) = loading.next_read(self.committed)
        {
            if let Wanted::Ranges(read) = wanted {
                self.ranges.admit(*read);
                continue;
            }
            let new = loading.wanted_set.remove(&seq) && loading.requested.insert(seq);
            invariant!(new, "block {seq} is read twice");
            reads.push(seq);
        }
        reads
    }

    /// The next query to begin. The caller passes its outcome to [`Self::found`].
    #[inline]
    pub fn next_query(&mut self) -> Option<Query> {
        self.cold.next_query(&self.tables)
    }

    /// Whether [`Self::take_reads`] would return a number.
    pub fn has_reads(&self) -> bool {
        !self.loading.wanted.is_empty() && self.loading.requested.len() < READS_MAX
    }

    /// Takes the outcome of a read. A block that is deleted or damaged is remembered as such.
    ///
    /// # Errors
    /// Any other error is returned, and wakes no topic: it may be temporary, and the next [`Self::read_entry`] requests
    /// the block again.
    pub fn loaded(&mut self, seq: u64, result: Result<Block, WalError>) -> Result<(), WalError> {
        let loading = &mut self.loading;
        let requested = loading.requested.remove(&seq);
        invariant!(requested, "block {seq} was read, and was not requested");
        loading.room.end(result.as_ref().map_or(0, Block::retained));
        let waiting = (seq, 0)..=(seq, TopicId::MAX);
        let waiting: Vec<_> = loading.waiting.extract_if(waiting, |_| true).collect();
        if loading.bad.len() >= BAD_MAX {
            loading.bad.clear();
        }
        loading.has_salvaged |= result.as_ref().is_ok_and(Block::is_salvaged);
        match result {
            Ok(block) if block.seq() == seq => {
                self.cache.insert_read(block, self.config.cache_growth);
            }
            Ok(_) | Err(WalError::Corrupt { .. }) => drop(loading.bad.insert(seq, Bad::Corrupt)),
            Err(WalError::Trimmed | WalError::Absent) => drop(loading.bad.insert(seq, Bad::Gone)),
            Err(error) => return Err(error),
        }
        let topics = waiting.into_iter().map(|(_, topic)| topic);
        loading.woken.extend(topics);
        Ok(())
    }

    /// Takes the outcome of a query.
    ///
    /// # Errors
    /// The query's error, unless a merge explains it. Damage is remembered; any other error wakes no topic.
    pub fn found(
        &mut self,
        topic: TopicId,
        target: Target,
        result: Result<Found, WalError>,
    ) -> Result<(), WalError> {
        let outcome = self.cold.loaded(topic, target, result);
        if matches!(outcome, Ok(()) | Err(WalError::Corrupt { .. })) {
            self.loading.woken.push(topic);
        }
        outcome
    }

    /// The topics that can read again: their read has ended, or there is room for their request.
    pub fn take_woken(&mut self) -> Vec<TopicId> {
        let loading = &mut self.loading;
        let room = self.cold.room().min(WANTED_MAX - loading.wanted.len());
        // All of them at last, since a woken topic need not ask again.
        let is_idle = room == WANTED_MAX;
        let count = if is_idle { usize::MAX } else { room / 16 };
        for topic in loading.refused.drain(..count.min(loading.refused.len())) {
            loading.refused_set.remove(&topic);
            loading.woken.push(topic);
        }
        std::mem::take(&mut loading.woken)
    }

    /// A merge has removed entries of these topics, which are in rising order.
    pub fn purged(&mut self, topics: &[TopicId]) {
        self.cold.purged(topics);
    }

    /// The shard's tables.
    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    /// Sets the tables that recovery has found.
    pub fn set_tables(&mut self, tables: Tables) {
        for table in tables.all() {
            self.scheduled |= table.schedule.topics();
        }
        self.tables = tables;
    }

    /// [`Tables::supersede`].
    pub fn supersede(&mut self, topic: TopicId) -> bool {
        self.tables.supersede(topic)
    }

    /// [`Tables::change_catalogs`].
    ///
    /// # Errors
    /// As there.
    pub fn change_catalogs(&mut self, change: &CatalogChange) -> Result<Vec<Catalog>, Damage> {
        self.tables.change_catalogs(change)
    }

    /// [`Tables::apply`].
    ///
    /// # Errors
    /// As there.
    pub fn change_tables(&mut self, change: &Change) -> Result<Vec<std::sync::Arc<Table>>, Damage> {
        if !change.removed.is_empty() {
            self.cold.tables_changed();
        }
        let removed = self.tables.apply(change)?;
        // A count keeps the id and the files of its table.
        let kept = change.added.as_ref().map(|table| table.id);
        for table in removed.iter().filter(|it| Some(it.id) != kept) {
            self.cold.schedules.damaged.remove(&table.id);
            self.scheduled -= table.schedule.topics();
        }
        // A merge leaves out the topics that have no entries any more, so that sorts do not pass them on for ever.
        if let Some(table) = change.added.as_ref().or(self.tables.all().last()) {
            self.scheduled |= table.schedule.topics();
        }
        Ok(removed)
    }
}
