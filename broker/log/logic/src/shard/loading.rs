//! Reads of entries that are not in memory: the read requests, their results, and the topics
//! waiting for them.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use rustc_hash::{FxHashMap, FxHashSet};

use super::{LogEntryReadResult, ReadMemoryBudget, SequentialReadHint, ShardLog, probable_len};
use crate::block::Block;
use crate::cache::BlockCache;
use crate::catalog::{IdleTopicCatalog, IdleTopicCatalogListChange};
use crate::ranges::BlockRangeReadRequest;
use crate::sorted::{
    EntryLookupTarget, SortedTable, SortedTableList, SortedTableQuery, SortedTableQueryResult,
    SortedTablesChange,
};
use crate::wal::WalError;
use crate::{LogInconsistencyError, Position, TopicId, TopicLedgerList, TopicState, given_up};
use vela_base::invariant::invariant;

/// Maximum number of a shard's in-flight reads of log blocks, whether of whole blocks or of one
/// topic's byte ranges.
pub const READS_MAX: usize = 32;
/// Maximum number of queued block reads. A topic whose request is rejected is woken when the queue
/// has space.
const WANTED_MAX: usize = 4096;
/// Number of most recently committed blocks that count as new. Reads of new blocks may overtake
/// reads of older ones.
pub(super) const NEW_BLOCKS: u64 = 16;
/// Maximum number of blocks remembered as unreadable. The list is cleared when full, and the next
/// read rediscovers the error.
const BAD_MAX: usize = 1024;
/// Memory use of a read of one topic's byte ranges, as a multiple of its size: it holds both the
/// disk pages and the entries copied from them.
const RANGE_COPIES: usize = 2;

#[derive(Copy, Clone, Debug, Eq, PartialEq)]
enum BlockReadFailureKind {
    Gone,
    Corrupt,
}

/// A queued read that has not started yet.
#[derive(Debug)]
enum QueuedBlockRead {
    /// A read of the whole block, with a lower estimate of its size in bytes.
    Block(usize),
    Ranges(Box<BlockRangeReadRequest>),
}

/// A shard's queued and in-flight block reads, and the topics waiting for any read. A topic appears
/// in each list at most once per read, so the lists are bounded by the number of topics and their
/// readers.
#[derive(Debug, Default)]
pub(super) struct BlockReadQueue {
    /// The queued reads, each with the number of its first block.
    wanted: VecDeque<(u64, QueuedBlockRead)>,
    /// Whether the next read should be the newest queued block instead of the first in the queue.
    takes_newest: bool,
    room: ReadMemoryBudget,
    wanted_set: FxHashSet<u64>,
    requested: FxHashSet<u64>,
    bad: FxHashMap<u64, BlockReadFailureKind>,
    /// Whether the block cache may contain blocks salvaged from damage.
    has_salvaged: bool,
    /// Pairs of a block number and a topic that is waiting for that block.
    waiting: BTreeSet<(u64, TopicId)>,
    /// Topics whose read request was rejected because the queue was full, oldest first.
    refused: VecDeque<TopicId>,
    refused_set: FxHashSet<TopicId>,
    woken: Vec<TopicId>,
}

impl BlockReadQueue {
    /// Returns the next queued read if there is memory for it. Every second read is the newest
    /// queued block, if that was committed recently. This keeps tailing consumers from waiting
    /// behind all lagging ones when memory is too short to cache anything.
    fn next_read(&mut self, committed: u64) -> Option<(u64, QueuedBlockRead)> {
        let &(first, _) = self.wanted.front()?;
        let is_new = |seq: u64| seq + NEW_BLOCKS > committed;
        let mut at = 0;
        if self.takes_newest && !is_new(first) {
            let last = self.wanted.iter().enumerate().rev().take(READS_MAX);
            let newest = last.max_by_key(|(_, it)| it.0);
            at = newest.filter(|(_, it)| is_new(it.0)).map_or(0, |it| it.0);
        }
        self.wanted.get(at).filter(|(_, wanted)| match wanted {
            QueuedBlockRead::Block(bytes) => self.room.begin(*bytes, 1),
            QueuedBlockRead::Ranges(read) => self.room.begin_known(read.bytes() * RANGE_COPIES),
        })?;
        self.takes_newest = at == 0;
        self.wanted.remove(at)
    }

    /// Returns the number of queued reads.
    pub(super) fn wanted(&self) -> usize {
        self.wanted.len()
    }

    /// Returns whether a read of one topic's byte ranges in block `seq` may be queued: the queue
    /// has space, and the block is neither requested whole nor known to be unreadable.
    pub(super) fn takes_ranges_of(&self, seq: u64) -> bool {
        self.wanted.len() < WANTED_MAX
            && !self.wanted_set.contains(&seq)
            && !self.requested.contains(&seq)
            && !self.bad.contains_key(&seq)
    }

    pub(super) fn want_ranges(&mut self, read: BlockRangeReadRequest) {
        let seq = *read.blocks().start();
        self.wanted
            .push_back((seq, QueuedBlockRead::Ranges(Box::new(read))));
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
    /// Like [`Self::read_entry`], but returns an unreadable entry that the operator has [given
    /// up](given_up) as an empty entry, as after a repair.
    #[inline]
    pub fn read_skipping_lost(
        &mut self,
        topic: &TopicState,
        at: Position,
        hint: &mut SequentialReadHint,
    ) -> LogEntryReadResult {
        match self.read_entry(&topic.ledgers, topic.id, at, hint) {
            LogEntryReadResult::Corrupt if given_up::contains(topic, at) => {
                LogEntryReadResult::Entry(Bytes::new())
            }
            read => read,
        }
    }

    /// For an entry that reads as [`LogEntryReadResult::Corrupt`], returns whether the entry's own bytes
    /// are damaged or missing, rather than only the sorted table index that leads to it.
    pub fn is_lost(&self, topic: &TopicState, at: Position) -> bool {
        topic.ledgers.sorted_ledger(at).is_none() || self.cold.is_lost(topic.id, at)
    }

    /// Forgets which log blocks and sorted table entries were found damaged, so that they are read
    /// again when next needed. A file may have been restored.
    pub fn forget_damage(&mut self) {
        self.loading
            .bad
            .retain(|_, bad| *bad == BlockReadFailureKind::Gone);
        self.cold.forget_damage();
        if std::mem::take(&mut self.loading.has_salvaged) {
            self.cache.evict_salvaged();
        }
    }

    /// Handles a read of an entry that is not in a cached block. The entry may be in a sorted
    /// table, its block may need to be read, or it may not exist.
    #[inline(never)]
    pub(super) fn missed(
        &mut self,
        ledgers: &TopicLedgerList,
        topic: TopicId,
        at: Position,
        hint: &mut SequentialReadHint,
    ) -> LogEntryReadResult {
        if ledgers.sorted_ledger(at).is_none() {
            // Look the entry up in the topic's in-memory entry index. The reader's remembered
            // location is of no use here, because it can only name the same block.
            let Some(place) = ledgers.locate(at) else {
                return LogEntryReadResult::Gone;
            };
            let read = self.read_in_ranges(ledgers, topic, at, hint);
            return read.unwrap_or_else(|| {
                let bytes = probable_len(ledgers, at) * (place.end - place.first) as usize;
                self.want(place.seq, bytes, topic)
            });
        }
        let in_order = hint.leads_to(topic, at, 0);
        let Some(read) = self.cold.read(ledgers, topic, at, in_order) else {
            return self.want_sorted(ledgers, topic, EntryLookupTarget::Entry(at), in_order);
        };
        *hint = SequentialReadHint::after(topic, at);
        read
    }

    #[cold]
    pub(super) fn want_sorted(
        &mut self,
        ledgers: &TopicLedgerList,
        topic: TopicId,
        target: EntryLookupTarget,
        in_order: bool,
    ) -> LogEntryReadResult {
        if self.cold.is_damaged(topic, target) {
            return LogEntryReadResult::Corrupt;
        }
        if !self.cold.want(ledgers, topic, target, in_order) {
            self.loading.refuse(topic);
        }
        LogEntryReadResult::Miss
    }

    /// Returns the in-memory block cache.
    pub fn cache(&self) -> &BlockCache {
        &self.cache
    }

    /// Returns the memory in bytes used to cache committed blocks and entries for reads.
    #[inline]
    pub fn cached_bytes(&self) -> usize {
        self.cache.committed_bytes() + self.cold.bytes() + self.ranges.entries.bytes()
    }

    /// Releases up to `bytes` of memory: idle buffers first, then cached entries, then cached
    /// blocks. Returns the bytes released. Evicted data is read again when needed. Memory that a
    /// slice still references is freed only when that slice is dropped.
    pub fn shrink(&mut self, bytes: usize) -> usize {
        let idle = self.pool.shrink(bytes);
        let kept = self.cold.bytes().saturating_sub(bytes.saturating_sub(idle));
        let idle = idle + self.cold.evict_to(kept);
        let unsorted = &mut self.ranges.entries;
        let kept = unsorted.bytes().saturating_sub(bytes.saturating_sub(idle));
        let idle = idle + unsorted.evict_to(kept, 0);
        let cached = self.cache.shrink(bytes.saturating_sub(idle));
        // Evicting blocks returned their buffers to the pool, so free those too.
        self.pool.shrink(cached);
        idle + cached
    }

    /// Returns the memory budgets for reads of log blocks and for queries of sorted tables, in that
    /// order.
    #[inline]
    pub fn read_budgets(&mut self) -> [&mut ReadMemoryBudget; 2] {
        [&mut self.loading.room, &mut self.cold.read_room]
    }

    /// Returns whether [`Self::read_entry`] can serve the entry without reading from disk.
    pub fn has_cached(&self, ledgers: &TopicLedgerList, topic: TopicId, at: Position) -> bool {
        match ledgers.locate(at) {
            Some(place) => {
                self.cache.contains(place.seq) || self.ranges.entries.around(topic, at).is_some()
            }
            None => !ledgers.contains(at) || self.cold.entries.around(topic, at).is_some(),
        }
    }

    /// Evicts the cached consecutive entries that include `at`. Use this when they were read from
    /// disk only for that entry.
    pub fn forget_piece(&mut self, topic: TopicId, at: Position) {
        self.cold.entries.forget(topic, at);
        self.ranges.entries.forget(topic, at);
    }

    /// Searches a topic's entries in sorted tables by time, and returns the positions of the
    /// matching range of entries, if any. Returns the outer `None` if a table's index must be read
    /// from disk first.
    pub fn find_piece(
        &mut self,
        ledgers: &TopicLedgerList,
        topic: TopicId,
        target: EntryLookupTarget,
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

    /// Returns the total size of all entries that precede an entry in its ledger, for an entry that
    /// is in a sorted table. The inner `None` means that the entry is damaged, and the outer `None`
    /// that it must be read from disk first.
    pub fn bytes_before(
        &mut self,
        ledgers: &TopicLedgerList,
        topic: TopicId,
        at: Position,
    ) -> Option<Option<u64>> {
        if let Some(entries) = self.cold.entries.around(topic, at) {
            return Some(entries.bytes_before(at));
        }
        (self.want_sorted(ledgers, topic, EntryLookupTarget::Entry(at), false)
            != LogEntryReadResult::Miss)
            .then_some(None)
    }

    /// Returns the entry in a sorted table that contains byte offset `byte` of its ledger, or the
    /// offset from the previous call. The inner `None` means that the entry is damaged, and the
    /// outer `None` that it must be read from disk first.
    pub fn entry_with_byte(
        &mut self,
        ledgers: &TopicLedgerList,
        topic: TopicId,
        (ledger, byte): (i64, u64),
    ) -> Option<Option<Position>> {
        if let Some(at) = self.cold.take_with_byte(topic, ledger, byte) {
            return Some(Some(at));
        }
        let target = EntryLookupTarget::Byte(ledger, byte);
        (self.want_sorted(ledgers, topic, target, false) != LogEntryReadResult::Miss)
            .then_some(None)
    }

    #[cold]
    fn want(&mut self, seq: u64, bytes: usize, topic: TopicId) -> LogEntryReadResult {
        let loading = &mut self.loading;
        match loading.bad.get(&seq) {
            Some(BlockReadFailureKind::Gone) => return LogEntryReadResult::Gone,
            Some(BlockReadFailureKind::Corrupt) => return LogEntryReadResult::Corrupt,
            None if seq > self.committed => return LogEntryReadResult::Miss,
            None => {}
        }
        if !loading.requested.contains(&seq) && !loading.wanted_set.contains(&seq) {
            if loading.wanted.len() >= WANTED_MAX {
                loading.refuse(topic);
                return LogEntryReadResult::Miss;
            }
            loading
                .wanted
                .push_back((seq, QueuedBlockRead::Block(bytes)));
            loading.wanted_set.insert(seq);
        }
        loading.waiting.insert((seq, topic));
        LogEntryReadResult::Miss
    }

    /// Returns the numbers of the blocks to read from the log now. The caller passes each result to
    /// [`Self::on_block_read`]. At most [`READS_MAX`] reads are in flight, subject to their [memory
    /// budget](ReadMemoryBudget); the rest stay queued.
    pub fn take_reads(&mut self) -> Vec<u64> {
        let (loading, mut reads) = (&mut self.loading, Vec::new());
        while loading.requested.len() + self.ranges.under_way() < READS_MAX
            && let Some((seq, wanted)) = loading.next_read(self.committed)
        {
            if let QueuedBlockRead::Ranges(read) = wanted {
                self.ranges.admit(*read);
                continue;
            }
            let new = loading.wanted_set.remove(&seq) && loading.requested.insert(seq);
            invariant!(new, "block {seq} is read twice");
            reads.push(seq);
        }
        reads
    }

    /// Returns the next query of the sorted tables to start. The caller passes its result to
    /// [`Self::on_query_result`].
    #[inline]
    pub fn next_query(&mut self) -> Option<SortedTableQuery> {
        self.cold.next_query(&self.tables)
    }

    /// Returns whether any read is queued and fewer than `READS_MAX` block reads are in flight; see
    /// [`Self::take_reads`].
    pub fn has_reads(&self) -> bool {
        !self.loading.wanted.is_empty() && self.loading.requested.len() < READS_MAX
    }

    /// Handles the result of a block read. A deleted or damaged block is remembered as such.
    ///
    /// # Errors
    /// Returns any other error without waking a topic. The error may be temporary, and the next
    /// [`Self::read_entry`] requests the block again.
    pub fn on_block_read(
        &mut self,
        seq: u64,
        result: Result<Block, WalError>,
    ) -> Result<(), WalError> {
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
            Ok(_) | Err(WalError::Corrupt { .. }) => {
                loading.bad.insert(seq, BlockReadFailureKind::Corrupt);
            }
            Err(WalError::Trimmed | WalError::Absent) => {
                loading.bad.insert(seq, BlockReadFailureKind::Gone);
            }
            Err(error) => return Err(error),
        }
        let topics = waiting.into_iter().map(|(_, topic)| topic);
        loading.woken.extend(topics);
        Ok(())
    }

    /// Handles the result of a query of the sorted tables.
    ///
    /// # Errors
    /// Returns the query's error, unless a concurrent table merge explains it. Damage is
    /// remembered; any other error wakes no topic.
    pub fn on_query_result(
        &mut self,
        topic: TopicId,
        target: EntryLookupTarget,
        result: Result<SortedTableQueryResult, WalError>,
    ) -> Result<(), WalError> {
        let outcome = self.cold.loaded(topic, target, result);
        if matches!(outcome, Ok(()) | Err(WalError::Corrupt { .. })) {
            self.loading.woken.push(topic);
        }
        outcome
    }

    /// Returns the topics that should retry reading, because their read has completed or the queue
    /// now has space for their request.
    pub fn take_woken(&mut self) -> Vec<TopicId> {
        let loading = &mut self.loading;
        let room = self.cold.room().min(WANTED_MAX - loading.wanted.len());
        // Once the read queue is empty, wake all topics whose request was rejected, because a woken
        // topic may not issue a request that would trigger further wake-ups.
        let is_idle = room == WANTED_MAX;
        let count = if is_idle { usize::MAX } else { room / 16 };
        for topic in loading.refused.drain(..count.min(loading.refused.len())) {
            loading.refused_set.remove(&topic);
            loading.woken.push(topic);
        }
        std::mem::take(&mut loading.woken)
    }

    /// Evicts the cached entries of topics from which a merge of sorted tables has removed
    /// acknowledged entries. `topics` must be sorted.
    pub fn evict_purged_topics(&mut self, topics: &[TopicId]) {
        self.cold.purged(topics);
    }

    /// Returns the shard's sorted tables.
    pub fn tables(&self) -> &SortedTableList {
        &self.tables
    }

    /// Sets the sorted tables that recovery has found.
    pub fn set_tables(&mut self, tables: SortedTableList) {
        for table in tables.all() {
            self.scheduled |= table.schedule.topics();
        }
        self.tables = tables;
    }

    /// Marks an idle topic's state in its catalog file as obsolete; see
    /// [`SortedTableList::supersede`].
    pub fn supersede(&mut self, topic: TopicId) -> bool {
        self.tables.supersede(topic)
    }

    /// Applies a change to the shard's catalogs (files of idle topic states); see
    /// [`SortedTableList::change_catalogs`].
    ///
    /// # Errors
    /// Same as `SortedTableList::change_catalogs`.
    pub fn change_catalogs(
        &mut self,
        change: &IdleTopicCatalogListChange,
    ) -> Result<Vec<IdleTopicCatalog>, LogInconsistencyError> {
        self.tables.change_catalogs(change)
    }

    /// Applies a change to the shard's sorted tables, and returns the removed tables; see
    /// [`SortedTableList::apply`].
    ///
    /// # Errors
    /// Same as `SortedTableList::apply`.
    pub fn change_tables(
        &mut self,
        change: &SortedTablesChange,
    ) -> Result<Vec<std::sync::Arc<SortedTable>>, LogInconsistencyError> {
        if !change.removed.is_empty() {
            self.cold.tables_changed();
        }
        let removed = self.tables.apply(change)?;
        // A job that only counts live bytes replaces a sorted table with one that has the same id
        // and files, so keep that table's state.
        let kept = change.added.as_ref().map(|table| table.id);
        for table in removed.iter().filter(|it| Some(it.id) != kept) {
            self.cold.schedules.damaged.remove(&table.id);
            self.scheduled -= table.schedule.topics();
        }
        // Recompute which topics get a delayed-entry index from the new sorted table. A table merge
        // omits topics without entries, so new tables do not keep indexing them forever.
        if let Some(table) = change.added.as_ref().or(self.tables.all().last()) {
            self.scheduled |= table.schedule.topics();
        }
        Ok(removed)
    }
}
