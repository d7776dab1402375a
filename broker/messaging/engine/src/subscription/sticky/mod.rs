//! Key_Shared: which consumer owns a key, and which entries may be dispatched without two consumers holding one key.
//!
//! A key is hashed to a *slot* ([`hash`], [`key`]). A [`StickyKeySelector`] assigns every slot to at most one consumer, and
//! reports the slots that move when a consumer joins or leaves. [`KeyToConsumerRouter`] tracks the holder of each slot and the waiting
//! entries (PIP-379, draining hashes).

mod buckets;
mod fixed;
mod halves;
mod hash;
mod key;
mod keys;
mod ring;
mod selector;

pub(crate) use self::fixed::FixedRangeSelector;
pub(crate) use self::hash::range_slot;
pub(crate) use self::key::key_hash;
pub(crate) use self::keys::{DrainingHashStats, KeySharedDispatchDecision, KeyToConsumerRouter};
pub(crate) use self::selector::{
    HashSlotAssignmentError, HashSlotAssignmentMode, HashSlotAssignmentPolicy, StickyKeySelector,
};

/// A consumer, by its index in the subscription.
pub(crate) type ConsumerIndex = u32;

/// The slot that a key's hash maps to, from 1 to [`LAST_SLOT`]. As in Pulsar, 0 is reserved for
/// "none".
pub(crate) type HashSlot = u16;

pub(crate) const LAST_SLOT: HashSlot = HashSlot::MAX;

/// A range of Key_Shared hash slots, both ends included.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) struct HashSlotRange {
    pub(crate) first: HashSlot,
    pub(crate) last: HashSlot,
}

impl HashSlotRange {
    pub(crate) const ALL: HashSlotRange = HashSlotRange {
        first: 1,
        last: LAST_SLOT,
    };

    /// Returns the range `first..=last`, or `None` if it is empty. Slot 0 is excluded.
    fn new(first: HashSlot, last: HashSlot) -> Option<Self> {
        let first = first.max(1);
        (first <= last).then_some(HashSlotRange { first, last })
    }
}

#[cfg(test)]
mod tests;
