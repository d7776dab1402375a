//! Key_Shared: the messages of a key go to one consumer, in order.
//!
//! This module adapts the routing logic in [`super::sticky`] to the dispatcher interface. A new or
//! redelivered entry that cannot be delivered waits in the queue of its key. Reading continues past
//! it, up to a look-ahead limit, so that one consumer without permits or one draining key does not
//! block the others. At that limit, reading stops until a waiting entry can be delivered.

use std::collections::BTreeMap;

use super::consumers::{Consumer, ConsumerSet};
use super::dispatcher::{DispatchDecision, EntryDispatchKeys};
use super::entries::PendingAckEntry;
use super::leftovers::DeferredDropQueue;
use super::memory::POSITION_BYTES;
use super::sticky::{
    ConsumerIndex, DrainingHashStats, HashSlot, HashSlotAssignmentError, HashSlotAssignmentMode,
    HashSlotAssignmentPolicy, KeySharedDispatchDecision, KeyToConsumerRouter, StickyKeySelector,
};
use crate::base::keys::{ConsumerKey, SlabKey};
use crate::context::settings::Settings;
use crate::message::KeySharedMeta;
use vela_log::Position;

/// Maximum number of entries that a Key_Shared subscription has read and that wait for their key's
/// consumer, if the settings specify no limit.
const MAX_WAITING: usize = 1 << 20;

/// The state of a Key_Shared subscription, apart from its consumers and pending acks.
#[derive(Debug)]
pub(crate) struct KeySharedDispatcher {
    policy: HashSlotAssignmentPolicy,
    keys: KeyToConsumerRouter,
    /// The maximum number of entries that may wait for their key's consumer (the look-ahead limit),
    /// as computed in the last dispatch pass.
    look_ahead: usize,
}

/// Statistics on the key distribution of a Key_Shared subscription.
#[derive(Debug)]
pub(crate) struct KeySharedStatistics {
    /// The Key_Shared mode, reported as `keySharedMode`.
    pub(crate) mode: &'static str,
    /// Whether per-key ordering is relaxed, reported as `allowOutOfOrderDelivery`.
    pub(crate) allow_out_of_order: bool,
    /// The statistics per consumer. Consumers without hash ranges may be absent.
    pub(crate) consumers: BTreeMap<ConsumerKey, ConsumerKeyStatistics>,
}

/// Statistics on the hash ranges of one Key_Shared consumer.
#[derive(Default, Debug)]
pub(crate) struct ConsumerKeyStatistics {
    /// The consumer's hash ranges, reported as `keyHashRangeArrays`.
    pub(crate) ranges: Vec<(u32, u32)>,
    /// Hash slots that move to another consumer as soon as this consumer has none of their entries
    /// pending, reported as `drainingHashes`.
    pub(crate) draining: Vec<DrainingHashStats>,
    /// The number of hash slots that have finished draining, reported as
    /// `drainingHashesClearedTotal`.
    pub(crate) drained: u64,
}

/// Converts a consumer's handle to the index by which the key routing in [`super::sticky`]
/// identifies it.
#[inline]
fn member(consumer: ConsumerKey) -> ConsumerIndex {
    consumer.slot() as ConsumerIndex
}

#[inline]
fn consumer(member: ConsumerIndex) -> ConsumerKey {
    ConsumerKey::new(member)
}

/// The Key_Shared policy that a consumer asks for.
pub(super) fn policy(meta: Option<&KeySharedMeta>) -> HashSlotAssignmentPolicy {
    match meta {
        None => HashSlotAssignmentPolicy::default(),
        Some(meta) => HashSlotAssignmentPolicy {
            mode: match meta.sticky {
                true if meta.buckets => HashSlotAssignmentMode::Buckets,
                true => HashSlotAssignmentMode::Sticky,
                false => HashSlotAssignmentMode::AutoSplit,
            },
            allow_out_of_order: meta.allow_out_of_order,
        },
    }
}

/// Returns the hash ranges that a sticky consumer requests.
fn ranges(meta: Option<&KeySharedMeta>) -> &[(i32, i32)] {
    meta.filter(|meta| meta.sticky)
        .map_or(&[], |meta| meta.ranges.as_slice())
}

impl KeySharedDispatcher {
    /// Creates the state with the Key_Shared policy of the subscription's first consumer.
    pub(crate) fn new(meta: Option<&KeySharedMeta>, settings: &Settings) -> Self {
        let policy = policy(meta);
        let ring_points = settings
            .subscription_key_shared_use_consistent_hashing
            .then_some(settings.subscription_key_shared_consistent_hashing_replica_points);
        let selector = StickyKeySelector::new(policy.mode, ring_points);
        KeySharedDispatcher {
            policy,
            keys: KeyToConsumerRouter::new(selector, !policy.allow_out_of_order),
            look_ahead: 0,
        }
    }

    /// Collects the statistics. Scans every hash slot that has pending entries.
    pub(crate) fn statistics(&self) -> KeySharedStatistics {
        let mut consumers: BTreeMap<ConsumerKey, ConsumerKeyStatistics> = BTreeMap::new();
        for (slots, owner) in self.keys.shares() {
            let of = consumers.entry(consumer(owner)).or_default();
            of.ranges
                .push((u32::from(slots.first), u32::from(slots.last)));
        }
        for draining in self.keys.draining() {
            let of = consumers.entry(consumer(draining.holder)).or_default();
            of.draining.push(draining);
        }
        for (index, drained) in self.keys.drained() {
            consumers.entry(consumer(index)).or_default().drained = drained;
        }
        KeySharedStatistics {
            mode: self.policy.mode.name(),
            allow_out_of_order: self.policy.allow_out_of_order,
            consumers,
        }
    }

    /// Checks that a consumer with the same policy may join.
    ///
    /// # Errors
    /// No hash slots can be assigned to the consumer.
    pub(crate) fn check(
        &self,
        meta: Option<&KeySharedMeta>,
    ) -> Result<(), HashSlotAssignmentError> {
        self.keys.check(ranges(meta))
    }

    pub(crate) fn joined(&mut self, index: ConsumerKey, name: &str, meta: Option<&KeySharedMeta>) {
        self.keys.join(member(index), name, ranges(meta));
    }

    /// Removes a consumer. The keys of its pending entries drain until those are released.
    pub(crate) fn left(&mut self, index: ConsumerKey) {
        self.keys.leave(member(index));
    }

    #[inline]
    pub(crate) fn is_settled(&self) -> bool {
        self.keys.is_settled()
    }

    /// Updates the queues of at most `lines` hash slots that have moved to another consumer. See
    /// [`KeyToConsumerRouter::settle`].
    pub(crate) fn settle(&mut self, lines: usize) {
        self.keys.settle(lines);
    }

    pub(crate) fn forget_drained(&mut self, index: ConsumerKey) {
        self.keys.forget_drained(member(index));
    }

    /// Approximate memory in bytes of the entries that wait for their key's consumer. Each is in up
    /// to three B-trees.
    pub(crate) fn bytes(&self) -> usize {
        self.keys.waiting() * 3 * POSITION_BYTES
    }

    pub(crate) fn table_bytes(&self) -> usize {
        self.keys.table_bytes()
    }

    pub(crate) fn shrink_tables(&mut self) {
        self.keys.shrink_tables();
    }

    /// Prepares for a dispatch pass. Since the last pass, the mark-delete position may have moved,
    /// consumers may have become ready, and the settings or the number of consumers may have
    /// changed.
    pub(crate) fn begin_pass(
        &mut self,
        consumers: &ConsumerSet,
        mark_delete: Position,
        settings: &Settings,
    ) {
        self.keys.take_through(mark_delete);
        for index in consumers.risen() {
            self.keys.wake(member(*index));
        }
        self.look_ahead = look_ahead(consumers.len(), settings);
    }

    #[inline]
    pub(crate) fn slot(&self, candidate: &EntryDispatchKeys) -> HashSlot {
        self.keys.slot(candidate.key_hash)
    }

    /// Chooses the consumer for a waiting or new entry.
    #[inline(always)]
    pub(crate) fn choose(
        &self,
        consumers: &ConsumerSet,
        candidate: &EntryDispatchKeys,
    ) -> DispatchDecision {
        let available = |index: ConsumerIndex| {
            consumers
                .find(consumer(index))
                .is_some_and(Consumer::available)
        };
        if self.keys.waits(candidate.position) {
            let to = self.keys.first_of_line(candidate.position);
            return match to.filter(|index| available(*index)) {
                Some(index) => DispatchDecision::Send(consumer(index)),
                None => DispatchDecision::Park,
            };
        }
        let slot = self.slot(candidate);
        match self.keys.route(slot) {
            KeySharedDispatchDecision::To(index) if available(index) => {
                DispatchDecision::Send(consumer(index))
            }
            _ => DispatchDecision::Park,
        }
    }

    /// Records that a consumer holds an entry. False if another consumer holds entries of the key.
    #[inline(always)]
    pub(crate) fn admit(&mut self, index: ConsumerKey, slot: HashSlot) -> bool {
        let admitted = self.keys.admit(member(index), slot);
        self.keys.pass_turn();
        admitted
    }

    /// Records that an entry is no longer pending at a consumer. Returns `true` if a waiting entry
    /// can now be delivered.
    #[inline]
    pub(crate) fn released(&mut self, index: ConsumerKey, slot: HashSlot) -> bool {
        self.keys.released(member(index), slot)
    }

    /// Queues an entry that no consumer holds.
    pub(crate) fn put_back(&mut self, position: Position, slot: HashSlot) {
        self.keys.wait(position, slot);
    }

    /// The next waiting entry that can be delivered.
    #[inline(always)]
    pub(crate) fn next(&mut self, consumers: &ConsumerSet) -> Option<Position> {
        if !self.keys.may_have_next() {
            return None;
        }
        let available = |index: ConsumerIndex| {
            consumers
                .find(consumer(index))
                .is_some_and(Consumer::available)
        };
        self.keys.next(available).map(|(position, _, _)| position)
    }

    pub(crate) fn waiting_from(&self, first: Position) -> usize {
        self.keys.waiting_from(first)
    }

    pub(super) fn all_waiting(&self) -> impl Iterator<Item = Position> {
        self.keys.all_waiting()
    }

    /// Returns the consumer whose unacknowledged entries block waiting entries of the same key, or
    /// `Some(None)` if no consumer owns the key. See [`KeyToConsumerRouter::blocker`].
    pub(crate) fn blocker(&self) -> Option<Option<ConsumerKey>> {
        self.keys.blocker().map(|holder| holder.map(consumer))
    }

    pub(crate) fn waits(&self, position: Position) -> bool {
        self.keys.waits(position)
    }

    /// Removes a waiting entry. False if it was not waiting.
    pub(crate) fn forget(&mut self, position: Position) -> bool {
        self.keys.take(position)
    }

    pub(crate) fn rewind(&mut self, leftovers: &mut DeferredDropQueue) {
        self.keys.clear(leftovers);
    }

    /// Whether reading may continue while entries wait. As in Pulsar, the limits on unacknowledged messages apply if
    /// both look-ahead limits are off.
    #[inline]
    pub(crate) fn reads_on(&self) -> bool {
        self.keys.waiting() < self.look_ahead
    }

    /// Returns whether a waiting entry could be delivered now. Intended for tests: it scans all
    /// per-key queues.
    pub(crate) fn has_next(&self, consumers: &ConsumerSet) -> bool {
        let mut ready = self.keys.ready();
        ready.any(|index| {
            consumers
                .find(consumer(index))
                .is_some_and(Consumer::available)
        })
    }

    /// Checks that the state of the hash slots matches the pending acks.
    pub(crate) fn audit<'a>(
        &self,
        held: impl Iterator<Item = &'a PendingAckEntry>,
    ) -> Result<(), String> {
        self.keys
            .audit(held.map(|held| (held.slot, member(held.owner))))
    }
}

/// Returns the maximum number of waiting entries (the look-ahead limit).
fn look_ahead(consumers: usize, settings: &Settings) -> usize {
    // 0 = no limit.
    let least = |per_consumer: u32, per_subscription: u32| {
        let limits = [
            (per_consumer as usize).saturating_mul(consumers),
            per_subscription as usize,
        ];
        limits.into_iter().filter(|limit| *limit > 0).min()
    };
    least(
        settings.key_shared_look_ahead_msg_in_replay_threshold_per_consumer,
        settings.key_shared_look_ahead_msg_in_replay_threshold_per_subscription,
    )
    .or_else(|| {
        least(
            settings.policies.max_unacked_per_consumer,
            settings.policies.max_unacked_per_subscription,
        )
    })
    .map_or(MAX_WAITING, |limit| limit.min(MAX_WAITING))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::indexing_slicing)]

    use super::*;

    fn c(place: u32) -> ConsumerKey {
        ConsumerKey::new(place)
    }

    #[test]
    fn the_look_ahead_is_the_least_of_the_limits_there_are() {
        let mut settings = Settings::default();
        assert_eq!(look_ahead(1, &settings), 4000);
        assert_eq!(look_ahead(100, &settings), 40_000);
        settings.key_shared_look_ahead_msg_in_replay_threshold_per_consumer = 0;
        assert_eq!(look_ahead(1, &settings), 40_000);
        settings.key_shared_look_ahead_msg_in_replay_threshold_per_subscription = 0;
        assert_eq!(look_ahead(1, &settings), 50_000);
        assert_eq!(look_ahead(100, &settings), 200_000);
        settings.policies.max_unacked_per_consumer = 0;
        settings.policies.max_unacked_per_subscription = 0;
        assert_eq!(look_ahead(1, &settings), MAX_WAITING);
    }

    fn candidate(entry: i64, key_hash: u32) -> EntryDispatchKeys {
        EntryDispatchKeys {
            position: Position::new(1, entry),
            key_hash,
        }
    }

    #[test]
    fn statistics_tell_ranges_and_what_drains() {
        let mut keys = KeySharedDispatcher::new(None, &Settings::default());
        keys.keys.join(0, "alpha", &[]);
        let stats = keys.statistics();
        assert_eq!(
            (stats.mode, stats.allow_out_of_order),
            ("AUTO_SPLIT", false)
        );
        assert_eq!(stats.consumers[&c(0)].ranges, [(1, 65_535)]);
        for n in 0..100 {
            let slot = keys.slot(&candidate(n, n as u32 * 600));
            assert!(keys.admit(c(0), slot));
        }
        keys.keys.join(1, "beta", &[]);
        let stats = keys.statistics();
        let [alpha, beta] = [0, 1].map(|index| &stats.consumers[&c(index)]);
        let moved = alpha.draining.len();
        assert!((20..80).contains(&moved), "{moved}");
        assert!(beta.draining.is_empty() && beta.ranges.len() > 10);
        let owned = |range: &(u32, u32), slot: u32| (range.0..=range.1).contains(&slot);
        for draining in &alpha.draining {
            let slot = u32::from(draining.slot);
            assert!(beta.ranges.iter().any(|range| owned(range, slot)));
            assert_eq!((draining.unacked, draining.blocked), (1, 0));
        }
        for n in 0..100 {
            let slot = keys.slot(&candidate(n, n as u32 * 600));
            keys.released(c(0), slot);
        }
        let stats = keys.statistics();
        assert_eq!(stats.consumers[&c(0)].drained, moved as u64);
        assert!(stats.consumers[&c(0)].draining.is_empty());
    }
}
