//! Vela's extensions to Pulsar's geo-replication protocol, carried in existing protocol fields.
//!
//! A position alone does not identify an entry, because a copied or emptied data directory reuses
//! ledger ids. So between Vela clusters, each SEND also carries a [`stamp`] that identifies its
//! source ledger, in `highest_sequence_id`.

use crate::hot::SendView;

/// The PRODUCER metadata key with which a replicator offers to send each entry's source ledger
/// [`stamp`], which tells the ledger from others with the same id.
pub const STAMPS_OFFERED: &str = "vela.replication.stamps";
/// The `last_sequence_id` in PRODUCER_SUCCESS with which the target cluster accepts a replicator's
/// offer to identify each entry's source ledger by a [`stamp`].
pub const STAMPS_ACCEPTED: i64 = -2;
/// The `highest_sequence_id` in the SEND_RECEIPT for a replicated marker message, as in Pulsar.
pub const MARKER_RECEIPT: u64 = 1 << 63;

/// Number of bits for a ledger's opening time, enough for Unix milliseconds until the year 2527.
const TIME_BITS: u32 = 44;

/// Builds a ledger's stamp, a number that tells it from other ledgers with the same id. The low 44
/// bits are the ledger's opening time, and the next 19 bits are the low bits of its topic's
/// creation time. Both are Unix times in milliseconds.
#[must_use]
pub const fn stamp(topic_created_ms: u64, ledger_opened_ms: u64) -> u64 {
    ((topic_created_ms << TIME_BITS) & (u64::MAX >> 1)) | opened_ms(ledger_opened_ms)
}

/// Returns the [`stamp`] (the number that identifies the source ledger) in a replicator's encoded
/// SEND command.
// Never inlined: a second inlined use of the SEND parser in the broker would keep the compiler from
// inlining it on the path that every message takes.
#[inline(never)]
#[must_use]
pub fn stamp_of(send: &[u8]) -> Option<u64> {
    SendView::parse(send).ok()?.highest_sequence_id
}

/// Returns the time at which a ledger was opened, as Unix time in milliseconds, given the stamp
/// that identifies the ledger.
#[must_use]
pub const fn opened_ms(stamp: u64) -> u64 {
    stamp & ((1 << TIME_BITS) - 1)
}

/// Returns whether the ledgers that two [`stamp`]s identify belong to the same topic. A recreated
/// topic is mistaken for the same with probability 2^-19.
#[must_use]
pub const fn is_same_topic(a: u64, b: u64) -> bool {
    a >> TIME_BITS == b >> TIME_BITS
}
