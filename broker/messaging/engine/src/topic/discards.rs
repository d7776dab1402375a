//! The one place where a topic accounts for the messages that it [discards](crate::base::discards).

use std::collections::BTreeMap;

use super::consume::cursor::backlog;
use super::{Topic, TopicContext};
use crate::base::discards::Discard;
use crate::base::keys::SubscriptionKey;
use crate::context::EngineContext;
use crate::subscription::roles;

#[inline]
pub(super) fn count(topic: &mut Topic, cx: &mut EngineContext, reason: Discard, count: u64) {
    if count > 0 {
        topic
            .counters
            .discards
            .get_or_insert_default()
            .add(reason, count);
        cx.counters.discards.add(reason, count);
    }
}

/// Returns the number of backlog entries that the broker must still deliver to a subscription.
/// Always 0 for readers and the compaction subscription.
pub(super) fn owed(topic: &Topic, key: SubscriptionKey) -> u64 {
    let sub = topic
        .subs
        .find(key)
        .filter(|it| roles::with_backlog(it.role));
    sub.map_or(0, |_| backlog(topic, key))
}

/// Runs `change`, and counts the entries that it removes from a subscription's backlog as
/// discarded.
pub(super) fn from_backlog<T>(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    reason: Discard,
    change: impl FnOnce(&mut Topic, &mut TopicContext<'_>) -> T,
) -> T {
    let before = owed(topic, key);
    let outcome = change(topic, cx);
    count(
        topic,
        cx.engine,
        reason,
        before.saturating_sub(owed(topic, key)),
    );
    outcome
}

/// Returns the topic's non-zero discard counts, keyed by the name of the reason.
pub(super) fn by_name(topic: &Topic) -> BTreeMap<String, u64> {
    let counts = topic.counters.discards.iter().flat_map(|it| it.iter());
    counts
        .map(|(reason, count)| (reason.name().to_owned(), count))
        .collect()
}
