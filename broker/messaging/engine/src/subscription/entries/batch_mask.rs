//! Bit sets of the messages in one entry, with the same layout as ack sets.

use vela_log::Position;

use crate::base::murmur::murmur3;

#[derive(Clone, Default, Debug)]
pub(crate) struct BatchIndexBitSet {
    words: Vec<i64>,
    /// The number of messages in the entry. No bit at or above this index is set.
    size: u32,
}

fn has(words: &[i64], index: u32) -> bool {
    words
        .get(index as usize / 64)
        .is_some_and(|word| word >> (index % 64) & 1 == 1)
}

impl BatchIndexBitSet {
    /// Resets the mask to the empty set for an entry of `size` messages.
    pub(crate) fn clear(&mut self, size: u32) {
        self.words.clear();
        self.words.resize(size.div_ceil(64) as usize, 0);
        self.size = size;
    }

    /// Sets the mask to the messages that a delivery's `ack_set` leaves unacknowledged, or to all
    /// messages if `ack_set` is empty.
    pub(crate) fn open(&mut self, size: u32, ack_set: &[i64]) {
        self.clear(size);
        (0..size)
            .filter(|it| ack_set.is_empty() || has(ack_set, *it))
            .for_each(|it| self.insert(it));
    }

    /// Returns a new mask of the messages that a delivery's `ack_set` leaves unacknowledged. See
    /// [`Self::open`].
    pub(crate) fn left_by(size: u32, ack_set: &[i64]) -> Self {
        let mut mask = BatchIndexBitSet::default();
        mask.open(size, ack_set);
        mask
    }

    /// Returns the messages that an ACK with this ack set acknowledges.
    pub(crate) fn taken_by(size: u32, ack_set: &[i64]) -> Self {
        BatchIndexBitSet::of(size, (0..size).map(|it| !has(ack_set, it)))
    }

    pub(crate) fn insert(&mut self, index: u32) {
        if let Some(word) = self.words.get_mut(index as usize / 64) {
            *word |= 1 << (index % 64);
        }
    }

    pub(crate) fn size(&self) -> u32 {
        self.size
    }

    pub(crate) fn words(&self) -> &[i64] {
        &self.words
    }

    pub(crate) fn len(&self) -> u32 {
        self.common(&self.words)
    }

    pub(crate) fn is_all(&self) -> bool {
        self.len() == self.size
    }

    /// Returns the number of messages that are in both this mask and `other`.
    pub(crate) fn common(&self, other: &[i64]) -> u32 {
        self.words
            .iter()
            .zip(other)
            .map(|(a, b)| (a & b).count_ones())
            .sum()
    }

    pub(crate) fn without(&self, other: &BatchIndexBitSet) -> Vec<i64> {
        self.words
            .iter()
            .zip(&other.words)
            .map(|(a, b)| a & !b)
            .collect()
    }

    pub(crate) fn remove(&mut self, other: &BatchIndexBitSet) {
        self.words
            .iter_mut()
            .zip(&other.words)
            .for_each(|(a, b)| *a &= !b);
    }

    pub(crate) fn add(&mut self, other: &BatchIndexBitSet) {
        self.words
            .iter_mut()
            .zip(&other.words)
            .for_each(|(a, b)| *a |= b);
    }

    /// Returns the message id for a batch that a selector has reduced to these messages. The id
    /// contains a hash of this set. Applications may store the id, so the hash function must not
    /// change. The hash 0 stands for the [whole entry](crate::subscription::selection::ordered_ids).
    pub(crate) fn excerpt_id(&self, at: Position) -> Position {
        at.of_excerpt(
            1 | murmur3(&Vec::from_iter(
                self.words.iter().flat_map(|it| it.to_le_bytes()),
            )),
        )
    }

    pub(crate) fn bits(&self) -> impl Iterator<Item = bool> {
        (0..self.size).map(|it| has(&self.words, it))
    }

    fn of(size: u32, bits: impl Iterator<Item = bool>) -> Self {
        let mut mask = BatchIndexBitSet::default();
        mask.clear(size);
        (0..)
            .zip(bits)
            .filter(|it| it.1)
            .for_each(|it| mask.insert(it.0));
        mask
    }

    /// Converts the entry's unacknowledged messages, `open`, into the ack set of a batch that
    /// contains only this mask's messages.
    pub(crate) fn narrow(&self, open: &BatchIndexBitSet) -> Vec<i64> {
        let set = BatchIndexBitSet::of(
            self.len(),
            self.bits()
                .zip(open.bits())
                .filter(|it| it.0)
                .map(|it| it.1),
        );
        if set.is_all() { Vec::new() } else { set.words }
    }

    /// Converts an ack set for a batch of only this mask's messages into an ack set for the whole
    /// stored entry.
    pub(crate) fn widen(&self, ack_set: &[i64]) -> Vec<i64> {
        let mut left = (0..).map(|it| has(ack_set, it));
        BatchIndexBitSet::of(
            self.size,
            self.bits()
                .map(|is_own| !is_own || left.next() == Some(true)),
        )
        .words
    }

    /// Returns the ack set that acknowledges this mask's messages that are not in `kept`.
    pub(crate) fn rejecting(&self, kept: &BatchIndexBitSet) -> Vec<i64> {
        if self.is_all() && kept.len() == 0 {
            return Vec::new();
        }
        BatchIndexBitSet::of(
            self.size,
            self.bits()
                .zip(kept.bits())
                .map(|(is_own, is_kept)| !is_own || is_kept),
        )
        .words
    }
}
