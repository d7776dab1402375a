//! Acknowledges the chunks of messages whose last chunk arrived after their segment of a scalable
//! topic was sealed. No application receives such a message, so nobody would acknowledge its
//! chunks, and ordered consumers would never continue to the child segments.

use vela_log::{LogEntryReadResult, Position, SequentialReadHint};

use super::{PendingReadRequest, PendingReadStatus, READS_PER_ROUND};
use crate::base::chunk;
use crate::base::discards::Discard;
use crate::base::keys::SubscriptionKey;
use crate::subscription::roles;
use crate::topic::{Topic, TopicContext, discards};

pub(super) fn is_sealed(topic: &Topic, cx: &TopicContext<'_>) -> bool {
    topic.terminated && cx.engine.metadata.is_scalable(&topic.name)
}

/// Starts searching a subscription's backlog on a scalable topic's sealed segment for a complete
/// message, unless the last one found is still unacknowledged.
#[cold]
pub(crate) fn review(topic: &mut Topic, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
    if is_sealed(topic, cx)
        && topic.last_readable() == topic.confirmed
        && let Some(sub) = topic.subs.find_mut(key)
        && roles::durable(sub.role)
        && !sub.consumers.is_empty()
        && sub.acks(&topic.state).is_acked(sub.whole_message)
    {
        sub.whole_message = Position::LATEST;
        super::push(
            topic,
            cx,
            PendingReadRequest::CutChunks(key, Position::EARLIEST),
        );
    }
}

/// Continues searching the backlog on a scalable topic's sealed segment from `after`, and
/// acknowledges the backlog if it has only chunks of incomplete messages.
pub(super) fn poll(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    after: &mut Position,
) -> PendingReadStatus {
    let (subs, mut log) = topic.subscriptions(cx.commits);
    // Deleting the subscription, or a seek, ends the search.
    let Some(sub) = subs
        .find_mut(key)
        .filter(|it| it.whole_message == Position::LATEST)
    else {
        return PendingReadStatus::Done;
    };
    let (mut hint, mut progress) = (SequentialReadHint::default(), PendingReadStatus::Waiting);
    for _ in 0..READS_PER_ROUND {
        let Some(at) = sub.acks(log.state).next_unacked(&log.state.ledgers, *after) else {
            let chunks = sub.expire(cx.engine, &mut log, *after, cx.now);
            discards::count(
                topic,
                cx.engine,
                Discard::IncompleteChunks,
                chunks.unwrap_or(0),
            );
            progress = PendingReadStatus::Done;
            break;
        };
        match log.commits.log.read_skipping_lost(log.state, at, &mut hint) {
            LogEntryReadResult::Miss => return PendingReadStatus::Waiting,
            LogEntryReadResult::Entry(data) if chunk::is_inner(&data) => *after = at,
            LogEntryReadResult::Entry(_)
            | LogEntryReadResult::Gone
            | LogEntryReadResult::Corrupt => {
                sub.whole_message = at;
                return PendingReadStatus::Done;
            }
        }
    }
    topic.update_unacked_state(cx, key);
    topic.mark_dirty(cx.dirty);
    progress
}
