//! Batches that are pending at several consumers, each of which received the messages that match
//! its selector. One consumer is recorded with the entry's pending ack and the others are listed
//! separately, so subscriptions without selectors pay nothing.

use std::collections::btree_map::Entry;

use vela_log::Position;

use super::{PendingAckBitmask, PendingAckEntry, PendingAcks, locate, positions_of};
use crate::base::keys::ConsumerKey;

impl PendingAcks {
    pub(crate) fn holders(&self, at: Position) -> impl Iterator<Item = &PendingAckEntry> {
        self.get(at)
            .into_iter()
            .chain(self.further.get(&at).into_iter().flatten())
    }

    pub(crate) fn held_by(&self, at: Position, owner: ConsumerKey) -> Option<&PendingAckEntry> {
        self.holders(at).find(|held| held.owner == owner)
    }

    /// Records that a further consumer holds `open` messages of a pending batch, and returns that
    /// consumer's number of unacknowledged messages.
    #[cold]
    pub(in super::super) fn add_holder(
        &mut self,
        at: Position,
        owner: ConsumerKey,
        open: u32,
    ) -> Option<u64> {
        let held = PendingAckEntry {
            owner,
            open,
            ..*self.get(at)?
        };
        self.further.entry(at).or_default().push(held);
        let (first, bit) = locate(at);
        Some(self.shares.add(owner, first, bit, open.into()))
    }

    /// Reduces the unacknowledged messages of an entry, like [`Self::shrink`], for one of the
    /// several consumers that hold parts of it.
    pub(in super::super) fn shrink_of(
        &mut self,
        at: Position,
        owner: ConsumerKey,
        open: u32,
    ) -> Option<(PendingAckEntry, u32)> {
        self.move_to_page(at, owner);
        self.get(at).filter(|held| held.owner == owner)?;
        self.shrink(at, open)
    }

    /// Of the consumers that hold parts of a batch, makes `owner` the one that is recorded in
    /// `pages`, by swapping it with the current one.
    pub(super) fn move_to_page(&mut self, at: Position, owner: ConsumerKey) {
        let (first, bit) = locate(at);
        if let Some(further) = self
            .further
            .get_mut(&at)
            .into_iter()
            .flatten()
            .find(|held| held.owner == owner)
            && let Some(page) = self.pages.get_mut(&first)
            && let index = page.index(bit)
            && let Some(held) = page.held.get_mut(index)
        {
            std::mem::swap(further, held);
        }
    }

    /// For each entry `removed` from a page of pending acks, moves one of the other consumers that
    /// hold part of it, if any, into the page.
    #[cold]
    pub(super) fn refill_page(&mut self, first: Position, removed: PendingAckBitmask) {
        for at in positions_of(first, removed) {
            if let Entry::Occupied(mut further) = self.further.entry(at)
                && let Some(held) = further.get_mut().pop()
            {
                let page = self.pages.entry(first).or_default();
                let bit = locate(at).1;
                page.held.insert(page.index(bit), held);
                page.mask |= bit;
                if further.get().is_empty() {
                    further.remove();
                }
            }
        }
    }

    pub(super) fn take_further_through(&mut self, last: Position) -> Vec<PendingAckEntry> {
        let mut taken = Vec::new();
        while let Some(further) = self.further.first_entry().filter(|it| *it.key() <= last) {
            let (first, bit) = locate(*further.key());
            for held in further.remove() {
                self.shares.remove(held.owner, first, bit, held.open.into());
                taken.push(held);
            }
        }
        taken
    }
}
