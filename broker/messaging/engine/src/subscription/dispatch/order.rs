//! The order in which a dispatch pass takes its entries.

use vela_log::Position;

use super::{DispatchContext, DispatchedEntrySource};
use crate::compaction::CompactedView;
use crate::subscription::selection;

impl DispatchContext<'_, '_> {
    /// Returns the next entry to dispatch: first entries that were waiting for a particular
    /// consumer and can be delivered now; then the others [in order](Self::in_order).
    #[inline(always)]
    pub(super) fn next<const SELECTS: bool>(
        &mut self,
    ) -> Option<(Position, DispatchedEntrySource)> {
        if SELECTS {
            self.overtakes = false;
        }
        // A returned entry must first join the line of its key, which is unknown until it is read.
        if let Some(position) = self.aside()
            && (self.sub.entries.keys().is_none() || self.returned().is_none())
        {
            return Some((position, DispatchedEntrySource::Aside));
        }
        let unblocks = !self.sub.blocked && !self.sub.stopped && self.sub.entries.may_read_new();
        match SELECTS && unblocks {
            true => self.next_selected(),
            false => self.in_order(unblocks, None),
        }
    }

    /// Serves the consumers that are furthest behind and those that are furthest ahead in turns. So
    /// catching up delays no new entry of another consumer, and groups that catch up together meet
    /// and then share their reads.
    fn next_selected(&mut self) -> Option<(Position, DispatchedEntrySource)> {
        loop {
            let Some(heads) = selection::heads(self.sub, self.log.state) else {
                return self.in_order(true, None);
            };
            let is_oldest = self.sub.selection.as_mut()?.alternate();
            self.overtakes = self.only_overtakes.unwrap_or(!is_oldest);
            let head = match self.overtakes {
                true => heads.newest,
                false => heads.oldest,
            };
            if !self.sub.acks(self.log.state).is_acked(head) {
                let goes_first = !(self.overtakes && heads.has_idle);
                let next = self.in_order(true, goes_first.then_some(head));
                return next.or(Some((head, DispatchedEntrySource::Queued)));
            }
            self.taken(head, DispatchedEntrySource::Queued);
        }
    }

    /// Returns whether the pass goes on although an entry must be read from storage. If the entry is
    /// queued, the pass continues at the other end of the queue.
    pub(super) fn evades(&mut self, source: DispatchedEntrySource) -> bool {
        source == DispatchedEntrySource::Queued
            && self.only_overtakes.replace(!self.overtakes).is_none()
    }

    /// Returns the first of the redelivered entries, the due delayed entries and the entry `queued`
    /// by message selectors, in log order; then new entries.
    #[inline(always)]
    fn in_order(
        &mut self,
        unblocks: bool,
        queued: Option<Position>,
    ) -> Option<(Position, DispatchedEntrySource)> {
        let due = if unblocks { self.due() } else { None };
        if let Some(queued) = queued
            && due
                .into_iter()
                .chain(self.sub.entries.first_returned())
                .all(|it| queued < it)
        {
            return Some((queued, DispatchedEntrySource::Queued));
        }
        if let Some(position) = self
            .returned()
            .filter(|it| due.is_none_or(|due| *it <= due))
        {
            return Some((position, DispatchedEntrySource::Replay));
        }
        if let Some(due) = due {
            return Some((due, DispatchedEntrySource::Due));
        }
        if let Some(queued) = queued {
            return Some((queued, DispatchedEntrySource::Queued));
        }
        if !unblocks || self.sub.entries.delayed.holds_new() {
            return None;
        }
        if let Some(view) = self.log.view
            && self.sub.reads_compacted()
        {
            if self.sub.read < view.horizon {
                return self.next_compacted(view);
            }
            self.sub.pass_deferred(self.log.state);
        }
        Some((self.next_new()?, DispatchedEntrySource::New))
    }

    /// Returns the next entry that has never been read. The cursor is consulted only once per range
    /// of consecutive unacknowledged entries.
    #[inline(always)]
    fn next_new(&mut self) -> Option<Position> {
        let read = self.sub.read;
        let within = |end: Position| read.ledger == end.ledger && read.entry < end.entry;
        if self.untouched.is_some_and(within) {
            return Some(Position::new(read.ledger, read.entry + 1));
        }
        if read >= self.log.confirmed {
            return None;
        }
        let (acks, ledgers) = (self.sub.acks(self.log.state), &self.log.state.ledgers);
        let next = acks.next_unacked(ledgers, read)?;
        let end = self.log.confirmed.min(self.sub.memory.reads_through());
        let next = Some(next).filter(|next| *next <= end)?;
        let end = end.min(ledgers.last_of(next.ledger)?);
        self.untouched = Some(acks.untouched_through(next).min(end));
        Some(next)
    }

    /// The next entry of the compacted view. After the last one, the compaction horizon is passed
    /// as if it were acknowledged.
    #[cold]
    fn next_compacted(
        &mut self,
        view: &CompactedView,
    ) -> Option<(Position, DispatchedEntrySource)> {
        let position;
        (position, self.compacted) = match self.sub.next_compacted(self.log, view) {
            Ok(Some((entry, open))) => (entry.position, open.then_some(entry)),
            Ok(None) => (view.horizon, None),
            Err(why) => return self.wait(why),
        };
        Some((position, DispatchedEntrySource::Compacted))
    }

    #[inline(always)]
    fn returned(&mut self) -> Option<Position> {
        loop {
            let position = self.sub.entries.first_returned()?;
            if !self.sub.acks(self.log.state).is_acked(position) {
                return Some(position);
            }
            self.sub.entries.dequeue(position);
        }
    }

    #[inline(always)]
    fn due(&mut self) -> Option<Position> {
        while let Some(position) = self.sub.entries.delayed.first_due() {
            if !self.sub.acks(self.log.state).is_acked(position) {
                return (!self.sub.memory.holds_due()).then_some(position);
            }
            self.sub.entries.dequeue(position);
        }
        None
    }

    /// Returns the first entry that was waiting (parked) for a particular consumer and can be
    /// delivered now.
    #[inline(always)]
    fn aside(&mut self) -> Option<Position> {
        loop {
            let position = self.sub.entries.next_parked(&self.sub.consumers)?;
            if !self.sub.acks(self.log.state).is_acked(position) {
                return Some(position);
            }
            self.sub.entries.dequeue(position);
        }
    }

    #[inline(always)]
    pub(super) fn taken(&mut self, position: Position, source: DispatchedEntrySource) {
        match source {
            DispatchedEntrySource::Aside
            | DispatchedEntrySource::Replay
            | DispatchedEntrySource::Queued
            | DispatchedEntrySource::Due => _ = self.sub.entries.dequeue(position),
            DispatchedEntrySource::New | DispatchedEntrySource::Compacted => {
                self.sub.read = position
            }
        }
    }
}
