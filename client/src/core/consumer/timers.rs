//! Redelivery timers for entries that were negatively acknowledged or may reach their
//! acknowledgment timeout.

use std::collections::{BTreeSet, HashMap};

use super::Nanos;
use super::message::EntryId;

/// A set of entries ordered by deadline, with one deadline per entry.
#[derive(Debug, Default)]
pub(super) struct RedeliveryTimers {
    by_time: BTreeSet<(Nanos, EntryId)>,
    due: HashMap<EntryId, Nanos>,
}

impl RedeliveryTimers {
    /// Sets an entry's deadline, replacing any previous deadline.
    pub(super) fn set(&mut self, entry: EntryId, due: Nanos) {
        if let Some(old) = self.due.insert(entry, due) {
            self.by_time.remove(&(old, entry));
        }
        self.by_time.insert((due, entry));
    }

    /// Sets an entry's deadline, unless it already has an earlier deadline.
    pub(super) fn set_earlier(&mut self, entry: EntryId, due: Nanos) {
        if self.due.get(&entry).is_none_or(|&old| due < old) {
            self.set(entry, due);
        }
    }

    pub(super) fn remove(&mut self, entry: EntryId) {
        if let Some(old) = self.due.remove(&entry) {
            self.by_time.remove(&(old, entry));
        }
    }

    /// Removes the timers of all entries up to and including `last`.
    pub(super) fn remove_through(&mut self, last: EntryId) {
        let ended: Vec<_> = self.due.keys().copied().filter(|&e| e <= last).collect();
        for entry in ended {
            self.remove(entry);
        }
    }

    /// Returns the approximate memory usage in bytes, assuming that both collections are half full.
    pub(super) fn bytes(&self) -> usize {
        self.due.len() * 4 * size_of::<(Nanos, EntryId)>()
    }

    pub(super) fn next(&self) -> Option<Nanos> {
        self.by_time.first().map(|(due, _)| *due)
    }

    /// Removes and returns the entries whose deadline has passed.
    pub(super) fn expired(&mut self, now: Nanos) -> Vec<EntryId> {
        let mut expired = Vec::new();
        while let Some(&(due, entry)) = self.by_time.first()
            && due <= now
        {
            self.remove(entry);
            expired.push(entry);
        }
        expired
    }

    pub(super) fn clear(&mut self) {
        self.by_time.clear();
        self.due.clear();
    }
}
