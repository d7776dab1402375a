//! Decides when to trust a target cluster that reports an entry as a duplicate.
//!
//! Pulsar keeps one high-water mark per producer name, and treats all entries up to the mark as
//! duplicates. That is wrong if the mark predates a restore of the source, or if later entries have
//! overtaken a rejected entry (apache/pulsar#26113). When in doubt, the replicator switches to a
//! new producer name, which has no mark, because storing an entry twice is better than losing it.

use vela_codec::replication::is_same_topic;
use vela_log::Position;

/// The method by which a target cluster identifies and deduplicates replicated entries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeduplicationMethod {
    /// By source position and ledger stamp (a value that distinguishes ledgers with the same id),
    /// as Vela does. A Vela target lets no entry overtake a rejected entry, and always detects
    /// duplicates correctly.
    Stamps,
    /// By the entry's position in the source cluster.
    Positions,
    /// By the names and sequence ids of the original producers.
    SequenceIds,
}

/// Identifies an entry in the source cluster: its position, and a tag (stamp) that distinguishes
/// ledgers that had the same id at different times.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct SourceEntryId {
    pub(crate) position: Position,
    pub(crate) stamp: u64,
}

impl SourceEntryId {
    /// Returns false if the topic was recreated between the two entries.
    pub(crate) fn is_comparable(self, other: Self) -> bool {
        is_same_topic(self.stamp, other.stamp)
    }
}

/// The deduplication state that a replicator keeps across its producers, to judge the target's
/// duplicate receipts.
#[derive(Default)]
pub(crate) struct ReplicatorDedupState {
    /// The last entry that the target cluster has stored under the current producer name. If the
    /// highest position that the target remembers for deduplication is beyond this entry, this
    /// replicator has set it.
    stored: Option<SourceEntryId>,
    /// The entry for which the replicator switched to a different producer name, to bypass the
    /// target cluster's deduplication. `None` while it uses its normal name.
    renamed_for: Option<SourceEntryId>,
    /// Entries up to this position may have been rejected by the target cluster and then overtaken
    /// by later entries.
    doubted: Option<Position>,
    /// The entry at which the last rejection stopped the replicator.
    refused: Option<Position>,
}

impl ReplicatorDedupState {
    pub(crate) fn name(&self, usual: String, by_position: bool) -> String {
        let Some(SourceEntryId { position, stamp }) = self.renamed_for else {
            return usual;
        };
        // A target that deduplicates by sequence id ignores a replicator's producer name. The
        // prefix makes it an ordinary producer name, which has its own deduplication state.
        let prefix = if by_position { "" } else { "late." };
        format!("{prefix}{usual}-->{stamp}-{}", position.entry)
    }

    pub(crate) fn believes_duplicate(
        &self,
        dialect: DeduplicationMethod,
        origin: SourceEntryId,
    ) -> bool {
        if dialect == DeduplicationMethod::Stamps || self.renamed_for == Some(origin) {
            return true;
        }
        let owns_mark = self.stored.is_some_and(|it| it.is_comparable(origin));
        let is_named = self.renamed_for.is_some_and(|it| it.stamp == origin.stamp);
        Some(origin.position) > self.doubted
            && (dialect == DeduplicationMethod::SequenceIds || owns_mark || is_named)
    }

    /// Returns whether no further entry may be sent until this entry has a receipt.
    pub(crate) fn isolates(&self, origin: SourceEntryId) -> bool {
        self.refused == Some(origin.position) || self.renamed_for == Some(origin)
    }

    /// Returns whether the replicator must return to its normal producer name before sending the
    /// entry `origin`. A target that deduplicates by sequence id may get only one entry under a
    /// substitute name, because it would compare the sequence ids of different original producers.
    pub(crate) fn needs_usual_name(
        &self,
        dialect: DeduplicationMethod,
        origin: SourceEntryId,
    ) -> bool {
        dialect == DeduplicationMethod::SequenceIds
            && self.renamed_for.is_some_and(|it| it != origin)
    }

    pub(crate) fn stored(&mut self, origin: SourceEntryId) {
        self.stored = Some(origin);
    }

    pub(crate) fn refuse(&mut self, first: Position, last: Position) {
        self.refused = Some(first);
        self.doubted = self.doubted.max(Some(last));
    }

    pub(crate) fn rename(&mut self, dialect: DeduplicationMethod, origin: Option<SourceEntryId>) {
        (self.renamed_for, self.stored) = (origin, None);
        if dialect == DeduplicationMethod::Positions {
            self.doubted = None;
        }
    }
}
