//! Requests of the admin API about subscriptions: create, delete, skip, reset, expire, peek.

use vela_log::{LogEntryReadResult, Position};

use super::preconditions::{busy, replay_refusal};
use super::{read, read_entry};
use crate::admin::{AdminResponder, AdminResponse, CursorResetTarget, SubscriptionRequest};
use crate::base::keys::SubscriptionKey;
use crate::subscription::content::stored_messages;
use crate::subscription::{Subscription, roles};
use crate::topic::consume::cursor::{self, ConsumerDisconnectReason};
use crate::topic::consume::selectors;
use crate::topic::reads::{
    self, AdminReadRequest, BacklogAgeSearchState, BacklogScanState, DelayedEntryCountTask,
    SkipByIdRequest, TimeSearchPurpose,
};
use crate::topic::{Topic, TopicContext, replicated_subscriptions, uploads};

/// Largest batch size for which a cursor can be reset to a position inside the batch; equal to the
/// maximum number of bits in a client's ack set.
const WITHIN_MAX: u32 = 64 * 1024;

/// Returns the names of the topic's subscriptions, excluding replicators.
pub(super) fn names(topic: &Topic) -> Vec<String> {
    let all = topic.sub_names.iter();
    let shown = all.filter(|(_, key)| roles::visible(topic.subs[**key].role));
    shown.map(|(name, _)| name.clone()).collect()
}

/// Handles a request about the subscription of this name, once its preconditions are met.
pub(super) fn handle(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    name: String,
    request: SubscriptionRequest,
) {
    let key = match (topic.sub_names.get(&name), &request) {
        (Some(key), _) => *key,
        (None, SubscriptionRequest::Create { at, properties, .. }) => {
            return create(topic, cx, responder, name, *at, properties);
        }
        // As in Pulsar, a peek creates the subscription.
        (None, SubscriptionRequest::Peek(_)) => {
            topic.create_durable(cx, &name, Position::EARLIEST, &[])
        }
        (None, _) => return cx.engine.answer(responder, AdminResponse::NoSubscription),
    };
    handle_existing(topic, cx, responder, (key, name), request);
}

fn handle_existing(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    (key, name): (SubscriptionKey, String),
    request: SubscriptionRequest,
) {
    match request {
        SubscriptionRequest::Create { .. } => {
            return topic.answer_after_commit(cx, responder, AdminResponse::Exists);
        }
        SubscriptionRequest::Properties => {
            return cx.engine.answer(responder, properties_of(topic, key));
        }
        SubscriptionRequest::IsReplicated => {
            let on = replicated_subscriptions::is_replicated(&topic.state, &topic.subs[key]);
            return cx.engine.answer(responder, AdminResponse::Replicated(on));
        }
        SubscriptionRequest::SetReplicated(on) => {
            let answer = replicated_subscriptions::set_replicated(topic, cx, key, on);
            return topic.answer_after_commit(cx, responder, answer);
        }
        SubscriptionRequest::Peek(number) => {
            return read_entry(topic, cx, responder, nth_unacked(topic, key, number));
        }
        SubscriptionRequest::Analyze(from) => {
            let scan = AdminReadRequest::Backlog(BacklogScanState::new(cx, key, from));
            return read(topic, cx, responder, scan);
        }
        SubscriptionRequest::Scheduled { bounds_ms, next } => {
            return look_ahead(topic, cx, responder, key, bounds_ms, next);
        }
        SubscriptionRequest::ResetToTime(time) => {
            return reads::find_time(topic, cx, time, TimeSearchPurpose::Reset(responder, name));
        }
        SubscriptionRequest::ResetTo(target) => {
            return read(topic, cx, responder, AdminReadRequest::Reset(name, target));
        }
        SubscriptionRequest::ExpireBefore(time) => {
            return expire_before(topic, cx, responder, Some(name), time);
        }
        SubscriptionRequest::Delete { .. } => {
            topic.disconnect_consumers(cx, key, None, ConsumerDisconnectReason::End);
            topic.delete_subscription(cx, key);
        }
        SubscriptionRequest::SetProperties(properties) => {
            return set_properties(topic, cx, responder, key, &properties);
        }
        SubscriptionRequest::SkipIds(ids) => {
            let skip = SkipByIdRequest::new(topic, cx, key, ids);
            return read(topic, cx, responder, AdminReadRequest::Skip(skip));
        }
        SubscriptionRequest::Skip(0) => {
            crate::topic::replication::target::dismiss_gap(topic, cx, key)
        }
        SubscriptionRequest::Skip(count) => {
            let to = nth_unacked(topic, key, count).unwrap_or(topic.confirmed);
            let to = uploads::stop_before(topic, to, cx.now.ms);
            cursor::consuming(topic, cx, key, |topic, cx| cursor::skip(topic, cx, key, to));
            if let Some(rest) = SkipByIdRequest::for_cut_messages(topic, cx, key, to) {
                return read(topic, cx, responder, AdminReadRequest::Skip(rest));
            }
        }
        SubscriptionRequest::SkipAll => skip_all(topic, cx, key),
        SubscriptionRequest::ExpireTo(target) => expire_to(topic, cx, key, target),
    }
    topic.answer_after_commit(cx, responder, AdminResponse::Done);
}

fn skip_all(topic: &mut Topic, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
    let to = uploads::stop_before(topic, Position::LATEST, cx.now.ms);
    cursor::consuming(topic, cx, key, |topic, cx| {
        cursor::advance(topic, cx, key, to)
    });
}

fn look_ahead(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    key: SubscriptionKey,
    bounds_ms: Vec<u64>,
    next: u32,
) {
    match DelayedEntryCountTask::new(topic, cx, key, bounds_ms, next as usize) {
        Ok(count) => read(topic, cx, responder, AdminReadRequest::LookAhead(count)),
        Err(text) => cx.engine.answer(responder, AdminResponse::TooLarge(text)),
    }
}

fn properties_of(topic: &Topic, key: SubscriptionKey) -> AdminResponse {
    let properties = topic.subs[key].properties(&topic.state);
    AdminResponse::Properties(properties.into_iter().collect())
}

fn set_properties(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    key: SubscriptionKey,
    properties: &[(String, String)],
) {
    match selectors::set_properties(topic, cx, key, properties) {
        Ok(()) => topic.answer_after_commit(cx, responder, AdminResponse::Done),
        Err(text) => cx.engine.answer(responder, AdminResponse::Conflict(text)),
    }
}

fn expire_to(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    target: CursorResetTarget,
) {
    let (start, at) = (cursor::start_of(topic, target), target.position);
    let to = match target.excluded {
        true => start.min(topic.state.ledgers.prev(at)),
        false => start.max(at.min(topic.confirmed)),
    };
    let to = uploads::stop_before(topic, to, cx.now.ms);
    replicated_subscriptions::discarding(topic, cx, to);
    cursor::counting_expired(topic, cx, key, |topic, cx| {
        cursor::advance(topic, cx, key, to)
    });
}

/// The mark-delete position of a cursor that is created at `target`, or reset to it.
fn start_of(topic: &Topic, target: CursorResetTarget, now_ms: u64) -> Position {
    let start = cursor::start_of(topic, target);
    match target.position {
        Position::LATEST => uploads::stop_before(topic, start, now_ms),
        _ => start,
    }
}

fn create(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    name: String,
    at: CursorResetTarget,
    properties: &[(String, String)],
) {
    topic.create_durable(cx, &name, start_of(topic, at, cx.now.ms), properties);
    match at.batch_index >= 0 {
        true => read(topic, cx, responder, AdminReadRequest::Reset(name, at)),
        false => topic.answer_after_commit(cx, responder, AdminResponse::Done),
    }
}

/// Clears the backlog of every application subscription.
pub(super) fn clear_backlogs(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
) {
    for key in topic.subs.keys(roles::of_applications) {
        skip_all(topic, cx, key);
    }
    topic.answer_after_commit(cx, responder, AdminResponse::Done);
}

/// Returns whether an admin request applies to a subscription. Any role that may consume can send a
/// request without a subscription name, so such a request skips replicators.
fn is_selected(sub: &Subscription, only: Option<&str>) -> bool {
    only.map_or(roles::of_applications(sub.role), |name| name == sub.name)
}

/// Starts searching one subscription's backlog, or all backlogs, for entries older than
/// `before_ms`, in order to expire them.
pub(super) fn expire_before(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    only: Option<String>,
    before_ms: u64,
) {
    let subs = topic
        .subs
        .values(roles::any)
        .filter(|sub| is_selected(sub, only.as_deref()));
    let from = subs.map(|sub| sub.mark_delete(&topic.state)).min();
    let search = BacklogAgeSearchState::new(topic, cx, from.unwrap_or(topic.confirmed), before_ms);
    read(topic, cx, responder, AdminReadRequest::Expire(search, only));
}

/// Expires the backlog entries up to `to`, which a search for entries older than the requested age
/// has found.
pub(crate) fn expire(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    only: Option<&str>,
    to: Position,
) {
    let keys = topic.sub_names.values().copied();
    let keys: Vec<_> = keys
        .filter(|key| is_selected(&topic.subs[*key], only))
        .collect();
    if keys.is_empty() && only.is_some() {
        return cx.engine.answer(responder, AdminResponse::NoSubscription);
    }
    // A seek may have begun during the search.
    if let Some(refusal) = keys.iter().find_map(|key| busy(&topic.subs[*key])) {
        return cx.engine.answer(responder, refusal);
    }
    let to = uploads::stop_before(topic, to, cx.now.ms);
    for key in keys {
        cursor::expire(topic, cx, key, to);
    }
    topic.answer_after_commit(cx, responder, AdminResponse::Done);
}

/// Closes a subscription's consumers and moves its cursor, as a seek does.
pub(crate) fn reset(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    name: &str,
    to: Position,
    ack_set: &[i64],
) {
    let Some(&key) = topic.sub_names.get(name) else {
        return cx.engine.answer(responder, AdminResponse::NoSubscription);
    };
    // A consumer's first cumulative acknowledgment may have arrived during the search for `to`.
    let replays = to < topic.subs[key].mark_delete(&topic.state);
    let dropped = || replay_refusal(topic, key).filter(|_| replays);
    if let Some(refusal) = busy(&topic.subs[key]).or_else(dropped) {
        return cx.engine.answer(responder, refusal);
    }
    topic.subs[key].resetting = true;
    topic.disconnect_consumers(cx, key, None, ConsumerDisconnectReason::Seek);
    crate::topic::replication::target::reset(topic, cx, key, to);
    cursor::finish_seek(topic, cx, key, to, ack_set);
    topic.answer_after_commit(cx, responder, AdminResponse::Done);
}

/// Returns the mark-delete position and ack set that make `target` the next message, which may be
/// inside a batch. Returns `None` while its entry is being read from disk, and an error if its
/// batch is too large.
pub(crate) fn locate(
    topic: &Topic,
    cx: &mut TopicContext<'_>,
    target: CursorResetTarget,
) -> Option<Result<(Position, Vec<i64>), String>> {
    let (at, ledgers) = (target.position, &topic.state.ledgers);
    if target.batch_index < 0 || !ledgers.contains(at) || at > topic.confirmed {
        return Some(Ok((start_of(topic, target, cx.now.ms), Vec::new())));
    }
    let count = match topic.read(cx.commits, at) {
        LogEntryReadResult::Entry(data) => stored_messages(&data),
        LogEntryReadResult::Miss => return None,
        LogEntryReadResult::Gone | LogEntryReadResult::Corrupt => 1,
    };
    let next = i64::from(target.batch_index) + i64::from(target.excluded);
    Some(if next >= i64::from(count) {
        Ok((at, Vec::new()))
    } else if count > WITHIN_MAX {
        Err(format!(
            "message {at} says that it is a batch of {count}; a cursor can point only into a batch of at most {WITHIN_MAX} messages"
        ))
    } else {
        Ok((
            ledgers.prev(at),
            open_from(next.unsigned_abs(), u64::from(count)),
        ))
    })
}

/// The n-th entry that a subscription has not acknowledged, counted from 1.
fn nth_unacked(topic: &Topic, key: SubscriptionKey, number: u64) -> Option<Position> {
    if number == 0 || number > cursor::backlog(topic, key) {
        return None;
    }
    let acks = topic.subs[key].acks(&topic.state);
    let ledgers = &topic.state.ledgers;
    // Binary search for the lowest entry index up to which `number` entries are unacknowledged.
    let (mut low, mut high) = (0, ledgers.entries());
    while low < high {
        let middle = low.midpoint(high);
        match acks.backlog(ledgers, topic.position_at(middle)?) < number {
            true => low = middle + 1,
            false => high = middle,
        }
    }
    topic.position_at(low)
}

/// Returns the ack set for a batch of `count` messages in which the messages below index `next` are
/// acknowledged. Set bits are unacknowledged.
fn open_from(next: u64, count: u64) -> Vec<i64> {
    let mut words = vec![0_i64; usize::try_from(count.div_ceil(64)).unwrap_or(0)];
    for index in next..count {
        let word = usize::try_from(index / 64).unwrap_or(usize::MAX);
        if let Some(word) = words.get_mut(word) {
            *word |= 1_i64.wrapping_shl((index % 64) as u32);
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::open_from;

    #[test]
    fn an_ack_set_opens_the_end_of_a_batch() {
        assert_eq!(open_from(0, 3), [0b111]);
        assert_eq!(open_from(2, 3), [0b100]);
        assert_eq!(open_from(63, 66), [i64::MIN, 0b11]);
        assert_eq!(open_from(65, 66), [0, 0b10]);
    }
}
