//! Hash ranges that the consumers choose themselves (Key_Shared mode STICKY).

use std::collections::BTreeMap;

use super::{ConsumerIndex, HashSlot, HashSlotAssignmentError, HashSlotRange, LAST_SLOT};

/// Maximum number of hash ranges per consumer: far more than anyone configures by hand, yet cheap
/// to store.
pub(super) const MAX_RANGES: usize = 4096;

/// Non-overlapping hash ranges and their consumers. A join or leave takes logarithmic time per
/// range.
#[derive(Default, Debug)]
pub(crate) struct FixedRangeSelector {
    /// The last hash and the consumer of each range, keyed by its first hash.
    ranges: BTreeMap<i32, (i32, ConsumerIndex)>,
    of: BTreeMap<ConsumerIndex, Vec<i32>>,
}

impl FixedRangeSelector {
    /// The consumer that owns a hash slot; `None` if no consumer asked for it.
    pub(crate) fn owner(&self, slot: HashSlot) -> Option<ConsumerIndex> {
        let slot = i32::from(slot);
        let (_, (last, member)) = self.ranges.range(..=slot).next_back()?;
        (slot <= *last).then_some(*member)
    }

    /// Checks that a consumer can be given these hash ranges.
    ///
    /// # Errors
    /// There are no ranges or too many, a range ends before it begins, or a range overlaps another.
    pub(crate) fn check(&self, ranges: &[(i32, i32)]) -> Result<(), HashSlotAssignmentError> {
        if ranges.is_empty() {
            return Err(HashSlotAssignmentError::NoRanges);
        }
        if ranges.len() > MAX_RANGES {
            return Err(HashSlotAssignmentError::TooMany {
                ranges: ranges.len(),
            });
        }
        let mut own: Vec<(i32, i32)> = ranges.to_vec();
        own.sort_unstable();
        for (first, last) in &own {
            if first > last {
                return Err(HashSlotAssignmentError::Backwards {
                    first: *first,
                    last: *last,
                });
            }
        }
        for (left, right) in own.iter().zip(own.iter().skip(1)) {
            if right.0 <= left.1 {
                return Err(HashSlotAssignmentError::Overlapping {
                    left: *left,
                    right: *right,
                });
            }
        }
        for (first, last) in own {
            // Only the last range that begins before this one ends has to be checked for an overlap.
            if let Some((start, (end, holder))) = self.ranges.range(..=last).next_back()
                && *end >= first
            {
                return Err(HashSlotAssignmentError::Taken {
                    asked: (first, last),
                    held: (*start, *end),
                    holder: *holder,
                });
            }
        }
        Ok(())
    }

    /// Adds a consumer whose ranges were [checked](FixedRangeSelector::check). Returns the slots that it now owns.
    pub(crate) fn join(
        &mut self,
        member: ConsumerIndex,
        ranges: &[(i32, i32)],
    ) -> Vec<HashSlotRange> {
        self.leave(member);
        for (first, last) in ranges {
            self.ranges.insert(*first, (*last, member));
        }
        self.of
            .insert(member, ranges.iter().map(|(first, _)| *first).collect());
        ranges.iter().filter_map(|range| slots(*range)).collect()
    }

    /// Removes a consumer. Returns the hash slots that it owned.
    pub(super) fn leave(&mut self, member: ConsumerIndex) -> Vec<HashSlotRange> {
        let mut moved = Vec::new();
        for first in self.of.remove(&member).unwrap_or_default() {
            if let Some((last, _)) = self.ranges.remove(&first) {
                moved.extend(slots((first, last)));
            }
        }
        moved
    }

    /// The hash slot ranges that have an owner, in order. Ranges are reported as they were
    /// requested, cut to the valid hash values.
    pub(super) fn shares(&self) -> Vec<(HashSlotRange, ConsumerIndex)> {
        self.ranges
            .iter()
            .filter_map(|(first, (last, member))| {
                let last = HashSlot::try_from((*last).min(i32::from(LAST_SLOT))).ok()?;
                let first = HashSlot::try_from((*first).max(0)).ok()?;
                Some((HashSlotRange { first, last }, *member))
            })
            .collect()
    }
}

/// The hash slots of a requested hash range. Parts outside the valid hash values are accepted and
/// ignored.
fn slots((first, last): (i32, i32)) -> Option<HashSlotRange> {
    let last = HashSlot::try_from(last.min(i32::from(LAST_SLOT))).ok()?;
    HashSlotRange::new(HashSlot::try_from(first.max(0)).ok()?, last)
}
