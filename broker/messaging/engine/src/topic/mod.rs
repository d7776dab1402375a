//! One topic: its producers, its subscriptions and its entries in the log.
//!
//! A topic knows no other topic. What it needs of its shard and its core, it is handed as a [`TopicContext`].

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

use std::collections::{BTreeMap, BTreeSet};

use rustc_hash::FxHashMap;
use vela_log::replicators::target_of;
use vela_log::{Position, TopicState};
use vela_proto::ServerError;

use self::clients::Clients;
use self::compaction::{Compaction, view_of};
use self::consume::cursor::Disconnect;
pub(crate) use self::consume::new_dispatcher;
use self::lifetime::quota::TopicQuota;
use self::policies::Limits;
use self::produce::access::{self, Access};
use self::produce::closing::{self, CloseReason};
use self::produce::inactive::InactiveProducers;
use self::produce::rate::{self, TopicRate};
use self::produce::{Producer, dedup, terminate};
use self::reads::{Markers, PendingRead};
use crate::admin::Totals;
use crate::commit::{Checkpointed, CommitLog};
use crate::compaction::View;
use crate::context::Context;
use crate::discards::{Discard, Discards};
use crate::keys::{GroupKey, ProducerKey, SubscriptionKey, Table, TopicKey};
use crate::limits::CoreLimits;
use crate::metadata::Retention;
use crate::meter::{Traffic, WriteMeter};
use crate::name::{Domain, TopicName};
use crate::subscription::consumers::ConsumerAccount;
use crate::subscription::delayed::bookmark;
use crate::subscription::replicator::Replicator;
use crate::subscription::roles::{self, SubscriptionTable};
use crate::subscription::{Log, Subscription};
use crate::time::Now;
use crate::timers::{Timer, Timers, TopicTimer};

/// What a topic uses of its shard and its core while it handles an event.
pub(crate) struct TopicContext<'a> {
    /// Settings, metadata, mail and effects.
    pub(crate) engine: &'a mut Context,
    pub(crate) limits: &'a mut CoreLimits,
    pub(crate) commits: &'a mut CommitLog,
    pub(crate) clients: &'a mut Clients,
    pub(crate) timers: &'a mut Timers,
    /// The topics of the shard to poll before the turn ends.
    pub(crate) dirty: &'a mut Vec<TopicKey>,
    pub(crate) now: Now,
}

pub(crate) struct Topic {
    pub(crate) name: TopicName,
    pub(crate) key: TopicKey,
    /// What the log says about it: ledgers, cursors, sequence ids, properties.
    pub(crate) state: Checkpointed,
    /// The last committed entry: consumers see the topic up to here at most. While there is none, it is `ledger:-1` of the
    /// oldest ledger, as a restart finds it, or [`Position::EARLIEST`] without ledgers.
    confirmed: Position,
    /// It is in the shard's list of topics to poll.
    dirty: bool,
    /// Its metadata is being deleted: no client may join it, and nothing may change it.
    pub(crate) deleting: bool,
    /// It is being torn down, and writes nothing to the log any more.
    deleted: bool,

    producers: Table<ProducerKey, Producer>,
    producer_names: FxHashMap<String, ProducerKey>,
    access: Access,
    inactive_producers: InactiveProducers,
    /// Its termination is committed.
    terminated: bool,
    /// It is terminated, or has migrated to another cluster.
    has_ended: bool,

    subs: SubscriptionTable,
    sub_names: BTreeMap<String, SubscriptionKey>,
    /// The subscriptions that are replicators.
    replicators: Vec<SubscriptionKey>,
    /// Subscriptions whose consumers were sent REACHED_END_OF_TOPIC.
    end_announced: BTreeSet<SubscriptionKey>,

    /// Requests and checks that wait for a block to be read from disk.
    reads: Vec<PendingRead>,
    markers: Option<Box<Markers>>,
    compaction: Option<Box<Compaction>>,
    transactions: Option<Box<transactions::Live>>,
    replicated_subscriptions: Option<Box<replicated_subscriptions::Controller>>,

    /// `None` until settings and policies were first applied.
    limits: Option<Limits>,
    retention: Option<Retention>,
    quota: Option<Box<TopicQuota>>,
    /// Its publish rate, if it has one or had one.
    rate: Option<Box<TopicRate>>,
    group: Option<GroupKey>,
    /// One of its dispatch rates is relative to the publish rate.
    has_relative_rate: bool,
    /// It had entries when it was loaded: time alone removes none while an upgrade's grace period runs.
    in_grace: bool,
    /// Since when checks have found it unused, monotonic milliseconds.
    pub(crate) unused_since: Option<u64>,
    /// The ledger before which the last request wants all offloaded.
    offload_before: Option<i64>,
    pub(crate) residence: residence::Residence,

    footprint: footprint::Footprint,
    counters: Counters,
    /// Recently stored entries, by size and latency.
    writes: Option<Box<WriteMeter>>,
}

/// What a topic has counted since it was loaded. An unload resets it.
#[derive(Default)]
struct Counters {
    inbound: Traffic,
    entries_added: u64,
    /// Messages and bytes delivered to subscriptions that were deleted since.
    delivered_to_deleted: (u64, u64),
    /// Times that its publish rate has held a connection.
    rate_limited: u64,
    /// When delayed messages last expired for their wait, on the wall clock.
    expired_early_ms: Option<u64>,
    discards: Option<Box<Discards>>,
    /// The part of these counters that the totals of its namespace include.
    reported: Totals,
}

impl Topic {
    pub(crate) fn new(name: TopicName, state: TopicState, key: TopicKey) -> Self {
        let (mut subs, mut sub_names) = (SubscriptionTable::default(), BTreeMap::new());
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
            deleting: false,
            deleted: false,
            producers: Table::default(),
            producer_names: FxHashMap::default(),
            access: Access::new(&state),
            inactive_producers: InactiveProducers::default(),
            terminated: state.terminated.is_some(),
            has_ended: state.terminated.is_some(),
            subs,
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
            quota: None,
            rate: None,
            group: None,
            has_relative_rate: false,
            in_grace: state.ledgers.entries() > 0,
            unused_since: None,
            offload_before: None,
            residence: residence::Residence::default(),
            footprint: footprint::Footprint::default(),
            counters: Counters::default(),
            writes: None,
            state: match name.domain() {
                Domain::Persistent => Checkpointed::new(state),
                Domain::NonPersistent => Checkpointed::unlogged(state),
            },
            name,
        }
    }

    #[inline]
    pub(crate) fn is_persistent(&self) -> bool {
        self.name.domain() == Domain::Persistent
    }

    /// Without replicators.
    pub(crate) fn subscription_count(&self) -> usize {
        self.subs.len() - self.replicators.len()
    }

    /// Connected producers and consumers, without the pump.
    pub(crate) fn client_counts(&self) -> (usize, usize) {
        let subs = self.subs.values(roles::visible);
        let consumers = subs.map(|sub| sub.consumers.len());
        (self.producers.len(), consumers.sum())
    }

    /// Why no client may join the topic or change it, if it is being deleted. The client tries again, as with Pulsar.
    pub(crate) fn deletion_refusal(&self) -> Option<String> {
        (self.deleting || self.deleted)
            .then(|| format!("Topic {} is being deleted; try again", self.name))
    }

    /// The last entry that consumers may get: the confirmed one, or the one before the first of an open transaction.
    #[inline]
    fn readable(&self) -> Position {
        let first_open = self
            .state
            .transactions
            .as_ref()
            .and_then(|it| it.participant.first_open());
        first_open.map_or(self.confirmed, |(first, _)| {
            first.before().min(self.confirmed)
        })
    }

    /// The compacted view, if it has one.
    fn view(&self) -> Option<&View> {
        view_of(&self.compaction)
    }

    /// The topic's subscriptions, and its log as they see it.
    #[inline]
    fn subscriptions<'a>(
        &'a mut self,
        commits: &'a mut CommitLog,
    ) -> (&'a mut SubscriptionTable, Log<'a>) {
        let log = Log {
            confirmed: self.readable(),
            state: self.state.change(&mut commits.checkpoint),
            commits,
            partition: self.name.partition(),
            view: view_of(&self.compaction),
        };
        (&mut self.subs, log)
    }

    /// Has the topic [polled](Self::poll) before the turn ends.
    #[inline]
    pub(crate) fn mark_dirty(&mut self, dirty: &mut Vec<TopicKey>) {
        if !self.dirty {
            self.dirty = true;
            dirty.push(self.key);
        }
    }

    fn timer(&self, timer: TopicTimer) -> Timer {
        Timer::Topic(self.key, timer)
    }

    /// Continues whatever can continue: compaction, pending reads, dispatch.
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
        self.dispatch(cx, |_| true);
        if self.has_ended {
            terminate::announce_ends(self, cx);
        }
    }

    /// A timer that was set for `at` is due.
    pub(crate) fn on_timer(&mut self, cx: &mut TopicContext<'_>, timer: TopicTimer, at: u64) {
        match timer {
            TopicTimer::PublishRate => rate::release_due(self, cx),
            TopicTimer::InactiveProducers => dedup::forget_inactive(self, cx),
            TopicTimer::Failover(sub) => consume::failover::activate(self, cx, sub, at),
            TopicTimer::Delayed(sub) => self.on_delay_timer(cx, sub, at),
            TopicTimer::SubscriptionMemory(sub) => self.on_memory_timer(cx, sub),
            TopicTimer::Transaction(txn) => transactions::coordinator::on_timer(self, cx, txn),
            TopicTimer::OpenTransactions => transactions::participant::check(self, cx),
            TopicTimer::Replicator(sub) => replication::reading::on_timer(self, cx, sub),
            TopicTimer::ReplicatedSubscriptions => replicated_subscriptions::on_timer(self, cx),
            TopicTimer::Mark(sub) => segment::review_mark(self, cx, sub),
            TopicTimer::Withheld => produce::terminate::review_withheld(self, cx),
            TopicTimer::Trials(sub) => self.on_trial_timer(cx, sub),
            TopicTimer::Orphan(sub) => self.on_orphan_timer(cx, sub),
        }
    }

    /// Closes all producers and consumers. With `unload`, non-durable subscriptions wait for their consumers.
    pub(crate) fn close_clients(&mut self, cx: &mut TopicContext<'_>, unload: bool) {
        let text = format!("Topic {} was unloaded or deleted; try again", self.name);
        access::refuse_queued(self, cx, ServerError::ServiceNotReady, &text);
        let (reason, why) = match unload {
            true => (CloseReason::Unloaded, Disconnect::Unload),
            false => (CloseReason::TopicDeleted, Disconnect::End),
        };
        closing::close(self, cx, reason, |_| true);
        for sub in self.subs.keys(roles::any) {
            self.disconnect_consumers(cx, sub, None, why);
        }
    }

    /// Ends all that the topic has under way, before it is deleted. It appends nothing about itself to the log.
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
        reads::cancel(self, cx, reads::Cancelled::Deleted);
        self.leave_core(cx);
    }

    /// The shard begins to leave its core. Whatever could append to the log ends, except SENDs that wait for receipts.
    pub(crate) fn begin_drain(&mut self, cx: &mut TopicContext<'_>) {
        let text = format!("Topic {} is moving; try again", self.name);
        access::refuse_queued(self, cx, ServerError::ServiceNotReady, &text);
        closing::close(self, cx, CloseReason::ShardMoves, |_| true);
        for sub in self.subs.keys(roles::any) {
            for (client, open) in std::mem::take(&mut self.subs[sub].waiting) {
                let error = (ServerError::ServiceNotReady, text.clone());
                cx.clients
                    .refuse(cx.engine, client, &clients::Opening::Consumer(open), error);
            }
            self.disconnect_consumers(cx, sub, None, Disconnect::Unload);
        }
        transactions::coordinator::begin_drain(self, cx);
        reads::begin_drain(self, cx);
        compaction::cancel(self, cx, "the shard of the topic moved to another core");
    }

    pub(crate) fn has_pending_reads(&self) -> bool {
        !self.reads.is_empty()
    }

    /// Removes the topic from the limits of its core, and fails the reads that are left. It has no clients any more.
    pub(crate) fn leave_core(&mut self, cx: &mut TopicContext<'_>) {
        reads::cancel(self, cx, reads::Cancelled::Moving);
        for sub in self.subs.keys(roles::any) {
            self.release_limits(cx, sub);
        }
        rate::remove(self, cx);
        dedup::cancel_timer(self, cx);
        cx.limits.dispatch.forget_topic(self.key);
    }

    /// The accounts of the consumers, and the messages that they hold. An error says what does not add up, or, unless
    /// `busy`, which subscription stands still for no reason.
    pub(crate) fn audit(
        &self,
        limits: &CoreLimits,
        busy: bool,
    ) -> Result<(Vec<ConsumerAccount>, u64), String> {
        footprint::audit(self)?;
        let (mut accounts, mut unacked) = (Vec::new(), 0);
        for sub in self.subs.values(roles::any) {
            let wrong = |error: &str| format!("{} of {}: {error}", sub.name, self.name);
            sub.audit().map_err(|error| wrong(&error))?;
            if !busy && limits.dispatch.has_lost(sub) {
                return Err(wrong("no rate limiter will release it"));
            }
            if !busy && !self.dirty && sub.could_dispatch(&self.state, self.readable()) {
                return Err(wrong(
                    "there are entries and a consumer that can receive them, but nothing is dispatched",
                ));
            }
            unacked += sub.pending_acks.unacked();
            accounts.extend(sub.consumers.accounts());
        }
        Ok((accounts, unacked))
    }
}
