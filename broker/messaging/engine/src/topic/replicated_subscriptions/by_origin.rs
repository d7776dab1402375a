//! Schedules the sending and applying of acknowledgments between Vela clusters, and holds back
//! dispatch until they are applied. These acknowledgments identify entries by their origin: the
//! cluster in which they were published, and their position there.

use std::task::{Poll, ready};

use vela_log::Position;
use vela_log::attributes::TopicAttribute::Unsettled;

use super::controller::{ReplicatedSubsController, next_marker};
use super::marker::ReplicatedSubMarker;
use super::{export, follow, import, with};
use crate::base::keys::SubscriptionKey;
use crate::topic::{Topic, TopicContext, replication};

/// The id of a special snapshot request (PIP-33) that asks another cluster for the state of all its
/// replicated subscriptions. Brokers that do not know it treat it as an ordinary snapshot request.
pub(super) const ASKS_FOR_ALL: &str = "vela-subscriptions";
/// Maximum number of replicated subscriptions that a topic announces to other clusters at a time.
/// The rest wait for the next snapshot interval.
const SHARED_MAX: usize = 512;

/// Schedules a resend of the acknowledgments that had not been replicated when the topic was
/// unloaded.
pub(super) fn recover(this: &mut ReplicatedSubsController, topic: &Topic) {
    if let Some(after) = topic.state.attributes.topic().unsettled {
        let members = this.members.iter().filter(|it| it.1.replicated);
        members.for_each(|(key, _)| this.outbox.repeat(*key, after));
    }
}

/// Runs at the end of each snapshot interval: announces the replicated subscriptions that other
/// clusters may not know, and marks all collected acknowledgments as due for sending. Returns
/// `false` if work remains.
pub(super) fn end_period(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
) -> bool {
    let is_on = export::is_on(topic);
    let is_replicated = |key| this.members.get(&key).is_some_and(|it| it.replicated);
    this.outbox.make_due(|key| is_on && is_replicated(key));
    this.is_stalled = false;
    let has_room = this.store.may_grow(&cx.engine.account);
    let new = this
        .cursors(topic)
        .filter(|(_, it, _)| is_on && (!it.is_shared || (it.lacks_acks && has_room)));
    let new = Vec::from_iter(new.take(SHARED_MAX).map(|it| it.0));
    for key in &new {
        export::share(this, topic, cx, *key, true);
    }
    if replication::targets(topic).any(|it| this.stored.ignored.as_deref() == Some(it))
        && let Some(at) = next_marker(topic, cx, true)
    {
        this.stored.ignored = None;
        this.write(
            topic,
            cx,
            at,
            ReplicatedSubMarker::Request {
                id: ASKS_FOR_ALL.into(),
            },
        );
    }
    let unsettled = release(this, topic, cx);
    let needed = this.cursors(topic).map(|it| it.2).chain(unsettled).min();
    this.origins.forget_before(
        (topic, &mut this.store),
        cx,
        needed.unwrap_or(Position::LATEST),
    );
    follow::resume(this, topic, cx);
    new.is_empty()
        && unsettled.is_none()
        && !(is_on && this.cursors(topic).any(|it| it.1.lacks_acks))
}

/// Stores and returns the position after which entries must be retained, because acknowledgments of
/// them are not yet sent to other clusters or applied here.
fn release(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
) -> Option<Position> {
    let after = this
        .outbox
        .after()
        .into_iter()
        .chain(this.stored.inbox.map(|it| it.0))
        .min();
    if after != topic.state.attributes.topic().unsettled {
        this.save(topic, cx);
        topic.state.set(cx.commits, Unsettled(after));
        topic.trim(cx.commits, cx.now);
    }
    after
}

pub(super) fn has_work(this: &ReplicatedSubsController, topic: &Topic) -> bool {
    !this.is_stalled && (import::has_work(this, topic) || this.outbox.next_due().is_some())
}

pub(super) fn poll(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
) -> Poll<()> {
    let imported = import::poll(this, topic, cx);
    let is_behind_transaction =
        topic.last_readable() < topic.confirmed && !import::has_work(this, topic);
    let applied = this
        .stored
        .inbox
        .filter(|_| !this.is_stalled && !is_behind_transaction)
        .map_or(Position::LATEST, |it| it.0);
    for (key, _) in this
        .awaiting
        .extract_if(.., |_, through| *through <= applied)
    {
        // The subscription may be deleted.
        if let Some(sub) = topic.subs.find_mut(key) {
            sub.awaits_acks = false;
        }
    }
    ready!(imported);
    ready!(export::poll(this, topic, cx));
    this.is_stalled |= this.outbox.next_due().is_some();
    release(this, topic, cx);
    Poll::Ready(())
}

/// Holds back dispatch to a subscription's first consumer until the readable acknowledgments
/// received from other clusters are applied.
pub(super) fn hold_dispatch(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
) {
    if let Some((_, through)) = this
        .stored
        .inbox
        .filter(|_| topic.subs[key].consumers.len() == 1)
    {
        topic.subs[key].awaits_acks = true;
        this.awaiting.insert(key, through);
        follow::resume(this, topic, cx);
    }
}

/// Announces all replicated subscriptions to the other clusters again, with their acknowledgments.
pub(super) fn forget_told(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
) {
    for key in Vec::from_iter(this.cursors(topic).map(|it| it.0)) {
        this.change(topic, cx, key, |member| {
            (member.is_shared, member.sent) = (false, None)
        });
    }
    this.has_unannounced = true;
    end_period(this, topic, cx);
    this.wake(topic, cx);
}

/// Announces the replicated subscriptions again, because a target cluster is new or has lost its
/// state.
pub(crate) fn tell_again(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    if topic.replicated_subscriptions.is_some() {
        with(topic, cx, forget_told);
    }
}

/// Returns whether any acknowledgments, or requests for them, still have to be written to the
/// replicators' backlogs.
pub(crate) fn has_unsent(topic: &Topic) -> bool {
    topic.replicated_subscriptions.as_ref().is_some_and(|this| {
        this.outbox.after().is_some()
            || this.stored.inbox.is_some()
            || (export::is_on(topic) && this.cursors(topic).any(|it| it.1.lacks_acks))
    })
}

/// Returns the position up to which acknowledged entries need not be read any more to replicate
/// acknowledgments, and so may be removed from storage.
pub(crate) fn purgeable(topic: &Topic) -> Position {
    let needed = |it: &ReplicatedSubsController| {
        it.outbox
            .reads_after(&it.origins)
            .into_iter()
            .chain(it.stored.inbox.map(|it| it.0))
            .min()
    };
    topic
        .replicated_subscriptions
        .as_deref()
        .and_then(needed)
        .unwrap_or(Position::LATEST)
}
