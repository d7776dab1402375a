//! Receive buffer allocations, each counted as memory in use from its creation until its last slice
//! is dropped.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

/// Is notified whenever receive buffer memory is allocated or freed.
///
/// Both methods are called on whichever thread allocates or drops, so they must be cheap and must
/// not block.
pub trait Accounting: Send + Sync {
    /// Records that `bytes` more bytes were allocated.
    fn allocated(&self, bytes: usize);
    /// Records that `bytes` bytes reported by [`allocated`](Self::allocated) were freed.
    fn released(&self, bytes: usize);
}

/// The memory of one receive buffer ([`Root`]). Its `Drop` is the only place that reports the
/// memory as freed.
struct ReceiveBufferAllocation {
    /// The buffer, whose whole capacity counts as memory in use. The bytes beyond its length have
    /// not been touched yet.
    data: Vec<u8>,
    accounting: Option<Arc<dyn Accounting>>,
}

impl Drop for ReceiveBufferAllocation {
    fn drop(&mut self) {
        if let Some(accounting) = &self.accounting {
            accounting.released(self.data.capacity());
        }
    }
}

/// The owner of a [`Bytes`] value, which keeps the allocation alive for all its slices.
struct ReceiveBufferBytesOwner(Arc<ReceiveBufferAllocation>);

impl AsRef<[u8]> for ReceiveBufferBytesOwner {
    fn as_ref(&self) -> &[u8] {
        &self.0.data
    }
}

/// One receive buffer allocation: zeroed memory of fixed capacity, all of which stays alive as long
/// as any slice of it does.
///
/// The whole *capacity* is accounted, not only the filled part, because that is the memory in use.
/// It is added on allocation, and subtracted when the `Root` and its last slice have been dropped.
pub struct Root {
    memory: Arc<ReceiveBufferAllocation>,
}

impl Root {
    /// Allocates `capacity` zeroed bytes and reports them to `accounting`, if given.
    #[must_use]
    pub fn new(capacity: usize, accounting: Option<Arc<dyn Accounting>>) -> Self {
        Self::of(vec![0; capacity], accounting)
    }

    /// Allocates a receive buffer like [`new`](Self::new), but zeroes its bytes lazily, when
    /// [`front`](Self::front) requests them.
    pub(crate) fn untouched(capacity: usize, accounting: Option<Arc<dyn Accounting>>) -> Self {
        Self::of(Vec::with_capacity(capacity), accounting)
    }

    fn of(data: Vec<u8>, accounting: Option<Arc<dyn Accounting>>) -> Self {
        if let Some(accounting) = &accounting {
            accounting.allocated(data.capacity());
        }
        Self {
            memory: Arc::new(ReceiveBufferAllocation { data, accounting }),
        }
    }

    /// Grows the allocation to `capacity` without touching the new bytes, in place if the allocator
    /// can, and reports it to `accounting` from now on. Returns `false` and changes nothing if a
    /// slice is still alive.
    pub(crate) fn grow(
        &mut self,
        capacity: usize,
        accounting: Option<Arc<dyn Accounting>>,
    ) -> bool {
        let Some(memory) = Arc::get_mut(&mut self.memory) else {
            return false;
        };
        let data = &mut memory.data;
        let before = data.capacity();
        data.reserve_exact(capacity.saturating_sub(data.len()));
        // Count both the old and the new capacity briefly, because the allocator may have had to
        // copy.
        if let Some(accounting) = &accounting {
            accounting.allocated(data.capacity());
        }
        if let Some(accounting) = std::mem::replace(&mut memory.accounting, accounting) {
            accounting.released(before);
        }
        true
    }

    /// Returns the number of bytes allocated.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.memory.data.capacity()
    }

    /// Returns the first `len` bytes (at most the initialized bytes) without copying. This costs
    /// one small allocation, and slicing the result costs none.
    #[must_use]
    pub fn slice(&self, len: usize) -> Bytes {
        let mut bytes = Bytes::from_owner(ReceiveBufferBytesOwner(Arc::clone(&self.memory)));
        bytes.truncate(len);
        bytes
    }

    /// Returns the whole buffer for writing, or `None` while a slice of it is alive.
    pub fn writable(&mut self) -> Option<&mut [u8]> {
        self.front(usize::MAX)
    }

    /// Returns the first `len` bytes (at most the capacity) for writing, or `None` while a slice of
    /// the buffer is alive.
    pub(crate) fn front(&mut self, len: usize) -> Option<&mut [u8]> {
        let data = &mut Arc::get_mut(&mut self.memory)?.data;
        let len = len.min(data.capacity());
        if data.len() < len {
            data.resize(len, 0);
        }
        data.get_mut(..len)
    }
}

impl fmt::Debug for Root {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Root")
            .field("capacity", &self.capacity())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
