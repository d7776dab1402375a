//! An entry in the form in which a consumer gets it.

use bytes::Bytes;
use vela_codec::entry::Entry;
use vela_log::Position;

use super::ENTRY_COST;
use crate::subscription::consumers::Consumer;
use crate::subscription::permits::Permits;

/// Since this protocol version a peer verifies the checksum of a MESSAGE correctly; older ones get none.
const CHECKSUM_VERSION: i32 = 11;

/// An entry that goes to a consumer.
pub(crate) struct Chosen {
    pub(crate) data: Bytes,
    /// Messages in the stored entry, and in `data`.
    pub(crate) count: u32,
    pub(crate) sent_count: u32,
    pub(crate) batch: bool,
    /// What the delivery costs.
    pub(crate) permits: Permits,
    pub(crate) ack_set: Vec<i64>,
}

/// How a MESSAGE tells an excerpt from the other parts of its entry.
pub(crate) struct Label {
    pub(crate) id: Position,
    /// Added to the redelivery count of the entry.
    pub(crate) retries: u32,
}

impl Label {
    #[inline]
    pub(crate) fn whole(id: Position) -> Self {
        Label { id, retries: 0 }
    }
}

/// Makes an entry what this consumer is sent. Returns the bytes that its delivery counts.
#[inline]
pub(crate) fn prepare(consumer: &Consumer, data: &mut Bytes) -> usize {
    if consumer.version < CHECKSUM_VERSION {
        strip_checksum(data);
    }
    data.len() + ENTRY_COST
}

#[cold]
fn strip_checksum(data: &mut Bytes) {
    if let Ok(entry) = Entry::parse(data) {
        let kept = entry.without_checksum().len();
        *data = data.slice(data.len().saturating_sub(kept)..);
    }
}
