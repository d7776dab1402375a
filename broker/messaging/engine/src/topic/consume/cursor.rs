//! Moving a subscription's cursor by other means than an ACK: seek, reset, skip, expiry.

use vela_log::Position;
use vela_log::attributes::TopicAttribute;
use vela_proto::ServerError;

use crate::admin::CursorResetTarget;
use crate::base::discards::Discard;
use crate::base::error_code;
use crate::base::keys::{ConsumerKey, SubscriptionKey};
use crate::message::SeekTarget;
use crate::subscription::ack::MAX_WORDS;
use crate::subscription::selection::ordered_ids;
use crate::subscription::{Subscription, roles};
use crate::topic::commands::ConsumerAndRequestId;
use crate::topic::reads::{self, TimeSearchPurpose};
use crate::topic::replication::{FOREIGN_ID, is_foreign};
use crate::topic::{Topic, TopicContext, discards, replicated_subscriptions, uploads};

/// Why the broker closes consumers.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum ConsumerDisconnectReason {
    /// The cursor is moved, and the consumers reconnect. Inactive consumers of a Failover
    /// subscription stay connected.
    Seek,
    /// The topic is unloaded, and all consumers reconnect.
    Unload,
    /// The subscription is deleted.
    End,
}

/// Handles SEEK: makes new consumers wait, closes the connected ones, moves the cursor and
/// responds.
pub(crate) fn seek(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    request: ConsumerAndRequestId,
    consumer: ConsumerKey,
    target: SeekTarget,
) {
    if matches!(target, SeekTarget::Position(..))
        && topic.is_persistent()
        && ordered_ids::may_need(&topic.subs[request.sub], consumer)
    {
        topic
            .state
            .set(cx.commits, TopicAttribute::HasOrderedIds(true));
    }
    let sub = &topic.subs[request.sub];
    let gets_excerpts = sub
        .selection
        .as_ref()
        .is_some_and(|it| it.cuts_for(&sub.consumers[consumer]));
    match target {
        SeekTarget::Position(at, _) if topic.is_persistent() && is_foreign(topic, at) => {
            request.fail(cx.engine, ServerError::NotAllowedError, FOREIGN_ID)
        }
        SeekTarget::Position(at, ack_set)
            if gets_excerpts
                && (usize::from(!at.is_excerpt())..=MAX_WORDS).contains(&ack_set.len())
                && topic.is_persistent()
                && at.stored() <= topic.confirmed
                && !reads::is_full_for_clients(topic) =>
        {
            reads::push(
                topic,
                cx,
                reads::PendingReadRequest::SeekInExcerpt(request, at, ack_set),
            );
        }
        SeekTarget::Position(at, _) if at.is_excerpt() => {
            seek_unmapped(topic, cx, request, consumer, at)
        }
        target => seek_stored(topic, cx, request, target),
    }
}

/// Handles a seek to a message id whose batch index may refer to a batch that a message selector
/// filtered differently than this consumer's does. Seeks to the start of the entry.
pub(crate) fn seek_unmapped(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    request: ConsumerAndRequestId,
    consumer: ConsumerKey,
    id: Position,
) {
    if ordered_ids::would_skip(&topic.subs[request.sub], consumer, id) {
        return request.fail(
            cx.engine,
            ServerError::NotAllowedError,
            ordered_ids::UNUSABLE_ID,
        );
    }
    seek_stored(
        topic,
        cx,
        request,
        SeekTarget::Position(id.stored(), Vec::new()),
    );
}

/// Handles a seek whose ack set, if any, refers to the batch indexes of the stored entry.
pub(crate) fn seek_stored(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    request: ConsumerAndRequestId,
    target: SeekTarget,
) {
    if !topic.is_persistent() {
        return topic.respond_after_commit(cx, request.done());
    }
    if let SeekTarget::Position(_, ack_set) = &target
        && ack_set.len() > MAX_WORDS
    {
        let text = format!(
            "The ack set of SEEK has {} words; the limit is {MAX_WORDS}",
            ack_set.len()
        );
        return request.fail(cx.engine, error_code::FAILED_CALL, text);
    }
    if topic.subs[request.sub].resetting || reads::is_full_for_clients(topic) {
        let text = "The subscription is being reset already; try again";
        return request.fail(cx.engine, error_code::TEMPORARY, text);
    }
    topic.subs[request.sub].begin_seek(request.client);
    topic.disconnect_consumers(cx, request.sub, None, ConsumerDisconnectReason::Seek);
    match target {
        SeekTarget::Position(position, ack_set) => {
            let to = before(topic, position);
            // If the entry does not exist, the one that comes next instead is delivered whole.
            let exists = topic.state.ledgers.next(to) == Some(position);
            let ack_set = if exists { ack_set } else { Vec::new() };
            finish_seek(topic, cx, request.sub, to, &ack_set);
            topic.respond_after_commit(cx, request.done());
        }
        SeekTarget::PublishTime(time) => {
            reads::find_time(topic, cx, time, TimeSearchPurpose::Seek(request))
        }
    }
}

/// Makes `to` the mark-delete position, and admits the consumers that waited for the seek. Of the next entry only the
/// messages in `ack_set` are left; all if it is empty.
pub(crate) fn finish_seek(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    to: Position,
    ack_set: &[i64],
) {
    let to = match to >= topic.last_readable() && ack_set.is_empty() {
        true => uploads::stop_before(topic, to, cx.now.ms),
        false => to,
    };
    replicated_subscriptions::cursor_reset(topic, cx, key);
    consuming(topic, cx, key, |topic, cx| {
        discards::from_backlog(topic, cx, key, Discard::Seek, |topic, cx| {
            let (subs, mut log) = topic.subscriptions(cx.commits);
            subs[key].seek(&mut log, to, ack_set);
        });
    });
    topic.update_unacked_state(cx, key);
    end_seek(topic, cx, key);
}

/// Runs `change`, which moves a cursor on behalf of an application or an operator. For a replicated
/// subscription, the skipped entries count as acknowledged in the other clusters too.
pub(crate) fn consuming(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    change: impl FnOnce(&mut Topic, &mut TopicContext<'_>),
) {
    let consumption = replicated_subscriptions::CursorAckSnapshot::begin(topic, cx, key, true);
    change(topic, cx);
    if let Some(it) = consumption {
        it.end(topic, cx, []);
    }
}

/// Ends a seek, whether or not it succeeded, and admits the consumers that waited for it.
pub(crate) fn end_seek(topic: &mut Topic, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
    let waiting = topic.subs[key].end_seek();
    topic.mark_dirty(cx.dirty);
    topic.reopen(cx, waiting);
}

/// The mark-delete position that makes `target` the next entry, or the first existing one after it.
fn before(topic: &Topic, target: Position) -> Position {
    let ledgers = &topic.state.ledgers;
    if target >= Position::new(0, 0) {
        return if target > topic.confirmed {
            topic.last_readable()
        } else {
            ledgers.prev(target)
        };
    }
    match topic.view() {
        // The compacted view may begin before the first ledger that is left.
        Some(_) => Position::EARLIEST,
        None => ledgers
            .first()
            .map_or(topic.confirmed, |first| ledgers.prev(first)),
    }
}

/// The mark-delete position of a cursor that the admin API starts at `target`.
pub(crate) fn start_of(topic: &Topic, target: CursorResetTarget) -> Position {
    match target.position {
        Position::LATEST => topic.last_readable(),
        at if at < Position::new(0, 0) => before(topic, at),
        // An entry whose ledger is deleted may still be in the compacted view.
        at if target.excluded && (target.batch_index < 0 || topic.state.ledgers.contains(at)) => {
            at.min(topic.confirmed)
        }
        at => before(topic, at),
    }
}

/// The number of entries that a subscription has not acknowledged.
pub(crate) fn backlog(topic: &Topic, key: SubscriptionKey) -> u64 {
    topic.subs[key]
        .acks(&topic.state)
        .backlog(&topic.state.ledgers, topic.confirmed)
}

/// Acknowledges everything up to `to`, in the compacted view too.
pub(crate) fn advance(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    to: Position,
) {
    let (subs, mut log) = topic.subscriptions(cx.commits);
    let (sub, to) = (&mut subs[key], to.min(log.confirmed));
    if to > sub.view_mark_delete(log.state) {
        sub.pass_view(&mut log, to);
        move_forward(topic, cx, key, to);
    }
}

/// Acknowledges the backlog up to `to`. A reader of the compacted view skips there too.
pub(crate) fn skip(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    to: Position,
) {
    let to = to.min(topic.last_readable());
    let (subs, mut log) = topic.subscriptions(cx.commits);
    match subs[key].skip_in_view(&mut log, to) {
        true => move_forward(topic, cx, key, to),
        false => advance(topic, cx, key, to),
    }
}

/// Expires the backlog up to `to`, and leaves the compacted view unacknowledged.
pub(crate) fn expire(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    to: Position,
) {
    let to = to.min(topic.last_readable());
    if to <= topic.subs[key].mark_delete(&topic.state) {
        return;
    }
    replicated_subscriptions::discarding(topic, cx, to);
    counting_expired(topic, cx, key, |topic, cx| {
        let (subs, mut log) = topic.subscriptions(cx.commits);
        subs[key].keep_view(&mut log);
        move_forward(topic, cx, key, to);
    });
}

/// Counts the entries that `change` removes from a backlog as expired.
pub(crate) fn counting_expired(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    change: impl FnOnce(&mut Topic, &mut TopicContext<'_>),
) {
    let before = backlog(topic, key);
    change(topic, cx);
    let expired = before.saturating_sub(backlog(topic, key));
    topic.subs[key].expired.add(expired, cx.now.ms);
}

/// Moves a cursor forward. Consumers stay connected and keep what they have received. Only a
/// replicator starts again, so that its sender drops the skipped entries that it holds.
fn move_forward(topic: &mut Topic, cx: &mut TopicContext<'_>, key: SubscriptionKey, to: Position) {
    let restarts = topic.subs[key].replicator.is_some();
    if restarts {
        topic.disconnect_consumers(cx, key, None, ConsumerDisconnectReason::Seek);
    }
    replicated_subscriptions::skipping(topic, cx, key, to);
    discards::from_backlog(topic, cx, key, Discard::Skipped, |topic, cx| {
        let (subs, mut log) = topic.subscriptions(cx.commits);
        let sub = &mut subs[key];
        sub.pass_through(cx.engine, &mut log, to, cx.now);
        if restarts {
            sub.rewind(sub.mark_delete(log.state));
        }
    });
    topic.trim(cx.commits, cx.now);
    topic.mark_dirty(cx.dirty);
    topic.update_unacked_state(cx, key);
}

/// Acknowledges everything up to `to` on every durable subscription, for a TTL or a backlog quota.
/// Consumers stay connected. `count` is given the number of entries that each subscription loses.
pub(crate) fn discard_backlogs(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    to: Position,
    reason: Discard,
    mut count: impl FnMut(&mut Subscription, u64),
) {
    let to = uploads::stop_before(topic, to, cx.now.ms);
    replicated_subscriptions::discarding(topic, cx, to);
    let (subs, mut log) = topic.subscriptions(cx.commits);
    let (to, mut moved) = (to.min(log.confirmed), Vec::new());
    for (key, sub) in subs.iter_mut(roles::with_backlog) {
        if let Some(entries) = sub.expire(cx.engine, &mut log, to, cx.now) {
            count(sub, entries);
            moved.push((key, entries));
        }
    }
    if !moved.is_empty() {
        topic.trim(cx.commits, cx.now);
        // Consumers that were blocked may continue.
        topic.mark_dirty(cx.dirty);
    }
    for (key, entries) in moved {
        discards::count(topic, cx.engine, reason, entries);
        topic.update_unacked_state(cx, key);
    }
}
