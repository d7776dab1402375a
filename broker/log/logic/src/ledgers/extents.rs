//! The copy-on-write list of a ledger's extents (consecutive entries in one log block), which a
//! checkpoint can reference without copying it.

use std::collections::VecDeque;
use std::sync::Arc;

use super::EntryRangeInBlock;

/// The extents (consecutive entries in one log block) of one ledger in entry order, of which a
/// prefix may be shared with a checkpoint. New extents are appended after the shared prefix; any
/// other change copies that prefix first.
#[derive(Clone, Debug, Default)]
pub struct EntryRangesInBlocks {
    shared: Option<Arc<VecDeque<EntryRangeInBlock>>>,
    /// The extents (consecutive entries in one log block) that follow the prefix shared with a
    /// checkpoint.
    own: VecDeque<EntryRangeInBlock>,
}

impl EntryRangesInBlocks {
    #[inline]
    /// The number of extents (consecutive entries in one log block) in the list.
    pub fn len(&self) -> usize {
        self.shared.as_ref().map_or(0, |shared| shared.len()) + self.own.len()
    }

    /// Returns whether the list is empty, which means that every entry of the ledger is trimmed or
    /// in a sorted table.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The extents (consecutive entries in one log block), in entry order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &EntryRangeInBlock> {
        self.shared
            .as_deref()
            .into_iter()
            .flatten()
            .chain(&self.own)
    }

    /// The extents in entry order, as contiguous, non-empty slices.
    pub fn slices(&self) -> impl Iterator<Item = &[EntryRangeInBlock]> {
        let queues = self.shared.as_deref().into_iter().chain([&self.own]);
        let slices = queues.flat_map(|it| <[_; 2]>::from(it.as_slices()));
        slices.filter(|it| !it.is_empty())
    }

    #[inline]
    pub(super) fn last(&self) -> Option<&EntryRangeInBlock> {
        self.own.back().or_else(|| self.shared.as_ref()?.back())
    }

    #[inline]
    pub(crate) fn get(&self, index: usize) -> Option<&EntryRangeInBlock> {
        match &self.shared {
            Some(shared) => shared
                .get(index)
                .or_else(|| self.own.get(index - shared.len())),
            None => self.own.get(index),
        }
    }

    /// Returns the number of extents (consecutive entries in one log block) that start at or before
    /// entry id `entry`.
    pub(crate) fn up_to(&self, entry: i64) -> usize {
        let begun = |extents: &VecDeque<EntryRangeInBlock>| {
            extents.partition_point(|extent| i64::from(extent.first) <= entry)
        };
        self.shared.as_deref().map_or(0, begun) + begun(&self.own)
    }

    /// Returns the list index of an extent (consecutive entries in one log block) that is in block
    /// `seq` or earlier, and whose successor is in a later block.
    pub(super) fn written_through(&self, seq: u64) -> Option<usize> {
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = low.midpoint(high);
            match self.get(middle)?.seq <= seq {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        low.checked_sub(1)
    }

    #[inline]
    pub(super) fn last_mut(&mut self) -> Option<&mut EntryRangeInBlock> {
        match self.own.is_empty() {
            true => self.to_mut().back_mut(),
            false => self.own.back_mut(),
        }
    }

    #[inline]
    pub(super) fn push(&mut self, extent: EntryRangeInBlock) {
        // If the checkpoint has released the shared prefix of the list, join both parts now, while
        // little has been appended, rather than at the next checkpoint.
        if self.shared.as_ref().map(Arc::strong_count) == Some(1) {
            self.to_mut();
        }
        self.own.push_back(extent);
    }

    /// Returns the whole list for modification, copying its prefix if a checkpoint still shares it.
    pub(super) fn to_mut(&mut self) -> &mut VecDeque<EntryRangeInBlock> {
        if let Some(shared) = self.shared.take() {
            let appended = std::mem::replace(&mut self.own, Arc::unwrap_or_clone(shared));
            self.own.extend(appended);
        }
        &mut self.own
    }

    /// A snapshot of the list for a checkpoint, which later changes of the ledger do not affect.
    pub(crate) fn share(&mut self) -> Arc<VecDeque<EntryRangeInBlock>> {
        if self.own.is_empty()
            && let Some(shared) = &self.shared
        {
            return Arc::clone(shared);
        }
        let all = Arc::new(std::mem::take(self.to_mut()));
        Arc::clone(self.shared.insert(all))
    }
}

impl From<Vec<EntryRangeInBlock>> for EntryRangesInBlocks {
    fn from(extents: Vec<EntryRangeInBlock>) -> Self {
        Self {
            shared: None,
            own: extents.into(),
        }
    }
}

impl PartialEq for EntryRangesInBlocks {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for EntryRangesInBlocks {}

#[cfg(test)]
mod tests {
    use super::*;

    fn extent(number: u32) -> EntryRangeInBlock {
        EntryRangeInBlock {
            seq: number.into(),
            first: 10 * number,
            offset: 64,
            bytes: 1,
        }
    }

    #[test]
    fn extents_are_added_after_shared_ones_without_a_copy() {
        let mut extents = EntryRangesInBlocks::from(vec![extent(0), extent(1)]);
        let first = extents.share();
        assert_eq!(extents.last(), Some(&extent(1)));
        extents.push(extent(2));
        assert_eq!(extents.last_mut(), Some(&mut extent(2)));
        assert_eq!(Arc::strong_count(&first), 2);
        assert_eq!(
            extents,
            EntryRangesInBlocks::from(vec![extent(0), extent(1), extent(2)])
        );
        assert_eq!(
            [9, 10, 19, 20, 99].map(|n| extents.up_to(n)),
            [1, 2, 2, 3, 3]
        );
        assert_eq!(
            [1, 2, 3].map(|n| extents.get(n).copied()),
            [Some(extent(1)), Some(extent(2)), None]
        );
        let second = extents.share();
        extents.to_mut().pop_front();
        assert_eq!((first.len(), second.len(), extents.len()), (2, 3, 2));
    }
}
