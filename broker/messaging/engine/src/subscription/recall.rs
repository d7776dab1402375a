//! Recalls: requeuing all pending entries of a consumer that has left or has requested redelivery.
//!
//! There may be too many entries for one event loop iteration, so they stay in the pending acks and
//! are requeued in steps. The subscription dispatches nothing meanwhile. This keeps redeliveries in
//! order, and ensures that a new consumer that reuses the old consumer's handle has no pending
//! entries that could be mistaken for the old ones.
//!
//! Keys that move between Key_Shared consumers after a join or a leave are handed over in the same
//! steps.

use vela_log::Position;

use super::dispatcher::Dispatcher;
use super::pending_acks::{PendingAckEntry, PendingAckRequeueReason};
use super::redeliveries::RedeliveryCause;
use super::{Subscription, TopicLogView, redeliveries};
use crate::base::keys::{ConsumerKey, TopicKey};
use crate::base::time::Now;
use crate::commit::catch_up::STRIDE;
use crate::context::EngineContext;

/// Starts requeuing all pending entries of a consumer. Completes immediately if there are only a
/// few. No redelivery count rises, because the consumer may have only prefetched any of them.
pub(super) fn begin(sub: &mut Subscription, consumer: ConsumerKey, why: PendingAckRequeueReason) {
    sub.pending_acks.recall(consumer, why);
    step(sub);
}

/// Whether dispatch has to wait for [`finish`], because requeuing pending entries, counting
/// redeliveries or reassigning Key_Shared keys is not complete.
#[inline]
pub(crate) fn is_in_progress(sub: &Subscription) -> bool {
    sub.pending_acks.has_recalls()
        || !sub.uncounted.is_empty()
        || sub.dispatcher.keys().is_some_and(|keys| !keys.is_settled())
}

/// Continues requeuing pending entries within the shard's budget for this event loop iteration.
/// Returns `true` when done; otherwise the topic is polled again in a later iteration.
#[cold]
pub(crate) fn finish(
    sub: &mut Subscription,
    cx: &mut EngineContext,
    log: &mut TopicLogView<'_>,
    topic: TopicKey,
    now: Now,
) -> bool {
    while is_in_progress(sub) {
        if !log.commits.catch_up.admits(topic) {
            return false;
        }
        step(sub);
        redeliveries::count(sub, cx, log, now);
    }
    sub.unblock(cx, None);
    true
}

fn step(sub: &mut Subscription) {
    let Some((consumer, why)) = sub.pending_acks.first_recall() else {
        if let Dispatcher::KeyShared(keys) = &mut sub.dispatcher {
            keys.settle(STRIDE);
        }
        return;
    };
    for (position, held) in sub.pending_acks.take_oldest(consumer, STRIDE) {
        requeue(sub, position, held, why);
    }
    if why == PendingAckRequeueReason::Left {
        sub.dispatcher.forget_drained(consumer);
    }
    sub.memory.note(STRIDE);
}

/// Requeues an entry that its consumer has negatively acknowledged, and counts that failure.
pub(super) fn reject(sub: &mut Subscription, position: Position, held: PendingAckEntry) {
    sub.uncounted
        .push(position, RedeliveryCause::Of(held.owner));
    requeue(sub, position, held, PendingAckRequeueReason::Requested);
}

/// Queues an entry that was taken out of the pending acks.
fn requeue(
    sub: &mut Subscription,
    position: Position,
    held: PendingAckEntry,
    why: PendingAckRequeueReason,
) {
    sub.dispatcher.released(held.owner, held.slot);
    sub.put_back(position, held.slot);
    if why == PendingAckRequeueReason::Requested {
        let is_part =
            held.open < held.batch && sub.selection.as_ref().is_some_and(|it| it.divides());
        sub.losses
            .iter_mut()
            .for_each(|it| it.acquit(position, held.owner, is_part));
    }
}
