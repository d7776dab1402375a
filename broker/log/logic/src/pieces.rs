//! Incremental encoding of state that is too large to encode in one event loop iteration.

use std::fmt::Debug;

/// A snapshot of some state that can be encoded incrementally.
pub(crate) trait IncrementallyEncodable: Debug + Send + Sync {
    /// Appends the next few KiB of the encoding to `out`. Returns false once everything has been
    /// written.
    fn write_next(&mut self, out: &mut Vec<u8>) -> bool;
}

/// The output of an encoder, which accepts both immediate bytes and snapshots to encode later.
/// Their order is preserved.
pub(crate) trait EncoderOutput {
    /// Returns the buffer for fields that are encoded immediately.
    fn now(&mut self) -> &mut Vec<u8>;

    /// Adds a snapshot, which may be encoded in later event loop iterations.
    fn later(&mut self, pieces: impl IncrementallyEncodable + 'static);
}

impl EncoderOutput for Vec<u8> {
    fn now(&mut self) -> &mut Vec<u8> {
        self
    }

    fn later(&mut self, mut pieces: impl IncrementallyEncodable + 'static) {
        while pieces.write_next(self) {}
    }
}
