//! Slows the producers of backlogs while sorting falls behind, so that the in-memory entry index
//! stays below its limit, at which all connections of the shard would stop.
//!
//! Each connection may publish a small share to topics with a backlog. What it publishes beyond that
//! adds to the shard's *debt* of bytes to sort, and the connection is paused until the debt is paid
//! off. The rate of payment falls as the index grows: from unlimited, where pacing begins, to a
//! fraction of the measured sort rate. So the index levels off where publishing is as fast as
//! sorting.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::message::ClientSessionRef;

/// The period over which the bytes of connections are compared, in milliseconds.
const PERIOD_MS: u64 = 100;
/// The debt that pauses no connection, as the milliseconds needed to pay it off. This is also the
/// longest time for which paused connections wait without a new look at the index.
const STEP_MS: u64 = 10;
/// The debt is paid off at no less than `1 / SLOWEST_SHARE` of the sort rate, so that no producer
/// stops.
const SLOWEST_SHARE: u64 = 8;
/// The sort rate that is assumed until one has been measured, in bytes per millisecond.
const FIRST_SORT_RATE: u64 = 64 << 10;

/// Paces the publishes of one shard. Bytes are counted as by
/// [`sort_work`](vela_log::sorted::sort_work), and times are monotonic milliseconds.
#[derive(Debug, Default)]
pub(super) struct BacklogPublishPacer {
    /// The index sizes, in extents, over which the rate falls. Empty if sorting cannot shrink the
    /// index.
    range: Range<usize>,
    /// The bytes per millisecond that recent sorts handled while the index was large.
    measured_rate: Option<u64>,
    debt: u64,
    paid_at: u64,
    /// The number of the current period, and each connection's bytes in that period.
    period: (u64, BTreeMap<ClientSessionRef, u64>),
    /// Number of connections that published in the previous period.
    publishers: usize,
    paused: BTreeSet<ClientSessionRef>,
}

impl BacklogPublishPacer {
    /// Sets the index sizes over which the rate falls, given the current size. An empty range ends
    /// pacing.
    pub(super) fn set_range(&mut self, range: Range<usize>, extents: usize) {
        self.range = range;
        if !self.is_active(extents) {
            self.period.1.clear();
        }
    }

    /// Returns whether publishes are paced while the index has `extents`.
    #[inline]
    pub(super) fn is_active(&self, extents: usize) -> bool {
        extents > self.range.start && !self.range.is_empty()
    }

    pub(super) fn is_pausing(&self) -> bool {
        !self.paused.is_empty()
    }

    /// Records a sort that ran at full speed.
    pub(super) fn note_sort(&mut self, work: u64, took_ms: u64) {
        let rate = (work / took_ms.max(1)).max(1);
        if self.measured_rate.is_none() {
            // The assumed rate may have allowed a debt that would now take minutes to pay off.
            self.debt = 0;
        }
        self.measured_rate = Some(self.measured_rate.map_or(rate, |it| it.midpoint(rate)));
    }

    fn sort_rate(&self) -> u64 {
        self.measured_rate.unwrap_or(FIRST_SORT_RATE)
    }

    /// Returns the bytes per millisecond at which the debt is paid off. Pacing must be active.
    fn rate(&self, extents: usize) -> u64 {
        let left = self.range.end.saturating_sub(extents) as u64;
        let rate = self.sort_rate() * left / (extents - self.range.start) as u64;
        rate.max(self.sort_rate().div_ceil(SLOWEST_SHARE))
    }

    fn pay(&mut self, extents: usize, now_ms: u64) {
        let elapsed = now_ms.saturating_sub(std::mem::replace(&mut self.paid_at, now_ms));
        let paid = self.rate(extents).saturating_mul(elapsed);
        self.debt = self.debt.saturating_sub(paid);
    }

    /// Counts a publish that adds `work` bytes to a backlog. Returns `true` if the caller must
    /// pause the connection, until [`Self::take_released`] returns it. Pacing must be active.
    #[cold]
    pub(super) fn charge(
        &mut self,
        session: ClientSessionRef,
        work: u64,
        extents: usize,
        now_ms: u64,
    ) -> bool {
        if self.period.0 != now_ms / PERIOD_MS {
            self.publishers = self.period.1.len();
            self.period = (now_ms / PERIOD_MS, BTreeMap::new());
        }
        let used = self.period.1.entry(session).or_default();
        *used += work;
        let (used, publishers) = (*used, self.publishers.max(self.period.1.len()));
        // The shares of all connections together are half of the sort rate.
        if used <= self.sort_rate() * PERIOD_MS / (2 * publishers as u64) {
            return false;
        }
        self.pay(extents, now_ms);
        self.debt += work;
        self.debt > self.rate(extents) * STEP_MS && self.paused.insert(session)
    }

    /// Takes the paused connections that may continue.
    pub(super) fn take_released(
        &mut self,
        extents: usize,
        now_ms: u64,
    ) -> BTreeSet<ClientSessionRef> {
        if !self.is_active(extents) {
            return self.take_paused();
        }
        self.pay(extents, now_ms);
        if self.debt > self.rate(extents) * STEP_MS / 2 {
            return BTreeSet::new();
        }
        std::mem::take(&mut self.paused)
    }

    /// Takes all paused connections, and forgives the debt.
    pub(super) fn take_paused(&mut self) -> BTreeSet<ClientSessionRef> {
        self.debt = 0;
        std::mem::take(&mut self.paused)
    }

    /// Returns when [`Self::take_released`] must be called next.
    pub(super) fn next_wakeup(&self) -> Option<u64> {
        self.is_pausing().then_some(self.paid_at + STEP_MS)
    }
}

#[cfg(test)]
mod tests;
