//! After a seek to a message id, the Go client acknowledges unseen every message with a lower id than that one, and after a
//! reconnect than the last one it got. The id of an excerpt is higher than all plain ids of its ledger. So once a Go consumer
//! has sought among selectors, the Go consumers of such subscriptions get whole entries under ids of that form too.

use vela_log::{Position, TopicState};

use crate::client::SubType;
use crate::keys::ConsumerKey;
use crate::subscription::Subscription;

/// The property of a topic that has had such a seek. It has to outlive the broker, as the consumer may.
pub(crate) const PROPERTY: &str = "ordered-ids";

pub(crate) fn may_need(sub: &Subscription, consumer: ConsumerKey) -> bool {
    sub.consumers[consumer].skips_lower_ids
        && sub.selection.is_some()
        && sub.sub_type() == SubType::Shared
}

pub(crate) const UNUSABLE_ID: &str = "this message id names a part that selectors have cut out of a batch, and the Go client would skip the messages after it: seek by time";

/// Whether a consumer would discard the entry of an id that it does not get again.
pub(crate) fn would_skip(sub: &Subscription, consumer: ConsumerKey, id: Position) -> bool {
    let id = if may_need(sub, consumer) {
        original(id)
    } else {
        id
    };
    sub.consumers[consumer].skips_lower_ids && id.is_excerpt()
}

/// The id under which a consumer gets what other consumers would get under `id`.
pub(crate) fn for_consumer(
    sub: &Subscription,
    state: &TopicState,
    consumer: ConsumerKey,
    id: Position,
) -> Position {
    let is_needed =
        !id.is_excerpt() && may_need(sub, consumer) && state.properties.contains_key(PROPERTY);
    if is_needed { id.of_excerpt(0) } else { id }
}

/// The reverse.
pub(super) fn original(id: Position) -> Position {
    if id.is_excerpt() && id == id.stored().of_excerpt(0) {
        id.stored()
    } else {
        id
    }
}
