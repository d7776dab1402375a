//! The memory charged to a tenant for a loaded topic: the topic itself, its subscriptions, and
//! client-supplied strings such as names and properties.

use std::ops::Add;

use vela_limiter::{Account, Charge, Kind, OutOfMemory, Owner, Promise};
use vela_log::{MARK_PREFIX, TopicState};

use super::Topic;
use super::admin::properties;
use super::produce::marks;
use crate::base::cost;
use crate::name::TopicName;
use crate::subscription::{Subscription, roles};

/// The memory categories under which the parts of a [`MemoryUsageByKind`] are charged.
const KINDS: [Kind; 3] = [Kind::Topics, Kind::Properties, Kind::ProducerNames];

/// A memory size, in bytes for each of the memory categories in [`KINDS`]. One copy of each
/// client-supplied string is counted as stored state.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub(crate) struct MemoryUsageByKind([u64; 3]);

impl Add for MemoryUsageByKind {
    type Output = Self;

    fn add(self, Self([a, b, c]): Self) -> Self {
        let Self([x, y, z]) = self;
        Self([a + x, b + y, c + z])
    }
}

impl MemoryUsageByKind {
    pub(crate) fn topic(name: &TopicName) -> Self {
        let name = name.as_str().len() as u64;
        Self([cost::TOPIC + name, name, 0])
    }

    pub(crate) fn subscription(name: &str, properties: &[(String, String)]) -> Self {
        let name = name.len() as u64;
        Self([cost::SUBSCRIPTION + name, name + cost::pairs(properties), 0])
    }

    /// Returns the size of an existing subscription. Its initial properties stay in memory even
    /// after they are replaced.
    pub(super) fn of(topic: &Topic, sub: &Subscription) -> Self {
        let cursor = sub.cursor.and_then(|id| topic.state.cursors.get(&id));
        let Some(cursor) = cursor else {
            return Self::subscription(&sub.name, &sub.own_properties);
        };
        let replaced = sub.replaced_properties(&topic.state).map_or(0, cost::pairs);
        Self::subscription(&sub.name, &cursor.properties) + Self::properties(replaced)
    }

    pub(super) fn times(self, count: usize) -> Self {
        Self(self.0.map(|bytes| bytes * count as u64))
    }

    pub(crate) fn properties(bytes: u64) -> Self {
        Self([0, bytes, 0])
    }

    pub(super) fn producer_name(name: &str) -> Self {
        let mark = u64::from(name.starts_with(MARK_PREFIX)) * marks::COST;
        let name = cost::ITEM + name.len() as u64;
        Self([name + cost::SEQUENCE_STATE, 0, name + mark])
    }

    pub(super) fn bytes(self) -> u64 {
        self.0.iter().sum()
    }

    /// Checks that the topic's tenant may use this much more memory. The error names the memory
    /// category with the largest amount.
    pub(crate) fn admit(self, account: &Account, topic: &TopicName) -> Result<(), OutOfMemory> {
        let largest = self.0.into_iter().zip(KINDS).max();
        let kind = largest.map_or(Kind::Topics, |(_, kind)| kind);
        account.admit(kind, Owner::tenant(topic.tenant()), self.bytes())
    }

    fn whole(topic: &Topic) -> Self {
        let Topic {
            name,
            state,
            subs,
            // These fields are charged to the producers' sessions.
            producers: _,
            producer_names: _,
            access: _,
            // These fields are included in the cost of a subscription or of a producer name.
            sub_names: _,
            replicators: _,
            end_announced: _,
            inactive_producers: _,
            // These fields have their own memory charges or bounds.
            reads: _,
            compaction: _,
            transactions: _,
            replicated_subscriptions: _,
            // These fields have a fixed size.
            key: _,
            confirmed: _,
            dirty: _,
            has_unsorted_backlog: _,
            deleting: _,
            deleted: _,
            terminated: _,
            has_ended: _,
            next_sub: _,
            markers: _,
            limits: _,
            retention: _,
            given_up: _,
            absent_readers: _,
            quota: _,
            rate: _,
            group: _,
            has_relative_rate: _,
            in_grace: _,
            unused_since: _,
            offload_before: _,
            residence: _,
            footprint: _,
            counters: _,
            writes: _,
        } = topic;
        let subs = subs.values(roles::any).map(|sub| Self::of(topic, sub));
        subs.fold(Self::topic(name) + Self::stored(state), Add::add)
    }

    fn stored(state: &TopicState) -> Self {
        let TopicState {
            sequences,
            // The properties that clients have set are counted below.
            attributes: _,
            // These fields are counted with the topic and its subscriptions.
            name: _,
            cursors: _,
            // These fields have their own memory charges or bounds.
            ledgers: _,
            transactions: _,
            // These fields have a fixed size.
            id: _,
            created_ms: _,
            next_cursor: _,
            terminated: _,
            next_index: _,
        } = state;
        let names = sequences
            .iter()
            .map(|(_, it)| Self::producer_name(&it.name));
        names.fold(Self::properties(properties::bytes(state)), Add::add)
    }
}

/// The memory charges of a topic. Charging starts when the topic's policies are first applied.
#[derive(Default)]
pub(super) struct TopicMemoryUsage {
    charges: [Charge; 3],
    first_entry: Promise,
}

impl TopicMemoryUsage {
    pub(super) fn of(topic: &Topic, account: &Account) -> Self {
        let owner = Owner::tenant(topic.name.tenant());
        let mut footprint = Self {
            charges: KINDS.map(|kind| account.charge(kind, owner, 0)),
            first_entry: Promise::default(),
        };
        if topic.is_persistent() && topic.state.ledgers.current().is_none() {
            footprint.first_entry.set(account, cost::FIRST_ENTRY);
        }
        footprint.add(MemoryUsageByKind::whole(topic));
        footprint
    }

    /// Releases the memory reserved for the topic's first entry, which is allocated now that a
    /// ledger is open.
    pub(super) fn ledger_opened(&mut self) {
        self.first_entry = Promise::default();
    }

    pub(super) fn add(&mut self, size: MemoryUsageByKind) {
        self.replace(MemoryUsageByKind::default(), size);
    }

    pub(super) fn remove(&mut self, size: MemoryUsageByKind) {
        self.replace(size, MemoryUsageByKind::default());
    }

    pub(super) fn replace(&mut self, before: MemoryUsageByKind, after: MemoryUsageByKind) {
        for ((charge, before), after) in self.charges.iter_mut().zip(before.0).zip(after.0) {
            charge.set((charge.bytes() + after).saturating_sub(before));
        }
    }
}

/// Checks that the topic's memory charges match its current contents.
pub(super) fn audit(topic: &Topic) -> Result<(), String> {
    let (charged, whole) = (
        MemoryUsageByKind(topic.footprint.charges.each_ref().map(Charge::bytes)),
        MemoryUsageByKind::whole(topic),
    );
    match topic.limits.is_none() || charged == whole {
        true => Ok(()),
        false => Err(format!(
            "{} has {whole:?}, and is charged {charged:?}",
            topic.name
        )),
    }
}
