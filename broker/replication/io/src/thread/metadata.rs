//! The metadata that the replication thread reads: cluster records and the partition counts of
//! topics.

use super::{GeoReplicationEnvironment, MetadataReadCallback};
use crate::RemoteClusterClient;
use crate::fields::{JsonObjectFields, text};
use crate::service::{BINARY, RemoteServiceUrls};
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::oneshot;
use vela_config::Settings;
use vela_engine::metadata::PartitionedTopic;
use vela_engine::name::TopicName;
use vela_metadata::Table;
use vela_replication::TargetClusterConfig;

async fn read<T: Send + 'static>(
    request: impl FnOnce(MetadataReadCallback<T>),
) -> Result<T, String> {
    let (sender, result) = oneshot::channel();
    // Ignore a send error, because the replication thread may have exited in the meantime.
    request(Box::new(move |result| drop(sender.send(result))));
    result.await.or(Err("the metadata store is closed"))?
}

/// Ensures that `cluster` has the topic, partitioned or non-partitioned like the local topic.
pub(super) async fn check_topic(
    host: &dyn GeoReplicationEnvironment,
    cluster: &RemoteClusterClient,
    topic: &TopicName,
) -> Result<(), String> {
    let may_create = host
        .settings()
        .create_topic_to_remote_cluster_for_replication;
    if topic.partition() < 0 {
        return cluster.ensure_topic(topic.as_str(), 0, may_create).await;
    }
    let key = Table::Partitioned.topic_key(topic.base());
    let stored = read(|done| host.metadata(key, done)).await?;
    match stored.and_then(|value| PartitionedTopic::read(&value)) {
        Some(parent) => {
            cluster
                .ensure_topic(topic.base(), parent.count, may_create)
                .await
        }
        None if cluster.partitions(topic.as_str()).await?.is_some() => Ok(()),
        // Do not create a partition without a partitioned topic on the target
        // (apache/pulsar#21234).
        None => Err(format!(
            "the topic is named like a partition but has no partitioned topic, so it is not created on cluster {}",
            cluster.name
        )),
    }
}

/// A target cluster whose record is valid for replication.
pub(super) struct ValidatedTargetCluster {
    pub(super) cluster: RemoteClusterClient,
    pub(super) binary: RemoteServiceUrls,
    listener: Option<String>,
}

impl ValidatedTargetCluster {
    fn parse(name: &str, stored: &[u8], settings: &Settings) -> Result<Self, String> {
        let named = |why: &str| format!("cluster {name}: {why}");
        let record: JsonObjectFields = serde_json::from_slice(stored)
            .map_err(|_| named("the cluster's configuration is not valid JSON"))?;
        let cluster = RemoteClusterClient::new(name, &record, settings)?;
        Ok(Self {
            binary: RemoteServiceUrls::of(&record, &BINARY, cluster.tls.is_required)
                .map_err(|why| named(&why))?,
            listener: text(&record, "listenerName").map(str::to_owned),
            cluster,
        })
    }
}

struct CachedClusterRecord {
    stored: Bytes,
    parsed: Result<Rc<ValidatedTargetCluster>, String>,
}

impl CachedClusterRecord {
    fn target(&self) -> Result<TargetClusterConfig, &str> {
        let ValidatedTargetCluster {
            binary, listener, ..
        } = self.parsed.as_deref().map_err(String::as_str)?;
        let urls = binary
            .urls
            .iter()
            .map(|url| url.as_str().trim_end_matches('/').to_owned());
        Ok(TargetClusterConfig {
            urls: urls.collect(),
            listener: listener.clone(),
        })
    }
}

/// The cluster records as last read, keyed by cluster name.
#[derive(Default)]
pub(super) struct ClusterRecordCache(RefCell<BTreeMap<String, CachedClusterRecord>>);

impl ClusterRecordCache {
    pub(super) fn get(&self, name: &str) -> Result<Rc<ValidatedTargetCluster>, String> {
        match self.0.borrow().get(name) {
            Some(record) => record.parsed.clone(),
            None => Err(format!("cluster {name} does not exist")),
        }
    }

    /// Reloads all cluster records, and calls `changed` for each record that was added, changed or
    /// deleted.
    pub(super) async fn refresh(
        &self,
        host: &dyn GeoReplicationEnvironment,
        changed: impl Fn(&str, Result<Option<TargetClusterConfig>, &str>),
    ) -> Result<(), String> {
        let current = read(|done| host.clusters(done)).await?;
        let (mut before, settings) = (self.0.take(), host.settings());
        for (name, stored) in current
            .into_iter()
            .filter(|(name, _)| *name != settings.cluster_name)
        {
            let same = before
                .remove(&name)
                .filter(|record| record.stored == stored);
            let record = same.unwrap_or_else(|| {
                let parsed = ValidatedTargetCluster::parse(&name, &stored, &settings).map(Rc::new);
                let record = CachedClusterRecord { stored, parsed };
                changed(&name, record.target().map(Some));
                record
            });
            self.0.borrow_mut().insert(name, record);
        }
        before.keys().for_each(|name| changed(name, Ok(None)));
        Ok(())
    }
}
