//! Consistent hashing: every consumer has points on a ring of slots, and a slot belongs to the next point.

use std::collections::{BTreeMap, BTreeSet};

use super::hash::ring_slot;
use super::{ConsumerIndex, HashSlot, HashSlotRange, LAST_SLOT};
use crate::base::murmur::murmur3;

/// A point on the hash ring. If several points share a slot, the consumer that joined first wins.
type HashRingPoint = (HashSlot, u64, ConsumerIndex);

#[derive(Debug)]
struct HashRingConsumerId {
    name: String,
    /// Distinguishes consumers with the same name: the smallest index that was unused when this
    /// consumer joined.
    index: u32,
    /// The order in which the consumers joined.
    arrival: u64,
}

/// A consistent hash ring of consumers.
///
/// A join or leave moves slots only to or from that consumer, and takes logarithmic time per point.
#[derive(Debug)]
pub(crate) struct ConsistentHashRing {
    points_each: u32,
    points: BTreeSet<HashRingPoint>,
    members: BTreeMap<ConsumerIndex, HashRingConsumerId>,
    indexes: BTreeMap<String, BTreeSet<u32>>,
    arrivals: u64,
}

impl ConsistentHashRing {
    /// Creates a hash ring with `points_each` points per consumer, at least 1.
    pub(super) fn new(points_each: u32) -> Self {
        ConsistentHashRing {
            points_each: points_each.max(1),
            points: BTreeSet::new(),
            members: BTreeMap::new(),
            indexes: BTreeMap::new(),
            arrivals: 0,
        }
    }

    /// The consumer that owns a hash slot; `None` only if the ring is empty.
    pub(super) fn owner(&self, slot: HashSlot) -> Option<ConsumerIndex> {
        let next = self.points.range((slot, 0, 0)..).next();
        next.or_else(|| self.points.first())
            .map(|(_, _, member)| *member)
    }

    /// Returns the consumer if there is just one, in which case it owns all hash slots.
    #[inline]
    pub(super) fn sole_member(&self) -> Option<ConsumerIndex> {
        let (member, _) = self.members.first_key_value()?;
        (self.members.len() == 1).then_some(*member)
    }

    /// Adds a consumer. Returns the hash slots that it now owns.
    pub(super) fn join(&mut self, member: ConsumerIndex, name: &str) -> Vec<HashSlotRange> {
        self.leave(member);
        let used = self.indexes.entry(name.to_owned()).or_default();
        // Find the smallest index that no consumer of this name uses. The set is ordered, so the
        // first element that differs from its position marks the gap.
        let index = used
            .iter()
            .zip(0..)
            .find(|(used, free)| **used != *free)
            .map_or(used.len() as u32, |(_, free)| free);
        used.insert(index);
        self.arrivals += 1;
        let identity = HashRingConsumerId {
            name: name.to_owned(),
            index,
            arrival: self.arrivals,
        };
        let mut moved = Vec::new();
        for slot in points(&identity, self.points_each) {
            if self.owner(slot) == Some(member) {
                // The next point on the hash ring is the consumer's own, so it owns the slots up to
                // here already.
                self.points.insert((slot, identity.arrival, member));
                continue;
            }
            let taken = self.holder(slot).is_some();
            self.points.insert((slot, identity.arrival, member));
            if !taken {
                self.before(slot, &mut moved);
            }
        }
        self.members.insert(member, identity);
        moved
    }

    /// Removes a consumer. Returns the hash slots that it owned.
    pub(super) fn leave(&mut self, member: ConsumerIndex) -> Vec<HashSlotRange> {
        let Some(identity) = self.members.remove(&member) else {
            return Vec::new();
        };
        if let Some(used) = self.indexes.get_mut(&identity.name) {
            used.remove(&identity.index);
            if used.is_empty() {
                self.indexes.remove(&identity.name);
            }
        }
        let mut moved = Vec::new();
        for slot in points(&identity, self.points_each) {
            let held = self.holder(slot) == Some(member);
            let removed = self.points.remove(&(slot, identity.arrival, member));
            if held && removed && self.owner(slot) != Some(member) {
                self.before(slot, &mut moved);
            }
        }
        moved
    }

    /// The earliest-joined consumer with a hash ring point at exactly this slot.
    fn holder(&self, slot: HashSlot) -> Option<ConsumerIndex> {
        let (at, _, member) = self.points.range((slot, 0, 0)..).next()?;
        (*at == slot).then_some(*member)
    }

    /// Appends to `out` the slots after the previous point up to `slot`, wrapping around the end of
    /// the ring if necessary.
    fn before(&self, slot: HashSlot, out: &mut Vec<HashSlotRange>) {
        if let Some((previous, _, _)) = self.points.range(..(slot, 0, 0)).next_back() {
            out.extend(HashSlotRange::new(previous.saturating_add(1), slot));
            return;
        }
        out.extend(HashSlotRange::new(1, slot));
        let last = self.points.last().map_or(0, |(last, _, _)| *last).max(slot);
        if last < LAST_SLOT {
            out.extend(HashSlotRange::new(last + 1, LAST_SLOT));
        }
    }

    /// Returns all slot ranges with their owners, in order. Adjacent ranges with the same owner are
    /// merged.
    pub(super) fn shares(&self) -> Vec<(HashSlotRange, ConsumerIndex)> {
        let mut shares: Vec<(HashSlotRange, ConsumerIndex)> = Vec::new();
        let mut from = 1;
        let mut push = |slots: Option<HashSlotRange>, member: ConsumerIndex| {
            let Some(slots) = slots else { return };
            match shares.last_mut() {
                Some((last, owner)) if *owner == member => last.last = slots.last,
                _ => shares.push((slots, member)),
            }
        };
        for (slot, _, member) in &self.points {
            // A later point at the same slot gets an empty range.
            push(HashSlotRange::new(from, *slot), *member);
            from = slot.saturating_add(1).max(from);
            if *slot == LAST_SLOT {
                return shares;
            }
        }
        if let Some((_, _, first)) = self.points.first() {
            push(HashSlotRange::new(from, LAST_SLOT), *first);
        }
        shares
    }
}

/// A consumer's points on the hash ring: the hashes of `name NUL index NUL number`, as in Pulsar,
/// so that both brokers give a key to the same consumer.
fn points(identity: &HashRingConsumerId, count: u32) -> impl Iterator<Item = HashSlot> + use<> {
    let prefix = format!("{}\0{}\0", identity.name, identity.index);
    (0..count).map(move |number| ring_slot(murmur3(format!("{prefix}{number}").as_bytes())))
}
