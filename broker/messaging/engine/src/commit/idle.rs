//! The unloaded (idle) topics of a shard. All loading and unloading goes through this module, which
//! keeps the log, the running checkpoint and the running scan of the in-memory entry index (survey)
//! consistent.

use std::collections::VecDeque;

use vela_base::invariant::{broken, subtract};
use vela_limiter::Account;
use vela_log::catalog::{LoadedTopicState, TopicLoadRequest};
use vela_log::idle::parts::{PART_BYTES, part_at};
use vela_log::idle::{IdleTopic, IdleTopics, TopicIds};
use vela_log::wal::WalError;
use vela_log::{LogRecord, Position, TopicId, TopicState};

use super::{CommitLog, CopyOnWriteTopicState};

/// Maximum number of concurrent reads per shard from catalog files, which store the state of
/// unloaded topics. Further topics are queued in order.
const LOADS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct IdleTopicLoader {
    pub(super) topics: IdleTopics,
    /// The unloaded topics that the running scan of the in-memory entry index (survey) must visit:
    /// they had entries in that index when the scan began, or were unloaded since.
    pub(super) to_survey: TopicIds,
    /// Number of topics unloaded since the scheduler of background sort and merge jobs was last
    /// notified.
    newly_packed: usize,
    /// Topics for which a read of the stored state is queued or in flight.
    requested: TopicIds,
    waiting: VecDeque<TopicId>,
    loads: usize,
    /// Topics whose large state was read from disk and is being appended to the log in parts, one
    /// topic at a time. These topics still count as loads in progress (`loads`).
    returning: VecDeque<LoadedTopicState>,
    /// How many bytes of its state the first topic in the `returning` queue has already appended to
    /// the log.
    pub(super) returned: usize,
}

/// The next action for a topic whose load was requested.
pub(crate) enum TopicLoadAction {
    Read(TopicLoadRequest),
    /// The topic was deleted while its load was queued.
    Gone(TopicId),
}

impl CommitLog {
    pub(crate) fn idle(&self) -> &IdleTopics {
        &self.idle.topics
    }

    /// Installs the unloaded topics recovered at startup or received from another core. The log's
    /// sorted tables must already be set.
    pub(crate) fn set_idle(&mut self, topics: IdleTopics) {
        let (known, stored) = (topics.stored(), self.log.tables().stored());
        if known != stored && !topics.is_adopting() {
            self.stop_for(&format!("it knows {known} of its {stored} stored topics"));
        }
        self.idle.topics = topics;
    }

    pub(crate) fn take_idle(&mut self) -> IdleTopics {
        std::mem::take(&mut self.idle.topics)
    }

    /// Reserves memory for checkpointing the unloaded topics whose state is in memory. Call this
    /// after those topics or the checkpoint change.
    pub(crate) fn reserve_checkpoint(&mut self, account: &Account) {
        self.checkpoint.reserve(&self.idle.topics, account);
    }

    /// Stops the shard after an internal error that could cause live entries to be treated as
    /// deletable.
    pub(crate) fn stop_for(&mut self, fault: &str) {
        broken!("shard {} stops: {fault}", self.number);
        self.failure = Some(WalError::Unavailable(fault.to_owned()));
    }

    /// Unloads a topic by packing its state into a compact record. Returns `false` if the state
    /// cannot be packed; otherwise the caller must drop the state in the same event loop iteration.
    pub(crate) fn pack(&mut self, state: &mut CopyOnWriteTopicState, since: u32) -> bool {
        let Some(topic) = IdleTopic::pack(state, since) else {
            return false;
        };
        self.checkpoint.add(state);
        self.idle.to_survey.insert(state.id);
        self.idle.newly_packed += 1;
        self.idle_totals.add(&topic);
        self.idle.topics.insert(topic);
        true
    }

    /// Removes an unloaded topic and returns its state, which the caller must load in the same
    /// event loop iteration. Returns `None` if the state is only on disk, in a catalog file.
    pub(crate) fn unpack(&mut self, id: TopicId) -> Option<TopicState> {
        let state = self.idle.topics.get(id)?.state()?;
        let topic = self.idle.topics.remove(id)?;
        self.idle_totals.remove(&topic);
        // A new catalog file on disk may already hold this topic's state, although the topic's
        // in-memory record does not say so yet.
        self.put_back(&topic);
        Some(state)
    }

    /// Appends an unloaded topic's state to the log again, if recovery would currently have to read
    /// that state from a catalog file of unloaded topics.
    fn put_back(&mut self, packed: &IdleTopic) {
        let topic = packed.id();
        if self.log.supersede(topic)
            && let Some(state) = &packed.encoded_state()
        {
            self.append(&LogRecord::TopicLoaded { topic, state });
        }
    }

    /// Deletes an unloaded (idle) topic without reading its state.
    pub(crate) fn delete_idle(&mut self, topic: TopicId) {
        if let Some(record) = self.idle.topics.remove(topic) {
            self.idle_totals.remove(&record);
            self.log.supersede(topic);
            self.append(&LogRecord::TopicDeleted { topic });
        }
    }

    /// Requests a read of an unloaded topic's state from its catalog file, unless a read is already
    /// pending. Afterwards the state is in memory, in compact (packed) form.
    pub(crate) fn request_load(&mut self, id: TopicId) {
        if self.idle.requested.insert(id) {
            self.idle.waiting.push_back(id);
        }
    }

    /// Returns whether any topics were newly unloaded, or are queued for loading.
    #[inline]
    pub(crate) fn has_idle_news(&self) -> bool {
        self.idle.newly_packed > 0 || !self.idle.waiting.is_empty()
    }

    pub(crate) fn take_newly_packed(&mut self) -> usize {
        std::mem::take(&mut self.idle.newly_packed)
    }

    pub(crate) fn next_load(&mut self) -> Option<TopicLoadAction> {
        let idle = &mut self.idle;
        let id = idle.waiting.pop_front_if(|_| idle.loads < LOADS_MAX)?;
        let Some(load) = idle.topics.load(id, self.log.tables()) else {
            idle.requested.remove(id);
            return Some(TopicLoadAction::Gone(id));
        };
        idle.loads += 1;
        Some(TopicLoadAction::Read(load))
    }

    /// Handles the result of reading an unloaded topic's state from its catalog file. Returns
    /// `None` if the load is not finished: either the read is retried because a background merge
    /// moved the state, or [`Self::return_part`] continues it.
    pub(crate) fn loaded(
        &mut self,
        load: &TopicLoadRequest,
        result: Result<LoadedTopicState, WalError>,
    ) -> Option<Result<(), WalError>> {
        let id = load.topic.id();
        subtract!(self.idle.loads, 1, "reads of stored topics");
        self.idle.requested.remove(id);
        match (self.idle.topics.load(id, self.log.tables()), result) {
            // The topic was deleted.
            (None, _) => {}
            (Some(_), Ok(loaded)) => {
                if let Some(catalog) = loaded.flawed {
                    self.idle.topics.note_flaw(catalog);
                }
                if loaded.state.len() > PART_BYTES {
                    self.idle.loads += 1;
                    self.idle.requested.insert(id);
                    self.idle.returning.push_back(loaded);
                    return None;
                }
                self.end_load(loaded.topic, &loaded.state);
            }
            (Some(same), Err(error)) if same == *load => return Some(Err(error)),
            (Some(_), Err(_)) => {
                self.request_load(id);
                return None;
            }
        }
        Some(Ok(()))
    }

    /// Finishes loading a topic's state from a catalog file into memory, unless the topic was
    /// deleted. `state` is the part not yet appended to the log.
    fn end_load(&mut self, packed: IdleTopic, state: &[u8]) {
        let topic = packed.id();
        if self.log.supersede(topic) {
            self.append(&LogRecord::TopicLoaded { topic, state });
            self.change_record(topic, |topics| topics.insert(packed));
        }
    }

    /// Returns an immediate wakeup time while a large topic state is being appended to the log in
    /// parts.
    #[inline]
    pub(crate) fn next_part_at(&self) -> Option<u64> {
        (!self.idle.returning.is_empty()).then_some(0)
    }

    /// Appends the next part of a large topic state to the log. After the last part, returns the
    /// topic whose load has finished.
    #[inline]
    pub(crate) fn return_part(&mut self) -> Option<TopicId> {
        let first = self.idle.returning.front()?;
        let (topic, state) = (first.topic.id(), &part_at(&first.state, self.idle.returned));
        self.idle.returned += PART_BYTES;
        if self.idle.returned < first.state.len() {
            self.append(&LogRecord::TopicLoaded { topic, state });
            return None;
        }
        self.idle.returned = 0;
        subtract!(self.idle.loads, 1, "reads of stored topics");
        self.idle.requested.remove(topic);
        let loaded = self.idle.returning.pop_front()?;
        self.end_load(loaded.topic, state);
        Some(topic)
    }

    /// Immediately marks the large topics of a newly written catalog file (the on-disk state of
    /// unloaded topics) as stored on disk, because their state is too large for [`Self::unpack`] to
    /// append to the log again.
    pub(super) fn take_in_large(&mut self, live: &TopicIds) {
        for id in self.idle.topics.large() & live {
            self.change_record(id, |topics| topics.take_in(id));
        }
    }

    /// Updates an unloaded topic's record after a background job has moved its entries from the log
    /// into a sorted table on disk. See [`IdleTopics::sort_through`].
    pub(crate) fn sort_idle(&mut self, id: TopicId, through: Position, sort: u64) -> usize {
        self.change_record(id, |topics| topics.sort_through(id, through, sort))
    }

    /// Applies `change` to an unloaded topic's record, and updates the aggregated metrics of
    /// unloaded topics.
    fn change_record<R>(&mut self, id: TopicId, change: impl FnOnce(&mut IdleTopics) -> R) -> R {
        let before = self.idle.topics.get(id).cloned();
        let result = change(&mut self.idle.topics);
        if let Some((before, after)) = before.zip(self.idle.topics.get(id)) {
            self.idle_totals.remove(&before);
            self.idle_totals.add(after);
        }
        result
    }

    /// Marks the next unloaded topic of a newly written catalog file as having its state stored on
    /// disk. See [`IdleTopics::take_in_next`].
    pub(crate) fn take_in_stored(&mut self) -> bool {
        let next = self.idle.topics.next_arriving();
        next.is_some_and(|id| self.change_record(id, IdleTopics::take_in_next))
    }

    /// Returns the lowest topic id at or above `from` that the running scan of the in-memory entry
    /// index (survey) must visit if that topic is unloaded.
    pub(crate) fn first_to_survey(&self, from: TopicId) -> Option<TopicId> {
        self.idle.to_survey.range(from..).next()
    }
}
