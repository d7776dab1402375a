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

use super::entries::{PendingAckEntry, PendingAckRequeueReason};
use super::losses::PoisonEntryDetector;
use super::redeliveries::RedeliveryCause;
use super::{Subscription, TopicLogView, redeliveries};
use crate::base::keys::{ConsumerKey, TopicKey};
use crate::base::time::Now;
use crate::commit::catch_up::STRIDE;
use crate::context::EngineContext;

/// Returns the entries whose redelivery a consumer has requested; `None` means all of them. Only
/// the counts of named entries rise, because the consumer may have only prefetched the others.
pub(super) fn request(sub: &mut Subscription, consumer: ConsumerKey, ids: Option<Vec<Position>>) {
    let Some(ids) = ids else {
        (sub.entries).recall(consumer, PendingAckRequeueReason::Requested);
        return step(sub);
    };
    let is_divided = sub.is_divided();
    for id in ids {
        let at = sub.entries.message_of(id.stored());
        if let Some(held) = sub.entries.take_back(at, consumer) {
            sub.uncounted.push(at, RedeliveryCause::Of(consumer));
            acquit(&mut sub.losses, is_divided, at, held);
        }
    }
}

/// Whether dispatch has to wait for [`finish`], because requeuing pending entries, counting
/// redeliveries or reassigning Key_Shared keys is not complete.
#[inline]
pub(crate) fn is_in_progress(sub: &Subscription) -> bool {
    sub.entries.is_recalling() || !sub.uncounted.is_empty()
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

/// Requeues some entries, which is all of them if there are only a few.
pub(super) fn step(sub: &mut Subscription) {
    let is_divided = sub.is_divided();
    (sub.memory).note(usize::from(sub.entries.held().has_recalls()) * STRIDE);
    (sub.entries).recall_some(|at, held| acquit(&mut sub.losses, is_divided, at, held));
}

fn acquit(
    losses: &mut Option<Box<PoisonEntryDetector>>,
    is_divided: bool,
    at: Position,
    held: PendingAckEntry,
) {
    if let Some(losses) = losses {
        losses.acquit(at, held.owner, is_divided && held.open < held.batch);
    }
}
