//! Applies the log records that create, move or delete a cursor.

use super::{LogInconsistencyError, TopicState};
use crate::LogRecord;

/// Applies a cursor's record to its topic, for [`TopicState::apply`]. Ignores all other records.
#[inline]
pub(super) fn apply(
    topic: &mut TopicState,
    record: &LogRecord<'_>,
) -> Result<(), LogInconsistencyError> {
    match record {
        LogRecord::CursorCreated {
            cursor,
            name,
            mark_delete,
            properties,
            ..
        } => topic.create_cursor(*cursor, name, *mark_delete, properties)?,
        LogRecord::CursorDeleted { cursor, .. } => {
            topic.known(*cursor)?;
            topic.delete_cursor(*cursor);
        }
        LogRecord::Acked { cursor, ids, .. } => {
            topic.known(*cursor)?;
            ids.iter().for_each(|id| _ = topic.ack(*cursor, id));
        }
        LogRecord::MarkDeleted {
            cursor,
            to,
            ack_set,
            ..
        } => {
            topic.known(*cursor)?;
            // Ignore the error for a position before the mark-delete position. The original
            // acknowledgment had no effect either.
            let _ = topic.ack_cumulative(*cursor, *to, ack_set);
        }
        LogRecord::CursorReset {
            cursor,
            to,
            ack_set_of_next,
            ..
        } => {
            topic.known(*cursor)?;
            topic.reset_cursor(*cursor, *to, ack_set_of_next);
        }
        LogRecord::Redelivered { cursor, counts, .. } => topic.set_counts(*cursor, counts)?,
        _ => {}
    }
    Ok(())
}
