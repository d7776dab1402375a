//! Blocks a consumer or subscription that has reached its limit of unacknowledged messages.

use vela_log::Position;

use crate::base::keys::ConsumerKey;
use crate::context::EngineContext;
use crate::subscription::{Subscription, losses};

/// Applies the unacked-message limits after a delivery that leaves the consumer with `unacked`
/// unacknowledged messages.
#[inline(always)]
pub(super) fn block_if_reached(
    sub: &mut Subscription,
    cx: &EngineContext,
    index: ConsumerKey,
    delivered: Position,
    unacked: u64,
    now_ms: u64,
) {
    let limit = sub.max_unacked_per_consumer(cx);
    if (limit > 0 && unacked >= limit) || losses::tries_suspect(sub, index, delivered, now_ms) {
        sub.consumers.block(index);
    }
    let limit = sub.max_unacked_per_subscription(cx);
    if limit > 0 && sub.entries.held().unacked() >= limit {
        sub.blocked = true;
    }
}
