//! Assigns Key_Shared hash slots to consumers.

use std::fmt;

use super::buckets::EntryBucketSelector;
use super::fixed::{FixedRangeSelector, MAX_RANGES};
use super::halves::AutoSplitRangeSelector;
use super::hash::{range_slot, ring_slot};
use super::ring::ConsistentHashRing;
use super::{ConsumerIndex, HashSlot, HashSlotRange};

/// How Key_Shared hash slots are assigned to consumers.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default)]
pub(crate) enum HashSlotAssignmentMode {
    /// The broker divides the hash slots among the consumers.
    #[default]
    AutoSplit,
    /// Each consumer specifies its own hash ranges.
    Sticky,
    /// Each consumer lists all entry buckets (fixed ranges of key hashes, PIP-486) of a scalable
    /// topic's segment, and the broker distributes them.
    Buckets,
}

impl HashSlotAssignmentMode {
    /// Returns the mode's name in the Pulsar protocol.
    pub(crate) fn name(self) -> &'static str {
        match self {
            HashSlotAssignmentMode::AutoSplit => "AUTO_SPLIT",
            HashSlotAssignmentMode::Sticky | HashSlotAssignmentMode::Buckets => "STICKY",
        }
    }
}

/// The settings on which all consumers of a Key_Shared subscription must agree.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default)]
pub(crate) struct HashSlotAssignmentPolicy {
    pub(crate) mode: HashSlotAssignmentMode,
    /// Whether a reassigned key is delivered to its new consumer before the previous consumer has
    /// acknowledged its pending messages.
    pub(crate) allow_out_of_order: bool,
}

impl fmt::Display for HashSlotAssignmentPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.mode.name())?;
        if self.mode == HashSlotAssignmentMode::Buckets {
            f.write_str(" by entry bucket")?;
        }
        f.write_str(if self.allow_out_of_order {
            " with out-of-order delivery"
        } else {
            " in order"
        })
    }
}

/// The reason why a consumer cannot be assigned hash slots. Every variant is reported as Pulsar's
/// `ConsumerAssignError`.
#[derive(Clone, Eq, PartialEq, Debug, thiserror::Error)]
pub(crate) enum HashSlotAssignmentError {
    #[error("a STICKY consumer must name its hash ranges; it named none")]
    NoRanges,
    #[error("a consumer may name at most {MAX_RANGES} hash ranges; it named {ranges}")]
    TooMany { ranges: usize },
    #[error("the hash range [{first}, {last}] ends before it begins")]
    Backwards { first: i32, last: i32 },
    #[error("the hash ranges [{}, {}] and [{}, {}] of the consumer overlap", left.0, left.1, right.0, right.1)]
    Overlapping { left: (i32, i32), right: (i32, i32) },
    /// Another consumer has the hash range. Before rejecting the new consumer, the broker checks
    /// whether the other one's connection is alive.
    #[error("the hash range [{}, {}] overlaps [{}, {}] of another consumer", asked.0, asked.1, held.0, held.1)]
    Taken {
        asked: (i32, i32),
        held: (i32, i32),
        holder: ConsumerIndex,
    },
    #[error("the hash ranges of {consumers} consumers cannot be halved any further")]
    Full { consumers: usize },
    #[error("the other consumers have named other entry buckets")]
    OtherBuckets,
}

/// Assigns every Key_Shared hash slot to at most one consumer.
#[derive(Debug)]
pub(crate) enum StickyKeySelector {
    /// AUTO_SPLIT with `subscriptionKeySharedUseConsistentHashing` enabled.
    Ring(ConsistentHashRing),
    /// AUTO_SPLIT with `subscriptionKeySharedUseConsistentHashing` disabled.
    Halves(AutoSplitRangeSelector),
    /// STICKY: consumers specify their own hash ranges.
    Fixed(FixedRangeSelector),
    /// STICKY with `entryBucketDispatch`.
    Buckets(EntryBucketSelector),
}

impl StickyKeySelector {
    /// Creates a selector without consumers. For AUTO_SPLIT, `ring_points` is the number of hash
    /// ring points per consumer, or `None` to split ranges in half instead.
    pub(crate) fn new(mode: HashSlotAssignmentMode, ring_points: Option<u32>) -> Self {
        match (mode, ring_points) {
            (HashSlotAssignmentMode::Sticky, _) => {
                StickyKeySelector::Fixed(FixedRangeSelector::default())
            }
            (HashSlotAssignmentMode::Buckets, _) => {
                StickyKeySelector::Buckets(EntryBucketSelector::default())
            }
            (HashSlotAssignmentMode::AutoSplit, Some(points)) => {
                StickyKeySelector::Ring(ConsistentHashRing::new(points))
            }
            (HashSlotAssignmentMode::AutoSplit, None) => {
                StickyKeySelector::Halves(AutoSplitRangeSelector::default())
            }
        }
    }

    /// Returns the Key_Shared hash slot that a key's hash falls into.
    #[inline]
    pub(crate) fn slot(&self, hash: u32) -> HashSlot {
        match self {
            StickyKeySelector::Ring(_) => ring_slot(hash),
            StickyKeySelector::Halves(_) | StickyKeySelector::Fixed(_) => range_slot(hash),
            StickyKeySelector::Buckets(buckets) => buckets.slot(hash),
        }
    }

    /// Returns the consumer that owns a hash slot, in logarithmic time.
    #[inline]
    pub(crate) fn owner(&self, slot: HashSlot) -> Option<ConsumerIndex> {
        match self {
            StickyKeySelector::Ring(ring) => ring.sole_member().or_else(|| ring.owner(slot)),
            StickyKeySelector::Halves(halves) => halves.owner(slot),
            StickyKeySelector::Fixed(fixed) => fixed.owner(slot),
            StickyKeySelector::Buckets(buckets) => buckets.owner(slot),
        }
    }

    /// Checks that a consumer may join.
    ///
    /// # Errors
    /// No hash slots can be assigned to the consumer.
    pub(crate) fn check(&self, ranges: &[(i32, i32)]) -> Result<(), HashSlotAssignmentError> {
        match self {
            StickyKeySelector::Ring(_) => Ok(()),
            StickyKeySelector::Halves(halves) => halves.check(),
            StickyKeySelector::Fixed(fixed) => fixed.check(ranges),
            StickyKeySelector::Buckets(buckets) => buckets.check(ranges),
        }
    }

    /// Adds a consumer that was [checked](StickyKeySelector::check), and returns the slots that moved to it.
    pub(crate) fn join(
        &mut self,
        member: ConsumerIndex,
        name: &str,
        ranges: &[(i32, i32)],
    ) -> Vec<HashSlotRange> {
        match self {
            StickyKeySelector::Ring(ring) => ring.join(member, name),
            StickyKeySelector::Halves(halves) => halves.join(member),
            StickyKeySelector::Fixed(fixed) => fixed.join(member, ranges),
            StickyKeySelector::Buckets(buckets) => buckets.join(member, name, ranges),
        }
    }

    /// Removes a consumer, and returns the hash slots that moved away from it.
    pub(crate) fn leave(&mut self, member: ConsumerIndex) -> Vec<HashSlotRange> {
        match self {
            StickyKeySelector::Ring(ring) => ring.leave(member),
            StickyKeySelector::Halves(halves) => halves.leave(member),
            StickyKeySelector::Fixed(fixed) => fixed.leave(member),
            StickyKeySelector::Buckets(buckets) => buckets.leave(member),
        }
    }

    /// Returns all slot ranges with their owners, in order, for `keyHashRanges` in the statistics.
    /// One scan covers all consumers.
    pub(crate) fn shares(&self) -> Vec<(HashSlotRange, ConsumerIndex)> {
        match self {
            StickyKeySelector::Ring(ring) => ring.shares(),
            StickyKeySelector::Halves(halves) => halves.shares(),
            StickyKeySelector::Fixed(fixed) => fixed.shares(),
            StickyKeySelector::Buckets(buckets) => buckets.shares(),
        }
    }
}
