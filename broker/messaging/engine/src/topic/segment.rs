//! A topic as a segment of a scalable topic.
//!
//! A durable subscription is registered in the metadata store before it gets a cursor, and each
//! segment creates the cursors of all registered subscriptions itself. So a split copies nothing,
//! and no order of events leaves a child segment without a cursor. A sealed segment records in the
//! metadata store which stream subscriptions have drained it (*marks*).

use bytes::Bytes;
use vela_log::Position;
use vela_log::summary::IdleTopicSummary;
use vela_proto::ServerError;

use super::clients::TopicAttachError;
use super::footprint::MemoryUsageByKind;
use super::lifetime::unclaimed::UnclaimedEntryPolicy;
use super::lifetime::{inactive, readers, retention};
use super::produce::terminate;
use super::{Topic, TopicContext, transactions};
use crate::admin::{AdminResponder, ScalableTopicSegmentUsage};
use crate::base::error_code;
use crate::base::keys::SubscriptionKey;
use crate::base::time::Now;
use crate::base::timers::TopicTimerAction;
use crate::commit::AfterCommitResponse;
use crate::context::EngineContext;
use crate::message::SubType;
use crate::metadata::footprint;
use crate::metadata::scalable::{self, ScalableSubscriptionRecord};
use crate::name::TopicName;
use crate::subscription::roles;
use crate::subscription::selection::finished_consumer;
use crate::{base::cost, context::key_writes};

/// Delay before the metadata record that a subscription has fully consumed a sealed segment of a
/// scalable topic is checked and written again, in milliseconds.
const RETRY_MS: u64 = 1000;
/// A consumer is behind if it has not acknowledged its last delivery after this many milliseconds.
const BEHIND_MS: u64 = 5000;

/// How a topic name that a client opens relates to the known scalable topics.
pub(crate) enum ScalableSegmentNameResolution {
    /// The name belongs to no scalable topic.
    Ordinary,
    /// The name is a segment in a scalable topic's layout, and the segment is created if it is
    /// missing.
    Listed,
    /// The topic is not created, because a scalable topic has the same name.
    Taken(TopicAttachError),
    /// The name is a scalable topic segment that this core does not know. The client may have a
    /// newer segment layout.
    Unknown(TopicAttachError),
    /// The name is a scalable topic segment that no longer exists, or never did.
    Gone(TopicAttachError),
}

pub(crate) fn listing(cx: &EngineContext, name: &TopicName) -> ScalableSegmentNameResolution {
    let record = cx.metadata.scalable(name).map(|it| it.record);
    let missing = || format!("Topic {name} does not exist");
    // In a cluster, a broker's metadata may lag for long. Clients retry a temporary error, but
    // skip a segment that is not found.
    let unknown = || match cx.cluster {
        Some(_) => ScalableSegmentNameResolution::Unknown((error_code::TEMPORARY, missing())),
        None => ScalableSegmentNameResolution::Unknown((ServerError::TopicNotFound, missing())),
    };
    match (record, name.segment()) {
        (None, None) => ScalableSegmentNameResolution::Ordinary,
        (None, Some(_)) => unknown(),
        (Some(record), _) if record.segment_of(name).is_some() => {
            ScalableSegmentNameResolution::Listed
        }
        (Some(record), Some(segment)) if segment.id >= record.next_id() => unknown(),
        (Some(_), Some(_)) => {
            ScalableSegmentNameResolution::Gone((ServerError::TopicNotFound, missing()))
        }
        (Some(_), None) => ScalableSegmentNameResolution::Taken((
            ServerError::NotAllowedError,
            format!(
                "{} is a scalable topic, which needs a client of the V5 API",
                name.scalable()
            ),
        )),
    }
}

/// Returns the memory of a newly created topic, including the cursors that it gets if it is a
/// segment of a scalable topic.
pub(crate) fn initial_size(cx: &EngineContext, name: &TopicName) -> MemoryUsageByKind {
    let subscriptions = cx.metadata.segment(name).map(|(it, _)| it.subscriptions());
    let cursors = subscriptions.into_iter().flatten();
    cursors.fold(MemoryUsageByKind::topic(name), |sum, (name, it)| {
        sum + MemoryUsageByKind::subscription(name, &it.properties)
    })
}

/// Returns the most memory that an unloaded segment of a scalable topic can gain on loading, when
/// it gets cursors for newer subscriptions.
pub(crate) fn growth_at_load(
    cx: &EngineContext,
    name: &TopicName,
    summary: &IdleTopicSummary,
) -> u64 {
    let registered = (cx.metadata.segment(name)).map_or(0, |(it, _)| it.subscriptions().len());
    match registered as u64 + u64::from(summary.is_compacted) > summary.cursors {
        true => initial_size(cx, name).bytes(),
        false => 0,
    }
}

/// Brings a scalable topic's segment in line with the metadata: creates missing cursors, and
/// terminates the segment if it is sealed.
#[inline(never)]
pub(crate) fn configure(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    let Some((scalable, segment)) = cx.engine.metadata.segment(&topic.name) else {
        return;
    };
    if topic.deleting || topic.deleted {
        return;
    }
    let (id, is_sealed) = (segment.id, !segment.is_active());
    // This runs for every PRODUCER and SUBSCRIBE, so the sorted lists of existing and of registered
    // subscriptions are compared in a single pass.
    let mut present = topic.sub_names.keys().peekable();
    let missing = scalable.subscriptions().iter().filter(|(name, _)| {
        while present.next_if(|it| it < name).is_some() {}
        present.next_if_eq(name).is_none()
    });
    for (name, it) in Vec::from_iter(missing.map(|(name, it)| (name.clone(), it.clone()))) {
        let start = match id >= it.since {
            true => Position::EARLIEST,
            false => topic.last_readable(),
        };
        topic.create_durable(cx, &name, start, &it.properties);
    }
    // After a restore from backup, the segment's log may be older than the scalable topic's
    // metadata, and lack the termination.
    if is_sealed && topic.state.terminated.is_none() {
        terminate::terminate(topic, cx, AdminResponder::new(drop));
    }
    if is_sealed {
        terminate::review_withheld(topic, cx);
    }
    if topic.terminated {
        topic.mark_dirty(cx.dirty);
    }
}

/// A durable subscription that a client requests on a segment of a scalable topic.
pub(super) struct TopicSegmentSubscribeRequest<'a> {
    pub(super) name: &'a str,
    pub(super) earliest: bool,
    pub(super) queue: bool,
    pub(super) properties: &'a [(String, String)],
}

/// Ensures that a subscription of a scalable topic is registered in the metadata store. The segment
/// must have been [configured](configure). `Ok(Some(error))` means that the PRODUCER or SUBSCRIBE
/// must wait for the registration, and gets this error on timeout.
pub(super) fn register(
    topic: &Topic,
    cx: &mut TopicContext<'_>,
    wanted: &TopicSegmentSubscribeRequest<'_>,
) -> Result<Option<TopicAttachError>, TopicAttachError> {
    let name = wanted.name;
    let Some((scalable, _)) = cx.engine.metadata.segment(&topic.name) else {
        return Ok(None);
    };
    if name == crate::compaction::SUBSCRIPTION || scalable.subscriptions().contains_key(name) {
        return Ok(None);
    }
    if let Some(text) =
        scalable::subscription_refusal(&topic.name, scalable.subscriptions().len(), name)
    {
        return Err((ServerError::NotAllowedError, text));
    }
    let registration = ScalableSubscriptionRecord {
        since: if wanted.earliest {
            0
        } else {
            scalable.record.next_id()
        },
        queue: wanted.queue,
        properties: wanted.properties.to_vec(),
    };
    let (key, value) = (
        scalable::subscription_key(&topic.name, name),
        registration.write(),
    );
    // Subscriptions that are still being registered are not accounted yet, so count them too.
    let count = scalable.record.segments().len() * (1 + cx.engine.key_writes.beside(&key));
    let cursors = MemoryUsageByKind::subscription(name, wanted.properties).times(count);
    cursors
        .admit(&cx.engine.account, &topic.name)
        .map_err(cost::refusal)?;
    footprint::admit(&cx.engine.account, &key, None, value.as_bytes()).map_err(cost::refusal)?;
    key_writes::write(cx.engine, key, Some(value.into()));
    let text = format!(
        "Subscription '{name}' of {} is not stored yet; try again",
        topic.name.scalable()
    );
    Ok(Some((error_code::TEMPORARY, text)))
}

/// Returns an error text if the subscription belongs to a whole scalable topic and may not be
/// deleted from this segment alone.
pub(super) fn deletion_refusal(
    topic: &Topic,
    cx: &EngineContext,
    subscription: &str,
) -> Option<String> {
    let (scalable, _) = cx.metadata.segment(&topic.name)?;
    scalable.subscriptions().contains_key(subscription).then(|| {
        format!(
            "Subscription '{subscription}' belongs to all segments of {}; use DELETE /admin/v2/scalable/{}/subscriptions/NAME",
            topic.name.scalable(),
            topic.name.path()
        )
    })
}

/// Returns an error text if this topic is a segment of a scalable topic, on which a subscription
/// may not be created alone.
pub(super) fn creation_refusal(
    topic: &Topic,
    cx: &EngineContext,
    subscription: &str,
) -> Option<String> {
    cx.metadata.segment(&topic.name)?;
    let is_new = !topic.sub_names.contains_key(subscription);
    (is_new && subscription != crate::compaction::SUBSCRIPTION).then(|| {
        format!(
            "{} is a scalable topic; use PUT /admin/v2/scalable/{}/subscriptions/NAME",
            topic.name.scalable(),
            topic.name.path()
        )
    })
}

/// Checks the metadata key that marks a terminated segment of a scalable topic as fully consumed by
/// a subscription. If the key is wrongly present or absent, returns it and whether it should be
/// set.
///
/// Only consumers that preserve key order need this key. A consumer group is assigned each sealed
/// segment until that segment is marked as consumed.
fn wrong_mark(topic: &Topic, cx: &EngineContext, key: SubscriptionKey) -> Option<(String, bool)> {
    let (scalable, segment) = cx.metadata.segment(&topic.name)?;
    let sub = (topic.subs.find(key)).filter(|sub| sub.cursor.is_some() && topic.terminated)?;
    let is_drained = terminate::is_finished(topic, key);
    let is_wrong = match scalable.is_drained(&sub.name, segment.id) {
        true => !is_drained,
        false => is_drained && !sub.consumers.is_empty() && sub.sub_type() != SubType::Shared,
    };
    is_wrong.then(|| {
        (
            scalable::drained_key(&topic.name, segment.id, &sub.name),
            is_drained,
        )
    })
}

/// Corrects the metadata key that marks this scalable topic segment as fully consumed by a
/// subscription, once the acknowledgments so far are committed.
#[cold]
pub(super) fn review_mark(topic: &mut Topic, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
    if wrong_mark(topic, cx.engine, key).is_some()
        && !std::mem::replace(&mut topic.subs[key].awaits_mark, true)
    {
        let is_drained = terminate::is_finished(topic, key);
        topic.respond_after_commit(cx, AfterCommitResponse::Mark(key, is_drained));
    }
}

/// Writes the metadata key that marks this scalable topic segment as fully consumed by a
/// subscription, after the state found by [`review_mark`] is committed. A timer then checks the
/// write's outcome and any later changes.
pub(super) fn write_mark(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    is_drained: bool,
) {
    let Some(sub) = topic.subs.find_mut(key) else {
        return;
    };
    sub.awaits_mark = false;
    if let Some((mark, _)) =
        wrong_mark(topic, cx.engine, key).filter(|(_, wanted)| *wanted == is_drained)
    {
        key_writes::write(cx.engine, mark, is_drained.then(Bytes::new));
    }
    // Round the deadline so that repeated calls share one timer.
    let at = (cx.now.ms + RETRY_MS).next_multiple_of(RETRY_MS);
    cx.timers.set(at, topic.timer(TopicTimerAction::Mark(key)));
}

/// Whether an earlier segment of the scalable topic may still have values for the message keys that
/// this segment deletes with tombstones.
pub(super) fn has_parents(cx: &EngineContext, name: &TopicName) -> bool {
    cx.metadata.segment(name).is_some_and(|(scalable, it)| {
        it.parents
            .iter()
            .any(|id| scalable.record.segment(*id).is_some())
    })
}

/// The milliseconds since a scalable topic's segment was sealed, if it was.
fn sealed_for(cx: &EngineContext, name: &TopicName, now: Now) -> Option<u64> {
    let (_, segment) = cx.metadata.segment(name)?;
    Some(now.wall_ms.saturating_sub(segment.sealed?.ms))
}

/// Whether time or a policy keeps the entries of a scalable topic's sealed segment.
fn is_retained(cx: &EngineContext, name: &TopicName, is_subscribed: bool, now: Now) -> bool {
    sealed_for(cx, name, now).is_none_or(|age_ms| {
        let policies = cx.policies(name);
        let unclaimed = UnclaimedEntryPolicy::of(cx, name, &policies);
        let awaits_subscription = age_ms < retention::FIRST_SUBSCRIBER_MS
            || (unclaimed.awaits_subscription && unclaimed.keeps(age_ms, 0));
        policies.retention.keeps(age_ms, 0) || (!is_subscribed && awaits_subscription)
    })
}

fn acknowledging(topic: &Topic, now: Now) -> Vec<(String, bool)> {
    let each = topic.subs.values(roles::any).filter_map(|sub| {
        let mut consumers = sub.consumers.iter().map(|(_, it)| it);
        let consumer = consumers.find(|it| it.acked.last_wall_ms(now) > 0)?;
        let is_old = consumer.sent.last_wall_ms(now) + BEHIND_MS <= now.wall_ms;
        // The messages that a consumer's selector has left out stay unacknowledged until it gets
        // a later one, but the application is not working on them.
        let is_behind = sub.mark_delete(&topic.state) < sub.read_position()
            && (is_old || topic.terminated)
            && finished_consumer(sub, &topic.state).is_none();
        Some((sub.name.clone(), is_behind))
    });
    each.collect()
}

pub(crate) fn usage(topic: &mut Topic, cx: &mut TopicContext<'_>) -> ScalableTopicSegmentUsage {
    configure(topic, cx);
    let (name, inbound) = (&topic.name, &topic.counters.inbound);
    let (messages_out, bytes_out) = (topic.subs.values(roles::any).map(|sub| sub.delivered()))
        .fold(topic.counters.delivered_to_deleted, |sum, own| {
            (sum.0 + own.0, sum.1 + own.1)
        });
    let is_subscribed = !topic.state.cursors.is_empty();
    let age_ms = sealed_for(cx.engine, name, cx.now).unwrap_or(0);
    let is_needed = !topic.terminated
        || transactions::is_in_use(topic)
        || topic.view().is_some_and(|view| view.entries > 0)
        || (topic.subs.iter(roles::any)).any(|(key, sub)| {
            !terminate::is_finished(topic, key)
                && (sub.cursor.is_some() || readers::keeps_segment(topic, sub, age_ms, cx.now))
        })
        || (topic.state.ledgers.entries() > 0
            && is_retained(cx.engine, name, is_subscribed, cx.now));
    let minutes = inactive::expiration_minutes(cx.engine, name);
    let expired = topic
        .subs
        .values(roles::any)
        .filter(|sub| inactive::has_expired(sub, minutes, cx.now));
    ScalableTopicSegmentUsage {
        acknowledging: acknowledging(topic, cx.now),
        traffic: [
            inbound.messages.total(),
            inbound.bytes.total(),
            messages_out,
            bytes_out,
        ],
        is_terminated: topic.terminated,
        is_needed,
        source: super::produce::marks::ends(&topic.state)
            .next()
            .map(|it| it.0.to_owned()),
        expired: expired.map(|sub| sub.name.clone()).collect(),
    }
}

/// Whether the metadata is ahead of an unloaded segment of a scalable topic, as after a restore
/// from backup. No client would load the segment to correct that.
fn is_behind_metadata(cx: &EngineContext, name: &TopicName, summary: &IdleTopicSummary) -> bool {
    cx.metadata
        .segment(name)
        .is_some_and(|(scalable, segment)| {
            let mut names = scalable.subscriptions().keys();
            let has_wrong_mark =
                summary.is_held && names.all(|it| scalable.is_drained(it, segment.id));
            !segment.is_active() && (!summary.is_terminated || has_wrong_mark)
        })
}

/// Returns the usage of an unloaded segment of a scalable topic from its in-memory summary, or
/// `None` if the segment must be loaded for that.
pub(crate) fn idle_usage(
    cx: &EngineContext,
    name: &TopicName,
    summary: &IdleTopicSummary,
    now: Now,
) -> Option<ScalableTopicSegmentUsage> {
    // The segment gets the subscriptions that it lacks when it is loaded.
    let is_subscribed = summary.cursors > 0
        || (cx.metadata.segment(name)).is_some_and(|(it, _)| !it.subscriptions().is_empty());
    let is_needed = summary.backlog > 0
        || !summary.is_terminated
        || (summary.bytes > 0 && is_retained(cx, name, is_subscribed, now));
    let may_expire = inactive::expiration_minutes(cx, name) > 0;
    (is_needed
        && cx.metadata.is_scalable(name)
        && !may_expire
        && !is_behind_metadata(cx, name, summary))
    .then(|| ScalableTopicSegmentUsage {
        is_terminated: summary.is_terminated,
        is_needed,
        ..ScalableTopicSegmentUsage::default()
    })
}
