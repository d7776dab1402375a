//! The `replication` member of a topic's stats: inbound and outbound replication per remote
//! cluster.

use crate::answer::LazyJsonValue;
use crate::clock::time;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use vela_engine::admin::ReplicatorStats;
use vela_engine::admin::replication::{OutboundReplicationStats, ReplicatorState};

/// Replicator stats by remote cluster name.
type ReplicatorStatsByCluster = BTreeMap<String, ReplicatorStats>;

pub(super) fn json(all: &ReplicatorStatsByCluster, persistent: bool) -> LazyJsonValue<'_> {
    LazyJsonValue::object(
        all.iter()
            .map(move |(cluster, stats)| (cluster.clone(), of_cluster(stats, persistent))),
    )
}

/// Converts one remote cluster's replication stats to JSON. A cluster that only replicates to this
/// cluster gets no outbound fields, because `"connected": false` would look like a failure.
fn of_cluster(stats: &ReplicatorStats, persistent: bool) -> Value {
    let mut fields = vec![
        ("msgRateIn", json!(stats.rate_in)),
        ("msgThroughputIn", json!(stats.throughput_in)),
        ("msgInCount", json!(stats.messages_in)),
        ("bytesInCount", json!(stats.bytes_in)),
    ];
    if let Some((address, since_ms)) = &stats.connection {
        fields.push(("inboundConnection", json!(format!("/{address}"))));
        fields.push(("inboundConnectedSince", json!(time(*since_ms))));
    }
    if let Some(out) = &stats.outbound {
        fields.extend([
            ("connected", json!(out.connected)),
            ("replicationBacklog", json!(out.backlog)),
            ("replicationDelayInSeconds", json!(out.delay_ms / 1000)),
            ("msgRateOut", json!(out.rate_out)),
            ("msgThroughputOut", json!(out.throughput_out)),
            ("msgOutCount", json!(out.messages_out)),
            ("bytesOutCount", json!(out.bytes_out)),
            ("msgRateExpired", json!(out.expire_rate)),
            ("msgExpiredCount", json!(out.expired)),
        ]);
        if let Some(ReplicatorState::Connected { address }) = &out.state {
            fields.push(("outboundConnection", json!(address)));
            fields.push(("outboundConnectedSince", json!(time(out.since_ms))));
        }
        if !persistent {
            fields.push(("msgDropRate", json!(out.drop_rate)));
        }
    }
    Value::from_iter(fields)
}

/// Adds a partition's replicator stats to the totals of its partitioned topic.
pub(super) fn add(sum: &mut ReplicatorStatsByCluster, partition: &ReplicatorStatsByCluster) {
    for (cluster, stats) in partition {
        let sum = sum.entry(cluster.clone()).or_default();
        sum.rate_in += stats.rate_in;
        sum.throughput_in += stats.throughput_in;
        sum.messages_in += stats.messages_in;
        sum.bytes_in += stats.bytes_in;
        let Some(out) = &stats.outbound else {
            continue;
        };
        let sum = sum
            .outbound
            .get_or_insert_with(|| OutboundReplicationStats {
                connected: true,
                ..OutboundReplicationStats::default()
            });
        sum.connected &= out.connected;
        sum.backlog += out.backlog;
        sum.delay_ms = sum.delay_ms.max(out.delay_ms);
        sum.rate_out += out.rate_out;
        sum.throughput_out += out.throughput_out;
        sum.messages_out += out.messages_out;
        sum.bytes_out += out.bytes_out;
        sum.expire_rate += out.expire_rate;
        sum.expired += out.expired;
        sum.drop_rate += out.drop_rate;
    }
}
