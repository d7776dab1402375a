//! The receive buffer shared by all sockets of one broker thread, which are read into it one at a
//! time.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::root::{Accounting, Root};

/// Number of consecutive reads that use at most a quarter of the buffer after which it is halved.
const SMALL_READS_BEFORE_SHRINK: u32 = 8;

/// Sizes of the receive buffer, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sizes {
    /// The minimum buffer size.
    pub min: usize,
    /// The initial buffer size.
    pub initial: usize,
    /// The maximum buffer size.
    pub max: usize,
}

impl Default for Sizes {
    fn default() -> Self {
        Self {
            min: 1024,
            initial: 16_384,
            max: 1_048_576,
        }
    }
}

/// Bytes that were just read from a socket, and the capacity of the receive buffer allocation that
/// they keep alive.
#[derive(Debug, Clone)]
pub struct Received {
    /// The bytes that were read.
    pub bytes: Bytes,
    /// Capacity in bytes of the receive buffer allocation ([`Root`]) that any slice of `bytes`
    /// keeps alive.
    pub root_capacity: usize,
}

impl From<Bytes> for Received {
    fn from(bytes: Bytes) -> Self {
        let root_capacity = bytes.len();
        Self {
            bytes,
            root_capacity,
        }
    }
}

/// The receive buffer of one broker thread, whose size adapts to the size of its socket reads.
///
/// Its allocation ([`Root`]) is reused as long as no slice of it is alive, so a thread that handles
/// its frames immediately allocates nothing.
pub struct Cumulation {
    sizes: Sizes,
    size: usize,
    small_reads: u32,
    root: Option<Root>,
    accounting: Option<Arc<dyn Accounting>>,
}

impl Cumulation {
    /// Creates a buffer without allocating. The sizes are clamped so that 1 ≤ min ≤ initial ≤ max.
    #[must_use]
    pub fn new(sizes: Sizes, accounting: Option<Arc<dyn Accounting>>) -> Self {
        let min = sizes.min.max(1);
        let max = sizes.max.max(min);
        let initial = sizes.initial.clamp(min, max);
        Self {
            sizes: Sizes { min, initial, max },
            size: initial,
            small_reads: 0,
            root: None,
            accounting,
        }
    }

    /// Returns the space for the next read, which is never empty. A new buffer is allocated if
    /// slices of the previous one are still alive or the size has changed.
    pub fn space(&mut self) -> &mut [u8] {
        let size = self.size;
        let reusable = self
            .root
            .as_mut()
            .is_some_and(|root| root.capacity() == size && root.writable().is_some());
        if !reusable {
            // Release the old allocation first, so that both are not counted at the same time
            // unnecessarily.
            self.root = None;
            self.root = Some(Root::new(size, self.accounting.clone()));
        }
        self.root
            .as_mut()
            .and_then(Root::writable)
            .unwrap_or_default()
    }

    /// Returns the first `n` bytes of the last [`space`](Self::space), which a read has filled. The
    /// size of the next buffer adapts to `n`.
    pub fn read(&mut self, n: usize) -> Received {
        let Some(root) = &self.root else {
            return Received::from(Bytes::new());
        };
        let capacity = root.capacity();
        let received = match n {
            0 => Bytes::new(),
            n => root.slice(n),
        };
        self.adapt(n, capacity);
        Received {
            bytes: received,
            root_capacity: capacity,
        }
    }

    /// Releases the receive buffer's current allocation, which is freed now or when its last slice
    /// is dropped. Call this when no socket of the thread has data to read.
    pub fn release_idle(&mut self) {
        self.root = None;
    }

    /// Sets where future receive buffer allocations are reported for memory accounting. Existing
    /// allocations keep reporting to the previous recipient.
    pub fn set_accounting(&mut self, accounting: Option<Arc<dyn Accounting>>) {
        self.accounting = accounting;
        self.root = None;
    }

    /// Returns whether future receive buffer allocations are reported to a memory [`Accounting`].
    #[must_use]
    pub fn is_counted(&self) -> bool {
        self.accounting.is_some()
    }

    /// Returns the capacity of the current allocation in bytes, or 0 if there is none.
    #[must_use]
    pub fn held(&self) -> usize {
        self.root.as_ref().map_or(0, Root::capacity)
    }

    fn adapt(&mut self, n: usize, capacity: usize) {
        if n >= capacity {
            self.size = capacity
                .saturating_mul(2)
                .clamp(self.sizes.min, self.sizes.max);
            self.small_reads = 0;
        } else if n <= capacity / 4 {
            self.small_reads += 1;
            if self.small_reads >= SMALL_READS_BEFORE_SHRINK {
                self.size = (capacity / 2).clamp(self.sizes.min, self.sizes.max);
                self.small_reads = 0;
            }
        } else {
            self.small_reads = 0;
        }
    }
}

impl fmt::Debug for Cumulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cumulation")
            .field("size", &self.size)
            .field("held", &self.held())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
