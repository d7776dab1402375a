//! Auto-split hash ranges: a new consumer gets half of the largest range.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::{ConsumerIndex, HashSlot, HashSlotAssignmentError, HashSlotRange, LAST_SLOT};

/// The end of the last hash range: one more than the largest hash slot, so that halves come out
/// even.
const END: u32 = LAST_SLOT as u32 + 1;

/// Assigns hash ranges by splitting the largest in half. A join or leave takes logarithmic time.
#[derive(Default, Debug)]
pub(crate) struct AutoSplitRangeSelector {
    /// The consumer of each range, keyed by the range's end. Each range begins after the previous
    /// one.
    ends: BTreeMap<u32, ConsumerIndex>,
    of: BTreeMap<ConsumerIndex, u32>,
    /// The (size, end) of each range, largest first, then lowest first.
    sizes: BTreeSet<(Reverse<u32>, u32)>,
}

impl AutoSplitRangeSelector {
    pub(super) fn owner(&self, slot: HashSlot) -> Option<ConsumerIndex> {
        self.ends
            .range(u32::from(slot)..)
            .next()
            .map(|(_, member)| *member)
    }

    /// Returns the end of the range that precedes the range ending at `end`.
    fn start(&self, end: u32) -> u32 {
        self.ends
            .range(..end)
            .next_back()
            .map_or(0, |(before, _)| *before)
    }

    /// Checks that a hash range can still be halved for a new consumer.
    ///
    /// # Errors
    /// All ranges have one slot.
    pub(super) fn check(&self) -> Result<(), HashSlotAssignmentError> {
        match self.sizes.first() {
            Some((Reverse(0..=1), _)) => Err(HashSlotAssignmentError::Full {
                consumers: self.of.len(),
            }),
            _ => Ok(()),
        }
    }

    /// Adds a consumer. Returns the hash slots that it now owns: none if there is no range left to
    /// halve.
    pub(super) fn join(&mut self, member: ConsumerIndex) -> Vec<HashSlotRange> {
        self.leave(member);
        let Some((Reverse(size), end)) = self.sizes.first().copied() else {
            self.insert(0, END, member);
            return vec![HashSlotRange::ALL];
        };
        if size <= 1 {
            return Vec::new();
        }
        let start = end - size;
        let middle = end - size / 2;
        self.sizes.remove(&(Reverse(size), end));
        self.sizes.insert((Reverse(end - middle), end));
        self.insert(start, middle, member);
        between(start, middle)
    }

    /// Removes a consumer. Returns the hash slots that it owned.
    pub(super) fn leave(&mut self, member: ConsumerIndex) -> Vec<HashSlotRange> {
        let Some(end) = self.of.remove(&member) else {
            return Vec::new();
        };
        let start = self.start(end);
        self.ends.remove(&end);
        self.sizes.remove(&(Reverse(end - start), end));
        if let Some(heir_end) = self.ends.range(end..).next().map(|(end, _)| *end) {
            // The next range takes over the freed range.
            self.sizes.remove(&(Reverse(heir_end - end), heir_end));
            self.sizes.insert((Reverse(heir_end - start), heir_end));
        } else if let Some((before, heir)) = self.ends.pop_last() {
            // The freed range was the last one: the previous range extends to the end.
            let first = self.start(before);
            self.sizes.remove(&(Reverse(before - first), before));
            self.insert(first, end, heir);
        }
        between(start, end)
    }

    fn insert(&mut self, start: u32, end: u32, member: ConsumerIndex) {
        self.ends.insert(end, member);
        self.of.insert(member, end);
        self.sizes.insert((Reverse(end - start), end));
    }

    /// All hash slot ranges with their consumers, in order.
    pub(super) fn shares(&self) -> Vec<(HashSlotRange, ConsumerIndex)> {
        let mut start = 0;
        let mut shares = Vec::new();
        for (end, member) in &self.ends {
            shares.extend(
                between(start, *end)
                    .into_iter()
                    .map(|slots| (slots, *member)),
            );
            start = *end;
        }
        shares
    }
}

/// The hash slots after `start`, up to and including `end`.
fn between(start: u32, end: u32) -> Vec<HashSlotRange> {
    let slot = |at: u32| HashSlot::try_from(at).unwrap_or(LAST_SLOT);
    if start >= u32::from(LAST_SLOT) {
        return Vec::new();
    }
    HashSlotRange::new(slot(start + 1), slot(end))
        .into_iter()
        .collect()
}
