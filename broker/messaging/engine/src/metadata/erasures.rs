//! Lets a topic detect that its schema may have been deleted, although cores do not cache schema
//! keys.

use std::collections::BTreeMap;

use crate::base::murmur::murmur3;

/// Number of schema deletion counters, which topics share by hash. A collision only causes
/// replicators to reconnect needlessly.
const SLOTS: u32 = 1024;

#[derive(Clone, Debug, Default)]
pub(crate) struct SchemaDeletionCounters(BTreeMap<u32, u32>);

fn slot(path: &str) -> u32 {
    murmur3(path.as_bytes()) % SLOTS
}

impl SchemaDeletionCounters {
    pub(crate) fn note(&mut self, path: &str) {
        let count = self.0.entry(slot(path)).or_default();
        *count = count.wrapping_add(1);
    }

    /// Returns a number that changes each time the schema of `tenant/namespace/topic` is erased
    /// from the metadata store.
    pub(crate) fn count(&self, path: &str) -> u32 {
        self.0.get(&slot(path)).copied().unwrap_or(0)
    }
}
