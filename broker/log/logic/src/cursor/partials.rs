//! A compact map from partly acknowledged entries to their ack sets, stored in pages.
//!
//! Each set takes 4 bytes plus its words. Clones share the pages, and a later change copies only
//! the affected page.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::Position;

/// Capacity of one page (a copy-on-write group of ack sets) in 64-bit words. A longer ack set gets
/// a page of its own.
const PAGE_WORDS: usize = 256;
/// Memory overhead in bytes of one page of ack sets, in addition to the sets and their offsets.
const OVERHEAD_BYTES: usize = 128;

/// Returns the base position of the page that holds the ack set of entry `at`: the entry id rounded
/// down to a multiple of 65,536.
fn base_of(at: Position) -> Position {
    Position::new(at.ledger, at.entry & !i64::from(u16::MAX))
}

#[derive(Copy, Clone, Debug)]
struct AckSetSlot {
    /// The entry id relative to the page's base position.
    offset: u16,
    /// The index of the ack set's first word in the page's `words`.
    start: u16,
}

#[derive(Clone, Debug)]
struct AckSetPage {
    base: Position,
    slots: Vec<AckSetSlot>,
    words: Vec<i64>,
}

impl AckSetPage {
    fn new(base: Position) -> Self {
        Self {
            base,
            slots: Vec::new(),
            words: Vec::new(),
        }
    }

    fn bytes(&self) -> usize {
        OVERHEAD_BYTES + self.slots.capacity() * size_of::<AckSetSlot>() + self.words.capacity() * 8
    }

    fn position(&self, slot: &AckSetSlot) -> Position {
        Position::new(self.base.ledger, self.base.entry + i64::from(slot.offset))
    }

    fn ends_before(&self, at: Position) -> bool {
        self.slots.last().is_none_or(|it| self.position(it) < at)
    }

    fn start(&self, slot: usize) -> usize {
        let slot = self.slots.get(slot);
        slot.map_or(self.words.len(), |slot| slot.start.into())
    }

    #[inline]
    fn get(&self, slot: usize) -> Option<(Position, &[i64])> {
        let at = self.position(self.slots.get(slot)?);
        Some((at, self.words.get(self.start(slot)..self.start(slot + 1))?))
    }

    fn starting_at(&self, slot: usize) -> impl Iterator<Item = (Position, &[i64])> {
        (slot..).map_while(|slot| self.get(slot))
    }

    fn has_room(&self, at: Position, words: usize) -> bool {
        self.slots.is_empty()
            || (self.base == base_of(at) && self.words.len() + words <= PAGE_WORDS)
    }

    fn insert(&mut self, slot: usize, at: Position, set: &[i64]) {
        let start = self.start(slot);
        self.base = base_of(at);
        if slot == self.slots.len() {
            self.words.extend_from_slice(set);
        } else {
            self.words.splice(start..start, set.iter().copied());
            let later = self.slots.iter_mut().skip(slot);
            later.for_each(|slot| slot.start += set.len() as u16);
        }
        let (offset, start) = (at.entry as u16, start as u16);
        self.slots.insert(slot, AckSetSlot { offset, start });
    }

    /// Appends the ack sets of `other`, starting at index `slot`.
    fn append(&mut self, other: &AckSetPage, slot: usize) {
        for (at, set) in other.starting_at(slot) {
            self.insert(self.slots.len(), at, set);
        }
    }

    /// Removes the page's ack sets with indexes in the range `from..end`.
    fn remove(&mut self, from: usize, end: usize) {
        let words = self.words.drain(self.start(from)..self.start(end)).len();
        self.slots.drain(from..end);
        let later = self.slots.iter_mut().skip(from);
        later.for_each(|slot| slot.start -= words as u16);
        if self.words.capacity() > 4 * self.words.len() + 16 {
            self.words.shrink_to_fit();
            self.slots.shrink_to_fit();
        }
    }
}

/// A map from entries to ack sets, none of which is empty.
#[derive(Clone, Debug, Default)]
pub(super) struct PartialAckMap {
    /// The pages in position order. A page may be empty only if it is the only one, which avoids
    /// allocations when batches are completed one after another.
    pages: VecDeque<Arc<AckSetPage>>,
    len: usize,
    bytes: usize,
}

impl PartialAckMap {
    pub(super) const fn new() -> Self {
        Self {
            pages: VecDeque::new(),
            len: 0,
            bytes: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Approximate bytes on the heap.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn last(&self) -> Option<Position> {
        let page = self.pages.back()?;
        Some(page.position(page.slots.last()?))
    }

    /// Returns the page and slot index of the first ack set at or after `at`, or the end of the
    /// last page.
    #[inline]
    fn locate(&self, at: Position) -> (usize, usize) {
        let index = match self.pages.len() {
            0 | 1 => 0,
            len => (len - 1).min(self.pages.partition_point(|page| page.ends_before(at))),
        };
        let slot = |page: &Arc<AckSetPage>| page.slots.partition_point(|it| page.position(it) < at);
        (index, self.pages.get(index).map_or(0, slot))
    }

    /// Returns the first ack set at or after `from`, with its position.
    #[inline]
    pub(super) fn next(&self, from: Position) -> Option<(Position, &[i64])> {
        let (index, slot) = (!self.is_empty()).then(|| self.locate(from))?;
        self.pages.get(index)?.get(slot)
    }

    #[inline]
    pub(super) fn get(&self, at: Position) -> Option<&[i64]> {
        let (found, set) = self.next(at)?;
        (found == at).then_some(set)
    }

    /// Iterates in order over the ack sets at or after `from`.
    pub(super) fn starting_at(&self, from: Position) -> impl Iterator<Item = (Position, &[i64])> {
        let (index, mut slot) = self.locate(from);
        let pages = self.pages.range(index..);
        pages.flat_map(move |page| page.starting_at(std::mem::take(&mut slot)))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Position, &[i64])> {
        self.pages.iter().flat_map(|page| page.starting_at(0))
    }

    /// Inserts or replaces the ack set of the entry at `at`.
    pub(super) fn insert(&mut self, at: Position, set: &[i64]) {
        let (index, slot) = self.locate(at);
        let found = self.pages.get(index).and_then(|page| page.get(slot));
        match found.filter(|(found, _)| *found == at) {
            None => self.insert_new(index, slot, at, set),
            Some((_, old)) if old.len() == set.len() => self.change(index, |page| {
                let start = page.start(slot);
                let words = page.words.iter_mut().skip(start);
                words.zip(set).for_each(|(old, new)| *old = *new);
            }),
            Some(_) => {
                self.remove(at, at);
                self.insert(at, set);
            }
        }
    }

    fn insert_new(&mut self, index: usize, slot: usize, at: Position, set: &[i64]) {
        let has_room = |page: &Arc<AckSetPage>| page.has_room(at, set.len());
        match self.pages.get(index) {
            Some(page) if has_room(page) => self.change(index, |page| page.insert(slot, at, set)),
            Some(page) if (1..page.slots.len()).contains(&slot) => {
                let (mut second, len) = (AckSetPage::new(page.base), page.slots.len());
                second.append(page, len / 2);
                self.change(index, |page| page.remove(len / 2, len));
                self.add_page(index + 1, second);
                self.insert(at, set);
            }
            _ if slot == 0 && self.pages.get(index.wrapping_sub(1)).is_some_and(has_room) => {
                self.change(index - 1, |page| page.insert(page.slots.len(), at, set));
            }
            _ => {
                let mut page = AckSetPage::new(base_of(at));
                page.insert(0, at, set);
                self.add_page(index + slot.min(1), page);
            }
        }
    }

    /// Removes the ack sets of the entries from `first` to `last`.
    #[inline]
    pub(super) fn remove(&mut self, first: Position, last: Position) {
        while !self.is_empty() && self.remove_in_page(first, last) {}
    }

    /// Removes the ack sets from `first` to `last` that are in one page. Returns true if the next
    /// page may hold more.
    fn remove_in_page(&mut self, first: Position, last: Position) -> bool {
        let (index, from) = self.locate(first);
        let Some(page) = self.pages.get(index) else {
            return false;
        };
        let slots = page.slots.iter().skip(from);
        let count = match page.ends_before(last) {
            true => slots.len(),
            false => slots.take_while(|it| page.position(it) <= last).count(),
        };
        let more = count > 0 && page.ends_before(last);
        if count == page.slots.len() && self.pages.len() > 1 {
            self.remove_page(index);
        } else if count > 0 {
            self.change(index, |page| page.remove(from, from + count));
            self.merge(index + 1);
            self.merge(index);
        }
        more
    }

    /// Merges the page of ack sets at `index` into the previous page, if the result is at most half
    /// full.
    fn merge(&mut self, index: usize) {
        if let Some(before) = self.pages.get(index.wrapping_sub(1))
            && let Some(page) = self.pages.get(index)
            && before.has_room(page.base, page.words.len() + PAGE_WORDS / 2)
            && let Some(page) = self.remove_page(index)
        {
            self.change(index - 1, |before| before.append(&page, 0));
        }
    }

    fn change(&mut self, index: usize, change: impl FnOnce(&mut AckSetPage)) {
        if let Some(page) = self.pages.get_mut(index) {
            let (len, bytes) = (page.slots.len(), page.bytes());
            change(Arc::make_mut(page));
            self.len = self.len + page.slots.len() - len;
            self.bytes = self.bytes + page.bytes() - bytes;
        }
    }

    fn add_page(&mut self, index: usize, page: AckSetPage) {
        self.len += page.slots.len();
        self.bytes += page.bytes();
        self.pages.insert(index, Arc::new(page));
    }

    fn remove_page(&mut self, index: usize) -> Option<Arc<AckSetPage>> {
        let page = self.pages.remove(index)?;
        self.len -= page.slots.len();
        self.bytes -= page.bytes();
        if self.pages.capacity() > 4 * self.pages.len() {
            self.pages.shrink_to(2 * self.pages.len());
        }
        Some(page)
    }
}

impl PartialEq for PartialAckMap {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for PartialAckMap {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::testing::p;

    #[test]
    fn a_set_takes_few_bytes_in_any_order() {
        const SETS: i64 = 10_007;
        for (stride, bytes) in [(1, 14), (SETS - 1, 14), (6151, 25)] {
            let mut sets = PartialAckMap::new();
            let entries = (0..SETS).map(|n| p(1, n * stride % SETS));
            entries.clone().for_each(|at| sets.insert(at, &[6]));
            assert!(sets.bytes() <= bytes * sets.len(), "{}", sets.bytes());
            let most = entries.filter(|at| at.entry % 50 != 0);
            most.for_each(|at| sets.remove(at, at));
            assert!(sets.bytes() <= 80 * sets.len(), "{}", sets.bytes());
        }
    }

    fn position() -> impl Strategy<Value = Position> {
        (0i64..2, 65_510i64..65_550).prop_map(|(ledger, entry)| p(ledger, entry))
    }

    proptest! {
        #[test]
        fn pages_answer_like_a_plain_map(
            steps in vec((0..20, position(), position(), prop_oneof![1usize..3, 1usize..70, 1usize..300]), 1..120),
        ) {
            let (mut sets, mut model) = (PartialAckMap::new(), BTreeMap::<Position, Vec<i64>>::new());
            for (n, (kind, at, other, words)) in (0..).zip(steps) {
                let snapshot = (sets.clone(), model.get(&at).cloned());
                if kind > 5 {
                    model.insert(at, (n * 1000..).take(words).collect());
                    sets.insert(at, &model[&at]);
                } else {
                    let last = if kind == 0 { other } else { at };
                    model.retain(|key, _| !(at..=last).contains(key));
                    sets.remove(at, last);
                }
                prop_assert_eq!(snapshot.0.get(at), snapshot.1.as_deref());
                let from = |from: Position| model.range(from..).map(|(at, set)| (*at, set.as_slice()));
                prop_assert!(sets.iter().eq(from(Position::EARLIEST)) && sets.starting_at(other).eq(from(other)));
                prop_assert_eq!(sets.next(other), from(other).next());
                let bytes: usize = sets.pages.iter().map(|page| page.bytes()).sum();
                prop_assert_eq!((sets.len(), sets.bytes()), (model.len(), bytes));
            }
        }
    }
}
