//! One receive allocation, counted from its birth until its last slice is gone.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

/// Told about every byte of receive memory when it is allocated and when it is freed.
///
/// Both are called on whatever thread allocates or drops, so they must be cheap and must not block.
pub trait Accounting: Send + Sync {
    /// `bytes` more are alive.
    fn allocated(&self, bytes: usize);
    /// `bytes` that [`allocated`](Self::allocated) announced are gone.
    fn released(&self, bytes: usize);
}

/// The memory itself. Its drop, wherever it happens, is the one place that subtracts.
struct Memory {
    /// Its capacity is what is counted. Behind its length nothing was touched yet.
    data: Vec<u8>,
    accounting: Option<Arc<dyn Accounting>>,
}

impl Drop for Memory {
    fn drop(&mut self) {
        if let Some(accounting) = &self.accounting {
            accounting.released(self.data.capacity());
        }
    }
}

/// Keeps the memory alive for the slices of a [`Bytes`].
struct Hold(Arc<Memory>);

impl AsRef<[u8]> for Hold {
    fn as_ref(&self) -> &[u8] {
        &self.0.data
    }
}

/// One receive allocation: zeroed memory of fixed capacity whose slices keep all of it alive.
///
/// The *capacity*, not what was filled, is what the machine pays, so that is what is counted: added when allocated, subtracted
/// when the root and the last slice of it are gone.
pub struct Root {
    memory: Arc<Memory>,
}

impl Root {
    /// Allocates `capacity` zeroed bytes and counts them in `accounting`; `None` counts them nowhere.
    #[must_use]
    pub fn new(capacity: usize, accounting: Option<Arc<dyn Accounting>>) -> Self {
        Self::of(vec![0; capacity], accounting)
    }

    /// Like [`new`](Self::new), but bytes are zeroed only when [`front`](Self::front) asks for them.
    pub(crate) fn untouched(capacity: usize, accounting: Option<Arc<dyn Accounting>>) -> Self {
        Self::of(Vec::with_capacity(capacity), accounting)
    }

    fn of(data: Vec<u8>, accounting: Option<Arc<dyn Accounting>>) -> Self {
        if let Some(accounting) = &accounting {
            accounting.allocated(data.capacity());
        }
        Self {
            memory: Arc::new(Memory { data, accounting }),
        }
    }

    /// Grows by untouched bytes to `capacity`, in place where the allocator can, and is counted in `accounting` from
    /// now on. False, and nothing changes, while a slice of it is alive.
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
        // Both are counted for a moment, for the allocator may have had to copy.
        if let Some(accounting) = &accounting {
            accounting.allocated(data.capacity());
        }
        if let Some(accounting) = std::mem::replace(&mut memory.accounting, accounting) {
            accounting.released(before);
        }
        true
    }

    /// Bytes allocated.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.memory.data.capacity()
    }

    /// The first `len` bytes (at most those that were touched), sharing the memory. Costs one small allocation; slices of the result cost none.
    #[must_use]
    pub fn slice(&self, len: usize) -> Bytes {
        let mut bytes = Bytes::from_owner(Hold(Arc::clone(&self.memory)));
        bytes.truncate(len);
        bytes
    }

    /// The whole memory for writing, or `None` while a slice of it is alive.
    pub fn writable(&mut self) -> Option<&mut [u8]> {
        self.front(usize::MAX)
    }

    /// The first `len` bytes (at most the capacity) for writing, or `None` while a slice of it is alive.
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
