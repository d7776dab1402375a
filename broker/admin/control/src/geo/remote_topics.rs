//! Makes and grows topics on other clusters, so that clients find them there before the first message. A cluster that
//! is away fails no call: a replicator does the same when it starts.
//!
//! Nobody may hold the lock of changes meanwhile, because the other cluster may be calling this one.

use crate::geo::lists;
use crate::signal::before;
use crate::{Control, Result, error};
use futures_util::future::join_all;
use std::time::Duration;
use vela_engine::name::TopicName;

/// How long a request waits for other clusters. It is well below the time-out of a cluster that is calling this one.
const PATIENCE: Duration = Duration::from_secs(4);

/// Gives a topic `partitions` on its targets; 0 is a plain topic.
pub(crate) async fn spread(control: &Control, topic: &TopicName, partitions: u32) -> Result<()> {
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
    // Calls that take longer go on, and log their failures themselves.
    before(control.sleep(PATIENCE), join_all(calls)).await;
    Ok(())
}

/// The partitions of a topic on another cluster; `None` if it is missing there.
pub(crate) async fn partitions(
    control: &Control,
    cluster: &str,
    topic: &TopicName,
) -> Result<Option<u32>, String> {
    let ask = control.host.partitions(control, cluster, topic);
    let answer = before(control.sleep(PATIENCE), ask).await;
    answer
        .map(|it| it.map_err(|error| error.to_string()))
        .unwrap_or_else(|| {
            Err(format!(
                "cluster {cluster} did not answer within {PATIENCE:?}"
            ))
        })
}

/// Refuses to replicate a topic of `ours` partitions to a new target that has it with another number.
pub(crate) async fn check_alike(
    control: &Control,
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
