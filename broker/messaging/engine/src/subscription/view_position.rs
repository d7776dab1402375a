//! The stored position of a subscription in the compacted view, where that is before its
//! mark-delete position.
//!
//! A TTL, a backlog quota eviction and a skip remove entries from the backlog by moving the cursor.
//! The compacted view is the topic's state, not a backlog: a consumer with `readCompacted` must
//! still get every key that it has not acknowledged. So the subscription keeps its *view position*,
//! the mark-delete position from before that move, until its consumer has acknowledged the view up
//! to the cursor. A durable subscription stores it as the property `view/CURSOR` of the topic.

use bytes::{Buf, BufMut};

use crate::commit::CommitLog;
use vela_log::{CursorId, Position, TopicState};

fn property(cursor: CursorId) -> String {
    format!("view/{cursor}")
}

pub(super) fn load(state: &TopicState, cursor: CursorId) -> Option<Position> {
    let mut value = state.properties.get(&property(cursor))?.as_slice();
    let mut number = || value.try_get_i64_le().ok();
    Some(Position::new(number()?, number()?))
}

/// Stores a cursor's separate mark-delete position in the compacted view; `None` deletes it.
pub(super) fn store(
    commits: &mut CommitLog,
    state: &mut TopicState,
    cursor: CursorId,
    position: Option<Position>,
) {
    let mut value = Vec::new();
    if let Some(position) = position {
        value.put_i64_le(position.ledger);
        value.put_i64_le(position.entry);
    }
    commits.set_property(state, &property(cursor), &value);
}
