//! The timer queue of a shard.

use std::collections::BTreeSet;

use vela_log::TopicId;
use vela_log::transactions::TxnId;

use crate::base::keys::{SubscriptionKey, TopicKey};

/// The action of one of a shard's timers. A timer may outlive its topic or subscription, in which
/// case its handles match nothing.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Debug)]
pub(crate) enum ShardTimerAction {
    /// A timer of one topic.
    Topic(TopicKey, TopicTimerAction),
    /// Retry reading the log blocks that could not be read.
    Reread,
    /// Reject the producers and consumers that have waited too long for metadata.
    Openings,
    /// Retry the metadata writes that create partitioned or scalable topics, if their outcome is
    /// unknown.
    Definitions,
    /// Forget the entries that producers can no longer resend.
    AgeSends,
    /// Retry reading data that was found damaged.
    Recheck,
    /// Begin or continue a periodic check of the loaded topics, such as retention or expiry.
    Sweep(PeriodicCheckKind),
    /// Begin or continue a periodic check of the unloaded (idle) topics.
    IdleSweep(PeriodicCheckKind),
    /// Restart a periodic check of the topics from the first topic.
    RestartSweep(PeriodicCheckKind),
    /// Load the unloaded topics that have a replication backlog, starting at this topic id.
    LoadBehind(TopicId),
}

/// A deferred action of a topic.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Debug)]
pub(crate) enum TopicTimerAction {
    /// Resume the connections throttled by the topic's publish rate, which has tokens again.
    PublishRate,
    /// Deduplication forgets producers that have been inactive for too long.
    InactiveProducers,
    /// The new active consumer of a Failover subscription is served.
    Failover(SubscriptionKey),
    /// Delayed messages may be due.
    Delayed(SubscriptionKey),
    /// Retry a subscription that is paused for lack of memory, or free more of the collections that
    /// it no longer needs.
    SubscriptionMemory(SubscriptionKey),
    /// Delete a non-durable subscription whose consumer was closed by a seek, unless the consumer
    /// has reconnected.
    Orphan(SubscriptionKey),
    /// Resume the consumers that were paused while holding a possible poison message: one
    /// redelivered after another consumer lost its connection.
    Trials(SubscriptionKey),
    /// Subscriptions have waited long enough for the rest of their incomplete chunked messages.
    Chunks,
    /// Announce a replicator to the replication sender again, or delete the replicator.
    Replicator(SubscriptionKey),
    /// Check that the metadata correctly records whether a subscription has fully consumed
    /// (drained) this sealed segment of a scalable topic.
    Mark(SubscriptionKey),
    /// Check whether a sealed segment of a scalable topic must still hold back the errors for the
    /// SENDs that it has rejected.
    Withheld,
    /// On a transaction coordinator's topic: time out a transaction, or resend its outcome to the
    /// participating topics.
    Transaction(TxnId),
    /// Ask the coordinators for the outcome of transactions that are still open on this topic.
    OpenTransactions,
    /// Ask the coordinators again to abort the transactions whose role has lost a permission.
    RevokedTransactions,
    /// Replicated subscriptions take a snapshot, and send their updates.
    ReplicatedSubscriptions,
}

/// A check that a shard applies to each of its topics at an interval, so that topics need no timers for it.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Debug)]
pub(crate) enum PeriodicCheckKind {
    CompactionThreshold,
    InactiveTopics,
    Retention,
    MessageExpiry,
    BacklogQuota,
    SubscriptionExpiry,
}

impl PeriodicCheckKind {
    pub(crate) const ALL: [PeriodicCheckKind; 6] = [
        PeriodicCheckKind::CompactionThreshold,
        PeriodicCheckKind::InactiveTopics,
        PeriodicCheckKind::Retention,
        PeriodicCheckKind::MessageExpiry,
        PeriodicCheckKind::BacklogQuota,
        PeriodicCheckKind::SubscriptionExpiry,
    ];
}

/// Timers by their deadlines, in monotonic milliseconds.
#[derive(Default, Debug)]
pub(crate) struct ShardTimerQueue(BTreeSet<(u64, ShardTimerAction)>);

impl ShardTimerQueue {
    pub(crate) fn set(&mut self, at: u64, timer: ShardTimerAction) {
        self.0.insert((at, timer));
    }

    pub(crate) fn cancel(&mut self, at: u64, timer: ShardTimerAction) {
        self.0.remove(&(at, timer));
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.0.first().map(|(at, _)| *at)
    }

    /// Removes the earliest timer if it is due, and returns it with its deadline.
    pub(crate) fn pop_due(&mut self, now_ms: u64) -> Option<(u64, ShardTimerAction)> {
        self.next_deadline().filter(|at| *at <= now_ms)?;
        self.0.pop_first()
    }
}
