//! Converts a non-partitioned or partitioned topic to a scalable topic. The topic or its partitions
//! become the first sealed segments.

use super::{admit, bucket_budget, check_new};
use crate::intents::{MultiStepAdminOperation, ScopedMetadataLock};
use crate::names::{self, TopicNameKind};
use crate::partitioned::partition_names;
use crate::scalable::ScalableTopicOperation;
use crate::scalable::steps::seal;
use crate::{ControlPlane, Result, error};
use std::collections::BTreeSet;
use vela_engine::admin::{AdminResponse, TopicRequest, TopicStats};
use vela_engine::metadata::scalable::{
    ScalableSubscriptionRecord, record_key, subscription_key, subscription_refusal,
};
use vela_engine::name::TopicName;
use vela_engine::scalable::{MANAGED, MAX_MIGRATED, ScalableTopic};
use vela_log::summary::COMPACTION_CURSOR;
use vela_metadata::keys::MetadataKeySet;

fn topics(name: &TopicName, partitions: Option<u32>) -> Vec<TopicName> {
    partitions.map_or_else(|| vec![name.clone()], |count| partition_names(name, count))
}

/// Returns a topic's stats, or `None` for a partition that no client has used yet.
async fn stats(control: &ControlPlane, name: &TopicName) -> Result<Option<Box<TopicStats>>> {
    match control
        .cores
        .ask(name, TopicRequest::Stats { oldest: false })
        .await?
    {
        AdminResponse::Stats(stats) => Ok(Some(stats)),
        AdminResponse::NoTopic => Ok(None),
        other => Err(error::from_topic_answer(name, "", other)),
    }
}

/// Counts the topic's clients that would not follow it to the new segments. Stream consumers send
/// no metadata, but are recognized by the segment suffix in their names.
fn count_old_clients(name: &TopicName, stats: &TopicStats) -> usize {
    let suffix = format!("-seg-{}", name.partition().max(0));
    let is_old = |name: &str, metadata: &[(String, String)]| {
        !name.ends_with(&suffix) && metadata.iter().all(|(key, _)| key != MANAGED)
    };
    let consumers = stats.subscriptions.values().flat_map(|it| &it.consumers);
    stats
        .publishers
        .iter()
        .filter(|it| is_old(&it.name, &it.metadata))
        .count()
        + consumers
            .filter(|it| is_old(&it.name, &it.metadata))
            .count()
}

/// Rejects converting a topic to which another cluster replicates. Checking connections is not
/// enough, because a Vela cluster's replicator disconnects while it has nothing to send.
async fn refuse_target(control: &ControlPlane, name: &TopicName, stats: &TopicStats) -> Result<()> {
    let connected = stats
        .replicators
        .iter()
        .find(|it| it.1.connection.is_some())
        .map(|it| it.0.clone());
    let source = match control.cores.ask(name, TopicRequest::Usage).await? {
        AdminResponse::Usage(usage) => connected.or(usage.source),
        AdminResponse::NoTopic => None,
        other => return Err(error::from_topic_answer(name, "", other)),
    };
    source.map_or(Ok(()), |source| Err(error::conflict(&format!("Cluster {source} has replicated to {name}, and could not continue; if it has stopped, use force=true"))))
}

/// Converts a topic to a scalable topic. With `force`, does so even if connected clients would not
/// follow the topic to its new segments.
pub async fn migrate(control: &ControlPlane, name: &TopicName, force: bool) -> Result<()> {
    let turn = ScopedMetadataLock::of_topic(control, name).await?;
    let partitions = match names::resolve(control, name).await? {
        TopicNameKind::Absent => return Err(error::missing(name.as_str())),
        TopicNameKind::Plain => None,
        TopicNameKind::Partitioned(stored) => Some(stored.topic.count),
        TopicNameKind::Scalable => {
            return Err(error::conflict(&format!(
                "{} is a scalable topic already",
                name.scalable()
            )));
        }
    };
    check_new(control, name).await?;
    if let Some(count) = partitions.filter(|count| *count > MAX_MIGRATED) {
        return Err(error::precondition(&format!(
            "{name} has {count} partitions, at most {MAX_MIGRATED} can be migrated"
        )));
    }
    let (mut clients, mut subscriptions) = (0, BTreeSet::new());
    for topic in topics(name, partitions) {
        let stats = stats(control, &topic).await?.unwrap_or_default();
        if !force {
            refuse_target(control, &topic, &stats).await?;
        }
        clients += count_old_clients(&topic, &stats);
        let durable = stats.subscriptions.into_iter().filter(|(_, it)| it.durable);
        for (subscription, _) in durable.filter(|(name, _)| name != COMPACTION_CURSOR) {
            if !subscriptions.contains(&subscription)
                && let Some(text) = subscription_refusal(name, subscriptions.len(), &subscription)
            {
                return Err(error::precondition(&text));
            }
            subscriptions.insert(subscription);
        }
    }
    if clients > 0 && !force {
        return Err(error::conflict(&format!(
            "{name} has {clients} producers and consumers that do not use the V5 API and would find it terminated; close them, or use force=true"
        )));
    }
    let record = ScalableTopic::migrated(partitions, bucket_budget(control), control.wall_ms());
    admit(control, name, &record, record.segments().len()).await?;
    let topic = name.clone();
    turn.run(MultiStepAdminOperation::Scalable(
        ScalableTopicOperation::Migrate { topic, partitions },
    ))
    .await
}

/// Executes the migration steps. Subscriptions are registered before the new segments can accept
/// messages, and again afterwards to cover subscriptions created before the old topics became
/// segments.
pub(crate) async fn carry_out(
    control: &ControlPlane,
    name: &TopicName,
    partitions: Option<u32>,
) -> Result<()> {
    let topics = topics(name, partitions);
    let mut record = ScalableTopic::migrated(partitions, bucket_budget(control), control.wall_ms());
    record.properties = match (
        control.store.partitions(name).await?,
        control.cores.ask(name, TopicRequest::Properties).await?,
    ) {
        (Some(stored), _) => stored.topic.properties,
        (None, AdminResponse::Properties(properties)) => properties,
        (None, _) => Default::default(),
    };
    control.cores.create_topics(topics.clone(), &[]).await?;
    // A non-partitioned topic can be deleted without the metadata lock, and a lookup can then
    // recreate its name as another kind of topic.
    if partitions.is_none() && !control.cores.exists(name).await? {
        // An earlier attempt may have registered the topic's subscriptions.
        if control.store.get(record_key(name)).await?.is_none() {
            control
                .store
                .delete_all(vec![MetadataKeySet::Below(subscription_key(name, ""))])
                .await?;
        }
        return Err(error::concurrent_modification());
    }
    register(control, name, &topics).await?;
    seal(control, &topics).await?;
    // Ignore a conflict: an earlier attempt may have stored the scalable topic's metadata record.
    control
        .store
        .put(record_key(name), record.write(), Some(0))
        .await?;
    register(control, name, &topics).await?;
    tracing::info!(
        topic = name.scalable(),
        "the topic was migrated to a scalable one"
    );
    Ok(())
}

async fn register(control: &ControlPlane, name: &TopicName, topics: &[TopicName]) -> Result<()> {
    let mut known = BTreeSet::from_iter(control.store.names(&subscription_key(name, "")).await?);
    for topic in topics {
        for (subscription, stats) in stats(control, topic)
            .await?
            .unwrap_or_default()
            .subscriptions
        {
            if !stats.durable || subscription == COMPACTION_CURSOR || known.contains(&subscription)
            {
                continue;
            }
            // The subscription was created after the migration was validated. Skip it rather than
            // fail, which would leave the topic terminated.
            if let Some(text) = subscription_refusal(name, known.len(), &subscription) {
                tracing::warn!(%topic, text, "a subscription does not follow its topic to the new segments");
                continue;
            }
            let registration = ScalableSubscriptionRecord {
                since: topics.len() as u64,
                queue: stats.kind == "Shared",
                properties: stats.properties,
            };
            control
                .store
                .put(
                    subscription_key(name, &subscription),
                    registration.write(),
                    Some(0),
                )
                .await?;
            known.insert(subscription);
        }
    }
    Ok(())
}
