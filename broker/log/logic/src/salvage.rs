//! Replays a log from which records are missing.
//!
//! The surviving records imply much about the missing ones: an entry implies its topic, its ledger
//! and all earlier entries, and an acknowledgment implies its cursor. The implied state is added,
//! using empty entries, so that all intact records can still be applied.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::catalog::{IdleTopicCatalog, IdleTopicLedgerIndex};
use super::idle::TopicIds;
use super::idle::parts::TopicStateAssembler;
use super::record::{CursorId, LogRecord, TopicId};
use super::sorted::{ShardFileSystem, SortedTableList, SortedTablesChange};
use super::wal::WalError;
use super::{CursorAckState, CursorState, LogInconsistencyError, Position, ShardState, TopicState};

/// The name prefix of subscriptions that a repair creates.
const RECOVERED: &str = "recovered";

/// The highest entry id known to have existed in each ledger, keyed by topic id and ledger id.
pub type LedgerLastEntryMap = BTreeMap<(TopicId, i64), i64>;

/// An assumption that replay made in place of a lost record, other than for lost entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LostLogRecordPlaceholder {
    /// The topic's creation record, or its state in a catalog file of idle topics, is lost. The
    /// topic's name is empty unless it was recovered from such a file.
    Topic(TopicId),
    /// The subscription's creation record is lost, and so is its original name.
    Cursor(TopicId, String),
    /// A subscription of this topic may be lost, so a new subscription with this name retains the
    /// topic's entries.
    Hold(TopicId, String),
}

/// A log replay that tolerates missing records by inferring the state that they created.
#[derive(Debug, Default)]
pub struct DamagedLogReplayer {
    /// The replayed shard state. It lists no catalogs (files of idle topic states); their topics
    /// are in `stored`.
    state: ShardState,
    /// The idle topics whose state is in catalog files. Each is [loaded](Self::load) before a
    /// record modifies it.
    stored: IdleTopicLedgerIndex,
    /// The time that replaces lost timestamps, in milliseconds since 1970.
    now_ms: u64,
    /// Topic and cursor ids that were assigned by lost records. Any other assigned id without a
    /// topic or cursor was deleted.
    unseen_topics: Vec<Range<TopicId>>,
    unseen_cursors: BTreeMap<TopicId, Vec<Range<CursorId>>>,
    /// The last entry id of each ledger that is known from copies of its entries, in the log or in the data files of
    /// sorted tables.
    last_entries: LedgerLastEntryMap,
    /// The last entry id of each ledger for which entry copies were found that the replayed state does not contain.
    orphans: LedgerLastEntryMap,
    /// The topics that received entries after records of unknown content were lost. `None` as long
    /// as no such record is lost.
    written_since_loss: Option<TopicIds>,
    /// The idle topics whose state in a catalog file is lost, each with its name if known.
    lost_states: BTreeMap<TopicId, Option<String>>,
    /// The topics whose creation record or stored state is lost, that were reconstructed from their later records and
    /// entries, and whose names have not been [recovered](Self::recall).
    implied: BTreeSet<TopicId>,
    assumed: Vec<LostLogRecordPlaceholder>,
}

impl DamagedLogReplayer {
    /// Starts a replay from a checkpoint's state, or from an empty state.
    pub fn new(mut state: ShardState, last_entries: LedgerLastEntryMap, now_ms: u64) -> Self {
        state.idle.verify_packing();
        Self {
            state,
            last_entries,
            now_ms,
            ..Self::default()
        }
    }

    /// Records that log records of unknown content are missing at this point of the replay.
    pub fn lose(&mut self) {
        self.written_since_loss.get_or_insert_default();
        self.state.idle.parts = TopicStateAssembler::default();
    }

    fn has(&self, id: TopicId) -> bool {
        self.state.has_topic(id) || self.stored.ids().contains(id)
    }

    /// Returns a topic's state, or only its name and ledgers if it is an idle topic whose state is in a catalog file on
    /// disk.
    fn outline(&self, id: TopicId) -> Option<Cow<'_, TopicState>> {
        self.state
            .topic(id)
            .or_else(|| self.stored.get(id).map(Cow::Owned))
    }

    /// Loads the full state of each topic in `ids` that is idle and still has its state only in a catalog file on disk.
    pub(crate) async fn load(
        &mut self,
        ids: impl IntoIterator<Item = TopicId>,
        disk: &impl ShardFileSystem,
    ) -> Result<(), WalError> {
        let stored = ids.into_iter().filter(|id| self.stored.ids().contains(*id));
        let ids = TopicIds::from_iter(stored);
        if !ids.is_empty() {
            let add = async |state| {
                self.state.add(state);
                Ok(())
            };
            self.stored.read(&ids, disk, add).await?;
            self.stored.remove_all(&ids);
        }
        Ok(())
    }

    /// Loads the idle topics that [`Self::imply_rest`] and [`Self::finish`] will modify from the
    /// catalog files that store them.
    pub(crate) async fn load_for_end(
        &mut self,
        disk: &impl ShardFileSystem,
    ) -> Result<(), WalError> {
        let mut ids = TopicIds::new();
        for (&(id, ledger), &entry) in &self.last_entries {
            let is_behind = |it: TopicState| it.ledgers.end() < Position::new(ledger, entry);
            ids.extend(self.stored.get(id).is_some_and(is_behind).then_some(id));
        }
        if let Some(written) = &self.written_since_loss {
            let note = async |state: TopicState| {
                ids.extend(state.cursors.is_empty().then_some(state.id));
                Ok(())
            };
            self.stored.read(written, disk, note).await?;
        }
        self.load(ids, disk).await
    }

    /// Returns whether an entry at `at` would be the topic's next entry, or a copy of an existing
    /// one.
    pub fn expects(&mut self, topic: TopicId, at: Position) -> bool {
        let ledgers = self.state.topic_mut(topic).map(|topic| &topic.ledgers);
        ledgers.is_some_and(|ledgers| ledgers.next_position() == Some(at) || ledgers.contains(at))
    }

    /// Adds the state that `record` implies, and then calls [`ShardState::apply`].
    ///
    /// # Errors
    /// Fails if the record still contradicts the state, in which case the record has no effect.
    pub fn apply(
        &mut self,
        record: LogRecord<'_>,
        seq: u64,
        offset: u32,
    ) -> Result<(), LogInconsistencyError> {
        if let LogRecord::Tables { change } = record {
            return self.change_tables(SortedTablesChange::decode(change)?, seq, offset);
        }
        self.prepare_for(&record, seq, offset)?;
        let id = record.topic();
        match (self.state.apply(record.clone(), seq, offset), record) {
            (
                Err(LogInconsistencyError::Sequence { .. }),
                LogRecord::Sequenced {
                    topic,
                    ledger,
                    entry,
                    data,
                    ..
                },
            ) => {
                let entry = LogRecord::Entry {
                    topic,
                    ledger,
                    entry,
                    data,
                };
                self.state.apply(entry, seq, offset)
            }
            // Ignore a record about a producer whose name is lost. Deduplication no longer tracks it.
            (Err(LogInconsistencyError::Sequence { .. }), _)
                if self.written_since_loss.is_some() =>
            {
                Ok(())
            }
            (Err(LogInconsistencyError::LedgerExtents { .. }), LogRecord::Moved { at, .. })
                if !self.last_entries.contains_key(&(id, at.ledger)) =>
            {
                let last = self.orphans.entry((id, at.ledger)).or_default();
                *last = at.entry.max(*last);
                Ok(())
            }
            (Ok(()), LogRecord::TopicLoaded { .. }) if !self.state.has_topic(id) => Ok(()),
            (Ok(()), LogRecord::TopicLoaded { .. } | LogRecord::TopicDeleted { .. }) => {
                self.stored.remove(id);
                Ok(())
            }
            (outcome, _) => outcome,
        }
    }

    /// Recreates the topic, ledger positions and cursor that `record` relies on, in case their own
    /// records were lost.
    fn prepare_for(
        &mut self,
        record: &LogRecord<'_>,
        seq: u64,
        offset: u32,
    ) -> Result<(), LogInconsistencyError> {
        let id = record.topic();
        match *record {
            LogRecord::TopicLoaded { state, .. }
                if !self.state.idle.parts.is_completed_by(state) =>
            {
                self.imply_numbers(id.saturating_add(1));
            }
            LogRecord::TopicLoaded { .. } | LogRecord::TopicDeleted { .. } => self.settle(id),
            _ => self.imply_topic(id, matches!(record, LogRecord::TopicCreated { .. })),
        }
        match *record {
            LogRecord::Entry { ledger, entry, .. } | LogRecord::Sequenced { ledger, entry, .. } => {
                self.reach(id, Position::new(ledger, entry), seq, offset)?;
                if let Some(written) = &mut self.written_since_loss {
                    written.insert(id);
                }
            }
            LogRecord::LedgerOpened { ledger, .. } => self.fill_before(id, ledger, seq, offset)?,
            LogRecord::Moved { at, .. } => {
                self.reach(id, Position::new(at.ledger, at.entry + 1), seq, offset)?;
            }
            _ => self.imply_cursor(record),
        }
        Ok(())
    }

    /// Clears all recorded losses of a topic, because its full state or its deletion follows.
    fn settle(&mut self, id: TopicId) {
        self.imply_numbers(id.saturating_add(1));
        take(&mut self.unseen_topics, id);
        self.unseen_cursors.remove(&id);
        self.lost_states.remove(&id);
        if self.implied.remove(&id) {
            self.assumed
                .retain(|it| *it != LostLogRecordPlaceholder::Topic(id));
        }
    }

    /// Scans a catalog (file of idle topic states), whose current states replace those that the
    /// replay has at this point of the log. Returns whether the file is damaged.
    pub(crate) async fn add_catalog(
        &mut self,
        catalog: &IdleTopicCatalog,
        disk: &impl ShardFileSystem,
    ) -> Result<bool, WalError> {
        let (scan, intact) = self.stored.add(catalog, disk).await?;
        for id in intact {
            self.settle(id);
            self.state.forget(id);
        }
        for lost in scan.lost {
            self.lose_state(lost.id, lost.name);
        }
        Ok(scan.is_damaged)
    }

    /// Records that an idle topic's state in a catalog file is lost. Nothing is lost if the replay
    /// already has the topic's state up to this point.
    fn lose_state(&mut self, id: TopicId, name: Option<String>) {
        if !self.has(id) {
            let name = name.or_else(|| self.lost_states.remove(&id).flatten());
            self.settle(id);
            self.lost_states.insert(id, name);
        }
    }

    /// Returns the idle topics whose state in a catalog file is lost, with their names if known;
    /// see [`Self::lose_state`].
    pub(crate) fn lost_states(&self) -> &BTreeMap<TopicId, Option<String>> {
        &self.lost_states
    }

    /// Returns the number of idle topics whose state in a catalog file is lost and that could not
    /// be reconstructed.
    pub(crate) fn vanished(&self) -> usize {
        self.lost_states.keys().filter(|id| !self.has(**id)).count()
    }

    pub(crate) fn tables(&self) -> &SortedTableList {
        &self.state.tables
    }

    /// Restores the name and subscriptions of a topic whose current state is lost, from its outdated state `earlier`.
    /// The outdated acknowledgments are ignored, because a seek may have followed.
    pub(crate) fn recall(&mut self, earlier: TopicState) {
        let id = earlier.id;
        self.imply_topic(id, false);
        let is_implied = self.implied.remove(&id);
        let Some(topic) = is_implied.then(|| self.state.topic_mut(id)).flatten() else {
            return;
        };
        topic.name = earlier.name;
        for (number, mut cursor) in earlier.cursors {
            let is_unseen = number >= topic.next_cursor
                || (self.unseen_cursors.get_mut(&id)).is_some_and(|it| take(it, number));
            cursor.acks = match topic.cursors.remove(&number) {
                Some(known) => known.acks,
                None if is_unseen => CursorAckState::new(Position::EARLIEST),
                None => continue,
            };
            topic.cursors.insert(number, cursor);
        }
        topic.next_cursor = topic.next_cursor.max(earlier.next_cursor);
        self.state.weigh(id);
    }

    /// Applies a change to the list of sorted tables, first adding any entries that a newly built table implies. After
    /// log records were lost, a new table replaces all tables that cover any of the same table-building jobs, because
    /// the records of intermediate table merges may be missing.
    fn change_tables(
        &mut self,
        mut change: SortedTablesChange,
        seq: u64,
        offset: u32,
    ) -> Result<(), LogInconsistencyError> {
        for &(topic, through) in &change.sorted {
            self.imply_topic(topic, false);
            let next = Position::new(through.ledger, through.entry + 1);
            self.reach(topic, next, seq, offset)?;
        }
        if self.has_lost() {
            let tables = &self.state.tables;
            let covered = change.added.as_ref().map(|it| tables.of_sorts(it.sorts));
            let covered = covered.unwrap_or_default();
            let ids = tables.all().iter().map(|table| table.id);
            let goes =
                |id: &u64| change.removed.contains(id) || covered.iter().any(|it| it.id == *id);
            change.removed = ids.filter(goes).collect();
        }
        self.state.tables.apply(&change)?;
        for &(id, through) in &change.sorted {
            if let Some(topic) = self.state.topic_mut(id) {
                topic.ledgers.sort_through(through, change.sort());
            }
        }
        Ok(())
    }

    /// Whether records are known to be missing so far.
    pub fn has_lost(&self) -> bool {
        self.written_since_loss.is_some()
            || !self.assumed.is_empty()
            || !self.lost_states.is_empty()
    }

    /// Adds the topics and entries that are known only from entry copies found in the shard's
    /// files. Call this after the last record, which is in block `seq`.
    ///
    /// # Errors
    /// Fails if those entries contradict the state.
    pub fn imply_rest(&mut self, seq: u64) -> Result<(), LogInconsistencyError> {
        let mut topics: TopicIds = self.last_entries.keys().map(|(id, _)| *id).collect();
        topics
            .extend((self.lost_states.iter()).filter_map(|(id, name)| name.as_ref().and(Some(id))));
        topics.into_iter().try_for_each(|id| {
            self.imply_topic(id, false);
            self.fill_before(id, i64::MAX, seq, 0)
        })
    }

    /// Records that all topic ids below `end` have been assigned.
    fn imply_numbers(&mut self, end: TopicId) {
        let next = self.state.next_topic;
        self.unseen_topics.extend((next < end).then_some(next..end));
        self.state.next_topic = next.max(end);
    }

    fn imply_topic(&mut self, id: TopicId, created: bool) {
        self.imply_numbers(id.saturating_add(TopicId::from(!created)));
        if created || self.has(id) {
            return;
        }
        let lost = self.lost_states.get(&id);
        if lost.is_some() || take(&mut self.unseen_topics, id) {
            let name = lost.and_then(Option::as_deref).unwrap_or_default();
            self.state.add(TopicState::new(id, name, self.now_ms));
            self.implied.insert(id);
            self.assumed.push(LostLogRecordPlaceholder::Topic(id));
        }
    }

    fn imply_cursor(&mut self, record: &LogRecord<'_>) {
        let (id, created) = match *record {
            LogRecord::CursorCreated { cursor, .. } => (cursor, true),
            LogRecord::CursorDeleted { cursor, .. }
            | LogRecord::Acked { cursor, .. }
            | LogRecord::MarkDeleted { cursor, .. }
            | LogRecord::Redelivered { cursor, .. }
            | LogRecord::CursorReset { cursor, .. } => (cursor, false),
            _ => return,
        };
        let Some(topic) = self.state.topic_mut(record.topic()) else {
            return;
        };
        let end = id.saturating_add(CursorId::from(!created));
        if topic.next_cursor < end {
            let unseen = self.unseen_cursors.entry(topic.id).or_default();
            unseen.push(topic.next_cursor..end);
            topic.next_cursor = end;
        }
        let unseen = self.unseen_cursors.get_mut(&topic.id);
        if !created && unseen.is_some_and(|unseen| take(unseen, id)) {
            let name = add_cursor(topic, id);
            self.assumed
                .push(LostLogRecordPlaceholder::Cursor(topic.id, name));
        }
    }

    /// Adds the topic's ledgers below `ledger` that are known only from copies of their entries in
    /// the shard's files.
    fn fill_before(
        &mut self,
        id: TopicId,
        ledger: i64,
        seq: u64,
        offset: u32,
    ) -> Result<(), LogInconsistencyError> {
        let Some(topic) = self.state.topic_mut(id) else {
            return Ok(());
        };
        let from = topic.ledgers.end().ledger.min(ledger);
        for ((_, ledger), last) in self.last_entries.range((id, from)..(id, ledger)) {
            fill(
                topic,
                Position::new(*ledger, last + 1),
                self.now_ms,
                seq,
                offset,
            )?;
        }
        Ok(())
    }

    /// Appends empty entries so that `next` becomes the topic's next position, unless the topic has
    /// already reached it.
    fn reach(
        &mut self,
        id: TopicId,
        next: Position,
        seq: u64,
        offset: u32,
    ) -> Result<(), LogInconsistencyError> {
        self.fill_before(id, next.ledger, seq, offset)?;
        match self.state.topic_mut(id) {
            Some(topic) => fill(topic, next, self.now_ms, seq, offset),
            None => Ok(()),
        }
    }

    /// Returns the ledgers that log replay discovered too late to insert them in order. A second replay that starts
    /// with them preserves their entries.
    pub fn take_orphans(&mut self) -> LedgerLastEntryMap {
        std::mem::take(&mut self.orphans)
    }

    /// Finishes the replay. Returns the shard's state, the idle topics whose states are in catalog files, and the
    /// assumptions made in place of lost records. Topics listed as [`LostLogRecordPlaceholder::Topic`] may have no name
    /// yet.
    pub(crate) fn finish(
        mut self,
    ) -> (
        ShardState,
        IdleTopicLedgerIndex,
        Vec<LostLogRecordPlaceholder>,
    ) {
        if self.written_since_loss.is_none() && self.lost_states.is_empty() {
            return (self.state, self.stored, self.assumed);
        }
        let mut written = self.written_since_loss.take().unwrap_or_default();
        written.extend(self.assumed.iter().filter_map(|it| match it {
            LostLogRecordPlaceholder::Topic(id) => {
                (self.state.topic(*id)?.ledgers.entries() > 0).then_some(*id)
            }
            LostLogRecordPlaceholder::Cursor(..) | LostLogRecordPlaceholder::Hold(..) => None,
        }));
        self.last_entries.clear();
        self.keep_newest_topics();
        // An idle topic's stored state may name jobs that built sorted tables and whose log records are lost, so number
        // future jobs above the highest of them.
        let topics = (self.state.ids() | self.stored.ids()).into_iter();
        let sorts = topics.filter_map(|id| {
            self.outline(id)?
                .ledgers
                .ledgers()
                .map(|it| it.sorts.1)
                .max()
        });
        let last_sort = sorts.max().unwrap_or(0);
        self.state.tables.imply_sort(last_sort);
        for id in self.state.ids() {
            let Some(topic) = self.state.topic_mut(id) else {
                continue;
            };
            keep_newest_cursors(topic);
            let skipped = self
                .unseen_cursors
                .get(&id)
                .is_some_and(|it| !it.is_empty());
            // Add no subscription to a topic that clients cannot use: compacted views have none, and nameless topics go
            // to a namespace with unlimited retention.
            if topic.is_served() && (skipped || topic.cursors.is_empty() && written.contains(id)) {
                let cursor = topic.next_cursor;
                topic.next_cursor = cursor.saturating_add(1);
                self.assumed.push(LostLogRecordPlaceholder::Hold(
                    id,
                    add_cursor(topic, cursor),
                ));
            }
        }
        (self.state, self.stored, self.assumed)
    }

    /// Keeps only the newest topic with each name, because a reused name implies a lost deletion
    /// record. Names are compared by hash first, to avoid holding them all in memory.
    fn keep_newest_topics(&mut self) {
        let name = |id| Some(self.outline(id)?.name.clone()).filter(|it| !it.is_empty());
        let hash = |id| Some((crc32c::crc32c(name(id)?.as_bytes()), id));
        let mut hashes = Vec::from_iter(
            (self.state.ids() | self.stored.ids())
                .into_iter()
                .filter_map(hash),
        );
        hashes.sort_unstable();
        let mut older = Vec::new();
        for alike in hashes.chunk_by(|a, b| a.0 == b.0).filter(|it| it.len() > 1) {
            let mut newest = BTreeMap::new();
            older.extend(
                alike
                    .iter()
                    .filter_map(|(_, id)| newest.insert(name(*id), *id)),
            );
        }
        for id in older {
            self.state.forget(id);
            self.stored.remove(id);
        }
    }
}

/// Opens the ledger of `next` if it is new, and appends empty entries up to `next`.
fn fill(
    topic: &mut TopicState,
    next: Position,
    now_ms: u64,
    seq: u64,
    offset: u32,
) -> Result<(), LogInconsistencyError> {
    if topic.ledgers.end().ledger < next.ledger {
        topic.ledgers.open(next.ledger, now_ms)?;
    }
    while let Some(at) = topic.ledgers.next_position()
        && at.ledger == next.ledger
        && at < next
    {
        topic.ledgers.push(at, 0, seq, offset)?;
    }
    Ok(())
}

/// Adds a cursor that has acknowledged nothing, and returns its name.
fn add_cursor(topic: &mut TopicState, id: CursorId) -> String {
    let name = format!("{RECOVERED}-{id}");
    let cursor = CursorState {
        name: name.clone(),
        properties: Vec::new(),
        acks: CursorAckState::new(Position::EARLIEST),
    };
    topic.cursors.insert(id, Box::new(cursor));
    name
}

/// Removes `id` from the ranges. Returns false if no range contains it.
fn take(ranges: &mut Vec<Range<u32>>, id: u32) -> bool {
    let Some(at) = ranges.iter().position(|range| range.contains(&id)) else {
        return false;
    };
    let range = ranges.swap_remove(at);
    let rest = [range.start..id, id + 1..range.end];
    ranges.extend(rest.into_iter().filter(|range| !range.is_empty()));
    true
}

/// Keeps only the cursor with the highest id among cursors that share a name.
fn keep_newest_cursors(topic: &mut TopicState) {
    let newest = BTreeMap::from_iter(topic.cursors.iter().map(|(id, it)| (&it.name, *id)));
    let named = topic.cursors.iter().filter(|it| !it.1.name.is_empty());
    let older = named.filter(|(id, it)| newest.get(&it.name) != Some(id));
    for id in Vec::from_iter(older.map(|it| *it.0)) {
        topic.delete_cursor(id);
    }
}
