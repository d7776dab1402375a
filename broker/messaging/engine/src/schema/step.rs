//! The steps of schema checks, which run on another thread. One step parses whole definitions, and
//! a definition may take a tenth of a second.

use vela_limiter::{Charge, Owner};

use super::{SchemaCheck, SchemaVersions};

/// Bytes of definitions that one step parses, besides the last definition. The checks of different
/// topics take turns in such steps.
const CHECKED_BYTES: usize = 32 << 10;

/// The next step of a schema check. After [`run`](Self::run), it must be sent as a message to the
/// core that has requested it.
#[derive(Debug)]
pub struct SchemaCheckStep {
    /// The tenant of the topic. Tenants should take turns.
    pub tenant: Owner,
    pub(super) token: u64,
    /// Identifies the cached record that `versions` is a copy of.
    pub(super) edition: u64,
    pub(super) check: SchemaCheck,
    pub(super) versions: SchemaVersions,
    pub(super) _charge: Charge,
}

impl SchemaCheckStep {
    /// Does the work, and returns the step with its result.
    #[must_use]
    pub fn run(mut self) -> Self {
        // The check keeps its result.
        let _ = self.check.advance(&self.versions, &mut { CHECKED_BYTES });
        self
    }
}
