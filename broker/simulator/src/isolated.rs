//! Code shared by the simulator's hosts for the control plane.

use async_trait::async_trait;
use vela_control::host::{EventProducer, MemoryLease, OtherClusters};
use vela_control::migration::MigrationPlan;
use vela_control::{Control, ErrorKind, Result};
use vela_engine::name::TopicName;
use vela_metadata::Document;

/// A control plane host that cannot call the admin API of other clusters.
pub(crate) struct Isolated<T>(pub(crate) T);

/// A memory lease that grants any amount.
pub(crate) struct AnyBytes;

impl MemoryLease for AnyBytes {
    fn grow_to(&mut self, _: u64) -> Result<()> {
        Ok(())
    }

    fn set(&mut self, _: u64) {}
}

/// A simulated control plane has no route to other clusters.
fn away<T>() -> Result<T> {
    Err(ErrorKind::Unavailable.with("The other cluster is away"))
}

#[async_trait]
impl<T: Sync> OtherClusters for Isolated<T> {
    async fn partitions(&self, _: &Control, _: &str, _: &TopicName) -> Result<Option<u32>> {
        away()
    }

    async fn incarnation(&self, _: &Control, _: &str, _: &str) -> Result<Option<u64>> {
        away()
    }

    async fn make_topic(&self, _: &Control, _: &str, _: &TopicName, _: u32) -> Result<()> {
        away()
    }

    async fn copy_namespace(
        &self,
        _: &Control,
        _: &MigrationPlan,
        _: &str,
        _: &Document,
    ) -> Result<()> {
        away()
    }

    async fn copy_topics(&self, _: &Control, _: &MigrationPlan, _: &str) -> Result<()> {
        away()
    }

    async fn open_events(&self, _: &TopicName, _: &'static [u8]) -> Result<Box<dyn EventProducer>> {
        away()
    }
}
