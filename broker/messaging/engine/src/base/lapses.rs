//! Lapses: cases where reaching a resource limit drops a guarantee, instead of throttling or
//! rejecting a client.
//!
//! Every lapse is counted, and a core logs at most one line per minute for each cause.
//! `docs/internals/bounds.md` lists the causes.

use std::fmt::Arguments;

use crate::base::time::Now;

/// The least time between two log lines about the same kind of dropped guarantee, in milliseconds.
const QUIET_MS: u64 = 60_000;

/// The reason why the broker dropped a guarantee at a resource limit.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
#[non_exhaustive]
pub enum DroppedGuaranteeReason {
    /// Deduplication forgot a producer's sequence ids before the producer's inactivity timeout.
    DeduplicationProducers,
    /// Deduplication cannot track the original producer of a replicated message.
    DeduplicationOrigin,
    /// A client referred to a transaction whose outcome is no longer stored.
    TransactionOutcomes,
    /// A Shared subscription has forgotten which consumer has the first chunks of a message.
    ChunkedMessages,
    /// A connection has forgotten producers that the broker closed a moment ago.
    ClosedProducers,
    /// The subscribe rate limiter forgot a consumer's attempts before the rate's period ended.
    SubscribeRates,
    /// Compaction kept batches whole because it could not unpack them.
    CompactionBatches,
    /// A consumer has acknowledged a message that its client library could not unpack, so the
    /// application never saw it.
    DiscardedMessages,
    /// A client has used a message id from another geo-replicated cluster as a position in this
    /// cluster.
    ForeignIds,
    /// A redelivery was not counted, for lack of memory or disk space.
    RedeliveryCounts,
    /// A replicated entry is older than the history that the topic keeps to deduplicate entries
    /// from its source cluster, and may be stored twice.
    ReplicationHistory,
    /// A topic does not track whether a replicated chunked message arrives whole.
    ReplicatedChunks,
}

impl DroppedGuaranteeReason {
    /// All causes of dropped guarantees.
    pub const ALL: &[DroppedGuaranteeReason] = &[
        DroppedGuaranteeReason::DeduplicationProducers,
        DroppedGuaranteeReason::DeduplicationOrigin,
        DroppedGuaranteeReason::TransactionOutcomes,
        DroppedGuaranteeReason::ChunkedMessages,
        DroppedGuaranteeReason::ClosedProducers,
        DroppedGuaranteeReason::SubscribeRates,
        DroppedGuaranteeReason::CompactionBatches,
        DroppedGuaranteeReason::DiscardedMessages,
        DroppedGuaranteeReason::ForeignIds,
        DroppedGuaranteeReason::RedeliveryCounts,
        DroppedGuaranteeReason::ReplicationHistory,
        DroppedGuaranteeReason::ReplicatedChunks,
    ];

    /// The cause's name in metrics and in the log.
    pub fn name(self) -> &'static str {
        self.texts().0
    }

    fn texts(self) -> (&'static str, &'static str) {
        match self {
            DroppedGuaranteeReason::DeduplicationProducers => (
                "deduplication_producers",
                "deduplication has forgotten a producer, and would store its duplicates: raise brokerDeduplicationMaxNumberOfProducers",
            ),
            DroppedGuaranteeReason::DeduplicationOrigin => (
                "deduplication_origin",
                "a replicated message is not deduplicated: the name of its producer is too long, or not UTF-8",
            ),
            DroppedGuaranteeReason::TransactionOutcomes => (
                "transaction_outcomes",
                "a client has named a transaction whose outcome is forgotten: it may have been committed",
            ),
            DroppedGuaranteeReason::ChunkedMessages => (
                "chunked_messages",
                "too many chunked messages are incomplete: the further chunks of the oldest may go to another consumer",
            ),
            DroppedGuaranteeReason::ClosedProducers => (
                "closed_producers",
                "too many producers of a connection were closed: a late SEND from one of the oldest closes the connection",
            ),
            DroppedGuaranteeReason::SubscribeRates => (
                "subscribe_rates",
                "too many consumers have subscribed: one of them may exceed its subscribeRate",
            ),
            DroppedGuaranteeReason::CompactionBatches => (
                "compaction_batches",
                "compaction keeps all messages of batches that are encrypted, malformed or too large",
            ),
            DroppedGuaranteeReason::ForeignIds => (
                "foreign_ids",
                "a reader or consumer has a position from another region, and its client may ignore all messages: recreate it",
            ),
            DroppedGuaranteeReason::DiscardedMessages => (
                "discarded_messages",
                "a consumer has discarded a message that is too large for it, damaged, or cannot be decrypted",
            ),
            DroppedGuaranteeReason::RedeliveryCounts => (
                "redelivery_counts",
                "a redelivery is not counted, so its message becomes a dead letter later: memory or the disk is full",
            ),
            DroppedGuaranteeReason::ReplicatedChunks => (
                "replicated_chunks",
                "an incomplete replicated message is not tracked: if a consumer discards it, it leaves the backlog of its source too",
            ),
            DroppedGuaranteeReason::ReplicationHistory => (
                "replication_history",
                "a replicated message is stored, but is too old to tell whether it is a duplicate: its source fills a gap, sends from the earliest again, or is a restored copy",
            ),
        }
    }
}

#[derive(Copy, Clone, Default, Debug)]
struct DroppedGuaranteeCounter {
    count: u64,
    quiet_until_ms: u64,
}

impl DroppedGuaranteeCounter {
    /// Counts one occurrence. Returns `true` if it should be logged, which is rate-limited.
    fn add(&mut self, now_ms: u64) -> bool {
        self.count += 1;
        let logs = now_ms >= self.quiet_until_ms;
        if logs {
            self.quiet_until_ms = now_ms + QUIET_MS;
        }
        logs
    }
}

/// Counts, by cause, how often one core has dropped a guarantee at a resource limit since startup.
#[derive(Clone, Default, Debug)]
pub struct DroppedGuaranteeStats([DroppedGuaranteeCounter; DroppedGuaranteeReason::ALL.len()]);

impl DroppedGuaranteeStats {
    /// Returns the number of occurrences of this cause.
    pub fn count(&self, lapse: DroppedGuaranteeReason) -> u64 {
        self.0.get(lapse as usize).map_or(0, |tally| tally.count)
    }

    /// Counts a dropped guarantee, and logs the affected `subject` unless the same cause was logged
    /// recently.
    #[cold]
    pub(crate) fn report(
        &mut self,
        lapse: DroppedGuaranteeReason,
        subject: Arguments<'_>,
        now: Now,
    ) {
        let Some(tally) = self.0.get_mut(lapse as usize) else {
            return vela_base::broken!("{lapse:?} is not among all causes");
        };
        if tally.add(now.ms) {
            // Log the subject as a string so that it is escaped, because it contains client-chosen
            // names.
            let ((cause, text), subject) = (lapse.texts(), subject.to_string());
            tracing::warn!(cause, subject, total = tally.count, "{text}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_lapse_is_counted_and_one_a_minute_is_logged() {
        let mut tally = DroppedGuaranteeCounter::default();
        let logged = [0, 0, 59_999, 60_000, 60_001].map(|ms| tally.add(ms));
        assert_eq!(
            (logged, tally.count),
            ([true, false, false, true, false], 5)
        );
    }
}
