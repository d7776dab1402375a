//! The buffer for a frame that has not arrived completely.

use std::sync::Arc;

use super::{PARTIAL_MIN, copy};
use crate::root::{Accounting, Root};

/// A partially received frame of known size.
///
/// The announced size is untrusted, so it is not allocated in advance. The buffer grows with the received bytes, to at most twice their
/// size, unless [`FrameDecoder::reserve_frame`](super::FrameDecoder::reserve_frame) is called.
pub(super) struct PartialFrameBuffer {
    /// The frame's buffer, with a capacity of at most `total` bytes.
    pub(super) root: Root,
    /// The frame's `total_size`.
    pub(super) total: usize,
    pub(super) filled: usize,
    /// Whether the command size field has been received and validated.
    pub(super) command_checked: bool,
}

impl PartialFrameBuffer {
    #[inline]
    pub(super) fn new(
        total: usize,
        arrived: usize,
        accounting: Option<Arc<dyn Accounting>>,
    ) -> Self {
        Self {
            root: Root::untouched(partial_capacity(total, arrived), accounting),
            total,
            filled: 0,
            command_checked: false,
        }
    }

    #[inline]
    pub(super) fn missing(&self) -> usize {
        self.total.saturating_sub(self.filled)
    }

    /// Returns the buffer capacity that the next read needs.
    #[inline]
    pub(super) fn next_capacity(&self) -> usize {
        match self.root.capacity() {
            capacity if capacity > self.filled => capacity,
            _ => partial_capacity(self.total, self.filled),
        }
    }

    #[inline]
    pub(super) fn grow(&mut self, capacity: usize, accounting: Option<Arc<dyn Accounting>>) {
        let grown = self.root.grow(capacity, accounting);
        debug_assert!(grown, "nobody has a slice of an unfinished frame");
    }

    /// Returns writable space for the next `len` bytes, limited by the frame's size and the buffer's capacity.
    #[inline]
    pub(super) fn space(&mut self, len: usize) -> &mut [u8] {
        let filled = self.filled;
        self.root
            .front(filled + len.min(self.missing()))
            .and_then(|space| space.get_mut(filled..))
            .unwrap_or_default()
    }

    #[inline]
    pub(super) fn fill(&mut self, from: &[u8]) -> usize {
        let n = copy(from, self.space(from.len()));
        self.filled += n;
        n
    }

    /// Copies the bytes of `from` that belong to this frame, growing its buffer if necessary, and
    /// returns their number. These bytes were already received, so this only moves them between
    /// buffers.
    #[inline]
    pub(super) fn take(&mut self, from: &[u8], accounting: Option<&Arc<dyn Accounting>>) -> usize {
        let wanted = self.missing().min(from.len());
        if wanted > self.root.capacity().saturating_sub(self.filled) {
            let capacity = partial_capacity(self.total, self.filled + wanted);
            self.grow(capacity, accounting.cloned());
        }
        self.fill(from.get(..wanted).unwrap_or_default())
    }
}

/// Returns the buffer capacity for a frame of `total` bytes of which `arrived` have been received. Doubling bounds how often the frame is
/// copied.
fn partial_capacity(total: usize, arrived: usize) -> usize {
    total.min(arrived.saturating_mul(2).max(PARTIAL_MIN))
}
