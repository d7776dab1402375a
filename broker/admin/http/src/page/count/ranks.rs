//! Numbers the stored entries of a partition from 0, so that a backlog is a list of plain ranges.

use std::ops::Range;
use vela_engine::admin::{CursorStats, InternalStats};
use vela_log::Position;

/// The committed entries of a partition. An entry's *rank* is the number of stored entries before
/// it.
pub(super) struct EntryRanks {
    /// The first stored entry of each ledger, with the ranks of the ledger's entries.
    ledgers: Vec<(Position, Range<u64>)>,
    pub(super) total: u64,
}

impl EntryRanks {
    pub(super) fn of(stats: &InternalStats) -> Self {
        let (mut ledgers, mut total) = (Vec::new(), 0);
        for ledger in stats.ledgers.iter().filter(|it| it.entries > it.first) {
            let start = total;
            total += ledger.entries.abs_diff(ledger.first);
            ledgers.push((Position::new(ledger.id, ledger.first), start..total));
        }
        let total = total.saturating_sub(stats.pending);
        Self { ledgers, total }
    }

    /// Returns the number of entries before `at`, which need not be stored.
    pub(super) fn before(&self, at: Position) -> u64 {
        let next = self.ledgers.partition_point(|(first, _)| *first <= at);
        let rank = match next.checked_sub(1).and_then(|it| self.ledgers.get(it)) {
            Some((first, ranks)) if first.ledger == at.ledger => {
                let offset = at.entry.abs_diff(first.entry);
                ranks.end.min(ranks.start.saturating_add(offset))
            }
            Some((_, ranks)) => ranks.end,
            None => 0,
        };
        rank.min(self.total)
    }

    /// Returns the number of entries up to and including `at`.
    pub(super) fn through(&self, at: Position) -> u64 {
        self.before(Position::new(at.ledger, at.entry.saturating_add(1)))
    }

    pub(super) fn position(&self, rank: u64) -> Option<Position> {
        let index = self.ledgers.partition_point(|(_, ranks)| ranks.end <= rank);
        let (first, ranks) = self.ledgers.get(index)?;
        let entry = first.entry.saturating_add_unsigned(rank - ranks.start);
        Some(Position::new(first.ledger, entry))
    }

    /// Returns the ascending ranges that a cursor lists as acknowledged.
    pub(super) fn acknowledged(&self, cursor: &CursorStats) -> Vec<Range<u64>> {
        let later = cursor.ranges.iter();
        let later = later.map(|(first, last)| self.before(*first)..self.through(*last));
        let all = std::iter::once(0..self.through(cursor.mark_delete));
        all.chain(later).collect()
    }
}

/// Returns the parts of `0..end` that the ascending `ranges` leave out.
pub(super) fn gaps(ranges: &[Range<u64>], end: u64) -> Vec<Range<u64>> {
    let starts = std::iter::once(0).chain(ranges.iter().map(|it| it.end));
    let ends = ranges.iter().map(|it| it.start.min(end)).chain([end]);
    let all = starts.zip(ends).map(|(start, end)| start..end);
    all.filter(|it| !it.is_empty()).collect()
}

/// Returns the parts of `ranges` from `start` on.
pub(super) fn from(ranges: &[Range<u64>], start: u64) -> Vec<Range<u64>> {
    let all = ranges.iter().map(|it| it.start.max(start)..it.end);
    all.filter(|it| !it.is_empty()).collect()
}

pub(super) fn length(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|it| it.end - it.start).sum()
}

/// Returns the end of the first `count` ranks of `ranges`, unless they have fewer.
pub(super) fn after(ranges: &[Range<u64>], mut count: u64) -> Option<u64> {
    for range in ranges {
        match count.checked_sub(range.end - range.start) {
            None | Some(0) => return Some(range.start + count),
            Some(rest) => count = rest,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use vela_engine::admin::LedgerStats;

    #[test]
    fn ranks_leave_out_trimmed_and_uncommitted_entries() {
        let ledger = |(id, first, entries)| LedgerStats {
            id,
            first,
            entries,
            ..LedgerStats::default()
        };
        let ranks = EntryRanks::of(&InternalStats {
            ledgers: [(3, 2, 5), (4, 0, 0), (7, 0, 4)].map(ledger).into(),
            pending: 1,
            ..InternalStats::default()
        });
        let ids = [(1, 9), (3, 0), (3, 4), (3, 9), (5, 0), (7, 1), (9, 0)];
        let before = ids.map(|(ledger, entry)| ranks.before(Position::new(ledger, entry)));
        assert_eq!(before, [0, 0, 2, 3, 3, 4, 6]);
        assert_eq!(ranks.through(Position::LATEST), 6);
        assert_eq!(ranks.position(2), Some(Position::new(3, 4)));
        assert_eq!(ranks.position(3), Some(Position::new(7, 0)));
    }

    #[test]
    fn a_backlog_is_what_the_acknowledged_ranges_leave_out() {
        let acknowledged = [0..2, 4..5, 8..9];
        let backlog = gaps(&acknowledged, 10);
        assert_eq!(backlog, [2..4, 5..8, 9..10]);
        assert_eq!(gaps(&acknowledged, 6), [2..4, 5..6]);
        assert_eq!(from(&acknowledged, 1), [1..2, 4..5, 8..9]);
        let ends = [2, 3, 6, 7].map(|count| after(&backlog, count));
        assert_eq!(ends, [Some(4), Some(6), Some(10), None]);
    }
}
