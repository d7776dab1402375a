//! Another cluster, and the replicators that wait to open a producer there.
//!
//! Nobody is admitted while no service URL answers, so an outage costs the same for one topic as for ten thousand.

use std::collections::BTreeSet;
use std::sync::Arc;

use vela_engine::admin::replication::WaitCause;

use crate::context::{Context, Fault, pause_ms};
use crate::link::Address;
use crate::{LinkId, Target};

/// Replicators that open their producers in one cluster at a time. Others wait. Those that fail again and again get half.
pub(crate) const OPENINGS_MAX: usize = 256;

/// A place in the queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket {
    pub(crate) keeps_failing: bool,
    pub(crate) since: u64,
    pub(crate) slot: usize,
}

/// Where a lookup begins.
pub(crate) struct Service {
    pub(crate) url: String,
    pub(crate) listener: Option<String>,
}

#[derive(Default)]
pub(crate) struct Admission {
    target: Target,
    /// Why the cluster's record cannot be used.
    rejection: Option<Fault>,
    /// Which of the URLs is in use, and the link to it.
    turn: usize,
    link: Option<LinkId>,
    failures: u32,
    dial_at: Option<u64>,
    /// Why nobody is admitted, and whether the queue has yet to hear of it.
    fault: Option<Fault>,
    is_news: bool,
    queue: BTreeSet<Ticket>,
    opening: BTreeSet<usize>,
}

impl Admission {
    pub(crate) fn set_target(&mut self, target: Target) {
        (self.target, self.rejection) = (target, None);
        (self.turn, self.failures) = (0, 0);
        (self.link, self.dial_at, self.fault) = (None, None, None);
    }

    pub(crate) fn reject(&mut self, why: &str) {
        self.rejection = Some(Fault::new(WaitCause::Cluster, why));
    }

    pub(crate) fn enqueue(&mut self, ticket: Ticket) {
        self.queue.insert(ticket);
    }

    /// The holder of the ticket no longer waits or opens.
    pub(crate) fn leave(&mut self, ticket: Ticket) {
        self.queue.remove(&ticket);
        self.opening.remove(&ticket.slot);
    }

    pub(crate) fn fault(&self) -> Option<&Fault> {
        self.fault.as_ref()
    }

    pub(crate) fn is_unused(&self) -> bool {
        let has_record = !self.target.urls.is_empty() || self.rejection.is_some();
        !has_record && self.queue.is_empty() && self.opening.is_empty()
    }

    pub(crate) fn deadline(&self) -> Option<u64> {
        self.dial_at.filter(|_| !self.queue.is_empty())
    }

    pub(crate) fn link_ended(&mut self, link: LinkId, fault: &Fault, now: u64) {
        if self.link.take_if(|own| *own == link).is_some() && !self.queue.is_empty() {
            self.fail(fault.clone(), now);
        }
    }

    fn fail(&mut self, fault: Fault, now: u64) {
        self.turn = (self.turn + 1) % self.target.urls.len().max(1);
        self.failures = self.failures.saturating_add(1);
        self.dial_at = Some(now + pause_ms(self.failures));
        // Several URLs that fail in turn are no news.
        if self.fault.is_none() || self.turn == 0 {
            self.is_news |= self.fault.as_ref() != Some(&fault);
            self.fault = Some(fault);
        }
    }

    /// A new reason why nobody is admitted, with the slots that wait.
    pub(crate) fn take_news(&mut self) -> Option<(&Fault, impl Iterator<Item = usize>)> {
        let is_news = std::mem::take(&mut self.is_news);
        let fault = self.fault.as_ref().filter(|_| is_news)?;
        Some((fault, self.queue.iter().map(|ticket| ticket.slot)))
    }

    /// The next slot that may open its producer.
    pub(crate) fn admit(&mut self, cx: &mut Context, name: &Arc<str>) -> Option<(usize, Service)> {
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
        Some((next.slot, Service { url, listener }))
    }

    fn reach(&mut self, cx: &mut Context, name: &Arc<str>) -> Result<String, Fault> {
        let Some(url) = self.target.urls.get(self.turn) else {
            let text = format!("cluster {name} has no brokerServiceUrl configured");
            let missing = || Fault::new(WaitCause::Cluster, text);
            return Err(self.rejection.clone().unwrap_or_else(missing));
        };
        let address = Address {
            cluster: name.clone(),
            url: url.clone(),
            proxy_to: None,
            lane: None,
        };
        self.link = Some(cx.links.reach(Some(address), cx.now)?);
        Ok(url.clone())
    }
}
