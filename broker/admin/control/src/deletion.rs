//! The steps that delete a topic, a namespace or a tenant. The operation is first recorded in the
//! metadata store, so that it can be resumed after a crash.

use crate::intents::{MultiStepAdminOperation, ScopedMetadataLock};
use crate::names::{self, TopicNameKind};
use crate::partitioned::partition_names;
use crate::topic_list::{PagedTopicIterator, WITH_SEGMENTS, is_system, parsed};
use crate::{ControlPlane, Result, error, scalable};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use vela_engine::admin::transactions::{
    COORDINATORS, TransactionRequest, TransactionResponse, coordinator_topic,
};
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::metadata::global::is_events_topic;
use vela_engine::metadata::{ClosedTopic, PerCoreMetadataCache};
use vela_engine::name::TopicName;
use vela_metadata::Table;
use vela_metadata::keys::{self, DOMAINS, MetadataKeySet};
use vela_schema::SchemaId;

/// The precondition for deleting a topic.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum TopicDeletionCondition {
    Always,
    NoClients,
    NoPartitions,
}

impl TopicDeletionCondition {
    pub(crate) fn of(force: bool) -> Self {
        if force { Self::Always } else { Self::NoClients }
    }
}

/// The deletion of a topic with its partitions, policies and schema.
#[derive(Serialize, Deserialize)]
pub(crate) struct TopicDeletion {
    pub(crate) topic: TopicName,
    /// Number of partitions, or `None` if the topic is not partitioned.
    pub(crate) partitions: Option<u32>,
    pub(crate) when: TopicDeletionCondition,
}

impl TopicDeletion {
    pub(crate) async fn run(self, control: &ControlPlane, turn: ScopedMetadataLock) -> Result<()> {
        // Check first: a rejected deletion should not close the topic to clients, even briefly.
        check_clients(control, &self.names(), self.when).await?;
        let subject = format!("Topic {}", self.topic);
        check_coordinators(control, &subject, |it| it.base() == self.topic.as_str()).await?;
        turn.run(MultiStepAdminOperation::DeleteTopic(self)).await
    }

    pub(crate) fn closed(&self) -> ClosedTopic {
        let topic = self.topic.clone();
        ClosedTopic { topic, from: -1 }
    }

    fn names(&self) -> Vec<TopicName> {
        match self.partitions {
            Some(count) => partition_names(&self.topic, count),
            None => vec![self.topic.clone()],
        }
    }

    pub(crate) async fn carry_out(&self, control: &ControlPlane) -> Result<()> {
        // The topic is now closed to clients, so the checks below stay valid. They are needed
        // because a lookup may have taken the name just before the topic was closed.
        scalable::refuse_taken(control, &self.topic).await?;
        if self.partitions.is_none() && control.store.partitions(&self.topic).await?.is_some() {
            return Err(error::concurrent_modification());
        }
        check_clients(control, &self.names(), self.when).await?;
        if let Some(count) = self.partitions {
            let (key, _) = PerCoreMetadataCache::partitioned_entry(&self.topic, count);
            control.store.delete(key).await?;
        }
        delete_topics(control, &self.names()).await?;
        let mut doomed = keys::of_topic(self.topic.as_str());
        // A non-persistent topic shares its schema with the persistent topic of the same name.
        // Delete the schema only if that persistent topic does not exist.
        if self.partitions.is_some()
            && let Ok(twin) = TopicName::parse(self.topic.path())
            && twin != self.topic
            && let TopicNameKind::Absent = names::resolve(control, &twin).await?
        {
            let schema = SchemaId::of(&twin);
            doomed.extend([
                MetadataKeySet::One(schema.key()),
                MetadataKeySet::Below(schema.version_prefix()),
            ]);
        }
        control.store.delete_all(doomed).await
    }
}

/// Fails if any of the topics does not meet the deletion precondition `when`.
pub(crate) async fn check_clients(
    control: &ControlPlane,
    names: &[TopicName],
    when: TopicDeletionCondition,
) -> Result<()> {
    for (name, answer) in control
        .cores
        .ask_topics(names, || TopicRequest::Clients)
        .await?
    {
        match (when, answer) {
            (_, AdminResponse::NoTopic)
            | (TopicDeletionCondition::Always, AdminResponse::Clients { .. })
            | (
                TopicDeletionCondition::NoClients,
                AdminResponse::Clients {
                    producers: 0,
                    consumers: 0,
                },
            ) => {}
            (_, other) => return Err(error::from_topic_answer(name, "", other)),
        }
    }
    Ok(())
}

pub(crate) async fn delete_topics(control: &ControlPlane, names: &[TopicName]) -> Result<()> {
    let request = || TopicRequest::Delete { force: true };
    control.cores.change_topics(names, request).await
}

/// Fails if the namespace cannot be deleted.
pub(crate) async fn check_namespace(control: &ControlPlane, name: &str, force: bool) -> Result<()> {
    control.cores.check_shards(name).await?;
    let subject = format!("Namespace {name}");
    check_coordinators(control, &subject, |it| it.namespace() == name).await?;
    if !force && !is_empty(control, name).await? {
        return Err(error::conflict("Cannot delete non empty namespace"));
    }
    Ok(())
}

/// Rejects deleting `subject`, a namespace or a partitioned topic, if it `contains` a transaction
/// coordinator that has opened a transaction. The coordinator's topic also rejects deletion, but
/// only after the rest has been deleted.
async fn check_coordinators(
    control: &ControlPlane,
    subject: &str,
    contains: impl Fn(&TopicName) -> bool,
) -> Result<()> {
    let names = (0..COORDINATORS).filter_map(|id| coordinator_topic(id.into()));
    let names = Vec::from_iter(names.filter(contains));
    let request = || TopicRequest::Transaction(TransactionRequest::DescribeCoordinator);
    for (name, answer) in control.cores.ask_topics(&names, request).await? {
        match answer {
            AdminResponse::Transaction(TransactionResponse::Coordinator(stats))
                if stats.last > 0 =>
            {
                return Err(error::not_allowed(&format!(
                    "{subject} stores transaction outcomes, and cannot be deleted"
                )));
            }
            AdminResponse::Transaction(TransactionResponse::Coordinator(_))
            | AdminResponse::NoTopic => {}
            other => return Err(error::from_topic_answer(name, "", other)),
        }
    }
    Ok(())
}

async fn is_empty(control: &ControlPlane, name: &str) -> Result<bool> {
    for domain in DOMAINS {
        let partitioned = control.store.partitioned_of(domain, name).await?;
        if !parsed(&partitioned).iter().all(is_events_topic) {
            return Ok(false);
        }
    }
    if !control
        .store
        .names(&Table::Scalable.below(name))
        .await?
        .is_empty()
    {
        return Ok(false);
    }
    let mut topics = PagedTopicIterator::new(control, name, &DOMAINS);
    while let Some(names) = topics.next().await? {
        if !names.iter().all(|topic| is_system(topic)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Deletes a namespace. With `force`, also deletes its topics.
pub(crate) async fn namespace(
    control: &ControlPlane,
    name: &str,
    force: bool,
    is_resumed: bool,
) -> Result<()> {
    // When this call returns, every core (engine thread) has seen the namespace's "being deleted"
    // flag, so no new topics can be created.
    if !control.store.mark_deleted(name, true).await? {
        return Ok(());
    }
    await_shards(control, "non-persistent", name).await?;
    if let Err(error) = check_namespace(control, name, force).await {
        if error.is_refusal() {
            control.store.mark_deleted(name, false).await?;
        }
        return Err(error);
    }
    for table in [Table::Partitioned, Table::Scalable] {
        control
            .store
            .delete_all(keys::in_namespace(table, name))
            .await?;
    }
    let topics = PagedTopicIterator::new(control, name, &WITH_SEGMENTS);
    topics
        .change(|| TopicRequest::Delete { force: true })
        .await?;
    if is_resumed {
        // The topic list omits topics whose deletion is not yet committed to the log, so wait for
        // those commits.
        await_shards(control, "persistent", name).await?;
    }
    control.store.delete_all(keys::of_namespace(name)).await
}

/// Waits until every shard has finished its pending topic creations in the namespace and, for the
/// persistent domain, has committed its log. To do so, asks each shard to delete a nonexistent
/// system topic, which the shard answers only then. A shard that no broker can load has no pending
/// work and is skipped.
async fn await_shards(control: &ControlPlane, domain: &str, namespace: &str) -> Result<()> {
    let (routing, mut seen) = (&control.cores.routing, BTreeSet::new());
    let name =
        |number| TopicName::parse(&format!("{domain}://{namespace}/__deleted_{number}")).ok();
    let shards = routing.shards();
    let firsts = (0..u32::MAX)
        .map_while(name)
        .filter(|name| seen.insert(name.shard(shards)));
    let mut names = Vec::from_iter(firsts.take(shards as usize));
    names.retain(|name| !routing.is_stuck(name.shard(shards)));
    delete_topics(control, &names).await
}

/// Returns a tenant's namespaces, as `tenant/namespace`.
pub(crate) async fn namespaces_of(control: &ControlPlane, tenant: &str) -> Result<Vec<String>> {
    let names = control.store.names(&Table::Namespace.below(tenant)).await?;
    Ok(names
        .iter()
        .map(|name| format!("{tenant}/{name}"))
        .collect())
}

/// Deletes a tenant with all its namespaces and topics.
pub(crate) async fn tenant(control: &ControlPlane, name: &str, is_resumed: bool) -> Result<()> {
    for each in namespaces_of(control, name).await? {
        namespace(control, &each, true, is_resumed).await?;
    }
    control.store.delete(Table::Tenant.key(name)).await?;
    Ok(())
}
