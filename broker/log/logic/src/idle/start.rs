//! Handles idle topics during recovery: packs (compactly encodes) topics to save memory while the
//! log is replayed, and afterwards reads the catalog files that store the states of other idle
//! topics.

use std::borrow::Cow;
use std::collections::BTreeMap;

use vela_base::invariant::invariant;

use super::parts::TopicStateAssembler;
use super::weight::{growth, loaded_bytes, unpacked_bytes};
use super::{IdleTopic, IdleTopics, TopicIds, decode_state, encode_state};
use crate::catalog::{IdleTopicCatalogListChange, UnrecoverableIdleTopic};
use crate::sorted::ShardFileSystem;
use crate::wal::WalError;
use crate::{LogInconsistencyError, LogRecord, RecordDecodeError, ShardState, TopicId, TopicState};

/// Maximum memory in bytes of the topics that recovery leaves decoded instead of making them idle,
/// across all shards. All such topics of a shard are loaded in one event loop iteration.
const UNPACKED_MAX: usize = 16 << 20;
/// Maximum memory in bytes of the topics that recovery leaves decoded in one shard if its event
/// loop is already serving clients, who wait while those topics are loaded.
const UNPACKED_PER_TURN: usize = 1 << 20;
/// Estimated number of shards that are replayed concurrently.
const REPLAYS: usize = 8;

/// Memory limits for the topics that recovery leaves in decoded form in one shard, by their
/// [estimated size](super::weight) in bytes. Topics beyond the limits are packed: encoded
/// compactly, as idle topics.
#[derive(Copy, Clone, Debug)]
pub struct RecoveryMemoryLimits {
    /// The memory limit in bytes for decoded topics at the end of recovery. The topics within it
    /// become loaded topics.
    pub keep: usize,
    /// The higher memory limit in bytes allowed during replay, if log records keep arriving for
    /// topics that were already encoded to save memory.
    pub most: usize,
}

impl RecoveryMemoryLimits {
    /// No limit: recovery keeps all topics in decoded form.
    pub const NONE: Self = Self {
        keep: usize::MAX,
        most: usize::MAX,
    };
    /// A limit of zero: each topic is packed (encoded compactly, as an idle topic) as soon as a log
    /// record for another topic is replayed.
    pub const ALL: Self = Self { keep: 0, most: 0 };

    /// Returns the limits for one of `shards` shards in a broker with a memory limit of
    /// `memory_limit` bytes.
    pub fn within(memory_limit: u64, shards: u32) -> Self {
        let shards = shards.max(1) as usize;
        let limit = usize::try_from(memory_limit).unwrap_or(usize::MAX);
        Self {
            keep: UNPACKED_MAX.min(limit / 16) / shards,
            most: limit / 5 / shards.min(REPLAYS),
        }
    }

    /// Lowers the memory limits for decoded topics, for a shard that is recovered on an event loop
    /// thread that already serves other shards.
    #[must_use]
    pub fn beside_clients(mut self) -> Self {
        self.keep = self.keep.min(UNPACKED_PER_TURN);
        self
    }
}

#[derive(Clone, Debug)]
pub(super) struct ReplayTopicEvictionState {
    packing: RecoveryMemoryLimits,
    /// The estimated memory in bytes of each topic that is in decoded form. Topics that could not
    /// be packed (encoded as idle topics) are omitted.
    weights: BTreeMap<TopicId, usize>,
    /// The estimated memory in bytes of all decoded topics, and (`limit`) the current maximum for
    /// it.
    bytes: usize,
    limit: usize,
    /// The id of the next topic to pack (encode compactly, as an idle topic). Topics are packed
    /// round-robin in id order.
    next: TopicId,
    /// Whether a topic's state is replaced by its compact encoding only after checking that the
    /// encoding can be decoded; see [`IdleTopics::verify_packing`].
    verifies: bool,
}

impl ReplayTopicEvictionState {
    fn remove(&mut self, id: TopicId) {
        self.bytes -= self.weights.remove(&id).unwrap_or(0);
    }

    /// Returns the next topic to pack (encode compactly), other than `in_use`, if the decoded
    /// topics exceed the memory limit.
    fn take_excess(&mut self, in_use: TopicId) -> Option<TopicId> {
        if self.bytes <= self.limit {
            return None;
        }
        let mut round = self.weights.range(self.next..).chain(&self.weights);
        let id = *round.find(|(id, _)| **id != in_use)?.0;
        self.next = id.saturating_add(1);
        self.remove(id);
        Some(id)
    }
}

impl IdleTopics {
    pub(crate) fn for_start(packing: RecoveryMemoryLimits) -> Self {
        let start = (packing.keep < usize::MAX).then(|| ReplayTopicEvictionState {
            packing,
            weights: BTreeMap::new(),
            bytes: 0,
            limit: packing.keep,
            next: 0,
            verifies: false,
        });
        Self {
            start,
            ..Self::default()
        }
    }

    /// Makes log replay replace a topic's state by its compact encoding only if that can be decoded
    /// again. A state with entries inferred from a damaged log may be invalid until a repair has
    /// recounted its bytes.
    pub(crate) fn verify_packing(&mut self) {
        self.start.iter_mut().for_each(|it| it.verifies = true);
    }
}

fn is_decodable(state: &TopicState) -> bool {
    let mut encoded = Vec::new();
    encode_state(&mut encoded, state);
    decode_state(&encoded).is_ok()
}

impl ShardState {
    /// Returns the total number of topics, whether their state is decoded, encoded in memory or
    /// stored in a catalog file.
    pub fn topic_count(&self) -> usize {
        self.topics.len() + self.idle.packed() + self.tables.stored()
    }

    /// Returns whether the topic exists, whether its state is decoded, encoded in memory or stored
    /// in a catalog file.
    pub fn has_topic(&self, id: TopicId) -> bool {
        self.topics.contains_key(&id) || self.idle.get(id).is_some() || self.tables.is_stored(id)
    }

    /// Iterates over the names of all topics. Complete only after [`Self::read_directories`] has
    /// read the names of the idle topics stored on disk.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let names = self.topics.values().map(|it| it.name.as_str());
        names.chain(self.idle.names_from("").map(IdleTopic::name))
    }

    /// Returns the highest ledger id of any topic, or -1 if there is none. Complete only after
    /// [`Self::read_directories`] has read the records of the idle topics stored on disk.
    pub fn last_ledger(&self) -> i64 {
        let ids = self
            .topics
            .values()
            .filter_map(|it| Some(it.ledgers.current()?.id));
        ids.chain(self.idle.ids_from(0).map(IdleTopic::last_ledger))
            .fold(-1, i64::max)
    }

    /// Iterates over the numbers of the log blocks that hold entries not yet in a sorted table. A
    /// block appears once per extent (a topic's consecutive entries in it).
    pub fn unsorted_blocks(&self) -> impl Iterator<Item = u64> {
        fn blocks(state: &TopicState) -> impl Iterator<Item = u64> {
            let extents = state.ledgers.unsorted().flat_map(|it| it.extents.iter());
            extents.map(|extent| extent.seq)
        }
        let packed = self
            .idle
            .unsorted
            .iter()
            .filter_map(|id| self.idle.get(id)?.state());
        let packed = packed.flat_map(|state| blocks(&state).collect::<Vec<_>>());
        self.topics.values().flat_map(blocks).chain(packed)
    }

    /// Finishes recovery: encodes the topics beyond the memory limit as idle topics, and reads the
    /// directory section of each catalog file to create the records of the idle topics stored
    /// there.
    ///
    /// # Errors
    /// Returns any disk error. Returns `Corrupt` if a catalog has lost even a topic's name, because
    /// a client could then recreate that topic.
    pub async fn read_directories(&mut self, disk: &impl ShardFileSystem) -> Result<(), WalError> {
        self.end_replay();
        let mut stored = Vec::new();
        for catalog in self
            .tables
            .catalog_list()
            .iter()
            .filter(|it| !it.live.is_empty())
        {
            let topics = match catalog.directory(disk).await? {
                Some(topics) => topics,
                None => {
                    self.idle.note_flaw(catalog.id);
                    catalog.rebuild_directory(disk).await?
                }
            };
            for topic in topics {
                self.idle.insert_by_id(topic.clone());
                stored.push(topic);
            }
        }
        // The topics of each catalog file are already sorted by name, so building the set only
        // merges them.
        stored.extend(std::mem::take(&mut self.idle.by_name));
        self.idle.by_name = stored.into_iter().collect();
        Ok(())
    }

    /// Loads all idle topics into [`Self::topics`] and forgets the catalog files that stored them,
    /// for offline tools. Returns the topics whose state is lost.
    ///
    /// # Errors
    /// Returns disk errors that do not indicate damage.
    pub async fn load_all(
        &mut self,
        disk: &impl ShardFileSystem,
    ) -> Result<Vec<UnrecoverableIdleTopic>, WalError> {
        let mut lost = Vec::new();
        for catalog in self.tables.catalog_list() {
            let found = |state: TopicState, _| _ = self.topics.insert(state.id, state);
            lost.extend(catalog.scan_with(disk, found).await?.lost);
        }
        let idle = std::mem::take(&mut self.idle);
        let packed = idle.ids_from(0).filter_map(IdleTopic::state);
        self.topics.extend(packed.map(|it| (it.id, it)));
        self.tables.drop_catalogs();
        Ok(lost)
    }

    /// Encodes all topics compactly, as idle topics, except the newest ones that fit within
    /// [`RecoveryMemoryLimits::keep`].
    pub(crate) fn end_replay(&mut self) {
        if let Some(mut room) = self.idle.start.as_ref().map(|it| it.packing.keep) {
            let weights = self.topics.values().map(|it| (it.id, loaded_bytes(it)));
            for (id, bytes) in Vec::from_iter(weights.rev()) {
                match room.checked_sub(bytes) {
                    Some(left) => room = left,
                    None => self.pack(id),
                }
            }
        }
        (self.idle.start, self.idle.parts) = (None, TopicStateAssembler::default());
    }

    /// Makes a topic idle by replacing its state with a compact encoding, if possible. A topic with
    /// large acknowledgment bitmaps is left for the running broker to unload, because that saves no
    /// memory until its state is written to disk.
    fn pack(&mut self, id: TopicId) {
        let verifies = self.idle.start.as_ref().is_some_and(|it| it.verifies);
        let state = self
            .topics
            .get(&id)
            .filter(|it| !verifies || is_decodable(it));
        let packed = state.and_then(|it| IdleTopic::pack(it, 0));
        if let Some(topic) = packed.filter(|it| !it.shares_state()) {
            self.topics.remove(&id);
            self.idle.insert(topic);
        }
    }

    fn pack_excess(&mut self, in_use: TopicId) {
        while let Some(id) = self
            .idle
            .start
            .as_mut()
            .and_then(|it| it.take_excess(in_use))
        {
            self.pack(id);
        }
    }

    /// Updates the estimated memory of a decoded topic during replay, and encodes other topics
    /// compactly if the memory limit is exceeded.
    pub(crate) fn weigh(&mut self, id: TopicId) {
        if let Some((start, state)) = self.idle.start.as_mut().zip(self.topics.get(&id)) {
            let bytes = unpacked_bytes(state);
            start.bytes = start.bytes + bytes - start.weights.insert(id, bytes).unwrap_or(0);
            self.pack_excess(id);
        }
    }

    /// Like [`Self::weigh`], but only adds the memory that `record` adds to its topic, so the cost
    /// does not depend on the topic's size.
    pub(crate) fn weigh_record(&mut self, record: &LogRecord<'_>) {
        let (id, bytes) = (record.topic(), growth(record));
        let may_end_transaction = matches!(record, LogRecord::Transaction { .. });
        let Some(start) = self
            .idle
            .start
            .as_mut()
            .filter(|_| bytes > 0 || may_end_transaction)
        else {
            return;
        };
        if let Some(weight) = start.weights.get_mut(&id) {
            *weight += bytes;
            start.bytes += bytes;
            self.pack_excess(id);
        } else if may_end_transaction {
            self.weigh(id);
        }
    }

    /// Adds a new topic. The topic must not already exist, whether decoded, encoded in memory or
    /// stored in a catalog file.
    pub(crate) fn add(&mut self, state: TopicState) {
        let id = state.id;
        let before = self.topics.insert(id, state);
        invariant!(before.is_none(), "topic {id} was there before: {before:?}");
        self.weigh(id);
    }

    /// Returns a topic's state, decoding a copy if the topic is idle. Returns `None` if the topic
    /// is unknown or its state is in a catalog file on disk.
    pub(crate) fn topic(&self, id: TopicId) -> Option<Cow<'_, TopicState>> {
        let unpacked = self.topics.get(&id).map(Cow::Borrowed);
        unpacked.or_else(|| self.idle.get(id)?.state().map(Cow::Owned))
    }

    /// Returns a topic's state for modification. An idle topic whose encoded state is in memory is
    /// first decoded into [`Self::topics`].
    pub(crate) fn topic_mut(&mut self, id: TopicId) -> Option<&mut TopicState> {
        if !self.topics.contains_key(&id) {
            let state = self.idle.get(id)?.state()?;
            self.idle.remove(id);
            if let Some(start) = &mut self.idle.start {
                let room = start.packing.most.saturating_sub(start.limit);
                start.limit += room.min(unpacked_bytes(&state));
            }
            self.add(state);
        }
        self.topics.get_mut(&id)
    }

    /// Returns the ids of all topics whose state is in memory rather than in a catalog file.
    pub(crate) fn ids(&self) -> TopicIds {
        self.idle.packed_ids() | TopicIds::from_iter(self.topics.keys())
    }

    fn drop_state(&mut self, id: TopicId) {
        if self.topics.remove(&id).is_none() {
            self.idle.remove(id);
        } else if let Some(start) = &mut self.idle.start {
            start.remove(id);
        }
    }

    /// Removes a topic, whether its state is decoded, encoded in memory or stored in a catalog
    /// file.
    pub(crate) fn forget(&mut self, id: TopicId) {
        self.drop_state(id);
        self.tables.supersede(id);
    }

    /// Applies a [`LogRecord::Catalogs`](crate::LogRecord::Catalogs), which adds or removes files
    /// of idle topic states.
    pub(crate) fn change_catalogs(&mut self, change: &[u8]) -> Result<(), LogInconsistencyError> {
        let (change, next) = (IdleTopicCatalogListChange::decode(change)?, self.next_topic);
        let live = change.added.as_ref().map(|it| &it.live);
        if let Some(topic) = live.and_then(TopicIds::max).filter(|id| *id >= next) {
            return Err(LogInconsistencyError::Topic { topic, next });
        }
        self.tables.change_catalogs(&change)?;
        for id in live.into_iter().flatten() {
            self.drop_state(id);
        }
        Ok(())
    }

    /// Applies a [`LogRecord::TopicLoaded`](crate::LogRecord::TopicLoaded), which brings an idle
    /// topic's state back from disk into the log.
    pub(crate) fn put_back(
        &mut self,
        id: TopicId,
        state: &[u8],
    ) -> Result<(), LogInconsistencyError> {
        let Some(state) = self.idle.parts.add(state)? else {
            return Ok(());
        };
        let state = decode_state(&state)?;
        if state.id != id || state.ledgers.extents() > 0 {
            return Err(RecordDecodeError::Inconsistent("a loaded topic").into());
        }
        self.forget(id);
        self.add(state);
        Ok(())
    }
}
