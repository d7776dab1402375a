//! The invariants of an [`EntryTable`].

use vela_log::Position;

use super::{EntryTable, Queue};

impl EntryTable {
    /// Checks that no entry is in two states, and that the indexes agree with the held entries.
    /// `may_split` says whether selectors can split a batch.
    pub(crate) fn audit(&self, may_split: bool) -> Result<(), String> {
        self.held.audit()?;
        let is_held_whole =
            |at| (self.held.holders(at)).any(|it| !may_split || it.open == it.batch);
        for queue in [
            Queue::Parked,
            Queue::Returned,
            Queue::Due,
            Queue::Unselected,
        ] {
            for at in self.queued(queue) {
                if let Some(other) = self.queues_of(at).find(|it| *it != queue) {
                    return Err(format!("{at} is {queue:?} and {other:?}"));
                }
                if is_held_whole(at) {
                    return Err(format!("{at} is {queue:?} and held"));
                }
            }
        }
        if let Some(keys) = self.keys() {
            keys.audit(self.held.pending_entries())?;
        }
        if let Some(chunks) = self.chunks() {
            chunks.audit(|at| self.held.get(at).is_some())?;
        }
        // After a transaction abort, a delayed entry is also returned until dispatch has read its
        // delivery time.
        self.delayed.audit(|at: Position| {
            self.held.get(at).is_some() || self.queue_of(at) == Some(Queue::Parked)
        })
    }
}
