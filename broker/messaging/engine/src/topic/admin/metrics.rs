//! Collects a topic's counters and gauges for metrics.

use std::collections::BTreeMap;
use std::ops::Bound;

use vela_log::{LogEntryReadResult, Position, SequentialReadHint, TopicState};

use crate::admin::{
    MetricValues, ProducerConsumerMetrics, ReplicatorStats, SubscriptionMetrics, TopicMetrics,
    TrafficTotals,
};
use crate::base::keys::{SubscriptionKey, TopicKey};
use crate::base::time::Now;
use crate::commit::CommitLog;
use crate::subscription::consumers::Consumer;
use crate::subscription::waiting::UndeliveredEntryCounts;
use crate::subscription::{Subscription, roles};
use crate::topic::lifetime::backlog_size::backlog_size;
use crate::topic::lifetime::quota;
use crate::topic::reads::publish_time;
use crate::topic::transactions::report;
use crate::topic::{Topic, TopicCounters, compaction, replication};

/// Cost of locating and reading the first entry of a backlog, in units of the work budget for one
/// page of metrics ([`MetricsCollectionWorkBudget`]).
const FINDING: usize = 8;
/// Number of a backlog's ledgers that cost one unit of the work budget for a page of metrics.
const LEDGERS: usize = 8;

/// The remaining work budget for one page of metrics. A topic, a subscription and a client each
/// cost one unit.
pub(crate) struct MetricsCollectionWorkBudget {
    pub(crate) left: usize,
    /// The number of log blocks that may still be read to determine backlog ages.
    pub(crate) reads: usize,
    /// The subscriptions for which a log block was requested to determine the backlog age.
    pub(crate) requested: Vec<(TopicKey, SubscriptionKey)>,
    /// Whether producers and consumers are listed individually.
    pub(crate) clients: bool,
    pub(crate) now: Now,
}

impl MetricsCollectionWorkBudget {
    fn take(&mut self, units: usize) {
        self.left = self.left.saturating_sub(units);
    }
}

/// Messages and bytes delivered since the topic was loaded, to its present subscriptions and to deleted ones.
pub(super) fn delivered(topic: &Topic) -> (u64, u64) {
    let subs = topic.subs.values(roles::any).map(Subscription::delivered);
    subs.fold(topic.counters.delivered_to_deleted, |sum, each| {
        (sum.0 + each.0, sum.1 + each.1)
    })
}

/// Returns the topic's traffic since the last call, for its namespace's totals.
pub(crate) fn take_traffic(topic: &mut Topic, now: Now) -> TrafficTotals {
    let (messages_out, bytes_out) = delivered(topic);
    let totals = TrafficTotals {
        messages_in: topic.counters.inbound.messages.total(),
        bytes_in: topic.counters.inbound.bytes.total(),
        messages_out,
        bytes_out,
        evictions: quota::stats(topic, now).evictions,
    };
    totals.since(std::mem::replace(&mut topic.counters.reported, totals))
}

/// Resets the topic's counters, as an unload does. The topic must have no clients, and its traffic
/// must have just been collected.
pub(crate) fn reset(topic: &mut Topic, now: Now) {
    topic.counters = TopicCounters::default();
    report::reset(topic);
    for sub in topic.subs.values_mut(roles::any) {
        sub.sent_to_departed = (0, 0);
        (sub.flowed, sub.advanced, sub.expired) = Default::default();
    }
    // The count of backlog quota evictions is not reset, so mark it as already reported.
    take_traffic(topic, now);
}

/// Records the age of a backlog from entries that were just read, because a busy cache may drop
/// them before the next metrics scrape. Adds the backlog's first entry to `used`, or returns
/// `false` if it was not among them.
pub(crate) fn note_age(
    topic: &mut Topic,
    commits: &mut CommitLog,
    key: SubscriptionKey,
    used: &mut Vec<Position>,
) -> bool {
    if let Some(sub) = topic.subs.find_mut(key)
        && let Some(first) = first_of_backlog(sub, &topic.state)
    {
        if !commits
            .log
            .has_cached(&topic.state.ledgers, topic.state.id, first)
        {
            return false;
        }
        read_oldest(sub, first, &topic.state, commits);
        used.push(first);
    }
    true
}

/// Returns a topic's metrics, with the subscriptions from `from` on, and the first subscription
/// that did not fit into the page's work budget.
pub(crate) fn of_topic(
    topic: &mut Topic,
    commits: &mut CommitLog,
    from: Option<&str>,
    budget: &mut MetricsCollectionWorkBudget,
) -> (TopicMetrics, Option<String>) {
    let now = budget.now;
    let mut metrics = TopicMetrics {
        name: topic.name.clone(),
        segment: None,
        own: None,
        entries_in: topic.counters.entries_added,
        messages_in: topic.counters.inbound.messages.total(),
        producers: Vec::new(),
        subscriptions: Vec::with_capacity(topic.subs.len().min(budget.left)),
    };
    if from.is_none() {
        let own = metrics.own.insert(own_metrics(topic, now));
        budget.take(1 + own.replication.len());
        if budget.clients {
            budget.take(topic.producers.len());
            let producers = topic.producers.values_mut();
            let producers = producers.filter(|producer| producer.open.replicator.is_none());
            let producers = producers.map(|producer| ProducerConsumerMetrics {
                name: producer.name.clone(),
                id: producer.client.id,
                values: MetricValues {
                    rate_in: producer.inbound.messages.rate(now.ms),
                    throughput_in: producer.inbound.bytes.rate(now.ms),
                    ..MetricValues::default()
                },
            });
            metrics.producers = producers.collect();
        }
    }
    let non_persistent = !topic.is_persistent();
    let start = from.map_or(Bound::Unbounded, Bound::Included);
    for (name, key) in topic.sub_names.range::<str, _>((start, Bound::Unbounded)) {
        if budget.left == 0 {
            return (metrics, Some(name.clone()));
        }
        let sub = &mut topic.subs[*key];
        if !roles::visible(sub.role) {
            budget.take(topic.state.ledgers.ledgers().len() / LEDGERS);
            continue;
        }
        let mut each = of_subscription(sub, &topic.state, topic.confirmed, budget);
        if non_persistent {
            each.values.read_rate = 0.0;
        }
        if each.values.backlog > 0 && sub.cursor.is_some() {
            let keys = (topic.key, *key);
            each.values.oldest_ms = published_ms(sub, keys, &topic.state, commits, budget);
        }
        each.values.transactional_acks = report::of_subscription(topic, *key).map(Box::new);
        metrics.subscriptions.push(each);
    }
    (metrics, None)
}

fn own_metrics(topic: &mut Topic, now: Now) -> MetricValues {
    let replication: BTreeMap<_, _> = replication::stats(topic, now)
        .into_iter()
        .map(|(cluster, stats)| (cluster, of_replicator(stats, now)))
        .collect();
    let backlog_size = replication.values().map(|it| it.backlog_size).max();
    MetricValues {
        topics: 1,
        backlog_size: backlog_size.unwrap_or(0),
        replication,
        compaction: compaction::stats(topic, now),
        transactions: report::of_topic(topic).map(Box::new),
        coordinator: report::of_coordinator(topic, now),
        producers: topic.publishers() as u64,
        messages_in: topic.counters.inbound.messages.total(),
        bytes_in: topic.counters.inbound.bytes.total(),
        messages_out: topic.counters.delivered_to_deleted.0,
        bytes_out: topic.counters.delivered_to_deleted.1,
        rate_in: topic.counters.inbound.messages.rate(now.ms),
        throughput_in: topic.counters.inbound.bytes.rate(now.ms),
        storage_size: topic.state.ledgers.bytes(),
        rate_limited: topic.counters.rate_limited,
        quota: topic
            .quota
            .is_some()
            .then(|| Box::new(quota::stats(topic, now))),
        writes: topic
            .writes
            .as_mut()
            .map(|meter| Box::new(meter.last(now.ms))),
        ..MetricValues::default()
    }
}

fn of_replicator(stats: ReplicatorStats, now: Now) -> MetricValues {
    let inbound = MetricValues {
        rate_in: stats.rate_in,
        throughput_in: stats.throughput_in,
        ..MetricValues::default()
    };
    let Some(out) = stats.outbound else {
        return inbound;
    };
    MetricValues {
        replicators: 1,
        disconnected: (!out.connected).into(),
        rate_out: out.rate_out,
        throughput_out: out.throughput_out,
        expire_rate: out.expire_rate,
        backlog: out.backlog,
        backlog_size: out.backlog_size,
        oldest_ms: match out.delay_ms {
            0 => 0,
            delay => now.wall_ms.saturating_sub(delay),
        },
        ..inbound
    }
}

fn of_subscription(
    sub: &mut Subscription,
    state: &TopicState,
    confirmed: Position,
    budget: &mut MetricsCollectionWorkBudget,
) -> SubscriptionMetrics {
    let now = budget.now;
    let ledgers = &state.ledgers;
    budget.take(1 + ledgers.ledgers().len() / LEDGERS + sub.consumers.len());
    let acks = sub.acks(state);
    let backlog = acks.backlog(ledgers, confirmed);
    let backlog_span = match backlog {
        0 => 0,
        _ => ledgers.entries_between(acks.mark_delete(), Position::LATEST),
    };
    // A reader has no durable cursor and retains no storage.
    let backlog_size = sub
        .cursor
        .map_or(0, |_| backlog_size(acks, ledgers, confirmed));
    let waiting = UndeliveredEntryCounts::of(sub, state);
    let mut metrics = MetricValues {
        subscriptions: 1,
        consumers: sub.consumers.len() as u64,
        messages_out: sub.sent_to_departed.0,
        bytes_out: sub.sent_to_departed.1,
        expire_rate: sub.expired.rate(now.ms),
        drop_rate: sub.dropped.rate(now.ms),
        expired: sub.expired.total(),
        backlog,
        backlog_size,
        delayed: waiting.delayed,
        delayed_memory: sub.entries.delayed.memory() as u64,
        in_replay: waiting.queued,
        last_expired_ms: sub.expired.last_wall_ms(now),
        last_flow_ms: sub.flowed.last_wall_ms(now),
        last_advanced_ms: sub.advanced.last_wall_ms(now),
        ..MetricValues::default()
    };
    let mut consumers = Vec::new();
    let keys: Vec<_> = sub.consumers.iter().map(|(key, _)| key).collect();
    for key in keys {
        let unacked = sub.unacked_of(state, key);
        let consumer = &mut sub.consumers[key];
        let each = of_consumer(consumer, unacked, now);
        metrics.add(&each);
        if budget.clients {
            consumers.push(ProducerConsumerMetrics {
                name: consumer.name.clone(),
                id: consumer.client.id,
                values: each,
            });
        }
    }
    (metrics.unacked, metrics.unacked_estimated) = sub.unacked(state);
    metrics.blocked = sub.blocked.into();
    metrics.throttle = sub
        .throttle
        .is_some()
        .then(|| Box::new(sub.throttle_stats()));
    SubscriptionMetrics {
        name: sub.name.clone(),
        values: metrics,
        backlog_span,
        consumers,
    }
}

/// When the first entry of a backlog was published, milliseconds since the Unix epoch; 0 if that is not known yet. An
/// entry that is not in memory is read for the next scrape.
fn published_ms(
    sub: &mut Subscription,
    (topic, key): (TopicKey, SubscriptionKey),
    state: &TopicState,
    commits: &mut CommitLog,
    budget: &mut MetricsCollectionWorkBudget,
) -> u64 {
    let Some(first) = first_of_backlog(sub, state) else {
        return 0;
    };
    if sub.oldest.0 == first {
        return sub.oldest.1;
    }
    budget.take(1);
    if !commits.log.has_cached(&state.ledgers, state.id, first) {
        if budget.reads == 0 {
            return 0;
        }
        budget.reads -= 1;
        budget.requested.push((topic, key));
    }
    budget.take(FINDING);
    read_oldest(sub, first, state, commits)
}

pub(super) fn first_of_backlog(sub: &Subscription, state: &TopicState) -> Option<Position> {
    let acks = sub.acks(state);
    acks.next_unacked(&state.ledgers, acks.mark_delete())
}

/// Returns the publish time of entry `first` and caches it in the subscription, or returns 0 if its
/// block must be read first.
fn read_oldest(
    sub: &mut Subscription,
    first: Position,
    state: &TopicState,
    commits: &mut CommitLog,
) -> u64 {
    let hint = &mut SequentialReadHint::default();
    let published = match commits
        .log
        .read_entry(&state.ledgers, state.id, first, hint)
    {
        LogEntryReadResult::Entry(data) => publish_time(&data).unwrap_or(0),
        LogEntryReadResult::Miss => return 0,
        LogEntryReadResult::Gone | LogEntryReadResult::Corrupt => 0,
    };
    sub.oldest = (first, published);
    published
}

fn of_consumer(consumer: &mut Consumer, unacked: u64, now: Now) -> MetricValues {
    MetricValues {
        messages_out: consumer.sent.total(),
        bytes_out: consumer.sent_bytes.total(),
        rate_out: consumer.sent.rate(now.ms),
        throughput_out: consumer.sent_bytes.rate(now.ms),
        read_rate: consumer.sent_bytes.entry_rate(now.ms),
        redeliver_rate: consumer.redelivered.rate(now.ms),
        ack_rate: consumer.acked.rate(now.ms),
        permits: consumer.account().balance(),
        unacked,
        blocked: consumer.is_blocked().into(),
        last_acked_ms: consumer.acked.last_wall_ms(now),
        last_consumed_ms: consumer.sent.last_wall_ms(now),
        ..MetricValues::default()
    }
}
