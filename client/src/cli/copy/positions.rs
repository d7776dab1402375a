//! Maps the positions of a source topic's entries to the positions of their copies in the target
//! topic.

use serde::{Deserialize, Serialize};
use std::fmt;
use vela_proto::MessageIdData;

/// A ledger id and an entry id. Entry -1 is the position before a ledger's first entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct LedgerEntryPosition(pub(super) i64, pub(super) i64);

impl LedgerEntryPosition {
    pub(super) const EARLIEST: Self = Self(-1, -1);

    pub(super) fn of(id: &MessageIdData) -> Self {
        Self(id.ledger_id.cast_signed(), id.entry_id.cast_signed())
    }

    pub(super) fn id(self) -> MessageIdData {
        crate::MessageId::entry(self.0.cast_unsigned(), self.1.cast_unsigned()).to_data()
    }

    /// Parses `LEDGER:ENTRY`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (ledger, entry) = text.trim().split_once(':')?;
        Some(Self(ledger.parse().ok()?, entry.parse().ok()?))
    }

    pub(super) fn is_entry(self) -> bool {
        self.0 >= 0 && self.1 >= 0
    }

    fn plus(self, entries: i64) -> Self {
        Self(self.0, self.1.saturating_add(entries))
    }
}

impl fmt::Display for LedgerEntryPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.0, self.1)
    }
}

/// A range of copied entries that are consecutive in both the source topic and the target topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CopiedEntryRange {
    pub(super) source: LedgerEntryPosition,
    pub(super) target: LedgerEntryPosition,
    pub(super) entries: i64,
}

impl CopiedEntryRange {
    /// Returns how many entries of this range are at or before the source position `at`.
    fn through(&self, at: LedgerEntryPosition) -> i64 {
        if at < self.source {
            0
        } else if at >= self.source.plus(self.entries) {
            self.entries
        } else {
            at.1 - self.source.1 + 1
        }
    }
}

/// The mapping from positions in the source topic to the positions of the copied entries in the
/// target topic, as ascending ranges. There is about one range per source or target ledger.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct CopiedPositionMap(pub(super) Vec<CopiedEntryRange>);

impl CopiedPositionMap {
    pub(super) fn push(&mut self, run: CopiedEntryRange) {
        match self.0.last_mut() {
            Some(last)
                if (
                    last.source.plus(last.entries),
                    last.target.plus(last.entries),
                ) == (run.source, run.target) =>
            {
                last.entries += run.entries;
            }
            _ => self.0.push(run),
        }
    }

    /// Returns the mapping from the target topic to the source topic.
    pub(super) fn inverse(&self) -> Self {
        let runs = self.0.iter().map(|run| CopiedEntryRange {
            source: run.target,
            target: run.source,
            entries: run.entries,
        });
        Self(runs.collect())
    }

    pub(super) fn last_source(&self) -> LedgerEntryPosition {
        self.0.last().map_or(LedgerEntryPosition::EARLIEST, |run| {
            run.source.plus(run.entries - 1)
        })
    }

    pub(super) fn last_target(&self) -> LedgerEntryPosition {
        self.0.last().map_or(LedgerEntryPosition::EARLIEST, |run| {
            run.target.plus(run.entries - 1)
        })
    }

    /// Returns the target position of the last copied entry at or before the source position `at`.
    pub(super) fn at_or_before(&self, at: LedgerEntryPosition) -> Option<LedgerEntryPosition> {
        let run = self.0.get(
            self.0
                .partition_point(|run| run.source <= at)
                .checked_sub(1)?,
        )?;
        Some(run.target.plus(run.through(at) - 1))
    }

    /// Returns the target positions of the source entries after `after`, up to and including
    /// `last`.
    pub(super) fn between(
        &self,
        after: LedgerEntryPosition,
        last: LedgerEntryPosition,
    ) -> impl Iterator<Item = LedgerEntryPosition> {
        let passed = self
            .0
            .partition_point(|run| run.through(after) == run.entries);
        let runs = self
            .0
            .iter()
            .skip(passed)
            .take_while(move |run| run.source <= last);
        runs.flat_map(move |run| {
            (run.through(after)..run.through(last)).map(|index| run.target.plus(index))
        })
    }
}
