//! Tracks how far a replicated topic's cursors have moved without any action by a consumer or an
//! operator. Only beyond that point does a cursor prove consumption. This is tracked for all
//! durable subscriptions, because any of them may be replicated later.

use vela_log::replicators::{position_property, position_value};
use vela_log::{CursorId, Position, TopicState, given_up};

use super::controller::ReplicatedSubState;
use super::store;
use crate::keys::SubscriptionKey;
use crate::subscription::roles;
use crate::topic::replication::target::is_allowed;
use crate::topic::{Topic, TopicContext};

/// The topic property with the last entry that a TTL, a quota or a truncation has discarded. If it
/// is absent, tracking has not started.
const DISCARDED: &str = "unconsumed";

fn start_key(cursor: CursorId) -> String {
    format!("unconsumed/{cursor}")
}

fn set(topic: &mut Topic, cx: &mut TopicContext<'_>, key: &str, at: Option<Position>) {
    if at != position_property(&topic.state, key) {
        let state = topic.state.change(&mut cx.commits.checkpoint);
        cx.commits
            .set_property(state, key, &at.map(position_value).unwrap_or_default());
    }
}

fn raise(topic: &mut Topic, cx: &mut TopicContext<'_>, key: &str, to: Position) {
    if begin(topic, cx) && to > position_property(&topic.state, key).unwrap_or(Position::EARLIEST) {
        set(topic, cx, key, Some(to));
    }
}

/// Starts tracking cursor moves if possible, and returns whether they are tracked. Tracking starts
/// with the first replicator or after an upgrade. No earlier move counts as consumption, except on
/// a subscription that has been replicating its position through snapshots.
pub(crate) fn begin(topic: &mut Topic, cx: &mut TopicContext<'_>) -> bool {
    if topic.state.properties.contains_key(DISCARDED) {
        return true;
    }
    if topic.replicators.is_empty() || !is_allowed(cx.engine) {
        return false;
    }
    let has_led = |cursor| {
        store::get::<ReplicatedSubState>(&topic.state, &store::member_key(cursor))
            .is_some_and(|it| it.leads && it.sent > Some(0))
    };
    let cursors = topic
        .subs
        .values(roles::durable)
        .filter_map(|it| Some((it.cursor?, it.mark_delete(&topic.state))));
    for (cursor, at) in Vec::from_iter(cursors.filter(|it| !has_led(it.0))) {
        set(
            topic,
            cx,
            &start_key(cursor),
            Some(at).max(topic.state.ledgers.trimmed_through()),
        );
    }
    set(topic, cx, DISCARDED, Some(Position::EARLIEST));
    true
}

/// Records that backlogs are about to be discarded up to `to`.
pub(crate) fn discarding(topic: &mut Topic, cx: &mut TopicContext<'_>, to: Position) {
    raise(topic, cx, DISCARDED, to.min(topic.last_readable()));
}

/// Records that a cursor starts after `at`, so that earlier entries do not count as consumed.
pub(crate) fn starting(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    cursor: CursorId,
    at: Position,
) {
    let at = at.max(topic.state.ledgers.trimmed_through().unwrap_or(at));
    raise(topic, cx, &start_key(cursor), at);
}

pub(crate) fn forget(topic: &mut Topic, cx: &mut TopicContext<'_>, cursor: CursorId) {
    set(topic, cx, &start_key(cursor), None);
}

fn discarded(state: &TopicState) -> Option<Position> {
    position_property(state, DISCARDED).max(given_up::last(state))
}

fn start(topic: &Topic, key: SubscriptionKey) -> Option<Position> {
    position_property(&topic.state, &start_key(topic.subs[key].cursor?))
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
