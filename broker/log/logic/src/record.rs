//! The record types of the log, and their binary format.
//!
//! A record is a kind byte followed by fixed little-endian fields; strings and lists have a 32-bit
//! length prefix. An unknown kind is [`RecordDecodeError`], so an older broker rejects a newer log instead
//! of misreading it. The payload of an entry (or the value of an attribute) is the last field and has
//! no length, because the enclosing frame gives its end. A record is therefore written as a small
//! header plus a payload that is copied only once.

use std::ops::Deref;

use super::sequences::DedupProducerId;
use super::{Feature, Position};

mod encoding;
mod entry;
#[cfg(test)]
mod tests;

pub use entry::{ENTRY_HEAD, SEQUENCED_HEAD, entry_data, entry_head, entry_of, sequenced_head};

/// A topic's id within its shard. Ids increase and are never reused.
pub type TopicId = u32;
/// A cursor's id within its topic. Ids increase and are never reused.
pub type CursorId = u32;

/// A log record, which describes one change to a shard's state.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum LogRecord<'a> {
    /// A topic was created.
    TopicCreated {
        /// The id of the new topic.
        topic: TopicId,
        /// The topic's full name.
        name: &'a str,
        /// Creation time, in milliseconds since the Unix epoch.
        created_ms: u64,
    },
    /// A topic is deleted with all its contents.
    TopicDeleted {
        /// The id of the deleted topic.
        topic: TopicId,
    },
    /// A new ledger was opened, which closes the previous ledger.
    LedgerOpened {
        /// The id of the topic that owns the ledger.
        topic: TopicId,
        /// The new ledger's id, above all ids before it in this topic.
        ledger: i64,
        /// The time at which the ledger was opened, in milliseconds since the Unix epoch.
        opened_ms: u64,
    },
    /// An entry was appended to the topic's open ledger.
    Entry {
        /// The id of the entry's topic.
        topic: TopicId,
        /// The id of the open ledger.
        ledger: i64,
        /// The entry id, which must be the next one in the ledger.
        entry: i64,
        /// The entry's bytes as published.
        data: &'a [u8],
    },
    /// An entry was appended to the open ledger of a topic with deduplication.
    Sequenced {
        /// The id of the entry's topic.
        topic: TopicId,
        /// The id of the open ledger.
        ledger: i64,
        /// The entry id, which must be the next one in the ledger.
        entry: i64,
        /// The id of the entry's producer in the topic's deduplication state.
        producer: DedupProducerId,
        /// The entry's highest sequence id.
        highest: i64,
        /// The entry's bytes as published.
        data: &'a [u8],
    },
    /// A copy of an existing entry, written by a repair or, in storage formats 2 and 3, to free a
    /// mostly obsolete log segment. The entry is read from this record from now on.
    Moved {
        /// The id of the entry's topic.
        topic: TopicId,
        /// The position of the copied entry.
        at: Position,
        /// The entry's bytes as published.
        data: &'a [u8],
    },
    /// Deduplication starts tracking a producer.
    SequenceOpened {
        /// The id of the producer's topic.
        topic: TopicId,
        /// The id assigned to the producer in the topic's deduplication state.
        producer: DedupProducerId,
        /// The producer's name.
        name: &'a str,
    },
    /// The following entries from a geo-replicator come from this ledger of its source cluster. In
    /// their records, the `highest` field holds the entry id in that ledger instead of a sequence
    /// id. With ledger -1, the record makes another producer's sequence ids begin again.
    SourceLedger {
        /// The id of the replicated topic.
        topic: TopicId,
        /// The replicator's producer id in the topic's deduplication state.
        producer: DedupProducerId,
        /// The ledger's id in the source cluster.
        ledger: i64,
    },
    /// Deduplication stops tracking a producer.
    SequenceClosed {
        /// The id of the producer's topic.
        topic: TopicId,
        /// The producer's id in the topic's deduplication state.
        producer: DedupProducerId,
    },
    /// A durable cursor was created.
    CursorCreated {
        /// The id of the cursor's topic.
        topic: TopicId,
        /// The id of the new cursor.
        cursor: CursorId,
        /// The subscription's name.
        name: &'a str,
        /// The initial mark-delete position. All entries up to it count as acknowledged.
        mark_delete: Position,
        /// The subscription's properties.
        properties: BorrowedOrOwnedList<'a, (&'a str, &'a str)>,
    },
    /// A cursor is deleted.
    CursorDeleted {
        /// The id of the cursor's topic.
        topic: TopicId,
        /// The id of the deleted cursor.
        cursor: CursorId,
    },
    /// Entries, or batch indexes of entries, were acknowledged individually.
    Acked {
        /// The id of the cursor's topic.
        topic: TopicId,
        /// The id of the acknowledging cursor.
        cursor: CursorId,
        /// The acknowledged message ids.
        ids: BorrowedOrOwnedList<'a, AckedId<'a>>,
    },
    /// All entries up to a position were acknowledged cumulatively.
    MarkDeleted {
        /// The id of the cursor's topic.
        topic: TopicId,
        /// The id of the acknowledging cursor.
        cursor: CursorId,
        /// The last acknowledged entry. It is fully acknowledged if `ack_set` is empty.
        to: Position,
        /// A bitset of the batch indexes of entry `to` that are still unacknowledged.
        ack_set: BorrowedOrOwnedList<'a, i64>,
    },
    /// The cursor was set to a position (seek, expiry, skip).
    CursorReset {
        /// The id of the cursor's topic.
        topic: TopicId,
        /// The id of the cursor that was reset.
        cursor: CursorId,
        /// The new mark-delete position.
        to: Position,
        /// A bitset of the batch indexes of the next entry that remain to be delivered. Empty means
        /// all of them.
        ack_set_of_next: BorrowedOrOwnedList<'a, i64>,
    },
    /// The redelivery counts of some entries have changed.
    Redelivered {
        /// The id of the cursor's topic.
        topic: TopicId,
        /// The id of the cursor whose entries are redelivered.
        cursor: CursorId,
        /// The entries, each with its new redelivery count.
        counts: BorrowedOrOwnedList<'a, (Position, u32)>,
    },
    /// Closed ledgers up to an id were removed.
    Trimmed {
        /// The id of the trimmed topic.
        topic: TopicId,
        /// The id of the last ledger that was removed.
        through_ledger: i64,
    },
    /// The first entries of the oldest ledger were removed, see [`TopicLedgerList::trim_entries`](crate::TopicLedgerList::trim_entries).
    EntriesTrimmed {
        /// The id of the trimmed topic.
        topic: TopicId,
        /// Upper bound of the removed entries: no entry after this position was removed.
        through: Position,
    },
    /// The shard's list of sorted tables has changed. This record does not belong to a single
    /// topic.
    Tables {
        /// An encoded [`SortedTablesChange`](crate::sorted::SortedTablesChange).
        change: &'a [u8],
    },
    /// The shard's list of catalog files, which store the states of idle topics, has changed. This
    /// record does not belong to a single topic.
    Catalogs {
        /// An encoded [`IdleTopicCatalogListChange`](crate::catalog::IdleTopicCatalogListChange).
        change: &'a [u8],
    },
    /// An idle topic was loaded from the catalog file that stored its state. The state is in the
    /// log again, and the file's copy is obsolete.
    TopicLoaded {
        /// The id of the loaded topic.
        topic: TopicId,
        /// The topic's [encoded state](crate::idle::IdleTopic::encoded_state), or one
        /// [part](crate::idle::parts) of it.
        state: &'a [u8],
    },
    /// The topic was terminated, and accepts no more entries.
    Terminated {
        /// The id of the terminated topic.
        topic: TopicId,
        /// The topic's last position.
        at: Position,
    },
    /// The topic's state of Pulsar transactions has changed.
    Transaction {
        /// The id of the affected topic.
        topic: TopicId,
        /// An encoded [`TxnStateChange`](crate::transactions::TxnStateChange).
        change: &'a [u8],
    },
    /// An attribute of the topic, of a producer or of a subscription has changed.
    Attribute {
        /// The id of the affected topic.
        topic: TopicId,
        /// An encoded [`Attribute`](crate::attributes::Attribute).
        change: &'a [u8],
    },
    /// The same in formats up to 11.
    TopicProperty {
        /// The id of the affected topic.
        topic: TopicId,
        /// The attribute's name.
        key: &'a str,
        /// The attribute's value; empty if it is removed.
        value: &'a [u8],
    },
}

impl LogRecord<'_> {
    /// Returns the storage format feature that this record requires, or `None` if all written
    /// formats support it. Every new record kind needs a feature.
    pub const fn feature(&self) -> Option<Feature> {
        match self {
            Self::Attribute { .. } => Some(Feature::Attributes),
            Self::TopicCreated { .. }
            | Self::Catalogs { .. }
            | Self::TopicLoaded { .. }
            | Self::Redelivered { .. }
            | Self::TopicDeleted { .. }
            | Self::LedgerOpened { .. }
            | Self::Entry { .. }
            | Self::Sequenced { .. }
            | Self::Moved { .. }
            | Self::SequenceOpened { .. }
            | Self::SourceLedger { .. }
            | Self::SequenceClosed { .. }
            | Self::CursorCreated { .. }
            | Self::CursorDeleted { .. }
            | Self::Acked { .. }
            | Self::MarkDeleted { .. }
            | Self::CursorReset { .. }
            | Self::Trimmed { .. }
            | Self::EntriesTrimmed { .. }
            | Self::Tables { .. }
            | Self::Terminated { .. }
            | Self::Transaction { .. }
            | Self::TopicProperty { .. } => None,
        }
    }
}

/// A list that is borrowed when a record is written and owned when it was read. (A `Cow` of a slice would tie the
/// lifetimes of everything in a record together.)
#[derive(Clone, Debug)]
pub enum BorrowedOrOwnedList<'a, T> {
    /// A borrowed list, used when encoding a record.
    Borrowed(&'a [T]),
    /// An owned list, produced by decoding a record.
    Owned(Vec<T>),
}

impl<T> Deref for BorrowedOrOwnedList<'_, T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        match self {
            Self::Borrowed(items) => items,
            Self::Owned(items) => items,
        }
    }
}

impl<T: PartialEq> PartialEq for BorrowedOrOwnedList<'_, T> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl<T: Eq> Eq for BorrowedOrOwnedList<'_, T> {}

impl<T> From<Vec<T>> for BorrowedOrOwnedList<'_, T> {
    fn from(items: Vec<T>) -> Self {
        Self::Owned(items)
    }
}

impl<'a, T> From<&'a [T]> for BorrowedOrOwnedList<'a, T> {
    fn from(items: &'a [T]) -> Self {
        Self::Borrowed(items)
    }
}

/// One acknowledged message id in a [`LogRecord::Acked`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct AckedId<'a> {
    /// The position of the acknowledged entry.
    pub position: Position,
    /// A bitset of the batch indexes that are still unacknowledged. Empty if the whole entry is
    /// acknowledged.
    pub ack_set: BorrowedOrOwnedList<'a, i64>,
    /// The number of messages in the entry, if it is known and `ack_set` is not empty.
    pub batch_size: Option<u32>,
}

impl AckedId<'_> {
    /// Returns an id that acknowledges the whole entry at `position`.
    pub const fn whole(position: Position) -> Self {
        Self {
            position,
            ack_set: BorrowedOrOwnedList::Borrowed(&[]),
            batch_size: None,
        }
    }
}

/// An error from decoding a log record or a checkpoint.
#[derive(Copy, Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum RecordDecodeError {
    /// The kind byte is unknown.
    #[error(
        "record kind {0} is unknown to this version: the log was written by a newer version, or is damaged"
    )]
    UnknownKind(u8),
    /// The bytes end before the record does.
    #[error("the record ends too early")]
    Short,
    /// The given number of unexpected bytes follows the end of the record.
    #[error("{0} bytes follow after the record's end")]
    Trailing(usize),
    /// A string field is not valid UTF-8.
    #[error("text of the record is not UTF-8")]
    NotText,
    /// The magic number or version of a checkpoint is unknown.
    #[error("not a checkpoint of this version (format {0})")]
    Version(u32),
    /// The checksum does not match the bytes.
    #[error("checksum mismatch: stored {stored:#010x}, computed {computed:#010x}")]
    Checksum {
        /// The checksum stored with the data.
        stored: u32,
        /// The checksum computed from the data.
        computed: u32,
    },
    /// An attribute's number or name is unknown.
    #[error(
        "an attribute of a topic is unknown to this version: it was written by a newer version, or is damaged"
    )]
    UnknownAttribute,
    /// An attribute's value does not have the form of its type.
    #[error("the value of an attribute of a topic cannot be read")]
    UnreadableAttribute,
    /// Fields contradict each other.
    #[error("inconsistent: {0}")]
    Inconsistent(&'static str),
}

/// Returns the topic name if `body` is a [`LogRecord::TopicCreated`]. For any other record, only the
/// first byte is read.
#[inline]
pub fn created_topic(body: &[u8]) -> Option<&str> {
    body.first()
        .filter(|kind| **kind == encoding::TOPIC_CREATED)?;
    match LogRecord::decode(body) {
        Ok(LogRecord::TopicCreated { name, .. }) => Some(name),
        _ => None,
    }
}

impl<'a> LogRecord<'a> {
    /// Returns the id of the topic that this record applies to, or 0 for [`LogRecord::Tables`] and
    /// [`LogRecord::Catalogs`].
    pub fn topic(&self) -> TopicId {
        match *self {
            Self::TopicCreated { topic, .. }
            | Self::TopicDeleted { topic }
            | Self::LedgerOpened { topic, .. }
            | Self::Entry { topic, .. }
            | Self::Sequenced { topic, .. }
            | Self::Moved { topic, .. }
            | Self::SequenceOpened { topic, .. }
            | Self::SourceLedger { topic, .. }
            | Self::SequenceClosed { topic, .. }
            | Self::CursorCreated { topic, .. }
            | Self::CursorDeleted { topic, .. }
            | Self::Acked { topic, .. }
            | Self::MarkDeleted { topic, .. }
            | Self::CursorReset { topic, .. }
            | Self::Redelivered { topic, .. }
            | Self::Trimmed { topic, .. }
            | Self::EntriesTrimmed { topic, .. }
            | Self::TopicLoaded { topic, .. }
            | Self::Terminated { topic, .. }
            | Self::Transaction { topic, .. }
            | Self::Attribute { topic, .. }
            | Self::TopicProperty { topic, .. } => topic,
            Self::Catalogs { .. } | Self::Tables { .. } => 0,
        }
    }
}
