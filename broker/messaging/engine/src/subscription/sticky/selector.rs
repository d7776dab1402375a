//! Assigns Key_Shared hash slots to consumers.

use std::fmt;

use super::buckets::Buckets;
use super::fixed::{Fixed, MAX_RANGES};
use super::halves::Halves;
use super::hash::{range_slot, ring_slot};
use super::ring::Ring;
use super::{Member, Slot, Slots};

/// How slots are assigned to consumers.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default)]
pub(crate) enum Mode {
    /// The broker divides the hash slots among the consumers.
    #[default]
    AutoSplit,
    /// Each consumer specifies its own hash ranges.
    Sticky,
    /// Each consumer lists all entry buckets of a scalable topic's segment, and the broker
    /// distributes them.
    Buckets,
}

impl Mode {
    /// Returns the mode's name in the Pulsar protocol.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Mode::AutoSplit => "AUTO_SPLIT",
            Mode::Sticky | Mode::Buckets => "STICKY",
        }
    }
}

/// The settings on which all consumers of a Key_Shared subscription must agree.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default)]
pub(crate) struct Policy {
    pub(crate) mode: Mode,
    /// Whether a reassigned key is delivered to its new consumer before the previous consumer has
    /// acknowledged its pending messages.
    pub(crate) allow_out_of_order: bool,
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.mode.name())?;
        if self.mode == Mode::Buckets {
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
pub(crate) enum Refused {
    #[error("a STICKY consumer must name its hash ranges; it named none")]
    NoRanges,
    #[error("a consumer may name at most {MAX_RANGES} hash ranges; it named {ranges}")]
    TooMany { ranges: usize },
    #[error("the hash range [{first}, {last}] ends before it begins")]
    Backwards { first: i32, last: i32 },
    #[error("the hash ranges [{}, {}] and [{}, {}] of the consumer overlap", left.0, left.1, right.0, right.1)]
    Overlapping { left: (i32, i32), right: (i32, i32) },
    /// Another consumer has the range. The caller finds out whether that consumer is alive.
    #[error("the hash range [{}, {}] overlaps [{}, {}] of another consumer", asked.0, asked.1, held.0, held.1)]
    Taken {
        asked: (i32, i32),
        held: (i32, i32),
        holder: Member,
    },
    #[error("the hash ranges of {consumers} consumers cannot be halved any further")]
    Full { consumers: usize },
    #[error("the other consumers have named other entry buckets")]
    OtherBuckets,
}

/// Gives every slot to at most one consumer.
#[derive(Debug)]
pub(crate) enum Selector {
    /// AUTO_SPLIT with `subscriptionKeySharedUseConsistentHashing` enabled.
    Ring(Ring),
    /// AUTO_SPLIT with `subscriptionKeySharedUseConsistentHashing` disabled.
    Halves(Halves),
    /// STICKY: consumers specify their own hash ranges.
    Fixed(Fixed),
    /// STICKY with `entryBucketDispatch`.
    Buckets(Buckets),
}

impl Selector {
    /// Creates a selector without consumers. For AUTO_SPLIT, `ring_points` is the number of hash
    /// ring points per consumer, or `None` to split ranges in half instead.
    pub(crate) fn new(mode: Mode, ring_points: Option<u32>) -> Self {
        match (mode, ring_points) {
            (Mode::Sticky, _) => Selector::Fixed(Fixed::default()),
            (Mode::Buckets, _) => Selector::Buckets(Buckets::default()),
            (Mode::AutoSplit, Some(points)) => Selector::Ring(Ring::new(points)),
            (Mode::AutoSplit, None) => Selector::Halves(Halves::default()),
        }
    }

    /// The slot that a hash falls into.
    pub(crate) fn slot(&self, hash: u32) -> Slot {
        match self {
            Selector::Ring(_) => ring_slot(hash),
            Selector::Halves(_) | Selector::Fixed(_) => range_slot(hash),
            Selector::Buckets(buckets) => buckets.slot(hash),
        }
    }

    /// Returns the owner of a slot, in logarithmic time.
    pub(crate) fn owner(&self, slot: Slot) -> Option<Member> {
        match self {
            Selector::Ring(ring) => ring.sole_member().or_else(|| ring.owner(slot)),
            Selector::Halves(halves) => halves.owner(slot),
            Selector::Fixed(fixed) => fixed.owner(slot),
            Selector::Buckets(buckets) => buckets.owner(slot),
        }
    }

    /// Checks that a consumer may join.
    ///
    /// # Errors
    /// No hash slots can be assigned to the consumer.
    pub(crate) fn check(&self, ranges: &[(i32, i32)]) -> Result<(), Refused> {
        match self {
            Selector::Ring(_) => Ok(()),
            Selector::Halves(halves) => halves.check(),
            Selector::Fixed(fixed) => fixed.check(ranges),
            Selector::Buckets(buckets) => buckets.check(ranges),
        }
    }

    /// Adds a consumer that was [checked](Selector::check), and returns the slots that moved to it.
    pub(crate) fn join(&mut self, member: Member, name: &str, ranges: &[(i32, i32)]) -> Vec<Slots> {
        match self {
            Selector::Ring(ring) => ring.join(member, name),
            Selector::Halves(halves) => halves.join(member),
            Selector::Fixed(fixed) => fixed.join(member, ranges),
            Selector::Buckets(buckets) => buckets.join(member, name, ranges),
        }
    }

    /// Takes a consumer out and returns the slots that moved away from it.
    pub(crate) fn leave(&mut self, member: Member) -> Vec<Slots> {
        match self {
            Selector::Ring(ring) => ring.leave(member),
            Selector::Halves(halves) => halves.leave(member),
            Selector::Fixed(fixed) => fixed.leave(member),
            Selector::Buckets(buckets) => buckets.leave(member),
        }
    }

    /// Returns all slot ranges with their owners, in order, for `keyHashRanges` in the statistics.
    /// One scan covers all consumers.
    pub(crate) fn shares(&self) -> Vec<(Slots, Member)> {
        match self {
            Selector::Ring(ring) => ring.shares(),
            Selector::Halves(halves) => halves.shares(),
            Selector::Fixed(fixed) => fixed.shares(),
            Selector::Buckets(buckets) => buckets.shares(),
        }
    }
}
