//! The topics of a shard that nobody uses: a small record of each, by id and by name.
//!
//! The record of a *packed* topic has its encoded state. The log knows nothing of that. The state of a *stored* topic is
//! in a [catalog](crate::catalog), and its record says where.

mod by_id;
pub mod large;
pub mod parts;
mod start;
#[cfg(test)]
mod tests;
mod topic;
pub mod weight;

use std::collections::BTreeSet;

use roaring::RoaringBitmap;

pub use self::by_id::Snapshot;
pub use self::start::Packing;
pub use self::topic::IdleTopic;
pub(crate) use self::topic::{Place, decode_state, encode_state};
use crate::catalog::{Catalog, CatalogChange, CatalogJob, Load, Written};
use crate::sorted::Tables;
use crate::{Position, TopicId};

/// A set of topics.
pub type TopicIds = RoaringBitmap;

/// Sums over all records.
#[derive(Copy, Clone, Debug, Default)]
struct Sums {
    topics: usize,
    record_bytes: usize,
    state_bytes: usize,
    storable_bytes: usize,
    packed_name_bytes: usize,
    checkpoint_bytes: usize,
    subscriptions: usize,
    extents: usize,
    sorted_bytes: usize,
}

impl Sums {
    fn change(&mut self, topic: &IdleTopic, by: impl Fn(usize, usize) -> usize) {
        let facts = topic.facts();
        self.topics = by(self.topics, 1);
        self.record_bytes = by(self.record_bytes, topic.record_bytes());
        self.state_bytes = by(self.state_bytes, topic.packed_bytes().unwrap_or(0));
        let name = topic.packed().map_or(0, |_| topic.name().len());
        self.packed_name_bytes = by(self.packed_name_bytes, name);
        self.checkpoint_bytes = by(self.checkpoint_bytes, topic.checkpoint_bytes());
        if facts.extents == 0 {
            self.storable_bytes = by(self.storable_bytes, topic.state_bytes());
        }
        self.subscriptions = by(self.subscriptions, facts.subscriptions);
        self.extents = by(self.extents, facts.extents);
        self.sorted_bytes = by(self.sorted_bytes, facts.sorted_bytes as usize);
    }
}

/// See the module. No change takes a time that grows with the number of topics.
#[derive(Clone, Debug, Default)]
pub struct IdleTopics {
    by_id: Snapshot,
    by_name: BTreeSet<IdleTopic>,
    sums: Sums,
    /// The packed topics that have extents in the log.
    unsorted: TopicIds,
    /// The other packed topics.
    storable: TopicIds,
    /// The packed topics that are large.
    large: TopicIds,
    /// Of the state that a replay is putting together.
    pub(crate) parts: parts::Parts,
    /// While a catalog is written and taken in: the topics whose records are no longer those that the job has seen.
    outdated: Option<TopicIds>,
    /// The records that point into the newest catalog and are not taken in yet, in the order of their ids.
    arriving: Vec<IdleTopic>,
    /// The catalogs with damage that has cost nothing yet.
    flawed: BTreeSet<u64>,
    /// How a start packs; `None` once it has ended.
    start: Option<start::Progress>,
}

impl PartialEq for IdleTopics {
    fn eq(&self, other: &Self) -> bool {
        let theirs = other.ids_from(0).map(IdleTopic::bytes);
        self.ids_from(0).map(IdleTopic::bytes).eq(theirs)
    }
}

impl Eq for IdleTopics {}

impl IdleTopics {
    /// The number of topics.
    pub fn len(&self) -> usize {
        self.sums.topics
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of packed topics.
    pub fn packed(&self) -> usize {
        self.storable() + self.unsorted.len() as usize
    }

    /// The number of stored topics.
    pub fn stored(&self) -> usize {
        self.len() - self.packed()
    }

    /// The number of packed topics that a catalog can take.
    pub fn storable(&self) -> usize {
        self.storable.len() as usize
    }

    /// Their part of [`Self::state_bytes`].
    pub fn storable_bytes(&self) -> usize {
        self.sums.storable_bytes
    }

    /// The packed topics that have extents in the log. No other idle topic has any.
    pub fn unsorted(&self) -> &TopicIds {
        &self.unsorted
    }

    /// The packed topics that are large.
    pub fn large(&self) -> &TopicIds {
        &self.large
    }

    /// Whether a catalog can take one of those.
    pub fn has_large_storable(&self) -> bool {
        !self.large.is_disjoint(&self.storable)
    }

    /// The packed topics.
    pub fn packed_ids(&self) -> TopicIds {
        &self.storable | &self.unsorted
    }

    /// Bytes of memory, about.
    pub fn memory(&self) -> usize {
        self.sums.record_bytes + self.sums.state_bytes
    }

    /// The memory of a packed topic, on average.
    fn bytes_per_packed(&self) -> u64 {
        let record = self.sums.record_bytes / self.len().max(1);
        (record + self.sums.state_bytes / self.packed().max(1)) as u64
    }

    /// The part of [`Self::memory`] that a checkpoint copies: the states and the names of packed topics.
    pub fn state_bytes(&self) -> usize {
        self.sums.state_bytes + self.sums.packed_name_bytes
    }

    /// Bytes of that copy, which is about twice as large.
    pub fn checkpoint_bytes(&self) -> usize {
        self.sums.checkpoint_bytes
    }

    /// The number of their durable subscriptions.
    pub fn subscriptions(&self) -> usize {
        self.sums.subscriptions
    }

    /// The number of their extents.
    pub fn extents(&self) -> usize {
        self.sums.extents
    }

    /// The sum of their [`Ledgers::sorted_bytes`](crate::Ledgers::sorted_bytes).
    pub fn sorted_bytes(&self) -> u64 {
        self.sums.sorted_bytes as u64
    }

    /// The topic with this id.
    pub fn get(&self, id: TopicId) -> Option<&IdleTopic> {
        self.by_id.get(id)
    }

    /// The topic with this name.
    pub fn named(&self, name: &str) -> Option<&IdleTopic> {
        self.by_name.first()?;
        self.names_from(name).next().filter(|it| it.name() == name)
    }

    /// The topics from an id on, in the order of their ids.
    pub fn ids_from(&self, id: TopicId) -> impl Iterator<Item = &IdleTopic> {
        self.by_id.from(id)
    }

    /// The topics from a name on, in the order of their names.
    pub fn names_from<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a IdleTopic> + use<'a> {
        self.by_name.range(IdleTopic::before(name)..)
    }

    /// The records as they are now, at the cost of a pointer for every 4,096 ids.
    pub fn snapshot(&self) -> Snapshot {
        self.by_id.clone()
    }

    /// Adds a record, or replaces that of the same topic.
    pub fn insert(&mut self, topic: IdleTopic) {
        if let Some(old) = self.insert_by_id(topic.clone()).filter(|old| *old != topic) {
            self.by_name.remove(&old);
        }
        self.by_name.replace(topic);
    }

    fn insert_by_id(&mut self, topic: IdleTopic) -> Option<IdleTopic> {
        let (id, is_packed) = (topic.id(), !topic.is_stored());
        let has_extents = is_packed && topic.facts().extents > 0;
        let is_large = topic.shares_state();
        self.sums.change(&topic, usize::wrapping_add);
        let old = self.by_id.insert(topic).inspect(|old| self.uncount(old));
        if is_large {
            self.large.insert(id);
        }
        if has_extents {
            self.unsorted.insert(id);
        } else if is_packed {
            self.storable.insert(id);
        }
        old
    }

    /// Removes a record.
    pub fn remove(&mut self, id: TopicId) -> Option<IdleTopic> {
        let topic = self.by_id.remove(id)?;
        self.by_name.remove(&topic);
        self.uncount(&topic);
        Some(topic)
    }

    fn uncount(&mut self, topic: &IdleTopic) {
        self.sums.change(topic, usize::wrapping_sub);
        self.unsorted.remove(topic.id());
        self.storable.remove(topic.id());
        self.large.remove(topic.id());
        if let Some(outdated) = &mut self.outdated {
            outdated.insert(topic.id());
        }
    }

    /// [`Ledgers::sort_through`](crate::Ledgers::sort_through) of a topic, if it is idle.
    pub fn sort_through(&mut self, id: TopicId, through: Position, sort: u64) -> usize {
        let topic = self.get(id).filter(|_| self.unsorted.contains(id));
        let Some((mut state, since)) = topic.and_then(|it| Some((it.state()?, it.since()))) else {
            return 0;
        };
        let dropped = state.ledgers.sort_through(through, sort);
        self.insert(IdleTopic::of(&state, since));
        dropped
    }

    /// A job that stores packed topics, and may merge any of `catalogs`. [`Self::adopt`] or [`Self::abandon`] ends it.
    pub fn begin_catalog(&mut self, catalogs: Vec<Catalog>) -> CatalogJob {
        self.outdated = Some(TopicIds::new());
        CatalogJob {
            topics: self.snapshot(),
            packed: self.storable.clone(),
            catalogs,
            flawed: self.flawed.clone(),
            topic_bytes: self.bytes_per_packed(),
        }
    }

    /// A read has found one part of a catalog damaged, and has used another. The next job writes it anew.
    pub fn note_flaw(&mut self, catalog: u64) {
        self.flawed.insert(catalog);
    }

    /// Whether that was noted of a catalog.
    pub fn is_flawed(&self, catalog: u64) -> bool {
        self.flawed.contains(&catalog)
    }

    /// A catalog is gone. True if a flaw was noted of it.
    pub fn take_flaw(&mut self, catalog: u64) -> bool {
        self.flawed.remove(&catalog)
    }

    /// The job has written nothing.
    pub fn abandon(&mut self) {
        (self.outdated, self.arriving) = (None, Vec::new());
    }

    /// The change for the log, without the topics that were used while the job ran. The others count as stored from that
    /// record on, and [`Self::take_in_next`] replaces their records.
    pub fn adopt(&mut self, written: Written) -> CatalogChange {
        let mut change = written.change;
        if let Some((catalog, outdated)) = change.added.as_mut().zip(self.outdated.as_ref()) {
            catalog.live -= outdated;
        }
        self.arriving = written.topics;
        self.outdated.take_if(|_| self.arriving.is_empty());
        change
    }

    /// Whether records lag behind the log, so that no checkpoint and no other catalog may begin.
    pub fn is_adopting(&self) -> bool {
        !self.arriving.is_empty()
    }

    /// The topic whose record is taken in next.
    pub fn next_arriving(&self) -> Option<TopicId> {
        self.arriving.last().map(IdleTopic::id)
    }

    /// Takes in one record of the adopted catalog. False if none was left.
    pub fn take_in_next(&mut self) -> bool {
        let Some(topic) = self.arriving.pop() else {
            return false;
        };
        if self
            .outdated
            .as_ref()
            .is_some_and(|it| !it.contains(topic.id()))
        {
            self.insert(topic);
        }
        if self.arriving.is_empty() {
            self.abandon();
        }
        true
    }

    /// Takes in the record of one topic of the adopted catalog ahead of its turn.
    pub fn take_in(&mut self, id: TopicId) {
        if let Ok(at) = self.arriving.binary_search_by_key(&id, IdleTopic::id)
            && let Some(topic) = self.arriving.get(at).cloned()
            && self.outdated.as_ref().is_some_and(|it| !it.contains(id))
        {
            self.insert(topic);
        }
    }

    /// The memory of the largest packed topic's bitmaps.
    pub fn largest_bytes(&self) -> usize {
        let large = self.large.iter().filter_map(|id| self.get(id));
        large.map(IdleTopic::large_bytes).max().unwrap_or(0)
    }

    /// The read of a stored topic's state; `None` for any other topic.
    pub fn load(&self, id: TopicId, tables: &Tables) -> Option<Load> {
        let known = self.get(id).filter(|it| it.is_stored())?;
        let newer = self.arriving.binary_search_by_key(&id, IdleTopic::id).ok();
        let topic = newer.and_then(|at| self.arriving.get(at)).unwrap_or(known);
        Load::new(topic, tables)
    }
}
