//! The statistics of a topic, for the admin API.

use std::collections::BTreeMap;

use vela_log::{LogEntryReadResult, Position};

use crate::admin::{
    AdminResponse, ConsumerStats, CursorStats, InternalStats, LedgerStats, ProducerStats,
    SubscriptionStats, TopicStats,
};
use crate::base::time::Now;
use crate::message::AccessMode;
use crate::subscription::consumers::Consumer;
use crate::subscription::sticky::HashSlotAssignmentMode;
use crate::subscription::waiting::UndeliveredEntryCounts;
use crate::subscription::{Subscription, roles};
use crate::topic::lifetime::backlog_size::backlog_size;
use crate::topic::lifetime::offload;
use crate::topic::lifetime::quota;
use crate::topic::reads::{AdminReadRequest, publish_time};
use crate::topic::{
    Topic, TopicContext, compaction, discards, replicated_subscriptions, replication, transactions,
};

fn publisher_stats(topic: &mut Topic, now: Now) -> Vec<ProducerStats> {
    let publishers = topic
        .producers
        .values_mut()
        .filter(|producer| producer.open.replicator.is_none())
        .map(|producer| ProducerStats {
            session: producer.client.session,
            peer: None,
            id: producer.client.id,
            name: producer.name.clone(),
            user_named: producer.open.user_named,
            access_mode: match producer.open.access {
                AccessMode::Shared => "Shared",
                AccessMode::Exclusive => "Exclusive",
                AccessMode::WaitForExclusive => "WaitForExclusive",
                AccessMode::ExclusiveWithFencing => "ExclusiveWithFencing",
            },
            metadata: producer.open.metadata.clone(),
            rate_in: producer.inbound.messages.rate(now.ms),
            throughput_in: producer.inbound.bytes.rate(now.ms),
            drop_rate: producer.dropped.rate(now.ms),
            chunk_rate: producer.inbound.chunks.rate(now.ms),
            connected_ms: producer.open.asked_ms,
        });
    publishers.collect()
}

pub(super) fn of_topic(topic: &mut Topic, cx: &mut TopicContext<'_>) -> TopicStats {
    let now = cx.engine.wall_offset.steady(cx.now);
    let publishers = publisher_stats(topic, now);
    let mut drop_rate = publishers
        .iter()
        .fold(0.0, |sum, each| sum + each.drop_rate);
    let mut subscriptions = BTreeMap::new();
    let persistent = topic.is_persistent();
    for sub in topic.subs.values_mut(roles::visible) {
        let acks = sub.acks(&topic.state);
        let ledgers = &topic.state.ledgers;
        let waiting = UndeliveredEntryCounts::of(sub, &topic.state);
        let mut stats = SubscriptionStats {
            backlog: acks.backlog(ledgers, topic.confirmed),
            backlog_size: backlog_size(acks, ledgers, topic.confirmed),
            ack_ranges: acks.ranges().len() as u64,
            delayed: waiting.delayed,
            in_replay: waiting.queued,
            filtered: sub
                .selection
                .as_ref()
                .map(|it| it.counts())
                .unwrap_or_default(),
            delayed_memory: sub.entries.delayed.memory() as u64,
            durable: sub.cursor.is_some(),
            replicated: replicated_subscriptions::is_replicated(&topic.state, sub),
            properties: sub.properties(&topic.state),
            ..SubscriptionStats::default()
        };
        of_subscription(sub, &topic.state, &mut stats, persistent, now);
        drop_rate += stats.drop_rate;
        subscriptions.insert(sub.name.clone(), stats);
    }
    let (messages_out, bytes_out) = super::metrics::delivered(topic);
    let durable = subscriptions.values().filter(|sub| sub.durable);
    let replicators = replication::stats(topic, now);
    let outbound = replicators.values().filter_map(|it| it.outbound.as_ref());
    let sizes = (durable.map(|sub| sub.backlog_size)).chain(outbound.map(|it| it.backlog_size));
    TopicStats {
        owner: None,
        messages_out,
        bytes_out,
        backlog_size: sizes.max().unwrap_or(0),
        rate_in: topic.counters.inbound.messages.rate(now.ms),
        throughput_in: topic.counters.inbound.bytes.rate(now.ms),
        drop_rate,
        messages_in: topic.counters.inbound.messages.total(),
        bytes_in: topic.counters.inbound.bytes.total(),
        storage_size: topic.state.ledgers.bytes(),
        offloaded_size: offload::offloaded_bytes(topic, &cx.commits.offload),
        rate_limited: topic.counters.rate_limited,
        discarded: discards::by_name(topic),
        quota: quota::stats(topic, now),
        created_ms: topic.state.created_ms,
        last_publish_ms: last_publish_ms(topic, now),
        chunked: topic.counters.inbound.chunks.total() > 0,
        publishers,
        replicators,
        waiting_publishers: topic.access.queue.len() as u64,
        deduplication: topic.limits.is_some_and(|limits| limits.dedup),
        epoch: topic.access.epoch,
        compaction: compaction::stats(topic, now),
        transactions: transactions::report::of_topic(topic).unwrap_or_default(),
        subscriptions,
    }
}

pub(super) fn internal(topic: &Topic, cx: &TopicContext<'_>) -> InternalStats {
    let ledgers = &topic.state.ledgers;
    let listed = ledgers.ledgers().map(|ledger| LedgerStats {
        id: ledger.id,
        first: ledger.trimmed.entries,
        entries: ledger.entries,
        bytes: ledger.kept_bytes(),
        opened_ms: ledger.opened_ms,
        offloaded: cx.commits.offload.has_left(ledger),
    });
    let cursors = topic.subs.iter(roles::any).map(|(_, sub)| {
        let acks = sub.acks(&topic.state);
        let mark_delete = sub.mark_delete(&topic.state);
        let at = sub.read_position().max(mark_delete);
        let after = Position::new(at.ledger, at.entry.saturating_add(1));
        let partials = acks.partials().scan(0, |words, (at, bits)| {
            *words += 5 + bits.len();
            (*words <= CursorStats::PARTIAL_WORDS_MAX).then(|| (at, bits.to_vec()))
        });
        let stats = CursorStats {
            partials: partials.collect(),
            partials_total: acks.partials().len() as u64,
            mark_delete,
            read: ledgers.next(at).unwrap_or(after),
            active: !sub.consumers.is_empty(),
            waiting: sub.waits_for_entries(&topic.state, topic.last_readable()),
            replay: UndeliveredEntryCounts::of(sub, &topic.state).queued > 0,
            consumed: topic
                .visible_entries()
                .saturating_sub(acks.backlog(ledgers, topic.confirmed)),
            // Count up to and including the next read position, as Pulsar does.
            since_first_unacked: ledgers
                .entries_between(mark_delete, sub.read_position())
                .saturating_add(1),
            ranges: acks.ranges().take(CursorStats::RANGES_MAX).collect(),
            ranges_total: acks.ranges().len() as u64,
        };
        (sub.name.clone(), stats)
    });
    let confirmed = Some(topic.confirmed).filter(|at| at.ledger >= 0);
    InternalStats {
        entries_added: topic.counters.entries_added,
        entries: ledgers.entries(),
        bytes: ledgers.bytes(),
        pending: ledgers.entries_between(topic.confirmed, Position::LATEST),
        last_confirmed: match ledgers.current() {
            Some(current) if current.entries == 0 => Some(current.last()),
            _ => confirmed,
        },
        terminated: topic.state.terminated.is_some(),
        ledgers: listed.collect(),
        compacted: topic.view().map(|view| LedgerStats {
            id: view.ledger,
            first: 0,
            entries: view.entries as i64,
            bytes: view.bytes,
            ..LedgerStats::default()
        }),
        cursors: cursors.collect(),
        properties: super::properties::of(&topic.state),
    }
}

/// Fills in a subscription's statistics. As in Pulsar, the active consumer and the key hash ranges
/// are shown only for persistent topics.
fn of_subscription(
    sub: &mut Subscription,
    state: &vela_log::TopicState,
    stats: &mut SubscriptionStats,
    persistent: bool,
    now: Now,
) {
    stats.kind = match sub.consumers.arrivals() {
        0 => "None",
        _ => sub.sub_type().name(),
    };
    let mut keys = sub
        .entries
        .keys()
        .filter(|_| persistent)
        .map(|keys| keys.statistics());
    stats.allow_out_of_order = keys.as_ref().is_some_and(|keys| keys.allow_out_of_order);
    stats.key_shared_mode = keys.as_ref().map(|keys| keys.mode);
    stats.drop_rate = sub.dropped.rate(now.ms);
    stats.expire_rate = sub.expired.rate(now.ms);
    stats.expired_lately = sub.expired.last_window(now.ms);
    stats.expired = sub.expired.total();
    stats.last_expired_ms = sub.expired.last_wall_ms(now);
    stats.last_flow_ms = sub.flowed.last_wall_ms(now);
    stats.last_advanced_ms = sub.advanced.last_wall_ms(now);
    (stats.messages_out, stats.bytes_out) = sub.delivered();
    let consumers: Vec<_> = sub.consumers.iter().map(|(index, _)| index).collect();
    for index in consumers {
        let unacked = sub.unacked_of(state, index);
        let active = sub.dispatcher.is_active(index);
        let consumer = &mut sub.consumers[index];
        let mut each = of_consumer(consumer, unacked, now);
        if let Some(keys) = &mut keys {
            let own = keys.consumers.remove(&index).unwrap_or_default();
            each.key_ranges = Some(own.ranges);
            // Hashes never drain with STICKY ranges or with out-of-order delivery.
            each.drains =
                keys.mode == HashSlotAssignmentMode::AutoSplit.name() && !keys.allow_out_of_order;
            let drains = own.draining.iter();
            each.draining = drains
                .map(|each| (u32::from(each.slot), each.unacked, each.blocked))
                .collect();
            each.drained = own.drained;
        }
        stats.rate_out += each.rate_out;
        stats.throughput_out += each.throughput_out;
        stats.redeliver_rate += each.redeliver_rate;
        stats.ack_rate += each.ack_rate;
        stats.chunk_rate += each.chunk_rate;
        stats.last_consumed_ms = stats.last_consumed_ms.max(each.last_consumed_ms);
        stats.last_acked_ms = stats.last_acked_ms.max(each.last_acked_ms);
        if persistent && active && !sub.dispatcher.tracks_pending() {
            stats.active_consumer = Some(each.name.clone());
        }
        stats.consumers.push(each);
    }
    (stats.unacked, stats.unacked_estimated) = sub.unacked(state);
    stats.blocked = sub.blocked;
    stats.throttle = sub.throttle_stats();
}

fn of_consumer(consumer: &mut Consumer, unacked: u64, now: Now) -> ConsumerStats {
    ConsumerStats {
        peer: None,
        session: consumer.client.session,
        name: consumer.name.clone(),
        metadata: consumer.metadata.clone(),
        rate_out: consumer.sent.rate(now.ms),
        throughput_out: consumer.sent_bytes.rate(now.ms),
        messages_out: consumer.sent.total(),
        bytes_out: consumer.sent_bytes.total(),
        redeliver_rate: consumer.redelivered.rate(now.ms),
        ack_rate: consumer.acked.rate(now.ms),
        chunk_rate: consumer.sent_chunks.rate(now.ms),
        permits: consumer.account().balance(),
        unacked,
        messages_per_entry: match consumer.sent.total() {
            0 => 0,
            _ => consumer.account().average().round() as u64,
        },
        blocked: consumer.is_blocked(),
        connected_ms: consumer.connected_ms,
        first_sent_ms: consumer.sent.first_wall_ms(now),
        last_consumed_ms: consumer.sent.last_wall_ms(now),
        last_acked_ms: consumer.acked.last_wall_ms(now),
        first_flow_ms: consumer.flowed.first_wall_ms(now),
        last_flow_ms: consumer.flowed.last_wall_ms(now),
        key_ranges: None,
        draining: Vec::new(),
        drains: false,
        drained: 0,
    }
}

/// Returns the read request for each backlog's oldest entry, whose publish time the statistics
/// need.
pub(super) fn oldest_entries(topic: &Topic) -> AdminReadRequest {
    let first = topic.subs.values(roles::any).filter_map(|sub| {
        let position = super::metrics::first_of_backlog(sub, &topic.state)?;
        (position <= topic.confirmed).then(|| (sub.name.clone(), (position, None)))
    });
    AdminReadRequest::Stats(first.collect())
}

/// Reads the publish times of the backlogs' oldest entries and returns the statistics, or `None`
/// while a read is pending.
pub(crate) fn with_oldest(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    oldest: &mut BTreeMap<String, (Position, Option<u64>)>,
) -> Option<AdminResponse> {
    for (position, published) in oldest
        .values_mut()
        .filter(|(_, published)| published.is_none())
    {
        *published = Some(match topic.read(cx.commits, *position) {
            LogEntryReadResult::Entry(data) => publish_time(&data).unwrap_or(0),
            LogEntryReadResult::Miss => return None,
            LogEntryReadResult::Gone | LogEntryReadResult::Corrupt => 0,
        });
    }
    let mut stats = of_topic(topic, cx);
    for (name, subscription) in &mut stats.subscriptions {
        let published = oldest.get(name).and_then(|(_, published)| *published);
        subscription.oldest_ms = published.map_or(-1, |at| i64::try_from(at).unwrap_or(i64::MAX));
    }
    Some(AdminResponse::Stats(Box::new(stats)))
}

/// Returns the time of the last publish in milliseconds since the Unix epoch, or 0 if it is unknown.
fn last_publish_ms(topic: &Topic, now: Now) -> u64 {
    match topic.counters.inbound.messages.last_wall_ms(now) {
        0 if topic.state.ledgers.bytes() > 0 => topic.counters.stored_publish_ms,
        at => at,
    }
}
