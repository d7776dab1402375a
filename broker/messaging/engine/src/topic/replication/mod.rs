//! The source side of geo-replication. A replicator is a subscription that only the broker's
//! replication sender (the pump) may read.

pub(crate) mod cursors;
pub(crate) mod documents;
pub(crate) mod reading;
pub(crate) mod target;

use std::collections::BTreeMap;

use vela_log::Position;

use super::Topic;
use super::consume::cursor;
use crate::admin::ReplicatorStats;
use crate::base::keys::SubscriptionKey;
use crate::base::time::Now;
use crate::message;
use crate::subscription::replicator::{self, Replicator};

fn replicators(topic: &Topic) -> impl Iterator<Item = (SubscriptionKey, &Replicator)> {
    let keys = topic.replicators.iter();
    keys.filter_map(|key| Some((*key, topic.subs[*key].replicator.as_deref()?)))
}

/// Returns the replicators whose target is in the topic's list of replication clusters.
pub(super) fn listed(topic: &Topic) -> impl Iterator<Item = (SubscriptionKey, &Replicator)> {
    replicators(topic).filter(|(_, it)| it.is_listed)
}

fn find(topic: &Topic, cluster: &str) -> Option<SubscriptionKey> {
    listed(topic).find_map(|(key, it)| (*it.cluster == *cluster).then_some(key))
}

/// The clusters to which a topic is replicated.
pub(crate) fn targets(topic: &Topic) -> impl Iterator<Item = &str> {
    listed(topic).map(|(_, it)| &*it.cluster)
}

/// Returns the total number of entries that the target clusters have not confirmed.
pub(crate) fn backlog(topic: &Topic) -> u64 {
    listed(topic)
        .map(|(key, _)| cursor::backlog(topic, key))
        .sum()
}

/// Returns whether a replicator must still read the log to find out if it has entries to send. The
/// topic stays loaded until then.
pub(super) fn is_searching(topic: &Topic) -> bool {
    replicators(topic).any(|(_, it)| it.is_searching())
}

/// Returns the topic's inbound and outbound replication statistics, by cluster.
pub(crate) fn stats(topic: &mut Topic, now: Now) -> BTreeMap<String, ReplicatorStats> {
    let inbound = topic.producers.values_mut().filter_map(|producer| {
        producer.open.replicator?;
        let stats = ReplicatorStats {
            rate_in: producer.inbound.messages.rate(now.ms),
            throughput_in: producer.inbound.bytes.rate(now.ms),
            messages_in: producer.inbound.messages.total(),
            bytes_in: producer.inbound.bytes.total(),
            connection: Some((producer.open.address.clone(), producer.open.asked_ms)),
            outbound: None,
        };
        Some((
            message::ReplicatorDedupMode::source(&producer.name)?.to_owned(),
            stats,
        ))
    });
    let mut all: BTreeMap<_, _> = inbound.collect();
    // Unsent acknowledgments count as one backlog entry, so that a backlog of 0 means consumers can
    // safely switch clusters.
    let has_unsent_acks = super::replicated_subscriptions::by_origin::has_unsent(topic);
    for key in &topic.replicators {
        let sub = &mut topic.subs[*key];
        if let Some((cluster, mut stats)) =
            replicator::stats(sub, &topic.state, topic.confirmed, now)
        {
            stats.backlog = stats.backlog.max(has_unsent_acks.into());
            all.entry(cluster).or_default().outbound = Some(stats);
        }
    }
    all
}

/// The error text for a message id that [belongs to another cluster](is_foreign).
pub(super) const FOREIGN_ID: &str =
    "the message id does not belong to this topic; another cluster may have issued it";

/// Returns whether a message id names a ledger that this replicated topic never had, so that it may
/// be from another cluster. Ids before the oldest ledger are harmless, because they skip no
/// entries.
#[inline]
pub(super) fn is_foreign(topic: &Topic, at: Position) -> bool {
    at.ledger != topic.confirmed.ledger && is_unknown(topic, at)
}

/// Reports that a reader started at, or a consumer cumulatively acknowledged, a message id from
/// another cluster.
#[cold]
pub(super) fn report_foreign(topic: &Topic, cx: &mut super::TopicContext<'_>, subscription: &str) {
    let subject = format_args!("{subscription} of {}", topic.name);
    cx.engine.counters.lapses.report(
        crate::base::lapses::DroppedGuaranteeReason::ForeignIds,
        subject,
        cx.now,
    );
}

#[inline(never)]
fn is_unknown(topic: &Topic, at: Position) -> bool {
    let ledgers = &topic.state.ledgers;
    let oldest = ledgers.ledgers().next().map_or(0, |it| it.id);
    (oldest..Position::LATEST.ledger).contains(&at.ledger)
        && ledgers
            .starting_at(at.ledger)
            .next()
            .is_none_or(|it| it.id != at.ledger)
        && at.entry >= 0
        && (!topic.replicators.is_empty()
            || super::produce::marks::ends(&topic.state).next().is_some())
}
