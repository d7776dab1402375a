//! Chooses the waiting consumer that gets output memory next, and decides who may overdraw the pool.

use super::{
    ConnectionOutputMemoryUsage, OutputMemoryWaitQueuePosition, OutputPool, PORTION,
    PerCoreConsumerKey,
};
use crate::base::keys::OutletKey;

impl OutputPool {
    /// Returns whether a waiting consumer may be able to get output memory, so that
    /// [`Self::next_woken`] should be called.
    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        !self.candidates.is_empty() && !self.is_settled
    }

    /// Returns whether a connection may take memory for one entry although the pool is full.
    ///
    /// One connection always may. A slow link can keep that memory for minutes, so others may too if
    /// their namespace holds less than their entry, which shows that it has not filled the pool.
    fn may_overdraw(&self, key: OutletKey, bytes: usize) -> bool {
        let (account, outlet) = (&self.account, &self.outlets[key]);
        let others = || self.overdrafts.iter().map(|it| &self.outlets[*it]);
        if self.overdrafts.is_empty() {
            return true;
        }
        if self.groups[outlet.namespace].held >= bytes
            || others().any(|it| it.namespace == outlet.namespace)
        {
            return false;
        }
        // One overdraft besides the first is kept for a tenant that has not filled the pool.
        let is_light = |tenant, bytes| self.groups[tenant].held < bytes;
        let is_kept = is_light(outlet.tenant, bytes)
            && others().all(|it| it.tenant != outlet.tenant)
            && !others().skip(1).any(|it| is_light(it.tenant, it.held));
        // The account sees output only after a delay, and the other cores decide in the same way.
        let overdrawn = (others().map(|it| it.held).sum::<usize>() + bytes) as u64 * self.cores;
        is_kept && account.used() < account.full_mark() + account.headroom() / 4
            || account.used() + overdrawn < account.full_mark()
                && overdrawn <= account.working_size() / 4
    }

    /// Chooses the next consumer to get output memory, and returns whether its entry must exceed
    /// the free memory of the pool (overdraw it).
    fn choose(&mut self, free: usize) -> Option<(OutputMemoryWaitQueuePosition, bool)> {
        let (mut next, mut best) = (self.candidates.first().copied(), None);
        while let Some(candidate @ (namespace, class, number, outlet)) = next {
            if !self.is_open(outlet) {
                self.candidates.remove(&candidate);
                next = self.first_candidate(namespace, class);
                continue;
            }
            let ticket = OutputMemoryWaitQueuePosition {
                outlet,
                class,
                number,
            };
            let bytes = self.waiting.get(&ticket)?.1;
            let overdraws = !self.has_room(outlet, bytes, free);
            if !overdraws || self.may_overdraw(outlet, bytes) {
                let turns = [self.outlets[outlet].tenant, namespace];
                let turns = turns.map(|group| self.groups[group].last_turn);
                let rank = (turns, number, ticket, overdraws);
                best = Some(best.map_or(rank, |best| rank.min(best)));
            }
            next = self.first_candidate(namespace, class + 1);
        }
        best.map(|(_, _, ticket, overdraws)| (ticket, overdraws))
    }

    /// Dequeues and returns the next waiting consumer that gets output memory. The caller must
    /// dispatch to it immediately.
    pub(crate) fn next_woken(&mut self) -> Option<PerCoreConsumerKey> {
        let free = self.has_work().then(|| self.report())?;
        let chosen = self.choose(free);
        self.is_settled = chosen.is_none();
        let (ticket, overdraws) = chosen?;
        let ((who, bytes), key) = (self.end_wait(ticket)?, ticket.outlet);
        let ConnectionOutputMemoryUsage {
            tenant,
            namespace,
            held,
            ..
        } = self.outlets[key];
        for group in [tenant, namespace] {
            self.groups[group].last_turn = self.next_serial();
        }
        if overdraws {
            self.release(key, held);
            self.overdrafts.push(key);
            self.add(key, held);
        }
        if bytes > 0 {
            let portion = bytes.max(PORTION.min(self.window()));
            self.add(key, portion);
            self.grant(key, ticket.number, who, portion);
            self.report();
        }
        self.nominate(key);
        Some(who)
    }
}
