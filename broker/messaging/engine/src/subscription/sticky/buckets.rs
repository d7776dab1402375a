//! Assigns the entry buckets of a scalable topic's segment to the stream consumers that share it
//! (`entryBucketDispatch`, PIP-486).
//!
//! A producer builds one batch per bucket. So a bucket is one hash slot, whatever keys an entry
//! contains, and it moves to another consumer only when its current consumer has acknowledged all
//! of its entries.

use super::{
    ConsumerIndex, FixedRangeSelector, HashSlot, HashSlotAssignmentError, HashSlotRange, LAST_SLOT,
};

/// Assigns equally long ranges of consecutive entry buckets (fixed ranges of key hashes, PIP-486)
/// to the consumers, in the order of their names.
#[derive(Default, Debug)]
pub(crate) struct EntryBucketSelector {
    /// The first key hash of each entry bucket (PIP-486), sorted. The first consumer defines the
    /// buckets.
    starts: Vec<HashSlot>,
    /// The consumers, sorted by name.
    members: Vec<(String, ConsumerIndex)>,
}

/// Returns the sorted first key hashes of the entry buckets (PIP-486). Hash 0 is not a valid hash
/// slot and is treated as 1.
fn starts(ranges: &[(i32, i32)]) -> Vec<HashSlot> {
    let start = |range: &(i32, i32)| range.0.clamp(1, LAST_SLOT.into()) as HashSlot;
    let mut starts = Vec::from_iter(ranges.iter().map(start));
    starts.sort_unstable();
    starts.dedup();
    starts
}

impl EntryBucketSelector {
    /// Returns the index of the entry bucket (PIP-486) that contains a key hash. A hash between two
    /// buckets belongs to the lower one.
    fn index(&self, hash: HashSlot) -> usize {
        let after = self.starts.partition_point(|start| *start <= hash);
        after.saturating_sub(1)
    }

    /// Returns the hash slot of the entry bucket that contains the low 16 bits of a hash.
    pub(super) fn slot(&self, hash: u32) -> HashSlot {
        let start = self.starts.get(self.index(hash as HashSlot));
        start.copied().unwrap_or(LAST_SLOT)
    }

    pub(super) fn owner(&self, slot: HashSlot) -> Option<ConsumerIndex> {
        let rank = (self.index(slot) * self.members.len()).checked_div(self.starts.len())?;
        self.members.get(rank).map(|(_, member)| *member)
    }

    pub(super) fn check(&self, ranges: &[(i32, i32)]) -> Result<(), HashSlotAssignmentError> {
        FixedRangeSelector::default().check(ranges)?;
        match self.members.is_empty() || self.starts == starts(ranges) {
            true => Ok(()),
            false => Err(HashSlotAssignmentError::OtherBuckets),
        }
    }

    /// Adds a consumer. Returns all hash slots, because any entry bucket may have moved to another
    /// consumer.
    pub(super) fn join(
        &mut self,
        member: ConsumerIndex,
        name: &str,
        ranges: &[(i32, i32)],
    ) -> Vec<HashSlotRange> {
        self.starts = starts(ranges);
        self.members.push((name.to_owned(), member));
        self.members.sort_unstable();
        vec![HashSlotRange::ALL]
    }

    pub(super) fn leave(&mut self, member: ConsumerIndex) -> Vec<HashSlotRange> {
        self.members.retain(|(_, each)| *each != member);
        vec![HashSlotRange::ALL]
    }

    pub(super) fn shares(&self) -> Vec<(HashSlotRange, ConsumerIndex)> {
        let lasts = self
            .starts
            .iter()
            .skip(1)
            .map(|next| next - 1)
            .chain([LAST_SLOT]);
        let share = |(&first, last)| Some((HashSlotRange { first, last }, self.owner(first)?));
        self.starts.iter().zip(lasts).filter_map(share).collect()
    }
}
