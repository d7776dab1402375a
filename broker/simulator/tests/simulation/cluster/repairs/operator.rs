//! Runs `vela check` and `vela repair` as an operator would.

use std::rc::Rc;

use bytes::Bytes;
use vela_backup::{BucketClient, ObjectStoreError};
use vela_cluster::repair::{
    self, ClusterIntegrityResult, ClusterStorageClients, RepairCommandHooks,
};
use vela_log::repair::{ShardIntegrityCheckResult, ShardIntegrityReport};
use vela_simulator::cluster::SimulatedServerConnection;

use super::Run;

pub(super) struct Operator {
    pub(super) link: SimulatedServerConnection,
    pub(super) says_yes: bool,
    pub(super) is_journal_lost: bool,
}

impl RepairCommandHooks for Operator {
    fn shard_of(&self, topic: &str, shards: u32) -> u32 {
        vela_engine::name::shard_of_stored(topic, shards)
    }

    fn review(&self, shard: &mut ShardIntegrityCheckResult) -> usize {
        shard.topics().count()
    }

    fn lost_and_found(&self) -> Vec<(String, Bytes)> {
        vec![("namespace/pulsar/lost-found".into(), "{}".into())]
    }

    fn accepts(&self, _: u32, _: &ShardIntegrityReport) -> bool {
        self.says_yes
    }

    fn progress(&self, _: &str, _: u64, _: u64) {}

    fn is_journal_lost(&self) -> bool {
        self.is_journal_lost
    }

    fn random(&self) -> u64 {
        self.link.servers.below(u64::MAX)
    }
}

impl Operator {
    pub(super) fn new(run: &Run) -> Self {
        let link = SimulatedServerConnection::new(&run.cluster.servers);
        Self {
            link,
            says_yes: true,
            is_journal_lost: false,
        }
    }

    fn access(
        &self,
    ) -> ClusterStorageClients<SimulatedServerConnection, SimulatedServerConnection> {
        let bucket = || BucketClient(self.link.clone());
        ClusterStorageClients {
            etcd: self.link.clone(),
            storage: Rc::new(bucket()),
            journal: bucket(),
        }
    }

    pub(super) async fn check(self) -> Result<ClusterIntegrityResult, ObjectStoreError> {
        repair::check(&self.access(), &self).await
    }

    pub(super) async fn check_point(self) -> Result<ClusterIntegrityResult, ObjectStoreError> {
        repair::check_point(&self.access().storage, None, &self).await
    }

    pub(super) async fn repair(
        self,
        mut findings: ClusterIntegrityResult,
    ) -> Result<(), ObjectStoreError> {
        repair::save(&self.access(), &self, &mut findings).await?;
        repair::repair(&self.access(), &self, &findings).await
    }
}
