//! Prepares an entry for delivery to a consumer.

use bytes::Bytes;
use vela_codec::entry::Entry;
use vela_log::Position;

use super::ENTRY_COST;
use crate::subscription::consumers::Consumer;
use crate::subscription::permits::Permits;

/// Since this protocol version a peer verifies the checksum of a MESSAGE correctly; older ones get none.
const CHECKSUM_VERSION: i32 = 11;

/// An entry that goes to a consumer.
pub(crate) struct OutgoingEntry {
    pub(crate) data: Bytes,
    /// The number of messages in the stored entry, and (`sent_count`) in `data`.
    pub(crate) count: u32,
    pub(crate) sent_count: u32,
    pub(crate) batch: bool,
    /// The permits that the delivery consumes.
    pub(crate) permits: Permits,
    pub(crate) ack_set: Vec<i64>,
}

/// The message id and extra redelivery count of a MESSAGE. They distinguish the part of a batch
/// that a message selector picked from other parts of the same entry.
pub(crate) struct MessageIdAndRetryCount {
    pub(crate) id: Position,
    /// Added to the redelivery count of the entry.
    pub(crate) retries: u32,
}

impl MessageIdAndRetryCount {
    #[inline]
    pub(crate) fn whole(id: Position) -> Self {
        MessageIdAndRetryCount { id, retries: 0 }
    }
}

/// Adapts an entry to the consumer's protocol version. Returns the bytes to charge for its
/// delivery.
#[inline]
pub(crate) fn prepare(consumer: &Consumer, data: &mut Bytes) -> usize {
    if consumer.version < CHECKSUM_VERSION {
        *data = without_checksum(std::mem::take(data));
    }
    data.len() + ENTRY_COST
}

#[cold]
fn without_checksum(data: Bytes) -> Bytes {
    match Entry::parse(&data) {
        Ok(entry) => data.slice_ref(entry.without_checksum()),
        Err(_) => data,
    }
}
