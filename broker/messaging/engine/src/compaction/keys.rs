//! The last message of each key. Keys are kept whole: two that shared a hash would delete each other's values.

use std::collections::BTreeMap;

use vela_log::Position;

/// Memory of a key in addition to its bytes: its slot in a half-full node of the tree, and the allocator's overhead.
const KEY_COST: usize = 96;

/// An entry, and the index of a message in it.
pub(super) type MessageId = (Position, usize);

/// A tree, because it grows without pauses and no choice of keys makes it slow.
#[derive(Default)]
pub(super) struct Keys {
    last: BTreeMap<Box<[u8]>, MessageId>,
    bytes: usize,
}

impl Keys {
    pub(super) fn set(&mut self, key: &[u8], id: MessageId) {
        if let Some(last) = self.last.get_mut(key) {
            *last = id;
        } else {
            self.bytes += key.len() + KEY_COST;
            self.last.insert(key.into(), id);
        }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<MessageId> {
        self.last.get(key).copied()
    }

    /// The peak memory, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Frees one key; false if there is none. Freeing all at once would hold up the core.
    pub(super) fn free_one(&mut self) -> bool {
        self.last.pop_first().is_some()
    }
}
