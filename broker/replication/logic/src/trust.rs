//! When to believe a target that calls an entry a duplicate.
//!
//! Pulsar keeps one mark for each producer name, and calls everything up to it a duplicate. That is wrong if the mark is
//! from before a restore of the source, or if later entries have passed a refused one (apache/pulsar#26113). In doubt the
//! replicator takes a new name, which has no mark: an entry that is stored twice is better than a lost one.

use vela_codec::replication::is_same_topic;
use vela_log::Position;

/// How a target recognises entries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// By position and stamp. It lets no entry pass a refused one, and is always right about duplicates.
    Stamps,
    /// By position.
    Positions,
    /// By the names and sequence ids of the original producers.
    SequenceIds,
}

/// An entry of the source. The stamp tells apart ledgers that had the same id at different times.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) position: Position,
    pub(crate) stamp: u64,
}

impl Origin {
    /// False if the topic was made anew between the two entries.
    pub(crate) fn is_comparable(self, other: Self) -> bool {
        is_same_topic(self.stamp, other.stamp)
    }
}

/// What a replicator remembers from one producer to the next.
#[derive(Default)]
pub(crate) struct Trust {
    /// The last entry that was stored under the present name. Any mark beyond it is ours.
    stored: Option<Origin>,
    /// The entry for which the present name was taken.
    renamed_for: Option<Origin>,
    /// Entries up to here may have been refused and passed.
    doubted: Option<Position>,
    /// The entry at which the last refusal stopped the replicator.
    refused: Option<Position>,
}

impl Trust {
    pub(crate) fn name(&self, usual: String, by_position: bool) -> String {
        let Some(Origin { position, stamp }) = self.renamed_for else {
            return usual;
        };
        // Without positions a replicator's name does not count, but that of an ordinary producer does.
        let prefix = if by_position { "" } else { "late." };
        format!("{prefix}{usual}-->{stamp}-{}", position.entry)
    }

    pub(crate) fn believes_duplicate(&self, dialect: Dialect, origin: Origin) -> bool {
        if dialect == Dialect::Stamps || self.renamed_for == Some(origin) {
            return true;
        }
        let owns_mark = self.stored.is_some_and(|it| it.is_comparable(origin));
        let is_named = self.renamed_for.is_some_and(|it| it.stamp == origin.stamp);
        Some(origin.position) > self.doubted
            && (dialect == Dialect::SequenceIds || owns_mark || is_named)
    }

    /// Whether nothing may follow the entry until it has a receipt.
    pub(crate) fn isolates(&self, origin: Origin) -> bool {
        self.refused == Some(origin.position) || self.renamed_for == Some(origin)
    }

    /// The name of an ordinary producer serves one entry: the sequence ids of others would be judged together.
    pub(crate) fn needs_usual_name(&self, dialect: Dialect, origin: Origin) -> bool {
        dialect == Dialect::SequenceIds && self.renamed_for.is_some_and(|it| it != origin)
    }

    pub(crate) fn stored(&mut self, origin: Origin) {
        self.stored = Some(origin);
    }

    pub(crate) fn refuse(&mut self, first: Position, last: Position) {
        self.refused = Some(first);
        self.doubted = self.doubted.max(Some(last));
    }

    pub(crate) fn rename(&mut self, dialect: Dialect, origin: Option<Origin>) {
        (self.renamed_for, self.stored) = (origin, None);
        if dialect == Dialect::Positions {
            self.doubted = None;
        }
    }
}
