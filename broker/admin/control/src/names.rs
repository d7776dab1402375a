//! Resolves a topic name to its kind: non-partitioned, partitioned or scalable. The shard that owns
//! a name ensures that the name has only one kind.

use crate::partitioned::StoredPartitionedTopic;
use crate::{ControlPlane, Result, error, scalable};
use vela_engine::admin::{AdminResponse, TopicCreationSpec, TopicRequest};
use vela_engine::name::TopicName;

/// The kind of topic that a name refers to.
#[derive(Debug)]
pub enum TopicNameKind {
    /// No topic has this name.
    Absent,
    /// A non-partitioned topic, or a single partition.
    Plain,
    /// A partitioned topic.
    Partitioned(StoredPartitionedTopic),
    /// A scalable topic, or a partition of the topic that it was migrated from.
    Scalable,
}

/// Returns the kind of topic that `name` currently refers to.
pub async fn resolve(control: &ControlPlane, name: &TopicName) -> Result<TopicNameKind> {
    Ok(if scalable::is_taken(control, name).await? {
        TopicNameKind::Scalable
    } else if let Some(partitions) = control.store.partitions(name).await? {
        TopicNameKind::Partitioned(partitions)
    } else if control.cores.exists(name).await? {
        TopicNameKind::Plain
    } else {
        TopicNameKind::Absent
    })
}

/// Registers an unused name as a partitioned or scalable topic. Returns false if a client took the
/// name first.
pub(crate) async fn define(
    control: &ControlPlane,
    name: &TopicName,
    definition: TopicCreationSpec,
) -> Result<bool> {
    let (key, value) = definition.entry(name);
    control.store.admit(&key, &value).await?;
    match ask_owner(control, name, &definition).await? {
        AdminResponse::Done => Ok(true),
        AdminResponse::Exists => Ok(false),
        other => Err(error::from_topic_answer(name, "", other)),
    }
}

/// Asks the shard that owns `name` to register it as a partitioned or scalable topic, and returns
/// the shard's response.
pub(crate) async fn ask_owner(
    control: &ControlPlane,
    name: &TopicName,
    definition: &TopicCreationSpec,
) -> Result<AdminResponse> {
    let request = TopicRequest::Define(definition.clone());
    control.cores.ask(name, request).await
}
