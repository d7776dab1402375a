//! Replicated subscriptions: a subscription's acknowledgments are propagated to the other clusters.
//!
//! Each cluster orders messages differently. Vela clusters identify entries by their [`origins`]
//! (source cluster and position there): each cluster records local acknowledgments
//! ([`consumption`]), sends them ([`export`]) and applies those of the others ([`import`]).
//!
//! With Pulsar (PIP-33), only the mark-delete position is replicated. It is translated through
//! *snapshots*, which the clusters build by exchanging markers ([`exchange`]). The cluster with the
//! consumers sends an update when the subscription has passed a snapshot ([`lead`]), and the others
//! apply it ([`follow`]).
//!
//! Outgoing markers are entries of the topic, which keeps them in order with its messages. This
//! file contains the entry points for the rest of the engine.

pub(super) mod by_origin;
mod consumption;
mod controller;
mod exchange;
mod export;
mod follow;
mod generations;
mod import;
mod interrupted;
mod lead;
mod marker;
mod origins;
mod ranges;
mod round;
mod snapshots;
mod start;
mod store;
pub(super) mod unconsumed;

use vela_log::attributes::TopicAttribute;
use vela_log::{Position, TopicState};

pub(super) use self::consumption::CursorAckSnapshot;
use self::controller::ReplicatedSubState;
pub(super) use self::controller::ReplicatedSubsController;
use self::marker::ReplicatedSubMarker;
use super::reads::PendingReadStatus;
use super::{Topic, TopicContext, replication};
use crate::admin::AdminResponse;
use crate::base::chunk::Chunk;
use crate::base::keys::{ProducerKey, SubscriptionKey};
use crate::message::ReplicatorDedupMode;
use crate::subscription::{Subscription, roles};

/// Runs `work` with the topic's replicated subscriptions controller, which is loaded or created if
/// need be.
fn with<T>(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    work: impl FnOnce(&mut ReplicatedSubsController, &mut Topic, &mut TopicContext<'_>) -> T,
) -> T {
    let loaded = topic.replicated_subscriptions.take();
    let mut this = loaded.unwrap_or_else(|| Box::new(ReplicatedSubsController::load(topic, cx)));
    this.note_messages(topic);
    let result = work(&mut this, topic, cx);
    topic.replicated_subscriptions = Some(this);
    result
}

/// Resumes replicated subscription work when a topic is loaded.
pub(super) fn resume(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    if cx.engine.settings.enable_replicated_subscriptions && store::is_used(&topic.state) {
        with(topic, cx, |this, topic, cx| {
            by_origin::recover(this, topic);
            follow::resume(this, topic, cx);
            this.wake(topic, cx);
        });
    } else {
        topic.state.set(cx.commits, TopicAttribute::Unsettled(None));
    }
}

/// Reacts to new entries or cursor movements on a topic with replicated subscriptions.
#[inline(never)]
pub(super) fn poll(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    with(topic, cx, |this, topic, cx| {
        if lead::must_announce(this, topic, cx.now.ms) {
            lead::send_updates(this, topic, cx);
        }
        if import::has_work(this, topic) {
            follow::resume(this, topic, cx);
        }
        this.wake(topic, cx);
    });
}

/// Runs the periodic work for replicated subscriptions. ACKs do not trigger this work, so the timer
/// keeps running while a consumer has a backlog.
pub(super) fn on_timer(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    with(topic, cx, |this, topic, cx| {
        this.has_timer = false;
        this.forget_deleted(topic);
        interrupted::forget_trimmed(this, topic, cx);
        let is_settled = by_origin::end_period(this, topic, cx);
        let is_sent = lead::send_updates(this, topic, cx);
        let waits = exchange::on_timer(this, topic, cx);
        let is_consumed = this.pass_markers(topic, cx);
        let will_announce = lead::plan_announcement(this, topic, cx.now.ms);
        if !is_settled || !is_sent || waits || is_consumed || will_announce {
            this.wake(topic, cx);
        }
    });
}

/// Whether the topic must stay loaded for the timer of its replicated subscriptions.
pub(super) fn is_busy(topic: &Topic) -> bool {
    topic
        .replicated_subscriptions
        .as_ref()
        .is_some_and(|it| it.has_timer)
}

/// Continues to apply and to send the updates of replicated subscriptions.
pub(super) fn read_on(topic: &mut Topic, cx: &mut TopicContext<'_>) -> PendingReadStatus {
    with(topic, cx, |this, topic, cx| {
        match (
            by_origin::poll(this, topic, cx).is_ready(),
            follow::poll(this, topic, cx),
        ) {
            (true, progress) => progress,
            (false, _) => PendingReadStatus::Waiting,
        }
    })
}

/// Handles the commit of a marker that this broker has written.
pub(super) fn committed(topic: &mut Topic, cx: &mut TopicContext<'_>, marker: Position) {
    topic.confirmed = topic.confirmed.max(marker);
    topic.mark_dirty(cx.dirty);
}

/// Handles an entry from a remote replicator if it is a marker. Returns `true` if the marker must
/// not be stored.
#[inline(never)]
pub(super) fn receive(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    producer: ProducerKey,
    data: &[u8],
) -> bool {
    let Some(marker) = ReplicatedSubMarker::parse(data) else {
        return false;
    };
    let source = ReplicatorDedupMode::source(&topic.producers[producer].name)
        .unwrap_or_default()
        .to_owned();
    if !cx.engine.settings.enable_replicated_subscriptions {
        return true;
    }
    let has_acks = matches!(&marker, ReplicatedSubMarker::Update(it) if it.acks.is_some() && it.positions.is_empty());
    // Ignore markers from a cluster that this topic does not replicate to, because no response
    // would reach it.
    if !replication::targets(topic).any(|it| it == source) {
        if has_acks
            && topic
                .replicated_subscriptions
                .as_ref()
                .is_none_or(|it| it.stored.ignored.is_none())
        {
            with(topic, cx, |this, topic, cx| {
                this.stored.ignored = Some(source);
                this.save(topic, cx);
            });
        }
        return true;
    }
    if has_acks {
        replication::target::sends_acks(topic, cx, &source);
    }
    with(topic, cx, |this, topic, cx| {
        match marker {
            ReplicatedSubMarker::Request { id } if id == by_origin::ASKS_FOR_ALL => {
                by_origin::forget_told(this, topic, cx)
            }
            ReplicatedSubMarker::Request { id } => {
                exchange::on_request(this, topic, cx, source, id)
            }
            ReplicatedSubMarker::Response { id, position, .. } => {
                exchange::on_response(this, topic, cx, &source, &id, position)
            }
            ReplicatedSubMarker::Update(update) => {
                follow::on_update(this, topic, cx, source, update)
            }
        }
        this.arriving = topic.state.ledgers.next_position().filter(|_| has_acks);
        if let Some(at) = this.arriving {
            import::expect(this, topic, cx, at);
            this.save(topic, cx);
        }
        this.wake(topic, cx);
    });
    !has_acks
}

/// Completes [`receive`] for an entry. `at` is the position at which it was stored, or `None` if it
/// was not stored.
pub(super) fn received(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    data: &[u8],
    at: Option<Position>,
) {
    let Some(this) = &mut topic.replicated_subscriptions else {
        return;
    };
    this.arrived(at);
    if let Some((at, chunk)) = at.zip(Chunk::of_entry(data)) {
        with(topic, cx, |this, topic, cx| {
            interrupted::arrived(this, topic, cx, chunk, (at, data))
        });
    }
}

/// Returns `false` if the topic has no entries, or only markers.
pub(super) fn may_have_messages(topic: &Topic) -> bool {
    let (first, this) = (
        topic.state.ledgers.first(),
        topic.replicated_subscriptions.as_ref(),
    );
    first.is_some() && this.is_none_or(|it| it.last_message(topic) >= first)
}

pub(super) fn is_replicated(state: &TopicState, sub: &Subscription) -> bool {
    let member = (sub.cursor)
        .and_then(|cursor| store::get::<ReplicatedSubState>(state, store::Key::Member(cursor)));
    member.is_some_and(|it| it.replicated)
}

/// Whether a subscription is durable and belongs to an application.
fn is_eligible(sub: &Subscription) -> bool {
    roles::durable(sub.role)
}

fn is_member(topic: &Topic, key: SubscriptionKey) -> bool {
    topic
        .replicated_subscriptions
        .as_ref()
        .is_some_and(|it| it.members.contains_key(&key))
}

/// Returns the refusal if the replication of a subscription cannot be turned on or off.
pub(super) fn refusal(
    topic: &Topic,
    cx: &TopicContext<'_>,
    key: SubscriptionKey,
) -> Option<AdminResponse> {
    let text = if !cx.engine.settings.enable_replicated_subscriptions {
        "replicated subscriptions are disabled: enableReplicatedSubscriptions is false"
    } else if !is_eligible(&topic.subs[key]) {
        "only a durable subscription of an application can be replicated"
    } else {
        return None;
    };
    Some(AdminResponse::NotAllowed(text.into()))
}

/// Turns the replication of a subscription on or off.
pub(super) fn set_replicated(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    on: bool,
) -> AdminResponse {
    if let Some(refusal) = refusal(topic, cx, key) {
        return refusal;
    }
    if on || is_member(topic, key) {
        let has_consumers = !topic.subs[key].consumers.is_empty();
        with(topic, cx, |this, topic, cx| {
            let is_new = on && !this.members.get(&key).is_some_and(|it| it.replicated);
            if is_new {
                generations::begin(this, topic, cx, key);
                // Earlier snapshots (PIP-33) may have been dropped, so request a new one.
                this.stored.covered = None;
                this.save(topic, cx);
                this.has_unannounced = true;
            }
            this.change(topic, cx, key, |member| {
                member.replicated = on;
                member.leads |= has_consumers;
                member.is_shared &= on;
                member.copied_from.take_if(|_| has_consumers);
            });
            if is_new && export::is_on(topic) {
                export::share(this, topic, cx, key, true);
                follow::resume(this, topic, cx);
            }
            this.wake(topic, cx);
        });
    }
    AdminResponse::Done
}

/// Handles a consumer that has joined. As in Pulsar, a consumer can enable subscription replication
/// but not disable it, and is served even if enabling fails.
pub(super) fn consumer_joined(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    replicate: bool,
) {
    if replicate || is_member(topic, key) {
        let on = replicate || is_replicated(&topic.state, &topic.subs[key]);
        set_replicated(topic, cx, key, on);
        if on && is_member(topic, key) {
            with(topic, cx, |this, topic, cx| {
                by_origin::hold_dispatch(this, topic, cx, key)
            });
        }
    }
}

/// Called before a policy discards backlogs up to `to`. An affected subscription without consumers
/// then stops sending its position to other clusters.
pub(super) fn discarding(topic: &mut Topic, cx: &mut TopicContext<'_>, to: Position) {
    unconsumed::discarding(topic, cx, to);
    if topic.replicated_subscriptions.is_some() {
        with(topic, cx, |this, topic, cx| {
            let idle = this.cursors(topic).filter(|(key, it, at)| {
                it.leads && *at < to && topic.subs[*key].consumers.is_empty()
            });
            for key in Vec::from_iter(idle.map(|it| it.0)) {
                this.change(topic, cx, key, |member| member.leads = false);
            }
        });
    }
}

/// Called before a durable subscription is deleted. If it is replicated, leaves a record of the
/// deletion (a tombstone).
pub(super) fn deleting(topic: &mut Topic, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
    if is_member(topic, key) {
        with(topic, cx, |this, topic, cx| {
            generations::bury(this, topic, cx, key)
        });
    }
}

/// Announces the replicated subscriptions to a replication target that was just added.
pub(super) fn target_added(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    unconsumed::begin(topic, cx);
    by_origin::tell_again(topic, cx);
}

/// Records that a cursor was reset, so that updates from earlier snapshots do not undo the reset.
pub(super) fn cursor_reset(topic: &mut Topic, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
    if topic.replicated_subscriptions.is_some() && is_eligible(&topic.subs[key]) {
        let end = topic.state.ledgers.end();
        with(topic, cx, |this, topic, cx| {
            this.change(topic, cx, key, |member| {
                (member.goal, member.reset_at) = (None, Some(end));
            });
        });
    }
}

/// Called when an operator skips entries up to `to`. If the subscription is a replicator, records
/// that its target never receives them.
pub(super) fn skipping(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    to: Position,
) {
    if cx.engine.settings.enable_replicated_subscriptions && topic.subs[key].is_replicator() {
        with(topic, cx, |this, topic, cx| {
            this.stored.unsent_through = this.stored.unsent_through.max(Some(to));
            this.save(topic, cx);
        });
    }
}
