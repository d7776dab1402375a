//! The subscriptions of a topic, and the sets of roles by which a loop selects them.

use std::ops::{Index, IndexMut};

use vela_log::CursorRole::{self, Compaction, Durable, Reader, Replicator};

use super::Subscription;
use crate::keys::{SubscriptionKey, Table};

/// Each set names every role, so a new one does not compile until each set has decided on it.
macro_rules! sets {
    ($($(#[$doc:meta])* $name:ident: [$inside:pat] $(not [$outside:pat])?;)*) => {$(
        $(#[$doc])*
        #[inline]
        pub(crate) fn $name(role: CursorRole) -> bool {
            match role {
                $inside => true,
                $($outside => false,)?
            }
        }
    )*};
}

sets! {
    /// For what concerns a cursor whatever it is for.
    any: [Durable | Reader | Compaction | Replicator];
    /// Clients can consume from these, and lists, statistics and limits count them.
    visible: [Durable | Reader | Compaction] not [Replicator];
    /// A request for all subscriptions moves these, and they keep their place in a view.
    of_applications: [Durable | Reader] not [Compaction | Replicator];
    /// These expire without consumers, and their positions can be replicated.
    durable: [Durable] not [Reader | Compaction | Replicator];
    /// The log of a persistent topic has these, so they survive an unload.
    stored: [Durable | Compaction | Replicator] not [Reader];
    /// TTL and backlog quotas apply to these.
    with_backlog: [Durable | Replicator] not [Reader | Compaction];
    /// These keep entries only within the limits of their topic.
    readers: [Reader] not [Durable | Compaction | Replicator];
    /// The pump reads these.
    replicators: [Replicator] not [Durable | Reader | Compaction];
}

/// A [`Table`] of subscriptions that cannot be iterated without a set of roles.
#[derive(Default)]
pub(crate) struct SubscriptionTable(Table<SubscriptionKey, Subscription>);

impl SubscriptionTable {
    pub(crate) fn insert(&mut self, sub: Subscription) -> SubscriptionKey {
        self.0.insert(sub)
    }

    pub(crate) fn remove(&mut self, key: SubscriptionKey) -> Option<Subscription> {
        self.0.remove(key)
    }

    #[inline]
    pub(crate) fn find(&self, key: SubscriptionKey) -> Option<&Subscription> {
        self.0.find(key)
    }

    #[inline]
    pub(crate) fn find_mut(&mut self, key: SubscriptionKey) -> Option<&mut Subscription> {
        self.0.find_mut(key)
    }

    /// The subscriptions of all roles.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub(crate) fn iter(
        &self,
        roles: impl Fn(CursorRole) -> bool,
    ) -> impl Iterator<Item = (SubscriptionKey, &Subscription)> {
        self.0.iter().filter(move |(_, sub)| roles(sub.role))
    }

    #[inline]
    pub(crate) fn iter_mut(
        &mut self,
        roles: impl Fn(CursorRole) -> bool,
    ) -> impl Iterator<Item = (SubscriptionKey, &mut Subscription)> {
        self.0.iter_mut().filter(move |(_, sub)| roles(sub.role))
    }

    #[inline]
    pub(crate) fn values(
        &self,
        roles: impl Fn(CursorRole) -> bool,
    ) -> impl Iterator<Item = &Subscription> {
        self.0.values().filter(move |sub| roles(sub.role))
    }

    #[inline]
    pub(crate) fn values_mut(
        &mut self,
        roles: impl Fn(CursorRole) -> bool,
    ) -> impl Iterator<Item = &mut Subscription> {
        self.0.values_mut().filter(move |sub| roles(sub.role))
    }

    /// A copy of the keys, for a loop that changes the topic.
    pub(crate) fn keys(&self, roles: impl Fn(CursorRole) -> bool) -> Vec<SubscriptionKey> {
        self.iter(roles).map(|(key, _)| key).collect()
    }
}

impl Index<SubscriptionKey> for SubscriptionTable {
    type Output = Subscription;

    #[inline]
    fn index(&self, key: SubscriptionKey) -> &Subscription {
        &self.0[key]
    }
}

impl IndexMut<SubscriptionKey> for SubscriptionTable {
    #[inline]
    fn index_mut(&mut self, key: SubscriptionKey) -> &mut Subscription {
        &mut self.0[key]
    }
}
