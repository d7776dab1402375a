//! Writes to the metadata store that nobody waits for. A writer sees the outcome as a change of the key, and writes
//! again if none comes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use vela_base::invariant::broken;

use crate::context::{Context, MetadataRequest, MetadataToken};

/// Such writes that a core has under way. Further ones are left out, and their writers try again.
const MAX_KEY_WRITES: usize = 1024;

/// The writes that are under way.
#[derive(Default)]
pub(crate) struct KeyWrites {
    by_token: BTreeMap<u64, String>,
    keys: BTreeSet<String>,
}

impl KeyWrites {
    /// The number of writes of other keys than this one.
    pub(crate) fn beside(&self, key: &str) -> usize {
        self.keys.len() - usize::from(self.keys.contains(key))
    }
}

/// Creates a key that is absent, or with `None` deletes it. Does nothing while a write of the key is under way.
pub(crate) fn write(cx: &mut Context, key: String, value: Option<Bytes>) {
    if cx.key_writes.keys.len() >= MAX_KEY_WRITES || !cx.key_writes.keys.insert(key.clone()) {
        return;
    }
    let token = cx.next_id();
    cx.key_writes.by_token.insert(token, key.clone());
    cx.effects.metadata.push(MetadataRequest {
        token: MetadataToken::Key(token),
        key,
        expected: value.as_ref().map(|_| 0),
        value,
    });
}

/// The store has answered a write.
pub(crate) fn done(cx: &mut Context, token: u64, error: Option<String>) {
    let Some(key) = cx.key_writes.by_token.remove(&token) else {
        return broken!("the metadata store answers write {token}, which is unknown");
    };
    cx.key_writes.keys.remove(&key);
    if let Some(error) = error {
        tracing::warn!(key, error, "a key of a scalable topic could not be written");
    }
}
