//! The preconditions of admin requests. A topic tests them before it changes anything, and
//! [`TopicRequest::Check`] tests only them, so a check and the request itself cannot disagree.

use vela_log::Position;

use crate::admin::{AdminResponder, AdminResponse, SubscriptionRequest, TopicRequest};
use crate::base::cost;
use crate::base::keys::SubscriptionKey;
use crate::commit::BROKEN;
use crate::subscription::selection::admission;
use crate::subscription::{Subscription, cumulative, roles};
use crate::topic::footprint::MemoryUsageByKind;
use crate::topic::lifetime::offload;
use crate::topic::replication::{FOREIGN_ID, cursors, is_foreign};
use crate::topic::{
    Topic, TopicContext, compaction, replicated_subscriptions, segment, transactions,
};

/// Returns the response with which the topic, in its present state, refuses a request.
pub(super) fn refusal(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    request: &TopicRequest,
) -> Option<AdminResponse> {
    let broken = || (cx.commits.is_broken()).then(|| AdminResponse::Failed(BROKEN.into()));
    match request.subject() {
        TopicRequest::Subscription { name, request } => of_subscription(topic, cx, name, request),
        TopicRequest::ClearBacklog | TopicRequest::ExpireAll { .. } => {
            topic.subs.values(roles::of_applications).find_map(busy)
        }
        TopicRequest::Compact => compaction::refusal(topic),
        TopicRequest::Offload(_) => offload::refusal(topic, &cx.commits.offload),
        TopicRequest::Terminate if !topic.is_persistent() => Some(AdminResponse::Failed(
            "the topic was not terminated: it is not persistent".into(),
        )),
        TopicRequest::Terminate if topic.state.terminated.is_none() => broken(),
        TopicRequest::Truncate if topic.is_persistent() => broken().or_else(|| {
            transactions::participant::has_open_entries(topic).then(|| {
                AdminResponse::Conflict(format!(
                    "topic {} has messages of an open transaction: abort it first",
                    topic.name
                ))
            })
        }),
        _ => None,
    }
}

/// Sends a refusal. An earlier attempt at creating or deleting a subscription may not be committed
/// yet, so a refusal that reports its effect waits for the commit.
pub(super) fn refuse(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    request: &TopicRequest,
    refusal: AdminResponse,
) {
    let is_deletion = matches!(
        request.subject(),
        TopicRequest::Subscription {
            request: SubscriptionRequest::Delete { .. },
            ..
        }
    );
    match (&refusal, is_deletion) {
        (AdminResponse::Exists, _) | (AdminResponse::NoSubscription, true) => {
            topic.answer_after_commit(cx, responder, refusal)
        }
        _ => cx.engine.answer(responder, refusal),
    }
}

/// Returns the refusal for a subscription whose cursor is being moved.
pub(super) fn busy(sub: &Subscription) -> Option<AdminResponse> {
    sub.resetting.then(|| AdminResponse::Busy {
        subscription: sub.name.clone(),
    })
}

/// Returns the refusal for a reset whose replay a connected consumer would drop.
pub(super) fn replay_refusal(topic: &Topic, key: SubscriptionKey) -> Option<AdminResponse> {
    cumulative::reset_refusal(&topic.subs[key], &topic.state).map(AdminResponse::Conflict)
}

fn of_subscription(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    name: &str,
    request: &SubscriptionRequest,
) -> Option<AdminResponse> {
    use SubscriptionRequest::{Create, Delete, ExpireTo, Peek, ResetTo};
    if let Some(text) = cursors::refusal(topic, name, request) {
        return Some(AdminResponse::NotAllowed(text));
    }
    segment::configure(topic, cx);
    let conflict = match request {
        ResetTo(at) | ExpireTo(at) => id_refusal(topic, at.position),
        Create { at, .. } => segment::creation_refusal(topic, cx.engine, name)
            .or_else(|| id_refusal(topic, at.position)),
        Peek(_) => segment::creation_refusal(topic, cx.engine, name),
        Delete { .. } => segment::deletion_refusal(topic, cx.engine, name),
        _ => None,
    };
    if let Some(text) = conflict {
        return Some(AdminResponse::Conflict(text));
    }
    if let Some(size) = growth(topic, name, request)
        && let Err(cause) = size.admit(&cx.engine.account, &topic.name)
    {
        return Some(AdminResponse::Crowded(cause.to_string()));
    }
    match (topic.sub_names.get(name), request) {
        (Some(key), _) => of_existing(topic, cx, *key, request),
        (None, Create { .. }) => {
            topic.apply_limits(cx);
            // A policy that was just applied may have created the compaction subscription.
            if topic.sub_names.contains_key(name) {
                return Some(AdminResponse::Exists);
            }
            let limit = topic.check_subscription_limit();
            limit.err().map(AdminResponse::Conflict)
        }
        // A peek creates the subscription only if it finds its message.
        (None, Peek(number)) => {
            let stored = (topic.state.ledgers).entries_between(Position::EARLIEST, topic.confirmed);
            (!(1..=stored).contains(number)).then_some(AdminResponse::NoMessage)
        }
        (None, _) => Some(AdminResponse::NoSubscription),
    }
}

fn of_existing(
    topic: &Topic,
    cx: &TopicContext<'_>,
    key: SubscriptionKey,
    request: &SubscriptionRequest,
) -> Option<AdminResponse> {
    use SubscriptionRequest::*;
    let sub = &topic.subs[key];
    match request {
        Create { .. } => Some(AdminResponse::Exists),
        Delete { force } => (!force && !sub.consumers.is_empty()).then(|| AdminResponse::Clients {
            producers: 0,
            consumers: sub.consumers.len(),
        }),
        SetProperties(_) if sub.cursor.is_none() => Some(AdminResponse::NotAllowed(
            "a non-durable subscription has no properties".into(),
        )),
        SetProperties(new) => (admission::check_change(sub, new, &cx.engine.settings).err())
            .map(AdminResponse::Conflict),
        SetReplicated(_) => replicated_subscriptions::refusal(topic, cx, key),
        SkipIds(ids) => busy(sub).or_else(|| {
            let mut positions = ids.iter().map(|id| id.position);
            let text = positions.find_map(|at| skip_refusal(topic, key, at));
            text.map(AdminResponse::Conflict)
        }),
        ResetTo(at) if at.position == Position::LATEST => busy(sub),
        ResetTo(_) | ResetToTime(_) => busy(sub).or_else(|| replay_refusal(topic, key)),
        Skip(_) | SkipAll | ExpireBefore(_) | ExpireTo(_) => busy(sub),
        Peek(_) | Analyze(_) | Scheduled { .. } | IsReplicated | Properties => None,
    }
}

/// Returns an error text if `at` names no message that the subscription could receive, and is not
/// acknowledged already.
pub(crate) fn skip_refusal(topic: &Topic, key: SubscriptionKey, at: Position) -> Option<String> {
    let name = &topic.name;
    if topic.subs[key].acks(&topic.state).is_acked(at) {
        None
    } else if at > topic.confirmed || !topic.state.ledgers.contains(at) {
        Some(format!("Topic {name} has no message {at}"))
    } else {
        (at > topic.last_readable()).then(|| {
            format!("Message {at} of topic {name} waits for an open transaction; try again")
        })
    }
}

/// Returns an error text if the topic did not issue the id `at`. A cursor that followed such an id
/// would pass messages that the caller has never seen.
///
/// The positions just before and after a ledger's entries count as issued. Once the topic has
/// deleted entries, so does any id before its oldest ledger: such an id cannot be told from one of a
/// deleted ledger, and passes no entry of the log. `ViewIdCheck` protects the compacted view.
fn id_refusal(topic: &Topic, at: Position) -> Option<String> {
    if is_foreign(topic, at) {
        return Some(FOREIGN_ID.to_owned());
    }
    let ledgers = &topic.state.ledgers;
    let oldest = ledgers.ledgers().next()?.id;
    let is_issued = match ledgers.starting_at(at.ledger).next() {
        // 0:0 is the position of a new subscription whose request has only properties.
        _ if at <= Position::new(0, 0) || at.ledger == Position::LATEST.ledger => true,
        _ if at.ledger < oldest && ledgers.trimmed_through().is_some() => true,
        Some(ledger) if ledger.id == at.ledger => (-1..=ledger.entries).contains(&at.entry),
        // A ledger that stayed empty is forgotten when the next one is opened.
        Some(_) => at.entry == -1,
        None => false,
    };
    (!is_issued).then(|| {
        format!(
            "Topic {} has not issued the message id {at}; it ends at {}. Use one of its ids, a time, \"earliest\" or \"latest\"",
            topic.name, topic.confirmed
        )
    })
}

/// Returns the memory that the request would add to the topic, or `None` if the request needs no
/// admission check.
fn growth(topic: &Topic, name: &str, request: &SubscriptionRequest) -> Option<MemoryUsageByKind> {
    use SubscriptionRequest::{Create, Peek, SetProperties};
    match (topic.sub_names.get(name), request) {
        // This request is one step of adding partitions, which was admitted as a whole and must not
        // stop halfway.
        (None, Create { create_topic, .. }) if !create_topic && topic.name.partition() >= 0 => None,
        (None, Create { properties, .. }) => {
            Some(MemoryUsageByKind::subscription(name, properties))
        }
        (None, Peek(_)) => Some(MemoryUsageByKind::subscription(name, &[])),
        (Some(key), SetProperties(new)) => {
            let before = topic.subs[*key].replaced_properties(&topic.state);
            let before = before.map_or(0, cost::pairs);
            let growth = cost::pairs(new).saturating_sub(before);
            (growth > 0).then(|| MemoryUsageByKind::properties(growth))
        }
        _ => None,
    }
}
