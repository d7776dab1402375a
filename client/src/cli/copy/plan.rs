//! Finds the topics to copy, and creates them in the target cluster.

use super::CopyCommandContext;
use super::args::CopyTopics;
use crate::TopicName;
use crate::cli::CliExitError;
use crate::cli::cluster::CliClusterClient;
use crate::cli::fault::{ClusterOperationError, Result};
use crate::client::MAX_PARTITIONS;
use serde::Deserialize;
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// Name prefixes of Pulsar's system topics in a namespace.
const SYSTEM_TOPICS: [&str; 2] = ["__change_events", "__transaction_"];

/// A source topic and the corresponding target topic.
#[derive(Clone)]
pub(super) struct SourceAndTargetTopic {
    pub(super) from: TopicName,
    pub(super) to: TopicName,
    /// Whether the source topic is a backup of the target topic, which has not been deleted since.
    /// Only messages are then copied.
    pub(super) has_survived: bool,
}

/// Returns the topics selected by the arguments, without duplicates.
pub(super) async fn topics(
    source: &CliClusterClient,
    arguments: &CopyTopics,
) -> std::result::Result<Vec<SourceAndTargetTopic>, CliExitError> {
    let mut named = Vec::new();
    for topic in &arguments.topics {
        let topic = TopicName::parse(topic)?;
        if !topic.is_persistent() || topic.partition_index().is_some() {
            return Err(CliExitError::usage(format!(
                "{topic}: only whole, persistent topics can be copied"
            )));
        }
        named.push(topic);
    }
    for namespace in &arguments.namespace {
        for list in ["", "/partitioned"] {
            let topics: Option<Vec<String>> =
                source.get(&format!("persistent/{namespace}{list}")).await?;
            for topic in topics.ok_or_else(|| {
                CliExitError::new(format!("the source has no namespace {namespace}"))
            })? {
                let topic = TopicName::parse(&topic)?.base();
                let system = SYSTEM_TOPICS
                    .iter()
                    .any(|name| topic.local().starts_with(name));
                if !system && !topic.local().ends_with("__transaction_pending_ack") {
                    named.push(topic);
                }
            }
        }
    }
    let mut pairs = BTreeMap::new();
    for from in named {
        let namespace = arguments
            .to_namespace
            .as_deref()
            .unwrap_or(from.namespace());
        let to = TopicName::parse(&format!("persistent://{namespace}/{}", from.local()))?;
        let pair = pairs.entry(to.to_string()).or_insert(SourceAndTargetTopic {
            from: from.clone(),
            to,
            has_survived: false,
        });
        if pair.from != from {
            return Err(CliExitError::usage(format!(
                "{} and {from} would both be copied to {}",
                pair.from, pair.to
            )));
        }
    }
    Ok(pairs.into_values().collect())
}

/// Lists the scalable topics of a namespace, which the list of persistent topics omits.
pub(super) async fn scalable_topics(
    source: &CliClusterClient,
    namespace: &str,
) -> Result<Vec<String>> {
    let names = source
        .get_if_served(&format!("scalable/{namespace}"))
        .await?;
    Ok(names.unwrap_or_default())
}

pub(super) async fn partitions(cluster: &CliClusterClient, topic: &TopicName) -> Result<u32> {
    #[derive(Deserialize)]
    struct Metadata {
        partitions: u32,
    }
    let metadata: Option<Metadata> = cluster
        .get(&format!("{}/partitions", topic.rest_path()))
        .await?;
    match metadata.map_or(0, |metadata| metadata.partitions) {
        count @ ..=MAX_PARTITIONS => Ok(count),
        count => Err(ClusterOperationError::permanent(format!(
            "it has {count} partitions; the limit is {MAX_PARTITIONS}"
        ))),
    }
}

/// Returns whether the source topic is a backup of the existing target topic, and not of an earlier
/// topic with the same name. This is decided by comparing their creation times.
pub(super) async fn has_survived(
    source: &CliClusterClient,
    target: &CliClusterClient,
    pair: &SourceAndTargetTopic,
) -> Result<bool> {
    let is_partitioned = partitions(source, &pair.from).await? > 0;
    let created = async |cluster: &CliClusterClient, topic: &TopicName| {
        let first = if is_partitioned {
            topic.partition(0)
        } else {
            topic.clone()
        };
        let stats: Option<Value> = cluster.get(&format!("{}/stats", first.rest_path())).await?;
        Ok::<_, ClusterOperationError>(
            stats.and_then(|it| it.get("topicCreationTimeStamp")?.as_u64()),
        )
    };
    let time = created(source, &pair.from).await?;
    Ok(time > Some(0) && time == created(target, &pair.to).await?)
}

/// Creates the target topic with the source's partition count and properties. Returns its
/// partitions, or the topic itself if it is not partitioned.
pub(super) async fn create(
    job: &CopyCommandContext,
    pair: &SourceAndTargetTopic,
) -> Result<Vec<SourceAndTargetTopic>> {
    let CopyCommandContext { source, target, .. } = job;
    let (from, to) = (pair.from.rest_path(), pair.to.rest_path());
    let wanted = partitions(source, &pair.from).await?;
    if wanted > 0 {
        target
            .create(&format!("{to}/partitions"), &wanted.into())
            .await?;
    } else if source
        .get::<Value>(&format!("{from}/stats"))
        .await?
        .is_some()
    {
        target.create(&to, &Value::Null).await?;
    } else {
        return Err(ClusterOperationError::permanent(
            "the source has no such topic",
        ));
    }
    let found = partitions(target, &pair.to).await?;
    let is_absent = target.is_dry_run
        && found == 0
        && target.get::<Value>(&format!("{to}/stats")).await?.is_none();
    if (1..wanted).contains(&found) {
        target
            .post(&format!("{to}/partitions"), &wanted.into())
            .await?;
    } else if found != wanted && !is_absent {
        return Err(ClusterOperationError::permanent(format!(
            "it has {wanted} partitions in the source and {found} in the target, so keys would change their partition. \
             Delete it there, or use --to-namespace"
        )));
    }
    let properties: Option<Map<String, Value>> = source.get(&format!("{from}/properties")).await?;
    let mut properties = properties.unwrap_or_default();
    // Pulsar stores the epoch of exclusive producers as a topic property, which must not be copied.
    properties.remove("pulsar.topic.epoch");
    if job.appends {
        let newer: Value = target
            .get(&format!("{to}/properties"))
            .await?
            .unwrap_or_default();
        properties.retain(|name, _| !pair.has_survived && newer.get(name).is_none());
    }
    if !properties.is_empty() {
        target
            .create(&format!("{to}/properties"), &properties.into())
            .await?;
    }
    let partition = |index| SourceAndTargetTopic {
        from: pair.from.partition(index),
        to: pair.to.partition(index),
        has_survived: pair.has_survived,
    };
    Ok(match wanted {
        0 => vec![pair.clone()],
        _ => (0..wanted).map(partition).collect(),
    })
}
