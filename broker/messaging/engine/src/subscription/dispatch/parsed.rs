//! Lets the subscriptions of a topic share the reading and parsing of new entries.

use bytes::Bytes;
use vela_log::{Position, SequentialReadHint};

use crate::context::POLL_WORK;
use crate::subscription::content::{DispatchHashKind, EntryContentKind};

/// An entry as dispatch needs it.
#[derive(Clone)]
pub(super) struct ParsedEntry {
    pub(super) data: Bytes,
    pub(super) content: EntryContentKind,
    /// The kind of the key hash in `content`.
    pub(super) hashed: DispatchHashKind,
    /// Where a reader of the log continues after this entry.
    pub(super) hint: SequentialReadHint,
}

/// The consecutive entries that were last read in one round over a topic's subscriptions. Most
/// subscriptions are at the same position, so the first one reads for the others.
pub(crate) struct ParsedRun {
    is_wanted: bool,
    ledger: i64,
    first: i64,
    entries: Vec<ParsedEntry>,
}

impl ParsedRun {
    /// Begins a round over `subscriptions` subscriptions.
    #[inline]
    pub(crate) fn new(subscriptions: usize) -> Self {
        Self {
            is_wanted: subscriptions > 1,
            ledger: 0,
            first: 0,
            entries: Vec::new(),
        }
    }

    #[inline]
    pub(super) fn is_wanted(&self) -> bool {
        self.is_wanted
    }

    #[inline]
    fn index(&self, at: Position) -> Option<usize> {
        let index = usize::try_from(at.entry - self.first).ok();
        index.filter(|_| at.ledger == self.ledger)
    }

    #[inline]
    pub(super) fn get(&self, at: Position) -> Option<&ParsedEntry> {
        self.entries.get(self.index(at)?)
    }

    /// Appends an entry, or begins another run with it.
    pub(super) fn push(&mut self, at: Position, entry: ParsedEntry) {
        let len = self.entries.len();
        if self.index(at) != Some(len) || len >= POLL_WORK {
            self.entries.clear();
            (self.ledger, self.first) = (at.ledger, at.entry);
        }
        self.entries.push(entry);
    }
}
