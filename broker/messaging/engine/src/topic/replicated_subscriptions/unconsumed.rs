//! Tracks how far a replicated topic's cursors have moved without any action by a consumer or an
//! operator. Only beyond that point does a cursor prove consumption. This is tracked for all
//! durable subscriptions, because any of them may be replicated later.

use vela_log::attributes::SubscriptionAttribute::Unconsumed;
use vela_log::attributes::TopicAttribute::Discarded;
use vela_log::{CursorId, Position, TopicState, given_up};

use super::controller::ReplicatedSubState;
use super::store;
use crate::base::keys::SubscriptionKey;
use crate::subscription::roles;
use crate::topic::{Topic, TopicContext};

/// Starts tracking cursor moves if possible, and returns whether they are tracked. Tracking starts
/// with the first replicator or after an upgrade. No earlier move counts as consumption, except on
/// a subscription that has been replicating its position through snapshots.
pub(crate) fn begin(topic: &mut Topic, cx: &mut TopicContext<'_>) -> bool {
    if topic.state.attributes.topic().discarded.is_some() {
        return true;
    }
    if topic.replicators.is_empty() {
        return false;
    }
    let has_led = |cursor| {
        store::get::<ReplicatedSubState>(&topic.state, store::Key::Member(cursor))
            .is_some_and(|it| it.leads && it.sent > Some(0))
    };
    let cursors = topic
        .subs
        .values(roles::durable)
        .filter_map(|it| Some((it.cursor?, it.mark_delete(&topic.state))));
    for (cursor, at) in Vec::from_iter(cursors.filter(|it| !has_led(it.0))) {
        let at = Some(at).max(topic.state.ledgers.trimmed_through());
        topic.state.set(cx.commits, (cursor, Unconsumed(at)));
    }
    (topic.state).set(cx.commits, Discarded(Some(Position::EARLIEST)));
    true
}

/// Records that backlogs are about to be discarded up to `to`.
pub(crate) fn discarding(topic: &mut Topic, cx: &mut TopicContext<'_>, to: Position) {
    let to = Some(to.min(topic.last_readable()));
    if begin(topic, cx) && to > topic.state.attributes.topic().discarded {
        topic.state.set(cx.commits, Discarded(to));
    }
}

/// Records that a cursor starts after `at`, so that earlier entries do not count as consumed.
pub(crate) fn starting(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    cursor: CursorId,
    at: Position,
) {
    let at = at.max(topic.state.ledgers.trimmed_through().unwrap_or(at));
    let start = |topic: &Topic| topic.state.attributes.subscription(cursor).unconsumed;
    if begin(topic, cx) && at > start(topic).unwrap_or(Position::EARLIEST) {
        topic.state.set(cx.commits, (cursor, Unconsumed(Some(at))));
    }
}

fn discarded(state: &TopicState) -> Option<Position> {
    (state.attributes.topic().discarded).max(given_up::last(state))
}

fn start(topic: &Topic, key: SubscriptionKey) -> Option<Position> {
    (topic.state.attributes.subscription(topic.subs[key].cursor?)).unconsumed
}

/// Whether a TTL, a quota or a truncation may have discarded messages of a subscription since it
/// began.
pub(super) fn has_losses(topic: &Topic, key: SubscriptionKey) -> bool {
    discarded(&topic.state) > start(topic, key).or(Some(Position::EARLIEST))
}

/// Returns the position after which a subscription's acknowledged entries were really consumed or
/// skipped.
pub(super) fn through(topic: &Topic, key: SubscriptionKey) -> Position {
    discarded(&topic.state)
        .max(start(topic, key))
        .unwrap_or(Position::EARLIEST)
}
