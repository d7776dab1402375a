//! The geo-replication connections (links): one to the local broker, and one to each broker of a
//! remote cluster.

use std::collections::BTreeMap;

use vela_codec::encode;
use vela_engine::admin::replication::ReplicationFailureStage;
use vela_proto::BaseCommand;

use crate::context::ReplicatorFailure;
use crate::link::{RemoteBrokerAddress, ReplicationConnState};
use crate::{ReplicationConnId, ReplicationIoAction};

/// Maximum number of connections to one cluster. Topics on further brokers wait.
const LINKS_MAX: usize = 256;
/// How long an unreachable address is not dialed again, in milliseconds. Otherwise each of its
/// topics would dial it.
const REST_MS: u64 = 500;

#[derive(Default)]
pub(crate) struct ReplicationConnPool {
    links: BTreeMap<ReplicationConnId, ReplicationConnState>,
    by_address: BTreeMap<Option<RemoteBrokerAddress>, ReplicationConnId>,
    /// For each unreachable address, the time until which it is not dialed, and the last error.
    unreachable: BTreeMap<Option<RemoteBrokerAddress>, (u64, ReplicatorFailure)>,
    actions: Vec<ReplicationIoAction>,
    last_id: u64,
}

impl ReplicationConnPool {
    pub(crate) fn get(&mut self, id: ReplicationConnId) -> Option<&mut ReplicationConnState> {
        self.links.get_mut(&id)
    }

    pub(crate) fn each(
        &mut self,
    ) -> impl Iterator<Item = (ReplicationConnId, &mut ReplicationConnState)> {
        self.links.iter_mut().map(|(id, link)| (*id, link))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.links.is_empty()
    }

    pub(crate) fn of_cluster(&self, cluster: &str) -> impl Iterator<Item = ReplicationConnId> {
        let all = self.by_address.iter();
        all.filter_map(move |(address, id)| (*address.as_ref()?.cluster == *cluster).then_some(*id))
    }

    /// Returns the connection to `address`, or to the local broker for `None`, and opens it if
    /// needed. The connection accepts commands immediately, even while it is being opened.
    pub(crate) fn reach(
        &mut self,
        address: Option<RemoteBrokerAddress>,
        now: u64,
    ) -> Result<ReplicationConnId, ReplicatorFailure> {
        if let Some(&id) = self.by_address.get(&address) {
            self.links.entry(id).and_modify(|link| link.used_at = now);
            return Ok(id);
        }
        self.unreachable.retain(|_, (until, _)| now < *until);
        if let Some((_, fault)) = self.unreachable.get(&address) {
            return Err(fault.clone());
        }
        self.last_id += 1;
        let link = ReplicationConnId(self.last_id);
        let action = match address.clone() {
            None => ReplicationIoAction::OpenLocal { link },
            Some(RemoteBrokerAddress { cluster, url, .. }) => {
                if self.of_cluster(&cluster).count() >= LINKS_MAX {
                    let text =
                        format!("{url}: the limit of {LINKS_MAX} connected brokers is reached");
                    return Err(ReplicatorFailure::new(
                        ReplicationFailureStage::Connection,
                        text,
                    ));
                }
                ReplicationIoAction::Dial { link, cluster, url }
            }
        };
        self.actions.push(action);
        self.by_address.insert(address.clone(), link);
        self.links
            .insert(link, ReplicationConnState::new(address, now));
        Ok(link)
    }

    /// Sends a command on a connection. Does nothing if the connection is closed, because a
    /// replicator may still use its id while cleaning up.
    pub(crate) fn send(&mut self, id: ReplicationConnId, command: &BaseCommand) {
        if let Some(link) = self.get(id) {
            encode::command(command, link.output());
        }
    }

    /// Removes a connection. Returns the failure to report to its replicators, or `None` if it was
    /// already removed.
    pub(crate) fn remove(
        &mut self,
        id: ReplicationConnId,
        why: &str,
        now: u64,
    ) -> Option<ReplicatorFailure> {
        let link = self.links.remove(&id)?;
        self.by_address.remove(&link.address);
        let cause = match link.address {
            Some(_) => ReplicationFailureStage::Connection,
            None => ReplicationFailureStage::Source,
        };
        let fault = ReplicatorFailure::new(cause, format!("{}: {why}", link.name()));
        if link.peer().is_none() {
            let rest = (now + REST_MS, fault.clone());
            self.unreachable.insert(link.address, rest);
        }
        Some(fault)
    }

    /// Asks the I/O driver to close a connection.
    pub(crate) fn hang_up(&mut self, link: ReplicationConnId) {
        self.actions.push(ReplicationIoAction::Close { link });
    }

    pub(crate) fn take_actions(&mut self, actions: &mut Vec<ReplicationIoAction>) {
        actions.append(&mut self.actions);
        for (link, state) in self.each() {
            let output = state.take_output();
            actions.extend(output.map(|bytes| ReplicationIoAction::Write { link, bytes }));
        }
    }
}
