//! The periodic review of the memory pool for outgoing deliveries, which reclaims memory from
//! hanging storage reads and stalled clients, and the consistency check of the pool's counters.

use std::collections::BTreeSet;

use super::{ConnectionOutputMemoryUsage, OutputMemoryWaitQueuePosition, OutputPool};
use crate::base::client::ClientSessionRef;
use crate::base::keys::OutletKey;
use crate::name::TopicDomain;

/// The time between two reviews of the output memory pool while consumers wait for memory or have
/// reservations, in milliseconds.
const REVIEW_MS: u64 = 1000;

/// The result of a periodic check of the memory pool for outgoing deliveries. Both lists are empty
/// while memory is available.
#[derive(Default)]
pub(crate) struct OutputMemoryCheckResult {
    /// The sessions whose unsent output causes the memory shortage. They are closed if their
    /// clients have stopped reading.
    pub(crate) holders: Vec<ClientSessionRef>,
    /// The sessions that have waited for output memory since the last review, and get none until
    /// their clients [respond](OutputPool::answered) to a liveness probe. Otherwise each stalled
    /// client among them would delay the others by seconds.
    pub(crate) to_probe: Vec<(ClientSessionRef, OutletKey)>,
}

impl OutputPool {
    /// Returns when the next periodic check of the output memory pool ([`Self::review`]) is due, in
    /// monotonic milliseconds.
    #[inline]
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        (!self.grants.is_empty() || !self.waiting.is_empty()).then_some(self.review_at)
    }

    pub(crate) fn review(&mut self, now_ms: u64) -> OutputMemoryCheckResult {
        (self.review_at, self.is_settled) = (now_ms + REVIEW_MS, false);
        self.end_old_grants();
        let [before_last, last] = self.reviewed_serials;
        self.reviewed_serials = [last, self.serial];
        let free = self.report();
        let tickets = self.candidates.iter().map(|&(_, class, number, outlet)| {
            OutputMemoryWaitQueuePosition {
                outlet,
                class,
                number,
            }
        });
        let lacks_room = |it: &OutputMemoryWaitQueuePosition| {
            self.is_open(it.outlet)
                && self
                    .waiting
                    .get(it)
                    .is_some_and(|(_, bytes)| !self.has_room(it.outlet, *bytes, free))
        };
        let short = Vec::from_iter(tickets.filter(|it| it.number <= last).filter(lacks_room));
        let of_tenant = |outlet: &ConnectionOutputMemoryUsage| self.groups[outlet.tenant].held;
        let Some(least) = short
            .iter()
            .map(|it| of_tenant(&self.outlets[it.outlet]))
            .min()
        else {
            return OutputMemoryCheckResult::default();
        };
        let causes = |(key, it): &(OutletKey, &ConnectionOutputMemoryUsage)| {
            self.overdrafts.contains(key)
                || it.domain != TopicDomain::NonPersistent
                    && it.held > self.minimum()
                    && of_tenant(it) >= least
        };
        let holders = Vec::from_iter(self.outlets.iter().filter(causes).map(|(_, it)| it.session));
        let unprobed = short.iter().filter(|it| it.number > before_last);
        let to_probe = BTreeSet::from_iter(unprobed.map(|it| it.outlet))
            .into_iter()
            .map(|key| {
                self.outlets[key].is_silent = true;
                (self.outlets[key].session, key)
            });
        let to_probe = to_probe.collect();
        OutputMemoryCheckResult { holders, to_probe }
    }

    /// Handles a client's response to a liveness probe. The connection's consumers may have closed
    /// in the meantime.
    pub(crate) fn answered(&mut self, key: OutletKey) {
        if let Some(outlet) = self.outlets.find_mut(key) {
            outlet.is_silent = false;
            self.is_settled = false;
            self.nominate(key);
        }
    }

    fn end_old_grants(&mut self) {
        let grants = self.grants.iter_mut();
        let old =
            grants.filter_map(|(who, it)| std::mem::replace(&mut it.is_old, true).then_some(*who));
        let ended = Vec::from_iter(old)
            .into_iter()
            .filter_map(|who| self.end_grant(who));
        for key in BTreeSet::from_iter(ended.filter(|it| it.bytes > 0).map(|it| it.outlet)) {
            // The next storage reads for this connection may hang too, so reserve no output memory
            // for them. Consumers whose entries are already cached queue again.
            for (_, (_, bytes)) in self
                .waiting
                .range_mut(OutputMemoryWaitQueuePosition::from_class(key, 0))
            {
                *bytes = 0;
            }
        }
    }

    /// Checks the output memory pool's counters against the bytes that consumers have yet to be
    /// sent, and that no waiting consumer has been forgotten.
    pub(crate) fn audit(&self, consumers: usize, unwritten: usize) -> Result<(), String> {
        let sum = |of: fn(&ConnectionOutputMemoryUsage) -> usize| {
            self.outlets.values().map(of).sum::<usize>()
        };
        let granted: usize = self.grants.values().map(|it| it.bytes).sum();
        let is_forgotten = |(key, it): (OutletKey, &ConnectionOutputMemoryUsage)| {
            let first = self
                .first_waiting(key, 0)
                .filter(|_| it.held == 0 && !it.is_silent);
            first.is_some_and(|ticket| !self.candidates.contains(&self.candidate(ticket)))
                || self.overdrafts.contains(&key) && it.held == 0
        };
        let agrees = sum(|it| it.consumers as usize) == consumers
            && sum(|it| it.held) == unwritten + granted
            && sum(|it| it.held * usize::from(it.domain != TopicDomain::NonPersistent)) as u64
                == self.usage().0
            && self.groups.values().map(|it| it.held).sum::<usize>() == 2 * self.used
            && sum(|it| it.held) - self.non_persistent == self.usage().0 as usize
            && sum(|it| usize::from(it.held > 0)) == self.holders
            && sum(|it| it.queued as usize) == self.waiting.len() + self.grants.len()
            && !self.outlets.iter().any(is_forgotten);
        match agrees {
            true => Ok(()),
            false => Err(format!(
                "{consumers} consumers have {unwritten} bytes unwritten: {self:?}"
            )),
        }
    }
}
