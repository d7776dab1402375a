//! Which entries readers retain. Unlike a durable subscription, a reader has no delivery guarantee:
//! its unread entries are kept only within the topic's retention, TTL and evicting quotas, and
//! while the disk has space.
//!
//! A reader whose unread entries are deleted is not disturbed. It keeps its permits, and dispatch
//! continues at the first remaining entry.

use vela_log::Position;

use super::quota;
use super::retention::{WORTH_FREEING, last_beyond};
use crate::admin::BacklogQuotaKind;
use crate::commit::CommitLog;
use crate::commit::full_disk::PATIENCE_MS;
use crate::metadata::Retention;
use crate::subscription::{Subscription, roles};
use crate::time::Now;
use crate::topic::Topic;

/// Returns the topic's non-durable subscriptions.
pub(crate) fn of(topic: &Topic) -> impl Iterator<Item = &Subscription> {
    topic.subs.values(roles::readers)
}

/// Returns the strictest of the topic's retention, TTL and evicting quotas. The default retention,
/// which keeps nothing, imposes no limit.
fn limits(topic: &Topic) -> Retention {
    let retention = topic.retention.filter(|it| it.keeps(0, 0));
    let ttl = topic
        .limits
        .map(|it| u64::from(it.ttl_seconds))
        .filter(|it| *it > 0);
    let seconds = ttl
        .into_iter()
        .chain(quota::evicts_at(topic, BacklogQuotaKind::Age));
    let times = seconds.map(|it| it.saturating_mul(1000));
    let sizes = quota::evicts_at(topic, BacklogQuotaKind::Size).into_iter();
    Retention {
        time_ms: times.chain(retention.and_then(|it| it.time_ms)).min(),
        bytes: sizes.chain(retention.and_then(|it| it.bytes)).min(),
    }
}

/// Returns the position after which a reader retains entries. If disk space is short
/// (`lacks_room`), only a reader that keeps up with the topic retains any.
fn claim(topic: &Topic, reader: &Subscription, lacks_room: bool, now: Now) -> Option<Position> {
    let ledgers = &topic.state.ledgers;
    if !lacks_room || ledgers.bytes() < WORTH_FREEING {
        return Some(reader.own.mark_delete());
    }
    let is_near = |at: &Position| ledgers.bytes_between(*at, topic.last_readable()) < WORTH_FREEING;
    let has_moved = now.wall_ms < reader.advanced.last_wall_ms(now) + PATIENCE_MS;
    let reads = has_moved || reader.dispatcher.is_ready(&reader.consumers);
    reads.then_some(reader.read).filter(is_near)
}

/// The position up to which no reader keeps the entries.
pub(super) fn passed(topic: &Topic, lacks_room: bool, now: Now) -> Position {
    let claims = of(topic).filter_map(|reader| claim(topic, reader, lacks_room, now));
    claims.min().map_or(Position::LATEST, |slowest| {
        slowest.max(last_beyond(&topic.state.ledgers, limits(topic), now))
    })
}

/// Returns whether a reader with unread entries keeps a scalable topic's segment from being
/// deleted, given that the segment was sealed `age_ms` ago.
pub(crate) fn keeps_segment(
    topic: &Topic,
    reader: &Subscription,
    commits: &CommitLog,
    age_ms: u64,
    now: Now,
) -> bool {
    limits(topic).keeps(age_ms, 0)
        && claim(topic, reader, commits.disk.overtakes_readers(), now).is_some()
}

/// Logs that entries up to `last` are being deleted although a reader has not read them.
pub(crate) fn report_overtaken(topic: &Topic, last: Position) {
    if let Some(slowest) = of(topic).min_by_key(|it| it.read)
        && let entries @ 1.. = topic.state.ledgers.entries_between(slowest.read, last)
    {
        tracing::info!(topic = %topic.name, reader = slowest.name, entries, "a policy or a full disk deletes entries that a reader has not read");
    }
}
