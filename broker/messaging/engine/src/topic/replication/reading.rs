//! The topic's interface to the geo-replication sender, which reads a replicator's cursor as a
//! consumer: requesting that consumer, admitting it, dispatching to it, and handling the sender's
//! status reports.
//!
//! A replicator repeats its request while it has work and no consumer, so the sender need not
//! remember anything.

use std::sync::Arc;

use vela_proto::ServerError;

use super::{cursors, find};
use crate::admin::replication::{
    CURSOR_PREFIX, ReplicatorAwaitingCursorRead, ReplicatorStatusReport,
};
use crate::base::discards::Discard;
use crate::base::error_code;
use crate::base::keys::SubscriptionKey;
use crate::base::timers::TopicTimerAction;
use crate::message::OpenConsumer;
use crate::subscription::dispatch::DispatchOutcome;
use crate::subscription::replicator::dispatch::ReplicatorDispatchContext;
use crate::topic::clients::TopicAttachError;
use crate::topic::consume::cursor::ConsumerDisconnectReason;
use crate::topic::{Topic, TopicContext, discards};

/// Interval at which a replicator repeats its request that the replication sender attach a consumer
/// (reader) to it, in milliseconds.
pub(crate) const REPEAT_MS: u64 = 5000;
/// Retry interval in milliseconds if the core's queue of requests for the replication sender to
/// attach a consumer was full, or the topic is still being created.
const RETRY_MS: u64 = 250;

/// Validates a SUBSCRIBE from the replication sender and points it at the replicator's
/// subscription. Consumer limits do not apply.
pub(crate) fn admit(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    open: &mut OpenConsumer,
) -> Result<(), TopicAttachError> {
    if let Some(text) = topic.deletion_refusal() {
        return Err((error_code::TEMPORARY, text));
    }
    cursors::configure(topic, cx);
    // A SUBSCRIBE that has waited for a liveness probe already carries the cursor's name, which
    // ends in `~` if a user's subscription had taken the usual name.
    let cluster = open.subscription.strip_prefix(CURSOR_PREFIX);
    let Some(key) = cluster.and_then(|it| find(topic, it.trim_end_matches('~'))) else {
        let text = format!(
            "Topic {} has no replicator '{}'",
            topic.name, open.subscription
        );
        return Err((ServerError::SubscriptionNotFound, text));
    };
    open.subscription.clone_from(&topic.subs[key].name);
    open.any_schema = true;
    topic.subs[key]
        .replicator
        .iter_mut()
        .for_each(|it| it.target.reader_begins());
    Ok(())
}

/// Handles a status report from the replication sender. The replicator may have been deleted
/// meanwhile.
pub(crate) fn report(topic: &mut Topic, cx: &mut TopicContext<'_>, report: ReplicatorStatusReport) {
    cx.engine.counters.messages_dropped += report.dropped;
    if let Some(key) = find(topic, &report.cluster)
        && let Some(replicator) = &mut topic.subs[key].replicator
    {
        replicator.report(report.state, cx.now.wall_ms);
        topic.subs[key].dropped.add(report.dropped, cx.now.ms);
        discards::count(topic, cx.engine, Discard::NonPersistent, report.dropped);
        if let Some(greeting) = report.greeting {
            super::target::greeted(topic, cx, key, greeting);
        }
        // The replication sender repeats its last report after each SUBSCRIBE. An outdated report
        // must not close the new reader.
        end_needless_wait(topic, key);
        topic.mark_dirty(cx.dirty);
    }
}

/// Clears a replicator's waiting status if its entry has been skipped or has expired. Returns
/// `true` if it was cleared.
fn end_needless_wait(topic: &mut Topic, key: SubscriptionKey) -> bool {
    let sub = &mut topic.subs[key];
    let cursor = sub.cursor.and_then(|id| topic.state.cursors.get(&id));
    (sub.replicator.as_mut().zip(cursor))
        .is_some_and(|(it, cursor)| it.end_needless_wait(&cursor.acks))
}

/// Runs a dispatch pass on the replicators selected by `which`. Those that have work but no
/// consumer (reader) request one from the replication sender.
#[inline(never)]
pub(crate) fn dispatch(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    which: &dyn Fn(SubscriptionKey) -> bool,
) {
    let mut next = 0;
    while let Some(&key) = topic.replicators.get(next) {
        next += 1;
        let replicator = topic.subs[key].replicator.as_ref();
        if !replicator.is_some_and(|it| it.is_listed && which(key)) {
            continue;
        }
        if end_needless_wait(topic, key) {
            // Disconnect the replication sender, so that it does not wait out its backoff for an
            // entry that is gone.
            topic.disconnect_consumers(cx, key, None, ConsumerDisconnectReason::Seek);
        }
        if topic.is_persistent() {
            read_on(topic, cx, key);
        }
        ask_for_reader(topic, cx, key);
        super::target::store_when_due(topic, cx, key);
    }
}

fn read_on(topic: &mut Topic, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
    let (topic_key, now) = (topic.key, cx.now);
    let expired_before_ms = match topic.limits.map_or(0, |limits| limits.ttl_seconds) {
        0 => 0,
        seconds => now.wall_ms.saturating_sub(u64::from(seconds) * 1000),
    };
    let (subs, log) = topic.subscriptions(cx.commits);
    let sub = &mut subs[key];
    cx.limits.dispatch.begin_pass(cx.engine, sub, &log, now);
    let expired_before = sub.expired.total();
    let pass = ReplicatorDispatchContext {
        cx: cx.engine,
        log,
        sub,
        topic: topic_key,
        expired_before_ms,
        now,
        unreadable: 0,
    };
    let DispatchOutcome {
        mut again,
        trims,
        unreadable,
        ..
    } = pass.run().unwrap_or_default();
    let expired = topic.subs[key].expired.total() - expired_before;
    discards::count(topic, cx.engine, Discard::Ttl, expired);
    discards::count(topic, cx.engine, Discard::Unreadable, unreadable.into());
    if let Some(throttle) = &mut topic.subs[key].throttle {
        again |= cx.limits.dispatch.end_pass(throttle, (topic_key, key), now);
    }
    if trims {
        topic.trim(cx.commits, now);
    }
    if again {
        topic.mark_dirty(cx.dirty);
    }
}

/// Requests a consumer (reader) from the replication sender if the replicator has work. A
/// non-persistent topic stores nothing for later, so its replicators always need a reader.
fn ask_for_reader(topic: &mut Topic, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
    let sub = &topic.subs[key];
    if let Some(replicator) = &sub.replicator
        && sub.consumers.is_empty()
        && !replicator.has_timer
        && (replicator.has_work() || !topic.is_persistent())
    {
        let wanted = ReplicatorAwaitingCursorRead {
            topic: topic.name.clone(),
            cluster: Arc::clone(&replicator.cluster),
        };
        let is_open = cx.engine.metadata.closed(&topic.name).is_none();
        let is_taken = is_open && cx.limits.wanted.add(wanted);
        set_timer(topic, cx, key, if is_taken { REPEAT_MS } else { RETRY_MS });
    }
}

/// Schedules another check of a replicator, unless its timer is already set.
pub(super) fn set_timer(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    after_ms: u64,
) {
    if let Some(replicator) = &mut topic.subs[key].replicator
        && !std::mem::replace(&mut replicator.has_timer, true)
    {
        let timer = topic.timer(TopicTimerAction::Replicator(key));
        cx.timers.set(cx.now.ms + after_ms, timer);
    }
}

/// Handles a replicator's timer. The replicator may have been deleted meanwhile.
pub(crate) fn on_timer(topic: &mut Topic, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
    if let Some(replicator) = topic
        .subs
        .find_mut(key)
        .and_then(|it| it.replicator.as_mut())
    {
        replicator.has_timer = false;
        cursors::configure(topic, cx);
        topic.mark_dirty(cx.dirty);
    }
}
