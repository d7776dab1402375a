//! Aggregates the stats of partitions into the stats of their partitioned topic.

use super::replication;
use vela_engine::admin::{
    BacklogQuotaStats, ConsumerStats, ProducerStats, SubscriptionStats, TopicStats,
};

pub(super) fn sum(all: &[&TopicStats]) -> TopicStats {
    let mut sum = TopicStats {
        created_ms: all.iter().map(|each| each.created_ms).min().unwrap_or(0),
        ..TopicStats::default()
    };
    for each in all {
        sum.rate_in += each.rate_in;
        sum.drop_rate += each.drop_rate;
        sum.throughput_in += each.throughput_in;
        sum.messages_in += each.messages_in;
        sum.bytes_in += each.bytes_in;
        sum.messages_out += each.messages_out;
        sum.bytes_out += each.bytes_out;
        sum.backlog_size += each.backlog_size;
        sum.storage_size += each.storage_size;
        sum.offloaded_size += each.offloaded_size;
        sum.rate_limited += each.rate_limited;
        for (reason, count) in &each.discarded {
            *sum.discarded.entry(reason.clone()).or_default() += count;
        }
        add_quota(&mut sum.quota, &each.quota);
        sum.last_publish_ms = sum.last_publish_ms.max(each.last_publish_ms);
        sum.transactions.add(&each.transactions);
        sum.chunked |= each.chunked;
        sum.waiting_publishers += each.waiting_publishers;
        let mut unnamed = 0;
        for publisher in &each.publishers {
            // Producers with the same name are one partitioned producer. Those whose names the
            // broker generated are matched by their order, as in Pulsar.
            let mut known = sum.publishers.iter_mut();
            let known = if publisher.user_named {
                known.find(|known| known.user_named && known.name == publisher.name)
            } else {
                unnamed += 1;
                known.filter(|known| !known.user_named).nth(unnamed - 1)
            };
            match known {
                Some(known) => {
                    known.rate_in += publisher.rate_in;
                    known.throughput_in += publisher.throughput_in;
                    known.drop_rate += publisher.drop_rate;
                    known.chunk_rate += publisher.chunk_rate;
                }
                None => sum.publishers.push(ProducerStats {
                    id: 0,
                    ..publisher.clone()
                }),
            }
        }
        replication::add(&mut sum.replicators, &each.replicators);
        for (name, sub) in &each.subscriptions {
            add(sum.subscriptions.entry(name.clone()).or_default(), sub);
        }
    }
    sum
}

/// Adds a partition's quota stats to the total. The limits are not summed, because the whole quota
/// applies to each partition separately.
fn add_quota(sum: &mut BacklogQuotaStats, each: &BacklogQuotaStats) {
    sum.add(each);
    (sum.limit_bytes, sum.limit_seconds) = (each.limit_bytes, each.limit_seconds);
    sum.exceeded = sum.exceeded.take().or_else(|| each.exceeded.clone());
    let oldest = sum.oldest.iter().chain(&each.oldest);
    sum.oldest = oldest.min_by_key(|(_, at)| *at).cloned();
}

fn add_consumer(known: &mut ConsumerStats, consumer: &ConsumerStats) {
    known.rate_out += consumer.rate_out;
    known.throughput_out += consumer.throughput_out;
    known.messages_out += consumer.messages_out;
    known.bytes_out += consumer.bytes_out;
    known.redeliver_rate += consumer.redeliver_rate;
    known.ack_rate += consumer.ack_rate;
    known.chunk_rate += consumer.chunk_rate;
    known.permits += consumer.permits;
    known.unacked += consumer.unacked;
    known.blocked |= consumer.blocked;
    known.last_consumed_ms = known.last_consumed_ms.max(consumer.last_consumed_ms);
    known.last_acked_ms = known.last_acked_ms.max(consumer.last_acked_ms);
    known.last_flow_ms = known.last_flow_ms.max(consumer.last_flow_ms);
}

fn add(sum: &mut SubscriptionStats, each: &SubscriptionStats) {
    let first = sum.kind.is_empty();
    if first || sum.kind == "None" {
        sum.kind = each.kind;
    }
    sum.replicated |= each.replicated;
    if first {
        sum.durable = each.durable;
        sum.allow_out_of_order = each.allow_out_of_order;
        sum.key_shared_mode = each.key_shared_mode;
        sum.properties.clone_from(&each.properties);
    }
    sum.rate_out += each.rate_out;
    sum.drop_rate += each.drop_rate;
    sum.throughput_out += each.throughput_out;
    sum.messages_out += each.messages_out;
    sum.bytes_out += each.bytes_out;
    sum.redeliver_rate += each.redeliver_rate;
    sum.ack_rate += each.ack_rate;
    sum.chunk_rate += each.chunk_rate;
    sum.backlog += each.backlog;
    sum.backlog_size += each.backlog_size;
    if each.oldest_ms > 0 && (sum.oldest_ms == 0 || each.oldest_ms < sum.oldest_ms) {
        sum.oldest_ms = each.oldest_ms;
    }
    sum.expire_rate += each.expire_rate;
    sum.expired_lately += each.expired_lately;
    sum.expired += each.expired;
    for (latest, each) in [
        (&mut sum.last_expired_ms, each.last_expired_ms),
        (&mut sum.last_consumed_ms, each.last_consumed_ms),
        (&mut sum.last_acked_ms, each.last_acked_ms),
        (&mut sum.last_flow_ms, each.last_flow_ms),
        (&mut sum.last_advanced_ms, each.last_advanced_ms),
    ] {
        *latest = each.max(*latest);
    }
    sum.delayed += each.delayed;
    sum.delayed_memory += each.delayed_memory;
    sum.filtered += each.filtered;
    sum.in_replay += each.in_replay;
    sum.unacked += each.unacked;
    sum.unacked_estimated += each.unacked_estimated;
    sum.blocked |= each.blocked;
    sum.throttle.add(&each.throttle);
    sum.ack_ranges += each.ack_ranges;
    for consumer in &each.consumers {
        match sum
            .consumers
            .iter_mut()
            .find(|known| known.name == consumer.name)
        {
            Some(known) => add_consumer(known, consumer),
            None => sum.consumers.push(consumer.clone()),
        }
    }
}
