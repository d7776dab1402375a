//! Every record kind of the log, in one binary format.
//!
//! A record is a kind byte and fixed little-endian fields; text and lists carry a 32-bit length. A kind this version
//! does not know is [`Malformed`], so an older broker refuses a newer log instead of misreading it. The payload of an
//! entry (or the value of a property) is the last field, without a length: the frame around a record has its end. So a
//! record is written as a small head, and a payload that is copied once.

use std::ops::Deref;

use super::sequences::SequenceId;
use super::{Feature, Position};

mod encoding;
mod entry;
#[cfg(test)]
mod tests;

pub use entry::{ENTRY_HEAD, SEQUENCED_HEAD, entry_data, entry_head, entry_of, sequenced_head};

/// A topic's number in its shard: unique, rising, never reused.
pub type TopicId = u32;
/// A cursor's number in its topic: unique, rising, never reused.
pub type CursorId = u32;

/// One change of a shard's state.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Record<'a> {
    /// A topic exists from here on.
    TopicCreated {
        /// The new topic.
        topic: TopicId,
        /// The topic's full name.
        name: &'a str,
        /// Wall clock, milliseconds since 1970.
        created_ms: u64,
    },
    /// A topic is deleted with all its contents.
    TopicDeleted {
        /// The topic.
        topic: TopicId,
    },
    /// A ledger begins; the one before is closed.
    LedgerOpened {
        /// The topic.
        topic: TopicId,
        /// The new ledger's id, above all ids before it in this topic.
        ledger: i64,
        /// Wall clock, milliseconds since 1970.
        opened_ms: u64,
    },
    /// One entry of the open ledger.
    Entry {
        /// The topic.
        topic: TopicId,
        /// The open ledger.
        ledger: i64,
        /// The entry's number, the next one of the ledger.
        entry: i64,
        /// The entry as published.
        data: &'a [u8],
    },
    /// One entry of the open ledger, of a topic with deduplication.
    Sequenced {
        /// The topic.
        topic: TopicId,
        /// The open ledger.
        ledger: i64,
        /// The entry's number, the next one of the ledger.
        entry: i64,
        /// The producer of the entry.
        producer: SequenceId,
        /// The entry's highest sequence id.
        highest: i64,
        /// The entry as published.
        data: &'a [u8],
    },
    /// A copy of an entry, made by a repair, or by the segment cleaning of formats 2 and 3. The entry is read here
    /// from now on.
    Moved {
        /// The topic.
        topic: TopicId,
        /// The entry.
        at: Position,
        /// The entry as published.
        data: &'a [u8],
    },
    /// Deduplication tracks a producer from here on.
    SequenceOpened {
        /// The topic.
        topic: TopicId,
        /// The new number.
        producer: SequenceId,
        /// The producer's name.
        name: &'a str,
    },
    /// The following entries of a replicator come from this ledger of its source cluster. Their `highest` is the
    /// entry's number in that ledger.
    SourceLedger {
        /// The topic.
        topic: TopicId,
        /// The replicator's number.
        producer: SequenceId,
        /// The ledger's id in the source cluster.
        ledger: i64,
    },
    /// Deduplication stops tracking a producer.
    SequenceClosed {
        /// The topic.
        topic: TopicId,
        /// The producer's number.
        producer: SequenceId,
    },
    /// A durable cursor exists from here on.
    CursorCreated {
        /// The topic.
        topic: TopicId,
        /// The new cursor.
        cursor: CursorId,
        /// The subscription's name.
        name: &'a str,
        /// Everything up to here counts as acknowledged.
        mark_delete: Position,
        /// The subscription's properties.
        properties: List<'a, (&'a str, &'a str)>,
    },
    /// A cursor is deleted.
    CursorDeleted {
        /// The topic.
        topic: TopicId,
        /// The cursor.
        cursor: CursorId,
    },
    /// Entries, or batch indexes of entries, were acknowledged one by one.
    Acked {
        /// The topic.
        topic: TopicId,
        /// The cursor.
        cursor: CursorId,
        /// The acknowledged ids.
        ids: List<'a, AckedId<'a>>,
    },
    /// Everything up to a position was acknowledged.
    MarkDeleted {
        /// The topic.
        topic: TopicId,
        /// The cursor.
        cursor: CursorId,
        /// The last entry acknowledged, whole if `ack_set` is empty.
        to: Position,
        /// The batch indexes of entry `to` that are still unacknowledged (bit 1).
        ack_set: List<'a, i64>,
    },
    /// The cursor was set to a position (seek, expiry, skip).
    CursorReset {
        /// The topic.
        topic: TopicId,
        /// The cursor.
        cursor: CursorId,
        /// The new mark-delete position.
        to: Position,
        /// The batch indexes of the next entry that are to be delivered (bit 1); empty means all.
        ack_set_of_next: List<'a, i64>,
    },
    /// Entries are to be delivered again.
    Redelivered {
        /// The topic.
        topic: TopicId,
        /// The cursor.
        cursor: CursorId,
        /// The entries, each with its new redelivery count.
        counts: List<'a, (Position, u32)>,
    },
    /// Closed ledgers up to an id were removed.
    Trimmed {
        /// The topic.
        topic: TopicId,
        /// The last ledger removed.
        through_ledger: i64,
    },
    /// The first entries of the oldest ledger were removed, see [`Ledgers::trim_entries`](crate::Ledgers::trim_entries).
    EntriesTrimmed {
        /// The topic.
        topic: TopicId,
        /// No later entry was removed.
        through: Position,
    },
    /// The shard's tables have changed. The record is about no single topic.
    Tables {
        /// An encoded [`Change`](crate::sorted::Change).
        change: &'a [u8],
    },
    /// The shard's catalogs have changed. The record is about no single topic.
    Catalogs {
        /// An encoded [`CatalogChange`](crate::catalog::CatalogChange).
        change: &'a [u8],
    },
    /// A stored topic is in the log again, and no longer live in its catalog.
    TopicLoaded {
        /// The topic.
        topic: TopicId,
        /// Its [whole state](crate::idle::IdleTopic::encoded_state), or a [part](crate::idle::parts) of that.
        state: &'a [u8],
    },
    /// The topic is terminated: it takes no more entries.
    Terminated {
        /// The topic.
        topic: TopicId,
        /// The topic's last position.
        at: Position,
    },
    /// The topic's transactions have changed.
    Transaction {
        /// The topic.
        topic: TopicId,
        /// An encoded [`Change`](crate::transactions::Change).
        change: &'a [u8],
    },
    /// A small named value of the topic. An empty value removes it.
    TopicProperty {
        /// The topic.
        topic: TopicId,
        /// The property's name.
        key: &'a str,
        /// The property's value.
        value: &'a [u8],
    },
}

impl Record<'_> {
    /// What a shard's format must allow for this record; `None` if every format has it. A new kind needs a feature.
    pub const fn feature(&self) -> Option<Feature> {
        match self {
            Self::Catalogs { .. } | Self::TopicLoaded { .. } => Some(Feature::Catalogs),
            Self::Redelivered { .. } => Some(Feature::RedeliveryCounts),
            Self::TopicCreated { .. }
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
pub enum List<'a, T> {
    /// To be written.
    Borrowed(&'a [T]),
    /// Was read.
    Owned(Vec<T>),
}

impl<T> Deref for List<'_, T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        match self {
            Self::Borrowed(items) => items,
            Self::Owned(items) => items,
        }
    }
}

impl<T: PartialEq> PartialEq for List<'_, T> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl<T: Eq> Eq for List<'_, T> {}

impl<T> From<Vec<T>> for List<'_, T> {
    fn from(items: Vec<T>) -> Self {
        Self::Owned(items)
    }
}

impl<'a, T> From<&'a [T]> for List<'a, T> {
    fn from(items: &'a [T]) -> Self {
        Self::Borrowed(items)
    }
}

/// One id of [`Record::Acked`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct AckedId<'a> {
    /// The entry.
    pub position: Position,
    /// The batch indexes that are still unacknowledged (bit 1); empty acknowledges the whole entry.
    pub ack_set: List<'a, i64>,
    /// Messages in the entry, if they are known and `ack_set` is not empty.
    pub batch_size: Option<u32>,
}

impl AckedId<'_> {
    /// A whole entry.
    pub const fn whole(position: Position) -> Self {
        Self {
            position,
            ack_set: List::Borrowed(&[]),
            batch_size: None,
        }
    }
}

/// Bytes that are not a record of this version.
#[derive(Copy, Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Malformed {
    /// The kind byte is unknown.
    #[error(
        "record kind {0} is unknown to this version: the log was written by a newer version, or is damaged"
    )]
    UnknownKind(u8),
    /// The bytes end before the record does.
    #[error("the record ends too early")]
    Short,
    /// Bytes follow after the record's end.
    #[error("{0} bytes follow after the record's end")]
    Trailing(usize),
    /// Text is not UTF-8.
    #[error("text of the record is not UTF-8")]
    NotText,
    /// The magic number or version of a checkpoint is unknown.
    #[error("not a checkpoint of this version (format {0})")]
    Version(u32),
    /// The checksum does not match the bytes.
    #[error("checksum mismatch: stored {stored:#010x}, computed {computed:#010x}")]
    Checksum {
        /// As stored.
        stored: u32,
        /// As computed.
        computed: u32,
    },
    /// Fields contradict each other.
    #[error("inconsistent: {0}")]
    Inconsistent(&'static str),
}

/// The name in a [`Record::TopicCreated`]. Of any other record only the first byte is read.
#[inline]
pub fn created_topic(body: &[u8]) -> Option<&str> {
    body.first()
        .filter(|kind| **kind == encoding::TOPIC_CREATED)?;
    match Record::decode(body) {
        Ok(Record::TopicCreated { name, .. }) => Some(name),
        _ => None,
    }
}

impl<'a> Record<'a> {
    /// The topic this record is about; 0 for [`Record::Tables`] and [`Record::Catalogs`].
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
            | Self::TopicProperty { topic, .. } => topic,
            Self::Catalogs { .. } | Self::Tables { .. } => 0,
        }
    }
}
