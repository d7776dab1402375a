//! Computes the size of a backlog in bytes.
//!
//! The in-memory entry index stores only the total size of a topic's entries per log block, and per
//! ledger for entries in sorted tables. That is precise enough for statistics. When a backlog quota
//! rejects producers or evicts entries, the block or table range in which the backlog begins or is
//! cut is read to get the size of each entry.

use crate::commit::CommitLog;
use crate::topic::Topic;
pub(crate) use vela_log::summary::backlog_size;
use vela_log::{LogEntryReadResult, Position, SequentialReadHint};

/// The first entries of a backlog, whose size the in-memory entry index knows only as a total
/// together with acknowledged entries.
#[derive(Copy, Clone)]
pub(super) struct BacklogPrefixSize {
    /// The mark-delete position.
    from: Position,
    /// The position of the last of these first backlog entries.
    last: Position,
    /// The exact size of the entries after `from` up to `last`, or `None` until their log block has
    /// been read.
    bytes: Option<u64>,
}

impl BacklogPrefixSize {
    /// Returns whether the log block with the backlog's first entries still has to be read.
    pub(super) fn is_unread(&self) -> bool {
        self.bytes.is_none()
    }
}

/// Returns the range (exclusive start, inclusive end) of the entries that share one size total with
/// `at` in the in-memory entry index.
fn extent_around(topic: &Topic, at: Position) -> Option<(Position, Position)> {
    if let Some(ledger) = topic.state.ledgers.sorted_ledger(at) {
        let last = Position::new(at.ledger, ledger.sorted.entries - 1);
        return Some((ledger.first().before(), last));
    }
    let extent = topic.state.ledgers.locate(at)?;
    let last = Position::new(at.ledger, extent.end - 1).min(topic.confirmed);
    Some((Position::new(at.ledger, extent.first - 1), last))
}

/// Returns the size of each entry after `from` up to and including `last`, all in one log block, or
/// `None` if the block has to be read first.
fn sizes(
    topic: &Topic,
    commits: &mut CommitLog,
    from: Position,
    last: Position,
) -> Option<Vec<u64>> {
    let (ledgers, hint) = (&topic.state.ledgers, &mut SequentialReadHint::default());
    let size = |entry| {
        let at = Position::new(last.ledger, entry);
        match commits.log.read_entry(ledgers, topic.state.id, at, hint) {
            LogEntryReadResult::Entry(data) => Some(data.len() as u64),
            LogEntryReadResult::Gone | LogEntryReadResult::Corrupt => {
                Some(ledgers.bytes_between(at.before(), at))
            }
            LogEntryReadResult::Miss => None,
        }
    };
    (from.entry + 1..=last.entry).map(size).collect()
}

/// Returns whether the entries after `from` could total `limit` bytes. Cheap, because it adds up
/// whole ledgers.
pub(super) fn may_reach(topic: &Topic, from: Position, limit: u64) -> bool {
    let from = Position::new(from.ledger, -1);
    topic.state.ledgers.bytes_between(from, Position::LATEST) >= limit
}

/// Returns the bytes of the backlog after `from`. Its first entries (`head`), whose exact size
/// needs a disk read, count as empty until then, so they cause no producer to be rejected.
pub(super) fn bytes_after(topic: &Topic, from: Position, head: Option<BacklogPrefixSize>) -> u64 {
    let ledgers = &topic.state.ledgers;
    match head.filter(|head| head.from == from) {
        Some(head) => head.bytes.unwrap_or(0) + ledgers.bytes_between(head.last, topic.confirmed),
        None => ledgers.bytes_between(from, topic.confirmed),
    }
}

/// Measures the first entries of the backlog after `from`, if their exact size decides whether the
/// backlog reaches `limit`.
pub(super) fn measure_head(
    topic: &Topic,
    commits: &mut CommitLog,
    from: Position,
    limit: u64,
    known: Option<BacklogPrefixSize>,
) -> Option<BacklogPrefixSize> {
    let ledgers = &topic.state.ledgers;
    // Once the entries move into a sorted table, the entry index may have only one total for the
    // measured first entries of the backlog and later ones.
    let is_valid = |head: &BacklogPrefixSize| {
        let ledger = ledgers.sorted_ledger(head.last);
        head.from == from && ledger.is_none_or(|it| it.sorted.entries == head.last.entry + 1)
    };
    if let Some(known) = known.filter(|head| is_valid(head) && !head.is_unread()) {
        return Some(known);
    }
    let first = ledgers
        .next(from)
        .filter(|_| may_reach(topic, from, limit))?;
    let (before, last) = extent_around(topic, first)?;
    let least = ledgers.bytes_between(last, topic.confirmed);
    let most = ledgers.bytes_between(before, topic.confirmed);
    (before < first.before() && least < limit && limit <= most).then(|| {
        let bytes = match ledgers.sorted_ledger(first) {
            Some(ledger) => {
                let before = commits.log.bytes_before(ledgers, topic.state.id, first);
                let estimate = || ledgers.bytes_between(first.before(), last);
                before
                    .map(|it| it.map_or_else(estimate, |it| ledger.sorted.bytes.saturating_sub(it)))
            }
            None => sizes(topic, commits, first.before(), last).map(|sizes| sizes.iter().sum()),
        };
        BacklogPrefixSize { from, last, bytes }
    })
}

/// Returns the first position after which the topic has at most `keep` bytes, or `None` if a log
/// block has to be read first.
pub(super) fn keeping(topic: &Topic, commits: &mut CommitLog, keep: u64) -> Option<Position> {
    let after = |at| topic.state.ledgers.bytes_between(at, topic.confirmed);
    let (mut low, mut high) = (0, topic.visible_entries());
    while low < high {
        let middle = low.midpoint(high);
        match topic.position_at(middle).is_some_and(|at| after(at) > keep) {
            true => low = middle + 1,
            false => high = middle,
        }
    }
    let Some((before, last)) = topic
        .position_at(low)
        .and_then(|at| extent_around(topic, at))
    else {
        return Some(topic.confirmed);
    };
    let (mut to, mut kept) = (last, after(last));
    let (id, ledgers) = (topic.state.id, &topic.state.ledgers);
    if let Some(ledger) = ledgers.sorted_ledger(last) {
        // Find the entry that contains the last byte to evict.
        let end = ledger
            .sorted
            .bytes
            .saturating_sub(keep.saturating_sub(kept));
        if end <= ledger.trimmed.bytes {
            return Some(before);
        }
        let exact = commits
            .log
            .entry_with_byte(ledgers, id, (ledger.id, end - 1))?;
        return exact.or(topic.position_at(low));
    }
    if last.entry - before.entry > 1 {
        for size in sizes(topic, commits, before, last)?.into_iter().rev() {
            kept += size;
            if kept > keep {
                break;
            }
            to = to.before();
        }
    }
    Some(to)
}
