//! Simulates `vela restore` into a spare etcd, either next to the running brokers or on a copy of
//! the bucket.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use vela_backup::{Bucket, BucketClient, ObjectStoreError};
use vela_cluster::CoordinationStore;
use vela_cluster::files::BucketFileService;
use vela_cluster::restore::{ClusterRestoreOutcome, ClusterRestoreRequest, restore};
use vela_cluster::store::{
    CoordinationStoreError, KeyValueEntry, LeaseId, MetadataTxnCheck, MetadataTxnOp,
};

use super::etcd::{EtcdState, check_transaction, no_answer};
use super::{InjectedClusterFault, SimulatedBucketAndEtcd, SimulatedServerConnection};
use crate::bucket;

/// An etcd that no broker uses yet. Its requests are delayed or lost like all others.
#[derive(Clone)]
pub struct RestoreTargetEtcdServer {
    link: SimulatedServerConnection,
    pub salvages: bool,
    pub state: Rc<RefCell<EtcdState>>,
}

impl RestoreTargetEtcdServer {
    pub fn new(servers: &Rc<SimulatedBucketAndEtcd>) -> Self {
        Self {
            link: SimulatedServerConnection::new(servers),
            salvages: false,
            state: Rc::default(),
        }
    }

    async fn ask<T: 'static>(
        &self,
        effect: impl FnOnce(&mut EtcdState) -> T + 'static,
    ) -> Result<T, CoordinationStoreError> {
        let state = Rc::clone(&self.state);
        let answer = self
            .link
            .request(|| 0, move |_| effect(&mut state.borrow_mut()));
        answer.await.ok_or_else(no_answer)
    }

    async fn fill(
        &self,
        bucket: impl Bucket + Clone + 'static,
        force: bool,
    ) -> Result<ClusterRestoreOutcome, ObjectStoreError> {
        let nonce = self.link.servers.below(u64::MAX);
        let request = ClusterRestoreRequest {
            nonce,
            force,
            salvage: self.salvages,
            has_database: true,
            ..ClusterRestoreRequest::default()
        };
        restore(
            self,
            &BucketFileService::new(bucket.clone(), 0),
            &BucketClient(bucket),
            &request,
        )
        .await
    }

    /// Runs `vela restore` once.
    pub async fn restore(self, force: bool) -> Result<ClusterRestoreOutcome, ObjectStoreError> {
        self.fill(self.link.clone(), force).await
    }

    /// Replaces the cluster's etcd with this one, at the same address. Asserts that every shard
    /// that is not waiting for a repair can be recovered.
    pub fn install(&self, restored: &ClusterRestoreOutcome) {
        let servers = &self.link.servers;
        servers.etcd.borrow_mut().replace(self.state.take());
        let served = (0..restored.shards).filter(|it| !restored.waiting.contains(it));
        served.for_each(|shard| drop(servers.recover(shard)));
    }
}

impl CoordinationStore for RestoreTargetEtcdServer {
    async fn read(
        &self,
        prefix: &str,
    ) -> Result<(Vec<KeyValueEntry>, u64), CoordinationStoreError> {
        let prefix = prefix.to_owned();
        self.ask(move |it| it.read(&prefix)).await
    }

    async fn commit(
        &self,
        checks: &[MetadataTxnCheck],
        ops: &[MetadataTxnOp],
    ) -> Result<Option<u64>, CoordinationStoreError> {
        check_transaction(checks, ops, self.transaction_ops_max());
        let (checks, ops) = (checks.to_vec(), ops.to_vec());
        let commit = move |state: &mut EtcdState| {
            let holds = checks.iter().all(|it| state.holds(it));
            holds.then(|| state.apply(ops).0)
        };
        self.ask(commit).await
    }

    async fn watch(&self, _: u64, _: &mut dyn FnMut(Vec<KeyValueEntry>)) -> CoordinationStoreError {
        panic!("a restore watches nothing")
    }

    async fn grant(&self, _: u64) -> Result<LeaseId, CoordinationStoreError> {
        panic!("a restore has no lease")
    }

    async fn renew(&self, _: LeaseId) -> Result<bool, CoordinationStoreError> {
        panic!("a restore has no lease")
    }

    async fn revoke(&self, _: LeaseId) -> Result<(), CoordinationStoreError> {
        panic!("a restore has no lease")
    }
}

/// The data that would survive if etcd and all brokers were lost now: a copy of the bucket, with
/// its own clock.
pub struct DisasterRecoveryBucketSnapshot(pub Rc<SimulatedBucketAndEtcd>);

impl DisasterRecoveryBucketSnapshot {
    pub fn of(servers: &SimulatedBucketAndEtcd) -> Self {
        let copy = SimulatedBucketAndEtcd::new(servers.now(), 1, InjectedClusterFault::None);
        copy.store
            .objects
            .replace(servers.store.objects.borrow().clone());
        for (url, other) in servers.store.others.borrow().iter() {
            copy.store
                .open(url)
                .objects
                .replace(other.objects.borrow().clone());
        }
        copy.books.borrow_mut().blocks = servers.books.borrow().blocks.clone();
        Self(copy)
    }

    /// Restores the cluster, and checks it against all log blocks that were committed.
    pub fn restore(&self) -> Result<ClusterRestoreOutcome, ObjectStoreError> {
        let (spare, store, is_direct) = (
            RestoreTargetEtcdServer::new(&self.0),
            Rc::clone(&self.0.store),
            true,
        );
        let mut work = pin!(spare.fill(bucket::SimulatedBucketClient { store, is_direct }, false));
        loop {
            if let Poll::Ready(outcome) =
                work.as_mut().poll(&mut Context::from_waker(Waker::noop()))
            {
                return outcome.inspect(|restored| spare.install(restored));
            }
            self.0.store.step(self.0.now() + 1000);
        }
    }
}
