//! Pending acks: which consumer holds which entry, and how many of its messages are unacknowledged.
//!
//! Consecutive entries are usually delivered and acknowledged together, so they are kept in *pages*
//! of 64 consecutive positions. Such a sequence takes one lookup for each page, and a page takes
//! memory only for the entries that it has.

mod holders;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::base::keys::{ConsumerKey, SlabKey};
use crate::subscription::memory::POSITION_BYTES;
use crate::subscription::permits::Permits;
use crate::subscription::sticky::HashSlot;
use vela_base::invariant::{broken, subtract};
use vela_log::Position;

/// Number of consecutive positions in a page of pending acks, equal to the number of bits in a
/// [`PendingAckBitmask`].
const PAGE: i64 = 64;

/// Memory overhead of a page of pending acks (64 consecutive positions) in bytes, excluding its
/// entries.
const PAGE_BYTES: usize = 128;

/// A bit set of the entries in a page of 64 consecutive positions; the lowest bit is the first
/// entry.
type PendingAckBitmask = u64;

/// Returns the first position of the page that contains `position`, and the entry's bit within that
/// page.
fn locate(position: Position) -> (Position, PendingAckBitmask) {
    let first = Position::new(position.ledger, position.entry & !(PAGE - 1));
    (first, 1 << (position.entry & (PAGE - 1)))
}

/// Returns the lowest set bit of `mask`, or 0 if there is none.
#[inline]
fn lowest_bit(mask: PendingAckBitmask) -> PendingAckBitmask {
    mask & mask.wrapping_neg()
}

/// Returns the positions of the bits in `mask` for the page that starts at `first`. The mask must
/// not be zero.
fn positions_of(first: Position, mask: PendingAckBitmask) -> impl Iterator<Item = Position> {
    let rest = |mask: &PendingAckBitmask| Some(mask & (mask - 1)).filter(|rest| *rest != 0);
    std::iter::successors(Some(mask), rest).map(move |mask| {
        Position::new(first.ledger, first.entry + i64::from(mask.trailing_zeros()))
    })
}

/// An entry that was delivered to a consumer and is not fully acknowledged.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) struct PendingAckEntry {
    pub(crate) owner: ConsumerKey,
    /// The number of unacknowledged messages of the entry.
    pub(crate) open: u32,
    /// The total number of messages in the entry.
    pub(crate) batch: u32,
    /// The hash slot of the entry's key on a Key_Shared subscription, otherwise 0.
    pub(crate) slot: HashSlot,
}

/// The reason why all of a consumer's pending entries are [requeued](crate::subscription::recall).
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum PendingAckRequeueReason {
    /// The consumer has left.
    Left,
    /// The consumer has requested redelivery.
    Requested,
}

#[derive(Default, Debug)]
struct PendingAckPage {
    mask: PendingAckBitmask,
    /// One pending entry for each set bit of `mask`, in order.
    held: Vec<PendingAckEntry>,
}

impl PendingAckPage {
    /// The index in `held` of the pending entry that `bit` stands for.
    fn index(&self, bit: PendingAckBitmask) -> usize {
        (self.mask & (bit - 1)).count_ones() as usize
    }

    fn get(&self, bit: PendingAckBitmask) -> Option<&PendingAckEntry> {
        self.held
            .get(self.index(bit))
            .filter(|_| self.mask & bit != 0)
    }

    /// Removes the page's entries that are in `wanted`, and calls `each` with each entry and its
    /// bit, in order.
    #[inline]
    fn take(
        &mut self,
        wanted: PendingAckBitmask,
        mut each: impl FnMut(PendingAckBitmask, PendingAckEntry),
    ) {
        // Consecutive pending entries are removed together, without visiting the other entries.
        let mut left = self.mask & wanted;
        while left != 0 {
            let start = self.index(lowest_bit(left));
            let later_kept = self.mask & !wanted & !(lowest_bit(left) - 1);
            let mut bits = left & lowest_bit(later_kept).wrapping_sub(1);
            (left, self.mask) = (left ^ bits, self.mask ^ bits);
            for held in self.held.drain(start..start + bits.count_ones() as usize) {
                each(lowest_bit(bits), held);
                bits &= bits - 1;
            }
        }
        if self.mask != 0 && self.held.capacity() > 8 * self.held.len() {
            self.held.shrink_to(2 * self.held.len());
        }
    }
}

/// The pending entries of one consumer.
#[derive(Default, PartialEq, Debug)]
struct ConsumerPendingAcks {
    pages: BTreeMap<Position, PendingAckBitmask>,
    /// The number of unacknowledged messages. A single entry may claim `i32::MAX` messages, so 32
    /// bits are not enough.
    unacked: u64,
}

#[derive(Default, Debug)]
struct ConsumerPendingAckMap {
    /// Indexed by the slot of the consumer's key. Slots are reused, so they are dense.
    by_owner: Vec<ConsumerPendingAcks>,
    /// The number of consumers that have pending entries.
    owners: usize,
    unacked: u64,
}

impl ConsumerPendingAckMap {
    /// Returns a consumer's pending entries, or `None` if it has none.
    fn get(&self, owner: ConsumerKey) -> Option<&ConsumerPendingAcks> {
        let share = self.by_owner.get(owner.slot());
        share.filter(|share| !share.pages.is_empty())
    }

    /// Returns the pending entries of each consumer that has any, with the consumer's slot.
    fn iter(&self) -> impl Iterator<Item = (usize, &ConsumerPendingAcks)> {
        let shares = self.by_owner.iter().enumerate();
        shares.filter(|(_, share)| **share != ConsumerPendingAcks::default())
    }

    /// Adds an entry to a consumer's pending entries. Returns the consumer's new number of
    /// unacknowledged messages.
    #[inline(always)]
    fn add(
        &mut self,
        owner: ConsumerKey,
        page: Position,
        bit: PendingAckBitmask,
        messages: u64,
    ) -> u64 {
        if self.by_owner.len() <= owner.slot() {
            self.by_owner
                .resize_with(owner.slot() + 1, Default::default);
        }
        let Some(share) = self.by_owner.get_mut(owner.slot()) else {
            unreachable!("the slot was just added");
        };
        match share.pages.last_entry() {
            Some(mut last) if *last.key() == page => *last.get_mut() |= bit,
            last => {
                self.owners += usize::from(last.is_none());
                *share.pages.entry(page).or_default() |= bit;
            }
        }
        share.unacked += messages;
        self.unacked += messages;
        share.unacked
    }

    /// Subtracts `messages` from a consumer's unacknowledged count, and removes the entries in
    /// `mask` from its pending entries.
    fn remove(
        &mut self,
        owner: ConsumerKey,
        page: Position,
        mask: PendingAckBitmask,
        messages: u64,
    ) {
        let share = self.by_owner.get_mut(owner.slot());
        let Some(share) = share.filter(|share| !share.pages.is_empty()) else {
            return broken!("{owner:?} holds entries after {page} and has no share");
        };
        subtract!(share.unacked, messages, "pending acks of a consumer");
        subtract!(self.unacked, messages, "pending acks");
        if let Entry::Occupied(mut entries) = share.pages.entry(page) {
            *entries.get_mut() &= !mask;
            if *entries.get() == 0 {
                entries.remove();
            }
        }
        if share.pages.is_empty() {
            // An empty B-tree still holds its root node.
            *share = ConsumerPendingAcks::default();
            subtract!(self.owners, 1, "consumers with pending acks");
        }
    }
}

/// The entries of a subscription that are delivered but not acknowledged. An entry has several
/// [holders] only if consumers use message selectors.
///
/// The size is bounded by the per-subscription and per-consumer limits on unacknowledged messages.
#[derive(Default, Debug)]
pub(crate) struct PendingAcks {
    /// The pending entries in pages of 64 consecutive positions, keyed by each page's first
    /// position. No page is empty.
    pages: BTreeMap<Position, PendingAckPage>,
    /// For batches that message selectors have split among consumers: the consumers that hold a
    /// part, besides the one recorded in `pages`. No list is empty.
    further: BTreeMap<Position, Vec<PendingAckEntry>>,
    shares: ConsumerPendingAckMap,
    /// The consumers whose pending entries are being requeued, with the reason.
    recalls: BTreeMap<ConsumerKey, PendingAckRequeueReason>,
}

impl PendingAcks {
    /// Records an entry as pending at a consumer, and returns the consumer's new number of
    /// unacknowledged messages. Returns `None` and changes nothing if the entry is already pending.
    #[inline(always)]
    pub(super) fn admit(
        &mut self,
        position: Position,
        owner: ConsumerKey,
        permits: Permits,
        batch: u32,
        slot: HashSlot,
    ) -> Option<u64> {
        let (first, bit) = locate(position);
        let page = match self.pages.last_entry() {
            Some(last) if *last.key() == first => last.into_mut(),
            last => {
                // A full previous page suggests a long sequence of consecutive entries, so
                // preallocate the next page.
                let full = last.is_some_and(|last| last.get().mask == PendingAckBitmask::MAX);
                self.pages.entry(first).or_insert_with(|| PendingAckPage {
                    mask: 0,
                    held: Vec::with_capacity(if full { PAGE as usize } else { 0 }),
                })
            }
        };
        if page.mask & bit != 0 {
            return None;
        }
        let open = permits.get();
        let held = PendingAckEntry {
            owner,
            open,
            batch,
            slot,
        };
        match bit > page.mask {
            true => page.held.push(held),
            false => page.held.insert(page.index(bit), held),
        }
        page.mask |= bit;
        Some(self.shares.add(owner, first, bit, open.into()))
    }

    pub(crate) fn get(&self, position: Position) -> Option<&PendingAckEntry> {
        let (first, bit) = locate(position);
        self.pages.get(&first)?.get(bit)
    }

    pub(crate) fn pending_entries(&self) -> impl Iterator<Item = &PendingAckEntry> {
        self.pages.values().flat_map(|page| &page.held)
    }

    /// The pending entries, in order.
    pub(crate) fn positions(&self) -> impl Iterator<Item = Position> {
        self.pages
            .iter()
            .flat_map(|(first, page)| positions_of(*first, page.mask))
    }

    /// Returns the oldest `count` entries that are pending at a consumer.
    pub(crate) fn oldest_of(&self, owner: ConsumerKey, count: usize) -> Vec<Position> {
        let pages = self.shares.get(owner).into_iter().flat_map(|it| &it.pages);
        pages
            .flat_map(|(first, mask)| positions_of(*first, *mask))
            .take(count)
            .collect()
    }

    /// Leaves at most `open` messages of an entry unacknowledged, and removes it at 0. Returns its record and the
    /// number of messages that this freed.
    pub(super) fn shrink(
        &mut self,
        position: Position,
        open: u32,
    ) -> Option<(PendingAckEntry, u32)> {
        let (first, bit) = locate(position);
        let page = self.pages.get_mut(&first)?;
        let mut held = *page.get(bit)?;
        let freed = held.open.saturating_sub(open);
        held.open -= freed;
        if held.open == 0 {
            self.take_of_page(first, bit, |_, _| {});
        } else {
            let index = page.index(bit);
            *page.held.get_mut(index)? = held;
            self.shares.remove(held.owner, first, 0, freed.into());
        }
        Some((held, freed))
    }

    /// Removes an entry, if `owner` holds it.
    pub(super) fn take(
        &mut self,
        position: Position,
        owner: ConsumerKey,
    ) -> Option<PendingAckEntry> {
        let held = *self.held_by(position, owner)?;
        self.shrink_of(position, owner, 0);
        Some(held)
    }

    /// Removes the entries from `first` to `last` of one ledger, and hands them to `each` in order.
    pub(super) fn take_run(
        &mut self,
        first: Position,
        last: Position,
        mut each: impl FnMut(Position, PendingAckEntry),
    ) {
        let ((from, from_bit), (to, to_bit)) = (locate(first), locate(last));
        for entry in (from.entry..=to.entry).step_by(PAGE as usize) {
            let mut wanted = PendingAckBitmask::MAX;
            if entry == from.entry {
                wanted &= !(from_bit - 1);
            }
            if entry == to.entry {
                wanted &= to_bit | (to_bit - 1);
            }
            self.take_of_page(Position::new(from.ledger, entry), wanted, &mut each);
        }
    }

    /// Marks all of a consumer's pending entries to be requeued.
    pub(super) fn recall(&mut self, owner: ConsumerKey, why: PendingAckRequeueReason) {
        if self.unacked_of(owner) > 0 {
            self.recalls.entry(owner).or_insert(why);
        }
    }

    #[inline]
    pub(crate) fn has_recalls(&self) -> bool {
        !self.recalls.is_empty()
    }

    pub(super) fn first_recall(&self) -> Option<(ConsumerKey, PendingAckRequeueReason)> {
        self.recalls
            .iter()
            .next()
            .map(|(owner, why)| (*owner, *why))
    }

    /// Removes a consumer's oldest `count` entries, rounded up to whole pages, and returns them in
    /// order. Removing the consumer's last entry completes its recall (the requeuing of all its
    /// entries).
    pub(super) fn take_oldest(
        &mut self,
        owner: ConsumerKey,
        count: usize,
    ) -> Vec<(Position, PendingAckEntry)> {
        let mut taken = Vec::new();
        while let Some(share) = self.shares.get(owner)
            && let Some((&first, &mask)) = share.pages.first_key_value()
        {
            if taken.len() >= count {
                return taken;
            }
            if !self.further.is_empty() {
                positions_of(first, mask).for_each(|position| self.move_to_page(position, owner));
            }
            self.take_of_page(first, mask, |position, held| taken.push((position, held)));
        }
        self.recalls.remove(&owner);
        taken
    }

    /// Removes all entries up to and including `to`.
    pub(super) fn take_through(&mut self, to: Position) -> Vec<PendingAckEntry> {
        let (last, bit) = locate(to);
        let mut taken = self.take_further_through(to);
        while let Some((&first, _)) = self.pages.range(..last).next() {
            self.take_of_page(first, PendingAckBitmask::MAX, |_, held| taken.push(held));
        }
        self.take_of_page(last, bit | (bit - 1), |_, held| taken.push(held));
        taken
    }

    /// Removes the pending entries in `wanted` from one page of 64 consecutive positions, and calls
    /// `each` for them in order.
    fn take_of_page(
        &mut self,
        first: Position,
        wanted: PendingAckBitmask,
        mut each: impl FnMut(Position, PendingAckEntry),
    ) {
        let Entry::Occupied(mut page) = self.pages.entry(first) else {
            return;
        };
        // Update the per-consumer counts once for each sequence of entries with the same consumer.
        let mut run: Option<(ConsumerKey, PendingAckBitmask, u64)> = None;
        page.get_mut().take(wanted, |bit, held| {
            if let Some((owner, mask, messages)) = run.take_if(|run| run.0 != held.owner) {
                self.shares.remove(owner, first, mask, messages);
            }
            let (_, mask, messages) = run.get_or_insert((held.owner, 0, 0));
            *mask |= bit;
            *messages += u64::from(held.open);
            let entry = first.entry + i64::from(bit.trailing_zeros());
            each(Position::new(first.ledger, entry), held);
        });
        if let Some((owner, mask, messages)) = run {
            self.shares.remove(owner, first, mask, messages);
        }
        if page.get().mask == 0 {
            page.remove();
        }
        if !self.further.is_empty() {
            self.refill_page(first, wanted);
        }
    }

    /// Returns the number of pending entries at or after `first`.
    pub(crate) fn entries_from(&self, first: Position) -> usize {
        let (start, bit) = locate(first);
        let all: usize = self
            .pages
            .range(start..)
            .map(|(_, page)| page.held.len())
            .sum();
        all - self.pages.get(&start).map_or(0, |page| page.index(bit))
    }

    /// Returns the number of unacknowledged messages of a consumer.
    pub(crate) fn unacked_of(&self, owner: ConsumerKey) -> u64 {
        let share = self.shares.get(owner);
        share.map_or(0, |share| share.unacked)
    }

    /// Returns the number of unacknowledged messages of all consumers.
    pub(crate) fn unacked(&self) -> u64 {
        self.shares.unacked
    }

    /// Returns whether any entry has ever been pending. The first entry allocates the B-tree and
    /// the list of consumers, which then stay allocated.
    pub(crate) fn is_allocated(&self) -> bool {
        self.shares.by_owner.capacity() > 0
    }

    /// Estimates the memory of the pending acks in bytes, from existing counters. The estimate is
    /// too high for scattered batches. Additional consumers that hold part of a batch are accounted
    /// with the selector state instead.
    pub(super) fn bytes(&self) -> usize {
        let pages = self.pages.len();
        let entries = (pages * PAGE as usize).min(self.unacked() as usize);
        let masks = entries.min(pages * self.shares.owners);
        pages * PAGE_BYTES + entries * size_of::<PendingAckEntry>() + masks * POSITION_BYTES
    }

    pub(super) fn clear(&mut self) {
        *self = PendingAcks::default();
    }

    /// Checks that the pending entries and the per-consumer counts are consistent.
    pub(super) fn audit(&self) -> Result<(), String> {
        let mut shares = ConsumerPendingAckMap::default();
        for (first, page) in &self.pages {
            if page.mask == 0 || page.mask.count_ones() as usize != page.held.len() {
                return Err(format!("the page at {first} is {page:?}"));
            }
            let bits = (0..PAGE).map(|n| 1 << n).filter(|bit| page.mask & bit != 0);
            for (bit, held) in bits.zip(&page.held) {
                if held.open == 0 || held.open > held.batch {
                    return Err(format!("{held:?} is held"));
                }
                shares.add(held.owner, *first, bit, held.open.into());
            }
        }
        for (at, holders) in &self.further {
            if holders.is_empty() || self.get(*at).is_none() {
                return Err(format!("the further holders of {at} are {holders:?}"));
            }
            let (first, bit) = locate(*at);
            holders
                .iter()
                .for_each(|held| _ = shares.add(held.owner, first, bit, held.open.into()));
        }
        if !shares.iter().eq(self.shares.iter())
            || (shares.owners, shares.unacked) != (self.shares.owners, self.shares.unacked)
        {
            return Err(format!(
                "pending acks by entry are {shares:?}, by consumer {:?}",
                self.shares
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
