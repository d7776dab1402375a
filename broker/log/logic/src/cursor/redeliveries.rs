//! How often the unacknowledged entries of a cursor were redelivered.

use super::partials::Partials;
use crate::Position;

/// The redelivery counts above zero. Each is kept like an ack set of one word; a cursor without any has only a null pointer.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Redeliveries(Option<Box<Partials>>);

fn count_of(words: &[i64]) -> u32 {
    words.first().map_or(0, |word| *word as u32)
}

impl Redeliveries {
    pub(super) const NONE: Self = Self(None);

    /// Whether no entry has a count.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The number of entries that have a count.
    pub fn len(&self) -> usize {
        self.pages().map_or(0, Partials::len)
    }

    /// The count of an entry.
    #[inline]
    pub fn get(&self, at: Position) -> u32 {
        self.pages().and_then(|it| it.get(at)).map_or(0, count_of)
    }

    /// The entries with their counts, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (Position, u32)> {
        let all = self.pages().into_iter().flat_map(|it| it.iter());
        all.map(|(at, words)| (at, count_of(words)))
    }

    #[inline]
    pub(super) fn pages(&self) -> Option<&Partials> {
        self.0.as_deref()
    }

    pub(super) fn set(&mut self, at: Position, count: u32) {
        self.0.get_or_insert_default().insert(at, &[count.into()]);
    }

    /// Removes the counts from `first` to `last`.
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
