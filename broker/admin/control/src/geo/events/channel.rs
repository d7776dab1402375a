//! A namespace's `__change_events`, and the broker's subscription to it. The topic is made for the first event, here or
//! by another cluster. It has partitions if a Pulsar has made it so.

use crate::geo::{lists, remote_topics};
use crate::intents::Turn;
use crate::partition_steps::Partitioning;
use crate::partitioned::PARTITIONS_MAX;
use crate::subscriptions::cursor_at;
use crate::{Control, Result, error};
use serde_json::json;
use vela_base::format::Feature;
use vela_engine::admin::{Answer, SubscriptionRequest, TopicRequest};
use vela_engine::metadata::global::{EVENTS, TOPIC_QUOTAS, is_events_topic};
use vela_engine::metadata::topic_policies_key;
use vela_engine::name::{Domain, TopicName};
use vela_log::Position;
use vela_metadata::Document;

const SUBSCRIPTION: &str = "__global_policies";
/// A field of the topic's document, by which a survey finds the namespaces that only receive.
const FOLLOWED: &str = "is_followed";
/// Another field: the topic was made under this version, so only admins have written to it.
const GUARDED: &str = "is_guarded";

/// Whether this is the document of a `__change_events` that the broker reads, or waits for.
pub(crate) fn is_followed(document: &Document) -> bool {
    document.contains_key(FOLLOWED)
}

pub(crate) fn name(namespace: &str) -> Result<TopicName> {
    TopicName::parse(&format!("persistent://{namespace}/{EVENTS}"))
        .map_err(|_| error::precondition("Namespace name is not valid"))
}

/// The topic itself, or its partitions.
pub(crate) async fn parts(control: &Control, events: &TopicName) -> Result<Vec<TopicName>> {
    let stored = control.store.partitions(events).await?;
    Ok(stored.map_or_else(|| vec![events.clone()], |it| it.names(events)))
}

/// A request about the broker's subscription.
pub(crate) fn about(request: SubscriptionRequest) -> TopicRequest {
    let name = SUBSCRIPTION.to_owned();
    TopicRequest::Subscription { name, request }
}

async fn exists(control: &Control, events: &TopicName) -> Result<bool> {
    if control.store.partitions(events).await?.is_some() {
        return Ok(true);
    }
    let answer = control.cores.ask(events, TopicRequest::Clients).await?;
    Ok(!matches!(answer, Answer::NoTopic))
}

/// Makes the topic if it is missing, with as many partitions as a target has.
///
/// Fails while no target answers: a topic of the wrong kind would never be replicated.
pub(crate) async fn create(control: &Control, events: &TopicName) -> Result<()> {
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
        let turn = Turn::of_topic(control, events).await?;
        if count > 0 {
            error::unless_refused(
                Partitioning::grow(events, 0, count)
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

/// Whether the tenant has several clusters, or the namespace is replicated.
async fn is_shared(control: &Control, events: &TopicName) -> Result<bool> {
    let Some(namespace) = control.store.namespace(events.namespace()).await? else {
        return Ok(false);
    };
    let clusters = lists::of_tenant(control, events.tenant()).await?;
    Ok(clusters.len() > 1 || !lists::targets_of_namespace(control, &namespace).is_empty())
}

/// Notes that a new namespace has no events yet, so that the first is applied however the topic comes to exist.
pub(crate) async fn expect_first(control: &Control, namespace: &str) -> Result<()> {
    // A namespace with a very long name can have no such topic.
    if let Ok(events) = name(namespace)
        && is_shared(control, &events).await?
    {
        mark(control, &events, true).await?;
    }
    Ok(())
}

/// Subscribes to a topic that a request has just made, if it is a `__change_events` and its tenant has another cluster.
pub(crate) async fn follow_created(control: &Control, topic: &TopicName) -> Result<()> {
    if is_events_topic(topic) && topic.domain() == Domain::Persistent {
        let clusters = lists::of_tenant(control, topic.tenant()).await?;
        if clusters.iter().any(|it| it.as_str() != &*control.cluster) {
            follow(control, &name(topic.namespace())?, true).await?;
        }
    }
    Ok(())
}

/// Subscribes to the topic of a namespace whose list was set, or waits for it.
pub(crate) async fn follow_listed(control: &Control, namespace: &str) -> Result<()> {
    if let Ok(events) = name(namespace)
        && is_shared(control, &events).await?
    {
        follow(control, &events, false).await?;
    }
    Ok(())
}

/// Waits for a missing topic. Its marks go when it is deleted.
pub(crate) async fn follow_missing(control: &Control, events: &TopicName) -> Result<()> {
    let document = control.store.document(topic_policies_key(events)).await?;
    match document.is_some_and(|it| it.contains_key(GUARDED)) {
        true => Ok(()),
        false => follow(control, events, false).await,
    }
}

/// Marks the topic as followed, and returns where to begin. Under earlier versions any producer could write to it, so
/// what it holds is applied only if it is known to be newer.
async fn mark(control: &Control, events: &TopicName, is_new: bool) -> Result<Position> {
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
    if is_new && control.format().allows(Feature::Replication) {
        document.insert(GUARDED.to_owned(), true.into());
    }
    let from = match document.contains_key(GUARDED) {
        true => Position::EARLIEST,
        false => Position::LATEST,
    };
    if document != before {
        // A namespace has one such document at most.
        control.store.admitted().set(key, document).await?;
    }
    Ok(from)
}

/// Subscribes, if the topic exists. `is_new`: it was made just now.
pub(crate) async fn follow(control: &Control, events: &TopicName, is_new: bool) -> Result<()> {
    let _turn = Turn::of_topic(control, events).await?;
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
            Answer::Done | Answer::Exists => {}
            other => return Err(error::of_answer(&part, SUBSCRIPTION, other)),
        }
    }
    Ok(())
}

/// The topic's own policies, so that those of its namespace neither drop nor refuse an event.
fn exemptions() -> Document {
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
    Document::from_iter(policies.map(|(field, value)| (field.to_owned(), value)))
}
