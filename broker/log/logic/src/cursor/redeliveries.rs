//! The redelivery counts of a cursor's unacknowledged entries.

use super::partials::PartialAckMap;
use crate::Position;

/// A map from entries to their non-zero redelivery counts. Each count is stored like a one-word ack
/// set, and an empty map is just a null pointer.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct RedeliveryCountMap(Option<Box<PartialAckMap>>);

fn count_of(words: &[i64]) -> u32 {
    words.first().map_or(0, |word| *word as u32)
}

impl RedeliveryCountMap {
    pub(super) const NONE: Self = Self(None);

    /// Returns whether no entry has a redelivery count.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the number of entries that have a redelivery count.
    pub fn len(&self) -> usize {
        self.pages().map_or(0, PartialAckMap::len)
    }

    /// Returns the redelivery count of an entry, or 0 if it has none.
    #[inline]
    pub fn get(&self, at: Position) -> u32 {
        self.pages().and_then(|it| it.get(at)).map_or(0, count_of)
    }

    /// Iterates over the entries and their redelivery counts, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (Position, u32)> {
        let all = self.pages().into_iter().flat_map(|it| it.iter());
        all.map(|(at, words)| (at, count_of(words)))
    }

    #[inline]
    pub(super) fn pages(&self) -> Option<&PartialAckMap> {
        self.0.as_deref()
    }

    pub(super) fn set(&mut self, at: Position, count: u32) {
        self.0.get_or_insert_default().insert(at, &[count.into()]);
    }

    /// Removes the redelivery counts of the entries from `first` to `last`.
    #[inline]
    pub(super) fn remove(&mut self, first: Position, last: Position) {
        if let Some(pages) = &mut self.0 {
            pages.remove(first, last);
            if pages.is_empty() {
                self.0 = None;
            }
        }
    }
}
