//! Tracks which messages of each batch this client has acknowledged.
//!
//! The broker sees a batch as one entry. Without batch-index acknowledgment, the entry is
//! acknowledged once all its messages are. In either mode, messages acknowledged here are skipped
//! when the batch is redelivered.

use std::collections::BTreeMap;

use super::ackset::AckSet;
use super::message::EntryId;

/// The unacknowledged messages of each delivered batch. Beyond `max` batches, the one with the
/// lowest position is forgotten, and its acknowledged messages may then be delivered again.
#[derive(Debug)]
pub(super) struct BatchAckTracker {
    remaining: BTreeMap<EntryId, TrackedBatch>,
    max: usize,
}

/// The two sets stay apart, because a delivery also omits the messages that open transactions have
/// reserved. After an abort, a later delivery contains them.
#[derive(Debug)]
struct TrackedBatch {
    /// The messages that this client has neither acknowledged nor skipped.
    unacknowledged: AckSet,
    /// The messages of the latest delivery, or `None` for all.
    delivered: Option<AckSet>,
}

/// The messages of a batch that remain unacknowledged after an acknowledgment.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum UnackedBatchIndexes {
    /// No messages remain, so the whole entry is acknowledged.
    Nothing,
    /// The messages in the set remain unacknowledged.
    Some(AckSet),
}

impl BatchAckTracker {
    pub(super) fn new(max: usize) -> Self {
        Self {
            remaining: BTreeMap::new(),
            max: max.max(1),
        }
    }

    fn track(&mut self, entry: EntryId, size: u32) -> &mut TrackedBatch {
        self.remaining.entry(entry).or_insert_with(|| TrackedBatch {
            unacknowledged: AckSet::full(size),
            delivered: None,
        })
    }

    /// Records the delivery of a batch. `from_broker` is the set of its messages that the broker
    /// delivers, or `None` for all.
    pub(super) fn delivered(&mut self, entry: EntryId, size: u32, from_broker: Option<&AckSet>) {
        self.track(entry, size).delivered = from_broker.cloned();
        self.trim_around(entry);
    }

    /// Forgets the batches beyond the limit, but never `entry`.
    pub(super) fn trim_around(&mut self, entry: EntryId) {
        while self.remaining.len() > self.max {
            let lowest = self.remaining.keys().find(|&&other| other != entry);
            let Some(&lowest) = lowest else { break };
            self.remaining.remove(&lowest);
        }
    }

    /// Returns whether a message is unacknowledged and should be delivered. All messages of an
    /// untracked batch are.
    pub(super) fn contains(&self, entry: EntryId, index: u32) -> bool {
        self.remaining.get(&entry).is_none_or(|batch| {
            let delivered = batch.delivered.as_ref();
            batch.unacknowledged.contains(index) && delivered.is_none_or(|it| it.contains(index))
        })
    }

    /// Marks one message as acknowledged and returns the remainder of its batch. A completed batch
    /// is no longer tracked.
    pub(super) fn done(&mut self, entry: EntryId, index: u32, size: u32) -> UnackedBatchIndexes {
        self.track(entry, size).unacknowledged.clear(index);
        self.left(entry)
    }

    /// Marks a message of the batch being unpacked as not to be delivered. The batch stays tracked
    /// even if no message remains.
    pub(super) fn skip(&mut self, entry: EntryId, index: u32) {
        if let Some(batch) = self.remaining.get_mut(&entry) {
            batch.unacknowledged.clear(index);
        }
    }

    /// Marks all messages up to and including `index` as acknowledged, and returns the remainder of
    /// the batch.
    pub(super) fn done_through(
        &mut self,
        entry: EntryId,
        index: u32,
        size: u32,
    ) -> UnackedBatchIndexes {
        self.track(entry, size).unacknowledged.clear_through(index);
        self.left(entry)
    }

    /// Returns the unacknowledged remainder of a delivered batch, and stops tracking the batch if
    /// it is empty.
    pub(super) fn left(&mut self, entry: EntryId) -> UnackedBatchIndexes {
        let Some(batch) = self.remaining.get(&entry) else {
            return UnackedBatchIndexes::Nothing;
        };
        let mut left = batch.unacknowledged.clone();
        if let Some(delivered) = &batch.delivered {
            left.intersect(delivered);
        }
        if left.is_empty() {
            self.remaining.remove(&entry);
            return UnackedBatchIndexes::Nothing;
        }
        UnackedBatchIndexes::Some(left)
    }

    /// Stops tracking all batches before `entry`, and `entry` too if `itself` is set.
    pub(super) fn forget_before(&mut self, entry: EntryId, itself: bool) {
        let mut kept = self.remaining.split_off(&entry);
        if itself {
            kept.remove(&entry);
        }
        self.remaining = kept;
    }

    /// Keeps only the batches for which `kept` returns `true`.
    pub(super) fn retain(&mut self, kept: impl Fn(EntryId) -> bool) {
        self.remaining.retain(|&entry, _| kept(entry));
    }

    /// Returns the approximate memory usage in bytes.
    pub(super) fn bytes(&self) -> usize {
        let each = |batch: &TrackedBatch| {
            let delivered = batch.delivered.as_ref().map_or(0, AckSet::bytes);
            2 * size_of::<(EntryId, TrackedBatch)>() + batch.unacknowledged.bytes() + delivered
        };
        self.remaining.values().map(each).sum()
    }

    pub(super) fn forget(&mut self, entry: EntryId) {
        self.remaining.remove(&entry);
    }

    pub(super) fn clear(&mut self) {
        self.remaining.clear();
    }
}
