//! Subscriptions of scalable topics. Each subscription is a key in the metadata store, plus a
//! cursor on every segment.

use crate::changes::MultiTopicChange;
use crate::intents::{MultiStepAdminOperation, ScopedMetadataLock};
use crate::scalable::{ScalableTopicOperation, StoredScalableTopic};
use crate::subscriptions::about;
use crate::{ControlPlane, Result, error, policies};
use vela_engine::admin::{AdminResponse, SubscriptionRequest, TopicRequest};
use vela_engine::cost;
use vela_engine::metadata::scalable::{
    MAX_SUBSCRIPTION_NAME, ScalableSubscriptionRecord, drained_key, subscription_key,
    subscription_refusal,
};
use vela_engine::name::TopicName;
use vela_limiter::{Kind, Owner};
use vela_metadata::Table;

async fn is_registered(control: &ControlPlane, topic: &TopicName, name: &str) -> Result<bool> {
    Ok(name.len() <= MAX_SUBSCRIPTION_NAME
        && control
            .store
            .get(subscription_key(topic, name))
            .await?
            .is_some())
}

/// Creates a subscription for queue or stream consumers at the earliest message, unless the
/// subscription exists.
pub async fn create(
    control: &ControlPlane,
    topic: &TopicName,
    name: &str,
    queue: bool,
) -> Result<()> {
    let _turn = ScopedMetadataLock::of_topic(control, topic).await?;
    let stored = StoredScalableTopic::load(control, topic).await?;
    if !is_registered(control, topic, name).await? {
        let count = control
            .store
            .names(&subscription_key(topic, ""))
            .await?
            .len();
        if let Some(text) = subscription_refusal(topic, count, name) {
            return Err(error::precondition(&text));
        }
        let limit = policies::max_subscriptions(control, topic).await?;
        if limit > 0 && count as u64 >= limit {
            let topic = topic.scalable();
            return Err(error::precondition(&format!(
                "Topic {topic} has reached its limit of subscriptions: maxSubscriptionsPerTopic is {limit}"
            )));
        }
        let bytes =
            (cost::SUBSCRIPTION + 2 * name.len() as u64) * stored.record.segments().len() as u64;
        let admitted = control
            .account
            .admit(Kind::Topics, Owner::tenant(topic.tenant()), bytes);
        admitted.map_err(|cause| error::unavailable(&cause.to_string()))?;
        let registration = ScalableSubscriptionRecord {
            since: 0,
            queue,
            properties: Vec::new(),
        };
        // Ignore a conflict: a consumer may have created the subscription first.
        control
            .store
            .put(subscription_key(topic, name), registration.write(), Some(0))
            .await?;
    }
    Ok(())
}

/// Deletes a subscription, if it exists, and closes its consumers.
pub async fn unsubscribe(control: &ControlPlane, topic: &TopicName, name: &str) -> Result<()> {
    let turn = ScopedMetadataLock::of_topic(control, topic).await?;
    StoredScalableTopic::load(control, topic).await?;
    if name.len() > MAX_SUBSCRIPTION_NAME {
        return Ok(());
    }
    let (topic, subscription) = (topic.clone(), name.to_owned());
    turn.run(MultiStepAdminOperation::Scalable(
        ScalableTopicOperation::Unsubscribe {
            topic,
            subscription,
        },
    ))
    .await
}

/// Returns the scalable topics of a namespace that have the subscription. Fails if the subscription
/// has consumers on any of them.
pub(crate) async fn unused_in(
    control: &ControlPlane,
    namespace: &str,
    name: &str,
) -> Result<Vec<TopicName>> {
    let mut topics = Vec::new();
    for local in control
        .store
        .names(&Table::Scalable.below(namespace))
        .await?
    {
        let topic = TopicName::parse(&format!("{namespace}/{local}"))
            .map_err(|it| error::internal(&it.to_string()))?;
        if !is_registered(control, &topic, name).await? {
            continue;
        }
        for segment in StoredScalableTopic::load(control, &topic).await?.topics() {
            if let AdminResponse::Stats(stats) = control
                .cores
                .ask(&segment, TopicRequest::Stats { oldest: false })
                .await?
                && stats
                    .subscriptions
                    .get(name)
                    .is_some_and(|it| !it.consumers.is_empty())
            {
                return Err(error::precondition(error::CONNECTED));
            }
        }
        topics.push(topic);
    }
    Ok(topics)
}

/// Executes the steps that delete a subscription. The metadata key is deleted first, because the
/// segments would otherwise recreate their cursors.
pub(crate) async fn delete(control: &ControlPlane, topic: &TopicName, name: &str) -> Result<()> {
    control.store.delete(subscription_key(topic, name)).await?;
    let topics = StoredScalableTopic::load(control, topic).await?.topics();
    let request = || about(name, SubscriptionRequest::Delete { force: true });
    for (segment, answer) in control.cores.ask_topics(&topics, request).await? {
        match answer {
            AdminResponse::Done | AdminResponse::NoTopic | AdminResponse::NoSubscription => {}
            // A consumer has subscribed again.
            AdminResponse::Conflict(_) if is_registered(control, topic, name).await? => {}
            AdminResponse::Conflict(_) => {
                return Err(error::unavailable(&format!(
                    "The broker of {segment} has not seen the deletion yet"
                )));
            }
            other => return Err(error::from_topic_answer(segment, name, other)),
        }
    }
    forget_drained(control, topic, name).await
}

/// Deletes the metadata keys that mark segments as fully consumed (drained) by a subscription.
async fn forget_drained(control: &ControlPlane, topic: &TopicName, name: &str) -> Result<()> {
    for key in control
        .store
        .names(&Table::Drained.below(topic.path()))
        .await?
    {
        if let Some((id, _)) = key.split_once('/').filter(|(_, of)| *of == name)
            && let Ok(id) = id.parse()
        {
            control.store.delete(drained_key(topic, id, name)).await?;
        }
    }
    Ok(())
}

/// Moves a subscription's cursors on all segments. The operation is not stored for resumption,
/// because moving a cursor after a restart would skip or repeat messages that the caller did not
/// intend. The metadata lock keeps the layout unchanged.
pub async fn move_cursors(
    control: &ControlPlane,
    topic: &TopicName,
    name: &str,
    request: SubscriptionRequest,
) -> Result<()> {
    let _turn = ScopedMetadataLock::of_topic(control, topic).await?;
    let StoredScalableTopic { record, .. } = StoredScalableTopic::load(control, topic).await?;
    if !is_registered(control, topic, name).await? {
        let topic = topic.scalable();
        return Err(error::not_found(&format!(
            "Subscription {name} not found for topic {topic}"
        )));
    }
    let is_seek = matches!(request, SubscriptionRequest::ResetToTime(_));
    let mut change = MultiTopicChange::new(control, about(name, request)).passing_over_missing();
    change.check(&record.topics(topic)).await?;
    let mut together = Vec::new();
    for segment in record.segments() {
        let log = record.topic_of(topic, segment);
        if segment.is_active() || !is_seek {
            together.push(log);
            continue;
        }
        // A group of stream consumers must return to a segment before any of its descendants
        // redelivers messages. Parents have lower ids, so they are handled first.
        change.apply(&[log]).await??;
        let forgotten = control.store.delete(drained_key(topic, segment.id, name));
        forgotten.await.map_err(|it| change.explain(it))?;
    }
    change.apply(&together).await?.map(drop)
}
