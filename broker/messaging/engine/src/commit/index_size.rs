//! The size of a shard's in-memory entry index, its limit, and the pacing of publishes that keeps it
//! below that limit.

use vela_limiter::Charge;
use vela_log::EntryRangeInBlock;
use vela_log::sorted::sort_work;

use super::pacing::BacklogPublishPacer;
use crate::message::ClientSessionRef;

/// The size of a shard's in-memory entry index, in extents (a topic's consecutive entries in one log block). Trimmed
/// extents are subtracted only after the next scan of the index.
#[derive(Debug)]
pub(crate) struct InMemoryEntryIndexSize {
    /// Total number of items (a topic's consecutive entries in one log block) ever added to the in-memory entry index.
    pub(crate) added: usize,
    removed: usize,
    /// The size of the in-memory entry index at which publishing connections are throttled, until a background sort job
    /// moves entries to an on-disk table.
    pub(super) max: usize,
    pub(super) pacer: BacklogPublishPacer,
    /// The memory accounted to the in-memory entry index, as of the last time that background jobs were scheduled.
    pub(super) charge: Charge,
}

impl InMemoryEntryIndexSize {
    pub(crate) fn new(extents: usize) -> Self {
        Self {
            added: extents,
            removed: 0,
            max: usize::MAX,
            pacer: BacklogPublishPacer::default(),
            charge: Charge::default(),
        }
    }

    #[inline]
    pub(crate) fn extents(&self) -> usize {
        self.added - self.removed
    }

    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.extents() >= self.max
    }

    /// Returns the memory use of the in-memory entry index in bytes, including the spare capacity of its queues.
    pub(super) fn bytes(&self) -> u64 {
        (self.extents() * size_of::<EntryRangeInBlock>() * 3 / 2) as u64
    }

    /// Removes the size limit of the in-memory entry index, because no further background sort job will run to shrink
    /// it.
    pub(crate) fn lift_bound(&mut self) {
        self.set_bound(usize::MAX, 0);
    }

    /// Sets the size limit of the index, at which sorts have been running at full speed for the
    /// last `pressed` extents.
    pub(super) fn set_bound(&mut self, max: usize, pressed: usize) {
        self.max = max;
        let extents = self.extents();
        // Sorts get a head start, so that a load which they can sustain is not paced. The last
        // eighth is left for the connections that are exempt from pacing.
        let range = max - pressed / 8 * 7..max - pressed / 8;
        self.pacer.set_range(range, extents);
    }

    /// Counts a connection's new entries in a topic with a backlog. Returns `true` if the caller
    /// must pause the connection, so that sorting can catch up.
    #[inline]
    pub(crate) fn pace(
        &mut self,
        session: ClientSessionRef,
        (entries, bytes): (u64, u64),
        now_ms: u64,
    ) -> bool {
        let extents = self.extents();
        self.pacer.is_active(extents)
            && (self.pacer).charge(session, sort_work(entries, bytes), extents, now_ms)
    }

    /// Returns when the connections that [`Self::pace`] has paused may be released next.
    pub(crate) fn next_wakeup(&self) -> Option<u64> {
        self.pacer.next_wakeup()
    }

    pub(crate) fn remove(&mut self, extents: usize) {
        self.removed += extents.min(self.extents());
    }

    /// Corrects the size of the in-memory entry index with the number of items (`extents`) that a scan has counted.
    /// `added` is the value of [`Self::added`] when the scan began; the scan may also have seen later items.
    pub(super) fn counted(&mut self, extents: usize, added: usize) {
        self.removed = self.removed.max(added.saturating_sub(extents));
    }
}
