//! The key with which a repair keeps other repairs out, and asks the brokers for help.

use std::cell::Cell;
use std::pin::pin;

use futures_util::future::{Either, select};
use prost::Message;
use vela_object_store::{Clock, Error};

use crate::format::{BROKERS, BrokerRecord};
use crate::join::etcd_error;
use crate::replica::{number, record};
use crate::store::{Check, CoordinationStore, Entry, Lease, Op};

/// The key of the [`Request`].
pub(crate) const REPAIR: &str = "repair";
/// The prefix of the brokers' answers.
pub(super) const ASSISTED: &str = "assisted/";
/// A repair that is killed keeps its shard out of service for so long, milliseconds.
const LEASE_MS: u64 = 10_000;
/// How long the brokers may take for a request, milliseconds.
const ANSWER_MS: u64 = 120_000;
/// Time between two looks at etcd, milliseconds.
const POLL_MS: u64 = 100;

/// What a repair wants of the brokers.
#[derive(Clone, Eq, Message, PartialEq)]
pub(crate) struct Request {
    /// The owners of these shards store a checkpoint from memory, and make a round.
    #[prost(uint32, repeated, tag = 1)]
    pub(crate) save: Vec<u32>,
    /// The owner hands this shard to nobody, and the leader does not give it out.
    #[prost(uint32, optional, tag = 2)]
    pub(crate) take: Option<u32>,
}

/// See the module.
pub(super) struct Claim<'a, E, C> {
    etcd: &'a E,
    clock: &'a C,
    lease: Lease,
    /// Of the key; 0 until it is this repair's.
    revision: Cell<u64>,
}

fn lapsed() -> Error {
    Error::Refused("the repair has lost its lease in the metadata store".into())
}

impl<'a, E: CoordinationStore, C: Clock> Claim<'a, E, C> {
    /// Does `work` as the only repair of the cluster.
    pub(super) async fn during<T>(
        etcd: &'a E,
        clock: &'a C,
        work: impl AsyncFnOnce(&Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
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

    /// Returns when the lease has ended.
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

    /// Outlasts the lease of a repair that was killed.
    async fn take(&self) -> Result<(), Error> {
        let until_ms = self.clock.now_ms() + 2 * LEASE_MS;
        while !self.put(&Request::default()).await? {
            if self.clock.now_ms() >= until_ms {
                return Err(Error::Refused(
                    "another `vela repair` is working on this cluster".into(),
                ));
            }
            self.clock.sleep(POLL_MS).await;
        }
        Ok(())
    }

    fn guard(&self) -> Check {
        Check::Revision(REPAIR.into(), self.revision.get())
    }

    async fn put(&self, request: &Request) -> Result<bool, Error> {
        let put = Op::Put(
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

    /// Makes a change if the checks hold and the key is still this repair's.
    pub(super) async fn commit(&self, checks: &[Check], op: Op) -> Result<bool, Error> {
        let checks = [checks, &[self.guard()]].concat();
        Ok(self
            .etcd
            .commit(&checks, &[op])
            .await
            .map_err(etcd_error)?
            .is_some())
    }

    /// Replaces the request, and returns when each broker has carried it out or has lost its lease.
    pub(super) async fn ask(&self, request: &Request) -> Result<(), Error> {
        self.put(request).await?.then_some(()).ok_or_else(lapsed)?;
        let until_ms = self.clock.now_ms() + ANSWER_MS;
        while let Some(name) = self.silent_broker().await? {
            if self.clock.now_ms() >= until_ms {
                return Err(Error::Refused(format!(
                    "broker {name} has not answered within {} s: see `vela why`, or stop it",
                    ANSWER_MS / 1000
                )));
            }
            self.clock.sleep(POLL_MS).await;
        }
        Ok(())
    }

    /// Lets the leader give out the shard that was taken.
    pub(super) async fn give_back(&self) -> Result<(), Error> {
        self.put(&Request::default())
            .await?
            .then_some(())
            .ok_or_else(lapsed)
    }

    /// The name of a broker that has a lease, and has not carried out the request.
    pub(super) async fn silent_broker(&self) -> Result<Option<String>, Error> {
        let (brokers, _) = self.etcd.read(BROKERS).await.map_err(etcd_error)?;
        let (mut answers, _) = self.etcd.read(ASSISTED).await.map_err(etcd_error)?;
        answers.retain(|it| it.value.as_deref().and_then(number) == Some(self.revision.get()));
        let is_silent = |broker: &&Entry| {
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
