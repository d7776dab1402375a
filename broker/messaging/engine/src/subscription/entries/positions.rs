//! A set of positions that supports removing any element. Consecutive positions take less than a
//! byte each.

use std::collections::BTreeMap;

use vela_log::Position;

use crate::subscription::leftovers::DeferredDropQueue;

/// Approximate bytes for one page (a bit set of 64 consecutive positions) in a half-full B-tree.
const PAGE_BYTES: usize = 56;

#[derive(Default, Debug)]
pub(crate) struct PagedPositionSet {
    /// Pages of 64 consecutive positions, with one bit per entry, keyed by their first position. No
    /// page is empty.
    pages: BTreeMap<Position, u64>,
    len: usize,
}

fn locate(at: Position) -> (Position, u64) {
    (
        Position::new(at.ledger, at.entry & !63),
        1 << (at.entry & 63),
    )
}

impl PagedPositionSet {
    pub(crate) fn bytes(&self) -> usize {
        self.pages.len() * PAGE_BYTES
    }

    pub(crate) fn contains(&self, at: Position) -> bool {
        let (page, bit) = locate(at);
        self.pages.get(&page).is_some_and(|it| it & bit != 0)
    }

    pub(crate) fn insert(&mut self, at: Position) {
        let (page, bit) = locate(at);
        let bits = self.pages.entry(page).or_default();
        self.len += usize::from(*bits & bit == 0);
        *bits |= bit;
    }

    /// Removes a position. Returns `false` if it was not in the set.
    pub(crate) fn remove(&mut self, at: Position) -> bool {
        let (page, bit) = locate(at);
        self.remove_bits(page, bit) > 0
    }

    fn remove_bits(&mut self, page: Position, gone: u64) -> usize {
        let Some(bits) = self.pages.get_mut(&page) else {
            return 0;
        };
        let count = (*bits & gone).count_ones() as usize;
        *bits &= !gone;
        if *bits == 0 {
            self.pages.remove(&page);
        }
        self.len -= count;
        count
    }

    /// Returns the pages (of 64 consecutive positions) that contain positions up to `last`, each
    /// with the bits of those positions.
    fn through(&self, last: Position) -> impl Iterator<Item = (Position, u64)> {
        let (end, bit) = locate(last);
        let pages = self.pages.range(..=end).map(move |(page, bits)| {
            (
                *page,
                if *page == end {
                    bits & (bit | (bit - 1))
                } else {
                    *bits
                },
            )
        });
        pages.filter(|it| it.1 != 0)
    }

    pub(crate) fn remove_through(&mut self, last: Position) {
        loop {
            let Some((page, bits)) = self.through(last).next() else {
                return;
            };
            self.remove_bits(page, bits);
        }
    }

    pub(crate) fn len_after(&self, last: Position) -> usize {
        self.len
            - self
                .through(last)
                .map(|it| it.1.count_ones() as usize)
                .sum::<usize>()
    }

    pub(crate) fn next_after(&self, last: Position) -> Option<Position> {
        let (start, bit) = locate(last);
        self.pages.range(start..).find_map(|(page, bits)| {
            let bits = if *page == start {
                bits & !(bit | (bit - 1))
            } else {
                *bits
            };
            (bits != 0)
                .then(|| Position::new(page.ledger, page.entry + i64::from(bits.trailing_zeros())))
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Position> {
        let first = self.next_after(Position::EARLIEST);
        std::iter::successors(first, |at| self.next_after(*at))
    }

    pub(crate) fn clear(&mut self, leftovers: &mut DeferredDropQueue) {
        leftovers.take(&mut self.pages);
        self.len = 0;
    }
}
