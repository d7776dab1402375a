//! State that is too large to encode in one turn.

use std::fmt::Debug;

/// A snapshot that encodes itself a piece at a time.
pub(crate) trait Pieces: Debug + Send + Sync {
    /// Appends the next piece, of some KiB. False if everything has been written.
    fn write_next(&mut self, out: &mut Vec<u8>) -> bool;
}

/// The output of an encoding. Bytes and pieces keep the order in which they were added.
pub(crate) trait Sink {
    /// The buffer for fields that are encoded at once.
    fn now(&mut self) -> &mut Vec<u8>;

    /// Adds a snapshot, which may be encoded in later turns.
    fn later(&mut self, pieces: impl Pieces + 'static);
}

impl Sink for Vec<u8> {
    fn now(&mut self) -> &mut Vec<u8> {
        self
    }

    fn later(&mut self, mut pieces: impl Pieces + 'static) {
        while pieces.write_next(self) {}
    }
}
