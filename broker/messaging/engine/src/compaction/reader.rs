//! Reading a compacted view. Its positions have no index in memory: a reader starts with a binary search over the
//! entries, and continues in order.

use bytes::Bytes;

use super::{CompactedEntry, CompactedView};
use crate::commit::CommitLog;
use vela_base::invariant::broken;
use vela_log::{LogEntryReadResult, Position, SequentialReadHint};

/// Why an entry of a compacted view cannot be read now.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(crate) enum CompactedReadError {
    /// The entry's log block is not cached, and is being read from disk.
    Miss,
    /// The entry at this position is damaged: the log does not match the entry index.
    Damaged(Position),
}

impl CompactedReadError {
    /// Converts the result of reading an entry that must exist. A missing entry counts as damage.
    pub(super) fn check(
        read: LogEntryReadResult,
        at: Position,
    ) -> Result<Bytes, CompactedReadError> {
        match read {
            LogEntryReadResult::Entry(data) => Ok(data),
            LogEntryReadResult::Miss => Err(CompactedReadError::Miss),
            LogEntryReadResult::Gone | LogEntryReadResult::Corrupt => {
                Err(CompactedReadError::Damaged(at))
            }
        }
    }
}

/// A binary search over a compacted view. The search resumes after a [`CompactedReadError::Miss`],
/// and restarts if the view was replaced.
#[derive(Debug, Default)]
pub(crate) struct CompactedViewSearchState {
    ledger: Option<i64>,
    low: u64,
    high: u64,
    hint: SequentialReadHint,
}

impl CompactedViewSearchState {
    /// Returns the first entry for which `wanted` is true. The predicate must also be true for all
    /// later entries.
    pub(crate) fn first(
        &mut self,
        view: &CompactedView,
        commits: &mut CommitLog,
        wanted: impl Fn(&CompactedEntry) -> bool,
    ) -> Result<Option<CompactedEntry>, CompactedReadError> {
        if self.ledger.replace(view.ledger) != Some(view.ledger) {
            (self.low, self.high) = (0, view.entries);
        }
        while self.low < self.high {
            // Most readers start at the beginning of the compacted view, so try its first entry
            // first.
            let middle = match self.low {
                0 => 0,
                low => low.midpoint(self.high),
            };
            match wanted(&self.read(view, commits, middle)?.1) {
                true => self.high = middle,
                false => self.low = middle + 1,
            }
        }
        if self.low >= view.entries {
            return Ok(None);
        }
        let (index, entry) = self.read(view, commits, self.low)?;
        (self.low, self.high) = (index, index);
        Ok(Some(entry))
    }

    /// Returns the last entry before the topic position `before`. Successive calls must not go
    /// forward.
    pub(crate) fn previous(
        &mut self,
        view: &CompactedView,
        commits: &mut CommitLog,
        before: Position,
    ) -> Result<Option<CompactedEntry>, CompactedReadError> {
        self.first(view, commits, |entry| entry.position >= before)?;
        for index in (0..self.low).rev() {
            let (found, entry) = self.read(view, commits, index)?;
            if entry.position < before {
                (self.low, self.high) = (found, found);
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    /// Returns the first entry of the compacted view at or after `index` whose position in the
    /// topic is known, with its index. `vela repair` replaces a lost entry with an empty entry,
    /// whose position is known only if it is the view's last entry.
    fn read(
        &mut self,
        view: &CompactedView,
        commits: &mut CommitLog,
        index: u64,
    ) -> Result<(u64, CompactedEntry), CompactedReadError> {
        for index in index..view.entries {
            let at = Position::new(view.ledger, index as i64);
            let data = self.read_at(view, commits, at)?;
            if !data.is_empty() {
                return Ok((
                    index,
                    CompactedEntry::decode(data).ok_or(CompactedReadError::Damaged(at))?,
                ));
            }
        }
        let last = CompactedEntry::original(view.last, Bytes::new());
        Ok((view.entries.saturating_sub(1), last))
    }

    fn read_at(
        &mut self,
        view: &CompactedView,
        commits: &mut CommitLog,
        at: Position,
    ) -> Result<Bytes, CompactedReadError> {
        let Some(state) = commits.companions.get(&view.companion) else {
            broken!("{view:?} has no companion");
            return Err(CompactedReadError::Damaged(at));
        };
        let read = commits.log.read_skipping_lost(state, at, &mut self.hint);
        CompactedReadError::check(read, at)
    }
}

/// Reads a compacted view by topic position. Sequential reads need no search.
#[derive(Debug, Default)]
pub(crate) struct CompactedViewReader {
    search: CompactedViewSearchState,
    /// The topic position after which the current search of the compacted view looks, and the
    /// position of the entry that it found.
    after: Option<Position>,
    found: Option<Position>,
}

impl CompactedViewReader {
    /// Returns the first entry of the compacted view after a position of the topic.
    pub(crate) fn next(
        &mut self,
        view: &CompactedView,
        commits: &mut CommitLog,
        after: Position,
    ) -> Result<Option<CompactedEntry>, CompactedReadError> {
        if after >= view.last {
            return Ok(None);
        }
        let (before, found) = (self.after.replace(after), self.found.take());
        if found == Some(after) {
            self.search.low += 1;
            self.search.high = self.search.low;
        } else if before != self.after && !(before..found).contains(&self.after) {
            self.search = CompactedViewSearchState::default();
        }
        let entry = self
            .search
            .first(view, commits, |entry| entry.position > after)?;
        self.found = entry.as_ref().map(|entry| entry.position);
        Ok(entry)
    }
}
