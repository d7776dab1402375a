//! Detects that a namespace on a remote Vela cluster is new, restored or recreated (a new
//! incarnation), and resends the state that message replication does not carry.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use vela_engine::admin::TopicRequest;
use vela_metadata::restored::INCARNATION;
use vela_metadata::{JsonDocument, Table, set_member};

use super::{events, lists};
use crate::store::document;
use crate::topic_list::{PagedTopicIterator, parsed};
use crate::{ControlPlane, Result};

/// Namespace field that records, for each target cluster, the id of the remote namespace that was
/// last fully synchronized. That id (the incarnation) changes when the remote namespace is restored
/// or recreated.
const TOLD: &str = "told_incarnations";
/// Delay between two checks of the remote clusters for restored or recreated namespaces, and the
/// extra delay per namespace.
const PAUSE: Duration = Duration::from_secs(5);
const PAUSE_PER_NAMESPACE: Duration = Duration::from_millis(50);

/// Returns the local namespace's incarnation id, which distinguishes it from a restored or
/// recreated namespace of the same name. The id is assigned on first use. Returns `None` if the
/// namespace has just been recreated.
pub async fn own(control: &ControlPlane, namespace: &str) -> Result<Option<u64>> {
    let stored = async || {
        Ok(control
            .store
            .policies_of(namespace)
            .await?
            .get(INCARNATION)
            .and_then(Value::as_u64))
    };
    let found: Option<u64> = stored().await?;
    if found.is_some() {
        return Ok(found);
    }
    let begin =
        |it: &mut JsonDocument| _ = it.entry(INCARNATION).or_insert(json!(control.wall_ms()));
    control.store.change_policies(namespace, begin).await?;
    stored().await
}

/// Periodically checks remote clusters for restored or recreated namespaces, until the broker
/// stops.
pub(crate) async fn watch(control: ControlPlane) {
    let mut namespaces = 0;
    loop {
        control
            .sleep(PAUSE + PAUSE_PER_NAMESPACE * namespaces)
            .await;
        if control.is_leader() && control.settings().replication_enabled {
            match round(&control).await {
                Ok(count) => namespaces = count,
                // The metadata store reports its own failures.
                Err(error) => {
                    tracing::debug!(%error, "namespaces cannot be compared with other clusters")
                }
            }
        }
    }
}

/// Checks once whether any replicated namespace was restored or recreated on its target clusters.
/// Returns the number of namespaces read.
async fn round(control: &ControlPlane) -> Result<u32> {
    if control
        .store
        .names(Table::Cluster.all())
        .await?
        .iter()
        .all(|it| **it == *control.cluster)
    {
        return Ok(0);
    }
    let (mut count, mut by_target) = (0, BTreeMap::<String, Vec<(String, Option<u64>)>>::new());
    for (key, stored) in control.store.list(Table::Namespace.key("")).await? {
        control.host.give_way().await;
        let (name, policies) = (
            Table::Namespace.name(&key).unwrap_or_default(),
            document(&stored),
        );
        count += 1;
        for cluster in lists::targets_of_namespace(control, &policies) {
            let told = policies.get(TOLD).and_then(|it| it.get(&cluster)?.as_u64());
            by_target
                .entry(cluster)
                .or_default()
                .push((name.to_owned(), told));
        }
    }
    join_all(
        by_target
            .into_iter()
            .map(|(cluster, namespaces)| compare(control, cluster, namespaces)),
    )
    .await;
    Ok(count)
}

async fn compare(control: &ControlPlane, cluster: String, namespaces: Vec<(String, Option<u64>)>) {
    for (namespace, told) in namespaces {
        match control
            .host
            .incarnation(control, &cluster, &namespace)
            .await
        {
            Ok(Some(found)) if Some(found) != told => {
                match tell(control, &cluster, &namespace, (told, found)).await {
                    Ok(()) => tracing::info!(
                        namespace,
                        cluster,
                        "sent the namespace's topic list to the other cluster"
                    ),
                    Err(error) => {
                        tracing::warn!(namespace, cluster, %error, "cannot send the namespace's topic list to the other cluster yet")
                    }
                }
            }
            Ok(_) => {}
            // Log only at debug level: the replicators already report that the cluster is
            // unavailable.
            Err(error) => {
                return tracing::debug!(cluster, %error, "the other cluster cannot be compared");
            }
        }
    }
}

async fn tell(
    control: &ControlPlane,
    cluster: &str,
    namespace: &str,
    (told, found): (Option<u64>, u64),
) -> Result<()> {
    if control
        .settings()
        .create_topic_to_remote_cluster_for_replication
    {
        make_partitioned(control, cluster, namespace).await?;
    }
    events::send_again(control, namespace).await?;
    // Skip a newly added target cluster, because its new replicators compare their topics with that
    // cluster anyway.
    if told.is_some() {
        tracing::warn!(
            namespace,
            cluster,
            "the namespace was restored or recreated in the other cluster: all its topics are compared"
        );
        PagedTopicIterator::new(control, namespace, &["persistent"])
            .change(|| TopicRequest::CompareTargets)
            .await?;
    }
    control
        .store
        .change_policies(namespace, |it| {
            _ = set_member(it, TOLD, cluster, Some(json!(found)))
        })
        .await
}

/// Creates the namespace's partitioned topics on the remote cluster. Otherwise a client there would
/// auto-create a missing topic without its partitions.
async fn make_partitioned(control: &ControlPlane, cluster: &str, namespace: &str) -> Result<()> {
    for domain in vela_metadata::keys::DOMAINS {
        for topic in parsed(&control.store.partitioned_of(domain, namespace).await?) {
            if lists::targets_of_topic(control, &topic)
                .await?
                .iter()
                .any(|it| it == cluster)
                && control
                    .host
                    .partitions(control, cluster, &topic)
                    .await?
                    .is_none()
                && let Some(stored) = control.store.partitions(&topic).await?
                && let Err(error) = control
                    .host
                    .make_topic(control, cluster, &topic, stored.topic.count)
                    .await
            {
                tracing::warn!(%topic, cluster, %error, "cannot create the topic on the other cluster; its replicator will try again");
            }
        }
    }
    Ok(())
}
