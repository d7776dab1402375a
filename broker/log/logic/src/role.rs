//! The kinds of cursors.

use crate::CursorState;
use crate::replicators::target_of;
use crate::summary::COMPACTION_CURSOR;

/// The purpose of a cursor. It is not stored, but derived from the cursor's name and initial
/// properties.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum CursorRole {
    /// A durable subscription of an application.
    Durable,
    /// A non-durable subscription of an application, which is not recorded in the log.
    Reader,
    /// The compaction cursor, which retains entries until they are compacted. No policy moves or
    /// deletes it.
    Compaction,
    /// The cursor of a geo-replicator, which reads entries for another cluster.
    Replicator,
}

impl CursorRole {
    /// Returns the role of a durable, non-replicator cursor, based on its name.
    pub fn named(name: &str) -> Self {
        match name {
            COMPACTION_CURSOR => Self::Compaction,
            _ => Self::Durable,
        }
    }
}

impl CursorState {
    /// Returns the cursor's role: durable subscription, compaction or replicator.
    pub fn role(&self) -> CursorRole {
        match target_of(&self.name, &self.properties) {
            Some(_) => CursorRole::Replicator,
            None => CursorRole::named(&self.name),
        }
    }
}
