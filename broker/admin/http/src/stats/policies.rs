//! The stats fields for backlog quotas and dispatch rates. `backlogQuotaExceeded`,
//! `backlogQuotaEvictedEntries` and `dispatchThrottled` are Vela extensions, and are present only
//! while they apply.

use serde_json::{Value, json};
use vela_config::Value as _;
use vela_engine::admin::{BacklogQuotaStats, DispatchThrottleStats};

/// Writes a topic's backlog quota fields. `none` is the value reported for an unset limit.
pub(super) fn quota(stats: &BacklogQuotaStats, none: i64, put: &mut impl FnMut(&str, Value)) {
    let limit = |limit: Option<u64>| limit.map_or(Value::from(none), Value::from);
    put("backlogQuotaLimitSize", limit(stats.limit_bytes));
    put("backlogQuotaLimitTime", limit(stats.limit_seconds));
    if let Some((subscription, _)) = &stats.oldest {
        put(
            "oldestBacklogMessageSubscriptionName",
            subscription.as_str().into(),
        );
    }
    if stats.evicted_entries > 0 {
        put("backlogQuotaEvictedEntries", stats.evicted_entries.into());
    }
    if let Some(exceeded) = &stats.exceeded {
        let exceeded = json!({
            "type": exceeded.kind.name(),
            "policy": exceeded.policy.show(),
            "limit": exceeded.limit,
            "actual": exceeded.actual,
            "subscription": exceeded.subscription,
            "sinceTimestamp": exceeded.since_ms,
        });
        put("backlogQuotaExceeded", exceeded);
    }
}

/// Writes a subscription's dispatch throttling fields.
pub(super) fn throttle(stats: &DispatchThrottleStats, put: &mut impl FnMut(&str, Value)) {
    for (level, events) in ["Subscription", "Topic", "Broker"].iter().zip(stats.events) {
        for (unit, count) in ["Msg", "Bytes"].iter().zip(events) {
            put(
                &format!("dispatchThrottled{unit}EventsBy{level}Limit"),
                count.into(),
            );
        }
    }
    if let Some(held) = stats.held {
        let held = json!({
            "by": held.level.name(),
            "unit": if held.bytes { "bytes" } else { "messages" },
            "limit": held.limit,
            "ratePeriodInSecond": held.period_seconds,
            "sinceTimestamp": held.since_ms,
        });
        put("dispatchThrottled", held);
    }
}
