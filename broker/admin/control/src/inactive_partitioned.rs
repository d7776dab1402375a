//! Deletes partitioned topics that have no partitions left
//! (`brokerDeleteInactivePartitionedTopicMetadataEnabled`). The engine deletes the inactive
//! partitions; this task deletes the topic's metadata, policies and schema.

use crate::cores::CpuCoreAdminRequestSender;
use crate::deletion::{TopicDeletion, TopicDeletionCondition};
use crate::geo::lists;
use crate::intents::{AdminOperationScope, MultiStepAdminOperation, ScopedMetadataLock};
use crate::partitioned::partition_names;
use crate::{ControlPlane, Result, error, scalable};
use std::collections::BTreeMap;
use std::time::Duration;
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::metadata::PartitionedTopic;
use vela_engine::name::{TopicDomain, TopicName};
use vela_metadata::Table;

/// The partitioned topics that had no partitions at the last scan, each with its metadata version.
type PartitionedTopicsWithoutPartitions = BTreeMap<String, u64>;

/// Periodically deletes partitioned topics that have no partitions left, until the broker stops.
pub(crate) async fn watch(control: ControlPlane) {
    let mut idle = PartitionedTopicsWithoutPartitions::new();
    loop {
        let every = control
            .settings()
            .broker_delete_inactive_topics_frequency_seconds;
        control.sleep(Duration::from_secs(every.max(1))).await;
        let settings = control.settings();
        let wanted = control.is_leader()
            && settings.broker_delete_inactive_topics_enabled
            && !settings.broker_close_inactive_topics_enabled
            && settings.broker_delete_inactive_partitioned_topic_metadata_enabled;
        if wanted {
            if let Err(error) = scan(&control, &mut idle).await {
                tracing::debug!(%error, "cannot check inactive partitioned topics; the next scan will retry");
            }
        } else {
            idle.clear();
        }
    }
}

async fn scan(control: &ControlPlane, idle: &mut PartitionedTopicsWithoutPartitions) -> Result<()> {
    let before = std::mem::take(idle);
    for (key, stored) in control
        .store
        .list(Table::Partitioned.below("persistent"))
        .await?
    {
        let full = Table::Partitioned.topic(&key).unwrap_or_default();
        let Ok(name) = TopicName::parse(&full) else {
            continue;
        };
        let Some(topic) = PartitionedTopic::read(&stored.value) else {
            continue;
        };
        if name.domain() != TopicDomain::Persistent
            || topic.unfinished
            || scalable::is_taken(control, &name).await?
            || has_partitions(&control.cores, &name, topic.count).await?
            || !lists::targets_of_topic(control, &name).await?.is_empty()
        {
            continue;
        }
        if before.get(name.as_str()) != Some(&stored.version) {
            idle.insert(name.to_string(), stored.version);
            continue;
        }
        let turn = ScopedMetadataLock::take(control, AdminOperationScope::topic(&name)).await?;
        if control
            .store
            .partitions(&name)
            .await?
            .map(|now| now.version)
            != Some(stored.version)
        {
            continue;
        }
        let deletion = TopicDeletion {
            topic: name,
            partitions: Some(topic.count),
            when: TopicDeletionCondition::NoPartitions,
        };
        error::ignore_rejection(
            turn.run(MultiStepAdminOperation::DeleteTopic(deletion))
                .await,
        )?;
    }
    Ok(())
}

async fn has_partitions(
    cores: &CpuCoreAdminRequestSender,
    name: &TopicName,
    count: u32,
) -> Result<bool> {
    let names = partition_names(name, count);
    let answers = cores.ask_topics(&names, || TopicRequest::Clients).await?;
    let exists = |(_, answer): &(_, AdminResponse)| !matches!(answer, AdminResponse::NoTopic);
    Ok(answers.iter().any(exists))
}
