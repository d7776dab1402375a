//! Keeps message ids in increasing order for Go consumers on subscriptions with selectors.
//!
//! After a seek to a message id, the Go client silently acknowledges every message with a lower id;
//! after a reconnect, every message below the last one it received. The id of an excerpt (filtered
//! batch) is higher than all plain ids of its ledger. So once a Go consumer has done a seek on a
//! subscription with selectors, Go consumers of such subscriptions also receive whole entries under
//! excerpt-style ids. The topic stores that fact, because the consumer may outlive the broker process.

use vela_log::{Position, TopicState};

use crate::base::client::SubType;
use crate::base::keys::ConsumerKey;
use crate::subscription::Subscription;

pub(crate) fn may_need(sub: &Subscription, consumer: ConsumerKey) -> bool {
    sub.consumers[consumer].skips_lower_ids
        && sub.selection.is_some()
        && sub.sub_type() == SubType::Shared
}

pub(crate) const UNUSABLE_ID: &str = "this message id names a part that selectors have cut out of a batch, and the Go client would skip the messages after it: seek by time";

/// Returns whether, after a seek to `id`, the consumer would discard the entry if it is redelivered
/// under a different id.
pub(crate) fn would_skip(sub: &Subscription, consumer: ConsumerKey, id: Position) -> bool {
    let id = if may_need(sub, consumer) {
        original(id)
    } else {
        id
    };
    sub.consumers[consumer].skips_lower_ids && id.is_excerpt()
}

/// Returns the message id under which this consumer receives the entry that other consumers receive
/// as `id`.
pub(crate) fn for_consumer(
    sub: &Subscription,
    state: &TopicState,
    consumer: ConsumerKey,
    id: Position,
) -> Position {
    let is_needed =
        !id.is_excerpt() && may_need(sub, consumer) && state.attributes.topic().has_ordered_ids;
    if is_needed { id.of_excerpt(0) } else { id }
}

/// Returns the message id under which ordinary consumers receive an entry, given the id that a Go
/// consumer got from [`for_consumer`].
pub(super) fn original(id: Position) -> Position {
    if id.is_excerpt() && id == id.stored().of_excerpt(0) {
        id.stored()
    } else {
        id
    }
}
