//! Packed topics with large bitmaps. Encoding those would take too long for a turn, so the record shares the state as it
//! is. Only the threads that write and read catalogs encode and decode it.

use std::ops::Deref;
use std::sync::Arc;

use crate::TopicState;

/// Bytes of bitmaps from which a topic is *large*.
pub const LARGE_BYTES: usize = 16 << 10;
/// Bytes of bitmaps of a topic that is packed, at most. One with more stays loaded.
pub(super) const BITMAPS_MAX: usize = 32 << 20;
/// So many times its bitmaps are in memory while a large topic is loaded.
pub const LOAD_COPIES: u64 = 3;

/// The memory of a topic's holes, ack sets, redelivery counts and aborted entries.
pub fn bitmap_bytes(state: &TopicState) -> usize {
    let acks = state.cursors.values().map(|it| it.acks.bytes());
    let aborted = state.transactions.iter().map(|it| it.participant.bytes());
    acks.chain(aborted).sum()
}

/// The bytes of a record, and the state that they lack if the topic is large and packed.
#[derive(Clone)]
pub(super) enum Content {
    Encoded(Arc<[u8]>),
    Large(Arc<(Box<[u8]>, TopicState)>),
}

impl Content {
    pub(super) fn large(&self) -> Option<&TopicState> {
        match self {
            Self::Encoded(_) => None,
            Self::Large(both) => Some(&both.1),
        }
    }
}

impl<T: Into<Arc<[u8]>> + AsRef<[u8]>> From<T> for Content {
    fn from(bytes: T) -> Self {
        Self::Encoded(bytes.into())
    }
}

impl Deref for Content {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Encoded(bytes) => bytes,
            Self::Large(both) => &both.0,
        }
    }
}
