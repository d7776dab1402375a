//! The first entry of a publish time: a binary search over the ranks of a topic's entries, of at most 64 steps. The index of
//! the sorted entries narrows it to one piece first.
//!
//! Publish times need not rise: clocks differ, and a region that returns sends old messages. So the entries before that result are
//! read in order, from the first one that the broker may have stored at that time.

use vela_codec::entry::Entry;

use super::READS_PER_ROUND;
use crate::commit::CommitLog;
use crate::compaction::{Search, Unread, ViewEntry};
use crate::subscription::content::{Content, Hashed, content};
use crate::topic::produce::marks;
use crate::topic::{Topic, TopicContext};
use vela_log::sorted::{REMOVED, Target};
use vela_log::{Position, Read, ReadHint};

/// A running search. After a miss it continues where it stopped.
pub(crate) struct TimeSearch {
    /// Milliseconds since the Unix epoch.
    time: u64,
    /// The first entry that ranks are counted from.
    first: Option<Position>,
    /// The wanted rank is between these.
    low: u64,
    high: u64,
    /// Entries from the middle on whose time is unreadable. They count as old as the next readable one.
    timeless: u64,
    /// How many of them a merge has removed.
    removed: u64,
    /// The index of the sorted entries was asked.
    is_narrowed: bool,
    /// The rank to try before bisecting.
    probe: Option<u64>,
    /// The search in the compacted view, which may begin before the first ledger that is left.
    compacted: Search,
    /// The search before the result of the bisection: how far it is, and how much it has read.
    scan: Option<(Position, u64)>,
}

/// Unreadable entries in a row that are passed over. A longer row counts as young.
const TIMELESS_MAX: u64 = 64;
/// The same for removed entries: as many as a piece may have.
const REMOVED_MAX: u64 = 16_384;

/// Entries, and 4 KiB of them, that are read before the result of a bisection. A topic with more has been copied with its old times,
/// which are taken to rise. There is no such limit on a topic that takes part in replication.
const SCAN_MAX: u64 = 1 << 18;

/// The broker's timestamp takes the place of the publish time where an entry has one.
pub(crate) fn publish_time(data: &[u8]) -> Option<u64> {
    Entry::parse(data).ok()?.timestamp()
}

impl TimeSearch {
    /// Searches for the first entry published at `time` or later.
    pub(super) fn new(topic: &Topic, time: u64) -> Self {
        TimeSearch {
            time,
            first: topic.state.ledgers.first(),
            low: 0,
            high: topic.visible_entries(),
            timeless: 0,
            removed: 0,
            is_narrowed: false,
            probe: None,
            compacted: Search::default(),
            scan: None,
        }
    }

    /// `None` = the index has to be read first.
    fn narrow(&mut self, topic: &Topic, commits: &mut CommitLog) -> Option<()> {
        let (id, ledgers) = (topic.state.id, &topic.state.ledgers);
        let piece = commits
            .log
            .find_piece(ledgers, id, Target::Published(self.time))?;
        self.is_narrowed = true;
        let rank = |at: Position| ledgers.entries_between(Position::EARLIEST, at.before());
        // An answer may be from before later sorts, so the entry after the piece is read to see that it is young.
        let (low, end) = piece.map_or((0, 0), |piece| (rank(piece.start), rank(piece.end)));
        self.low = low.min(self.high);
        self.probe = ledgers
            .last_sorted()
            .map(|_| end)
            .filter(|end| *end < self.high);
        Some(())
    }

    /// Lowers the result to an earlier entry that is young too. `None` = it waits for a read or the next round.
    fn scan(&mut self, topic: &mut Topic, cx: &mut TopicContext<'_>) -> Option<()> {
        let (ledgers, mut hint) = (&topic.state.ledgers, ReadHint::default());
        let (after, work) = match &mut self.scan {
            Some(scan) => scan,
            none => {
                let mut known = super::by_age::stored_before(topic, cx, self.time)
                    .unwrap_or(Position::EARLIEST);
                if self.low > 0 && ledgers.last_sorted() > Some(known) {
                    let piece = cx.commits.log.find_piece(
                        ledgers,
                        topic.state.id,
                        Target::Stored(self.time),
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
            match cx.commits.log.read_kept(&topic.state, at, &mut hint) {
                Read::Entry(data)
                    if publish_time(&data) >= Some(self.time)
                        && matches!(content(&data, Hashed::Nothing), Content::Messages(_)) =>
                {
                    self.low = ledgers.entries_between(Position::EARLIEST, at.before());
                    self.high = self.low;
                    return Some(());
                }
                Read::Entry(data) => *work += 1 + (data.len() as u64 >> 12),
                Read::Gone | Read::Corrupt => {}
                Read::Miss => return None,
            }
            *after = at;
        }
        topic.mark_dirty(cx.dirty);
        None
    }

    /// The position before that entry, or the last one if all are older; `None` = it waits for a read or the next round.
    pub(super) fn poll(
        &mut self,
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
    ) -> Option<Position> {
        let commits = &mut *cx.commits;
        if topic.state.ledgers.first() != self.first {
            // Ledgers were deleted meanwhile: ranks count from another entry now.
            *self = TimeSearch {
                scan: self.scan,
                ..TimeSearch::new(topic, self.time)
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
                Some(Read::Entry(data)) => {
                    self.removed += u64::from(data == REMOVED);
                    publish_time(&data)
                }
                Some(Read::Gone | Read::Corrupt) => None,
                Some(Read::Miss) => return None,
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
            _ => topic.readable(),
        };
        let Some(view) = topic.view().filter(|_| self.low == 0) else {
            return Some(found);
        };
        let young = |entry: &ViewEntry| publish_time(&entry.data) >= Some(self.time);
        match self.compacted.first(view, cx.commits, young) {
            Ok(Some(entry)) => Some(found.min(entry.position.before())),
            Ok(None) | Err(Unread::Damaged(_)) => Some(found),
            Err(Unread::Miss) => None,
        }
    }
}
