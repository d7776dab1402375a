//! Gives the control plane access to remote clusters, through their admin API.

use super::copy::Copier;
use super::{WebHost, unreached};
use crate::gateway::OwnProducer;
use async_trait::async_trait;
use bytes::Bytes;
use vela_client::SchemaInfo;
use vela_client::schema::SchemaType;
use vela_control::host::{EventProducer, OtherClusters};
use vela_control::migration::MigrationPlan;
use vela_control::{Control, ErrorKind, Result};
use vela_engine::name::TopicName;
use vela_metadata::{Document, Table};
use vela_replication_io::RemoteCluster;

async fn remote(control: &Control, cluster: &str) -> Result<RemoteCluster> {
    let record = control.store.document(Table::Cluster.key(cluster)).await?;
    RemoteCluster::new(cluster, &record.unwrap_or_default(), &control.settings()).map_err(unreached)
}

#[async_trait]
impl OtherClusters for WebHost {
    async fn partitions(
        &self,
        control: &Control,
        cluster: &str,
        topic: &TopicName,
    ) -> Result<Option<u32>> {
        let _place = self.remote_calls.take(control.owner()).await;
        remote(control, cluster)
            .await?
            .partitions(topic.base())
            .await
            .map_err(unreached)
    }

    async fn incarnation(
        &self,
        control: &Control,
        cluster: &str,
        namespace: &str,
    ) -> Result<Option<u64>> {
        let _place = self.remote_calls.take(control.owner()).await;
        remote(control, cluster)
            .await?
            .incarnation(namespace)
            .await
            .map_err(unreached)
    }

    async fn make_topic(
        &self,
        control: &Control,
        cluster: &str,
        topic: &TopicName,
        partitions: u32,
    ) -> Result<()> {
        let crowded =
            || ErrorKind::Unavailable.with("too many calls to other clusters are under way");
        let _place = self
            .remote_calls
            .try_take(control.owner())
            .ok_or_else(crowded)?;
        let remote = remote(control, cluster).await?;
        remote
            .ensure_topic(topic.as_str(), partitions, true)
            .await
            .map_err(unreached)
    }

    async fn copy_namespace(
        &self,
        control: &Control,
        plan: &MigrationPlan,
        name: &str,
        policies: &Document,
    ) -> Result<()> {
        Copier::new(control, plan, name)?.namespace(policies).await
    }

    async fn copy_topics(&self, control: &Control, plan: &MigrationPlan, name: &str) -> Result<()> {
        Copier::new(control, plan, name)?.topics().await
    }

    async fn open_events(
        &self,
        topic: &TopicName,
        schema: &'static [u8],
    ) -> Result<Box<dyn EventProducer>> {
        let schema = SchemaInfo {
            data: Bytes::from_static(schema),
            ..SchemaInfo::plain("PulsarEvent", SchemaType::Avro)
        };
        let settings = self.broker.configuration().settings;
        Ok(Box::new(
            OwnProducer::open(&self.gateway, &settings, topic, schema).await?,
        ))
    }
}
