//! Broker entry metadata (PIP-70): the broker's time and a running index, stored before the bytes
//! that the producer sent.
//!
//! The metadata is a part of the stored entry, so compaction, rewrites of storage files and
//! resharding carry it along, and recovery reads the next index from the entries that it replays.

use bytes::BytesMut;
use vela_codec::FRAME_PADDING;
use vela_codec::entry::{self, Entry};
use vela_proto::BrokerEntryMetadata;

use super::publish::{AcceptedSendOutcome, TOO_LARGE};
use crate::base::time::Now;
use crate::commit::CommitLog;
use crate::compaction::CompactedEntry;
use crate::context::EngineContext;
use crate::message::StaticServerError;
use crate::topic::Topic;
use vela_log::DedupProducerId;

/// Maximum size of broker entry metadata in bytes: magic number, length and two numeric fields.
const METADATA_MAX: usize = 2 + 4 + 2 * 11;

/// Returns the number of messages that consumers see in an entry, or `None` for a marker.
fn messages(data: &[u8]) -> Option<u64> {
    let metadata = Entry::parse(data).ok()?.metadata_view()?;
    let count = metadata.num_messages_in_batch.unwrap_or(1).max(1);
    let count = u64::from(count.unsigned_abs());
    metadata.marker_type.is_none().then_some(count)
}

/// Prepends broker entry metadata to an entry that has none, and appends the entry to the log.
#[inline(never)]
pub(super) fn append(
    topic: &mut Topic,
    commits: &mut CommitLog,
    cx: &EngineContext,
    data: &[u8],
    sequence: Option<(DedupProducerId, i64)>,
    now: Now,
) -> Result<AcceptedSendOutcome, StaticServerError> {
    // The entry must leave enough space that compaction's larger copy of it also fits in the log.
    let room = cx.settings.max_message_size as usize + FRAME_PADDING;
    if CompactedEntry::header_len(0) + METADATA_MAX + data.len() > room {
        return Err(TOO_LARGE);
    }
    let interceptors = cx.settings.broker_entry_metadata;
    let count = interceptors.index.then(|| messages(data)).flatten();
    let metadata = BrokerEntryMetadata {
        broker_timestamp: interceptors.timestamp.then_some(now.wall_ms),
        // For a batch, the index is that of its last message.
        index: count.map(|count| topic.state.next_index.saturating_add(count - 1)),
    };
    let mut whole = BytesMut::with_capacity(METADATA_MAX + data.len());
    entry::write_broker_metadata(&metadata, &mut whole);
    whole.extend_from_slice(data);
    let stored = topic.append(commits, &whole, sequence)?;
    let state = topic.state.change(&mut commits.checkpoint);
    state.follow_index(&whole);
    Ok(stored)
}
