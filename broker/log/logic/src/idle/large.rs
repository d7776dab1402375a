//! Idle (unloaded) topics with large acknowledgment bitmaps. Encoding those would stall the event
//! loop, so the idle topic's in-memory record keeps the state unencoded. Only the background
//! threads that write idle topic states to disk, and read them back, encode and decode it.

use std::ops::Deref;
use std::sync::Arc;

use crate::TopicState;

/// A topic is *large* if its acknowledgment and transaction bitmaps take at least this many bytes.
pub const LARGE_BYTES: usize = 16 << 10;
/// Maximum size in bytes of the acknowledgment and transaction bitmaps of a topic that can be
/// unloaded. A topic with larger bitmaps stays loaded.
pub(super) const BITMAPS_MAX: usize = 32 << 20;
/// Number of copies of a topic's large acknowledgment bitmaps that are in memory while the topic is
/// being loaded.
pub const LOAD_COPIES: u64 = 3;

/// Returns the memory in bytes used by a topic's acknowledgment holes, ack sets, redelivery counts
/// and entries of aborted transactions.
pub fn bitmap_bytes(state: &TopicState) -> usize {
    let acks = state.cursors.values().map(|it| it.acks.bytes());
    let aborted = state.transactions.iter().map(|it| it.participant.bytes());
    acks.chain(aborted).sum()
}

/// The encoded bytes of an idle topic's record. For a topic with large acknowledgment bitmaps that
/// is not yet stored on disk, the unencoded state is held alongside.
#[derive(Clone)]
pub(super) enum EncodedIdleTopic {
    Encoded(Arc<[u8]>),
    Large(Arc<(Box<[u8]>, TopicState)>),
}

impl EncodedIdleTopic {
    pub(super) fn large(&self) -> Option<&TopicState> {
        match self {
            Self::Encoded(_) => None,
            Self::Large(both) => Some(&both.1),
        }
    }
}

impl<T: Into<Arc<[u8]>> + AsRef<[u8]>> From<T> for EncodedIdleTopic {
    fn from(bytes: T) -> Self {
        Self::Encoded(bytes.into())
    }
}

impl Deref for EncodedIdleTopic {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Encoded(bytes) => bytes,
            Self::Large(both) => &both.0,
        }
    }
}
