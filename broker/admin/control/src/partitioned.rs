//! Partitioned topics. The partition count and properties are in the metadata store, and each
//! partition is an ordinary topic in the engine.

use crate::deletion::{TopicDeletion, TopicDeletionCondition};
use crate::geo::{events, lists, remote_topics};
use crate::intents::{AdminOperationScope, ScopedMetadataLock};
use crate::names::{self, TopicNameKind};
use crate::namespaces::auto_creation;
use crate::partition_steps::{PartitionCountChange, adopt};
use crate::topics::is_full;
use crate::{AdminRejectionReason, ControlPlane, Result, error, scalable};
use vela_engine::TOO_MANY;
use vela_engine::admin::TopicCreationSpec;
use vela_engine::metadata::{PartitionedTopic, may_be_partitioned};
use vela_engine::name::TopicName;

/// Maximum number of partitions per topic. Each partition is a topic that uses memory.
pub const PARTITIONS_MAX: u32 = 10_000;

/// Returns the name of partition `index`, or `None` if the name would be too long.
pub fn partition(base: &TopicName, index: u32) -> Option<TopicName> {
    TopicName::parse(&format!("{base}-partition-{index}")).ok()
}

/// Returns the names of the first `count` partitions.
pub fn partition_names(base: &TopicName, count: u32) -> Vec<TopicName> {
    (0..count)
        .filter_map(|index| partition(base, index))
        .collect()
}

/// The stored metadata of a partitioned topic, with its version.
#[derive(Debug, Clone)]
pub struct StoredPartitionedTopic {
    /// The partition count and topic properties.
    pub topic: PartitionedTopic,
    /// The version of the metadata key.
    pub version: u64,
}

impl StoredPartitionedTopic {
    /// Returns the names of the partitions.
    pub fn names(&self, base: &TopicName) -> Vec<TopicName> {
        partition_names(base, self.topic.count)
    }
}

/// Returns `maxNumPartitionsPerPartitionedTopic`, or `None` if that limit is disabled.
pub fn configured_max_partitions(control: &ControlPlane) -> Option<u32> {
    let most = control.settings().max_num_partitions_per_partitioned_topic;
    u32::try_from(most).ok().filter(|most| *most > 0)
}

/// Returns the maximum partition count that a request may set.
pub fn max_partitions(control: &ControlPlane) -> u32 {
    let most = configured_max_partitions(control);
    most.map_or(PARTITIONS_MAX, |most| most.min(PARTITIONS_MAX))
}

/// Fails if `name` is not valid for a partitioned topic.
pub fn check_name(name: &TopicName) -> Result<()> {
    if name.local().contains("-partition-") {
        let text = "Partitioned Topic Name should not contain '-partition-'";
        return Err(error::precondition(text));
    }
    Ok(())
}

/// Auto-creates a missing topic if the auto-creation policy makes it partitioned, as a
/// PARTITIONED_METADATA request does. Each partition is created by its first client. Returns `None`
/// if the topic is not partitioned. `when_full` is the error to return at `maxTopicsPerNamespace`.
pub async fn partitions_on_first_use(
    control: &ControlPlane,
    name: &TopicName,
    when_full: AdminRejectionReason,
) -> Result<Option<StoredPartitionedTopic>> {
    let Some(count) = partitions_to_create(control, name).await? else {
        return Ok(None);
    };
    let _turn = ScopedMetadataLock::take(control, AdminOperationScope::topic(name)).await?;
    if let TopicNameKind::Absent = names::resolve(control, name).await? {
        // The namespace may have been deleted while this request waited for the metadata lock.
        if control.store.namespace(name.namespace()).await?.is_none() {
            return Err(error::missing(name.as_str()));
        }
        if is_full(control, name, count).await? {
            return Err(when_full.with(TOO_MANY));
        }
        let topic = PartitionedTopic {
            count,
            ..PartitionedTopic::default()
        };
        // If a binary protocol client created the topic first, that topic is returned.
        names::define(control, name, TopicCreationSpec::Partitioned(topic.write())).await?;
    }
    control.store.partitions(name).await
}

/// Returns the number of partitions that a missing topic gets on its first use, if it gets any.
pub(crate) async fn partitions_to_create(
    control: &ControlPlane,
    name: &TopicName,
) -> Result<Option<u32>> {
    let creation = auto_creation(control, name).await?;
    let is_partitioned = creation.allowed && creation.partitions > 0 && may_be_partitioned(name);
    Ok(is_partitioned.then_some(creation.partitions))
}

/// Creates a partitioned topic. Unless `is_local` is set, also creates the topic on the clusters to
/// which it is replicated.
pub async fn create(
    control: &ControlPlane,
    name: &TopicName,
    topic: PartitionedTopic,
    is_local: bool,
) -> Result<()> {
    let count = topic.count;
    let turn = ScopedMetadataLock::shared(control, name, count).await?;
    match names::resolve(control, name).await? {
        TopicNameKind::Absent => {}
        TopicNameKind::Plain => return Err(error::exists()),
        TopicNameKind::Partitioned(_) => {
            return adopt(control, turn, name).await.and(Err(error::exists()));
        }
        TopicNameKind::Scalable => return Err(scalable::taken(name)),
    }
    if is_full(control, name, count).await? {
        return Err(error::precondition(TOO_MANY));
    }
    PartitionCountChange::create(name, topic)
        .run(control, turn)
        .await?;
    events::follow_created(control, name).await?;
    if !is_local {
        remote_topics::create_on_remote_clusters(control, name, count).await?;
    }
    Ok(())
}

/// Increases a topic's partition count. Unless `is_local` is set, also does so on the clusters to
/// which the topic is replicated.
pub async fn grow(
    control: &ControlPlane,
    name: &TopicName,
    wanted: u32,
    is_local: bool,
) -> Result<()> {
    let turn = ScopedMetadataLock::take(control, AdminOperationScope::topic(name)).await?;
    scalable::refuse_taken(control, name).await?;
    // A namespace that is being deleted still has its partitioned topics for a moment.
    let namespace = control.store.namespace(name.namespace()).await?;
    let Some(stored) = namespace.and(control.store.partitions(name).await?) else {
        let text = format!("Topic {} is not the partitioned topic.", name);
        return Err(error::conflict(&text));
    };
    let now = stored.topic.count;
    let refuse = |text: String| AdminRejectionReason::Unprocessable.with(&text);
    if wanted < now {
        return Err(refuse(format!(
            "Desired partitions {wanted} can't be less than the current partitions {now}."
        )));
    }
    let most = max_partitions(control);
    if wanted > most.max(now) {
        return Err(refuse(format!(
            "Desired partitions {wanted} can't be greater than the maximum partitions per topic {most}."
        )));
    }
    PartitionCountChange::grow(name, now, wanted)
        .run(control, turn)
        .await?;
    if !is_local {
        remote_topics::create_on_remote_clusters(control, name, wanted).await?;
    }
    Ok(())
}

/// Creates the partitions that were deleted, or that no client has used yet.
pub async fn create_missed(control: &ControlPlane, name: &TopicName) -> Result<()> {
    let turn = ScopedMetadataLock::of_topic(control, name).await?;
    scalable::refuse_taken(control, name).await?;

    let Some(stored) = control.store.partitions(name).await? else {
        return Err(error::not_found(&format!(
            "Partitioned Topic {name} not found"
        )));
    };
    let count = stored.topic.count;
    PartitionCountChange::grow(name, count, count)
        .run(control, turn)
        .await
}

/// Deletes a partitioned topic. With `force`, deletes it even if it has clients or is replicated.
pub async fn delete(control: &ControlPlane, name: &TopicName, force: bool) -> Result<()> {
    let turn = ScopedMetadataLock::shared(control, name, 0).await?;
    let count = match names::resolve(control, name).await? {
        TopicNameKind::Partitioned(partitions) => partitions.topic.count,
        TopicNameKind::Scalable => return Err(scalable::taken(name)),
        TopicNameKind::Plain | TopicNameKind::Absent if name.partition() >= 0 => {
            return check_name(name);
        }
        TopicNameKind::Plain => {
            return Err(error::conflict(&format!(
                "{name} is a non-partitioned topic. Instead of calling delete-partitioned-topic please call delete."
            )));
        }
        TopicNameKind::Absent => return Err(error::not_found(&format!("Topic {name} not found."))),
    };
    if !force {
        lists::check_deletion(control, name).await?;
    }
    let deletion = TopicDeletion {
        topic: name.clone(),
        partitions: Some(count),
        when: TopicDeletionCondition::of(force),
    };
    deletion.run(control, turn).await
}

/// Sets or removes properties of a partitioned topic. A `None` value removes the property.
pub async fn set_properties(
    control: &ControlPlane,
    name: &TopicName,
    changes: Vec<(String, Option<String>)>,
) -> Result<()> {
    let _changing = control.lock().await?;
    let Some(mut stored) = control.store.partitions(name).await? else {
        return Err(error::missing(name.as_str()));
    };
    for (key, value) in changes {
        match value {
            Some(value) => stored.topic.properties.insert(key, value),
            None => stored.topic.properties.remove(&key),
        };
    }
    let done = control
        .store
        .put_partitions(name, &stored.topic, stored.version)
        .await?;
    if !done {
        return Err(error::concurrent_modification());
    }
    Ok(())
}
