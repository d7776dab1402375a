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
    remaining: BTreeMap<EntryId, AckSet>,
    max: usize,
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

    /// Records the delivery of a batch. `from_broker` is the set of messages that the broker
    /// considers unacknowledged, or `None` for all.
    pub(super) fn delivered(&mut self, entry: EntryId, size: u32, from_broker: Option<&AckSet>) {
        let set = self
            .remaining
            .entry(entry)
            .or_insert_with(|| AckSet::full(size));
        if let Some(from_broker) = from_broker {
            set.intersect(from_broker);
        }
        while self.remaining.len() > self.max {
            // Never stop tracking the batch that was just delivered.
            let lowest = self.remaining.keys().find(|&&other| other != entry);
            let Some(&lowest) = lowest else { break };
            self.remaining.remove(&lowest);
        }
    }

    /// Returns whether a message is unacknowledged and should be delivered. All messages of an
    /// untracked batch are.
    pub(super) fn contains(&self, entry: EntryId, index: u32) -> bool {
        self.remaining
            .get(&entry)
            .is_none_or(|set| set.contains(index))
    }

    /// Marks one message as acknowledged and returns the remainder of its batch. A completed batch
    /// is no longer tracked.
    pub(super) fn done(&mut self, entry: EntryId, index: u32, size: u32) -> UnackedBatchIndexes {
        let set = self
            .remaining
            .entry(entry)
            .or_insert_with(|| AckSet::full(size));
        set.clear(index);
        self.left(entry)
    }

    /// Marks a message of the batch being unpacked as not to be delivered. The batch stays tracked
    /// even if no message remains.
    pub(super) fn skip(&mut self, entry: EntryId, index: u32) {
        if let Some(set) = self.remaining.get_mut(&entry) {
            set.clear(index);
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
        let set = self
            .remaining
            .entry(entry)
            .or_insert_with(|| AckSet::full(size));
        set.clear_through(index);
        self.left(entry)
    }

    /// Returns the unacknowledged remainder of a delivered batch, and stops tracking the batch if
    /// it is empty.
    pub(super) fn left(&mut self, entry: EntryId) -> UnackedBatchIndexes {
        match self.remaining.get(&entry) {
            Some(set) if !set.is_empty() => UnackedBatchIndexes::Some(set.clone()),
            _ => {
                self.remaining.remove(&entry);
                UnackedBatchIndexes::Nothing
            }
        }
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
        let each = |set: &AckSet| 2 * size_of::<(EntryId, AckSet)>() + set.bytes();
        self.remaining.values().map(each).sum()
    }

    pub(super) fn forget(&mut self, entry: EntryId) {
        self.remaining.remove(&entry);
    }

    pub(super) fn clear(&mut self) {
        self.remaining.clear();
    }
}
