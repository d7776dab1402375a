//! The state of a shard's topics, and how each log record changes it.
//!
//! The engine owns the [`TopicState`]s and calls their methods as it appends the matching records.
//! Recovery calls [`ShardState::apply`], which calls the same methods. Making the calls in record
//! order produces the same state.

mod cursor_records;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use vela_codec::entry::Entry;

use super::idle::IdleTopics;
use super::recent_sends::RecentSends;
use super::record::{
    AckedId, BorrowedOrOwnedList, CursorId, LogRecord, RecordDecodeError, TopicId,
};
use super::sorted::{SortedTableList, SortedTablesChange};
use super::transactions::{self, TopicTxnState};
use super::{
    AlreadyMarkDeletedError, CursorAckOutcome, CursorAckState, DedupProducerId, LedgerTrimStats,
    Position, ProducerDedupState, TopicDedupState, TopicLedgerList,
};
use crate::attributes::{Attribute, Attributes, keyed};
use crate::checkpoint;
use vela_base::id_map::IdMap;
use vela_base::invariant::invariant;

/// The error for a record that is inconsistent with the preceding state. The log is damaged, or was
/// written by more than one owner.
#[derive(Copy, Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum LogInconsistencyError {
    /// The bytes cannot be decoded as a record.
    #[error(transparent)]
    Malformed(#[from] RecordDecodeError),
    /// A topic id was never assigned, or is assigned twice.
    #[error("topic number {topic} is out of order (the next new topic is {next})")]
    Topic {
        /// The offending topic id.
        topic: TopicId,
        /// The next topic id to be assigned.
        next: TopicId,
    },
    /// A cursor id was never assigned, or is assigned twice.
    #[error(
        "cursor number {cursor} of topic {topic} is out of order (the next new cursor is {next})"
    )]
    Cursor {
        /// The id of the cursor's topic.
        topic: TopicId,
        /// The offending cursor id.
        cursor: CursorId,
        /// The next cursor id to be assigned.
        next: CursorId,
    },
    /// A producer id in the deduplication state was never assigned, or is assigned twice.
    #[error(
        "producer number {sequence} of topic {topic} is out of order (the next new one is {next})"
    )]
    Sequence {
        /// The id of the producer's topic.
        topic: TopicId,
        /// The offending producer id.
        sequence: u32,
        /// The next producer id to be assigned.
        next: u32,
    },
    /// A new ledger's id is not higher than the previous ledger's.
    #[error("ledger {ledger} is opened after ledger {last}")]
    LedgerOrder {
        /// The id of the new ledger.
        ledger: i64,
        /// The id of the previous ledger.
        last: i64,
    },
    /// An entry does not have the topic's next position.
    #[error("entry {entry} is out of order (the next one is {})", ExpectedEntryPosition(*expected))]
    EntryOrder {
        /// The position of the offending entry.
        entry: Position,
        /// The position the next entry must have; `None` if no ledger is open.
        expected: Option<Position>,
    },
    /// A ledger's entries are inconsistent with their log locations in the in-memory entry index.
    #[error("the places of ledger {ledger} contradict its entries")]
    LedgerExtents {
        /// The id of the affected ledger.
        ledger: i64,
    },
    /// A change to the list of sorted tables or catalogs (files of idle topic states) is
    /// inconsistent with the existing ones.
    #[error("a change of the sorted files contradicts the ones before")]
    Tables,
    /// A record modifies an idle topic whose state has not been loaded from its catalog file.
    #[error("topic number {topic} is changed without having been loaded from its catalog")]
    Stored {
        /// The id of the affected topic.
        topic: TopicId,
    },
}

struct ExpectedEntryPosition(Option<Position>);

impl std::fmt::Display for ExpectedEntryPosition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            Some(at) => at.fmt(f),
            None => f.write_str("none: no ledger is open"),
        }
    }
}

/// A durable subscription's state.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CursorState {
    /// The subscription's name.
    pub name: String,
    /// The subscription's initial properties.
    pub properties: Vec<(String, String)>,
    /// The subscription's acknowledgments.
    pub acks: CursorAckState,
}

/// The persistent state of a topic, as recorded in the log.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct TopicState {
    /// The topic's id within its shard.
    pub id: TopicId,
    /// The topic's full name.
    pub name: String,
    /// Creation time, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The topic's ledgers and the index of their entries.
    pub ledgers: TopicLedgerList,
    /// The topic's durable cursors.
    ///
    /// They are boxed because a `BTreeMap` node allocates eleven values, even for one cursor.
    pub cursors: IdMap<Box<CursorState>>,
    /// The id that the next cursor will get.
    pub next_cursor: CursorId,
    /// The last position, once the topic is terminated.
    pub terminated: Option<Position>,
    /// The attributes of the topic, of its producers and of its subscriptions.
    pub attributes: Attributes,
    /// The deduplication state.
    pub sequences: TopicDedupState,
    /// The index that the next message gets in its broker entry metadata.
    pub next_index: u64,
    /// The topic's transaction state. `None` until the topic first takes part in a transaction.
    pub transactions: Option<Box<TopicTxnState>>,
}

impl TopicState {
    /// Returns whether clients can open this topic. Internal topics such as compacted views are not
    /// served.
    pub fn is_served(&self) -> bool {
        self.name.starts_with("persistent://") || self.name.starts_with("segment://")
    }

    /// A new, empty topic.
    pub fn new(id: TopicId, name: &str, created_ms: u64) -> Self {
        Self {
            id,
            name: name.to_owned(),
            created_ms,
            ledgers: TopicLedgerList::new(),
            cursors: IdMap::default(),
            next_cursor: 0,
            terminated: None,
            attributes: Attributes::default(),
            sequences: TopicDedupState::default(),
            next_index: 0,
            transactions: None,
        }
    }

    /// Returns the oldest checkpoint version that can encode this state. An idle topic's state is
    /// encoded in that version, so that unloading a topic need not know whether the cluster's
    /// storage format has been upgraded.
    pub(crate) fn packed_version(&self) -> u32 {
        let has_counts = |it: &CursorState| !it.acks.redeliveries().is_empty();
        let is_keyed = |it| keyed::encode(it, self).is_some();
        if !self.attributes.contents().iter().all(is_keyed) {
            checkpoint::VERSION
        } else if self.cursors.values().any(|it| has_counts(it)) {
            checkpoint::VERSION_8
        } else {
            checkpoint::VERSION_7
        }
    }

    /// Updates `next_index` from the message index in an entry's broker entry metadata, if there is
    /// one. Each entry holds its own index, so a lost entry leaves a gap without shifting the
    /// others.
    pub fn follow_index(&mut self, entry: &[u8]) {
        let metadata = Entry::parse(entry).ok();
        let metadata = metadata.and_then(|entry| entry.decode_broker_metadata());
        if let Some(index) = metadata.and_then(|metadata| metadata.index) {
            self.next_index = index.saturating_add(1);
        }
    }

    /// Adds the entry of a record that begins at `offset` in block `seq`.
    fn push(
        &mut self,
        at: Position,
        data: &[u8],
        seq: u64,
        offset: u32,
    ) -> Result<(), LogInconsistencyError> {
        let len = u32::try_from(data.len()).unwrap_or(u32::MAX);
        self.ledgers.push(at, len, seq, offset)?;
        self.follow_index(data);
        Ok(())
    }

    /// Moves a replicator to the next ledger of its source cluster ([`LogRecord::SourceLedger`]).
    ///
    /// # Errors
    /// Returns [`LogInconsistencyError::Sequence`] if the producer id was never assigned.
    pub fn begin_source_ledger(
        &mut self,
        producer: DedupProducerId,
        ledger: i64,
    ) -> Result<(), LogInconsistencyError> {
        self.sequences
            .begin_source_ledger(self.id, producer, ledger)
    }

    /// Adds a cursor ([`LogRecord::CursorCreated`]). Outside of replay, `cursor` is
    /// [`Self::next_cursor`]. A mark-delete position beyond the last entry is clamped to it, so
    /// that future entries are never acknowledged in advance.
    ///
    /// # Errors
    /// Returns [`LogInconsistencyError::Cursor`] if the cursor id was assigned before.
    pub fn create_cursor(
        &mut self,
        cursor: CursorId,
        name: &str,
        mark_delete: Position,
        properties: &[(&str, &str)],
    ) -> Result<(), LogInconsistencyError> {
        let damage = LogInconsistencyError::Cursor {
            topic: self.id,
            cursor,
            next: self.next_cursor,
        };
        if cursor < self.next_cursor {
            return Err(damage);
        }
        self.next_cursor = cursor.checked_add(1).ok_or(damage)?;
        let properties = properties
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect();
        let state = CursorState {
            name: name.to_owned(),
            properties,
            acks: CursorAckState::new(mark_delete.min(self.ledgers.end())),
        };
        let before = self.cursors.insert(cursor, Box::new(state));
        invariant!(
            before.is_none(),
            "cursor {cursor} was there before: {before:?}"
        );
        Ok(())
    }

    /// Stops tracking a producer ([`LogRecord::SequenceClosed`]), and deletes its attributes.
    pub fn close_producer(&mut self, producer: DedupProducerId) -> Option<ProducerDedupState> {
        self.attributes.remove_producer(producer);
        self.sequences.close(producer)
    }

    /// Removes a cursor and its attributes ([`LogRecord::CursorDeleted`]).
    pub fn delete_cursor(&mut self, cursor: CursorId) -> Option<CursorState> {
        self.attributes.remove_subscription(cursor);
        self.transactions
            .iter_mut()
            .for_each(|it| it.participant.forget_cursor(cursor));
        self.cursors.remove(&cursor).map(|it| *it)
    }

    /// Acknowledges one message id of a [`LogRecord::Acked`]. Returns `None` if there is no such
    /// cursor.
    pub fn ack(&mut self, cursor: CursorId, id: &AckedId<'_>) -> Option<CursorAckOutcome> {
        let acks = &mut self.cursors.get_mut(&cursor)?.acks;
        Some(if id.ack_set.is_empty() {
            acks.ack(&self.ledgers, id.position)
        } else {
            acks.ack_partial(&self.ledgers, id.position, &id.ack_set, id.batch_size)
        })
    }

    /// Acknowledges a range of entries on a cursor; see [`CursorAckState::ack_range`]. Returns false if
    /// there is no such cursor.
    pub fn ack_run(&mut self, cursor: CursorId, first: Position, last: Position) -> bool {
        let cursor = self.cursors.get_mut(&cursor);
        cursor.is_some_and(|cursor| cursor.acks.ack_range(&self.ledgers, first, last))
    }

    /// Acknowledges up to a position ([`LogRecord::MarkDeleted`]). `None` if there is no such cursor.
    pub fn ack_cumulative(
        &mut self,
        cursor: CursorId,
        to: Position,
        ack_set: &[i64],
    ) -> Option<Result<CursorAckOutcome, AlreadyMarkDeletedError>> {
        Some(
            self.cursors
                .get_mut(&cursor)?
                .acks
                .ack_cumulative(&self.ledgers, to, ack_set),
        )
    }

    /// Resets a cursor ([`LogRecord::CursorReset`]). `ack_set_of_next` applies to the first entry
    /// after `to`. As in [`Self::create_cursor`], `to` is clamped to the last entry. Returns false
    /// if there is no such cursor.
    pub fn reset_cursor(
        &mut self,
        cursor: CursorId,
        to: Position,
        ack_set_of_next: &[i64],
    ) -> bool {
        let to = to.min(self.ledgers.end());
        let next = self.ledgers.next(to).map(|next| (next, ack_set_of_next));
        let Some(state) = self.cursors.get_mut(&cursor) else {
            return false;
        };
        state.acks.reset(to, next);
        true
    }

    /// Removes closed ledgers ([`LogRecord::Trimmed`]) and updates the cursors.
    pub fn trim(&mut self, through_ledger: i64) -> LedgerTrimStats {
        let trimmed = self.ledgers.trim(through_ledger);
        if trimmed.ledgers > 0 {
            self.follow_trim();
        }
        trimmed
    }

    /// Removes the first entries of the oldest ledger ([`LogRecord::EntriesTrimmed`]) and updates the cursors.
    pub fn trim_entries(&mut self, through: Position) {
        self.ledgers.trim_entries(through);
        self.follow_trim();
    }

    fn follow_trim(&mut self) {
        for cursor in self.cursors.values_mut() {
            cursor.acks.drop_trimmed_entries(&self.ledgers);
        }
        self.transactions
            .iter_mut()
            .for_each(|it| it.participant.trimmed(&self.ledgers));
    }

    /// Applies the change of a [`LogRecord::Transaction`].
    pub fn change_transactions(&mut self, change: &transactions::TxnStateChange) {
        self.transactions.get_or_insert_default().apply(change);
    }

    /// Returns the range of entries of aborted transactions that contains `at`, if any.
    #[inline]
    pub fn aborted(&self, at: Position) -> Option<RangeInclusive<Position>> {
        self.transactions.as_ref()?.participant.aborted(at)
    }

    /// Returns whether [`Self::set`] would change anything: the value is new, and its owner has not
    /// been deleted. A subscription may get attributes before its cursor is created, so that no
    /// crash leaves the cursor without them.
    pub fn is_changed_by(&self, attribute: &Attribute) -> bool {
        let has_owner = match attribute {
            Attribute::Topic(_) => true,
            Attribute::Producer(id, _) => self.sequences.name(*id).is_some(),
            Attribute::Subscription(id, _) => {
                *id >= self.next_cursor || self.cursors.contains_key(id)
            }
        };
        has_owner && !self.attributes.holds(attribute)
    }

    /// Changes an attribute ([`LogRecord::Attribute`]).
    pub fn set(&mut self, attribute: Attribute) {
        if self.is_changed_by(&attribute) {
            self.attributes.set(attribute);
        }
    }

    /// Returns the mark-delete position of the slowest cursor, which limits trimming, or
    /// [`Position::LATEST`] if nothing does. While acknowledgments are being replicated between
    /// clusters, the position after which they may still apply counts as a cursor too.
    pub fn slowest_mark_delete(&self) -> Position {
        self.cursors
            .values()
            .map(|cursor| cursor.acks.mark_delete())
            .chain(self.attributes.topic().unsettled)
            .min()
            .unwrap_or(Position::LATEST)
    }

    /// Applies a record to this topic. `seq` and `offset` are the record's location in the log.
    /// Records that create or delete the topic are handled by [`ShardState::apply`] and are ignored
    /// here.
    ///
    /// # Errors
    /// Returns [`LogInconsistencyError`] and changes nothing if the record is inconsistent with the state.
    pub fn apply(
        &mut self,
        record: &LogRecord<'_>,
        seq: u64,
        offset: u32,
    ) -> Result<(), LogInconsistencyError> {
        let data = record.payload();
        let len = u32::try_from(data.len()).unwrap_or(u32::MAX);
        match record {
            LogRecord::TopicCreated { .. }
            | LogRecord::TopicDeleted { .. }
            | LogRecord::Tables { .. } => {}
            LogRecord::Catalogs { .. } | LogRecord::TopicLoaded { .. } => {}
            LogRecord::LedgerOpened {
                ledger, opened_ms, ..
            } => self.ledgers.open(*ledger, *opened_ms)?,
            LogRecord::Entry { ledger, entry, .. } => {
                self.push(Position::new(*ledger, *entry), data, seq, offset)?;
            }
            LogRecord::Sequenced {
                ledger,
                entry,
                producer,
                highest,
                ..
            } => {
                self.sequences.given(self.id, *producer)?;
                self.push(Position::new(*ledger, *entry), data, seq, offset)?;
                self.sequences.store(self.id, *producer, *highest)?;
            }
            LogRecord::Moved { at, .. } => self.ledgers.relocate(*at, len, seq, offset)?,
            LogRecord::SequenceOpened { producer, name, .. } => {
                self.sequences.open(self.id, *producer, name, -1)?;
            }
            LogRecord::SourceLedger {
                producer, ledger, ..
            } => self.begin_source_ledger(*producer, *ledger)?,
            LogRecord::SequenceClosed { producer, .. } => {
                self.sequences.given(self.id, *producer)?;
                self.close_producer(*producer);
            }
            LogRecord::CursorCreated { .. }
            | LogRecord::CursorDeleted { .. }
            | LogRecord::Acked { .. }
            | LogRecord::MarkDeleted { .. }
            | LogRecord::CursorReset { .. }
            | LogRecord::Redelivered { .. } => cursor_records::apply(self, record)?,
            LogRecord::Trimmed { through_ledger, .. } => _ = self.trim(*through_ledger),
            LogRecord::EntriesTrimmed { through, .. } => self.trim_entries(*through),
            LogRecord::Terminated { at, .. } => self.terminated = Some(*at),
            LogRecord::Attribute { change, .. } => self.set(Attribute::decode(change)?),
            LogRecord::TopicProperty { key, value, .. } => {
                let find = |name: &str| Some(*self.cursors.iter().find(|it| it.1.name == name)?.0);
                if let Some(attribute) = keyed::decode(key, value, find)? {
                    self.set(attribute);
                }
            }
            LogRecord::Transaction { .. } => {
                self.change_transactions(&transactions::TxnStateChange::decode(data)?)
            }
        }
        Ok(())
    }

    fn set_counts(
        &mut self,
        cursor: CursorId,
        counts: &[(Position, u32)],
    ) -> Result<(), LogInconsistencyError> {
        if let Some(state) = self.cursors.get_mut(&cursor) {
            for (at, count) in counts {
                state.acks.set_redeliveries(&self.ledgers, *at, *count);
            }
        }
        self.known(cursor)
    }

    /// Checks that the cursor id has been assigned. The cursor may have been deleted since, but an
    /// id that was never assigned indicates damage.
    fn known(&self, cursor: CursorId) -> Result<(), LogInconsistencyError> {
        if cursor < self.next_cursor {
            return Ok(());
        }
        Err(LogInconsistencyError::Cursor {
            topic: self.id,
            cursor,
            next: self.next_cursor,
        })
    }
}

/// The persistent state of one shard: its topics, sorted tables and catalogs (files of idle topic
/// states).
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ShardState {
    /// The topics whose state is in decoded form. A topic that is not in this map may still exist
    /// as an idle topic; use [`Self::has_topic`].
    pub topics: BTreeMap<TopicId, TopicState>,
    /// The id that the next topic will get.
    pub next_topic: TopicId,
    /// The sorted tables, which hold the older entries, and the catalog files, which hold the
    /// states of idle topics.
    pub tables: SortedTableList,
    /// The idle topics whose encoded state is in memory and, after [`Self::read_directories`],
    /// those stored in catalog files.
    pub idle: IdleTopics,
    /// The entries that producers may send again.
    pub sends: RecentSends,
}

impl ShardState {
    /// Applies a record. `seq` and `offset` are the record's location in the log. A record for a
    /// deleted topic or cursor is ignored.
    ///
    /// # Errors
    /// Returns [`LogInconsistencyError`] and changes nothing if the record is inconsistent with the state.
    pub fn apply(
        &mut self,
        record: LogRecord<'_>,
        seq: u64,
        offset: u32,
    ) -> Result<(), LogInconsistencyError> {
        let topic = record.topic();
        let damage = LogInconsistencyError::Topic {
            topic,
            next: self.next_topic,
        };
        match record {
            LogRecord::TopicCreated {
                topic,
                name,
                created_ms,
            } => {
                if topic < self.next_topic {
                    return Err(damage);
                }
                self.next_topic = topic.checked_add(1).ok_or(damage)?;
                self.add(TopicState::new(topic, name, created_ms));
            }
            LogRecord::Tables { change } => {
                let change = SortedTablesChange::decode(change)?;
                self.tables.apply(&change)?;
                for (topic, through) in &change.sorted {
                    match self.topics.get_mut(topic) {
                        Some(state) => state.ledgers.sort_through(*through, change.sort()),
                        None => self.idle.sort_through(*topic, *through, change.sort()),
                    };
                }
            }
            LogRecord::Catalogs { change } => self.change_catalogs(change)?,
            _ if topic >= self.next_topic => return Err(damage),
            LogRecord::TopicDeleted { topic } => self.forget(topic),
            LogRecord::TopicLoaded { topic, state } => self.put_back(topic, state)?,
            ref other => {
                if let Some(state) = self.topics.get_mut(&topic) {
                    state.apply(other, seq, offset)?;
                } else if let Some(state) = self.topic_mut(topic) {
                    state.apply(other, seq, offset)?;
                } else if self.has_topic(topic) {
                    return Err(LogInconsistencyError::Stored { topic });
                }
                self.weigh_record(other);
            }
        }
        Ok(())
    }
}

/// Builds the id list of a [`LogRecord::Acked`] that acknowledges the whole entries at `positions`.
pub fn whole_ids(
    positions: impl IntoIterator<Item = Position>,
) -> BorrowedOrOwnedList<'static, AckedId<'static>> {
    BorrowedOrOwnedList::Owned(positions.into_iter().map(AckedId::whole).collect())
}

#[cfg(test)]
mod tests;
