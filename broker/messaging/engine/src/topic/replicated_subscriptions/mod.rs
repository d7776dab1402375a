//! Replicated subscriptions: what a subscription has acknowledged is carried over to the other clusters.
//!
//! Each cluster has its own order of messages. Velas name entries by their [`origins`]: they [`export`] each
//! [`consumption`], and [`import`] those of the others.
//!
//! With Pulsar (PIP-33) only the mark-delete position travels. It is translated by *snapshots*, for which the clusters
//! [`exchange`] markers. The cluster with the consumers [`lead`]s: it sends an update when the subscription has passed a
//! snapshot. The others [`follow`].
//!
//! Outgoing markers are entries of the topic, which keeps them in order with its messages. This file has what the rest of the
//! engine calls.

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

use vela_log::{Position, TopicState};

pub(super) use self::consumption::Consumption;
pub(super) use self::controller::Controller;
use self::controller::Member;
use self::marker::Marker;
use super::reads::Progress;
use super::{Topic, TopicContext, replication};
use crate::admin::Answer;
use crate::keys::{ProducerKey, SubscriptionKey};
use crate::message::Replicator;
use crate::subscription::{Subscription, roles};

/// Runs `work` with the topic's controller, which is loaded or created if need be.
fn with<T>(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    work: impl FnOnce(&mut Controller, &mut Topic, &mut TopicContext<'_>) -> T,
) -> T {
    let loaded = topic.replicated_subscriptions.take();
    let mut this = loaded.unwrap_or_else(|| Box::new(Controller::load(topic, cx)));
    this.note_messages(topic);
    let result = work(&mut this, topic, cx);
    topic.replicated_subscriptions = Some(this);
    result
}

/// Continues where a topic was when it left memory.
pub(super) fn resume(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    if cx.engine.settings.enable_replicated_subscriptions && store::is_used(&topic.state) {
        with(topic, cx, |this, topic, cx| {
            by_origin::recover(this, topic);
            follow::resume(this, topic, cx);
            this.wake(topic, cx);
        });
    } else if store::is_used(&topic.state) {
        store::Store::new(topic, &cx.engine.account).set_unsettled(topic, cx.commits, None);
    }
}

/// A topic with a controller may have new entries, or a cursor has moved.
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

/// The periodic work. An ACK calls nothing here, so the timer runs for as long as a consumer has a backlog.
pub(super) fn on_timer(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    with(topic, cx, |this, topic, cx| {
        this.has_timer = false;
        this.forget_deleted(topic, cx);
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

/// Whether the topic must stay loaded for its timer.
pub(super) fn is_busy(topic: &Topic) -> bool {
    topic
        .replicated_subscriptions
        .as_ref()
        .is_some_and(|it| it.has_timer)
}

/// Continues to apply and to send updates.
pub(super) fn read_on(topic: &mut Topic, cx: &mut TopicContext<'_>) -> Progress {
    with(topic, cx, |this, topic, cx| {
        match (
            by_origin::poll(this, topic, cx).is_ready(),
            follow::poll(this, topic, cx),
        ) {
            (true, progress) => progress,
            (false, _) => Progress::Waiting,
        }
    })
}

/// A marker of this broker is committed.
pub(super) fn committed(topic: &mut Topic, cx: &mut TopicContext<'_>, marker: Position) {
    topic.confirmed = topic.confirmed.max(marker);
    topic.mark_dirty(cx.dirty);
}

/// Acts on a replicator's entry. True if it is a marker that is not to be stored.
#[inline(never)]
pub(super) fn receive(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    producer: ProducerKey,
    data: &[u8],
) -> bool {
    let Some(mut marker) = Marker::parse(data) else {
        return false;
    };
    let source = Replicator::source(&topic.producers[producer].name)
        .unwrap_or_default()
        .to_owned();
    if !cx.engine.settings.enable_replicated_subscriptions {
        return true;
    }
    let mut has_acks = false;
    if let Marker::Update(update) = &mut marker {
        update
            .acks
            .take_if(|_| !replication::target::is_allowed(cx.engine));
        has_acks = update.acks.is_some() && update.positions.is_empty();
    }
    // Without a replicator to the source, no answer would reach it.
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
            Marker::Request { id } if id == by_origin::ASKS_FOR_ALL => {
                by_origin::forget_told(this, topic, cx)
            }
            Marker::Request { id } => exchange::on_request(this, topic, cx, source, id),
            Marker::Response { id, position, .. } => {
                exchange::on_response(this, topic, cx, &source, &id, position)
            }
            Marker::Update(update) => follow::on_update(this, topic, cx, source, update),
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

/// The entry that [`receive`] has seen was stored at this position, or not at all.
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
    if let Some((at, chunk)) = at.zip(interrupted::chunk_of(data)) {
        with(topic, cx, |this, topic, cx| {
            interrupted::arrived(this, topic, cx, chunk, (at, data))
        });
    }
}

/// False if the topic has no entries, or only markers.
pub(super) fn may_have_messages(topic: &Topic) -> bool {
    let (first, this) = (
        topic.state.ledgers.first(),
        topic.replicated_subscriptions.as_ref(),
    );
    first.is_some() && this.is_none_or(|it| it.last_message(topic) >= first)
}

pub(super) fn is_replicated(state: &TopicState, sub: &Subscription) -> bool {
    let cursor = sub.cursor.filter(|_| !state.properties.is_empty());
    let member = cursor.and_then(|cursor| store::get::<Member>(state, &store::member_key(cursor)));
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

/// Turns the replication of a subscription on or off.
pub(super) fn set_replicated(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    on: bool,
) -> Answer {
    if !cx.engine.settings.enable_replicated_subscriptions {
        return Answer::NotAllowed(
            "replicated subscriptions are disabled: enableReplicatedSubscriptions is false".into(),
        );
    }
    if !is_eligible(&topic.subs[key]) {
        return Answer::NotAllowed(
            "only a durable subscription of an application can be replicated".into(),
        );
    }
    if on || is_member(topic, key) {
        let has_consumers = !topic.subs[key].consumers.is_empty();
        with(topic, cx, |this, topic, cx| {
            let is_new = on && !this.members.get(&key).is_some_and(|it| it.replicated);
            if is_new {
                generations::begin(this, topic, cx, key);
                // Earlier snapshots may be gone.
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
            if is_new && export::is_on(topic, cx) {
                export::share(this, topic, cx, key, true);
                follow::resume(this, topic, cx);
            }
            this.wake(topic, cx);
        });
    }
    Answer::Done
}

/// A consumer has joined. As in Pulsar, it can turn replication on but not off, and is served if that is impossible.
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

/// A policy is about to discard backlogs up to `to`. A subscription without consumers then stops sending its position.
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

/// A durable subscription is about to be deleted.
pub(super) fn deleting(topic: &mut Topic, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
    if is_member(topic, key) {
        with(topic, cx, |this, topic, cx| {
            generations::bury(this, topic, cx, key)
        });
    }
}

/// The topic has got a replicator.
pub(super) fn target_added(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    unconsumed::begin(topic, cx);
    by_origin::tell_again(topic, cx);
}

/// A cursor was reset. Updates from earlier snapshots must not undo that.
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

/// An operator skips entries up to `to`. If the subscription is a replicator, its target never gets them.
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
