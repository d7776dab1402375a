//! Changes the attributes of topics, and deletes their owners, both in the state and in the log.

use vela_log::attributes::{Attribute, removals_of_producer, removals_of_subscription};
use vela_log::{CursorId, DedupProducerId, LogRecord, ProducerDedupState, TopicState};

use super::{CommitLog, CopyOnWriteTopicState};

impl CopyOnWriteTopicState {
    /// Like [`set`], for a state that a running checkpoint may not have copied yet.
    pub(crate) fn set(&mut self, commits: &mut CommitLog, attribute: impl Into<Attribute>) {
        let attribute = attribute.into();
        if self.is_changed_by(&attribute) {
            let state = self.change(&mut commits.checkpoint);
            set(commits, state, attribute);
        }
    }
}

/// Changes an attribute. Logs nothing if it has that value already. An attribute that the storage
/// format lacks stays unset until `vela upgrade`.
pub(crate) fn set(
    commits: &mut CommitLog,
    state: &mut TopicState,
    attribute: impl Into<Attribute>,
) {
    let attribute = attribute.into();
    if state.is_changed_by(&attribute)
        && let Some(record) = attribute.to_record(state, commits.log.format())
    {
        commits.append(&record.as_record());
        state.set(attribute);
    }
}

/// Deletes a cursor and its attributes.
pub(crate) fn delete_cursor(commits: &mut CommitLog, state: &mut TopicState, cursor: CursorId) {
    let topic = state.id;
    commits.append(&LogRecord::CursorDeleted { topic, cursor });
    for removal in removals_of_subscription(state, cursor, commits.log.format()) {
        commits.append(&removal.as_record());
    }
    state.delete_cursor(cursor);
}

/// Deletes a producer's deduplication state and its attributes.
pub(crate) fn close_producer(
    commits: &mut CommitLog,
    state: &mut TopicState,
    producer: DedupProducerId,
) -> Option<ProducerDedupState> {
    let (topic, format) = (state.id, commits.log.format());
    let removals = removals_of_producer(state, producer, format);
    let gone = state.close_producer(producer)?;
    commits.append(&LogRecord::SequenceClosed { topic, producer });
    (removals.iter()).for_each(|it| commits.append(&it.as_record()));
    Some(gone)
}
