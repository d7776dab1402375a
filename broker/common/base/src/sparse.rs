//! [`LazyBoxedCollection`]: a wrapper for collections that are almost always empty, such as rare state of a connection or topic.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Deref;

/// A collection that can be empty without owning memory.
pub trait ConstEmptyCollection: Default + 'static {
    /// An empty collection.
    const EMPTY: &'static Self;

    /// Returns whether the collection has no items.
    fn is_empty(&self) -> bool;
}

/// A collection that takes one word while it is empty, and frees its memory whenever it becomes empty. Derefs to `T`.
#[derive(Debug, Default)]
pub struct LazyBoxedCollection<T>(Option<Box<T>>);

impl<T: ConstEmptyCollection> LazyBoxedCollection<T> {
    /// Changes the collection, and frees it if it is empty afterwards.
    #[inline]
    pub fn change<R>(&mut self, change: impl FnOnce(&mut T) -> R) -> R {
        let mut fresh = T::default();
        let value = self.0.as_deref_mut().unwrap_or(&mut fresh);
        let result = change(value);
        if value.is_empty() {
            self.0 = None;
        } else if self.0.is_none() {
            self.0 = Some(Box::new(fresh));
        }
        result
    }

    /// Returns the collection for modifying its items in place, or `None` if it is empty.
    pub fn items_mut(&mut self) -> Option<&mut T> {
        self.0.as_deref_mut()
    }

    /// Returns the collection, leaving this wrapper empty.
    #[inline]
    pub fn take(&mut self) -> T {
        self.0.take().map_or_else(T::default, |value| *value)
    }
}

impl<K: Ord + 'static, V: 'static> LazyBoxedCollection<BTreeMap<K, V>> {
    /// Returns a mutable reference to the value of `key`, like [`BTreeMap::get_mut`].
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.items_mut()?.get_mut(key)
    }

    /// Inserts a value and returns the previous one, like [`BTreeMap::insert`].
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.change(|map| map.insert(key, value))
    }

    /// Removes `key` and returns its value, like [`BTreeMap::remove`].
    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.change(|map| map.remove(key))
    }
}

impl<T: ConstEmptyCollection> Deref for LazyBoxedCollection<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or(T::EMPTY)
    }
}

impl<T: 'static> ConstEmptyCollection for Vec<T> {
    const EMPTY: &'static Self = &Self::new();

    fn is_empty(&self) -> bool {
        self.is_empty()
    }
}

impl<T: 'static> ConstEmptyCollection for VecDeque<T> {
    const EMPTY: &'static Self = &Self::new();

    fn is_empty(&self) -> bool {
        self.is_empty()
    }
}

impl<K: 'static, V: 'static> ConstEmptyCollection for BTreeMap<K, V> {
    const EMPTY: &'static Self = &Self::new();

    fn is_empty(&self) -> bool {
        self.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_owns_memory_only_while_it_has_items() {
        let mut items = LazyBoxedCollection::<Vec<u8>>::default();
        assert_eq!(items.change(Vec::pop), None);
        assert!(items.items_mut().is_none());
        items.change(|items| items.push(1));
        items.change(|items| items.push(2));
        assert_eq!(*items, [1, 2]);
        assert_eq!(items.change(Vec::pop), Some(2));
        assert_eq!(items.change(Vec::pop), Some(1));
        assert!(items.items_mut().is_none());
        items.change(|items| items.push(3));
        assert_eq!((items.take(), items.len()), (vec![3], 0));
    }
}
