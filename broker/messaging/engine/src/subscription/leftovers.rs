//! Incremental freeing of large collections that a subscription no longer needs. Freeing one at
//! once could take tens of milliseconds.

/// Number of collection items freed per step of incremental freeing.
const STEP_ITEMS: usize = 4096;

/// Collections that are waiting to be freed incrementally.
#[derive(Default)]
pub(crate) struct DeferredDropQueue(Vec<Box<dyn ExactSizeIterator<Item = ()> + Send>>);

impl DeferredDropQueue {
    /// Takes the contents of a collection to free them later. A small collection is freed
    /// immediately.
    pub(crate) fn take<C>(&mut self, collection: &mut C)
    where
        C: Default + IntoIterator,
        C::Item: 'static,
        C::IntoIter: ExactSizeIterator + Send + 'static,
    {
        let items = std::mem::take(collection).into_iter();
        if items.len() > STEP_ITEMS {
            self.0.push(Box::new(items.map(drop)));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Frees some items, and returns how many are left.
    pub(super) fn free_some(&mut self) -> usize {
        self.0.pop_if(|items| items.nth(STEP_ITEMS - 1).is_none());
        self.0.iter().map(|items| items.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_collection_is_freed_in_steps() {
        let mut leftovers = DeferredDropQueue::default();
        leftovers.take(&mut vec![0; STEP_ITEMS]);
        assert!(leftovers.is_empty());
        leftovers.take(&mut vec![0; STEP_ITEMS + 5]);
        assert_eq!([leftovers.free_some(), leftovers.free_some()], [5, 0]);
        assert!(leftovers.is_empty());
    }
}
