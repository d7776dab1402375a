//! What a topic's name stands for. The shard of the name sees to it that it is of one kind only.

use crate::partitioned::Partitions;
use crate::{Control, ErrorKind, Result, error, scalable};
use vela_engine::admin::{Answer, Definition, TopicRequest};
use vela_engine::name::TopicName;

/// See the module.
#[derive(Debug)]
pub enum NameKind {
    /// Nothing.
    Absent,
    /// A topic that holds messages, which may be a partition.
    Plain,
    /// A partitioned topic.
    Partitioned(Partitions),
    /// A scalable topic, or a partition of the topic that it was migrated from.
    Scalable,
}

/// What a name stands for now.
pub async fn resolve(control: &Control, name: &TopicName) -> Result<NameKind> {
    Ok(if scalable::is_taken(control, name).await? {
        NameKind::Scalable
    } else if let Some(partitions) = control.store.partitions(name).await? {
        NameKind::Partitioned(partitions)
    } else if control.cores.exists(name).await? {
        NameKind::Plain
    } else {
        NameKind::Absent
    })
}

/// Makes an absent name that of a partitioned or scalable topic. False if a client was first.
pub(crate) async fn define(
    control: &Control,
    name: &TopicName,
    definition: Definition,
) -> Result<bool> {
    let (key, value) = definition.entry(name);
    control.store.admit(&key, &value).await?;
    match ask_owner(control, name, &definition).await? {
        Answer::Done => Ok(true),
        Answer::Exists => Ok(false),
        other => Err(error::of_answer(name, "", other)),
    }
}

/// The answer of the name's shard to a definition.
pub(crate) async fn ask_owner(
    control: &Control,
    name: &TopicName,
    definition: &Definition,
) -> Result<Answer> {
    match control
        .cores
        .ask(name, TopicRequest::Define(definition.clone()))
        .await
    {
        // A broker of an earlier version does not hold names.
        Err(error) if error.kind() == ErrorKind::Incompatible => {
            let (key, value) = definition.entry(name);
            let is_stored = matches!(resolve(control, name).await?, NameKind::Absent)
                && control.store.namespace(name.namespace()).await?.is_some()
                && control.host.put(key, value, Some(0)).await?.is_some();
            Ok(if is_stored {
                Answer::Done
            } else {
                Answer::Exists
            })
        }
        outcome => outcome,
    }
}
