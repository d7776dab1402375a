//! The last message of a topic. Markers and chunks that complete no message do not count: no consumer
//! receives them, so a reader would wait for ever.

use std::ops::Range;
use std::task::{Poll, ready};

use vela_codec::entry::Entry;
use vela_log::sorted::REMOVED;
use vela_log::{LogEntryReadResult, Position};

use super::{CORRUPT, PendingReadStatus, READS_PER_ROUND};
use crate::admin::AdminResponse;
use crate::base::chunk::{Assembly, Chunk, Progress};
use crate::base::error_code;
use crate::base::ledgers::entry_before;
use crate::topic::commands::ConsumerAndRequestId;
use crate::topic::{Topic, TopicContext};
use crate::wire::reply;

/// Maximum size of the entries that are read to check that a last chunk completes a message, in KiB.
/// An entry counts as at least one. Beyond this, the message counts as complete.
const CHECKED_KIB_MAX: usize = 32 << 10;

/// The entries at the end of the log that were found to be no messages, so that they are not read again.
#[derive(Debug)]
pub(crate) struct TrailingMarkerEntryRange {
    /// The entry before the first of them; [`Position::EARLIEST`] if there is none.
    after: Position,
    through: Position,
    check: Option<ChunkCheck>,
}

/// The check that the latest last chunk has its other chunks. It lacks them if a producer has resent
/// only the end of a message.
#[derive(Debug)]
struct ChunkCheck {
    last: Position,
    /// The earliest entry that has been read.
    at: Position,
    assembly: Assembly,
    read_kib: usize,
    is_complete: Option<bool>,
}

impl ChunkCheck {
    /// Continues with at most the given number of `reads`.
    fn poll(
        &mut self,
        topic: &Topic,
        cx: &mut TopicContext<'_>,
        reads: &mut Range<usize>,
    ) -> Poll<bool> {
        loop {
            if let Some(is_complete) = self.is_complete {
                return Poll::Ready(is_complete);
            }
            ready!(reads.next().map_or(Poll::Pending, Poll::Ready));
            let at = entry_before(&topic.state.ledgers, self.at);
            self.is_complete = match topic.read(cx.commits, at) {
                LogEntryReadResult::Miss => return Poll::Pending,
                LogEntryReadResult::Corrupt => Some(true),
                // The compacted view may have the rest.
                LogEntryReadResult::Gone => Some(topic.view().is_some()),
                LogEntryReadResult::Entry(data) => {
                    (self.at, self.read_kib) = (at, self.read_kib + 1 + (data.len() >> 10));
                    let own = Chunk::of_entry(&data).filter(|it| it.uuid == self.assembly.uuid);
                    match own.map_or(Progress::Incomplete, |it| self.assembly.offer(at, it)) {
                        Progress::Incomplete => (self.read_kib > CHECKED_KIB_MAX).then_some(true),
                        progress => Some(progress == Progress::Complete),
                    }
                }
            };
            // Only the verdict is needed.
            (self.assembly.parts, self.assembly.copies) = Default::default();
        }
    }
}

/// Returns whether the entry at `at` is a chunk that ends no complete message.
fn is_stray(
    topic: &Topic,
    cx: &mut TopicContext<'_>,
    (at, chunk): (Position, Option<Chunk>),
    check: &mut Option<ChunkCheck>,
    reads: &mut Range<usize>,
) -> Poll<bool> {
    let Some(chunk) = chunk.filter(|it| it.is_last()) else {
        return Poll::Ready(chunk.is_some());
    };
    check.take_if(|it| it.last != at);
    let check = check.get_or_insert_with(|| ChunkCheck {
        last: at,
        at,
        assembly: Assembly::new(chunk),
        read_kib: 0,
        is_complete: None,
    });
    check.poll(topic, cx, reads).map(|is_complete| !is_complete)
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
    let (known, mut check) =
        (topic.markers.take()).map_or((None, None), |it| (Some((it.after, it.through)), it.check));
    let mut at = topic.last_readable();
    let mut reads = 0..READS_PER_ROUND;
    let found = loop {
        if reads.next().is_none() {
            break LastMessageResult::Waiting;
        }
        if let Some((after, through)) = known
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
        // Reading the last chunk again could push the check's next entry out of the cache.
        let begun = check.as_mut().filter(|it| it.last == at);
        if begun.is_some_and(|it| it.poll(topic, cx, &mut reads).is_pending()) {
            break LastMessageResult::Waiting;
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
        let chunk = Chunk::of(&metadata).filter(|_| metadata.num_messages_in_batch.is_none());
        let Poll::Ready(is_stray) = is_stray(topic, cx, (at, chunk), &mut check, &mut reads) else {
            break LastMessageResult::Waiting;
        };
        // An empty entry is a damaged one that `vela repair` has discarded.
        if !is_stray && metadata.marker_type.is_none() && !data.is_empty() && data != REMOVED {
            break LastMessageResult::At(at, metadata.num_messages_in_batch);
        }
        at = entry_before(&topic.state.ledgers, at);
    };
    if reads.is_empty() {
        topic.mark_dirty(cx.dirty);
    }
    let (after, through) = (at, topic.last_readable());
    topic.markers = (after < through || check.is_some()).then(|| {
        Box::new(TrailingMarkerEntryRange {
            after,
            through,
            check,
        })
    });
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
