//! Tracks which consumer holds each Key_Shared hash slot, and the entries that wait for a slot.
//!
//! The rule (PIP-379): an entry goes to the owner of its slot, unless another consumer (the
//! *holder*) still has unacknowledged entries of that slot. The slot is then *draining*: it waits
//! until the holder has acknowledged those entries, requested their redelivery, or left. Only the
//! holder and a count are stored per slot, and nothing per change of the mapping. A slot drains as
//! long as its holder is not its owner, so a slot that returns to its holder simply continues.
//!
//! Waiting entries form one queue (*line*) per slot, in log order, and an entry never overtakes a
//! waiting entry of its slot. A queue whose first entry may be delivered is *ready*. Only ready
//! queues are searched for the next entry, so blocked slots cost nothing.

mod audit;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use rustc_hash::FxHashMap;

use super::{ConsumerIndex, HashSlot, HashSlotAssignmentError, HashSlotRange, StickyKeySelector};
use crate::subscription::leftovers::DeferredDropQueue;
use vela_base::invariant::subtract;
use vela_log::Position;

const FIRST: Position = Position::new(i64::MIN, i64::MIN);
/// Number of hash slots whose queues of waiting entries are updated immediately when a consumer joins or leaves. The
/// rest are updated [incrementally](KeyToConsumerRouter::settle).
const SETTLED_AT_ONCE: usize = 256;
/// Maximum number of reassigned hash slot ranges awaiting an incremental update. Beyond this, the queues of waiting
/// entries of all slots are updated.
const UNSETTLED_MAX: usize = 1024;

/// A hash slot that has unacknowledged entries at a consumer.
#[derive(Debug)]
struct HashSlotPendingAckState {
    /// The consumer at which the slot's entries are pending.
    holder: ConsumerIndex,
    /// The number of pending entries, at least 1.
    count: u32,
    /// The number of entries that had to wait because the hash slot was draining (PIP-379).
    blocked: u32,
    /// The total number of consumer joins and leaves ([`KeyToConsumerRouter::changes`]) at the time when the
    /// holding consumer got its first pending entry of this hash slot, which it then owned.
    held_since: u64,
}

/// The queue state of a hash slot that has undelivered entries.
#[derive(Default, Debug)]
struct HashSlotQueueState {
    /// The number of waiting entries, at least 1.
    waiting: u32,
    /// If the hash slot's first waiting entry may be delivered: its consumer and position, as
    /// listed in `KeyToConsumerRouter::ready`.
    ready: Option<(ConsumerIndex, Position)>,
}

/// The routing decision for an entry that was just read.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum KeySharedDispatchDecision {
    /// The entry may go to this consumer.
    To(ConsumerIndex),
    /// The entry must wait in its hash slot's queue.
    Wait,
}

/// Statistics on a hash slot that is draining: its new owner waits for the previous consumer's
/// acknowledgments.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) struct DrainingHashStats {
    pub(crate) slot: HashSlot,
    pub(crate) holder: ConsumerIndex,
    /// The number of the hash slot's entries that are pending at its previous consumer.
    pub(crate) unacked: u32,
    /// Entries that had to wait for the slot to drain.
    pub(crate) blocked: u32,
}

/// Routes the keys of a Key_Shared subscription to consumers while preserving per-key order.
///
/// There are at most 65,535 hash slots. The caller bounds the number of waiting entries
/// ([`KeyToConsumerRouter::waiting`]).
#[derive(Debug)]
pub(crate) struct KeyToConsumerRouter {
    selector: StickyKeySelector,
    /// Whether a reassigned hash slot's new owner must wait until the previous consumer has no entry of the slot
    /// pending (draining).
    ordered: bool,
    pending: FxHashMap<HashSlot, HashSlotPendingAckState>,
    lined: FxHashMap<HashSlot, HashSlotQueueState>,
    waiting: BTreeMap<Position, HashSlot>,
    lines: BTreeSet<(HashSlot, Position)>,
    /// The hash slots whose first waiting entry may be delivered, ordered by consumer and then position.
    ready: BTreeSet<(ConsumerIndex, Position, HashSlot)>,
    /// A superset of the consumers that have a deliverable waiting entry (in `ready`) and can
    /// receive it.
    woken: BTreeSet<ConsumerIndex>,
    /// The round robin continues at this consumer.
    turn: ConsumerIndex,
    /// The number of hash slots that have finished draining, by the consumer that gave them up.
    drained: BTreeMap<ConsumerIndex, u64>,
    /// The number of consumer joins and leaves so far. While it is unchanged, a consumer with pending entries of a hash
    /// slot still owns the slot, which saves a lookup.
    changes: u64,
    /// The number of hash slots that have had pending entries since before the last consumer join or leave. Only these
    /// can be draining.
    older: usize,
    /// Reassigned hash slots whose queues of waiting entries are not updated yet. Nothing may be dispatched until this
    /// list is empty.
    unsettled: Vec<HashSlotRange>,
}

impl KeyToConsumerRouter {
    /// Creates a Key_Shared router without consumers. If `ordered` is set, a reassigned hash slot's
    /// new consumer waits until the previous one has no entry of it pending.
    pub(crate) fn new(selector: StickyKeySelector, ordered: bool) -> Self {
        KeyToConsumerRouter {
            selector,
            ordered,
            pending: FxHashMap::default(),
            lined: FxHashMap::default(),
            waiting: BTreeMap::new(),
            lines: BTreeSet::new(),
            ready: BTreeSet::new(),
            woken: BTreeSet::new(),
            turn: 0,
            drained: BTreeMap::new(),
            changes: 0,
            older: 0,
            unsettled: Vec::new(),
        }
    }

    /// Returns the Key_Shared hash slot that a key's hash falls into.
    #[inline]
    pub(crate) fn slot(&self, hash: u32) -> HashSlot {
        self.selector.slot(hash)
    }

    /// Checks that a consumer may join.
    ///
    /// # Errors
    /// The selector cannot assign any slots to the consumer.
    pub(crate) fn check(&self, ranges: &[(i32, i32)]) -> Result<(), HashSlotAssignmentError> {
        self.selector.check(ranges)
    }

    /// Adds a consumer that was [checked](KeyToConsumerRouter::check).
    pub(crate) fn join(&mut self, member: ConsumerIndex, name: &str, ranges: &[(i32, i32)]) {
        let moved = self.selector.join(member, name, ranges);
        self.note_change();
        self.moved(&moved);
    }

    /// Removes a consumer. Its hash slots drain until its pending entries have been [released](KeyToConsumerRouter::released).
    pub(crate) fn leave(&mut self, member: ConsumerIndex) {
        let moved = self.selector.leave(member);
        self.note_change();
        self.moved(&moved);
        self.woken.remove(&member);
        self.forget_drained(member);
    }

    /// Drops the count of drained hash slots of a consumer that has left.
    pub(crate) fn forget_drained(&mut self, member: ConsumerIndex) {
        self.drained.remove(&member);
    }

    /// The memory of the hash maps that hold the state of the hash slots, in bytes.
    pub(crate) fn table_bytes(&self) -> usize {
        self.pending.capacity() * size_of::<(HashSlot, HashSlotPendingAckState)>()
            + self.lined.capacity() * size_of::<(HashSlot, HashSlotQueueState)>()
    }

    /// Shrinks the hash maps that hold the state of the hash slots, if they are mostly empty.
    pub(crate) fn shrink_tables(&mut self) {
        self.pending.shrink_to(2 * self.pending.len());
        self.lined.shrink_to(2 * self.lined.len());
    }

    /// Decides where an entry of this hash slot goes when it is read for the first time.
    #[inline]
    pub(crate) fn route(&self, slot: HashSlot) -> KeySharedDispatchDecision {
        if self.lined.contains_key(&slot) {
            return KeySharedDispatchDecision::Wait;
        }
        self.receiver(slot).map_or(
            KeySharedDispatchDecision::Wait,
            KeySharedDispatchDecision::To,
        )
    }

    /// The consumer that may receive the next entry of a hash slot, if any.
    #[inline]
    fn receiver(&self, slot: HashSlot) -> Option<ConsumerIndex> {
        let owner = self.selector.owner(slot);
        match self.older {
            0 => owner,
            _ => self.holder_or(slot, owner),
        }
    }

    /// The consumer that may receive the next entry of a hash slot that is assigned to `owner`, if any.
    fn holder_or(&self, slot: HashSlot, owner: Option<ConsumerIndex>) -> Option<ConsumerIndex> {
        owner.filter(|owner| (self.pending.get(&slot)).is_none_or(|it| it.holder == *owner))
    }

    /// Queues an entry that cannot be delivered now, or is to be redelivered.
    pub(crate) fn wait(&mut self, position: Position, slot: HashSlot) {
        if self.waiting.insert(position, slot).is_some() {
            return;
        }
        self.lines.insert((slot, position));
        self.lined.entry(slot).or_default().waiting += 1;
        if let Some(pending) = self.pending.get_mut(&slot)
            && Some(pending.holder) != self.selector.owner(slot)
        {
            pending.blocked = pending.blocked.saturating_add(1);
        }
        self.refresh(slot);
    }

    /// The number of waiting entries from `first` on.
    pub(crate) fn waiting_from(&self, first: Position) -> usize {
        self.waiting.len() - self.waiting.range(..first).count()
    }

    #[inline]
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// The waiting entries, in order.
    pub(crate) fn all_waiting(&self) -> impl Iterator<Item = Position> {
        self.waiting.keys().copied()
    }

    /// Searches the oldest waiting entries for one that permits would not unblock. Returns the consumer that its
    /// draining hash slot waits for, or `Some(None)` if the slot has no owner.
    pub(crate) fn blocker(&self) -> Option<Option<ConsumerIndex>> {
        const SCANNED: usize = 64;
        let mut slots = self.waiting.values().take(SCANNED);
        let slot = slots.find(|slot| {
            self.lined
                .get(slot)
                .is_some_and(|line| line.ready.is_none())
        })?;
        Some(self.pending.get(slot).map(|pending| pending.holder))
    }

    #[inline]
    pub(crate) fn waits(&self, position: Position) -> bool {
        !self.waiting.is_empty() && self.waiting.contains_key(&position)
    }

    /// Returns the consumer that may receive an entry, if the entry is first in its slot's queue
    /// and the slot is not blocked.
    pub(crate) fn first_of_line(&self, position: Position) -> Option<ConsumerIndex> {
        let slot = self.waiting.get(&position)?;
        let (member, first) = self.lined.get(slot)?.ready?;
        (first == position).then_some(member)
    }

    /// Removes a waiting entry that is delivered or acknowledged. False if it was not waiting.
    pub(crate) fn take(&mut self, position: Position) -> bool {
        let Some(slot) = self.waiting.remove(&position) else {
            return false;
        };
        self.lines.remove(&(slot, position));
        if let Some(line) = self.lined.get_mut(&slot) {
            subtract!(line.waiting, 1, "entries of a key that wait");
        }
        self.refresh(slot);
        true
    }

    /// Removes the waiting entries up to the mark-delete position, which were acknowledged by other means.
    pub(crate) fn take_through(&mut self, mark_delete: Position) {
        while let Some((position, _)) = self.waiting.first_key_value()
            && *position <= mark_delete
        {
            let position = *position;
            self.take(position);
        }
    }

    /// Returns `false` if [`Self::next`] would certainly find no entry.
    #[inline]
    pub(crate) fn may_have_next(&self) -> bool {
        !self.woken.is_empty()
    }

    /// The next waiting entry for an available consumer: round robin over consumers, each from its lowest position on.
    pub(crate) fn next(
        &mut self,
        available: impl Fn(ConsumerIndex) -> bool,
    ) -> Option<(Position, HashSlot, ConsumerIndex)> {
        loop {
            let first = self.woken.first()?;
            let member = *self.woken.range(self.turn..).next().unwrap_or(first);
            let next = self.ready.range((member, FIRST, 0)..).next();
            match next {
                Some((owner, position, slot)) if *owner == member && available(member) => {
                    self.turn = member;
                    return Some((*position, *slot, member));
                }
                _ => {
                    self.woken.remove(&member);
                    self.turn = member.saturating_add(1);
                }
            }
        }
    }

    /// Advances the round robin past the consumer that received the last entry from [`KeyToConsumerRouter::next`].
    #[inline]
    pub(crate) fn pass_turn(&mut self) {
        self.turn = self.turn.saturating_add(1);
    }

    /// Returns the receiving consumer of each hash slot whose first waiting entry may be delivered.
    pub(crate) fn ready(&self) -> impl Iterator<Item = ConsumerIndex> + '_ {
        self.ready.iter().map(|(member, _, _)| *member)
    }

    /// Records that a consumer can receive entries again.
    pub(crate) fn wake(&mut self, member: ConsumerIndex) {
        let first = self.ready.range((member, FIRST, 0)..).next();
        if first.is_some_and(|(owner, _, _)| *owner == member) {
            self.woken.insert(member);
        }
    }

    /// Records that an entry is delivered to a consumer.
    ///
    /// Returns `false` if another consumer holds entries of the same hash slot: the entry must not be delivered, and
    /// nothing changed.
    #[inline(always)]
    pub(crate) fn admit(&mut self, member: ConsumerIndex, slot: HashSlot) -> bool {
        if self.ordered {
            // A new state is only written: reading it back would wait for a cache miss.
            match self.pending.entry(slot) {
                Entry::Vacant(vacant) => {
                    vacant.insert(HashSlotPendingAckState {
                        holder: member,
                        count: 1,
                        blocked: 0,
                        held_since: self.changes,
                    });
                }
                Entry::Occupied(pending) if pending.get().holder != member => return false,
                Entry::Occupied(pending) => pending.into_mut().count += 1,
            }
        }
        true
    }

    /// Records that an entry is no longer pending at a consumer: it was acknowledged, or is about
    /// to be [requeued](KeyToConsumerRouter::wait). Returns `true` if a waiting entry can now be delivered.
    #[inline]
    pub(crate) fn released(&mut self, member: ConsumerIndex, slot: HashSlot) -> bool {
        if !self.ordered {
            return false;
        }
        let Entry::Occupied(mut pending) = self.pending.entry(slot) else {
            return false;
        };
        if pending.get().holder != member {
            return false;
        }
        pending.get_mut().count -= 1;
        if pending.get().count > 0 {
            return false;
        }
        if pending.remove().held_since != self.changes {
            subtract!(self.older, 1, "slots that are held since before a change");
            if self.selector.owner(slot) != Some(member) {
                *self.drained.entry(member).or_insert(0) += 1;
            }
        }
        !self.lined.is_empty() && self.refresh(slot)
    }

    /// Drops all pending and waiting entries; consumers stay.
    pub(crate) fn clear(&mut self, leftovers: &mut DeferredDropQueue) {
        self.pending = FxHashMap::default();
        self.older = 0;
        self.lined = FxHashMap::default();
        leftovers.take(&mut self.waiting);
        leftovers.take(&mut self.lines);
        leftovers.take(&mut self.ready);
        self.woken.clear();
        self.unsettled = Vec::new();
    }

    /// The draining hash slots (PIP-379), in order. For statistics: it scans every slot with pending entries.
    pub(crate) fn draining(&self) -> Vec<DrainingHashStats> {
        let mut draining: Vec<DrainingHashStats> = self
            .pending
            .iter()
            .filter(|(slot, pending)| self.selector.owner(**slot) != Some(pending.holder))
            .map(|(slot, pending)| DrainingHashStats {
                slot: *slot,
                holder: pending.holder,
                unacked: pending.count,
                blocked: pending.blocked,
            })
            .collect();
        draining.sort_unstable_by_key(|draining| draining.slot);
        draining
    }

    /// The number of hash slots that each consumer has finished draining.
    pub(crate) fn drained(&self) -> impl Iterator<Item = (ConsumerIndex, u64)> + '_ {
        self.drained
            .iter()
            .map(|(member, drained)| (*member, *drained))
    }

    pub(crate) fn shares(&self) -> Vec<(HashSlotRange, ConsumerIndex)> {
        self.selector.shares()
    }

    /// Records a consumer's join or leave, after which a consumer with pending entries of a hash slot may no longer own
    /// that slot.
    fn note_change(&mut self) {
        self.changes += 1;
        self.older = self.pending.len();
    }

    /// Starts updating the queues of waiting entries of the hash slots that have new owners.
    fn moved(&mut self, moved: &[HashSlotRange]) {
        if self.waiting.is_empty() {
            return;
        }
        self.unsettled.extend_from_slice(moved);
        if self.unsettled.len() > UNSETTLED_MAX {
            self.unsettled = vec![HashSlotRange {
                first: 0,
                last: HashSlot::MAX,
            }];
        }
        self.settle(SETTLED_AT_ONCE);
    }

    /// Returns whether all queues of waiting entries reflect the current owners of their hash slots.
    #[inline]
    pub(crate) fn is_settled(&self) -> bool {
        self.unsettled.is_empty()
    }

    /// Updates the queues of waiting entries of at most `lines` reassigned hash slots.
    pub(crate) fn settle(&mut self, mut lines: usize) {
        while lines > 0
            && let Some(HashSlotRange { first, last }) = self.unsettled.pop()
        {
            let next = self.lines.range((first, FIRST)..).next();
            if let Some(&(slot, _)) = next.filter(|(slot, _)| *slot <= last) {
                self.refresh(slot);
                lines -= 1;
                if slot < last {
                    self.unsettled.push(HashSlotRange {
                        first: slot + 1,
                        last,
                    });
                }
            }
        }
    }

    /// Updates whether a hash slot is listed as having a deliverable waiting entry (in `ready`).
    /// Returns `true` if that unblocks a waiting entry.
    fn refresh(&mut self, slot: HashSlot) -> bool {
        let first = self.lines.range((slot, FIRST)..).next();
        let ready = first
            .filter(|(of, _)| *of == slot)
            .and_then(|(_, position)| Some((self.receiver(slot)?, *position)));
        let Some(line) = self.lined.get_mut(&slot) else {
            return false;
        };
        let changed = ready != line.ready;
        if changed {
            if let Some((member, position)) = line.ready {
                self.ready.remove(&(member, position, slot));
            }
            if let Some((member, position)) = ready {
                self.ready.insert((member, position, slot));
                self.woken.insert(member);
            }
            line.ready = ready;
        }
        if line.waiting == 0 {
            self.lined.remove(&slot);
        }
        changed && ready.is_some()
    }
}

#[cfg(test)]
impl KeyToConsumerRouter {
    /// The consumer to which a hash slot is assigned, whether or not the slot is draining.
    pub(super) fn selector_owner(&self, slot: HashSlot) -> Option<ConsumerIndex> {
        self.selector.owner(slot)
    }

    /// The number of hash slots with pending entries plus the number with waiting entries.
    pub(super) fn slots_known(&self) -> usize {
        self.pending.len() + self.lined.len()
    }
}
