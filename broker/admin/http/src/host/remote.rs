//! Gives the control plane access to remote clusters, through their admin API.

use super::copy::NamespaceMigrationCopier;
use super::{HttpControlPlaneEnv, unreached};
use crate::gateway::InternalSuperUserProducer;
use async_trait::async_trait;
use bytes::Bytes;
use vela_client::SchemaInfo;
use vela_client::schema::SchemaType;
use vela_control::host::{PolicyEventProducer, RemoteClusterGateway};
use vela_control::migration::ClusterMigrationConfig;
use vela_control::{ControlPlane, ControlPlaneErrorKind, Result};
use vela_engine::name::TopicName;
use vela_metadata::{JsonDocument, Table};
use vela_replication_io::RemoteClusterClient;

async fn remote(control: &ControlPlane, cluster: &str) -> Result<RemoteClusterClient> {
    let record = control.store.document(Table::Cluster.key(cluster)).await?;
    RemoteClusterClient::new(cluster, &record.unwrap_or_default(), &control.settings())
        .map_err(unreached)
}

#[async_trait]
impl RemoteClusterGateway for HttpControlPlaneEnv {
    async fn partitions(
        &self,
        control: &ControlPlane,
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
        control: &ControlPlane,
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
        control: &ControlPlane,
        cluster: &str,
        topic: &TopicName,
        partitions: u32,
    ) -> Result<()> {
        let crowded = || {
            ControlPlaneErrorKind::Unavailable
                .with("too many calls to other clusters are under way")
        };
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
        control: &ControlPlane,
        plan: &ClusterMigrationConfig,
        name: &str,
        policies: &JsonDocument,
    ) -> Result<()> {
        NamespaceMigrationCopier::new(control, plan, name)?
            .namespace(policies)
            .await
    }

    async fn copy_topics(
        &self,
        control: &ControlPlane,
        plan: &ClusterMigrationConfig,
        name: &str,
    ) -> Result<()> {
        NamespaceMigrationCopier::new(control, plan, name)?
            .topics()
            .await
    }

    async fn open_events(
        &self,
        topic: &TopicName,
        schema: &'static [u8],
    ) -> Result<Box<dyn PolicyEventProducer>> {
        let schema = SchemaInfo {
            data: Bytes::from_static(schema),
            ..SchemaInfo::plain("PulsarEvent", SchemaType::Avro)
        };
        let settings = self.broker.configuration().settings;
        Ok(Box::new(
            InternalSuperUserProducer::open(&self.gateway, &settings, topic, schema).await?,
        ))
    }
}
