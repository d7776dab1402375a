//! Fire-and-forget writes to the metadata store. The writer observes success as a change of the
//! key, and retries if no change arrives.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use vela_base::invariant::broken;

use crate::context::{EngineContext, MetadataRequest, MetadataWriteRequester};

/// Maximum number of fire-and-forget metadata writes in flight per core. Further writes are
/// skipped, and their writers retry.
const MAX_KEY_WRITES: usize = 1024;

/// The fire-and-forget metadata writes that are in flight.
#[derive(Default)]
pub(crate) struct BackgroundMetadataWrites {
    by_token: BTreeMap<u64, String>,
    keys: BTreeSet<String>,
}

impl BackgroundMetadataWrites {
    /// Returns the number of writes in flight, excluding any write of `key`.
    pub(crate) fn beside(&self, key: &str) -> usize {
        self.keys.len() - usize::from(self.keys.contains(key))
    }
}

/// Creates a metadata key if it is absent, or deletes the key if `value` is `None`. Does nothing
/// while a write of the key is in flight.
pub(crate) fn write(cx: &mut EngineContext, key: String, value: Option<Bytes>) {
    if cx.key_writes.keys.len() >= MAX_KEY_WRITES || !cx.key_writes.keys.insert(key.clone()) {
        return;
    }
    let token = cx.next_id();
    cx.key_writes.by_token.insert(token, key.clone());
    cx.effects.metadata.push(MetadataRequest {
        token: MetadataWriteRequester::Key(token),
        key,
        expected: value.as_ref().map(|_| 0),
        value,
    });
}

/// Handles the metadata store's response to a fire-and-forget write.
pub(crate) fn done(cx: &mut EngineContext, token: u64, error: Option<String>) {
    let Some(key) = cx.key_writes.by_token.remove(&token) else {
        return broken!("the metadata store answers write {token}, which is unknown");
    };
    cx.key_writes.keys.remove(&key);
    if let Some(error) = error {
        tracing::warn!(key, error, "a key of a scalable topic could not be written");
    }
}
