//! A shard: one log, with the topics that write to it, their clients and their timers.
//!
//! A shard is a self-contained value. It is built from [`ShardParts`] on any thread, attached to a
//! core, and detached by dropping it. State that it shares with the core's other shards is passed
//! in as a [`ShardContext`].

mod admin;
mod damage;
pub(crate) mod definitions;
mod deletion;
mod directory;
mod featured;
mod idle;
mod lifecycle;
mod loading;
mod merging;
mod openings;
mod overdue;
pub(crate) mod replication;
mod storage;
mod sweep;
mod unloading;

use std::collections::BTreeMap;

use vela_base::histogram::Histogram;

use self::damage::DamagedDataTracker;
use self::deletion::PendingTopicDeletion;
use self::directory::LoadedTopicMap;
pub(crate) use self::lifecycle::ShardMoveDestination;
pub(crate) use self::storage::ShardResourceUsage;
use self::sweep::PeriodicCheckScheduler;
pub(crate) use self::sweep::{PeriodicCheckIntervals, PolicyChangeScope};
pub(crate) use self::unloading::unload_unused;
use crate::base::keys::{SubscriptionKey, TopicKey};
use crate::base::time::Now;
use crate::base::timers::{ShardTimerAction, ShardTimerQueue};
use crate::commit::{CommitLog, ShardStats, SortedTableJobScheduler};
use crate::context::namespaces::NamespaceTopicAndTrafficStats;
use crate::context::{EngineContext, POLL_WORK, VISIT_WORK};
use crate::limits::PerCoreLimiters;
use crate::message::TopicCommand;
use crate::subscription::consumers::ConsumerPermitStats;
use crate::topic::clients::{ProducerConsumerRegistry, ProducerOrConsumerHandle};
use crate::topic::replication::cursors;
use crate::topic::{Topic, TopicContext};

/// The state shared by all shards of a core.
pub(crate) struct PerCoreSharedShardState {
    pub(crate) limits: PerCoreLimiters,
    pub(crate) namespaces: NamespaceTopicAndTrafficStats,
    pub(crate) intervals: PeriodicCheckIntervals,
    /// Number of in-memory entry index items that the core's shards have scanned, or dropped
    /// because their entries are now in a sorted table, in this event loop iteration.
    pub(crate) merge_work: usize,
    /// The time until which periodic checks have used up their rate limit for loading topics, in
    /// monotonic milliseconds.
    pub(crate) idle_loads_paid_at: u64,
    /// How long each check of a shard's backlog quotas took, milliseconds.
    pub(crate) quota_checks: Histogram,
}

impl PerCoreSharedShardState {
    #[inline]
    pub(crate) fn context<'a>(
        &'a mut self,
        engine: &'a mut EngineContext,
        now: Now,
    ) -> ShardContext<'a> {
        ShardContext {
            engine,
            common: self,
            now,
        }
    }
}

/// The parts of its core that a shard uses while it handles an event.
pub(crate) struct ShardContext<'a> {
    /// The engine's settings, metadata, message queues and pending IO requests.
    pub(crate) engine: &'a mut EngineContext,
    pub(crate) common: &'a mut PerCoreSharedShardState,
    pub(crate) now: Now,
}

pub(crate) struct Shard {
    commits: CommitLog,
    merger: Box<SortedTableJobScheduler>,
    /// The loaded topics. The records of unloaded topics are kept in `commits`.
    topics: LoadedTopicMap,
    unused: unloading::UnusedTopicQueue,
    idle: idle::ShardIdleTopicState,
    loading: loading::PendingTopicLoads,
    clients: ProducerConsumerRegistry,
    timers: ShardTimerQueue,
    /// The topics with pending events, which are polled for dispatch and other work before the
    /// event loop iteration ends.
    dirty: Vec<TopicKey>,
    overdue: overdue::OverdueTopicPollQueue<TopicKey>,
    sweep: PeriodicCheckScheduler,
    /// The topic deletions that wait for the metadata store, by the id in their request tokens.
    deletions: BTreeMap<u64, PendingTopicDeletion>,
    definitions: definitions::TopicNameReservations,
    /// Subscriptions whose first entry is read for the age of their backlog in metrics.
    age_reads: Vec<(TopicKey, SubscriptionKey)>,
    /// Number of pending reads and ledger id reservations.
    requests: usize,
    /// A disk read has failed, and the timer for the next attempt is set.
    rereading: bool,
    damage: DamagedDataTracker,
    /// The time at which the log's open block is sealed for writing, if it is waiting for the log's
    /// write interval, or for records to join its acknowledgments.
    beat_at: Option<u64>,
    /// The destination, if the shard is moving. A moving shard finishes its pending work, and
    /// accepts no new work.
    leaving_for: Option<ShardMoveDestination>,
    /// While the shard prepares to move (drains), the deadline for starting reads for pending
    /// requests, in monotonic milliseconds.
    reads_until: u64,
}

impl Shard {
    /// Splits the shard into its topics and the context that a topic needs to handle an event.
    #[inline]
    fn split<'a>(
        &'a mut self,
        cx: &'a mut ShardContext<'_>,
    ) -> (&'a mut LoadedTopicMap, TopicContext<'a>) {
        let context = TopicContext {
            engine: cx.engine,
            limits: &mut cx.common.limits,
            commits: &mut self.commits,
            clients: &mut self.clients,
            timers: &mut self.timers,
            dirty: &mut self.dirty,
            now: cx.now,
        };
        (&mut self.topics, context)
    }

    /// Lets a topic handle an event, unless it was deleted.
    #[inline]
    pub(crate) fn with_topic(
        &mut self,
        cx: &mut ShardContext<'_>,
        key: TopicKey,
        event: impl FnOnce(&mut Topic, &mut TopicContext<'_>),
    ) {
        let (topics, mut cx) = self.split(cx);
        if let Some(topic) = topics.find_mut(key) {
            event(topic, &mut cx);
        }
    }

    /// Handles a command of a producer or consumer.
    #[inline]
    pub(crate) fn command(&mut self, cx: &mut ShardContext<'_>, command: TopicCommand) {
        let Some(client) = self.clients.get(command.client()) else {
            return self.command_of_unopened(cx, command);
        };
        if self.sweep.has_stale_topics()
            && matches!(client.role, ProducerOrConsumerHandle::Producer(_))
        {
            // Apply pending changes of replication clusters or scalable topic subscriptions now, so
            // that they cover the producer's next entry.
            self.with_topic(cx, client.topic, cursors::configure);
            self.with_topic(cx, client.topic, crate::topic::segment::configure);
        }
        let (topics, mut cx) = self.split(cx);
        topics[client.topic].command(&mut cx, client.role, command);
    }

    /// Schedules a topic to be polled before the event loop iteration ends, unless it was deleted.
    pub(crate) fn mark_dirty(&mut self, key: TopicKey) {
        if let Some(topic) = self.topics.find_mut(key) {
            topic.mark_dirty(&mut self.dirty);
        }
    }

    /// Polls the topics that have pending events. A topic marked during this call waits for the
    /// next call. Once the iteration's [work budget](POLL_WORK) is used up, only the first topic is
    /// polled.
    pub(crate) fn poll_topics(&mut self, cx: &mut ShardContext<'_>) {
        if !self.has_dirty_topics() {
            return;
        }
        let mut dirty = std::mem::take(&mut self.dirty);
        let mut rest = dirty.drain(..);
        let is_behind = !self.overdue.is_empty();
        while !is_behind && rest.next().is_some_and(|key| self.poll(cx, key)) {}
        for key in rest {
            if let Some(topic) = self.topics.find_mut(key) {
                self.overdue.push(topic.name.namespace(), key);
            }
        }
        while is_behind && self.overdue.pop().is_some_and(|key| self.poll(cx, key)) {}
        // Reuse the vector's allocation.
        dirty.append(&mut self.dirty);
        self.dirty = dirty;
    }

    /// Polls one topic, and returns whether the event loop iteration has budget left for another
    /// topic.
    fn poll(&mut self, cx: &mut ShardContext<'_>, key: TopicKey) -> bool {
        self.with_topic(cx, key, Topic::poll);
        cx.engine.work += VISIT_WORK;
        cx.engine.work < POLL_WORK
    }

    #[inline]
    pub(crate) fn log_mut(&mut self) -> &mut vela_log::ShardLog {
        &mut self.commits.log
    }

    pub(crate) fn has_dirty_topics(&self) -> bool {
        !self.dirty.is_empty() || !self.overdue.is_empty()
    }

    /// Returns whether the shard needs another event loop iteration even without a new event.
    pub(crate) fn has_work(&self) -> bool {
        self.has_dirty_topics()
            || self.commits.has_committed_answers()
            || self.loading.has_work()
            || (self.sweep.has_stale_topics() && self.leaving_for.is_none())
    }

    /// Returns the shard's next timer deadline, in monotonic milliseconds. While the shard prepares
    /// to move, only the retry timer for metadata writes runs, because the move waits for those
    /// writes.
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        if self.leaving_for.is_some() {
            return self.definitions.retry_at();
        }
        let deadlines = [
            self.timers.next_deadline(),
            self.beat_at,
            self.unused.review_at,
            self.commits.checkpoint.next_wakeup(),
            self.merger.next_wakeup(),
            self.commits.index.next_wakeup(),
            self.commits.next_part_at(),
            self.commits.catch_up.next_wakeup(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Runs the timers that are due. Each timer, and each topic that a periodic check visits, takes
    /// one from `budget`.
    pub(crate) fn run_timers(&mut self, cx: &mut ShardContext<'_>, budget: &mut usize) {
        if self.leaving_for.is_some() {
            return definitions::retry(self, cx);
        }
        self.merge_if_due(cx);
        if let Some(id) = self.commits.return_part() {
            loading::topic_read(self, cx, id, Ok(()));
        }
        for topic in self.commits.catch_up.begin_turn() {
            self.mark_dirty(topic);
        }
        while *budget > 0
            && let Some((at, timer)) = self.timers.pop_due(cx.now.ms)
        {
            *budget -= 1;
            match timer {
                ShardTimerAction::Topic(key, timer) => {
                    self.with_topic(cx, key, |topic, cx| topic.on_timer(cx, timer, at))
                }
                ShardTimerAction::Sweep(check) => self.sweep(cx, check, budget),
                ShardTimerAction::IdleSweep(check) => idle::sweep(self, cx, check, budget),
                ShardTimerAction::RestartSweep(check) => self.restart_pass(cx, check, budget),
                ShardTimerAction::LoadBehind(from) => {
                    replication::load_behind(self, cx, from, budget)
                }
                ShardTimerAction::Openings => self.clients.refuse_overdue(cx.engine, cx.now),
                ShardTimerAction::Definitions => definitions::retry(self, cx),
                ShardTimerAction::AgeSends => {
                    self.commits.resends.age(self.commits.log.committed());
                    self.commits
                        .plan_aging(&mut self.timers, &cx.engine.settings, cx.now);
                }
                ShardTimerAction::Recheck => {
                    self.damage.recheck(&mut self.commits);
                    self.wake_readers();
                }
                ShardTimerAction::Reread => {
                    self.rereading = false;
                    self.wake_readers();
                }
            }
        }
    }

    /// Returns the numbers of topics, subscriptions, producers and consumers in the shard.
    pub(crate) fn object_counts(&self) -> [usize; 4] {
        let ProducerConsumerRegistry {
            subscriptions,
            producers,
            consumers,
            pumps,
            ..
        } = self.clients;
        let idle = self.commits.idle();
        [
            self.topics.len() + idle.len(),
            subscriptions + idle.subscriptions(),
            producers,
            consumers - pumps,
        ]
    }

    pub(crate) fn stats(&self) -> ShardStats {
        self.commits.stats(self.merger.stats(&self.commits))
    }

    /// Checks the shard's accounting, appends each consumer's permit counts to the given list, and
    /// returns the number of unacknowledged messages. An error describes an inconsistency.
    pub(crate) fn audit(
        &self,
        limits: &PerCoreLimiters,
        accounts: &mut Vec<ConsumerPermitStats>,
    ) -> Result<u64, String> {
        let idle = self.commits.idle();
        if !self.commits.idle_totals.agrees_with(idle) {
            return Err("the sums of a shard's idle topics are not those of their records".into());
        }
        let (mut unacked, mut population) = (0, [idle.len(), idle.subscriptions(), 0, 0]);
        for topic in self.topics.iter() {
            let busy = self.sweep.has_stale_topics()
                || self.commits.readers.contains(&topic.key)
                || self.commits.catch_up.holds(topic.key)
                || limits.released.contains(&topic.key);
            let (own, held) = topic.audit(limits, busy)?;
            accounts.extend(own);
            unacked += held;
            let (producers, consumers) = topic.client_counts();
            let own = [1, topic.subscription_count(), producers, consumers];
            population
                .iter_mut()
                .zip(own)
                .for_each(|(sum, own)| *sum += own);
        }
        match population == self.object_counts() {
            true => Ok(unacked),
            false => Err(format!(
                "a shard has {population:?} topics and clients, and has counted {:?}",
                self.object_counts()
            )),
        }
    }
}
