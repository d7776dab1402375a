//! Purging: a merge of sorted tables drops entries that all subscriptions have acknowledged, even
//! though earlier entries are still unacknowledged.
//!
//! A row of the table's index keeps its range of positions and its published size, and counts the
//! removed entries. Those entries have no record, except for a short one if the row's range begins
//! with a removed entry. Readers get [`REMOVED`] for each of them.

#[cfg(test)]
mod tests;

use super::SortedIndexRow;
use crate::ledgers::ENTRY_OVERHEAD;
use crate::{CursorAckState, Position, PositionSet};

/// The placeholder that readers get for an acknowledged entry that a table merge has removed. No
/// message has these bytes, and no part of them parses as message metadata.
pub const REMOVED: &[u8] = b"\xffremoved";

/// A snapshot of the entries of a topic that all cursors have acknowledged and that a table merge
/// may remove. It shares its bitmaps with the cursors.
#[derive(Clone, Debug)]
pub struct FullyAckedEntrySet {
    through: Position,
    /// Each cursor's mark-delete position and its individually acknowledged entries. There is at
    /// least one cursor.
    cursors: Vec<(Position, PositionSet)>,
}

impl FullyAckedEntrySet {
    /// Captures the entries up to `through` that all `cursors` have acknowledged. Returns `None` if
    /// there is no cursor.
    pub fn new<'a>(
        through: Position,
        cursors: impl Iterator<Item = &'a CursorAckState>,
    ) -> Option<Self> {
        let cursors = Vec::from_iter(cursors.map(|it| (it.mark_delete(), it.acked().clone())));
        (!cursors.is_empty()).then_some(Self { through, cursors })
    }

    pub(super) fn contains(&self, at: Position) -> bool {
        at <= self.through
            && self
                .cursors
                .iter()
                .all(|(mark, acked)| at <= *mark || acked.contains(at))
    }

    /// Estimates the bytes freed by removing the acknowledged entries of a sorted table's index
    /// `row`, assuming that all its entries have the same size.
    pub(super) fn waste(&self, row: &SortedIndexRow) -> u64 {
        let stored = u64::from(row.count.saturating_sub(row.removed));
        let dead = self.count(row).saturating_sub(row.removed.into());
        let bytes = row.stored_bytes().saturating_sub(ENTRY_OVERHEAD.into());
        bytes.saturating_mul(dead).checked_div(stored).unwrap_or(0)
    }

    /// Returns the number of entries in `row` that all cursors have acknowledged.
    fn count(&self, row: &SortedIndexRow) -> u64 {
        let (first, last) = (row.start(), row.end().before());
        let all = u64::from(row.count);
        if last > self.through || self.cursors.iter().any(|it| (first..last).contains(&it.0)) {
            return self.count_singly(row);
        }
        let behind = self.cursors.iter().filter(|(mark, _)| *mark < first);
        let mut partial = behind
            .map(|(_, acked)| acked.count(first..=last))
            .filter(|it| *it < all);
        match (partial.next(), partial.next()) {
            (None, _) => all,
            (Some(count), None) | (Some(count @ 0), _) => count,
            _ => self.count_singly(row),
        }
    }

    fn count_singly(&self, row: &SortedIndexRow) -> u64 {
        let positions =
            (row.start().entry..row.end().entry).map(|entry| Position::new(row.ledger, entry));
        positions
            .take_while(|at| *at <= self.through)
            .filter(|at| self.contains(*at))
            .count() as u64
    }
}
