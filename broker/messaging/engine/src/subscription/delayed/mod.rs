//! Delayed delivery: entries whose `deliver_at_time` is in the future, on Shared and Key_Shared
//! subscriptions.
//!
//! Dispatch puts such an entry aside when it first reads it ([`DelayedDeliveryTracker::put_aside`]); it
//! costs no permits and stays in the backlog. At its time it is *due* and is dispatched like any
//! other entry.
//!
//! Every unacknowledged entry up to the read position is in flight, reserved by a transaction, in
//! the in-memory [`queue`], or in one of the tracked log ranges ([`stretches`]), from which
//! [`reading`] refills the queue. A refill skips entries that are elsewhere, so a range may safely
//! cover too much. A stored resume point ([`bookmark`]) preserves this state while there are no
//! consumers.

pub(crate) mod bookmark;
mod kept;
mod queue;
mod reading;
mod sent;
mod stretches;
mod timing;

use bytes::Bytes;
use vela_log::Position;
use vela_log::sorted::DeliveryTimeKey;

use self::queue::DelayedEntryQueue;
pub(super) use self::reading::{end_pass, read_ahead, read_on};
pub(crate) use self::timing::{is_short, limit};
use super::leftovers::DeferredDropQueue;
use vela_log::attributes::Bookmark;

/// The policy for delayed delivery.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) struct DelayedDeliveryConfig {
    /// If false, all entries are delivered at once.
    pub(crate) enabled: bool,
    /// `delayedDeliveryTickTimeMillis`, at least 1.
    pub(crate) tick_ms: u64,
    /// `isDelayedDeliveryDeliverAtTimeStrict`: entries that are due within `tick_ms` are delayed
    /// too.
    pub(crate) strict: bool,
    /// The maximum number of entries in each in-memory stage of the delayed queue (waiting, due,
    /// recently sent). The byte limits are derived from this number.
    pub(crate) limit: usize,
    /// Whether memory is so low that clients are about to be rejected. No entry data is copied
    /// then.
    pub(crate) is_short: bool,
}

impl DelayedDeliveryConfig {
    /// Whether an entry with the delivery time `at_ms` is delayed at `now_ms`, both since the Unix epoch.
    pub(crate) fn delays(&self, at_ms: u64, now_ms: u64) -> bool {
        let early = if self.strict { 0 } else { self.tick_ms };
        self.enabled && at_ms > now_ms.saturating_add(early)
    }

    /// Returns the latest delivery time that counts as due at `now_ms`.
    fn due(&self, now_ms: u64) -> u64 {
        if self.enabled { now_ms } else { u64::MAX }
    }

    /// Returns the number of delayed entries that one dispatch pass scans, marks as due or drops
    /// from memory. The number shrinks as more subscriptions share the core.
    fn step(&self) -> usize {
        (self.limit / 32).clamp(64, 1024)
    }

    /// When to check for an entry that is due at `at_ms`. Entries within the same eighth of
    /// `delayedDeliveryTickTimeMillis` share one check.
    fn check_time(&self, at_ms: u64) -> u64 {
        let step = (self.tick_ms / 8).max(1);
        at_ms.div_ceil(step).saturating_mul(step)
    }
}

/// The state of a subscription that currently has delayed entries.
#[derive(Default)]
struct DelayedDeliveryState {
    queue: DelayedEntryQueue,
    reader: reading::DelayedQueueRefillState,
    renewal: bookmark::DelayedCheckpointTracker,
    /// Whether new entries must wait because some overdue delayed entries are not yet loaded or
    /// marked as due. New entries with the same message keys must not overtake the overdue ones.
    holds_new: bool,
}

/// The delayed entries of one subscription. All times are milliseconds since the Unix epoch.
#[derive(Default)]
pub(crate) struct DelayedDeliveryTracker {
    active: Option<Box<DelayedDeliveryState>>,
    bookmark: Option<Box<Bookmark>>,
    /// When the subscription's timer fires, in monotonic milliseconds.
    timer: Option<u64>,
}

impl DelayedDeliveryTracker {
    #[inline]
    fn queue(&self) -> Option<&DelayedEntryQueue> {
        self.active.as_ref().map(|active| &active.queue)
    }

    /// Returns whether the subscription has no delayed entries.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.active.is_none()
    }

    /// Whether the subscription has delayed entries, or a bookmark (a resume point for delayed
    /// delivery).
    pub(crate) fn is_in_use(&self) -> bool {
        self.active.is_some() || self.bookmark.is_some()
    }

    /// Returns a lower bound on the delivery times of the waiting entries.
    pub(crate) fn next_time(&self) -> Option<u64> {
        self.queue()?.next_time()
    }

    #[inline]
    pub(super) fn holds_new(&self) -> bool {
        self.active.as_ref().is_some_and(|it| it.holds_new)
    }

    /// Returns whether a delayed entry at or before `last` is in memory.
    pub(crate) fn waits_within(&self, last: Position) -> bool {
        self.queue()
            .is_some_and(|it| it.positions().any(|at| at <= last))
    }

    /// Returns the number of entries that are due but not yet dispatched.
    pub(crate) fn due(&self) -> usize {
        self.due_from(Position::EARLIEST)
    }

    /// Returns the number of due, undispatched entries at or after `first`.
    pub(crate) fn due_from(&self, first: Position) -> usize {
        let count =
            |queue: &DelayedEntryQueue| queue.due().len() - queue.due().range(..first).count();
        self.queue().map_or(0, count)
    }

    pub(crate) fn is_due(&self, position: Position) -> bool {
        self.queue()
            .is_some_and(|it| it.due().contains_key(&position))
    }

    pub(super) fn all_due(&self) -> impl Iterator<Item = Position> {
        (self.queue().into_iter()).flat_map(|it| it.due().keys().copied())
    }

    #[inline]
    pub(super) fn first_due(&self) -> Option<Position> {
        self.queue()?.due().keys().next().copied()
    }

    /// Returns whether the entry is waiting in memory for its delivery time.
    pub(super) fn has(&self, key: DeliveryTimeKey) -> bool {
        self.queue().is_some_and(|it| it.has(key))
    }

    /// Returns the in-memory copy of a small entry that is due or was recently dispatched.
    pub(super) fn copy_of(&self, position: Position) -> Option<Bytes> {
        self.queue()?.copy_of(position)
    }

    /// Returns the approximate memory, in bytes, of the in-memory delayed entries and of the log
    /// ranges (stretches) that track the other delayed entries.
    pub(crate) fn memory(&self) -> usize {
        self.queue()
            .map_or(0, |it| size_of::<DelayedDeliveryState>() + it.memory())
    }

    /// Returns the approximate memory of the delayed delivery state in bytes, including its resume
    /// point (bookmark).
    pub(super) fn charged_bytes(&self) -> usize {
        self.memory() + self.bookmark.as_deref().map_or(0, bookmark::memory)
    }

    /// Whether a new entry with the delivery time `at_ms` must wait. One that is due within
    /// `delayedDeliveryTickTimeMillis` may be delivered early, but must not overtake an entry that
    /// waits for the same or an earlier time.
    pub(super) fn holds_back(&self, rule: &DelayedDeliveryConfig, at_ms: u64, now_ms: u64) -> bool {
        rule.delays(at_ms, now_ms)
            || (rule.enabled && self.next_time().is_some_and(|at| at <= at_ms))
    }

    /// Holds an entry back until its delivery time.
    pub(super) fn put_aside(
        &mut self,
        key: DeliveryTimeKey,
        data: &[u8],
        rule: &DelayedDeliveryConfig,
        now_ms: u64,
    ) {
        let active = self.active.get_or_insert_default();
        active.renewal.note();
        active.queue.put(key, data, rule, now_ms);
    }

    /// Records that an entry with a delivery time was dispatched.
    pub(super) fn let_go(
        &mut self,
        key: DeliveryTimeKey,
        rule: &DelayedDeliveryConfig,
        now_ms: u64,
    ) {
        if let Some(active) = &mut self.active {
            active.renewal.note();
            active.queue.let_go(key, rule, now_ms);
        }
    }

    /// Removes a due entry that was dispatched or acknowledged. Returns `true` if more entries can
    /// now become due.
    pub(super) fn take(&mut self, position: Position) -> bool {
        self.active
            .as_mut()
            .is_some_and(|it| it.queue.take(position))
    }

    /// Frees the delayed entries up to `last`, which have expired. Takes linear time in the number
    /// of entries in memory.
    pub(super) fn remove_through(&mut self, last: Position) {
        self.active.take_if(|active| {
            active.queue.remove_through(last);
            active.queue.is_empty()
        });
    }

    /// Handles a timer that fired. Returns `true` if it is the most recently set timer.
    pub(crate) fn fires(&mut self, at: u64) -> bool {
        self.timer.take_if(|set| *set == at).is_some()
    }

    /// Clears the delayed delivery state, except for the resume point (bookmark) and the timer,
    /// which then fires without effect.
    pub(super) fn clear(&mut self, leftovers: &mut DeferredDropQueue) {
        if let Some(active) = self.active.take() {
            active.queue.discard(leftovers);
        }
    }

    /// Checks that no delayed entry is also `held`: pending at a consumer, or in another delivery
    /// queue.
    pub(super) fn audit(&self, held: impl Fn(Position) -> bool) -> Result<(), String> {
        match self
            .queue()
            .and_then(|it| it.positions().find(|at| held(*at)))
        {
            Some(twice) => Err(format!("{twice} is delayed and out, or queued twice")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
