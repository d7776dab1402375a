//! Typed keys into slab tables, so that a topic's key cannot be used as a consumer's.
//!
//! Code that holds a key for as long as its item exists *indexes* the [`KeyedSlab`]: a missing item
//! is then a bug, and ends in a panic rather than a receipt. A key that was stored, in a timer or a
//! queue, may outlive its item and is looked up with [`find`](KeyedSlab::find). Such keys carry a
//! generation (a counter that tells reuses of a slot apart), so they never find a later item in the
//! same slot.

use std::fmt::Debug;
use std::marker::PhantomData;
use std::ops::{Index, IndexMut};

use slab::Slab;

use crate::base::client::ShardId;

/// A typed key that identifies a slot of a [`KeyedSlab`].
pub(crate) trait SlabKey: Copy + Eq + Ord + Debug {
    /// Creates the key of a table slot. If the key type includes a generation (a counter that tells
    /// reuses of a slot apart), the key matches no item until its generation is set.
    fn new(slot: u32) -> Self;

    /// Returns the index of the key's slot in its [`KeyedSlab`].
    fn slot(self) -> usize;

    /// Returns the key for the same slot with this generation, the counter that tells reuses of a
    /// slot apart.
    #[inline]
    fn with_generation(self, _generation: u32) -> Self {
        self
    }
}

macro_rules! slot_keys {
    ($($(#[$doc:meta])* $name:ident;)*) => {$(
        $(#[$doc])*
        #[derive(Copy, Clone, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Debug)]
        pub(crate) struct $name(u32);

        impl SlabKey for $name {
            #[inline]
            fn new(slot: u32) -> Self {
                Self(slot)
            }

            #[inline]
            fn slot(self) -> usize {
                self.0 as usize
            }
        }
    )*};
}

macro_rules! generational_keys {
    ($($(#[$doc:meta])* $name:ident;)*) => {$(
        $(#[$doc])*
        #[derive(Copy, Clone, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Debug)]
        pub(crate) struct $name {
            slot: u32,
            generation: u32,
        }

        impl SlabKey for $name {
            #[inline]
            fn new(slot: u32) -> Self {
                Self { slot, generation: 0 }
            }

            #[inline]
            fn slot(self) -> usize {
                self.slot as usize
            }

            #[inline]
            fn with_generation(self, generation: u32) -> Self {
                Self { generation, ..self }
            }
        }
    )*};
}

slot_keys! {
    /// Identifies a session on a core. Code that may outlive the session uses a `ClientSessionRef`
    /// instead, which also tells reuses of the session's slot apart.
    SessionKey;
    /// Identifies a consumer within its subscription. The key is kept small because it is stored
    /// once per pending ack.
    ConsumerKey;
    /// Identifies a resource group on a core. A core never removes a resource group's key.
    GroupKey;
    /// Identifies a connection in the memory pool for outgoing deliveries. Valid while the
    /// connection has consumers on the core.
    OutletKey;
    /// Identifies a tenant or a namespace in the memory pool for outgoing deliveries. Valid while
    /// it has consumers on the core.
    OutputGroupKey;
    /// Identifies a set of a subscription's consumers that have identical message filters.
    FilterKey;
}

generational_keys! {
    /// Identifies a loaded topic within its shard.
    TopicSlot;
    /// Identifies a subscription within its topic.
    SubscriptionKey;
    /// Identifies a producer within its topic.
    ProducerKey;
}

/// Identifies a loaded topic on a core, by its shard and its slot in that shard's topic table.
#[derive(Copy, Clone, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Debug)]
pub(crate) struct TopicKey {
    pub(crate) shard: ShardId,
    pub(crate) slot: TopicSlot,
}

/// A slab of items, indexed by typed keys that the table assigns. Slots are reused.
#[derive(Clone, Debug)]
pub(crate) struct KeyedSlab<K, T> {
    /// The stored items, each with its generation, which tells it from earlier items in the same
    /// slot.
    items: Slab<(u32, T)>,
    last_generation: u32,
    keys: PhantomData<K>,
}

impl<K, T> Default for KeyedSlab<K, T> {
    fn default() -> Self {
        Self {
            items: Slab::new(),
            last_generation: 0,
            keys: PhantomData,
        }
    }
}

fn key_of<K: SlabKey>(slot: usize, generation: u32) -> K {
    K::new(slot as u32).with_generation(generation)
}

impl<K: SlabKey, T> KeyedSlab<K, T> {
    /// Inserts an item built by a closure that receives the item's new key.
    pub(crate) fn insert_with(&mut self, item: impl FnOnce(K) -> T) -> K {
        self.last_generation = self.last_generation.checked_add(1).unwrap_or(1);
        if self.items.capacity() == 0 {
            // Reserve exactly one slot: a vector would start with capacity for four, and most
            // topics have one subscription and one producer.
            self.items.reserve_exact(1);
        }
        let entry = self.items.vacant_entry();
        let key = key_of(entry.key(), self.last_generation);
        entry.insert((self.last_generation, item(key)));
        key
    }

    pub(crate) fn insert(&mut self, item: T) -> K {
        self.insert_with(|_| item)
    }

    pub(crate) fn remove(&mut self, key: K) -> Option<T> {
        self.find(key)?;
        self.items.try_remove(key.slot()).map(|(_, item)| item)
    }

    /// Frees the unused slots after the last item. The counter that tells reuses of a slot apart is
    /// not reset, so stale keys still find nothing.
    pub(crate) fn shrink(&mut self) {
        self.items.shrink_to_fit();
    }

    /// Returns the item for `key`, or `None` if the item has been removed.
    #[inline]
    pub(crate) fn find(&self, key: K) -> Option<&T> {
        let (generation, item) = self.items.get(key.slot())?;
        (key.with_generation(*generation) == key).then_some(item)
    }

    /// Mutable variant of [`find`](Self::find).
    #[inline]
    pub(crate) fn find_mut(&mut self, key: K) -> Option<&mut T> {
        let (generation, item) = self.items.get_mut(key.slot())?;
        (key.with_generation(*generation) == key).then_some(item)
    }

    /// Returns whichever item occupies a slot now, for scans that span several event loop
    /// iterations.
    pub(crate) fn at_slot(&self, slot: usize) -> Option<&T> {
        self.items.get(slot).map(|(_, item)| item)
    }

    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// The number of slots, occupied or free.
    pub(crate) fn slots(&self) -> usize {
        self.items.capacity()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (K, &T)> {
        let items = self.items.iter();
        items.map(|(slot, (generation, item))| (key_of(slot, *generation), item))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (K, &mut T)> {
        let items = self.items.iter_mut();
        items.map(|(slot, (generation, item))| (key_of(slot, *generation), item))
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.items.iter().map(|(_, (_, item))| item)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.items.iter_mut().map(|(_, (_, item))| item)
    }

    pub(crate) fn into_values(self) -> impl Iterator<Item = T> {
        self.items.into_iter().map(|(_, (_, item))| item)
    }

    /// A copy of all keys, for a loop that changes the table.
    pub(crate) fn keys(&self) -> Vec<K> {
        self.iter().map(|(key, _)| key).collect()
    }
}

impl<K: SlabKey, T> Index<K> for KeyedSlab<K, T> {
    type Output = T;

    #[inline]
    fn index(&self, key: K) -> &T {
        self.find(key).unwrap_or_else(|| missing(key))
    }
}

impl<K: SlabKey, T> IndexMut<K> for KeyedSlab<K, T> {
    #[inline]
    fn index_mut(&mut self, key: K) -> &mut T {
        self.find_mut(key).unwrap_or_else(|| missing(key))
    }
}

#[cold]
#[allow(
    clippy::panic,
    reason = "continuing without the item could end in a receipt for a message that was not stored"
)]
fn missing(key: impl Debug) -> ! {
    panic!("{key:?} is held, but its item was removed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_does_not_find_the_next_item_in_its_slot() {
        let mut table: KeyedSlab<SubscriptionKey, &str> = KeyedSlab::default();
        let (a, b) = (table.insert("a"), table.insert("b"));
        assert_eq!((table[a], table[b], table.len()), ("a", "b", 2));
        assert_eq!(table.remove(a), Some("a"));
        let c = table.insert("c");
        assert_eq!(c.slot(), a.slot());
        assert_eq!((table.find(a), table.find(c)), (None, Some(&"c")));
        assert_eq!(table.remove(a), None);
        assert_eq!(table.keys(), [c, b]);
    }

    #[test]
    #[should_panic(expected = "ConsumerKey(0) is held")]
    fn indexing_a_removed_item_panics() {
        let mut table: KeyedSlab<ConsumerKey, ()> = KeyedSlab::default();
        let key = table.insert(());
        table.remove(key);
        let () = table[key];
    }
}
