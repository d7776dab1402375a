//! The subscriptions of a topic, and predicates on cursor roles that select which subscriptions to
//! iterate over.

use std::ops::{Index, IndexMut};

use vela_log::CursorRole::{self, Compaction, Durable, Reader, Replicator};

use super::Subscription;
use crate::base::keys::{KeyedSlab, SubscriptionKey};

/// Defines predicates on cursor roles. Each predicate lists every role, so a new role does not
/// compile until every predicate handles it.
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
    /// Matches every cursor, regardless of its role.
    any: [Durable | Reader | Compaction | Replicator];
    /// Matches subscriptions that clients can consume from, and that appear in listings, statistics
    /// and limits.
    visible: [Durable | Reader | Compaction] not [Replicator];
    /// Matches application subscriptions: admin requests for all subscriptions move them, and they
    /// keep their position in the compacted view.
    of_applications: [Durable | Reader] not [Compaction | Replicator];
    /// Matches durable application subscriptions, which expire without consumers and whose
    /// positions can be replicated.
    durable: [Durable] not [Reader | Compaction | Replicator];
    /// Matches subscriptions that are stored in a persistent topic's log and so survive an unload.
    stored: [Durable | Compaction | Replicator] not [Reader];
    /// Matches subscriptions to which message TTL and backlog quotas apply.
    with_backlog: [Durable | Replicator] not [Reader | Compaction];
    /// Matches readers (non-durable subscriptions), which retain entries only within their topic's
    /// limits.
    readers: [Reader] not [Durable | Compaction | Replicator];
    /// Matches geo-replication cursors.
    replicators: [Replicator] not [Durable | Reader | Compaction];
}

/// A [`KeyedSlab`] of subscriptions that can be iterated only with a predicate on their cursor
/// roles (durable, reader, compaction, replicator).
#[derive(Default)]
pub(crate) struct SubscriptionSlab(KeyedSlab<SubscriptionKey, Subscription>);

impl SubscriptionSlab {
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

    /// Returns the number of subscriptions, including readers, replicators and the compaction
    /// subscription.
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

    /// Returns a copy of the matching subscriptions' handles, for loops that modify the topic.
    pub(crate) fn keys(&self, roles: impl Fn(CursorRole) -> bool) -> Vec<SubscriptionKey> {
        self.iter(roles).map(|(key, _)| key).collect()
    }
}

impl Index<SubscriptionKey> for SubscriptionSlab {
    type Output = Subscription;

    #[inline]
    fn index(&self, key: SubscriptionKey) -> &Subscription {
        &self.0[key]
    }
}

impl IndexMut<SubscriptionKey> for SubscriptionSlab {
    #[inline]
    fn index_mut(&mut self, key: SubscriptionKey) -> &mut Subscription {
        &mut self.0[key]
    }
}
