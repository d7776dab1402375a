//! The index of the latest message for each key. Full keys are stored, because keys with colliding
//! hashes would delete each other's values.

use std::collections::BTreeMap;

use vela_log::Position;

/// Memory of a message key in addition to its bytes: its slot in a half-full B-tree node, and the
/// allocator's overhead.
const KEY_COST: usize = 96;

/// The position of an entry, and the batch index of a message in it.
pub(super) type MessageId = (Position, usize);

/// Maps each key to its latest message. A B-tree is used because it grows without rehashing pauses
/// and has no worst-case keys.
#[derive(Default)]
pub(super) struct LatestMessageByKeyIndex {
    last: BTreeMap<Box<[u8]>, MessageId>,
    bytes: usize,
}

impl LatestMessageByKeyIndex {
    /// Returns the message that was the latest before.
    pub(super) fn set(&mut self, key: &[u8], id: MessageId) -> Option<MessageId> {
        if let Some(last) = self.last.get_mut(key) {
            return Some(std::mem::replace(last, id));
        }
        self.bytes += key.len() + KEY_COST;
        self.last.insert(key.into(), id)
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<MessageId> {
        self.last.get(key).copied()
    }

    /// The peak memory of the key index, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Frees one key, and returns `false` if none is left. Freeing all keys at once would stall the
    /// core.
    pub(super) fn free_one(&mut self) -> bool {
        self.last.pop_first().is_some()
    }
}
