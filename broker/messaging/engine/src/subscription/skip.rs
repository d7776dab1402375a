//! Acknowledgments by id that come from the admin API. No consumer is needed, and those that are connected stay.

use super::entries::Released;
use super::{Subscription, TopicLogView, memory};
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::{AckedId, StaticServerError};

/// Acknowledges readable entries, or parts of them, for an admin request. Returns an error if there
/// was no memory to record all acknowledgments.
pub(crate) fn acknowledge(
    sub: &mut Subscription,
    cx: &EngineContext,
    log: &mut TopicLogView<'_>,
    mut ids: Vec<AckedId>,
    now: Now,
) -> Option<StaticServerError> {
    let refusal = memory::screen(sub, log.state, &cx.account, &mut ids);
    let before = sub.mark_delete(log.state);
    let oldest = log.state.ledgers.next(before);
    if ids.iter().any(|id| Some(id.position) == oldest) {
        sub.keep_view(log);
    }
    let mut applied = Vec::with_capacity(ids.len());
    for id in &ids {
        let id = vela_log::AckedId {
            position: id.position,
            ack_set: id.ack_set.as_slice().into(),
            batch_size: None,
        };
        let outcome = sub.apply(log, &id);
        sub.release_acked(log, id.position, outcome, &mut Released::default());
        applied.push(id);
    }
    if let Some(cursor) = sub.cursor {
        log.commits.append_acks(log.state.id, cursor, &applied);
    }
    if sub.mark_delete(log.state) > before {
        sub.release_passed(log, now);
    }
    sub.unblock(cx, None);
    refusal
}
