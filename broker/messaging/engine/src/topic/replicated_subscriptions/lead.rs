//! Sends the positions of replicated subscriptions to the other clusters.

use vela_log::Position;

use super::controller::{ReplicatedSubsController, next_marker, sends_markers};
use super::marker::{ReplicatedSubMarker, ReplicatedSubUpdate};
use crate::topic::{Topic, TopicContext};

/// Number of entries in the topic at which a replicated subscription is announced to other clusters
/// even before its first position update. Other clusters retain nothing for a subscription that
/// they do not know, so a slow consumer would miss what they have trimmed.
const ANNOUNCE_AT_ENTRIES: u64 = 64;
/// Delay in milliseconds after which a replicated subscription is announced to other clusters on a
/// topic with few entries. This is well before a topic without subscriptions drops entries.
const ANNOUNCE_AFTER_MS: u64 = 60_000;
/// Maximum number of replicated subscription updates that a topic writes at a time. The rest wait
/// for the next snapshot interval; those unsent the longest go first.
const UPDATES_MAX: usize = 512;

pub(super) fn must_announce(this: &ReplicatedSubsController, topic: &Topic, now_ms: u64) -> bool {
    this.has_unannounced
        && sends_markers(topic)
        && (topic.state.ledgers.entries() >= ANNOUNCE_AT_ENTRIES
            || this.announce_at.is_some_and(|at| at <= now_ms))
}

/// Sets the deadline for announcing new subscriptions. Returns `true` if a subscription is waiting
/// for that deadline.
pub(super) fn plan_announcement(
    this: &mut ReplicatedSubsController,
    topic: &Topic,
    now_ms: u64,
) -> bool {
    let waits = this.has_unannounced
        && sends_markers(topic)
        && topic.state.ledgers.entries() > 0
        && this
            .cursors(topic)
            .any(|(_, member, _)| member.sent.is_none());
    this.announce_at = waits.then_some(this.announce_at.unwrap_or(now_ms + ANNOUNCE_AFTER_MS));
    waits
}

/// Writes the subscription updates that are due, and drops the snapshots that all subscriptions
/// have passed. Returns `false` if updates remain.
pub(super) fn send_updates(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
) -> bool {
    let (announces, sends) = (must_announce(this, topic, cx.now.ms), sends_markers(topic));
    let (mut due, mut slowest) = (Vec::new(), Position::LATEST);
    for (key, member, cursor) in this.cursors(topic) {
        slowest = slowest.min(cursor);
        let passed = this
            .snapshots
            .newest_passed(cursor)
            .filter(|_| member.leads && sends);
        let passed = passed
            .map(|it| (it.asked_ms, it.local))
            .or(announces.then_some((0, Position::EARLIEST)));
        due.extend(
            passed
                .filter(|(asked_ms, _)| Some(*asked_ms) > member.sent)
                .map(|(asked_ms, local)| (member.sent, key, asked_ms, local)),
        );
    }
    due.sort_unstable();
    for (written, (_, key, asked_ms, local)) in due.into_iter().enumerate() {
        let Some(at) = next_marker(topic, cx, false).filter(|_| written < UPDATES_MAX) else {
            return false;
        };
        let snapshot = this.snapshots.newest_passed(local);
        let update = ReplicatedSubUpdate {
            subscription: topic.subs[key].name.clone(),
            positions: snapshot.map(|it| it.positions.clone()).unwrap_or_default(),
            asked_ms: snapshot.map(|it| it.asked_ms),
            acks: super::export::is_on(topic).then(Default::default),
            generation: super::generations::of(this, key),
            published_ms: cx.now.wall_ms,
        };
        this.write(topic, cx, at, ReplicatedSubMarker::Update(update));
        this.change(topic, cx, key, |member| member.sent = Some(asked_ms));
    }
    this.has_unannounced &= !announces;
    this.drop_snapshots(topic, cx, slowest);
    true
}
