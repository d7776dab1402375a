//! Admission control per target cluster: the queue of replicators that are waiting to open a
//! producer there.
//!
//! No replicator is admitted while no service URL is reachable, so an outage costs the same for one
//! topic as for ten thousand.

use std::collections::BTreeSet;
use std::sync::Arc;

use vela_engine::admin::replication::ReplicationFailureStage;

use crate::context::{ReplicatorContext, ReplicatorFailure, pause_ms};
use crate::link::RemoteBrokerAddress;
use crate::{ReplicationConnId, TargetClusterConfig};

/// Maximum number of replicators that concurrently open producers on one cluster. Repeatedly
/// failing replicators may use only half of this limit.
pub(crate) const OPENINGS_MAX: usize = 256;

/// A replicator's position in the queue of replicators that wait to open a producer on its target
/// cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProducerOpenQueueSlot {
    pub(crate) keeps_failing: bool,
    pub(crate) since: u64,
    pub(crate) slot: usize,
}

/// The service URL and listener name with which a lookup starts.
pub(crate) struct LookupServiceUrl {
    pub(crate) url: String,
    pub(crate) listener: Option<String>,
}

#[derive(Default)]
pub(crate) struct RemoteProducerOpenQueue {
    target: TargetClusterConfig,
    /// The reason why the cluster's record is invalid, if it is.
    rejection: Option<ReplicatorFailure>,
    /// The index of the service URL in use, and the connection to that URL.
    turn: usize,
    link: Option<ReplicationConnId>,
    failures: u32,
    dial_at: Option<u64>,
    /// The reason why no replicator may open a producer on this cluster, and whether the queued
    /// replicators still have to be notified of it.
    fault: Option<ReplicatorFailure>,
    is_news: bool,
    queue: BTreeSet<ProducerOpenQueueSlot>,
    opening: BTreeSet<usize>,
}

impl RemoteProducerOpenQueue {
    pub(crate) fn set_target(&mut self, target: TargetClusterConfig) {
        (self.target, self.rejection) = (target, None);
        (self.turn, self.failures) = (0, 0);
        (self.link, self.dial_at, self.fault) = (None, None, None);
    }

    pub(crate) fn reject(&mut self, why: &str) {
        self.rejection = Some(ReplicatorFailure::new(
            ReplicationFailureStage::Cluster,
            why,
        ));
    }

    pub(crate) fn enqueue(&mut self, ticket: ProducerOpenQueueSlot) {
        self.queue.insert(ticket);
    }

    /// Removes a replicator that is no longer queued or opening its producer.
    pub(crate) fn leave(&mut self, ticket: ProducerOpenQueueSlot) {
        self.queue.remove(&ticket);
        self.opening.remove(&ticket.slot);
    }

    pub(crate) fn fault(&self) -> Option<&ReplicatorFailure> {
        self.fault.as_ref()
    }

    pub(crate) fn is_unused(&self) -> bool {
        let has_record = !self.target.urls.is_empty() || self.rejection.is_some();
        !has_record && self.queue.is_empty() && self.opening.is_empty()
    }

    pub(crate) fn deadline(&self) -> Option<u64> {
        self.dial_at.filter(|_| !self.queue.is_empty())
    }

    pub(crate) fn link_ended(
        &mut self,
        link: ReplicationConnId,
        fault: &ReplicatorFailure,
        now: u64,
    ) {
        if self.link.take_if(|own| *own == link).is_some() && !self.queue.is_empty() {
            self.fail(fault.clone(), now);
        }
    }

    fn fail(&mut self, fault: ReplicatorFailure, now: u64) {
        self.turn = (self.turn + 1) % self.target.urls.len().max(1);
        self.failures = self.failures.saturating_add(1);
        self.dial_at = Some(now + pause_ms(self.failures));
        // Update the failure reason only once per rotation through the service URLs, so that
        // alternating errors are not reported as changes.
        if self.fault.is_none() || self.turn == 0 {
            self.is_news |= self.fault.as_ref() != Some(&fault);
            self.fault = Some(fault);
        }
    }

    /// Returns the reason why no replicator may open a producer on this cluster, and the indexes of
    /// the queued replicators, if the reason has changed since the last call.
    pub(crate) fn take_news(
        &mut self,
    ) -> Option<(&ReplicatorFailure, impl Iterator<Item = usize>)> {
        let is_news = std::mem::take(&mut self.is_news);
        let fault = self.fault.as_ref().filter(|_| is_news)?;
        Some((fault, self.queue.iter().map(|ticket| ticket.slot)))
    }

    /// Admits the next queued replicator to open its producer, and returns its index and the
    /// service URL to use.
    pub(crate) fn admit(
        &mut self,
        cx: &mut ReplicatorContext,
        name: &Arc<str>,
    ) -> Option<(usize, LookupServiceUrl)> {
        let next = *self.queue.first()?;
        self.dial_at.take_if(|at| *at <= cx.now);
        let limit = OPENINGS_MAX >> u32::from(next.keeps_failing);
        if self.dial_at.is_some() || self.opening.len() >= limit {
            return None;
        }
        let url = match self.reach(cx, name) {
            Ok(url) => url,
            Err(fault) => {
                self.fail(fault, cx.now);
                return None;
            }
        };
        cx.links.get(self.link?)?.peer()?;
        (self.failures, self.fault) = (0, None);
        self.queue.remove(&next);
        self.opening.insert(next.slot);
        let listener = self.target.listener.clone();
        Some((next.slot, LookupServiceUrl { url, listener }))
    }

    fn reach(
        &mut self,
        cx: &mut ReplicatorContext,
        name: &Arc<str>,
    ) -> Result<String, ReplicatorFailure> {
        let Some(url) = self.target.urls.get(self.turn) else {
            let text = format!("cluster {name} has no brokerServiceUrl configured");
            let missing = || ReplicatorFailure::new(ReplicationFailureStage::Cluster, text);
            return Err(self.rejection.clone().unwrap_or_else(missing));
        };
        let address = RemoteBrokerAddress {
            cluster: name.clone(),
            url: url.clone(),
            proxy_to: None,
            lane: None,
        };
        self.link = Some(cx.links.reach(Some(address), cx.now)?);
        Ok(url.clone())
    }
}
