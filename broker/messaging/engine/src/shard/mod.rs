//! A shard: one log, with the topics that write to it, their clients and their timers.
//!
//! A shard is a value. It is built from [`ShardParts`] on any thread, attached to a core, and detached by dropping it.
//! What it shares with the other shards of its core, it is handed as a [`ShardContext`].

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

use self::damage::Damage;
use self::deletion::Deletion;
use self::directory::Directory;
pub(crate) use self::lifecycle::Destination;
pub(crate) use self::storage::Load;
use self::sweep::Sweep;
pub(crate) use self::sweep::{Intervals, Scope};
pub(crate) use self::unloading::unload_unused;
use crate::commit::{CommitLog, Merger, ShardStats};
use crate::context::{Context, POLL_WORK, VISIT_WORK};
use crate::keys::{SubscriptionKey, TopicKey};
use crate::limits::CoreLimits;
use crate::message::ToTopic;
use crate::namespaces::Namespaces;
use crate::subscription::consumers::ConsumerAccount;
use crate::time::Now;
use crate::timers::{Timer, Timers};
use crate::topic::clients::{Clients, Role};
use crate::topic::replication::cursors;
use crate::topic::{Topic, TopicContext};

/// What the shards of a core share.
pub(crate) struct Common {
    pub(crate) limits: CoreLimits,
    pub(crate) namespaces: Namespaces,
    pub(crate) intervals: Intervals,
    /// Extents that surveys and sorts have gone over in this turn.
    pub(crate) merge_work: usize,
    /// Until when the idle topics that checks have loaded use up the rate for that, monotonic milliseconds.
    pub(crate) idle_loads_paid_at: u64,
    /// How long each check of a shard's backlog quotas took, milliseconds.
    pub(crate) quota_checks: Histogram,
}

impl Common {
    #[inline]
    pub(crate) fn context<'a>(&'a mut self, engine: &'a mut Context, now: Now) -> ShardContext<'a> {
        ShardContext {
            engine,
            common: self,
            now,
        }
    }
}

/// What a shard uses of its core while it handles an event.
pub(crate) struct ShardContext<'a> {
    /// Settings, metadata, mail and effects.
    pub(crate) engine: &'a mut Context,
    pub(crate) common: &'a mut Common,
    pub(crate) now: Now,
}

pub(crate) struct Shard {
    commits: CommitLog,
    merger: Box<Merger>,
    /// The loaded topics. The records of idle ones are in the commit log.
    topics: Directory,
    unused: unloading::Unused,
    idle: idle::IdleState,
    loading: loading::Loading,
    clients: Clients,
    timers: Timers,
    /// Topics to poll before the turn ends.
    dirty: Vec<TopicKey>,
    overdue: overdue::Overdue<TopicKey>,
    sweep: Sweep,
    /// Deletions that wait for the metadata store, by the id in their tokens.
    deletions: BTreeMap<u64, Deletion>,
    definitions: definitions::Definitions,
    /// Subscriptions whose first entry is read for the age of their backlog in metrics.
    age_reads: Vec<(TopicKey, SubscriptionKey)>,
    /// Reads, and requests for ledger ids, that are not answered yet.
    requests: usize,
    /// A read has failed, and the timer for the next attempt is set.
    rereading: bool,
    damage: Damage,
    /// When the open block is sealed, if it waits for the beat of the log.
    beat_at: Option<u64>,
    /// Where it is moving. Until it has drained, it accepts nothing new.
    leaving_for: Option<Destination>,
    /// While it drains: until when it begins reads for requests that wait, monotonic milliseconds.
    reads_until: u64,
}

impl Shard {
    /// The topics, and what each of them needs to handle an event.
    #[inline]
    fn split<'a>(
        &'a mut self,
        cx: &'a mut ShardContext<'_>,
    ) -> (&'a mut Directory, TopicContext<'a>) {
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
    pub(crate) fn command(&mut self, cx: &mut ShardContext<'_>, command: ToTopic) {
        let Some(client) = self.clients.get(command.client()) else {
            return self.command_of_unopened(cx, command);
        };
        if self.sweep.has_stale_topics() && matches!(client.role, Role::Producer(_)) {
            // A list of clusters or a subscription that is still on its way through the shard applies to the next entry.
            self.with_topic(cx, client.topic, cursors::configure);
            self.with_topic(cx, client.topic, crate::topic::segment::configure);
        }
        let (topics, mut cx) = self.split(cx);
        topics[client.topic].command(&mut cx, client.role, command);
    }

    /// Has a topic polled before the turn ends, unless it was deleted.
    pub(crate) fn mark_dirty(&mut self, key: TopicKey) {
        if let Some(topic) = self.topics.find_mut(key) {
            topic.mark_dirty(&mut self.dirty);
        }
    }

    /// Polls the topics that something has happened to. One that is marked meanwhile waits for the next call, as do
    /// all but the first when the turn has had its [work](POLL_WORK).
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
        // Keeps the allocation.
        dirty.append(&mut self.dirty);
        self.dirty = dirty;
    }

    /// Returns whether the turn has time for another topic.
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

    /// Whether it needs another turn without any event.
    pub(crate) fn has_work(&self) -> bool {
        self.has_dirty_topics()
            || self.commits.has_committed_answers()
            || self.loading.has_work()
            || (self.sweep.has_stale_topics() && self.leaving_for.is_none())
    }

    /// When its next timer is due, monotonic milliseconds. Timers rest while it drains, but for
    /// the one that the drain waits for.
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
            self.commits.next_part_at(),
            self.commits.catch_up.next_wakeup(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Runs the timers that are due. Each timer, and each topic that a check visits, takes one from `budget`.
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
                Timer::Topic(key, timer) => {
                    self.with_topic(cx, key, |topic, cx| topic.on_timer(cx, timer, at))
                }
                Timer::Sweep(check) => self.sweep(cx, check, budget),
                Timer::IdleSweep(check) => idle::sweep(self, cx, check, budget),
                Timer::RestartSweep(check) => self.restart_pass(cx, check, budget),
                Timer::LoadBehind(from) => replication::load_behind(self, cx, from, budget),
                Timer::Openings => self.clients.refuse_overdue(cx.engine, cx.now),
                Timer::Definitions => definitions::retry(self, cx),
                Timer::Recheck => {
                    self.damage.recheck(&mut self.commits);
                    self.wake_readers();
                }
                Timer::Reread => {
                    self.rereading = false;
                    self.wake_readers();
                }
            }
        }
    }

    /// Topics, subscriptions, producers and consumers.
    pub(crate) fn population(&self) -> [usize; 4] {
        let Clients {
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

    /// Adds the accounts of all consumers, and returns the messages that they hold. An error says what does not add up.
    pub(crate) fn audit(
        &self,
        limits: &CoreLimits,
        accounts: &mut Vec<ConsumerAccount>,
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
        match population == self.population() {
            true => Ok(unacked),
            false => Err(format!(
                "a shard has {population:?} topics and clients, and has counted {:?}",
                self.population()
            )),
        }
    }
}
