//! One topic: its producers, its subscriptions and its entries in the log.
//!
//! A topic has no access to other topics. The shard and core state that it needs is passed in as a
//! [`TopicContext`].

pub(crate) mod admin;
pub(crate) mod clients;
pub(crate) mod commands;
pub(crate) mod compaction;
mod consume;
mod discards;
pub(crate) mod footprint;
mod ledgers;
pub(crate) mod lifetime;
mod migration;
mod non_persistent;
mod policies;
mod produce;
mod reads;
mod replicated_subscriptions;
pub(crate) mod replication;
pub(crate) mod residence;
pub(crate) mod segment;
pub(crate) mod transactions;
mod uploads;

use std::collections::{BTreeMap, BTreeSet};

use rustc_hash::FxHashMap;
use vela_log::replicators::target_of;
use vela_log::{Position, TopicState};
use vela_proto::ServerError;

use self::clients::ProducerConsumerRegistry;
use self::compaction::{TopicCompactionState, view_of};
use self::consume::cursor::ConsumerDisconnectReason;
pub(crate) use self::consume::new_dispatcher;
use self::lifetime::quota::TopicBacklogQuotaState;
use self::lifetime::readers::AbsentReaders;
use self::policies::TopicLimits;
use self::produce::access::{self, ProducerAccessState};
use self::produce::closing::{self, ProducerCloseReason};
use self::produce::inactive::InactiveProducers;
pub use self::produce::marks::RUNS_MAX;
use self::produce::rate::{self, TopicRate};
use self::produce::{Producer, dedup, terminate};
use self::reads::{PendingReadRequest, TrailingMarkerEntryRange};
use crate::admin::TrafficTotals;
use crate::base::discards::{Discard, DiscardedMessageCounts};
use crate::base::keys::{GroupKey, KeyedSlab, ProducerKey, SubscriptionKey, TopicKey};
use crate::base::meter::{TrafficMeters, WriteMeter};
use crate::base::time::Now;
use crate::base::timers::{ShardTimerAction, ShardTimerQueue, TopicTimerAction};
use crate::commit::{CommitLog, CopyOnWriteTopicState};
use crate::compaction::CompactedView;
use crate::context::EngineContext;
use crate::limits::PerCoreLimiters;
use crate::metadata::Retention;
use crate::name::{TopicDomain, TopicName};
use crate::subscription::consumers::ConsumerPermitStats;
use crate::subscription::delayed::bookmark;
use crate::subscription::replicator::Replicator;
use crate::subscription::roles::{self, SubscriptionSlab};
use crate::subscription::{Subscription, TopicLogView};

/// The shard and core state that a topic uses while it handles an event.
pub(crate) struct TopicContext<'a> {
    /// The core's settings, metadata, outgoing messages to other cores, and pending I/O requests.
    pub(crate) engine: &'a mut EngineContext,
    pub(crate) limits: &'a mut PerCoreLimiters,
    pub(crate) commits: &'a mut CommitLog,
    pub(crate) clients: &'a mut ProducerConsumerRegistry,
    pub(crate) timers: &'a mut ShardTimerQueue,
    /// The shard's topics that must be polled before the current event loop iteration ends.
    pub(crate) dirty: &'a mut Vec<TopicKey>,
    pub(crate) now: Now,
}

pub(crate) struct Topic {
    pub(crate) name: TopicName,
    pub(crate) key: TopicKey,
    /// The topic's persisted state: ledgers, cursors, sequence ids and properties.
    pub(crate) state: CopyOnWriteTopicState,
    /// The last committed entry: consumers see the topic up to here at most. While there is none, it is `ledger:-1` of the
    /// oldest ledger, as a restart finds it, or [`Position::EARLIEST`] without ledgers.
    confirmed: Position,
    /// Whether the topic is in the shard's list of topics to poll.
    dirty: bool,
    /// Whether the last survey found entries of the topic that will probably have to be sorted,
    /// because they were neither new nor consumed.
    pub(crate) has_unsorted_backlog: bool,
    /// Whether the topic's metadata is being deleted. No client may join and nothing may change the
    /// topic meanwhile.
    pub(crate) deleting: bool,
    /// Whether the topic is being torn down and no longer writes to the log.
    deleted: bool,

    producers: KeyedSlab<ProducerKey, Producer>,
    producer_names: FxHashMap<String, ProducerKey>,
    access: ProducerAccessState,
    inactive_producers: InactiveProducers,
    /// Whether the topic's termination is committed.
    terminated: bool,
    /// Whether the topic is terminated or has migrated to another cluster.
    has_ended: bool,

    subs: SubscriptionSlab,
    /// The slot of the subscription with which the next dispatch continues; 0 for a new round.
    next_sub: u32,
    sub_names: BTreeMap<String, SubscriptionKey>,
    /// The subscriptions that are replicators.
    replicators: Vec<SubscriptionKey>,
    /// Subscriptions whose consumers were sent REACHED_END_OF_TOPIC.
    end_announced: BTreeSet<SubscriptionKey>,

    /// Requests and periodic checks that wait for a log block to be read from disk.
    reads: Vec<PendingReadRequest>,
    markers: Option<Box<TrailingMarkerEntryRange>>,
    compaction: Option<Box<TopicCompactionState>>,
    transactions: Option<Box<transactions::InMemoryTopicTxnState>>,
    replicated_subscriptions: Option<Box<replicated_subscriptions::ReplicatedSubsController>>,

    /// `None` until settings and policies were first applied.
    limits: Option<TopicLimits>,
    retention: Option<Retention>,
    /// The position up to which no entries are kept for a first subscription or for readers that
    /// have fallen behind.
    given_up: Position,
    absent_readers: AbsentReaders,
    quota: Option<Box<TopicBacklogQuotaState>>,
    /// The topic's publish rate limiter, if it has or had a limit.
    rate: Option<Box<TopicRate>>,
    group: Option<GroupKey>,
    /// Whether one of the topic's dispatch rates is relative to the publish rate.
    has_relative_rate: bool,
    /// Whether the topic had entries when it was loaded. If so, time-based policies remove none
    /// during the grace period after an upgrade.
    in_grace: bool,
    /// The time since which inactivity checks have found the topic unused, in monotonic
    /// milliseconds.
    pub(crate) unused_since: Option<u64>,
    /// The ledger id from the last offload request; all earlier ledgers are to be offloaded.
    offload_before: Option<i64>,
    pub(crate) residence: residence::TopicUnloadState,

    footprint: footprint::TopicMemoryUsage,
    counters: TopicCounters,
    /// Size and latency statistics of recently stored entries.
    writes: Option<Box<WriteMeter>>,
}

/// A topic's counters since it was loaded. An unload resets them.
#[derive(Default)]
struct TopicCounters {
    inbound: TrafficMeters,
    entries_added: u64,
    /// The publish time of the last stored entry as it was last read, or 0. It stands for the time
    /// of the last publish until there is another.
    stored_publish_ms: u64,
    /// Messages and bytes delivered to subscriptions that were deleted since.
    delivered_to_deleted: (u64, u64),
    /// The number of times the topic's publish rate limit has paused a connection.
    rate_limited: u64,
    /// The wall-clock time at which delayed messages last expired before their delivery time.
    expired_early_ms: Option<u64>,
    discards: Option<Box<DiscardedMessageCounts>>,
    /// The part of these counters that is already included in the namespace's totals.
    reported: TrafficTotals,
}

impl Topic {
    pub(crate) fn new(name: TopicName, state: TopicState, key: TopicKey) -> Self {
        let (mut subs, mut sub_names) = (SubscriptionSlab::default(), BTreeMap::new());
        for (id, cursor) in &state.cursors {
            let mut sub = Subscription::new(
                &cursor.name,
                cursor.role(),
                Some(*id),
                cursor.acks.mark_delete(),
            );
            bookmark::load(&mut sub, &state);
            sub.replicator = target_of(&cursor.name, &cursor.properties).map(Replicator::loaded);
            replication::target::load(&mut sub, &state);
            sub_names.insert(cursor.name.clone(), subs.insert(sub));
        }
        let replicators = subs.keys(roles::replicators);
        Topic {
            key,
            confirmed: state.ledgers.last().unwrap_or(state.ledgers.end()),
            dirty: false,
            has_unsorted_backlog: false,
            deleting: false,
            deleted: false,
            producers: KeyedSlab::default(),
            producer_names: FxHashMap::default(),
            access: ProducerAccessState::new(&state),
            inactive_producers: InactiveProducers::default(),
            terminated: state.terminated.is_some(),
            has_ended: state.terminated.is_some(),
            subs,
            next_sub: 0,
            sub_names,
            replicators,
            end_announced: BTreeSet::new(),
            reads: Vec::new(),
            markers: None,
            compaction: None,
            transactions: None,
            replicated_subscriptions: None,
            limits: None,
            retention: None,
            given_up: Position::EARLIEST,
            absent_readers: AbsentReaders::of(&state),
            quota: None,
            rate: None,
            group: None,
            has_relative_rate: false,
            in_grace: state.ledgers.entries() > 0,
            unused_since: None,
            offload_before: None,
            residence: residence::TopicUnloadState::default(),
            footprint: footprint::TopicMemoryUsage::default(),
            counters: TopicCounters::default(),
            writes: None,
            state: match name.domain() {
                TopicDomain::Persistent => CopyOnWriteTopicState::new(state),
                TopicDomain::NonPersistent => CopyOnWriteTopicState::unlogged(state),
            },
            name,
        }
    }

    #[inline]
    pub(crate) fn is_persistent(&self) -> bool {
        self.name.domain() == TopicDomain::Persistent
    }

    /// Returns the number of subscriptions, excluding replicators.
    pub(crate) fn subscription_count(&self) -> usize {
        self.subs.len() - self.replicators.len()
    }

    /// Returns the numbers of connected producers and consumers, excluding the broker's own
    /// replication consumers.
    pub(crate) fn client_counts(&self) -> (usize, usize) {
        let subs = self.subs.values(roles::visible);
        let consumers = subs.map(|sub| sub.consumers.len());
        (self.producers.len(), consumers.sum())
    }

    /// Returns the error text for clients if the topic is being deleted. Clients retry, as with
    /// Pulsar.
    pub(crate) fn deletion_refusal(&self) -> Option<String> {
        (self.deleting || self.deleted)
            .then(|| format!("Topic {} is being deleted; try again", self.name))
    }

    /// Returns the last position that consumers may read: the last committed entry, or the entry
    /// before the first one of an open transaction.
    #[inline]
    fn last_readable(&self) -> Position {
        let first_open = self
            .state
            .transactions
            .as_ref()
            .and_then(|it| it.participant.first_open());
        first_open.map_or(self.confirmed, |(first, _)| {
            first.before().min(self.confirmed)
        })
    }

    /// Returns the topic's compacted view, if any.
    fn view(&self) -> Option<&CompactedView> {
        view_of(&self.compaction)
    }

    /// Borrows the topic's subscriptions together with their view of the topic's log.
    #[inline]
    fn subscriptions<'a>(
        &'a mut self,
        commits: &'a mut CommitLog,
    ) -> (&'a mut SubscriptionSlab, TopicLogView<'a>) {
        let log = TopicLogView {
            confirmed: self.last_readable(),
            state: self.state.change(&mut commits.checkpoint),
            commits,
            partition: self.name.partition(),
            view: view_of(&self.compaction),
        };
        (&mut self.subs, log)
    }

    /// Schedules the topic to be [polled](Self::poll) before the current event loop iteration ends.
    #[inline]
    pub(crate) fn mark_dirty(&mut self, dirty: &mut Vec<TopicKey>) {
        if !self.dirty {
            self.dirty = true;
            dirty.push(self.key);
        }
    }

    fn timer(&self, timer: TopicTimerAction) -> ShardTimerAction {
        ShardTimerAction::Topic(self.key, timer)
    }

    /// Advances the topic's pending work: compaction, pending reads and dispatch.
    pub(crate) fn poll(&mut self, cx: &mut TopicContext<'_>) {
        self.dirty = false;
        if self.compaction.is_some() {
            compaction::poll(self, cx);
        }
        if self.replicated_subscriptions.is_some() {
            replicated_subscriptions::poll(self, cx);
        }
        if !self.reads.is_empty() {
            reads::poll(self, cx);
        }
        self.dispatch_round(cx);
        if self.has_ended {
            terminate::announce_ends(self, cx);
        }
    }

    /// Handles a timer that was set for the time `at`.
    pub(crate) fn on_timer(&mut self, cx: &mut TopicContext<'_>, timer: TopicTimerAction, at: u64) {
        match timer {
            TopicTimerAction::PublishRate => rate::release_due(self, cx),
            TopicTimerAction::InactiveProducers => dedup::forget_inactive(self, cx),
            TopicTimerAction::Failover(sub) => consume::failover::activate(self, cx, sub, at),
            TopicTimerAction::Delayed(sub) => self.on_delay_timer(cx, sub, at),
            TopicTimerAction::SubscriptionMemory(sub) => self.on_memory_timer(cx, sub),
            TopicTimerAction::Transaction(txn) => {
                transactions::coordinator::on_timer(self, cx, txn)
            }
            TopicTimerAction::OpenTransactions => transactions::participant::check(self, cx),
            TopicTimerAction::RevokedTransactions => transactions::revocation::retry(self, cx),
            TopicTimerAction::Replicator(sub) => replication::reading::on_timer(self, cx, sub),
            TopicTimerAction::ReplicatedSubscriptions => {
                replicated_subscriptions::on_timer(self, cx)
            }
            TopicTimerAction::Mark(sub) => segment::review_mark(self, cx, sub),
            TopicTimerAction::Withheld => produce::terminate::review_withheld(self, cx),
            TopicTimerAction::Trials(sub) => self.on_trial_timer(cx, sub),
            TopicTimerAction::Chunks => self.mark_dirty(cx.dirty),
            TopicTimerAction::Orphan(sub) => self.on_orphan_timer(cx, sub),
        }
    }

    /// Closes all producers and consumers. With `unload`, non-durable subscriptions wait for their consumers.
    pub(crate) fn close_clients(&mut self, cx: &mut TopicContext<'_>, unload: bool) {
        let text = format!("Topic {} was unloaded or deleted; try again", self.name);
        access::refuse_queued(self, cx, ServerError::ServiceNotReady, &text);
        let (reason, why) = match unload {
            true => (
                ProducerCloseReason::Unloaded,
                ConsumerDisconnectReason::Unload,
            ),
            false => (
                ProducerCloseReason::TopicDeleted,
                ConsumerDisconnectReason::End,
            ),
        };
        closing::close(self, cx, reason, |_| true);
        for sub in self.subs.keys(roles::any) {
            self.disconnect_consumers(cx, sub, None, why);
        }
    }

    /// Stops all of the topic's activity before it is deleted. Appends no records about the topic
    /// to the log.
    pub(crate) fn tear_down(&mut self, cx: &mut TopicContext<'_>) {
        self.deleted = true;
        self.close_clients(cx, false);
        for sub in self.subs.keys(roles::any) {
            discards::count(
                self,
                cx.engine,
                Discard::TopicDeleted,
                discards::owed(self, sub),
            );
            self.remove_subscription(cx, sub);
        }
        reads::cancel(self, cx, reads::ReadCancelReason::Deleted);
        self.leave_core(cx);
    }

    /// Prepares the topic for its shard's move to another core. Stops everything that could append
    /// to the log; SENDs that wait for receipts still complete.
    pub(crate) fn begin_drain(&mut self, cx: &mut TopicContext<'_>) {
        let text = format!("Topic {} is moving; try again", self.name);
        access::refuse_queued(self, cx, ServerError::ServiceNotReady, &text);
        closing::close(self, cx, ProducerCloseReason::ShardMoves, |_| true);
        for sub in self.subs.keys(roles::any) {
            for (client, open) in std::mem::take(&mut self.subs[sub].waiting) {
                let error = (ServerError::ServiceNotReady, text.clone());
                cx.clients.refuse(
                    cx.engine,
                    client,
                    &clients::TopicAttachRequest::Consumer(open),
                    error,
                );
            }
            self.disconnect_consumers(cx, sub, None, ConsumerDisconnectReason::Unload);
        }
        transactions::coordinator::begin_drain(self, cx);
        reads::begin_drain(self, cx);
        compaction::cancel(self, cx, "the shard of the topic moved to another core");
    }

    pub(crate) fn has_pending_reads(&self) -> bool {
        !self.reads.is_empty()
    }

    /// Removes the topic from its core's rate and unacked-message limits, and fails its remaining
    /// reads. The topic must have no clients.
    pub(crate) fn leave_core(&mut self, cx: &mut TopicContext<'_>) {
        reads::cancel(self, cx, reads::ReadCancelReason::Moving);
        for sub in self.subs.keys(roles::any) {
            self.release_limits(cx, sub);
        }
        rate::remove(self, cx);
        dedup::cancel_timer(self, cx);
        cx.limits.dispatch.forget_topic(self.key);
    }

    /// Checks the topic's invariants, and returns the consumers' permit accounting and the number
    /// of unacknowledged messages. The error describes an inconsistency or, unless `busy`, a
    /// subscription that is stalled for no reason.
    pub(crate) fn audit(
        &self,
        limits: &PerCoreLimiters,
        busy: bool,
    ) -> Result<(Vec<ConsumerPermitStats>, u64), String> {
        footprint::audit(self)?;
        let (mut accounts, mut unacked) = (Vec::new(), 0);
        for sub in self.subs.values(roles::any) {
            let wrong = |error: &str| format!("{} of {}: {error}", sub.name, self.name);
            sub.audit(&self.state).map_err(|error| wrong(&error))?;
            if !busy && limits.dispatch.has_lost(sub) {
                return Err(wrong("no rate limiter will release it"));
            }
            if !busy && !self.dirty && sub.could_dispatch(&self.state, self.last_readable()) {
                return Err(wrong(
                    "there are entries and a consumer that can receive them, but nothing is dispatched",
                ));
            }
            unacked += sub.entries.held().unacked();
            accounts.extend(sub.consumers.accounts());
        }
        Ok((accounts, unacked))
    }
}
