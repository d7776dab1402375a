//! The timer queue of a shard.

use std::collections::BTreeSet;

use vela_log::TopicId;
use vela_log::transactions::TxnId;

use crate::keys::{SubscriptionKey, TopicKey};

/// What a shard does at a later time. A timer may outlive its topic or subscription: its keys then find nothing.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Debug)]
pub(crate) enum Timer {
    /// A timer of one topic.
    Topic(TopicKey, TopicTimer),
    /// Blocks that could not be read are requested again.
    Reread,
    /// Openings that have waited too long for metadata are refused.
    Openings,
    /// Definitions with an unknown outcome are written again.
    Definitions,
    /// What was found damaged is requested again.
    Recheck,
    /// A periodic check begins or continues.
    Sweep(Check),
    /// The same for the idle topics.
    IdleSweep(Check),
    /// A periodic check begins again with the first topic.
    RestartSweep(Check),
    /// Idle topics whose replicators have a backlog are loaded, from this one on.
    LoadBehind(TopicId),
}

/// What a topic does at a later time.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Debug)]
pub(crate) enum TopicTimer {
    /// The publish rate has tokens for the connections that it holds.
    PublishRate,
    /// Deduplication forgets producers that have been inactive for too long.
    InactiveProducers,
    /// The new active consumer of a Failover subscription is served.
    Failover(SubscriptionKey),
    /// Delayed messages may be due.
    Delayed(SubscriptionKey),
    /// A subscription that is paused for lack of memory asks again, or frees leftovers.
    SubscriptionMemory(SubscriptionKey),
    /// A non-durable subscription is deleted unless its consumer has reconnected.
    Orphan(SubscriptionKey),
    /// Consumers that wait with a suspect of a lost delivery may go on.
    Trials(SubscriptionKey),
    /// A replicator asks for a reader again, or is deleted.
    Replicator(SubscriptionKey),
    /// A sealed segment checks that the metadata says whether a subscription has drained it.
    Mark(SubscriptionKey),
    /// A sealed segment checks whether the errors of SENDs must still wait.
    Withheld,
    /// A transaction of this coordinator times out, or its topics are told the outcome again.
    Transaction(TxnId),
    /// The coordinators of transactions that stay open are asked about them.
    OpenTransactions,
    /// Replicated subscriptions take a snapshot, and send their updates.
    ReplicatedSubscriptions,
}

/// A check that a shard applies to each of its topics at an interval, so that topics need no timers for it.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Debug)]
pub(crate) enum Check {
    CompactionThreshold,
    InactiveTopics,
    Retention,
    MessageExpiry,
    BacklogQuota,
    SubscriptionExpiry,
}

impl Check {
    pub(crate) const ALL: [Check; 6] = [
        Check::CompactionThreshold,
        Check::InactiveTopics,
        Check::Retention,
        Check::MessageExpiry,
        Check::BacklogQuota,
        Check::SubscriptionExpiry,
    ];
}

/// Timers by their deadlines, in monotonic milliseconds.
#[derive(Default, Debug)]
pub(crate) struct Timers(BTreeSet<(u64, Timer)>);

impl Timers {
    pub(crate) fn set(&mut self, at: u64, timer: Timer) {
        self.0.insert((at, timer));
    }

    pub(crate) fn cancel(&mut self, at: u64, timer: Timer) {
        self.0.remove(&(at, timer));
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.0.first().map(|(at, _)| *at)
    }

    /// Removes the earliest timer if it is due, and returns it with its deadline.
    pub(crate) fn pop_due(&mut self, now_ms: u64) -> Option<(u64, Timer)> {
        self.next_deadline().filter(|at| *at <= now_ms)?;
        self.0.pop_first()
    }
}
