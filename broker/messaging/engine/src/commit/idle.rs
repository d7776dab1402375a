//! The idle topics of a shard, and the only ways into and out of them: each keeps the log, the checkpoint under way and the
//! survey under way right.

use std::collections::VecDeque;

use vela_base::invariant::{broken, subtract};
use vela_limiter::Account;
use vela_log::catalog::{Load, Loaded};
use vela_log::idle::parts::{PART_BYTES, part_at};
use vela_log::idle::{IdleTopic, IdleTopics, TopicIds};
use vela_log::wal::WalError;
use vela_log::{Position, Record, TopicId, TopicState};

use super::{Checkpointed, CommitLog};

/// Reads of stored topics that a shard has under way. The others wait in order, each topic once.
const LOADS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Idle {
    pub(super) topics: IdleTopics,
    /// Those that a survey has to visit: they had extents when it began, or were packed since.
    pub(super) to_survey: TopicIds,
    /// Topics packed since the merger last heard of it.
    newly_packed: usize,
    /// Topics whose read waits or is under way.
    requested: TopicIds,
    waiting: VecDeque<TopicId>,
    loads: usize,
    /// Those among the `loads` that were read, and whose long states return to the log, one after the other.
    returning: VecDeque<Loaded>,
    /// Bytes of the first that the log has.
    pub(super) returned: usize,
}

/// What is to be done about a requested topic.
pub(crate) enum NextLoad {
    Read(Load),
    /// It was deleted while it waited.
    Gone(TopicId),
}

impl CommitLog {
    pub(crate) fn idle(&self) -> &IdleTopics {
        &self.idle.topics
    }

    /// Takes over the idle topics of a start or of another core. The tables are set before.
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

    /// Keeps room for a checkpoint of the packed topics. It follows a change of either.
    pub(crate) fn reserve_checkpoint(&mut self, account: &Account) {
        self.checkpoint.reserve(&self.idle.topics, account);
    }

    /// Stops the shard after a bug that could let it take entries for dead.
    pub(crate) fn stop_for(&mut self, fault: &str) {
        broken!("shard {} stops: {fault}", self.number);
        self.failure = Some(WalError::Unavailable(fault.to_owned()));
    }

    /// Makes a topic idle, unless it cannot be packed. If true, the caller drops its state in the same turn.
    pub(crate) fn pack(&mut self, state: &mut Checkpointed, since: u32) -> bool {
        if !self
            .log
            .format()
            .allows(vela_log::Feature::RedeliveryCounts)
        {
            // A catalog would get a state that older brokers cannot read.
            let cursors = state.change(&mut self.checkpoint).cursors.values_mut();
            cursors.for_each(|it| it.acks.forget_redeliveries());
        }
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

    /// The state of a packed topic, which the caller puts to use in the same turn. `None` if it is stored.
    pub(crate) fn unpack(&mut self, id: TopicId) -> Option<TopicState> {
        let state = self.idle.topics.get(id)?.state()?;
        let topic = self.idle.topics.remove(id)?;
        self.idle_totals.remove(&topic);
        // A catalog may have been adopted whose records are not all taken in.
        self.put_back(&topic);
        Some(state)
    }

    /// Has the log hold the state of a packed topic, if it has left that to a catalog.
    fn put_back(&mut self, packed: &IdleTopic) {
        let topic = packed.id();
        if self.log.supersede(topic)
            && let Some(state) = &packed.encoded_state()
        {
            self.append(&Record::TopicLoaded { topic, state });
        }
    }

    /// Deletes an idle topic without reading it.
    pub(crate) fn delete_idle(&mut self, topic: TopicId) {
        if let Some(record) = self.idle.topics.remove(topic) {
            self.idle_totals.remove(&record);
            self.log.supersede(topic);
            self.append(&Record::TopicDeleted { topic });
        }
    }

    /// Has a stored topic read, unless that is under way. It is packed afterwards.
    pub(crate) fn request_load(&mut self, id: TopicId) {
        if self.idle.requested.insert(id) {
            self.idle.waiting.push_back(id);
        }
    }

    /// Whether topics were packed or requested.
    #[inline]
    pub(crate) fn has_idle_news(&self) -> bool {
        self.idle.newly_packed > 0 || !self.idle.waiting.is_empty()
    }

    pub(crate) fn take_newly_packed(&mut self) -> usize {
        std::mem::take(&mut self.idle.newly_packed)
    }

    pub(crate) fn next_load(&mut self) -> Option<NextLoad> {
        let idle = &mut self.idle;
        let id = idle.waiting.pop_front_if(|_| idle.loads < LOADS_MAX)?;
        let Some(load) = idle.topics.load(id, self.log.tables()) else {
            idle.requested.remove(id);
            return Some(NextLoad::Gone(id));
        };
        idle.loads += 1;
        Some(NextLoad::Read(load))
    }

    /// Takes the outcome of a read. `None` if it is repeated, because a merge has moved the state meanwhile, or if
    /// [`Self::return_part`] continues.
    pub(crate) fn loaded(
        &mut self,
        load: &Load,
        result: Result<Loaded, WalError>,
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

    /// Makes a stored topic a packed one, unless it was deleted. `state` is what the log still lacks of it.
    fn end_load(&mut self, packed: IdleTopic, state: &[u8]) {
        let topic = packed.id();
        if self.log.supersede(topic) {
            self.append(&Record::TopicLoaded { topic, state });
            self.change_record(topic, |topics| topics.insert(packed));
        }
    }

    /// At once, if a state is returning to the log.
    #[inline]
    pub(crate) fn next_part_at(&self) -> Option<u64> {
        (!self.idle.returning.is_empty()).then_some(0)
    }

    /// Appends the next part of a long state. After the last one, returns the topic whose load has ended.
    #[inline]
    pub(crate) fn return_part(&mut self) -> Option<TopicId> {
        let first = self.idle.returning.front()?;
        let (topic, state) = (first.topic.id(), &part_at(&first.state, self.idle.returned));
        self.idle.returned += PART_BYTES;
        if self.idle.returned < first.state.len() {
            self.append(&Record::TopicLoaded { topic, state });
            return None;
        }
        self.idle.returned = 0;
        subtract!(self.idle.loads, 1, "reads of stored topics");
        self.idle.requested.remove(topic);
        let loaded = self.idle.returning.pop_front()?;
        self.end_load(loaded.topic, state);
        Some(topic)
    }

    /// Takes in the large topics among those of a catalog that was just adopted: [`Self::unpack`] could not put them back.
    pub(super) fn take_in_large(&mut self, live: &TopicIds) {
        for id in self.idle.topics.large() & live {
            self.change_record(id, |topics| topics.take_in(id));
        }
    }

    /// [`IdleTopics::sort_through`].
    pub(crate) fn sort_idle(&mut self, id: TopicId, through: Position, sort: u64) -> usize {
        self.change_record(id, |topics| topics.sort_through(id, through, sort))
    }

    /// Replaces the record of a topic, also in the sums.
    fn change_record<R>(&mut self, id: TopicId, change: impl FnOnce(&mut IdleTopics) -> R) -> R {
        let before = self.idle.topics.get(id).cloned();
        let result = change(&mut self.idle.topics);
        if let Some((before, after)) = before.zip(self.idle.topics.get(id)) {
            self.idle_totals.remove(&before);
            self.idle_totals.add(after);
        }
        result
    }

    /// [`IdleTopics::take_in_next`].
    pub(crate) fn take_in_stored(&mut self) -> bool {
        let next = self.idle.topics.next_arriving();
        next.is_some_and(|id| self.change_record(id, IdleTopics::take_in_next))
    }

    /// The lowest id from `from` on that the survey has to visit if the topic is idle.
    pub(crate) fn first_to_survey(&self, from: TopicId) -> Option<TopicId> {
        self.idle.to_survey.range(from..).next()
    }
}
