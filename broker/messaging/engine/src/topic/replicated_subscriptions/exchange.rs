//! Asks the other clusters for replicated subscription snapshots (PIP-33), and answers their
//! requests.

use vela_log::Position;

use super::controller::{ReplicatedSubsController, next_marker, sends_markers};
use super::marker::{PositionsByCluster, ReplicatedSubMarker};
use super::round::{SnapshotExchangeAction, SnapshotExchangeState, SnapshotRequestId};
use super::snapshots::ReplicatedSubSnapshot;
use super::store;
use crate::subscription::roles;
use crate::topic::{Topic, TopicContext, replication};

/// Starts a round of snapshot requests to the other clusters if there are new messages, or
/// continues the current round. Returns `true` if the timer is needed again.
pub(super) fn on_timer(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
) -> bool {
    let needs_none = replication::target::take_acks(topic).all(|it| it == Some(true));
    if needs_none || !sends_markers(topic) || this.cursors(topic).next().is_none() {
        this.waiting = None;
        if this.stored.round.take().is_some() {
            this.stored.covered = None;
            this.save(topic, cx);
        }
        return false;
    }
    let has_messages = this.stored.message > this.stored.covered;
    if this.stored.round.is_none() && (has_messages || this.stored.owes_echo) {
        this.stored.owes_echo = false;
        (this.stored.round, this.stored.covered) = (
            Some(SnapshotExchangeState::new(!has_messages)),
            this.stored.message,
        );
    }
    let timeout = cx
        .engine
        .settings
        .replicated_subscriptions_snapshot_timeout_seconds;
    let is_over = |since: u64| cx.now.ms.saturating_sub(since) / 1000 >= timeout;
    if this.waiting.take_if(|it| is_over(it.0)).is_some() {
        cx.engine.counters.snapshots_timed_out += 1;
    }
    // Repeat a request only after new activity and once the last one was delivered, so that
    // requests pile up neither in a quiet topic nor behind an unavailable cluster.
    let repeats = this.waiting.is_none()
        && (this.stored.message > this.stored.request_at
            || consumed(this, topic) > this.stored.consumed)
        && is_delivered(this, topic);
    advance(this, topic, cx, repeats) || this.waiting.is_some()
}

/// Returns the last message that any replicated subscription has acknowledged cumulatively.
fn consumed(this: &ReplicatedSubsController, topic: &Topic) -> Option<Position> {
    this.cursors(topic)
        .map(|it| it.2)
        .max()
        .min(this.stored.message)
}

/// Returns whether all replicators have sent the latest snapshot request.
fn is_delivered(this: &ReplicatedSubsController, topic: &Topic) -> bool {
    let mut replicators = topic.subs.values(roles::replicators);
    // A crash may have lost the request marker.
    let at = this
        .stored
        .request_at
        .filter(|at| topic.state.ledgers.contains(*at));
    replicators.all(|sub| Some(sub.mark_delete(&topic.state)) >= at)
}

/// Takes the next step in collecting the other clusters' responses for the current snapshot.
/// Returns `false` if there was nothing to do.
fn advance(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    repeats: bool,
) -> bool {
    let Some(round) = &mut this.stored.round else {
        return false;
    };
    let step = round.step(&Vec::from_iter(replication::targets(topic)));
    match step {
        SnapshotExchangeAction::Wait if !repeats => return false,
        SnapshotExchangeAction::Done(positions) => complete(this, topic, cx, positions),
        SnapshotExchangeAction::Ask | SnapshotExchangeAction::Wait => {
            if let Some(at) = next_marker(topic, cx, false) {
                let id = this.stored.request.next(cx.now.wall_ms, round.is_echo);
                round.asked(id);
                this.stored.consumed = consumed(this, topic);
                (this.stored.request, this.stored.request_at) = (id, Some(at));
                this.waiting
                    .get_or_insert_with(|| (cx.now.ms, cx.limits.snapshots.begin()));
                this.write(
                    topic,
                    cx,
                    at,
                    ReplicatedSubMarker::Request { id: id.to_string() },
                );
            }
        }
    }
    true
}

fn complete(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    positions: PositionsByCluster,
) {
    if let Some((since, _)) = this.waiting.take() {
        cx.engine.counters.snapshots += 1;
        cx.engine.counters.snapshot_ms += cx.now.ms.saturating_sub(since);
    }
    let local = this.stored.message.unwrap_or(topic.state.ledgers.end());
    let snapshot = ReplicatedSubSnapshot {
        local,
        positions,
        asked_ms: this.stored.request.wall_ms,
    };
    this.store
        .put(topic, cx.commits, store::Key::Snapshot(local), &snapshot);
    this.snapshots.push(snapshot);
    this.stored.round = None;
    this.save(topic, cx);
    let mut cursors: Vec<_> = this.cursors(topic).map(|it| it.2).collect();
    cursors.sort_unstable();
    let has_memory = this.store.may_grow(&cx.engine.account);
    // Remove up to two replicated subscription snapshots for each new one, so that their number
    // converges to a lowered limit.
    for _ in 0..2 {
        if let Some(local) = this
            .snapshots
            .thin(&cursors, &topic.state.ledgers, has_memory)
        {
            this.store
                .remove(topic, cx.commits, store::Key::Snapshot(local));
        }
    }
}

pub(super) fn on_response(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    source: &str,
    id: &str,
    position: Position,
) {
    let id = SnapshotRequestId::parse(id).filter(|id| id.wall_ms <= this.stored.request.wall_ms);
    if let (Some(round), Some(id)) = (&mut this.stored.round, id)
        && round.answered(id, source, position)
    {
        if this.snapshots.are_outdated_by(source, position) {
            this.drop_snapshots(topic, cx, Position::LATEST);
        }
        advance(this, topic, cx, false);
        this.save(topic, cx);
    }
}

/// Responds to a snapshot request with the position of the response marker itself, which later lets
/// this cluster verify an update.
pub(super) fn on_request(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    source: String,
    id: String,
) {
    if let Some(id) = SnapshotRequestId::parse(&id) {
        note_request(this, topic, &source, id);
        // A third cluster's messages may have reached the requesting cluster only after its last
        // snapshot response to this cluster.
        this.stored.owes_echo |= !id.is_echo && replication::targets(topic).count() > 1;
    }
    if let Some(position) = next_marker(topic, cx, false) {
        this.write(
            topic,
            cx,
            position,
            ReplicatedSubMarker::Response {
                id,
                to: source,
                position,
            },
        );
    }
}

/// Records a snapshot request, and detects whether its source cluster has lost entries. That
/// cluster's consumers never receive those entries, so its updates must not acknowledge them.
fn note_request(
    this: &mut ReplicatedSubsController,
    topic: &Topic,
    source: &str,
    id: SnapshotRequestId,
) {
    let heard = &mut this.stored.heard;
    heard.retain(|it| replication::targets(topic).any(|target| target == it.0));
    let Some((_, last)) = heard.iter_mut().find(|it| it.0 == source) else {
        return heard.push((source.to_owned(), id));
    };
    if id.has_forgotten(*last) {
        this.stored.lost_through = this.stored.message;
        tracing::warn!(
            topic = %topic.name, cluster = source,
            "the topic was restored or recreated in the other cluster: replicated \
             subscriptions keep their present backlog here until it is consumed or skipped"
        );
    }
    if id.wall_ms > last.wall_ms {
        *last = id;
    }
}
