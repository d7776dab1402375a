//! Creates topics and adds partitions on remote clusters, so that clients find them there before
//! the first message is replicated. An unavailable cluster does not fail the call, because a
//! replicator does the same work when it starts.
//!
//! Callers must not hold the metadata lock, because the remote cluster may be calling this cluster
//! at the same time.

use crate::geo::lists;
use crate::signal::run_until;
use crate::{ControlPlane, Result, error};
use futures_util::future::join_all;
use std::time::Duration;
use vela_engine::name::TopicName;

/// Time that an admin request waits for remote clusters. Well below the timeout of a remote cluster
/// that is calling this cluster.
const REMOTE_CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// Creates or grows a topic to `partitions` partitions on its target clusters. 0 means a
/// non-partitioned topic.
pub(crate) async fn create_on_remote_clusters(
    control: &ControlPlane,
    topic: &TopicName,
    partitions: u32,
) -> Result<()> {
    if topic.partition() >= 0
        || !control
            .settings()
            .create_topic_to_remote_cluster_for_replication
    {
        return Ok(());
    }
    let mut calls = Vec::new();
    for cluster in lists::targets_of_topic(control, topic).await? {
        let (own, topic) = (control.clone(), topic.clone());
        let make = async move {
            let made = own
                .host
                .make_topic(&own, &cluster, &topic, partitions)
                .await;
            made.inspect_err(|error| {
        tracing::warn!(%topic, cluster, %error, "cannot create the topic on the other cluster; its replicator will try again");
    })
        };
        calls.push(control.detach(Box::pin(make)));
    }
    // Calls that exceed the timeout continue in the background, and log their own failures.
    run_until(control.sleep(REMOTE_CALL_TIMEOUT), join_all(calls)).await;
    Ok(())
}

/// Returns a topic's partition count on a remote cluster, or `None` if the topic does not exist
/// there.
pub(crate) async fn partitions(
    control: &ControlPlane,
    cluster: &str,
    topic: &TopicName,
) -> Result<Option<u32>, String> {
    let ask = control.host.partitions(control, cluster, topic);
    let answer = run_until(control.sleep(REMOTE_CALL_TIMEOUT), ask).await;
    answer
        .map(|it| it.map_err(|error| error.to_string()))
        .unwrap_or_else(|| {
            Err(format!(
                "cluster {cluster} did not answer within {REMOTE_CALL_TIMEOUT:?}"
            ))
        })
}

/// Fails if a newly added target cluster has the topic with a partition count other than `ours`.
pub(crate) async fn check_alike(
    control: &ControlPlane,
    topic: &TopicName,
    ours: u32,
    mut clusters: Vec<String>,
) -> Result<()> {
    if !lists::has_own(control, &clusters) {
        return Ok(());
    }
    let before = lists::targets_of_topic(control, topic).await?;
    clusters.retain(|it| it.as_str() != &*control.cluster && !before.contains(it));
    clusters.sort_unstable();
    clusters.dedup();
    for cluster in clusters {
        let theirs = partitions(control, &cluster, topic).await.unwrap_or_else(|error| {
            tracing::warn!(%topic, cluster, error, "cannot compare the topic with that on the other cluster");
            None
        });
        if let Some(theirs) = theirs.filter(|it| *it != ours) {
            return Err(error::precondition(&format!(
                "{} has {ours} partitions here and {theirs} on cluster [{cluster}]; the numbers must be equal",
                topic.base()
            )));
        }
    }
    Ok(())
}
