//! Delayed delivery: entries whose `deliver_at_time` is in the future, on Shared and Key_Shared subscriptions.
//!
//! Dispatch puts such an entry aside when it first reads it ([`Delayed::put_aside`]); it costs no permits and stays in
//! the backlog. At its time it is *due* and is dispatched like any other entry.
//!
//! Every unacknowledged entry up to the read position is in flight, reserved by a transaction, in the [`queue`], or in
//! one of the [`stretches`] of the log, from which [`reading`] refills the queue. A refill passes over entries that are
//! elsewhere, so a stretch may always cover too much. The [`bookmark`] carries this over a time without consumers.

pub(crate) mod bookmark;
mod kept;
mod queue;
mod reading;
mod sent;
mod stretches;
mod timing;

use bytes::Bytes;
use vela_log::Position;
use vela_log::sorted::DueKey;

use self::bookmark::Bookmark;
use self::queue::Queue;
pub(super) use self::reading::{end_pass, read_ahead, read_on};
pub(crate) use self::timing::{is_short, limit};
use super::leftovers::Leftovers;

/// The policy for delayed delivery.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) struct Rule {
    /// If false, all entries are delivered at once.
    pub(crate) enabled: bool,
    /// `delayedDeliveryTickTimeMillis`, at least 1.
    pub(crate) tick_ms: u64,
    /// `isDelayedDeliveryDeliverAtTimeStrict`: entries that are due within a tick are delayed too.
    pub(crate) strict: bool,
    /// The limit on entries in each part of the queue. The limits on their bytes follow from it.
    pub(crate) limit: usize,
    /// Clients are about to be refused for lack of memory, so no entry is copied.
    pub(crate) is_short: bool,
}

impl Rule {
    /// Whether an entry with the delivery time `at_ms` is delayed at `now_ms`, both since the Unix epoch.
    pub(crate) fn delays(&self, at_ms: u64, now_ms: u64) -> bool {
        let early = if self.strict { 0 } else { self.tick_ms };
        self.enabled && at_ms > now_ms.saturating_add(early)
    }

    /// Everything up to this time is due.
    fn due(&self, now_ms: u64) -> u64 {
        if self.enabled { now_ms } else { u64::MAX }
    }

    /// Entries that one pass scans, makes due or evicts. It falls as more subscriptions share the core's turns.
    fn step(&self) -> usize {
        (self.limit / 32).clamp(64, 1024)
    }

    /// When to check for an entry that is due at `at_ms`. Entries within the same eighth of a tick share one check.
    fn check_time(&self, at_ms: u64) -> u64 {
        let step = (self.tick_ms / 8).max(1);
        at_ms.div_ceil(step).saturating_mul(step)
    }
}

/// What a subscription has while it holds entries back.
#[derive(Default)]
struct Active {
    queue: Queue,
    reader: reading::Reader,
    renewal: bookmark::Renewal,
    /// Entries are overdue that are not in memory or not yet promoted, and new ones of their keys must not overtake them.
    holds_new: bool,
}

/// The delayed entries of one subscription. All times are milliseconds since the Unix epoch.
#[derive(Default)]
pub(crate) struct Delayed {
    active: Option<Box<Active>>,
    bookmark: Option<Box<Bookmark>>,
    /// When the subscription's timer fires, in monotonic milliseconds.
    timer: Option<u64>,
}

impl Delayed {
    #[inline]
    fn queue(&self) -> Option<&Queue> {
        self.active.as_ref().map(|active| &active.queue)
    }

    /// Whether dispatch has no delayed entries to look after.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.active.is_none()
    }

    /// Whether there are delayed entries or a bookmark.
    pub(crate) fn is_in_use(&self) -> bool {
        self.active.is_some() || self.bookmark.is_some()
    }

    /// No waiting entry is due before this time.
    pub(crate) fn next_time(&self) -> Option<u64> {
        self.queue()?.next_time()
    }

    #[inline]
    pub(super) fn holds_new(&self) -> bool {
        self.active.as_ref().is_some_and(|it| it.holds_new)
    }

    /// Whether an entry up to this position is known to wait.
    pub(crate) fn waits_within(&self, last: Position) -> bool {
        self.queue()
            .is_some_and(|it| it.positions().any(|at| at <= last))
    }

    /// Entries that are due and not dispatched.
    pub(crate) fn due(&self) -> usize {
        self.due_from(Position::EARLIEST)
    }

    /// The number of those from `first` on.
    pub(crate) fn due_from(&self, first: Position) -> usize {
        let count = |queue: &Queue| queue.due().len() - queue.due().range(..first).count();
        self.queue().map_or(0, count)
    }

    pub(crate) fn is_due(&self, position: Position) -> bool {
        self.queue()
            .is_some_and(|it| it.due().contains_key(&position))
    }

    #[inline]
    pub(super) fn first_due(&self) -> Option<Position> {
        self.queue()?.due().keys().next().copied()
    }

    /// Whether an entry waits in memory for its time.
    pub(super) fn has(&self, key: DueKey) -> bool {
        self.queue().is_some_and(|it| it.has(key))
    }

    /// The copy of a small entry that is due or was dispatched lately.
    pub(super) fn copy_of(&self, position: Position) -> Option<Bytes> {
        self.queue()?.copy_of(position)
    }

    /// Approximate memory of the entries and stretches, in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.queue()
            .map_or(0, |it| size_of::<Active>() + it.memory())
    }

    /// The same with the bookmark.
    pub(super) fn charged_bytes(&self) -> usize {
        self.memory() + self.bookmark.as_ref().map_or(0, |it| it.memory())
    }

    /// Whether a new entry with the delivery time `at_ms` must wait. One that is due within a tick may be delivered
    /// early, but must not overtake an entry that waits for the same or an earlier time.
    pub(super) fn holds_back(&self, rule: &Rule, at_ms: u64, now_ms: u64) -> bool {
        rule.delays(at_ms, now_ms)
            || (rule.enabled && self.next_time().is_some_and(|at| at <= at_ms))
    }

    /// An entry waits for its time.
    pub(super) fn put_aside(&mut self, key: DueKey, data: &[u8], rule: &Rule, now_ms: u64) {
        let active = self.active.get_or_insert_default();
        active.renewal.note();
        active.queue.put(key, data, rule, now_ms);
    }

    /// An entry with a delivery time is dispatched.
    pub(super) fn let_go(&mut self, key: DueKey, rule: &Rule, now_ms: u64) {
        if let Some(active) = &mut self.active {
            active.renewal.note();
            active.queue.let_go(key, rule, now_ms);
        }
    }

    /// Removes a due entry that was dispatched or acknowledged. True if that makes room for the next ones.
    pub(crate) fn take(&mut self, position: Position) -> bool {
        self.active
            .as_mut()
            .is_some_and(|it| it.queue.take(position))
    }

    /// Frees the memory of the entries up to `last`, which have expired. Linear in the entries that are kept.
    pub(super) fn remove_through(&mut self, last: Position) {
        self.active.take_if(|active| {
            active.queue.remove_through(last);
            active.queue.is_empty()
        });
    }

    /// A timer fires. True if it is the one that was set last.
    pub(crate) fn fires(&mut self, at: u64) -> bool {
        self.timer.take_if(|set| *set == at).is_some()
    }

    /// Clears everything but the bookmark and the timer, which then fires without effect.
    pub(super) fn clear(&mut self, leftovers: &mut Leftovers) {
        if let Some(active) = self.active.take() {
            active.queue.discard(leftovers);
        }
    }

    /// Checks that no delayed entry is also `held`: pending, or waiting elsewhere.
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
