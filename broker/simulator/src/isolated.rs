//! Code shared by the simulator's environments for the control plane, which executes admin calls.

use async_trait::async_trait;
use vela_control::host::{AdminMemoryReservation, PolicyEventProducer, RemoteClusterGateway};
use vela_control::migration::ClusterMigrationConfig;
use vela_control::{ControlPlane, ControlPlaneErrorKind, Result};
use vela_engine::name::TopicName;
use vela_metadata::JsonDocument;

/// An environment for the control plane (which executes admin calls) that cannot call the admin API
/// of other clusters.
pub(crate) struct SingleClusterControlPlaneEnv<T>(pub(crate) T);

/// A memory reservation for an admin call that grants any amount.
pub(crate) struct UnlimitedMemoryReservation;

impl AdminMemoryReservation for UnlimitedMemoryReservation {
    fn grow_to(&mut self, _: u64) -> Result<()> {
        Ok(())
    }

    fn set(&mut self, _: u64) {}
}

/// A simulated control plane has no route to other clusters.
fn away<T>() -> Result<T> {
    Err(ControlPlaneErrorKind::Unavailable.with("The other cluster is away"))
}

#[async_trait]
impl<T: Sync> RemoteClusterGateway for SingleClusterControlPlaneEnv<T> {
    async fn partitions(&self, _: &ControlPlane, _: &str, _: &TopicName) -> Result<Option<u32>> {
        away()
    }

    async fn incarnation(&self, _: &ControlPlane, _: &str, _: &str) -> Result<Option<u64>> {
        away()
    }

    async fn make_topic(&self, _: &ControlPlane, _: &str, _: &TopicName, _: u32) -> Result<()> {
        away()
    }

    async fn copy_namespace(
        &self,
        _: &ControlPlane,
        _: &ClusterMigrationConfig,
        _: &str,
        _: &JsonDocument,
    ) -> Result<()> {
        away()
    }

    async fn copy_topics(
        &self,
        _: &ControlPlane,
        _: &ClusterMigrationConfig,
        _: &str,
    ) -> Result<()> {
        away()
    }

    async fn open_events(
        &self,
        _: &TopicName,
        _: &'static [u8],
    ) -> Result<Box<dyn PolicyEventProducer>> {
        away()
    }
}
