//! Classifies a stored entry: messages, or an entry that no client may see.

use vela_codec::entry::Entry;
use vela_codec::hot::{MetadataView, entry_hash_min};

use super::sticky::key_hash;
use crate::base::chunk::Chunk;
use crate::commit::CommitLog;
use crate::context::EngineContext;
use vela_log::sorted::REMOVED;
use vela_log::{LogEntryReadResult, Position, SequentialReadHint, TopicState};

/// The classification of a stored entry for dispatch, based on its metadata.
#[derive(Copy, Clone)]
pub(crate) enum EntryContentKind {
    /// The entry holds messages, or a chunk of one.
    Messages(EntryMessageInfo),
    /// Not a message. Dispatch acknowledges, logs and counts it.
    Hidden(NonMessageEntryKind),
}

/// The metadata of the messages in an entry.
#[derive(Copy, Clone, Debug)]
pub(crate) struct EntryMessageInfo {
    /// The number of messages, at least one.
    pub(crate) count: u32,
    /// The entry is a batch, even if of one message.
    pub(crate) batch: bool,
    /// Set if the entry is a chunk.
    pub(crate) chunk: Option<Chunk>,
    /// The hash of the message key, if the caller requested it.
    pub(crate) key_hash: u32,
    /// The delivery time, in milliseconds since the Unix epoch.
    pub(crate) deliver_at: Option<u64>,
}

/// Why an entry is not a message.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum NonMessageEntryKind {
    /// A marker entry, which the Pulsar protocol reserves for brokers.
    Marker,
    /// The metadata is malformed. Such a SEND is refused, so the entry is from an older log, or damaged.
    Unreadable,
    /// The entry was damaged, and `vela repair` or an admin call has replaced it with an empty
    /// entry.
    GivenUp,
    /// A background rewrite of the storage files has removed the entry after all subscriptions had
    /// acknowledged it.
    Removed,
}

impl NonMessageEntryKind {
    /// Returns whether skipping the entry loses a message that consumers should have received.
    pub(crate) fn is_loss(self) -> bool {
        matches!(
            self,
            NonMessageEntryKind::Unreadable | NonMessageEntryKind::GivenUp
        )
    }

    /// Logs and counts a skipped entry. An entry emptied by a repair is not logged if it `follows`
    /// another skipped entry, because one lost file produces many of them.
    pub(crate) fn report(
        self,
        cx: &mut EngineContext,
        topic: &str,
        sub: &str,
        position: Position,
        follows: bool,
    ) {
        cx.counters.entries_hidden += u64::from(self != NonMessageEntryKind::Removed);
        match self {
            NonMessageEntryKind::Marker => {
                tracing::debug!(topic, subscription = sub, %position, "a marker is not delivered");
            }
            NonMessageEntryKind::Removed => {}
            NonMessageEntryKind::GivenUp if follows => {}
            NonMessageEntryKind::GivenUp => {
                tracing::warn!(topic, subscription = sub, %position, "an entry is not delivered: `vela repair` or an admin call has given it up");
            }
            NonMessageEntryKind::Unreadable => {
                tracing::warn!(topic, subscription = sub, %position, "an entry is not delivered: its metadata cannot be read");
            }
        }
    }
}

/// The kind of hash by which a dispatcher routes an entry.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum DispatchHashKind {
    Nothing,
    Key,
    /// The hash of the entry bucket (a range of key hashes, PIP-486) for which the producer built
    /// the batch, or the key hash if there is none.
    Bucket,
}

/// Parses the metadata that dispatch needs from a stored entry.
///
/// Every function that receives the parsed metadata here is inlined, because a real call would make
/// the parser store all fields.
pub(crate) fn content(data: &[u8], hashed: DispatchHashKind) -> EntryContentKind {
    let Some(encoded) = Entry::parse(data).ok().and_then(|entry| entry.metadata) else {
        return EntryContentKind::Hidden(match data {
            [] => NonMessageEntryKind::GivenUp,
            REMOVED => NonMessageEntryKind::Removed,
            _ => NonMessageEntryKind::Unreadable,
        });
    };
    let Ok(metadata) = MetadataView::parse_inline(encoded) else {
        return EntryContentKind::Hidden(NonMessageEntryKind::Unreadable);
    };
    if metadata.marker_type.is_some() {
        return EntryContentKind::Hidden(NonMessageEntryKind::Marker);
    }
    let count = metadata.num_messages_in_batch;
    let known_hash = match hashed {
        DispatchHashKind::Nothing => Some(0),
        DispatchHashKind::Key => None,
        DispatchHashKind::Bucket => entry_hash_min(encoded),
    };
    EntryContentKind::Messages(EntryMessageInfo {
        count: count.unwrap_or(1).max(1) as u32,
        batch: count.is_some(),
        // A chunk is parsed again, so that other entries do not pay for its fields.
        chunk: metadata.uuid.and_then(|_| Chunk::of_entry(data)),
        key_hash: known_hash.unwrap_or_else(|| key_hash(&metadata)),
        deliver_at: metadata
            .deliver_at_time
            .and_then(|at| u64::try_from(at).ok()),
    })
}

/// The delivery time of a stored entry, if it has one.
pub(crate) fn delivery_time(data: &[u8]) -> Option<u64> {
    match content(data, DispatchHashKind::Nothing) {
        EntryContentKind::Messages(content) => content.deliver_at.filter(|at| *at > 0),
        EntryContentKind::Hidden(_) => None,
    }
}

/// Returns the number of messages in a stored entry, at least one.
pub(crate) fn stored_messages(data: &[u8]) -> u32 {
    match content(data, DispatchHashKind::Nothing) {
        EntryContentKind::Messages(content) => content.count,
        EntryContentKind::Hidden(_) => 1,
    }
}

/// The batch size of a stored entry, if it is in memory and a batch.
pub(crate) fn stored_batch_size(
    state: &TopicState,
    commits: &mut CommitLog,
    position: Position,
) -> Option<u32> {
    let hint = &mut SequentialReadHint::default();
    match commits
        .log
        .read_entry(&state.ledgers, state.id, position, hint)
    {
        LogEntryReadResult::Entry(data) => match content(&data, DispatchHashKind::Nothing) {
            EntryContentKind::Messages(content) => Some(content.count),
            EntryContentKind::Hidden(_) => None,
        },
        _ => None,
    }
}
