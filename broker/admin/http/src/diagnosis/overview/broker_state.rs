//! The parts of the web UI's overview that describe the broker itself rather than a list of topics.

use serde_json::{Value, json};
use vela_engine::admin::diagnosis::DiagnosisQuery;

use super::super::sentences;
use super::ROWS;
use crate::BrokerMetricsSnapshot;

pub(super) fn memory(BrokerMetricsSnapshot { memory, .. }: &BrokerMetricsSnapshot) -> Value {
    json!({
        "budget": memory.budget,
        "holders": Value::from_iter(memory.holders),
        "inboundLimit": memory.limit,
        "throttled": memory.throttled,
    })
}

pub(super) fn cores(sample: &BrokerMetricsSnapshot) -> Value {
    let cores = sample.cores.iter().map(|core| {
        json!({
            "connections": core.connections,
            "topics": core.engine.topics,
            "busyMicros": core.turn_sample.micros.sum(),
            "msgInCounter": core.engine.counters.messages_in,
            "msgOutCounter": core.engine.counters.messages_out,
        })
    });
    cores.collect()
}

/// Returns the connections that have been throttled longest, with their causes, as JSON.
pub(super) fn held(query: &DiagnosisQuery, now_ms: u64) -> Value {
    let connections = query.held.values();
    let holds = connections.flat_map(|each| each.waits.iter().map(move |wait| (each, wait)));
    let mut holds: Vec<_> = holds.collect();
    holds.sort_by_key(|(_, wait)| wait.since_ms / 1000);
    let holds = holds.into_iter().take(ROWS).map(|(connection, wait)| {
        json!({
            "address": connection.peer.to_string(),
            "clientVersion": connection.client_version,
            "cause": sentences::cause(wait),
            "durationMs": now_ms.saturating_sub(wait.since_ms),
        })
    });
    holds.collect()
}
