//! Handles admin API requests for one topic. Creating and deleting the topic is left to its shard.

pub(crate) mod diagnosis;
mod keepers;
pub(crate) mod metrics;
pub(super) mod preconditions;
pub(crate) mod properties;
mod refused;
pub(super) mod stats;
pub(super) mod subscriptions;

use vela_base::invariant::broken;
use vela_log::Position;

use super::consume::cursor;
use super::ledgers::roll_policy;
use super::lifetime::{offload, retention, unclaimed};
use super::produce::{heritage, package, terminate};
use super::reads::view_id::{self, ViewIdCheck};
use super::reads::{self, AdminReadRequest, PendingReadRequest, TimeSearchPurpose, unreadable};
use super::replication::target;
use super::{Topic, TopicContext, compaction, segment, transactions};
use crate::admin::{
    AdminResponder, AdminResponse, CompactionStatus, SubscriptionRequest, TopicRequest,
};
use crate::subscription::roles;

/// Returns whether a request is about entries or cursors, and whether it changes the topic.
fn demands(request: &TopicRequest) -> (bool, bool) {
    match request {
        TopicRequest::Check(request) => demands(request),
        TopicRequest::Clients
        | TopicRequest::Define(_)
        | TopicRequest::Delete { .. }
        | TopicRequest::Stats { .. }
        | TopicRequest::InternalStats
        | TopicRequest::Usage
        | TopicRequest::Heritage(_)
        | TopicRequest::CompareTargets
        | TopicRequest::Subscriptions
        | TopicRequest::Transaction(_)
        | TopicRequest::Properties => (false, false),
        TopicRequest::Unload
        | TopicRequest::Terminate
        | TopicRequest::Truncate
        | TopicRequest::Trim
        | TopicRequest::SetProperties(_) => (false, true),
        TopicRequest::LastMessageId
        | TopicRequest::BacklogSize(_)
        | TopicRequest::CompactionStatus
        | TopicRequest::OffloadStatus
        | TopicRequest::MessageIdByTime(_)
        | TopicRequest::Examine { .. }
        | TopicRequest::Entry(_)
        | TopicRequest::Entries(..) => (true, false),
        TopicRequest::ClearBacklog
        | TopicRequest::Compact
        | TopicRequest::Evict(_)
        | TopicRequest::Inherit(_)
        | TopicRequest::StorePart { .. }
        | TopicRequest::Offload(_)
        | TopicRequest::Unreadable(_)
        | TopicRequest::ExpireAll { .. } => (true, true),
        TopicRequest::Subscription { request, .. } => match request {
            SubscriptionRequest::Properties => (false, false),
            SubscriptionRequest::IsReplicated => (true, false),
            SubscriptionRequest::Delete { .. } => (false, true),
            SubscriptionRequest::Create { .. }
            | SubscriptionRequest::Skip(_)
            | SubscriptionRequest::SkipAll
            | SubscriptionRequest::SkipIds(_)
            | SubscriptionRequest::ResetToTime(_)
            | SubscriptionRequest::ResetTo(_)
            | SubscriptionRequest::ExpireBefore(_)
            | SubscriptionRequest::ExpireTo(_)
            | SubscriptionRequest::Peek(_)
            | SubscriptionRequest::Analyze(_)
            | SubscriptionRequest::Scheduled { .. }
            | SubscriptionRequest::SetReplicated(_)
            | SubscriptionRequest::SetProperties(_) => (true, true),
        },
    }
}

/// Returns the error response if the topic rejects the request.
pub(crate) fn refusal(topic: &Topic, request: &TopicRequest) -> Option<AdminResponse> {
    let (request, (needs_log, changes)) = (request.subject(), demands(request));
    if matches!(request, TopicRequest::Delete { .. }) && transactions::is_coordinator(topic) {
        return Some(AdminResponse::NotAllowed(format!(
            "topic {} stores transaction outcomes",
            topic.name
        )));
    }
    if matches!(request, TopicRequest::Delete { force: false }) && topic.client_counts() != (0, 0) {
        return Some(client_counts(topic));
    }
    if needs_log && !topic.is_persistent() {
        return Some(AdminResponse::NotAllowed(format!(
            "topic {} is non-persistent: it keeps nothing",
            topic.name
        )));
    }
    topic
        .deletion_refusal()
        .filter(|_| changes)
        .map(AdminResponse::Conflict)
}

/// Handles an admin request that the topic has not [rejected](refusal).
pub(crate) fn handle(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    mut request: TopicRequest,
) {
    // An operator may act on the backlog that the answer shows, for example by stopping the machine.
    cx.commits.hasten_acks();
    if view_id::is_needed(topic, &mut request) {
        let verify = AdminReadRequest::Verify(ViewIdCheck::new(request));
        return read(topic, cx, responder, verify);
    }
    check_and_carry_out(topic, cx, responder, request)
}

/// Handles an admin request whose [`ViewIdCheck`] has ended.
pub(super) fn handle_verified(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    request: TopicRequest,
) {
    // The topic's deletion may have begun while the request waited.
    match refusal(topic, &request) {
        Some(refusal) => cx.engine.answer(responder, refusal),
        None => check_and_carry_out(topic, cx, responder, request),
    }
}

fn check_and_carry_out(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    request: TopicRequest,
) {
    match preconditions::refusal(topic, cx, &request) {
        Some(refusal) => preconditions::refuse(topic, cx, responder, &request, refusal),
        None => carry_out(topic, cx, responder, request),
    }
}

fn carry_out(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    request: TopicRequest,
) {
    let answer = match request {
        TopicRequest::Check(_) => AdminResponse::Done,
        TopicRequest::Clients => client_counts(topic),
        TopicRequest::Stats { oldest: true } if topic.is_persistent() => {
            return read(topic, cx, responder, stats::oldest_entries(topic));
        }
        TopicRequest::Stats { .. } => AdminResponse::Stats(Box::new(stats::of_topic(topic, cx))),
        TopicRequest::InternalStats => {
            AdminResponse::Internal(Box::new(stats::internal(topic, cx)))
        }
        TopicRequest::Usage => AdminResponse::Usage(segment::usage(topic, cx)),
        TopicRequest::Heritage(from) => return heritage::report(topic, cx, responder, from),
        TopicRequest::Inherit(it) => return heritage::inherit(topic, cx, responder, *it),
        TopicRequest::StorePart { number, data } => {
            return package::store_part(topic, cx, responder, number, &data);
        }
        TopicRequest::CompareTargets => return target::compare(topic, cx, responder),
        TopicRequest::Subscriptions => AdminResponse::Names(subscriptions::names(topic)),
        TopicRequest::Properties => AdminResponse::Properties(properties::of(&topic.state)),
        TopicRequest::BacklogSize(after) => {
            AdminResponse::Size(topic.state.ledgers.bytes_between(after, topic.confirmed))
        }
        TopicRequest::CompactionStatus => return compaction_status(topic, cx, responder),
        TopicRequest::Offload(before) => {
            offload::request(topic, cx.commits, cx.engine, cx.now, before)
        }
        TopicRequest::OffloadStatus => {
            AdminResponse::Offload(offload::status(topic, &cx.commits.offload))
        }
        TopicRequest::Compact => return compact(topic, cx, responder),
        TopicRequest::Transaction(request) => {
            return transactions::handle(topic, cx, responder, request);
        }
        TopicRequest::Terminate => return terminate::terminate(topic, cx, responder),
        TopicRequest::Truncate => return truncate(topic, cx, responder),
        TopicRequest::Trim => return trim(topic, cx, responder),
        TopicRequest::Evict(bytes) => AdminResponse::Size(unclaimed::evict(topic, cx, bytes)),
        TopicRequest::SetProperties(changes) => {
            return properties::set(topic, cx, responder, &changes);
        }
        TopicRequest::ClearBacklog => return subscriptions::clear_backlogs(topic, cx, responder),
        TopicRequest::ExpireAll { before_ms } => {
            return subscriptions::expire_before(topic, cx, responder, None, before_ms);
        }
        TopicRequest::Subscription { name, request } => {
            return subscriptions::handle(topic, cx, responder, name, request);
        }
        TopicRequest::LastMessageId => return last_message_id(topic, cx, responder),
        TopicRequest::MessageIdByTime(time) => {
            return reads::find_time(topic, cx, time, TimeSearchPurpose::MessageId(responder));
        }
        TopicRequest::Examine { earliest, number } => {
            return read_entry(topic, cx, responder, nth_entry(topic, earliest, number));
        }
        TopicRequest::Unreadable(it) => return unreadable::begin(topic, cx, responder, it),
        TopicRequest::Entry(at) => return entry_at(topic, cx, responder, at),
        TopicRequest::Entries(at, count) => return entries_at(topic, cx, responder, at, count),
        TopicRequest::Define(_) | TopicRequest::Delete { .. } | TopicRequest::Unload => {
            misrouted(topic, &request)
        }
    };
    cx.engine.answer(responder, answer);
}

fn client_counts(topic: &Topic) -> AdminResponse {
    let (producers, consumers) = topic.client_counts();
    AdminResponse::Clients {
        producers,
        consumers,
    }
}

/// Reports a request that the topic's shard should have handled.
fn misrouted(topic: &Topic, request: &TopicRequest) -> AdminResponse {
    broken!("{request:?} of {} is its shard's to handle", topic.name);
    let why = "the request was not handled; the broker's own log names the cause";
    AdminResponse::Failed(why.into())
}

fn read(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    what: AdminReadRequest,
) {
    reads::push(topic, cx, PendingReadRequest::Admin(responder, what));
}

fn read_entry(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    position: Option<Position>,
) {
    match position {
        Some(position) => read(topic, cx, responder, AdminReadRequest::Entry(position)),
        None => cx.engine.answer(responder, AdminResponse::NoMessage),
    }
}

fn entry_at(topic: &mut Topic, cx: &mut TopicContext<'_>, responder: AdminResponder, at: Position) {
    let (ledgers, last) = (&topic.state.ledgers, topic.confirmed);
    let exists = at <= last && ledgers.contains(at);
    if !exists
        && ledgers
            .ledgers()
            .any(|each| each.id == at.ledger && !(0..each.trimmed.entries).contains(&at.entry))
    {
        let text = format!(
            "LastConfirmedEntry is {last} when reading entry {}",
            at.entry
        );
        return cx.engine.answer(responder, AdminResponse::Failed(text));
    }
    read_entry(topic, cx, responder, exists.then_some(at));
}

fn entries_at(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    at: Position,
    count: u16,
) {
    read(topic, cx, responder, AdminReadRequest::Entries(at, count));
}

fn last_message_id(topic: &mut Topic, cx: &mut TopicContext<'_>, responder: AdminResponder) {
    read(topic, cx, responder, AdminReadRequest::LastMessageId);
}

fn compact(topic: &mut Topic, cx: &mut TopicContext<'_>, responder: AdminResponder) {
    let answer = compaction::start(topic, cx);
    topic.answer_after_commit(cx, responder, answer);
}

/// Responds with the compaction status. Success is reported only after the switch to the new
/// compacted view is committed; any other status is reported immediately, even if the log is stuck.
fn compaction_status(topic: &mut Topic, cx: &mut TopicContext<'_>, responder: AdminResponder) {
    let status = compaction::status(topic);
    match status == CompactionStatus::Succeeded {
        true => topic.answer_after_commit(cx, responder, AdminResponse::Compaction(status)),
        false => cx
            .engine
            .answer(responder, AdminResponse::Compaction(status)),
    }
}

/// Returns the n-th visible entry from the start or the end of the topic, counted from 1.
fn nth_entry(topic: &Topic, earliest: bool, number: u64) -> Option<Position> {
    let entries = topic.visible_entries();
    let number = number.max(1).min(entries);
    let rank = if earliest {
        number.checked_sub(1)?
    } else {
        entries - number
    };
    topic.position_at(rank).filter(|at| *at <= topic.confirmed)
}

/// Applies retention now.
fn trim(topic: &mut Topic, cx: &mut TopicContext<'_>, responder: AdminResponder) {
    topic.apply_limits(cx);
    retention::roll_and_trim(topic, cx);
    let is_due = topic
        .state
        .ledgers
        .should_roll(&roll_policy(cx.engine), cx.now.wall_ms);
    let answer = match is_due && topic.state.terminated.is_none() {
        true => AdminResponse::Crowded(format!(
            "the newest ledger of topic {} is due to be closed and could not be; try again",
            topic.name
        )),
        false => AdminResponse::Done,
    };
    topic.answer_after_commit(cx, responder, answer);
}

/// Deletes all entries. The current ledger is closed now, and deleted when all its entries are committed.
fn truncate(topic: &mut Topic, cx: &mut TopicContext<'_>, responder: AdminResponder) {
    if !topic.is_persistent() {
        return cx.engine.answer(responder, AdminResponse::Done);
    }
    if super::uploads::is_any_incomplete(topic, cx.now.ms) {
        let text = format!(
            "topic {} was not truncated: a producer is uploading a chunked message; try again",
            topic.name
        );
        return cx.engine.answer(responder, AdminResponse::Conflict(text));
    }
    let last = topic.state.ledgers.last().unwrap_or(topic.confirmed);
    if topic
        .state
        .ledgers
        .current()
        .is_some_and(|ledger| ledger.entries > 0)
        && let Err((_, why)) = topic.roll(cx.commits, cx.now)
    {
        let text = format!("topic {} was not truncated: {why}", topic.name);
        return cx.engine.answer(responder, AdminResponse::Crowded(text));
    }
    read(topic, cx, responder, AdminReadRequest::Truncate(last));
}

/// Completes a truncation once the entries up to `last` are committed and their ledgers are closed.
pub(super) fn finish_truncation(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    last: Position,
) {
    compaction::discard_view(topic, cx);
    super::replicated_subscriptions::discarding(topic, cx, last);
    // Readers are moved too, as in Pulsar.
    for sub in topic.subs.keys(roles::any) {
        cursor::advance(topic, cx, sub, last);
    }
    if let Some(through_ledger) = topic.state.ledgers.last_trimmable_ledger(last) {
        topic.delete_ledgers(cx.commits, through_ledger);
    }
    topic.answer_after_commit(cx, responder, AdminResponse::Done);
}
