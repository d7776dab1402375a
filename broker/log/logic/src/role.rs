//! The kinds of cursors.

use crate::CursorState;
use crate::replicators::target_of;
use crate::summary::COMPACTION_CURSOR;

/// What a cursor is for. It is not stored, but follows from the name and the initial properties.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum CursorRole {
    /// A durable subscription of an application.
    Durable,
    /// A subscription of an application that the log does not have.
    Reader,
    /// It keeps entries until they are compacted. No policy moves or deletes it.
    Compaction,
    /// It is read for another cluster.
    Replicator,
}

impl CursorRole {
    /// The role of a durable cursor that is no replicator.
    pub fn named(name: &str) -> Self {
        match name {
            COMPACTION_CURSOR => Self::Compaction,
            _ => Self::Durable,
        }
    }
}

impl CursorState {
    /// What the cursor is for.
    pub fn role(&self) -> CursorRole {
        match target_of(&self.name, &self.properties) {
            Some(_) => CursorRole::Replicator,
            None => CursorRole::named(&self.name),
        }
    }
}
