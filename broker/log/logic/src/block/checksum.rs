//! Computes a log record's checksum, reusing the verified checksum of the entry in it.

use vela_codec::checksum::{append, append_known};
use vela_codec::entry::MAGIC_CHECKSUM;

/// What is known about the payload of a record.
#[derive(Copy, Clone, Debug)]
pub(crate) enum RecordPayloadKind {
    /// Any bytes.
    Unverified,
    /// An entry whose own checksum, if it begins with one, is correct.
    VerifiedEntry,
}

impl RecordPayloadKind {
    /// Continues the checksum `crc` over `payload`.
    #[inline(always)]
    pub(super) fn checksum(self, crc: u32, payload: &[u8]) -> u32 {
        match (self, payload.split_first_chunk()) {
            (Self::VerifiedEntry, Some((head @ &[m0, m1, c0, c1, c2, c3], covered)))
                if u16::from_be_bytes([m0, m1]) == MAGIC_CHECKSUM =>
            {
                let known = u32::from_be_bytes([c0, c1, c2, c3]);
                debug_assert_eq!(append(0, covered), known, "an entry was not verified");
                append_known(append(crc, head), covered, known)
            }
            _ => append(crc, payload),
        }
    }
}
