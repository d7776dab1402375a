//! Finds the first entry at or after a publish time, by a binary search of at most 64 steps over
//! the topic's entries. The index of the sorted tables first narrows the search to one of its rows,
//! a range of consecutive entries (piece).
//!
//! Publish times need not increase: clocks differ, and a region that reconnects sends old messages.
//! So the entries before the binary search's result are then read in order, starting from the first
//! one that the broker may have stored at that time.

use vela_codec::entry::Entry;

use super::READS_PER_ROUND;
use crate::commit::CommitLog;
use crate::compaction::{CompactedEntry, CompactedReadError, CompactedViewSearchState};
use crate::subscription::content::{DispatchHashKind, EntryContentKind, content};
use crate::topic::produce::marks;
use crate::topic::{Topic, TopicContext};
use vela_log::sorted::{EntryLookupTarget, REMOVED};
use vela_log::{LogEntryReadResult, Position, SequentialReadHint};

/// The state of a search by publish time. After a cache miss it continues where it stopped.
pub(crate) struct PublishTimeSearchState {
    /// The publish time to search for, in milliseconds since the Unix epoch.
    time: u64,
    /// The topic's first entry, from which entry indexes (ranks) are counted.
    first: Option<Position>,
    /// The bounds of the binary search, as entry indexes.
    low: u64,
    high: u64,
    /// The number of consecutive entries, from the binary search's midpoint on, that have no
    /// readable publish time. They count as old as the next readable entry.
    timeless: u64,
    /// How many of the entries without a readable publish time (`timeless`) were acknowledged and
    /// then removed from storage.
    removed: u64,
    /// Whether the search has been narrowed with the on-disk index of the sorted tables.
    is_narrowed: bool,
    /// An entry index to try before the binary search.
    probe: Option<u64>,
    /// The search in the compacted view, which may begin before the first ledger that is left.
    compacted: CompactedViewSearchState,
    /// The position reached, and the work done, by the sequential scan of the entries before the
    /// binary search's result.
    scan: Option<(Position, u64)>,
}

/// Maximum number of consecutive entries without a readable time that are skipped. A longer
/// sequence counts as not older than the target time.
const TIMELESS_MAX: u64 = 64;
/// Maximum number of consecutive entries, acknowledged and removed from storage, that a search by
/// publish time skips. This is the most that one row of a sorted table's index may cover.
const REMOVED_MAX: u64 = 16_384;

/// Maximum work, counted in entries and in 4 KiB units of data, for the sequential scan that looks
/// for out-of-order publish times before the binary search's result. A topic that needs more was
/// filled by copying messages with their old publish times, which are assumed to increase.
/// Replicated topics have no such limit.
const SCAN_MAX: u64 = 1 << 18;

/// Returns an entry's publish time, or its broker timestamp if it has one.
pub(crate) fn publish_time(data: &[u8]) -> Option<u64> {
    Entry::parse(data).ok()?.timestamp()
}

impl PublishTimeSearchState {
    /// Searches for the first entry published at `time` or later.
    pub(super) fn new(topic: &Topic, time: u64) -> Self {
        PublishTimeSearchState {
            time,
            first: topic.state.ledgers.first(),
            low: 0,
            high: topic.visible_entries(),
            timeless: 0,
            removed: 0,
            is_narrowed: false,
            probe: None,
            compacted: CompactedViewSearchState::default(),
            scan: None,
        }
    }

    /// Narrows the search using the index of the sorted tables. Returns `None` if the index must be
    /// read first.
    fn narrow(&mut self, topic: &Topic, commits: &mut CommitLog) -> Option<()> {
        let (id, ledgers) = (topic.state.id, &topic.state.ledgers);
        let piece = commits
            .log
            .find_piece(ledgers, id, EntryLookupTarget::Published(self.time))?;
        self.is_narrowed = true;
        let rank = |at: Position| ledgers.entries_between(Position::EARLIEST, at.before());
        // The lookup in the sorted tables' index may predate newer tables, so probe the entry after
        // the found range to verify that it is not older than the target time.
        let (low, end) = piece.map_or((0, 0), |piece| (rank(piece.start), rank(piece.end)));
        self.low = low.min(self.high);
        self.probe = ledgers
            .last_sorted()
            .map(|_| end)
            .filter(|end| *end < self.high);
        Some(())
    }

    /// Lowers the binary search's result to an earlier entry that is also at or after the target
    /// time. Returns `None` while it waits for a read or has yielded.
    fn scan(&mut self, topic: &mut Topic, cx: &mut TopicContext<'_>) -> Option<()> {
        let (ledgers, mut hint) = (&topic.state.ledgers, SequentialReadHint::default());
        let (after, work) = match &mut self.scan {
            Some(scan) => scan,
            none => {
                let mut known = super::by_age::stored_before(topic, cx, self.time)
                    .unwrap_or(Position::EARLIEST);
                if self.low > 0 && ledgers.last_sorted() > Some(known) {
                    let piece = cx.commits.log.find_piece(
                        ledgers,
                        topic.state.id,
                        EntryLookupTarget::Stored(self.time),
                    )?;
                    known = piece.map_or(known, |it| known.max(it.end.before()));
                }
                none.insert((known, 0))
            }
        };
        let end = topic.position_at(self.low).unwrap_or(Position::LATEST);
        let is_replicated = !topic.replicators.is_empty()
            || topic.publishers() < topic.producers.len()
            || marks::ends(&topic.state).next().is_some();
        for _ in 0..READS_PER_ROUND {
            let next = ledgers
                .next(*after)
                .filter(|at| *at < end && *at <= topic.confirmed);
            let Some(at) = next.filter(|_| is_replicated || *work < SCAN_MAX) else {
                return Some(());
            };
            match cx
                .commits
                .log
                .read_skipping_lost(&topic.state, at, &mut hint)
            {
                LogEntryReadResult::Entry(data)
                    if publish_time(&data) >= Some(self.time)
                        && matches!(
                            content(&data, DispatchHashKind::Nothing),
                            EntryContentKind::Messages(_)
                        ) =>
                {
                    self.low = ledgers.entries_between(Position::EARLIEST, at.before());
                    self.high = self.low;
                    return Some(());
                }
                LogEntryReadResult::Entry(data) => *work += 1 + (data.len() as u64 >> 12),
                LogEntryReadResult::Gone | LogEntryReadResult::Corrupt => {}
                LogEntryReadResult::Miss => return None,
            }
            *after = at;
        }
        topic.mark_dirty(cx.dirty);
        None
    }

    /// Continues the search. Returns the position before the entry found, or the last position if
    /// all entries are older; `None` while it waits for a read or has yielded.
    pub(super) fn poll(
        &mut self,
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
    ) -> Option<Position> {
        let commits = &mut *cx.commits;
        if topic.state.ledgers.first() != self.first {
            // Ledgers were deleted meanwhile, which shifts the entry indexes, so restart the binary
            // search.
            *self = PublishTimeSearchState {
                scan: self.scan,
                ..PublishTimeSearchState::new(topic, self.time)
            };
        }
        if !self.is_narrowed {
            self.narrow(topic, commits)?;
        }
        let (mut reads, mut previous) = (0..READS_PER_ROUND, None);
        while self.low < self.high {
            if reads.next().is_none() {
                topic.mark_dirty(cx.dirty);
                return None;
            }
            let middle = self.probe.unwrap_or(self.low.midpoint(self.high));
            let at = middle + self.timeless;
            let in_range = at < self.high
                && self.timeless - self.removed < TIMELESS_MAX
                && self.removed < REMOVED_MAX;
            let position = match previous.take() {
                _ if !in_range => None,
                Some(previous) => topic.state.ledgers.next(previous),
                None => topic.position_at(at),
            };
            let published = match position.map(|position| topic.read(commits, position)) {
                None => Some(u64::MAX),
                Some(LogEntryReadResult::Entry(data)) => {
                    self.removed += u64::from(data == REMOVED);
                    publish_time(&data)
                }
                Some(LogEntryReadResult::Gone | LogEntryReadResult::Corrupt) => None,
                Some(LogEntryReadResult::Miss) => return None,
            };
            let Some(published) = published else {
                self.timeless += 1;
                previous = position;
                continue;
            };
            (self.timeless, self.removed, self.probe) = (0, 0, None);
            if published >= self.time {
                self.high = middle;
            } else {
                self.low = at + 1;
            }
        }
        self.scan(topic, cx)?;
        let found = match topic.position_at(self.low) {
            Some(position) if position <= topic.confirmed => topic.state.ledgers.prev(position),
            _ => topic.last_readable(),
        };
        let Some(view) = topic.view().filter(|_| self.low == 0) else {
            return Some(found);
        };
        let young = |entry: &CompactedEntry| publish_time(&entry.data) >= Some(self.time);
        match self.compacted.first(view, cx.commits, young) {
            Ok(Some(entry)) => Some(found.min(entry.position.before())),
            Ok(None) | Err(CompactedReadError::Damaged(_)) => Some(found),
            Err(CompactedReadError::Miss) => None,
        }
    }
}
