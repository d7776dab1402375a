//! Messages above `max_uncompressed_size`. They are not corrupt, so they stay unacknowledged for a
//! consumer with a higher limit, and the application gets an error.

use std::collections::BTreeSet;

use super::{ConsumerConfig, EntryId};
use crate::Error;

#[derive(Debug, Default)]
pub(super) struct OversizedMessages {
    /// The entries that cumulative acknowledgments must leave out, up to `max_tracked_batches`.
    pub(super) entries: BTreeSet<EntryId>,
    /// The error that the application has not received yet.
    pub(super) error: Option<Error>,
}

impl OversizedMessages {
    /// Leaves the entries of a message unacknowledged. `size` is given once for each message, which
    /// is then reported. Returns whether an error has become available.
    pub(super) fn add(
        &mut self,
        config: &ConsumerConfig,
        entries: &[EntryId],
        size: Option<usize>,
    ) -> bool {
        if config.durable && !config.subscription_type.is_shared() {
            let kept = &mut self.entries;
            let room = config.max_tracked_batches.saturating_sub(kept.len());
            kept.extend(entries.iter().take(room));
        }
        let (Some(size), Some(EntryId { ledger, entry })) = (size, entries.first()) else {
            return false;
        };
        let error = Error::Config {
            setting: "max_uncompressed_size",
            value: config.max_uncompressed_size.to_string(),
            reason: format!(
                "message {ledger}:{entry} of {} has {size} bytes; it is not delivered and stays unacknowledged",
                config.topic
            ),
        };
        tracing::error!(%error, "a message is too large");
        let is_first = self.error.is_none();
        self.error.get_or_insert(error);
        is_first
    }
}
