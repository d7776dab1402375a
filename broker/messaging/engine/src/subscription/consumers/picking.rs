//! Picks the consumer for an entry that any consumer may receive.

use super::{Consumer, ConsumerSet, ReadyConsumerSortKey};
use crate::base::keys::ConsumerKey;

impl ConsumerSet {
    /// Picks the consumer for the next entry: round robin, `turn_size` entries at a time, within
    /// the highest priority level that has a ready consumer.
    #[inline(always)]
    pub(crate) fn pick(&mut self, turn_size: u32) -> Option<ConsumerKey> {
        let (best, _, _) = *self.ready.first()?;
        let (level, at, current) = self.turn;
        let is_ready = |it: &Consumer| it.in_ready && it.arrival == at;
        if best != level || self.turn_left == 0 || !self.find(current).is_some_and(is_ready) {
            self.turn = self.next_turn(best)?;
            self.turn_left = turn_size.max(1);
        }
        self.turn_left -= 1;
        Some(self.turn.2)
    }

    /// Returns the ready consumer of priority level `best` that follows the current one, wrapping
    /// around within that level.
    fn next_turn(&self, best: i32) -> Option<ReadyConsumerSortKey> {
        let (level, at, _) = self.turn;
        let from = if best == level {
            at.saturating_add(1)
        } else {
            0
        };
        let next = self
            .ready
            .range((best, from, ConsumerKey::default())..)
            .next();
        next.filter(|(priority, _, _)| *priority == best)
            .or_else(|| self.ready.first())
            .copied()
    }

    /// Picks the least recently picked consumer among the ready consumers of the highest priority
    /// level for which `selects` is true. Takes linear time in the number of ready consumers.
    pub(in crate::subscription) fn pick_among(
        &mut self,
        selects: impl Fn(&Consumer) -> bool,
    ) -> Option<ConsumerKey> {
        let mut ready = self
            .ready
            .iter()
            .copied()
            .filter(|it| selects(&self[it.2]))
            .peekable();
        let best = ready.peek()?.0;
        let (.., index) = ready
            .take_while(|it| it.0 == best)
            .min_by_key(|it| self[it.2].picked)?;
        self.picks += 1;
        self.consumers[index].picked = self.picks;
        Some(index)
    }

    /// Ends the current round-robin turn, so that the next entry goes to the next consumer.
    pub(crate) fn end_turn(&mut self) {
        self.turn_left = 0;
    }
}
