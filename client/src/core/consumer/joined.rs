//! Remembers which entries (chunks) each reassembled message consisted of.
//!
//! The broker acknowledges entries, not messages. If only one chunk is acknowledged, the message
//! can never be reassembled again, and its other chunks stay in the subscription forever. So all
//! chunks of a message are acknowledged together.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use super::message::EntryId;

/// Maximum number of chunk positions (16 bytes each) remembered for chunked messages that were
/// acknowledged, or delivered before a seek. The oldest message is forgotten first.
const MAX_ENDED_CHUNKS: usize = 65_536;

/// Maximum number of remembered acknowledgments of chunked messages whose chunk positions are
/// unknown. The oldest is forgotten first, and that message is then delivered normally if it
/// arrives.
const MAX_ENDED_UNKNOWN: usize = 1000;

#[derive(Debug)]
struct AckedOrSupersededChunkedMessage {
    chunks: Vec<EntryId>,
    age: u64,
    /// Whether the message was acknowledged. `false` if a seek has occurred since its delivery.
    acknowledged: bool,
}

/// The chunk entries of one consumer's reassembled messages, keyed by each message's last chunk.
#[derive(Debug)]
pub(super) struct ReassembledMessageChunkIds {
    /// The chunks of each chunked message that was delivered and is not yet acknowledged.
    open: BTreeMap<EntryId, Vec<EntryId>>,
    max_open: usize,
    /// Chunked messages that were acknowledged, or that a seek has superseded. They are remembered
    /// because the application may acknowledge a redelivered copy, after the first acknowledgment
    /// was lost with its connection.
    ended: BTreeMap<EntryId, AckedOrSupersededChunkedMessage>,
    by_age: BTreeMap<u64, EntryId>,
    next_age: u64,
    ended_chunks: usize,
    max_ended_chunks: usize,
    ended_unknown: VecDeque<EntryId>,
}

impl ReassembledMessageChunkIds {
    /// Creates a tracker for up to `max_open` unacknowledged chunked messages. Beyond that, the one
    /// with the lowest position is forgotten.
    pub(super) fn new(max_open: usize) -> Self {
        Self {
            open: BTreeMap::new(),
            max_open: max_open.max(1),
            ended: BTreeMap::new(),
            by_age: BTreeMap::new(),
            next_age: 0,
            ended_chunks: 0,
            max_ended_chunks: MAX_ENDED_CHUNKS,
            ended_unknown: VecDeque::new(),
        }
    }

    /// Records the chunks of a reassembled message that is about to be delivered.
    pub(super) fn delivered(&mut self, last: EntryId, chunks: Vec<EntryId>) {
        self.forget_ended(last);
        self.open.insert(last, chunks);
        while self.open.len() > self.max_open {
            self.open.pop_first();
        }
    }

    /// Returns the chunk entries, in order, of the message whose last chunk is `last`.
    pub(super) fn get(&self, last: EntryId) -> Option<&[EntryId]> {
        let open = self.open.get(&last);
        let chunks = open.or_else(|| self.ended.get(&last).map(|ended| &ended.chunks));
        chunks.map(Vec::as_slice)
    }

    /// Marks a message as acknowledged and returns its chunk entries, if they are known.
    pub(super) fn end(&mut self, last: EntryId) -> Option<Vec<EntryId>> {
        let chunks = match self.open.remove(&last) {
            Some(chunks) => chunks,
            None => self.ended.get(&last)?.chunks.clone(),
        };
        self.keep_ended(last, chunks.clone(), true);
        Some(chunks)
    }

    /// Records a message that was acknowledged with all its chunks without being delivered.
    pub(super) fn ended(&mut self, last: EntryId, chunks: Vec<EntryId>) {
        self.open.remove(&last);
        self.keep_ended(last, chunks, true);
    }

    /// Marks all messages that end before `entry` as acknowledged, and the message that ends at
    /// `entry` too if `itself` is set.
    pub(super) fn end_before(&mut self, entry: EntryId, itself: bool) {
        while let Some(lowest) = self.open.first_entry()
            && (*lowest.key() < entry || itself && *lowest.key() == entry)
        {
            let (last, chunks) = lowest.remove_entry();
            self.keep_ended(last, chunks, true);
        }
    }

    /// Returns the chunks up to `entry` that belong to unacknowledged messages ending after it.
    pub(super) fn ending_behind(&self, entry: EntryId) -> BTreeSet<EntryId> {
        let behind = self.open.range((Bound::Excluded(entry), Bound::Unbounded));
        let begun =
            behind.filter(|(_, chunks)| chunks.first().is_some_and(|&first| first <= entry));
        let chunks = begun.flat_map(|(_, chunks)| chunks.iter().copied());
        chunks.filter(|&chunk| chunk <= entry).collect()
    }

    /// Returns whether the message that starts with the chunks `begin` is known to end at or before
    /// `entry`.
    pub(super) fn ends_by(&self, begin: &[EntryId], entry: EntryId) -> bool {
        let Some(&first) = begin.first().filter(|&&first| first <= entry) else {
            return false;
        };
        let open = self.open.range(first..=entry).map(|(_, chunks)| chunks);
        let ended = self.ended.range(first..=entry);
        open.chain(ended.map(|(_, ended)| &ended.chunks))
            .any(|chunks| chunks.first() == Some(&first))
    }

    /// Returns all chunk entries of the acknowledged message that contains `chunk`, if any.
    pub(super) fn ended_with(&self, chunk: EntryId) -> Option<Vec<EntryId>> {
        let mut later = self.ended.range(chunk..).map(|(_, ended)| ended);
        let found = later.find(|ended| ended.acknowledged && ended.chunks.contains(&chunk));
        found.map(|ended| ended.chunks.clone())
    }

    /// Records the acknowledgment of a chunked message whose chunk positions are unknown. Its
    /// chunks are acknowledged once it has arrived and been reassembled.
    pub(super) fn end_unknown(&mut self, last: EntryId) {
        if self.ended_unknown.contains(&last) {
            return;
        }
        if self.ended_unknown.len() >= MAX_ENDED_UNKNOWN {
            self.ended_unknown.pop_front();
        }
        self.ended_unknown.push_back(last);
    }

    /// Removes the record that a chunked message was acknowledged before its chunks were known
    /// (`end_unknown`), and returns whether that record existed.
    pub(super) fn take_unknown(&mut self, last: EntryId) -> bool {
        let at = self.ended_unknown.iter().position(|&ended| ended == last);
        at.is_some_and(|at| self.ended_unknown.remove(at).is_some())
    }

    /// Handles a seek, which invalidates all acknowledgments. The chunk entries are kept, because
    /// the application may still acknowledge messages that it holds.
    pub(super) fn moved(&mut self) {
        for (last, chunks) in std::mem::take(&mut self.open) {
            self.keep_ended(last, chunks, false);
        }
        for ended in self.ended.values_mut() {
            ended.acknowledged = false;
        }
        self.ended_unknown.clear();
    }

    pub(super) fn clear(&mut self) {
        self.open.clear();
        self.ended.clear();
        self.by_age.clear();
        self.ended_chunks = 0;
        self.ended_unknown.clear();
    }

    fn keep_ended(&mut self, last: EntryId, chunks: Vec<EntryId>, acknowledged: bool) {
        self.forget_ended(last);
        let age = self.next_age;
        self.next_age += 1;
        self.ended_chunks += chunks.len();
        self.by_age.insert(age, last);
        let ended = AckedOrSupersededChunkedMessage {
            chunks,
            age,
            acknowledged,
        };
        self.ended.insert(last, ended);
        while self.ended_chunks > self.max_ended_chunks
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.forget_ended(oldest);
        }
    }

    fn forget_ended(&mut self, last: EntryId) {
        if let Some(ended) = self.ended.remove(&last) {
            self.by_age.remove(&ended.age);
            self.ended_chunks -= ended.chunks.len();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn at(entry: u64) -> EntryId {
        EntryId { ledger: 1, entry }
    }

    fn pair(joined: &mut ReassembledMessageChunkIds, last: u64) {
        joined.delivered(at(last), vec![at(last - 1), at(last)]);
    }

    #[test]
    fn the_oldest_that_ended_are_forgotten_and_none_that_did_not() {
        let mut joined = ReassembledMessageChunkIds::new(100);
        joined.max_ended_chunks = 6;
        for last in [11, 9, 7, 5, 3] {
            pair(&mut joined, last);
        }
        for last in [9, 3, 11, 5] {
            assert_eq!(joined.end(at(last)).unwrap().len(), 2);
        }
        assert_eq!(joined.get(at(9)), None);
        for last in [3, 5, 7, 11] {
            assert_eq!(joined.get(at(last)), Some(&[at(last - 1), at(last)][..]));
        }
        assert_eq!((joined.ended_chunks, joined.by_age.len()), (6, 3));
        // Acknowledging a message again makes it the most recent for eviction.
        joined.end(at(3));
        joined.end(at(7));
        assert_eq!(
            (joined.get(at(11)), joined.get(at(5)).is_some()),
            (None, true)
        );
        // A message with more chunks than the whole limit is not remembered.
        joined.ended(at(50), (40..=50).map(at).collect());
        assert_eq!((joined.ended_chunks, joined.ended.len()), (0, 0));
        assert!(joined.by_age.is_empty());
    }

    #[test]
    fn those_that_did_not_end_are_bounded_too() {
        let mut joined = ReassembledMessageChunkIds::new(2);
        for last in [1, 5, 3] {
            pair(&mut joined, last);
        }
        assert_eq!((joined.get(at(1)), joined.open.len()), (None, 2));
    }

    #[test]
    fn a_moved_subscription_keeps_the_chunks_but_not_that_they_ended() {
        let mut joined = ReassembledMessageChunkIds::new(100);
        pair(&mut joined, 1);
        pair(&mut joined, 3);
        joined.end_before(at(1), false);
        assert_eq!(joined.ended_with(at(0)), None);
        joined.end_before(at(1), true);
        assert_eq!(joined.ended_with(at(0)), Some(vec![at(0), at(1)]));
        assert_eq!(joined.ended_with(at(2)), None);
        joined.end_unknown(at(9));
        joined.moved();
        assert!(joined.get(at(1)).is_some() && joined.get(at(3)).is_some());
        assert_eq!(joined.ended_with(at(0)), None);
        assert!(!joined.take_unknown(at(9)));
    }

    #[test]
    fn ids_of_unknown_chunks_are_bounded() {
        let mut joined = ReassembledMessageChunkIds::new(100);
        for entry in 0..=MAX_ENDED_UNKNOWN as u64 {
            joined.end_unknown(at(entry));
            joined.end_unknown(at(entry));
        }
        assert_eq!(joined.ended_unknown.len(), MAX_ENDED_UNKNOWN);
        assert!(!joined.take_unknown(at(0)));
        assert!(joined.take_unknown(at(1)) && !joined.take_unknown(at(1)));
    }
}
