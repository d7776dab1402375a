//! The `repair` key in the metadata store, which excludes concurrent repairs and carries the repair
//! command's requests to the brokers.

use std::cell::Cell;
use std::pin::pin;

use futures_util::future::{Either, select};
use prost::Message;
use vela_object_store::{Clock, ObjectStoreError};

use crate::format::{BROKERS, BrokerRecord};
use crate::join::etcd_error;
use crate::replica::{number, record};
use crate::store::{CoordinationStore, KeyValueEntry, LeaseId, MetadataTxnCheck, MetadataTxnOp};

/// The key that holds the repair command's current [`RepairRequestToBrokers`].
pub(crate) const REPAIR: &str = "repair";
/// The key prefix under which brokers acknowledge a repair request.
pub(super) const ASSISTED: &str = "assisted/";
/// Duration of the repair command's lease in milliseconds. If the command is killed, the shard that
/// it was repairing stays out of service for this long.
const LEASE_MS: u64 = 10_000;
/// Timeout for the brokers to execute a repair request, in milliseconds.
const ANSWER_MS: u64 = 120_000;
/// Interval for polling the metadata store, in milliseconds.
const POLL_MS: u64 = 100;

/// A request from the repair command to the brokers.
#[derive(Clone, Eq, Message, PartialEq)]
pub(crate) struct RepairRequestToBrokers {
    /// The shards whose owners must store a checkpoint from memory and upload their journaled
    /// blocks as log segments.
    #[prost(uint32, repeated, tag = 1)]
    pub(crate) save: Vec<u32>,
    /// The shard to take out of service: its owner releases it, and the leader does not reassign
    /// it.
    #[prost(uint32, optional, tag = 2)]
    pub(crate) take: Option<u32>,
}

/// The exclusive right to repair a cluster, held as a leased key in the metadata store.
pub(super) struct ClusterRepairLock<'a, E, C> {
    etcd: &'a E,
    clock: &'a C,
    lease: LeaseId,
    /// The revision of the `repair` key, or 0 until this repair has acquired the key.
    revision: Cell<u64>,
}

fn lapsed() -> ObjectStoreError {
    ObjectStoreError::Refused("the repair has lost its lease in the metadata store".into())
}

impl<'a, E: CoordinationStore, C: Clock> ClusterRepairLock<'a, E, C> {
    /// Acquires the cluster's repair lock, and runs `work` while holding it.
    pub(super) async fn during<T>(
        etcd: &'a E,
        clock: &'a C,
        work: impl AsyncFnOnce(&Self) -> Result<T, ObjectStoreError>,
    ) -> Result<T, ObjectStoreError> {
        let claim = Self {
            etcd,
            clock,
            lease: etcd.grant(LEASE_MS / 1000).await.map_err(etcd_error)?,
            revision: Cell::new(0),
        };
        let work = async {
            claim.take().await?;
            work(&claim).await
        };
        let outcome = match select(pin!(work), pin!(claim.keep())).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right(_) => Err(lapsed()),
        };
        if let Err(error) = etcd.revoke(claim.lease).await {
            tracing::warn!(%error, "cannot release the repair's lease; it stays until it expires");
        }
        outcome
    }

    /// Renews the repair's lease, and returns when the lease has expired.
    async fn keep(&self) {
        loop {
            self.clock.sleep(LEASE_MS / 10).await;
            match self.etcd.renew(self.lease).await {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => tracing::warn!(%error, "cannot renew the repair's lease"),
            }
        }
    }

    /// Acquires the `repair` key. Waits long enough for the lease of a killed repair to expire.
    async fn take(&self) -> Result<(), ObjectStoreError> {
        let until_ms = self.clock.now_ms() + 2 * LEASE_MS;
        while !self.put(&RepairRequestToBrokers::default()).await? {
            if self.clock.now_ms() >= until_ms {
                return Err(ObjectStoreError::Refused(
                    "another `vela repair` is working on this cluster".into(),
                ));
            }
            self.clock.sleep(POLL_MS).await;
        }
        Ok(())
    }

    fn guard(&self) -> MetadataTxnCheck {
        MetadataTxnCheck::Revision(REPAIR.into(), self.revision.get())
    }

    async fn put(&self, request: &RepairRequestToBrokers) -> Result<bool, ObjectStoreError> {
        let put = MetadataTxnOp::Put(
            REPAIR.into(),
            request.encode_to_vec().into(),
            Some(self.lease),
        );
        let outcome = self
            .etcd
            .commit(&[self.guard()], &[put])
            .await
            .map_err(etcd_error)?;
        Ok(outcome.inspect(|it| self.revision.set(*it)).is_some())
    }

    /// Commits `op` if `checks` hold and this repair still owns the `repair` key. Returns whether
    /// `op` was committed.
    pub(super) async fn commit(
        &self,
        checks: &[MetadataTxnCheck],
        op: MetadataTxnOp,
    ) -> Result<bool, ObjectStoreError> {
        let checks = [checks, &[self.guard()]].concat();
        Ok(self
            .etcd
            .commit(&checks, &[op])
            .await
            .map_err(etcd_error)?
            .is_some())
    }

    /// Publishes a new request, and waits until every broker has executed it or has lost its lease.
    pub(super) async fn ask(
        &self,
        request: &RepairRequestToBrokers,
    ) -> Result<(), ObjectStoreError> {
        self.put(request).await?.then_some(()).ok_or_else(lapsed)?;
        let until_ms = self.clock.now_ms() + ANSWER_MS;
        while let Some(name) = self.silent_broker().await? {
            if self.clock.now_ms() >= until_ms {
                return Err(ObjectStoreError::Refused(format!(
                    "broker {name} has not answered within {} s: see `vela why`, or stop it",
                    ANSWER_MS / 1000
                )));
            }
            self.clock.sleep(POLL_MS).await;
        }
        Ok(())
    }

    /// Allows the leader to reassign the shard that was taken out of service.
    pub(super) async fn give_back(&self) -> Result<(), ObjectStoreError> {
        self.put(&RepairRequestToBrokers::default())
            .await?
            .then_some(())
            .ok_or_else(lapsed)
    }

    /// Returns the name of a live broker that has not yet executed the current request.
    pub(super) async fn silent_broker(&self) -> Result<Option<String>, ObjectStoreError> {
        let (brokers, _) = self.etcd.read(BROKERS).await.map_err(etcd_error)?;
        let (mut answers, _) = self.etcd.read(ASSISTED).await.map_err(etcd_error)?;
        answers.retain(|it| it.value.as_deref().and_then(number) == Some(self.revision.get()));
        let is_silent = |broker: &&KeyValueEntry| {
            let id = broker.key.strip_prefix(BROKERS);
            answers.iter().all(|it| it.key.strip_prefix(ASSISTED) != id)
        };
        let silent = brokers
            .iter()
            .filter(is_silent)
            .find_map(record::<BrokerRecord>);
        Ok(silent.map(|it| it.name))
    }
}
