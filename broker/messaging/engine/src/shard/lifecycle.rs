//! Building a shard, attaching it to a core, and detaching it.
//!
//! A shard *drains* before it leaves. It closes its consumers, rejects new producers and consumers,
//! ignores further SENDs, and closes each producer after its last receipt. Once its log has
//! committed and answered everything, the shard is detached. Clients reconnect and resend the
//! messages that had no receipt. None of those were stored, so a move duplicates no message even
//! without deduplication.
//!
//! State that is not in the log does not move, as with an unload in Pulsar: non-persistent topics,
//! the positions of readers, and the counters of topics.

use std::collections::BTreeMap;

use vela_log::ShardState;

use super::definitions::TopicNameReservations;
use super::directory::LoadedTopicMap;
use super::idle::ShardIdleTopicState;
use super::loading::{self, PendingTopicLoads};
use super::overdue::OverdueTopicPollQueue;
use super::sweep::{PeriodicCheckScheduler, PolicyChangeScope};
use super::unloading::UnusedTopicQueue;
use super::{Shard, ShardContext};
use crate::base::time::Now;
use crate::base::timers::ShardTimerQueue;
use crate::commit::resends::Resends;
use crate::commit::{
    CommitLog, CopyOnWriteTopicState, InMemoryEntryIndexSize, SortedTableJobScheduler,
};
use crate::compaction::is_companion;
use crate::context::cluster::BrokerId;
use crate::context::parts::ShardParts;
use crate::message::CoreId;
use crate::name::TopicName;
use crate::subscription::ORPHAN_MS;
use crate::topic::admin::metrics::take_traffic;
use crate::topic::clients::{ProducerConsumerRegistry, moving_error};
use crate::topic::{Topic, compaction};

/// How long a shard that is preparing to move keeps starting storage reads for GET_LAST_MESSAGE_ID,
/// in milliseconds. A request that needs longer fails.
const DRAIN_READS_MS: u64 = 5000;

/// Where a moving shard goes once it has finished its pending work (drained).
#[derive(Copy, Clone, Debug)]
pub(crate) enum ShardMoveDestination {
    /// To another core of this broker.
    Core(CoreId),
    /// To another broker of the cluster, which may not be chosen yet.
    Broker(Option<BrokerId>),
}

impl std::fmt::Display for ShardMoveDestination {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ShardMoveDestination::Core(core) => write!(f, "core {core}"),
            ShardMoveDestination::Broker(_) => f.write_str("another broker"),
        }
    }
}

impl Shard {
    /// Builds a shard from its recovered or moved state. At `log_budget` uncommitted bytes, the
    /// shard throttles the sessions that append to its log.
    pub(crate) fn new(parts: ShardParts, log_budget: usize, now: Now) -> Self {
        let (number, state) = (parts.number, parts.state);
        let mut commits = CommitLog::new(number, parts.log, state.next_topic, log_budget);
        commits.log.set_tables(state.tables);
        commits.set_idle(state.idle);
        commits.resends = Resends::new(state.sends);
        commits.log.forget_damage();
        (commits.space, commits.offload) = (parts.space, parts.offload);
        let extents = state.topics.values().map(|it| it.ledgers.extents());
        let extents = extents.sum::<usize>() + commits.idle().extents();
        commits.index = InMemoryEntryIndexSize::new(extents);
        let merger = parts
            .merger
            .unwrap_or_else(|| Box::new(SortedTableJobScheduler::new(extents)));
        commits.clients_expected_until = now.ms + ORPHAN_MS;
        (commits.has_moved, commits.discards) = (parts.has_moved, parts.discards);
        let mut topics = LoadedTopicMap::new(number);
        for topic in state.topics.into_values() {
            if !is_companion(&topic.name) {
                match TopicName::parse(&topic.name) {
                    Ok(name) => {
                        topics.insert(name, topic);
                        continue;
                    }
                    Err(error) => {
                        tracing::error!(%error, "a topic of the log has an impossible name: it is kept, and not served")
                    }
                }
            }
            commits
                .companions
                .insert(topic.id, CopyOnWriteTopicState::new(topic));
        }
        let (mut idle, mut unused) = (ShardIdleTopicState::default(), UnusedTopicQueue::default());
        idle.views = compaction::load_views(topics.iter_mut(), &mut commits);
        topics.iter_mut().for_each(|it| unused.place(it, Some(0)));
        commits.idle_totals = parts.idle_totals;
        let mut clients = ProducerConsumerRegistry::default();
        clients.subscriptions = topics.iter().map(Topic::subscription_count).sum();
        clients.names_generated = parts.names_generated;
        Shard {
            commits,
            merger,
            topics,
            unused,
            idle,
            loading: PendingTopicLoads::default(),
            clients,
            timers: ShardTimerQueue::default(),
            dirty: Vec::new(),
            overdue: OverdueTopicPollQueue::new(),
            sweep: PeriodicCheckScheduler::default(),
            deletions: BTreeMap::new(),
            definitions: TopicNameReservations::default(),
            age_reads: Vec::new(),
            requests: 0,
            rereading: false,
            damage: super::DamagedDataTracker::default(),
            beat_at: None,
            leaving_for: None,
            reads_until: 0,
        }
    }

    /// Registers the shard's topics and memory with its core. The topics' policies are applied over
    /// the next event loop iterations.
    pub(crate) fn attach(&mut self, cx: &mut ShardContext<'_>) {
        let names = self.topics.iter().map(|topic| &topic.name);
        cx.common.namespaces.count(cx.engine, names, true);
        self.commits.charge_to(&cx.engine.account);
        (self.commits.resends).charge_to(&cx.engine.account, cx.engine.routing.shards());
        self.commits
            .plan_aging(&mut self.timers, &cx.engine.settings, cx.now);
        let totals = &mut self.commits.idle_totals;
        (cx.common.namespaces).count_tallies(cx.engine, totals.tallies(), true);
        totals.charge_to(&cx.engine.account);
        self.idle.charge_to(&cx.engine.account);
        let packed = self.commits.idle().state_bytes();
        self.merger.note_packed_bytes(packed, cx.engine, cx.now);
        if !self.commits.idle().is_empty() {
            self.unused.review_at = Some(0);
        }
        super::replication::plan(self, cx.now.ms);
        self.invalidate(&PolicyChangeScope::all());
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.leaving_for.is_some()
    }

    /// Prepares the shard for a move: it stops accepting work and finishes its pending writes.
    ///
    /// # Errors
    ///
    /// Fails if the shard is already moving, or if the log cannot commit, because the in-memory
    /// state may then be ahead of the log. A move between cores also fails if it would have to wait
    /// for a failing metadata store.
    pub(crate) fn begin_drain(
        &mut self,
        cx: &mut ShardContext<'_>,
        to: ShardMoveDestination,
    ) -> Result<(), String> {
        let number = self.commits.number;
        if let Some(to) = self.leaving_for {
            return Err(format!("shard {number} is moving to {to} already"));
        }
        if let Some((_, why)) = self.commits.refusal().filter(|_| self.commits.is_stuck()) {
            return Err(format!("shard {number} cannot move: {why}"));
        }
        if matches!(to, ShardMoveDestination::Core(_)) && self.definitions.has_doubts() {
            return Err(format!(
                "shard {number} cannot move: the metadata store has not confirmed a write"
            ));
        }
        self.leaving_for = Some(to);
        self.reads_until = cx.now.ms + DRAIN_READS_MS;
        if let ShardMoveDestination::Broker(broker) = to {
            cx.engine.routing.assign(number, broker);
        }
        self.release_sessions(cx);
        self.clients.refuse_suspended(cx.engine, moving_error);
        loading::begin_drain(self, cx);
        let (topics, mut cx) = self.split(cx);
        topics
            .iter_mut()
            .for_each(|topic| topic.begin_drain(&mut cx));
        Ok(())
    }

    /// Returns whether a shard that is preparing to move still starts storage reads for pending
    /// requests. It does not wait to retry a failed read.
    pub(super) fn reads_in_drain(&mut self, now_ms: u64) -> bool {
        let (topics, mut readers) = (&mut self.topics, self.commits.readers.iter());
        now_ms < self.reads_until
            && !self.rereading
            && readers.any(|key| {
                topics
                    .find_mut(*key)
                    .is_some_and(|it| it.has_pending_reads())
            })
    }

    /// Cancels the shard's move, so that it accepts work again, because a write has failed.
    pub(super) fn cancel_drain(&mut self, cx: &ShardContext<'_>) {
        if let Some(to) = self.leaving_for.take() {
            cx.engine.routing.assign(self.commits.number, None);
            tracing::warn!(
                shard = self.commits.number,
                "the shard does not move to {to}: a write has failed"
            );
        }
    }

    /// Returns a moving shard's destination once it has nothing in flight in the log or the
    /// metadata store.
    pub(crate) fn drained_for(&self) -> Option<ShardMoveDestination> {
        let is_quiet = || {
            self.commits.is_quiet()
                && self.requests == 0
                && self.deletions.is_empty()
                && self.definitions.is_empty()
                && !self.has_dirty_topics()
        };
        self.leaving_for.filter(|_| is_quiet())
    }

    /// Takes a moving shard off its core, after it has finished its pending work.
    pub(crate) fn detach(mut self, cx: &mut ShardContext<'_>) -> ShardParts {
        self.merger.interrupt_survey(cx.now);
        let (topics, mut context) = self.split(cx);
        for topic in topics.iter_mut() {
            topic.leave_core(&mut context);
        }
        let namespaces = &mut cx.common.namespaces;
        let names = self.topics.iter().map(|topic| &topic.name);
        namespaces.count(cx.engine, names, false);
        let idle = self.commits.take_idle();
        namespaces.count_tallies(cx.engine, self.commits.idle_totals.tallies(), false);
        let mut states: Vec<CopyOnWriteTopicState> =
            self.commits.companions.into_values().collect();
        for mut topic in self.topics.into_topics() {
            let traffic = take_traffic(&mut topic, cx.now);
            namespaces.add_traffic(&topic.name, traffic);
            if topic.is_persistent() {
                states.push(topic.state);
            }
        }
        let topics = states
            .into_iter()
            .map(|state| (state.id, state.into_state()))
            .collect();
        ShardParts {
            number: self.commits.number,
            state: ShardState {
                topics,
                next_topic: self.commits.next_topic,
                tables: self.commits.log.tables().clone(),
                idle,
                sends: self.commits.resends.into_sends(),
            },
            log: self.commits.log,
            merger: Some(self.merger),
            idle_totals: self.commits.idle_totals,
            space: self.commits.space,
            offload: self.commits.offload,
            names_generated: self.clients.names_generated,
            has_moved: true,
            discards: self.commits.discards,
        }
    }
}
