//! Manages a namespace's `__change_events` topic and the broker's subscription to it. The topic is
//! created for the first event, by this or another cluster. It is partitioned if a Pulsar cluster
//! created it that way.

use crate::geo::{lists, remote_topics};
use crate::intents::ScopedMetadataLock;
use crate::partition_steps::PartitionCountChange;
use crate::partitioned::PARTITIONS_MAX;
use crate::subscriptions::cursor_at;
use crate::{ControlPlane, Result, error};
use serde_json::json;
use vela_engine::admin::{AdminResponse, SubscriptionRequest, TopicRequest};
use vela_engine::metadata::global::{EVENTS, TOPIC_QUOTAS, is_events_topic};
use vela_engine::metadata::topic_policies_key;
use vela_engine::name::{TopicDomain, TopicName};
use vela_log::Position;
use vela_metadata::JsonDocument;

const SUBSCRIPTION: &str = "__global_policies";
/// Field in the `__change_events` topic's policy document that marks the topic as consumed by the
/// broker. The periodic policy scan uses this field to find namespaces that only receive policy
/// events.
const FOLLOWED: &str = "is_followed";
/// Field in the `__change_events` topic's policy document that says that the topic was created by a
/// Vela release that lets only admins write to it.
const GUARDED: &str = "is_guarded";

/// Returns whether `document` holds the policies of a `__change_events` topic that the broker
/// consumes, or will consume once it exists.
pub(crate) fn is_followed(document: &JsonDocument) -> bool {
    document.contains_key(FOLLOWED)
}

pub(crate) fn name(namespace: &str) -> Result<TopicName> {
    TopicName::parse(&format!("persistent://{namespace}/{EVENTS}"))
        .map_err(|_| error::precondition("Namespace name is not valid"))
}

/// Returns the partitions of the `__change_events` topic, or the topic itself if it is not
/// partitioned.
pub(crate) async fn parts(control: &ControlPlane, events: &TopicName) -> Result<Vec<TopicName>> {
    let stored = control.store.partitions(events).await?;
    Ok(stored.map_or_else(|| vec![events.clone()], |it| it.names(events)))
}

/// Wraps `request` so that it addresses the broker's own subscription to the `__change_events`
/// topic.
pub(crate) fn about(request: SubscriptionRequest) -> TopicRequest {
    let name = SUBSCRIPTION.to_owned();
    TopicRequest::Subscription { name, request }
}

async fn exists(control: &ControlPlane, events: &TopicName) -> Result<bool> {
    if control.store.partitions(events).await?.is_some() {
        return Ok(true);
    }
    let answer = control.cores.ask(events, TopicRequest::Clients).await?;
    Ok(!matches!(answer, AdminResponse::NoTopic))
}

/// Creates the `__change_events` topic if it is missing, with as many partitions as it has on a
/// target cluster.
///
/// Fails if no target cluster responds, because a topic with the wrong partitioning would never be
/// replicated.
pub(crate) async fn create(control: &ControlPlane, events: &TopicName) -> Result<()> {
    if exists(control, events).await? {
        return Ok(());
    }
    let (mut count, mut failure) = (None, None);
    for cluster in lists::targets_of_topic(control, events).await? {
        match remote_topics::partitions(control, &cluster, events).await {
            Ok(theirs) => count = count.max(theirs.or(Some(0))),
            Err(error) => failure = Some(error),
        }
    }
    if let (None, Some(error)) = (count, failure) {
        return Err(error::unavailable(&error));
    }
    let count = count.unwrap_or(0).min(PARTITIONS_MAX);
    {
        let turn = ScopedMetadataLock::of_topic(control, events).await?;
        if count > 0 {
            error::ignore_rejection(
                PartitionCountChange::grow(events, 0, count)
                    .run(control, turn)
                    .await,
            )?;
        } else if !exists(control, events).await? {
            control
                .cores
                .create_topics(vec![events.clone()], &[])
                .await?;
        }
    }
    follow(control, events, true).await
}

/// Returns whether the tenant of the `events` topic may use several clusters, or its namespace is
/// replicated.
async fn is_shared(control: &ControlPlane, events: &TopicName) -> Result<bool> {
    let Some(namespace) = control.store.namespace(events.namespace()).await? else {
        return Ok(false);
    };
    let clusters = lists::of_tenant(control, events.tenant()).await?;
    Ok(clusters.len() > 1 || !lists::targets_of_namespace(control, &namespace).is_empty())
}

/// Records that a new namespace has no topic policy events yet, so that the first event is applied
/// regardless of who creates the `__change_events` topic.
pub(crate) async fn expect_first(control: &ControlPlane, namespace: &str) -> Result<()> {
    // A namespace with a very long name cannot have a `__change_events` topic.
    if let Ok(events) = name(namespace)
        && is_shared(control, &events).await?
    {
        mark(control, &events, true).await?;
    }
    Ok(())
}

/// Subscribes to a newly created topic if it is a `__change_events` topic and its tenant is allowed
/// to use another cluster.
pub(crate) async fn follow_created(control: &ControlPlane, topic: &TopicName) -> Result<()> {
    if is_events_topic(topic) && topic.domain() == TopicDomain::Persistent {
        let clusters = lists::of_tenant(control, topic.tenant()).await?;
        if clusters.iter().any(|it| it.as_str() != &*control.cluster) {
            follow(control, &name(topic.namespace())?, true).await?;
        }
    }
    Ok(())
}

/// Subscribes to the `__change_events` topic of a namespace whose replication clusters were just
/// set. If the topic is missing, marks it for a later subscription.
pub(crate) async fn follow_listed(control: &ControlPlane, namespace: &str) -> Result<()> {
    if let Ok(events) = name(namespace)
        && is_shared(control, &events).await?
    {
        follow(control, &events, false).await?;
    }
    Ok(())
}

/// Flags a missing `__change_events` topic in its policy document, so that the broker subscribes
/// once the topic exists. Deleting the topic also deletes these flags.
pub(crate) async fn follow_missing(control: &ControlPlane, events: &TopicName) -> Result<()> {
    let document = control.store.document(topic_policies_key(events)).await?;
    match document.is_some_and(|it| it.contains_key(GUARDED)) {
        true => Ok(()),
        false => follow(control, events, false).await,
    }
}

/// Marks the `__change_events` topic as consumed by the broker, and returns the position to start
/// reading from. Earlier Vela releases let any producer write to the topic, so existing messages
/// are applied only if the topic is known to be newer than those releases.
async fn mark(control: &ControlPlane, events: &TopicName, is_new: bool) -> Result<Position> {
    let key = topic_policies_key(events);
    let before = control
        .store
        .document(key.clone())
        .await?
        .unwrap_or_default();
    let mut document = before.clone();
    if !is_followed(&document) {
        document.extend(exemptions());
    }
    if is_new {
        document.insert(GUARDED.to_owned(), true.into());
    }
    let from = match document.contains_key(GUARDED) {
        true => Position::EARLIEST,
        false => Position::LATEST,
    };
    if document != before {
        // Skip the memory check: a namespace has at most one policy document for `__change_events`.
        control
            .store
            .without_memory_check()
            .set(key, document)
            .await?;
    }
    Ok(from)
}

/// Subscribes to the `__change_events` topic, if it exists. `is_new` says that the topic was just
/// created.
pub(crate) async fn follow(control: &ControlPlane, events: &TopicName, is_new: bool) -> Result<()> {
    let _turn = ScopedMetadataLock::of_topic(control, events).await?;
    if control.store.namespace(events.namespace()).await?.is_none() {
        return Ok(());
    }
    let is_missing = !exists(control, events).await?;
    let from = mark(control, events, is_new || is_missing).await?;
    if is_missing {
        return Ok(());
    }
    for part in parts(control, events).await? {
        let request = about(SubscriptionRequest::Create {
            at: cursor_at(from),
            properties: Vec::new(),
            create_topic: true,
        });
        match control.cores.ask(&part, request).await? {
            AdminResponse::Done | AdminResponse::Exists => {}
            other => return Err(error::from_topic_answer(&part, SUBSCRIPTION, other)),
        }
    }
    Ok(())
}

/// Returns topic policies for `__change_events` that override the namespace's policies, so that no
/// event is dropped or rejected.
fn exemptions() -> JsonDocument {
    let none =
        json!({ "limit": -1, "limitSize": -1, "limitTime": -1, "policy": "producer_exception" });
    let policies = [
        (FOLLOWED, json!(true)),
        ("messageTTLInSeconds", json!(0)),
        ("subscriptionExpirationTimeInMinutes", json!(0)),
        ("maxProducers", json!(0)),
        ("maxSubscriptionsPerTopic", json!(0)),
        (
            "inactiveTopicPolicies",
            json!({ "deleteWhileInactive": false }),
        ),
        (
            TOPIC_QUOTAS,
            json!({ "destination_storage": none, "message_age": none }),
        ),
    ];
    JsonDocument::from_iter(policies.map(|(field, value)| (field.to_owned(), value)))
}
