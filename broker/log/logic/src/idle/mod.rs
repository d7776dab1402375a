//! The idle (unloaded) topics of a shard, each represented by a small record that is indexed by id
//! and by name.
//!
//! The record of a *packed* topic contains its encoded state; packing is not recorded in the log.
//! The state of a *stored* topic is in a [catalog](crate::catalog) file, and its record holds the
//! location.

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

pub use self::by_id::IdleTopicsSnapshot;
pub use self::start::RecoveryMemoryLimits;
pub use self::topic::IdleTopic;
pub(crate) use self::topic::{IdleTopicFileLocation, decode_state, encode_state};
use crate::catalog::{
    CatalogJobResult, CatalogWriteJob, IdleTopicCatalog, IdleTopicCatalogListChange,
    TopicLoadRequest,
};
use crate::sorted::SortedTableList;
use crate::{Position, TopicId};

/// A set of topic ids.
pub type TopicIds = RoaringBitmap;

/// Running totals over all idle topic records.
#[derive(Copy, Clone, Debug, Default)]
struct IdleTopicTotals {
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

impl IdleTopicTotals {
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

/// The idle (unloaded) topics of a shard, indexed by id and by name. The cost of an update does not
/// grow with the number of topics.
#[derive(Clone, Debug, Default)]
pub struct IdleTopics {
    by_id: IdleTopicsSnapshot,
    by_name: BTreeSet<IdleTopic>,
    sums: IdleTopicTotals,
    /// The idle topics whose encoded state is in memory and that have entries not yet in a sorted
    /// table.
    unsorted: TopicIds,
    /// The idle topics whose encoded state is in memory and whose entries are all in sorted tables.
    /// Their state can be moved to a catalog file on disk.
    storable: TopicIds,
    /// The idle topics whose state is in memory and that have large acknowledgment bitmaps.
    large: TopicIds,
    /// The parts collected so far by log replay of a topic state that spans several log records.
    pub(crate) parts: parts::TopicStateAssembler,
    /// Set while a catalog (file of idle topic states) is being written and put into use: the
    /// topics whose records have changed since the writing job took its snapshot.
    outdated: Option<TopicIds>,
    /// The new records of the idle topics whose state has just been written to a catalog file,
    /// sorted by topic id. They have yet to replace the old records, which hold the state in
    /// memory.
    arriving: Vec<IdleTopic>,
    /// The ids of catalogs (files of idle topic states) that are damaged, but whose redundant copy
    /// has so far prevented data loss.
    flawed: BTreeSet<u64>,
    /// Tracks which topics log replay encodes compactly (packs) to save memory. `None` once
    /// recovery has ended.
    start: Option<start::ReplayTopicEvictionState>,
}

impl PartialEq for IdleTopics {
    fn eq(&self, other: &Self) -> bool {
        let theirs = other.ids_from(0).map(IdleTopic::bytes);
        self.ids_from(0).map(IdleTopic::bytes).eq(theirs)
    }
}

impl Eq for IdleTopics {}

impl IdleTopics {
    /// Returns the number of idle topics.
    pub fn len(&self) -> usize {
        self.sums.topics
    }

    /// Returns whether there are no idle topics.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of idle topics whose state is held in memory in encoded (packed) form.
    pub fn packed(&self) -> usize {
        self.storable() + self.unsorted.len() as usize
    }

    /// Returns the number of idle topics whose state is stored in a catalog file.
    pub fn stored(&self) -> usize {
        self.len() - self.packed()
    }

    /// Returns the number of idle topics whose state is in memory and eligible to be moved to a
    /// catalog file on disk.
    pub fn storable(&self) -> usize {
        self.storable.len() as usize
    }

    /// Returns the part of [`Self::state_bytes`] that belongs to idle topics whose state is
    /// eligible to be moved to a catalog file on disk.
    pub fn storable_bytes(&self) -> usize {
        self.sums.storable_bytes
    }

    /// Returns the idle topics that have entries not yet in a sorted table. The state of such a
    /// topic is always in memory, never in a catalog file.
    pub fn unsorted(&self) -> &TopicIds {
        &self.unsorted
    }

    /// Returns the idle topics whose state is in memory and that have large acknowledgment bitmaps.
    pub fn large(&self) -> &TopicIds {
        &self.large
    }

    /// Returns whether the state of any idle topic with large acknowledgment bitmaps is eligible to
    /// be moved to a catalog file on disk.
    pub fn has_large_storable(&self) -> bool {
        !self.large.is_disjoint(&self.storable)
    }

    /// Returns the ids of all idle topics whose state is held in memory in encoded (packed) form.
    pub fn packed_ids(&self) -> TopicIds {
        &self.storable | &self.unsorted
    }

    /// Returns the approximate memory use of all idle topics, in bytes.
    pub fn memory(&self) -> usize {
        self.sums.record_bytes + self.sums.state_bytes
    }

    /// Returns the average memory use of an idle topic whose encoded state is in memory, in bytes.
    fn bytes_per_packed(&self) -> u64 {
        let record = self.sums.record_bytes / self.len().max(1);
        (record + self.sums.state_bytes / self.packed().max(1)) as u64
    }

    /// Returns the part of [`Self::memory`] that a checkpoint copies: the states and names of the
    /// idle topics that are not stored in a catalog file.
    pub fn state_bytes(&self) -> usize {
        self.sums.state_bytes + self.sums.packed_name_bytes
    }

    /// Returns the size in bytes that the idle topics with in-memory state take in a checkpoint,
    /// which is about twice `state_bytes`.
    pub fn checkpoint_bytes(&self) -> usize {
        self.sums.checkpoint_bytes
    }

    /// Returns the total number of durable subscriptions of the idle topics.
    pub fn subscriptions(&self) -> usize {
        self.sums.subscriptions
    }

    /// Returns the total number of extents (entry index items for consecutive entries in one log
    /// block) of the idle topics.
    pub fn extents(&self) -> usize {
        self.sums.extents
    }

    /// Returns the sum of [`TopicLedgerList::sorted_bytes`](crate::TopicLedgerList::sorted_bytes) over all idle
    /// topics.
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

    /// Iterates in id order over the idle topics, starting at `id`.
    pub fn ids_from(&self, id: TopicId) -> impl Iterator<Item = &IdleTopic> {
        self.by_id.from(id)
    }

    /// Iterates in name order over the idle topics, starting at `name`.
    pub fn names_from<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a IdleTopic> + use<'a> {
        self.by_name.range(IdleTopic::before(name)..)
    }

    /// Returns a snapshot of the idle topic records. It costs one pointer copy per 4,096 topic ids.
    pub fn snapshot(&self) -> IdleTopicsSnapshot {
        self.by_id.clone()
    }

    /// Inserts an idle topic's record, replacing any existing record of that topic.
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

    /// Removes and returns the record of an idle topic.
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

    /// If topic `id` is idle, records that its entries up to `through` are now in a sorted table;
    /// see [`TopicLedgerList::sort_through`](crate::TopicLedgerList::sort_through). Returns the
    /// number of items removed from its in-memory entry index.
    pub fn sort_through(&mut self, id: TopicId, through: Position, sort: u64) -> usize {
        let topic = self.get(id).filter(|_| self.unsorted.contains(id));
        let Some((mut state, since)) = topic.and_then(|it| Some((it.state()?, it.since()))) else {
            return 0;
        };
        let dropped = state.ledgers.sort_through(through, sort);
        self.insert(IdleTopic::of(&state, since));
        dropped
    }

    /// Creates a job that writes the in-memory states of idle topics into a new catalog file, and
    /// may merge any of `catalogs` into it. Finish it with [`Self::adopt`] or [`Self::abandon`].
    pub fn begin_catalog(&mut self, catalogs: Vec<IdleTopicCatalog>) -> CatalogWriteJob {
        self.outdated = Some(TopicIds::new());
        CatalogWriteJob {
            topics: self.snapshot(),
            packed: self.storable.clone(),
            catalogs,
            flawed: self.flawed.clone(),
            topic_bytes: self.bytes_per_packed(),
        }
    }

    /// Records that a read found part of a catalog (file of idle topic states) damaged and used the
    /// redundant copy. The next job that writes a catalog rewrites this one.
    pub fn note_flaw(&mut self, catalog: u64) {
        self.flawed.insert(catalog);
    }

    /// Returns whether damage has been recorded for the catalog (file of idle topic states) with
    /// this id.
    pub fn is_flawed(&self, catalog: u64) -> bool {
        self.flawed.contains(&catalog)
    }

    /// Clears the damage flag of a removed catalog (file of idle topic states). Returns true if
    /// damage had been recorded for it.
    pub fn take_flaw(&mut self, catalog: u64) -> bool {
        self.flawed.remove(&catalog)
    }

    /// Discards the state kept for a job that was to write a catalog (file of idle topic states)
    /// but has written nothing.
    pub fn abandon(&mut self) {
        (self.outdated, self.arriving) = (None, Vec::new());
    }

    /// Accepts a newly written catalog (file of idle topic states) and returns the change to append
    /// to the log, excluding topics that were used while it was written. The other topics count as
    /// stored in the file from that log record on, and [`Self::take_in_next`] replaces their
    /// in-memory records.
    pub fn adopt(&mut self, written: CatalogJobResult) -> IdleTopicCatalogListChange {
        let mut change = written.change;
        if let Some((catalog, outdated)) = change.added.as_mut().zip(self.outdated.as_ref()) {
            catalog.live -= outdated;
        }
        self.arriving = written.topics;
        self.outdated.take_if(|_| self.arriving.is_empty());
        change
    }

    /// Returns whether some idle topics still hold a state in memory that the newest catalog file
    /// has replaced. No checkpoint or catalog may be written until their records point to that
    /// file.
    pub fn is_adopting(&self) -> bool {
        !self.arriving.is_empty()
    }

    /// Returns the next idle topic whose in-memory record will be switched to point into the newest
    /// catalog file.
    pub fn next_arriving(&self) -> Option<TopicId> {
        self.arriving.last().map(IdleTopic::id)
    }

    /// Switches one idle topic's in-memory record to point to its state in the newest catalog file.
    /// Returns false if no record was left to switch.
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

    /// Switches the in-memory record of idle topic `id` to point to its state in the newest catalog
    /// file immediately, out of order.
    pub fn take_in(&mut self, id: TopicId) {
        if let Ok(at) = self.arriving.binary_search_by_key(&id, IdleTopic::id)
            && let Some(topic) = self.arriving.get(at).cloned()
            && self.outdated.as_ref().is_some_and(|it| !it.contains(id))
        {
            self.insert(topic);
        }
    }

    /// Returns the memory in bytes used by the acknowledgment bitmaps of the largest idle topic
    /// whose state is in memory.
    pub fn largest_bytes(&self) -> usize {
        let large = self.large.iter().filter_map(|id| self.get(id));
        large.map(IdleTopic::large_bytes).max().unwrap_or(0)
    }

    /// Returns a request to read an idle topic's state from the catalog file that stores it, or
    /// `None` if the state is not on disk.
    pub fn load(&self, id: TopicId, tables: &SortedTableList) -> Option<TopicLoadRequest> {
        let known = self.get(id).filter(|it| it.is_stored())?;
        let newer = self.arriving.binary_search_by_key(&id, IdleTopic::id).ok();
        let topic = newer.and_then(|at| self.arriving.get(at)).unwrap_or(known);
        TopicLoadRequest::new(topic, tables)
    }
}
