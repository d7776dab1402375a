//! Every attribute, by its owner. The numbers and the order of each value's fields are stored.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::slot::{Slot, attributes};
use super::value::{Decoded, Value, value_of_fields};
use crate::fields::{BinaryFieldReader, put_blob};
use crate::sorted::DeliveryTimeKey;
use crate::{Position, RecordDecodeError};

attributes! {
    /// The attributes of a topic.
    TopicAttributes, changed by TopicAttribute {
        /// Whether the topic was created by its first use, and not by an admin.
        1 IsAutomatic is_automatic: bool,
        /// Whether the topic has readers, which are expected back after a restart.
        2 HasReaders has_readers: bool,
        /// Whether a repair has replaced lost entries, or an operator has given entries up.
        3 IsRepaired is_repaired: bool,
        /// Whether a Go consumer has done a seek on a subscription with selectors, and so needs
        /// rising message ids.
        4 HasOrderedIds has_ordered_ids: bool,
        /// The epoch of the latest exclusive producer.
        5 Epoch epoch: Option<u64>,
        /// The compacted view.
        6 View view: Option<StoredView>,
        /// The first and last entry of each range that an operator has given up, in ascending
        /// order. Never empty.
        7 GivenUp given_up: Option<Vec<(Position, Position)>>,
        /// The properties that were set through the admin API.
        8 Property properties: BTreeMap<String, String>,
        /// The last entry that a TTL, a quota or a truncation has discarded. Set once the topic is
        /// replicated.
        9 Discarded discarded: Option<Position>,
        /// Set while acknowledgments are being replicated to or from other clusters. They concern
        /// only entries after this position, and the topic retains those entries.
        10 Unsettled unsettled: Option<Position>,
        /// The state that all replicated subscriptions share.
        11 Replicated replicated: Option<Document>,
        /// The snapshots of replicated subscriptions, by their local position.
        12 Snapshot snapshots: BTreeMap<Position, Document>,
        /// The tombstones of deleted replicated subscriptions, by name.
        13 Tombstone tombstones: BTreeMap<String, Document>,
        /// The chunked messages whose replication was interrupted, by the hash of their uuid.
        14 Interrupted interrupted: BTreeMap<u32, Document>,
        /// The pages that map entries to their positions in other clusters, by their first entry.
        15 Origins origins: BTreeMap<Position, Document>,
    }
}

attributes! {
    /// The attributes of a producer that deduplication tracks.
    ProducerAttributes, changed by ProducerAttribute {
        /// The latest chunk that is not the last of its message.
        1 LastChunk last_chunk: Option<ChunkMark>,
        /// Whether the client has closed the producer. Only for segments of scalable topics.
        2 HasEnded has_ended: bool,
        /// The highest sequence id in the ancestors of a scalable topic's segment.
        3 Inherited inherited: Option<i64>,
        /// The place in the order in which producers have disconnected.
        4 Rank rank: Option<u64>,
        /// For a replicator, the ranges of its source that are stored. Never empty.
        5 Runs runs: Option<Vec<SourceRun>>,
        /// Whether a replicator has resent entries that this cluster had lost.
        6 IsRefilled is_refilled: bool,
        /// The highest sequence id without a delay, while a delayed message has a higher one.
        7 Floor floor: Option<i64>,
        /// The highest sequence id of a delayed message from the Go client.
        8 LastDelayed last_delayed: Option<i64>,
        /// The sequence ids that the producer had skipped when it was closed.
        9 Skipped skipped: Option<SkippedIds>,
        /// The messages at which a producer may begin its sequence ids again. From format 12 on.
        10 FirstMessages first_messages: Option<FirstMessages>,
        /// The first few messages by sequence id, if all of them are known. From format 12 on.
        11 LowestMessages lowest_messages: Option<Vec<MessageDigest>>,
    }
}

attributes! {
    /// The attributes of a durable subscription.
    SubscriptionAttributes, changed by SubscriptionAttribute {
        /// The properties, if they have replaced those with which the cursor was created.
        1 Properties properties: Option<Vec<(String, String)>>,
        /// The position in the compacted view, where that is before the mark-delete position.
        2 ViewPosition view_position: Option<Position>,
        /// Where delayed delivery resumes. It relies on acknowledgments, so a repair deletes it.
        3 Bookmark bookmark: Option<Bookmark>,
        /// The ack sets of compacted entries that the cursor cannot record yet. None is empty.
        4 DeferredAck deferred_acks: BTreeMap<Position, Vec<i64>>,
        /// The entries up to this position were not consumed, although the cursor has passed them.
        5 Unconsumed unconsumed: Option<Position>,
        /// The state of a replicated subscription.
        6 Replicated replicated: Option<Document>,
        /// What a replicator knows about its target.
        7 Target target: Option<Document>,
    }
}

/// A topic's compacted view.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct StoredView {
    /// The ledger that holds the view's entries.
    pub ledger: i64,
    /// The view replaces the topic's entries up to and including this position.
    pub horizon: Position,
    /// The position in the topic of the view's last entry.
    pub last: Position,
    /// The batch index of the last message in that entry, or -1.
    pub last_index: i32,
}

/// A chunk that is not the last of its message. The field names are stored in format 11.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct ChunkMark {
    /// The hash of the message's uuid, and its publish time, because a restarted application may
    /// reuse a uuid.
    pub message: (u32, u64),
    /// The chunk's number in its message.
    pub chunk: i32,
    /// The position that the chunk was about to get.
    pub at: Position,
}

/// A range of one ledger in a source cluster, from which all entries that are to be replicated have
/// been stored here.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct SourceRun {
    /// The source ledger's [stamp](vela_codec::replication), which distinguishes it from other
    /// ledgers with the same id.
    pub stamp: u64,
    /// The first entry.
    pub first: Position,
    /// The id of the last stored entry; less than that of `first` if the range is empty.
    pub last: i64,
}

/// The sequence ids that a producer has not used.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct SkippedIds {
    /// The highest stored sequence id.
    pub highest: i64,
    /// The start and the exclusive end of each range of unused ids, in ascending order.
    pub gaps: Vec<(i64, i64)>,
}

/// Identifies a message by its sequence id and its payload.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct MessageDigest {
    /// The message's sequence id.
    pub sequence_id: i64,
    /// The CRC-32C of its payload.
    pub checksum: u32,
}

/// The first messages of a producer.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct FirstMessages {
    /// The one with the lowest sequence id since the ids began.
    pub lowest: MessageDigest,
    /// The first of the latest connection that has stored any.
    pub latest: MessageDigest,
}

/// A resume point for delayed delivery. Every unacknowledged entry up to `read` is either listed in
/// `open`, or is delayed with a key of `from` or later.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Bookmark {
    /// The earliest delivery time and position of a delayed entry.
    pub from: DeliveryTimeKey,
    /// The last entry that the bookmark covers.
    pub read: Position,
    /// The entries that are due, in ascending order.
    pub open: Vec<Position>,
}

value_of_fields!(StoredView {
    ledger,
    horizon,
    last,
    last_index
});
value_of_fields!(ChunkMark { message, chunk, at });
value_of_fields!(SourceRun { stamp, first, last });
value_of_fields!(SkippedIds { highest, gaps });
value_of_fields!(MessageDigest {
    sequence_id,
    checksum
});
value_of_fields!(FirstMessages { lowest, latest });
value_of_fields!(Bookmark { from, read, open });

/// A JSON text, whose type belongs to the engine's geo-replication.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Document(Arc<[u8]>);

impl Document {
    /// Encodes a value.
    ///
    /// # Errors
    /// If JSON cannot express the value.
    pub fn of(value: &impl Serialize) -> serde_json::Result<Self> {
        serde_json::to_vec(value).map(|it| Self(it.into()))
    }

    pub(super) fn parse(text: &[u8]) -> Decoded<Self> {
        serde_json::from_slice::<serde::de::IgnoredAny>(text)
            .map(|_| Self(text.into()))
            .map_err(|_| RecordDecodeError::UnreadableAttribute)
    }

    /// Returns the text.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl Value for Document {
    fn put(&self, out: &mut Vec<u8>) {
        put_blob(out, &self.0);
    }

    fn take(r: &mut BinaryFieldReader<'_>) -> Decoded<Self> {
        Self::parse(r.blob()?)
    }

    fn encoded_len(&self) -> usize {
        4 + self.0.len()
    }
}
