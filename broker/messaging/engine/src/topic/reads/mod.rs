//! A topic's operations, other than dispatch, that need entries which may not be in memory.
//!
//! A [`PendingReadRequest`] is polled whenever its topic is, and advances as far as the blocks in memory
//! allow. A cache miss requests the block from disk, and the shard polls the topic again when a
//! block arrives.

mod backlog;
mod by_age;
mod by_time;
mod excerpt_seek;
mod last_message;
mod look_ahead;
mod skip;
mod stored;
pub(super) mod unreadable;
pub(super) mod view_id;

use std::collections::BTreeMap;

use vela_log::Position;
use vela_proto::ServerError;

pub(super) use self::backlog::BacklogScanState;
pub(super) use self::by_age::BacklogAgeSearchState;
use self::by_time::PublishTimeSearchState;
pub(super) use self::by_time::publish_time;
pub(super) use self::last_message::TrailingMarkerEntryRange;
pub(super) use self::look_ahead::DelayedEntryCountTask;
pub(super) use self::skip::SkipByIdRequest;
use super::admin::{self, subscriptions};
use super::commands::ConsumerAndRequestId;
use super::consume::cursor;
use super::lifetime::{expiry, quota};
use super::{Topic, TopicContext, replicated_subscriptions};
use crate::admin::{AdminResponder, AdminResponse, CursorResetTarget};
use crate::base::error_code;
use crate::commit::BROKEN;
use crate::limits::RunningJobGuard;
use crate::message::ProducerConsumerEvent;

/// Maximum number of client requests that may wait for disk reads in one topic. More are refused.
const MAX_CLIENT_READS: usize = 1000;
/// Maximum number of admin API requests that may wait for reads in one topic.
const MAX_ADMIN_READS: usize = 256;
/// Number of entries that a search reads before yielding to other topics.
const READS_PER_ROUND: usize = 1024;
const CORRUPT: &str = "the stored entry cannot be read; the broker's own log says which";

pub(super) enum PendingReadRequest {
    /// GET_LAST_MESSAGE_ID, and whether the consumer reads the compacted view. A shard move may
    /// close the consumer meanwhile.
    LastMessageId(ConsumerAndRequestId, bool),
    /// A SEEK whose ack set refers to a batch filtered by a selector.
    SeekInExcerpt(ConsumerAndRequestId, Position, Vec<i64>),
    /// A search for the first entry of a publish time.
    FindTime(PublishTimeSearchState, TimeSearchPurpose),
    /// A request of the admin API.
    Admin(AdminResponder, AdminReadRequest),
    /// The search for messages that the TTL has expired.
    Ttl(
        BacklogAgeSearchState,
        #[expect(dead_code, reason = "held for its count")] RunningJobGuard,
    ),
    /// A check of the backlog quotas, with its search for old entries if a quota limits the
    /// backlog's age.
    Quota(Option<(BacklogAgeSearchState, RunningJobGuard)>),
    /// The reads needed to apply and send the updates that replicated subscriptions exchange with
    /// other clusters.
    Updates,
}

/// The operation that continues when a search by publish time completes.
pub(super) enum TimeSearchPurpose {
    /// A consumer's SEEK to a publish time.
    Seek(ConsumerAndRequestId),
    /// A SUBSCRIBE that starts a given number of seconds in the past.
    Rollback(ConsumerAndRequestId),
    /// An admin API request for the message id at a time.
    MessageId(AdminResponder),
    /// An admin API request to reset the named subscription to a time.
    Reset(AdminResponder, String),
}

/// An admin API request that needs to read entries.
pub(super) enum AdminReadRequest {
    LastMessageId,
    Entry(Position),
    Entries(Position, u16),
    Backlog(Box<BacklogScanState>),
    LookAhead(Box<DelayedEntryCountTask>),
    Skip(Box<SkipByIdRequest>),
    Unreadable(Box<unreadable::UnreadableEntryScanStep>),
    /// The statistics, with the publish time of the first entry of each backlog: its position, and the time once read.
    Stats(BTreeMap<String, (Position, Option<u64>)>),
    /// Expires the old entries at the start of one subscription's backlog, or of all backlogs.
    Expire(BacklogAgeSearchState, Option<String>),
    /// Resets a subscription to a message, whose batch size has to be read.
    Reset(String, CursorResetTarget),
    /// A request that is handled once its message id is verified.
    Verify(Box<view_id::ViewIdCheck>),
    /// A truncation, which waits until this entry is committed.
    Truncate(Position),
}

/// Whether a pending read has finished.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(super) enum PendingReadStatus {
    Done,
    /// The read waits for a log block from disk, or has yielded and scheduled the topic to be
    /// polled again.
    Waiting,
}

/// Why pending reads are cancelled.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(super) enum ReadCancelReason {
    Deleted,
    Moving,
}

impl PendingReadRequest {
    fn is_from_client(&self) -> bool {
        match self {
            Self::LastMessageId(..)
            | Self::SeekInExcerpt(..)
            | Self::FindTime(_, TimeSearchPurpose::Seek(_) | TimeSearchPurpose::Rollback(_)) => {
                true
            }
            Self::FindTime(_, TimeSearchPurpose::MessageId(_) | TimeSearchPurpose::Reset(..))
            | Self::Admin(..)
            | Self::Ttl(..)
            | Self::Quota(_)
            | Self::Updates => false,
        }
    }

    /// Returns whether a client or the admin API is waiting for this read.
    pub(super) fn is_request(&self) -> bool {
        match self {
            Self::LastMessageId(..)
            | Self::SeekInExcerpt(..)
            | Self::FindTime(..)
            | Self::Admin(..) => true,
            Self::Ttl(..) | Self::Quota(_) | Self::Updates => false,
        }
    }
}

pub(super) fn is_full_for_clients(topic: &Topic) -> bool {
    let reads = topic.reads.iter().filter(|read| read.is_from_client());
    reads.count() >= MAX_CLIENT_READS
}

/// Adds a pending read, which is first polled before the current event loop iteration ends. Rejects
/// an admin API request if too many are pending.
pub(super) fn push(topic: &mut Topic, cx: &mut TopicContext<'_>, read: PendingReadRequest) {
    let is_admin = |read: &&PendingReadRequest| read.is_request() && !read.is_from_client();
    match read {
        PendingReadRequest::Admin(responder, _)
        | PendingReadRequest::FindTime(
            _,
            TimeSearchPurpose::MessageId(responder) | TimeSearchPurpose::Reset(responder, _),
        ) if topic.reads.iter().filter(is_admin).count() >= MAX_ADMIN_READS => {
            let text = format!(
                "{MAX_ADMIN_READS} requests of topic {} wait for reads; try again",
                topic.name
            );
            cx.engine.answer(responder, AdminResponse::Crowded(text));
        }
        read => {
            topic.reads.push(read);
            topic.mark_dirty(cx.dirty);
        }
    }
}

/// Begins a search for the first entry published at `time` or later.
pub(super) fn find_time(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    time: u64,
    then: TimeSearchPurpose,
) {
    let search = PublishTimeSearchState::new(topic, time);
    push(topic, cx, PendingReadRequest::FindTime(search, then));
}

/// Handles a GET_LAST_MESSAGE_ID command.
pub(super) fn last_message_id(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    request: ConsumerAndRequestId,
) {
    if !topic.is_persistent() {
        // Respond with the same error as Pulsar 5.0.1.
        let text = "Failed to recover Transaction Buffer.";
        request.fail(cx.engine, ServerError::UnknownError, text);
    } else if is_full_for_clients(topic) {
        let text = format!(
            "{MAX_CLIENT_READS} requests of topic {} wait for reads; try again",
            topic.name
        );
        request.fail(cx.engine, error_code::TEMPORARY, text);
    } else {
        let compacted = topic.subs[request.sub].reads_compacted();
        push(
            topic,
            cx,
            PendingReadRequest::LastMessageId(request, compacted),
        );
    }
}

/// Advances every pending read as far as the log blocks in memory allow.
pub(super) fn poll(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    for read in std::mem::take(&mut topic.reads) {
        if let Some(waiting) = poll_one(topic, cx, read) {
            topic.reads.push(waiting);
            cx.commits.readers.insert(topic.key);
        }
    }
}

/// Advances one pending read, and returns it if it is not finished.
fn poll_one(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    mut read: PendingReadRequest,
) -> Option<PendingReadRequest> {
    let progress = match read {
        PendingReadRequest::Admin(responder, what) => {
            return poll_admin(topic, cx, responder, what);
        }
        PendingReadRequest::FindTime(mut search, then) => {
            let Some(to) = search.poll(topic, cx) else {
                return Some(PendingReadRequest::FindTime(search, then));
            };
            found(topic, cx, to, then);
            return None;
        }
        PendingReadRequest::LastMessageId(request, compacted) => {
            last_message::answer_client(topic, cx, request, compacted)
        }
        PendingReadRequest::SeekInExcerpt(request, at, ref ack_set) => {
            excerpt_seek::poll(topic, cx, request, at, ack_set)
        }
        PendingReadRequest::Ttl(ref mut search, _) => expiry::poll(topic, cx, search),
        PendingReadRequest::Quota(ref mut search) => quota::poll(topic, cx, search),
        PendingReadRequest::Updates => replicated_subscriptions::read_on(topic, cx),
    };
    (progress == PendingReadStatus::Waiting).then_some(read)
}

/// Completes a search by publish time. All entries up to `to` were published before the target
/// time.
fn found(topic: &mut Topic, cx: &mut TopicContext<'_>, to: Position, then: TimeSearchPurpose) {
    match then {
        TimeSearchPurpose::Seek(request) | TimeSearchPurpose::Rollback(request)
            if topic.subs.find(request.sub).is_none() =>
        {
            let text = "The subscription was deleted during the search for its position";
            let error = match then {
                TimeSearchPurpose::Seek(_) => error_code::NO_CONSUMER,
                _ => error_code::TEMPORARY,
            };
            fail_search(topic, cx, &then, request, (error, text));
        }
        TimeSearchPurpose::Seek(request) => {
            cursor::finish_seek(topic, cx, request.sub, to, &[]);
            topic.respond_after_commit(cx, request.done());
        }
        TimeSearchPurpose::Rollback(request) => {
            cursor::finish_seek(topic, cx, request.sub, to, &[]);
            let (client, request_id) = (request.client, request.id);
            topic.notify_after_commit(
                cx,
                client,
                ProducerConsumerEvent::ConsumerOpened { request_id },
            );
        }
        TimeSearchPurpose::MessageId(responder) => {
            // `to` is just before the entry that was found, in the log or in the compacted view.
            let (position, batch) = (Position::new(to.ledger, to.entry + 1), None);
            cx.engine
                .answer(responder, AdminResponse::Id { position, batch });
        }
        TimeSearchPurpose::Reset(responder, name) => {
            subscriptions::reset(topic, cx, responder, &name, to, &[])
        }
    }
}

/// Fails a client's search by publish time, and ends the seek of its subscription.
fn fail_search(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    then: &TimeSearchPurpose,
    request: ConsumerAndRequestId,
    (error, text): (ServerError, &str),
) {
    if topic.subs.find(request.sub).is_some() {
        cursor::end_seek(topic, cx, request.sub);
    }
    if !matches!(then, TimeSearchPurpose::Rollback(_)) {
        return request.fail(cx.engine, error, text);
    }
    let refused = ProducerConsumerEvent::ConsumerRefused {
        request_id: request.id,
        error,
        message: text.into(),
    };
    cx.clients.refuse_with(cx.engine, request.client, refused);
}

fn poll_admin(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    mut what: AdminReadRequest,
) -> Option<PendingReadRequest> {
    let answer = match &mut what {
        AdminReadRequest::LastMessageId => last_message::for_admin(topic, cx),
        AdminReadRequest::Entry(position) => stored::entry(topic, cx, *position),
        AdminReadRequest::Entries(first, count) => stored::entries(topic, cx, *first, *count),
        AdminReadRequest::Backlog(scan) => scan.poll(topic, cx),
        AdminReadRequest::LookAhead(count) => count.poll(topic, cx),
        AdminReadRequest::Skip(skip) => match skip.poll(topic, cx) {
            None => None,
            Some(answer) => {
                topic.answer_after_commit(cx, responder, answer);
                return None;
            }
        },
        AdminReadRequest::Unreadable(step) => match step.poll(topic, cx) {
            PendingReadStatus::Waiting => None,
            PendingReadStatus::Done => {
                step.finish(topic, cx, responder);
                return None;
            }
        },
        AdminReadRequest::Stats(oldest) => admin::stats::with_oldest(topic, cx, oldest),
        AdminReadRequest::Expire(search, only) => match search.poll(topic, cx) {
            PendingReadStatus::Waiting => None,
            PendingReadStatus::Done => {
                let to = search.old.unwrap_or(Position::EARLIEST);
                subscriptions::expire(topic, cx, responder, only.as_deref(), to);
                return None;
            }
        },
        AdminReadRequest::Reset(name, target) => match subscriptions::locate(topic, cx, *target) {
            None => None,
            Some(Err(too_large)) => Some(AdminResponse::TooLarge(too_large)),
            Some(Ok((to, ack_set))) => {
                subscriptions::reset(topic, cx, responder, name, to, &ack_set);
                return None;
            }
        },
        AdminReadRequest::Verify(check) => match check.poll(topic, cx) {
            false => None,
            true => {
                admin::handle_verified(topic, cx, responder, check.request.clone());
                return None;
            }
        },
        AdminReadRequest::Truncate(last) if *last <= topic.confirmed => {
            admin::finish_truncation(topic, cx, responder, *last);
            return None;
        }
        AdminReadRequest::Truncate(_) => cx
            .commits
            .is_broken()
            .then(|| AdminResponse::Failed(BROKEN.into())),
    };
    let Some(answer) = answer else {
        return Some(PendingReadRequest::Admin(responder, what));
    };
    cx.engine.answer(responder, answer);
    None
}

/// Fails the pending reads of a topic whose shard is about to move. GET_LAST_MESSAGE_ID continues,
/// because the Python client treats its failure as the end of the topic.
pub(super) fn begin_drain(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    let goes_on =
        |read: &mut PendingReadRequest| matches!(read, PendingReadRequest::LastMessageId(..));
    let kept: Vec<_> = topic.reads.extract_if(.., goes_on).collect();
    cancel(topic, cx, ReadCancelReason::Moving);
    topic.reads.extend(kept);
}

/// Fails all pending reads.
pub(super) fn cancel(topic: &mut Topic, cx: &mut TopicContext<'_>, why: ReadCancelReason) {
    let (error, text) = match why {
        ReadCancelReason::Deleted => (ServerError::TopicNotFound, "The topic was deleted"),
        ReadCancelReason::Moving => (error_code::TEMPORARY, "The topic is moving; try again"),
    };
    for read in std::mem::take(&mut topic.reads) {
        match read {
            PendingReadRequest::LastMessageId(request, _)
            | PendingReadRequest::SeekInExcerpt(request, ..) => {
                request.fail(cx.engine, error, text)
            }
            PendingReadRequest::FindTime(
                _,
                then @ (TimeSearchPurpose::Seek(request) | TimeSearchPurpose::Rollback(request)),
            ) => {
                fail_search(topic, cx, &then, request, (error, text));
            }
            PendingReadRequest::Admin(responder, _)
            | PendingReadRequest::FindTime(
                _,
                TimeSearchPurpose::MessageId(responder) | TimeSearchPurpose::Reset(responder, _),
            ) => {
                let answer = match why {
                    ReadCancelReason::Deleted => AdminResponse::NoTopic,
                    ReadCancelReason::Moving => AdminResponse::Crowded(text.into()),
                };
                cx.engine.answer(responder, answer);
            }
            PendingReadRequest::Ttl(..)
            | PendingReadRequest::Quota(_)
            | PendingReadRequest::Updates => {}
        }
    }
}
