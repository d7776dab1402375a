//! Pulsar's TTL: messages that are too old count as acknowledged, on every durable subscription of a persistent topic.
//! It is set by `ttlDurationDefaultInSeconds`, a namespace's `message_ttl_in_seconds` or a topic's `messageTTLInSeconds`.

use super::quota::slowest_subscription;
use crate::base::discards::Discard;
use crate::base::timers::{PeriodicCheckKind, ShardTimerAction};
use crate::topic::consume::cursor;
use crate::topic::reads::{self, BacklogAgeSearchState, PendingReadRequest, PendingReadStatus};
use crate::topic::{Topic, TopicContext};

fn is_search(read: &PendingReadRequest) -> bool {
    matches!(read, PendingReadRequest::Ttl(..))
}

/// Restarts the expiry check immediately after the TTL has changed, as Pulsar does.
pub(crate) fn restart(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    topic.reads.retain(|read| !is_search(read));
    match super::pause(PeriodicCheckKind::MessageExpiry, cx.limits) {
        None => begin(topic, cx),
        Some(_) => cx.timers.set(
            cx.now.ms,
            ShardTimerAction::RestartSweep(PeriodicCheckKind::MessageExpiry),
        ),
    }
}

/// Begins to search for the first message that has not expired, if the topic has a TTL and a backlog.
pub(super) fn begin(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    let ttl_ms = u64::from(cx.engine.policies(&topic.name).ttl_seconds) * 1000;
    if ttl_ms > 0
        && !topic.reads.iter().any(is_search)
        && let Some((_, from)) = slowest_subscription(topic)
    {
        let search =
            BacklogAgeSearchState::new(topic, cx, from, cx.now.wall_ms.saturating_sub(ttl_ms));
        let job = cx.limits.expiry_searches.begin();
        reads::push(topic, cx, PendingReadRequest::Ttl(search, job));
    }
}

/// Continues the search for expired entries, and expires them when the search completes.
pub(crate) fn poll(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    search: &mut BacklogAgeSearchState,
) -> PendingReadStatus {
    // Abandon the search if a cursor was moved back meanwhile: its backlog now has entries that the
    // search has not seen.
    if topic.deleting || slowest_subscription(topic).is_none_or(|(_, from)| from < search.from) {
        return PendingReadStatus::Done;
    }
    let progress = search.poll(topic, cx);
    if let (PendingReadStatus::Done, Some(to)) = (progress, search.old) {
        search.note_early_expiry(topic, cx);
        let now_ms = cx.now.ms;
        cursor::discard_backlogs(topic, cx, to, Discard::Ttl, |sub, entries| {
            sub.expired.add(entries, now_ms)
        });
    }
    progress
}
