//! Compares a topic's state with that of its replication targets. Each replicator stores its
//! knowledge of its target in an attribute.

use vela_log::attributes::SubscriptionAttribute::Target;
use vela_log::{Position, TopicState};

use super::{documents, find, listed};
use crate::admin::diagnosis::{ReplicatorWaitReason, WaitDiagnosis, WaitReason, WaitSeverity};
use crate::admin::replication::ReplicationTargetTopicState;
use crate::admin::{AdminResponder, AdminResponse};
use crate::base::keys::SubscriptionKey;
use crate::subscription::replicator::target::ReplicationTargetState;
use crate::subscription::{Subscription, roles};
use crate::topic::produce::closing::{self, ProducerCloseReason};
use crate::topic::produce::marks;
use crate::topic::replicated_subscriptions::{self, by_origin};
use crate::topic::{Topic, TopicContext};

/// Maximum delay before the position confirmed by a busy target cluster is persisted, in
/// milliseconds.
const STORE_MS: u64 = 1000;

pub(crate) fn load(sub: &mut Subscription, state: &TopicState) {
    if let (Some(replicator), Some(cursor)) = (&mut sub.replicator, sub.cursor)
        && let Some(stored) = &state.attributes.subscription(cursor).target
    {
        replicator.target = documents::read(stored).unwrap_or_default();
    }
}

/// Changes and persists a replicator's knowledge of its target. Does nothing for other
/// subscriptions.
fn change<T>(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    change: impl FnOnce(&mut ReplicationTargetState) -> T,
) -> Option<T> {
    let sub = &mut topic.subs[key];
    let (cursor, target) = (sub.cursor?, &mut sub.replicator.as_mut()?.target);
    let outcome = change(target);
    target.unstored_since = None;
    let stored = Target(Some(documents::write(target)?));
    topic.state.set(cx.commits, (cursor, stored));
    Some(outcome)
}

/// Persists the position that the target has confirmed if that is due, or else sets the
/// replicator's timer to do so later.
pub(super) fn store_when_due(topic: &mut Topic, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
    match topic.subs[key]
        .replicator
        .as_ref()
        .and_then(|it| it.target.unstored_since)
    {
        Some(since) if since + STORE_MS <= cx.now.ms => _ = change(topic, cx, key, |_| {}),
        Some(_) => super::reading::set_timer(topic, cx, key, STORE_MS),
        None => {}
    }
}

/// Returns for each target cluster whether it accepts acknowledgments that name entries by their
/// position in the cluster where they were published, if known.
pub(crate) fn take_acks(topic: &Topic) -> impl Iterator<Item = Option<bool>> {
    listed(topic).map(|(_, it)| it.target.takes_acks)
}

/// Records that a cluster has sent acknowledgments that name entries by their position in the
/// cluster where they were published, and so accepts them too. It may have been upgraded since its
/// replication handshake.
pub(crate) fn sends_acks(topic: &mut Topic, cx: &mut TopicContext<'_>, cluster: &str) {
    let key = find(topic, cluster);
    if key.and_then(|key| change(topic, cx, key, |it| it.takes_acks.replace(true))?) == Some(false)
    {
        by_origin::tell_again(topic, cx);
    }
}

pub(super) fn greeted(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    greeting: ReplicationTargetTopicState,
) {
    let (wall_ms, cursor) = (cx.now.wall_ms, topic.subs[key].mark_delete(&topic.state));
    let Some((before, is_replaced, true, gap)) = change(topic, cx, key, |it| {
        (
            it.gap,
            it.is_replaced(greeting),
            it.greet(greeting, wall_ms),
            it.gap,
        )
    }) else {
        return;
    };
    if is_replaced || gap != before {
        let sent = gap.map_or(cursor, |it| it.through.max(cursor));
        change(topic, cx, key, |it| it.intact = Some((sent, sent)));
        note_unreturned(topic, cx, key);
    }
    if let Some(gap) = gap.filter(|_| gap != before) {
        let cluster = topic.subs[key].replicates_to();
        tracing::warn!(topic = %topic.name, cluster, after = %gap.after, through = %gap.through, "the other cluster has lost entries that it had confirmed; see `vela why`");
    }
    by_origin::tell_again(topic, cx);
}

/// Records that the target has lost data that was published there. No replicator sends such
/// messages back to their origin cluster.
fn note_unreturned(topic: &mut Topic, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
    let has_copies =
        marks::ends(&topic.state).any(|it| Some(it.0) == topic.subs[key].replicates_to());
    let unreturned = (topic.confirmed, cx.now.wall_ms);
    if has_copies {
        change(topic, cx, key, |it| it.unreturned = Some(unreturned));
    }
}

/// Returns a diagnosis that the target has lost messages published there, while a replicated
/// subscription still has a backlog from that time.
pub(crate) fn unreturned_wait(topic: &Topic, sub: &Subscription) -> Option<WaitDiagnosis> {
    let (through, since_ms) = sub.replicator.as_ref()?.target.unreturned?;
    let state = &*topic.state;
    let replicated = topic
        .subs
        .values(roles::durable)
        .filter(|it| replicated_subscriptions::is_replicated(state, it));
    let backlogs = replicated.map(|it| it.acks(state).backlog(&state.ledgers, through));
    let cause = ReplicatorWaitReason::Unreturned(backlogs.max().filter(|it| *it > 0)?);
    Some(WaitDiagnosis::new(
        WaitReason::Replicator(cause),
        WaitSeverity::Waiting,
        since_ms,
    ))
}

/// Handles a target cluster that was restored or rebuilt: the replicators reconnect, and
/// subscriptions are announced again.
pub(crate) fn compare(topic: &mut Topic, cx: &mut TopicContext<'_>, responder: AdminResponder) {
    for key in topic.replicators.clone() {
        note_unreturned(topic, cx, key);
        topic.subs[key]
            .replicator
            .iter_mut()
            .for_each(|it| it.renew());
    }
    topic.mark_dirty(cx.dirty);
    by_origin::tell_again(topic, cx);
    topic.answer_after_commit(cx, responder, AdminResponse::Done);
}

/// Called before a cursor is reset. For a replicator, the reset resends the entries that the target
/// has lost, starting at `to`.
pub(crate) fn reset(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    to: Position,
) {
    let cursor = topic.subs[key].mark_delete(&topic.state);
    if to > cursor {
        replicated_subscriptions::skipping(topic, cx, key, to);
    }
    let fills = change(topic, cx, key, |it| {
        it.intact = it
            .intact
            .map(|(after, through)| (after, through.max(cursor)));
        it.gap
            .iter_mut()
            .for_each(|gap| gap.through = gap.through.min(to))
    });
    if fills.is_some() {
        by_origin::tell_again(topic, cx);
    }
}

/// Clears a replicator's record of entries lost on the target, after an operator has accepted the
/// loss.
pub(crate) fn dismiss_gap(topic: &mut Topic, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
    change(topic, cx, key, |it| (it.gap, it.unreturned) = (None, None));
}

/// Returns a diagnosis of entries that the target has lost, while the topic still has some of them.
pub(crate) fn gap_wait(topic: &Topic, sub: &Subscription) -> Option<WaitDiagnosis> {
    let (gap, ledgers) = (sub.replicator.as_ref()?.target.gap?, &topic.state.ledgers);
    let after = gap
        .after
        .max(super::cursors::start(topic, sub.replicates_to()?)?);
    let first = ledgers.next(after).filter(|it| *it <= gap.through)?;
    let cause = ReplicatorWaitReason::Gap(first, ledgers.entries_between(after, gap.through));
    Some(WaitDiagnosis::new(
        WaitReason::Replicator(cause),
        WaitSeverity::Slowed,
        gap.since_ms,
    ))
}

/// Restarts replication in both directions after the topic's schema was deleted, because its
/// version numbers may be reused for other schemas.
pub(crate) fn schema_erased(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    for key in topic.replicators.clone() {
        topic.disconnect_consumers(
            cx,
            key,
            None,
            crate::topic::consume::cursor::ConsumerDisconnectReason::Seek,
        );
    }
    closing::close(topic, cx, ProducerCloseReason::Restarted, |it| {
        it.open.has_stamps()
    });
}
