//! The last message of a topic. Markers do not count: no consumer receives one, so a reader would wait for it for ever.

use vela_codec::entry::Entry;
use vela_log::sorted::REMOVED;
use vela_log::{LogEntryReadResult, Position};

use super::{CORRUPT, PendingReadStatus, READS_PER_ROUND};
use crate::admin::AdminResponse;
use crate::base::chunk::Chunk;
use crate::base::error_code;
use crate::base::ledgers::entry_before;
use crate::topic::commands::ConsumerAndRequestId;
use crate::topic::{Topic, TopicContext};
use crate::wire::reply;

/// The entries at the end of the log that were found to be markers, so that they are not read again.
#[derive(Copy, Clone, Debug)]
pub(crate) struct TrailingMarkerEntryRange {
    /// The entry before the first of the trailing markers; [`Position::EARLIEST`] if there is none.
    after: Position,
    /// The last marker.
    through: Position,
}

/// The result of a search for the last message.
enum LastMessageResult {
    /// The position of the last message's entry, and its batch size if it is a batch.
    At(Position, Option<i32>),
    /// The log has no message.
    None,
    Waiting,
    /// An entry is damaged.
    Corrupt,
}

/// Searches backwards from the last readable entry for the topic's last message. After waiting for
/// a disk read, the next call continues where this one stopped.
fn find(topic: &mut Topic, cx: &mut TopicContext<'_>) -> LastMessageResult {
    let known = topic.markers.as_deref().copied();
    let mut at = topic.last_readable();
    let mut reads = 0..READS_PER_ROUND;
    let found = loop {
        if reads.next().is_none() {
            topic.mark_dirty(cx.dirty);
            break LastMessageResult::Waiting;
        }
        if let Some(TrailingMarkerEntryRange { after, through }) = known
            && after < at
            && at <= through
        {
            at = after;
        }
        if let Some(aborted) = topic.state.aborted(at) {
            at = entry_before(&topic.state.ledgers, *aborted.start());
            continue;
        }
        // The readable position can be entry -1 if an open transaction starts a ledger. Continue in
        // the previous ledger.
        if at.entry < 0 && at < topic.confirmed && at != Position::EARLIEST {
            at = entry_before(&topic.state.ledgers, at);
            continue;
        }
        if !topic.state.ledgers.contains(at) {
            break LastMessageResult::None;
        }
        let data = match topic.read(cx.commits, at) {
            LogEntryReadResult::Entry(data) => data,
            LogEntryReadResult::Miss => break LastMessageResult::Waiting,
            LogEntryReadResult::Gone => break LastMessageResult::At(at, None),
            LogEntryReadResult::Corrupt => break LastMessageResult::Corrupt,
        };
        let metadata = Entry::parse(&data)
            .ok()
            .and_then(|entry| entry.metadata_view())
            .unwrap_or_default();
        let is_inner = Chunk::of(&metadata).is_some_and(|it| !it.is_last());
        // An empty entry is a damaged one that `vela repair` has discarded.
        if !is_inner && metadata.marker_type.is_none() && !data.is_empty() && data != REMOVED {
            break LastMessageResult::At(at, metadata.num_messages_in_batch);
        }
        at = entry_before(&topic.state.ledgers, at);
    };
    let (after, through) = (at, topic.last_readable());
    topic.markers =
        (after < through).then(|| Box::new(TrailingMarkerEntryRange { after, through }));
    found
}

/// Returns the last message id for the admin API, or `None` while the search waits for a read.
pub(super) fn for_admin(topic: &mut Topic, cx: &mut TopicContext<'_>) -> Option<AdminResponse> {
    let (position, batch) = match find(topic, cx) {
        LastMessageResult::At(position, batch) => (position, batch),
        LastMessageResult::None => {
            let current = topic.state.ledgers.current();
            (
                current.map_or(topic.confirmed, |ledger| Position::new(ledger.id, -1)),
                None,
            )
        }
        LastMessageResult::Waiting => return None,
        LastMessageResult::Corrupt => return Some(AdminResponse::Failed(CORRUPT.into())),
    };
    Some(AdminResponse::Id { position, batch })
}

/// Answers GET_LAST_MESSAGE_ID. The subscription may have been deleted meanwhile.
pub(super) fn answer_client(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    request: ConsumerAndRequestId,
    reads_compacted: bool,
) -> PendingReadStatus {
    // A reader leaves a scalable topic's sealed segment once it has read the last message, so wait
    // until open transactions can no longer change the answer.
    let is_reader = topic
        .subs
        .find(request.sub)
        .is_some_and(|it| it.cursor.is_none());
    if is_reader
        && topic.last_readable() < topic.confirmed
        && topic.terminated
        && cx.engine.metadata.is_scalable(&topic.name)
    {
        return PendingReadStatus::Waiting;
    }
    let view = topic.view().copied().filter(|_| reads_compacted);
    // A compacted view that covers the whole topic answers without a read.
    let found = match view.is_some() && !topic.has_uncompacted(topic.last_readable()) {
        true => LastMessageResult::None,
        false => find(topic, cx),
    };
    let (last, batch) = match found {
        LastMessageResult::At(position, batch) => (position, batch),
        // Clients recognize from the entry id that the topic has no message.
        LastMessageResult::None => (Position::EARLIEST, None),
        LastMessageResult::Waiting => return PendingReadStatus::Waiting,
        LastMessageResult::Corrupt => {
            request.fail(
                cx.engine,
                error_code::FAILED_CALL,
                "the last entry cannot be read",
            );
            return PendingReadStatus::Done;
        }
    };
    let (last, batch_index) = match view {
        Some(view) if !topic.has_uncompacted(last) => (view.last, view.last_index),
        _ => (last, batch.map_or(-1, |count| count.max(1) - 1)),
    };
    // The client compares this with the last message id to see whether there is more to read.
    let mark_delete = match (topic.subs.find(request.sub), view) {
        (None, _) => Position::EARLIEST,
        // The end of the compacted view may lie in a deleted ledger. A reader at the end of the
        // topic stands at that entry, as on any topic: with an inclusive start the client then
        // reads it.
        (Some(sub), Some(_)) if last.entry >= 0 => sub.view_mark_delete(&topic.state).min(last),
        (Some(sub), Some(_)) => sub.view_mark_delete(&topic.state),
        // For clients, a cursor before everything stands just before the first existing entry.
        (Some(sub), None) => match (sub.mark_delete(&topic.state), topic.state.ledgers.first()) {
            (mark_delete, Some(first)) if mark_delete.ledger < 0 => first.before(),
            (mark_delete, _) => mark_delete,
        },
    };
    let command = reply::last_message_id(
        request.id,
        last,
        topic.name.partition(),
        batch_index,
        mark_delete,
    );
    cx.engine.reply(request.client.session, command);
    PendingReadStatus::Done
}
