//! Creating, deleting, terminating and unloading topics.

use crate::changes::MultiTopicChange;
use crate::deletion::{TopicDeletion, TopicDeletionCondition};
use crate::geo::{events, lists, remote_topics};
use crate::intents::{AdminOperationResult, MultiStepAdminOperation, ScopedMetadataLock};
use crate::topic_list::PagedTopicIterator;
use crate::{ControlPlane, ControlPlaneError, Result, error, scalable};
use std::collections::BTreeSet;
use vela_engine::TOO_MANY;
use vela_engine::admin::{AdminResponse, MessageIdToSkip, SubscriptionRequest, TopicRequest};
use vela_engine::name::{TopicDomain, TopicName};
use vela_engine::watch::is_system_topic;
use vela_log::Position;
use vela_metadata::Table;
use vela_metadata::keys::{self, DOMAINS};
use vela_metadata::policy::namespace::applied;

/// Returns whether `more` new topics would exceed the topic limit of `name`'s namespace. Returns
/// false if `name` already exists. As in Pulsar, non-persistent topics do not count, but
/// partitioned non-persistent topics are still rejected at the limit.
pub async fn is_full(control: &ControlPlane, name: &TopicName, more: u32) -> Result<bool> {
    let namespace = control.store.namespace_of(name).await?;
    let limit = u64::from(applied(&namespace, &control.settings()).max_topics);
    if limit == 0
        || is_system_topic(name.local())
        || name.domain() == TopicDomain::NonPersistent && more == 1
    {
        return Ok(false);
    }
    let mut list = PagedTopicIterator::new(control, name.namespace(), &DOMAINS);
    let scalable = control
        .store
        .names(&Table::Scalable.below(name.namespace()))
        .await?;
    let mut after = u64::from(more) + scalable.len() as u64;
    while let Some(topics) = list.next().await? {
        if topics.iter().any(|topic| topic == name.as_str()) {
            return Ok(false);
        }
        let counted = topics
            .iter()
            .filter(|topic| topic.starts_with("persistent://"))
            .filter(|topic| !topic.rsplit('/').next().is_some_and(is_system_topic));
        after += counted.count() as u64;
    }
    Ok(after > limit)
}

/// Creates a non-partitioned topic, or a missing partition.
pub async fn create(
    control: &ControlPlane,
    name: &TopicName,
    properties: &[(String, String)],
) -> Result<()> {
    let turn = ScopedMetadataLock::shared(control, name, 0).await?;
    scalable::refuse_taken(control, name).await?;
    if control.store.partitions(name).await?.is_some() {
        return Err(error::exists());
    }
    if name.partition() >= 0 {
        let local = name.local();
        let base = name.base().rsplit('/').next().unwrap_or_default();
        match control.store.parent(name).await? {
            None => {
                return Err(error::precondition(&format!(
                    "Can't create topic {local} with \"-partition-\" followed by numeric value if there isn't a partitioned \
                     topic {base} created."
                )));
            }
            Some(parent) if name.partition().unsigned_abs() >= parent.topic.count => {
                return Err(error::precondition(&format!(
                    "Can't create topic {local} with \"-partition-\" followed by a number smaller than number of partition of \
                     partitioned topic {base}"
                )));
            }
            Some(_) => {}
        }
    }
    if name.partition() < 0 && is_full(control, name, 1).await? {
        // Pulsar reports the namespace's topic limit as a conflict on this endpoint.
        return Err(error::conflict(TOO_MANY));
    }
    let before = control
        .cores
        .create_topics(vec![name.clone()], properties)
        .await?;
    if !before.is_empty() {
        return Err(error::exists());
    }
    drop(turn);
    events::follow_created(control, name).await?;
    remote_topics::create_on_remote_clusters(control, name, 0).await?;
    Ok(())
}

/// Deletes a non-partitioned topic or a partition. With `force`, deletes it even if it has clients
/// or is replicated.
pub async fn delete(control: &ControlPlane, name: &TopicName, force: bool) -> Result<()> {
    scalable::refuse_taken(control, name).await?;
    if control.store.partitions(name).await?.is_some() {
        let text = format!(
            "{name} is a partitioned topic, instead of calling delete topic, please call delete-partitioned-topic."
        );
        return Err(error::conflict(&text));
    }

    if !force
        && let Err(refusal) = lists::check_deletion(control, name).await
        && control.cores.exists(name).await?
    {
        return Err(refusal);
    }
    // As in Pulsar, the topic's schemas and policies are deleted too, regardless of `deleteSchema`.
    if name.partition() < 0 && has_metadata(control, name).await? {
        let turn = ScopedMetadataLock::shared(control, name, 0).await?;
        scalable::refuse_taken(control, name).await?;
        if control.cores.exists(name).await? {
            let deletion = TopicDeletion {
                topic: name.clone(),
                partitions: None,
                when: TopicDeletionCondition::of(force),
            };
            return deletion.run(control, turn).await;
        }
        // A restart forgets a non-persistent topic, but not its policies and permissions.
        if name.domain() == TopicDomain::NonPersistent {
            return control
                .store
                .delete_all(keys::of_topic(name.as_str()))
                .await;
        }
    }
    match control
        .cores
        .ask(name, TopicRequest::Delete { force })
        .await?
    {
        AdminResponse::Done => Ok(()),
        // As in Pulsar, deleting a missing non-persistent topic succeeds, because such a topic
        // stores nothing.
        AdminResponse::NoTopic if name.domain() == TopicDomain::NonPersistent => Ok(()),
        other => Err(error::from_topic_answer(name, "", other)),
    }
}

/// Returns whether a topic has keys in the metadata store. A topic without keys can be deleted in a
/// single step.
async fn has_metadata(control: &ControlPlane, name: &TopicName) -> Result<bool> {
    for keys in keys::of_topic(name.as_str()) {
        if !control.store.existing(keys).await?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Terminates all partitions, and returns the last position of each.
pub async fn terminate_partitions(
    control: &ControlPlane,
    name: &TopicName,
) -> Result<Vec<Position>> {
    let turn = ScopedMetadataLock::of_topic(control, name).await?;
    let names = control.store.partition_names(name).await?;
    let change = MultiTopicChange::new(control, TopicRequest::Terminate);
    change.check(&names).await?;
    turn.run_for_answer(MultiStepAdminOperation::Terminate(name.clone()))
        .await
}

/// Terminates each partition of a topic. Any response from a partition, even an error, finishes the
/// operation.
pub(crate) async fn terminate_all(
    control: &ControlPlane,
    topic: &TopicName,
) -> Result<AdminOperationResult> {
    let names = control.store.partition_names(topic).await?;
    let mut change = MultiTopicChange::new(control, TopicRequest::Terminate);
    let last = |answer| match answer {
        AdminResponse::Id { position, .. } => Ok(position),
        other => Err(error::unexpected(&other)),
    };
    let answers = change.apply(&names).await?;
    Ok(answers.and_then(|all| all.into_iter().map(last).collect()))
}

/// Fails if one of the listed topics cannot be unloaded. Otherwise awaits `first`, which is the
/// rest of the caller's change, and then closes the clients of the topics.
pub async fn unload_after<E: From<ControlPlaneError>>(
    control: &ControlPlane,
    topics: PagedTopicIterator,
    first: impl Future<Output = Result<(), E>>,
) -> Result<(), E> {
    let mut change = MultiTopicChange::new(control, TopicRequest::Unload).passing_over_missing();
    change.check_listed(&topics, |_| true).await?;
    first.await?;
    Ok(change.apply_listed(topics, |_| true).await?)
}

/// Rejects a change of `what`, which the partitions of a topic share, through the name of one
/// partition.
pub fn refuse_partition(name: &TopicName, what: &str) -> Result<()> {
    match name.partition() < 0 {
        true => Ok(()),
        false => Err(error::precondition(&format!(
            "{name} is a partition, and has no {what} of its own: to change all partitions, name the topic {}",
            name.base()
        ))),
    }
}

/// Rejects cursor changes that address a scalable topic by its ordinary name, because that name
/// reaches only the segments that the topic was migrated from.
pub async fn check_change(
    control: &ControlPlane,
    name: &TopicName,
    request: &TopicRequest,
) -> Result<()> {
    use SubscriptionRequest::*;
    let concerns_all_segments = match request {
        TopicRequest::Subscription { request, .. } => match request {
            SkipIds(ids) => return check_ids(control, name, ids).await,
            SkipAll | Skip(_) | ResetTo(_) | ResetToTime(_) | ExpireBefore(_) | ExpireTo(_) => true,
            // A message selector in the subscription properties would change only on the segments
            // that the scalable topic was migrated from.
            SetProperties(_) => true,
            Create { .. }
            | Delete { .. }
            | Peek(_)
            | Analyze(_)
            | Scheduled { .. }
            | Properties
            | IsReplicated
            | SetReplicated(_) => false,
        },
        other => matches!(
            other,
            TopicRequest::Truncate | TopicRequest::ClearBacklog | TopicRequest::ExpireAll { .. }
        ),
    };
    match concerns_all_segments {
        true => scalable::refuse_taken(control, name).await,
        false => Ok(()),
    }
}

/// Accepts only message ids from the segments that a scalable topic was migrated from. An id from a
/// later segment could be mistaken for an already acknowledged id there.
async fn check_ids(
    control: &ControlPlane,
    name: &TopicName,
    ids: &[MessageIdToSkip],
) -> Result<()> {
    if !scalable::is_taken(control, name).await? {
        return Ok(());
    }
    let mut ledgers = BTreeSet::new();
    for id in ids {
        let request = TopicRequest::Entry(id.position);
        if ledgers.insert(id.position.ledger) {
            match control.cores.ask(name, request).await? {
                AdminResponse::Entry { .. } => {}
                AdminResponse::Crowded(text) => return Err(error::unavailable(&text)),
                _ => return Err(scalable::taken(name)),
            }
        }
    }
    Ok(())
}
