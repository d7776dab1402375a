//! A *purge*: a merge leaves out the entries that all subscriptions have acknowledged, though earlier ones still wait.
//!
//! A piece keeps its range of positions and its bytes as published, and its row counts the removed entries. They have
//! no record, except for a short one if the piece begins with one of them. Readers get [`REMOVED`] for each.

#[cfg(test)]
mod tests;

use super::Row;
use crate::ledgers::ENTRY_OVERHEAD;
use crate::{AckState, Position, PositionSet};

/// What is read in the place of a removed entry. No message has these bytes, and no part of them passes for metadata.
pub const REMOVED: &[u8] = b"\xffremoved";

/// The entries of a topic that nothing needs, as of one moment. It shares its bitmaps with the cursors.
#[derive(Clone, Debug)]
pub struct Acknowledged {
    through: Position,
    /// The mark-delete position of each cursor, and what it has acknowledged after that. There is at least one.
    cursors: Vec<(Position, PositionSet)>,
}

impl Acknowledged {
    /// The entries up to `through` that all of the cursors have acknowledged. `None` without a cursor.
    pub fn new<'a>(through: Position, cursors: impl Iterator<Item = &'a AckState>) -> Option<Self> {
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

    /// Bytes that a purge of a piece would free, if its entries were of one size.
    pub(super) fn waste(&self, row: &Row) -> u64 {
        let stored = u64::from(row.count.saturating_sub(row.removed));
        let dead = self.count(row).saturating_sub(row.removed.into());
        let bytes = row.stored_bytes().saturating_sub(ENTRY_OVERHEAD.into());
        bytes.saturating_mul(dead).checked_div(stored).unwrap_or(0)
    }

    /// The number of them in a piece.
    fn count(&self, row: &Row) -> u64 {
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

    fn count_singly(&self, row: &Row) -> u64 {
        let positions =
            (row.start().entry..row.end().entry).map(|entry| Position::new(row.ledger, entry));
        positions
            .take_while(|at| *at <= self.through)
            .filter(|at| self.contains(*at))
            .count() as u64
    }
}
