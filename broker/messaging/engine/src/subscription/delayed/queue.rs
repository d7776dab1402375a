//! The queue of a subscription's delayed entries. An entry passes through four stages: `far` (only
//! in the log), `soon` (in memory), `due` and `sent`.
//!
//! Entries become due in order of delivery time and position, so no entry becomes due before every
//! log range (stretch) with an earlier time has been read. Entries that are due together are
//! dispatched in log order.

use bytes::Bytes;
use vela_log::Position;
use vela_log::sorted::DeliveryTimeKey;

use super::DelayedDeliveryConfig;
use super::kept::{DelayedEntry, DelayedEntryMap, DelayedEntryMapCapacity, ENTRY_BYTES};
use super::sent::SentDelayedEntryCache;
use super::stretches::DelayedEntryRangeSet;
use crate::subscription::leftovers::DeferredDropQueue;

/// How long before its earliest delivery time a log range of delayed entries (stretch) is read, in
/// milliseconds.
const LEAD_MS: u64 = 10_000;
/// A delayed entry counts as near, not distant, if its delivery time is within this many
/// milliseconds of now. Few distant entries are kept in memory.
const NEAR_MS: u64 = 60_000;
/// Number of delayed entries kept in memory even if their delivery times are far in the future, so
/// that a sparse backlog is rarely read.
pub(super) const DISTANT_MAX: usize = 1024;
/// Number of delayed entries from which a subscription keeps a bookmark (a resume point for delayed
/// delivery). Fewer entries are cheap to find again in the log.
const MANY: usize = 256;
/// The largest delayed entry whose data is copied into memory, in bytes.
const COPY_MAX: usize = 2000;
/// The byte budget of each in-memory stage of the delayed queue (waiting, due, recently sent), per
/// entry allowed by [`DelayedDeliveryConfig::limit`].
const SOON_BYTES: usize = 128;
const DUE_BYTES: usize = 32;
const SENT_BYTES: usize = 96;
pub(super) const LIMIT_BYTES: usize = SOON_BYTES + DUE_BYTES + SENT_BYTES;
/// The minimum byte budget of each in-memory stage of the delayed queue (waiting, due, recently
/// sent), regardless of the entry limit.
const LEAST_BYTES: usize = 16 << 10;
/// The next log range of delayed entries is read when the in-memory entries that are due before it
/// fill less than `1 / REFILL_PARTS` of the queue's capacity.
const REFILL_PARTS: usize = 3;

fn room(rule: &DelayedDeliveryConfig, bytes_each: usize) -> DelayedEntryMapCapacity {
    DelayedEntryMapCapacity {
        entries: rule.limit.max(1),
        bytes: (rule.limit * bytes_each).max(LEAST_BYTES),
    }
}

#[derive(Default)]
pub(super) struct DelayedEntryQueue {
    /// The log ranges that contain the delayed entries that are not in memory.
    pub(super) far: DelayedEntryRangeSet,
    soon: DelayedEntryMap<DeliveryTimeKey>,
    /// No more delayed entries are read from the log until the entry with this delivery time and
    /// position is due, because enough entries follow it in memory.
    refill_after: Option<DeliveryTimeKey>,
    due: DelayedEntryMap<Position>,
    /// Whether the set of due entries (`due`) was full, and accepts no entries until it is empty.
    /// Otherwise newly due entries at earlier positions would starve its last entries.
    is_draining: bool,
    pub(super) sent: SentDelayedEntryCache,
}

impl DelayedEntryQueue {
    /// Returns whether no entry is waiting or due.
    pub(super) fn is_empty(&self) -> bool {
        self.soon.is_empty() && self.due.is_empty() && self.far.earliest().is_none()
    }

    pub(super) fn is_large(&self) -> bool {
        self.far.earliest().is_some() || self.soon.len() + self.due.len() >= MANY
    }

    pub(super) fn memory(&self) -> usize {
        self.soon.bytes() + self.due.bytes() + self.sent.memory() + self.far.memory()
    }

    /// Returns the smallest [`DelayedDeliveryConfig::limit`] that would hold the waiting entries.
    pub(super) fn used(&self) -> usize {
        self.soon.bytes() / SOON_BYTES
    }

    pub(super) fn due(&self) -> &DelayedEntryMap<Position> {
        &self.due
    }

    pub(super) fn has(&self, key: DeliveryTimeKey) -> bool {
        self.soon.contains_key(&key)
    }

    pub(super) fn copy_of(&self, position: Position) -> Option<Bytes> {
        let entry = self
            .due
            .get(&position)
            .or_else(|| self.sent.entries().get(&position));
        entry?.copy.clone()
    }

    /// Returns the positions of the in-memory entries that are waiting or due.
    pub(super) fn positions(&self) -> impl Iterator<Item = Position> {
        (self.soon.keys().map(|key| key.1)).chain(self.due.keys().copied())
    }

    fn next_key(&self) -> Option<DeliveryTimeKey> {
        let soon = self.soon.keys().next().copied();
        soon.into_iter().chain(self.far.earliest()).min()
    }

    pub(super) fn next_time(&self) -> Option<u64> {
        self.next_key().map(|(at_ms, _)| at_ms)
    }

    /// Returns a lower bound on the (delivery time, position) keys of the unacknowledged delayed
    /// entries, whether they are waiting, due or recently sent.
    pub(super) fn least_key(&self, is_acked: impl Fn(Position) -> bool) -> Option<DeliveryTimeKey> {
        let entries = self.due.iter().chain(self.sent.entries().iter());
        let keys = entries.map(|(position, entry)| (entry.at_ms, *position));
        keys.fold(self.next_key(), |least, key| {
            let lowers = least.is_none_or(|least| key < least) && !is_acked(key.1);
            if lowers { Some(key) } else { least }
        })
    }

    /// Adds a delayed entry that was read from the log. It is kept in memory if it fits; otherwise
    /// only the log range that contains it is remembered.
    pub(super) fn put(
        &mut self,
        key: DeliveryTimeKey,
        data: &[u8],
        rule: &DelayedDeliveryConfig,
        now_ms: u64,
    ) {
        // Copy the data, because a slice would keep its whole log block in memory.
        let copy = || (data.len() <= COPY_MAX).then(|| Bytes::copy_from_slice(data));
        if !self.offer(key, copy, rule, now_ms) {
            self.far.add(key);
        }
    }

    /// Keeps a delayed entry in memory, dropping one with a later delivery time if necessary.
    /// Returns `false` if earlier entries fill the capacity.
    pub(super) fn offer(
        &mut self,
        key: DeliveryTimeKey,
        copy: impl FnOnce() -> Option<Bytes>,
        rule: &DelayedDeliveryConfig,
        now_ms: u64,
    ) -> bool {
        let is_distant = key.0 > rule.due(now_ms).saturating_add(NEAR_MS);
        let is_full = self.soon.fills(room(rule, SOON_BYTES))
            || (is_distant && self.soon.len() >= DISTANT_MAX);
        if is_full && self.soon.keys().next_back() < Some(&key) {
            return false;
        }
        if !self.has(key) && !self.due.contains_key(&key.1) {
            if is_full {
                self.evict_last();
            }
            let (at_ms, copy) = (key.0, if rule.is_short { None } else { copy() });
            self.soon.insert(key, DelayedEntry { at_ms, copy });
            self.shrink(rule, COPY_MAX.div_ceil(ENTRY_BYTES));
        }
        true
    }

    fn has_too_many(&self, rule: &DelayedDeliveryConfig) -> bool {
        let room = room(rule, SOON_BYTES);
        self.soon.len() > room.entries || self.soon.bytes() > room.bytes + 2 * COPY_MAX
    }

    /// Drops from memory up to `most` of the delayed entries with the latest delivery times, while
    /// the queue is over capacity. If memory is low, then also drops the copies of entry data.
    pub(super) fn shrink(&mut self, rule: &DelayedDeliveryConfig, most: usize) {
        for _ in 0..most {
            if !self.has_too_many(rule) {
                break;
            }
            self.evict_last();
        }
        if rule.is_short && !self.has_too_many(rule) {
            self.soon.drop_copies();
            self.due.drop_copies();
            self.sent.drop_copies();
        }
    }

    fn evict_last(&mut self) {
        if let Some(last) = self.soon.keys().next_back().copied() {
            self.soon.remove(&last);
            self.far.add(last);
        }
    }

    /// Marks an entry that was lost to damage as due, so that dispatch acknowledges it.
    pub(super) fn put_lost(&mut self, position: Position) {
        self.due.insert(
            position,
            DelayedEntry {
                at_ms: 0,
                copy: None,
            },
        );
    }

    /// Returns the delayed entry that becomes due next. Returns `None` while the set of due entries
    /// is full and must empty first, or if earlier delayed entries must first be read from the log.
    fn next_soon(&self) -> Option<DeliveryTimeKey> {
        let first = *self.soon.keys().next().filter(|_| !self.is_draining)?;
        self.far
            .earliest()
            .is_none_or(|far| first <= far)
            .then_some(first)
    }

    /// Marks a bounded number of entries whose delivery time has passed as due. Entries for which
    /// `waits` is false are dropped instead.
    pub(super) fn promote(
        &mut self,
        rule: &DelayedDeliveryConfig,
        now_ms: u64,
        waits: impl Fn(Position) -> bool,
    ) {
        let room = room(rule, DUE_BYTES);
        for _ in 0..rule.step() {
            let Some(key) = self.next_soon().filter(|key| key.0 <= rule.due(now_ms)) else {
                break;
            };
            self.is_draining = self.due.fills(room);
            if !self.is_draining
                && let Some(entry) = self.soon.remove(&key).filter(|_| waits(key.1))
            {
                self.due.insert(key.1, entry);
            }
        }
    }

    /// Removes a due entry. Returns `true` if it was the last due entry.
    pub(super) fn take(&mut self, position: Position) -> bool {
        let was_last = self.due.remove(&position).is_some() && self.due.is_empty();
        self.is_draining &= !was_last;
        was_last
    }

    /// Records an entry as sent. An entry that was never delayed and is long overdue is omitted,
    /// because it would move the subscription's resume point (bookmark) far back.
    pub(super) fn let_go(
        &mut self,
        key: DeliveryTimeKey,
        rule: &DelayedDeliveryConfig,
        now_ms: u64,
    ) {
        let (at_ms, position) = key;
        let (due, oldest) = (self.due.get(&position), self.sent.oldest());
        let is_recent = at_ms.saturating_add(NEAR_MS) > now_ms || oldest.is_some_and(|it| it < key);
        let is_wanted = (due.is_some() || is_recent) && (oldest.is_some() || self.is_large());
        if is_wanted {
            let copy = due.and_then(|entry| entry.copy.clone());
            self.sent.push(
                position,
                DelayedEntry { at_ms, copy },
                room(rule, SENT_BYTES),
            );
        }
    }

    /// Returns when to read the log range with the earliest delayed entries, or `None` if there is
    /// none or enough entries are in memory for now.
    fn refill_time(&self, rule: &DelayedDeliveryConfig) -> Option<u64> {
        let far = self.far.earliest()?;
        let first = self.soon.keys().next().copied();
        let has_enough = first
            .zip(self.refill_after)
            .is_some_and(|(first, after)| first <= after && after < far);
        // Only entries that were lost to damage can exceed the limit.
        let is_overfull = self.due.len() > rule.limit.max(1);
        (!has_enough && !is_overfull).then_some(far.0.saturating_sub(LEAD_MS))
    }

    /// Returns whether the earliest log range of delayed entries should be read now.
    pub(super) fn wants_refill(&self, rule: &DelayedDeliveryConfig, now_ms: u64) -> bool {
        self.refill_time(rule)
            .is_some_and(|at| at <= rule.due(now_ms))
    }

    /// Postpones reading further delayed entries from the log if enough in-memory entries are due
    /// before the earliest of them. Takes linear time in the number of those in-memory entries.
    pub(super) fn plan_refill(&mut self, rule: &DelayedDeliveryConfig) {
        let room = room(rule, SOON_BYTES);
        let (mut entries, mut bytes) = (0, 0);
        self.refill_after = self.far.earliest().and_then(|far| {
            self.soon.range(..far).rev().find_map(|(key, entry)| {
                entries += REFILL_PARTS;
                bytes += REFILL_PARTS * entry.bytes();
                (entries >= room.entries || bytes >= room.bytes).then_some(*key)
            })
        });
    }

    /// Returns the next time at which an entry becomes due or a log range must be read. A pending
    /// read is ignored, because its completion wakes the topic.
    pub(super) fn next_work(&self, rule: &DelayedDeliveryConfig, is_reading: bool) -> Option<u64> {
        if self.has_too_many(rule) {
            return Some(0);
        }
        let refill = self.refill_time(rule).filter(|_| !is_reading);
        refill
            .into_iter()
            .chain(self.next_soon().map(|key| key.0))
            .min()
    }

    pub(super) fn remove_through(&mut self, last: Position) {
        self.soon.retain(|(_, position)| *position > last);
        self.due.retain(|position| *position > last);
        self.is_draining &= !self.due.is_empty();
        self.far.remove_through(last);
    }

    /// Hands the entries to `leftovers`, which frees them over several event loop iterations.
    pub(super) fn discard(self, leftovers: &mut DeferredDropQueue) {
        leftovers.take(&mut self.soon.into_entries());
        leftovers.take(&mut self.due.into_entries());
        leftovers.take(&mut self.sent.into_entries());
    }
}
