//! Reading a compacted view. Memory has no index of the positions in it: a reader finds its place by a binary search
//! over the entries, and goes on from there in order.

use bytes::Bytes;

use super::{View, ViewEntry};
use crate::engine::commit::Shard;
use crate::invariant::broken;
use crate::store::log::{Position, Read, ReadHint};

/// Why an entry is not at hand.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(crate) enum Unread {
    /// The entry's block is being read from disk.
    Miss,
    /// The log does not have what the index says at this position.
    Damaged(Position),
}

impl Unread {
    /// The outcome of reading an entry that must exist.
    pub(super) fn check(read: Read, at: Position) -> Result<Bytes, Unread> {
        match read {
            Read::Entry(data) => Ok(data),
            Read::Miss => Err(Unread::Miss),
            Read::Gone | Read::Corrupt => Err(Unread::Damaged(at)),
        }
    }
}

/// A binary search over a view that goes on where it stood after a [`Unread::Miss`], and starts over in another view.
#[derive(Debug, Default)]
pub(crate) struct Search {
    ledger: Option<i64>,
    low: u64,
    high: u64,
    hint: ReadHint,
}

impl Search {
    /// The first entry that is `wanted`; all behind it must be, too.
    pub(crate) fn first(
        &mut self,
        view: &View,
        shard: &mut Shard,
        wanted: impl Fn(&ViewEntry) -> bool,
    ) -> Result<Option<ViewEntry>, Unread> {
        if self.ledger.replace(view.ledger) != Some(view.ledger) {
            (self.low, self.high) = (0, view.entries);
        }
        while self.low < self.high {
            // Most readers start at the beginning.
            let middle = match self.low {
                0 => 0,
                low => low.midpoint(self.high),
            };
            match wanted(&self.read(view, shard, middle)?) {
                true => self.high = middle,
                false => self.low = middle + 1,
            }
        }
        let found = self.low < view.entries;
        found.then(|| self.read(view, shard, self.low)).transpose()
    }

    fn read(&mut self, view: &View, shard: &mut Shard, index: u64) -> Result<ViewEntry, Unread> {
        let at = Position::new(view.ledger, index as i64);
        let Some(state) = shard.companions.get(&view.companion) else {
            broken!("{view:?} has no companion");
            return Err(Unread::Damaged(at));
        };
        let read = shard
            .log
            .read_entry(&state.ledgers, state.id, at, &mut self.hint);
        ViewEntry::decode(Unread::check(read, at)?).ok_or(Unread::Damaged(at))
    }
}

/// Reads a view by positions of the topic. Reading in order takes no search.
#[derive(Debug, Default)]
pub(crate) struct ViewReader {
    search: Search,
    /// What the search is for, and what it has found.
    after: Option<Position>,
    found: Option<Position>,
}

impl ViewReader {
    /// The first entry of the view behind a position of the topic.
    pub(crate) fn next(
        &mut self,
        view: &View,
        shard: &mut Shard,
        after: Position,
    ) -> Result<Option<ViewEntry>, Unread> {
        if after >= view.last {
            return Ok(None);
        }
        let (before, found) = (self.after.replace(after), self.found.take());
        if found == Some(after) {
            self.search.low += 1;
            self.search.high = self.search.low;
        } else if before != self.after && !(before..found).contains(&self.after) {
            self.search = Search::default();
        }
        let entry = self
            .search
            .first(view, shard, |entry| entry.position > after)?;
        self.found = entry.as_ref().map(|entry| entry.position);
        Ok(entry)
    }
}
