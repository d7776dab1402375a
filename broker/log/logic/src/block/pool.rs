//! A pool of reusable page-aligned buffers for log blocks.

use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{PAGE, put_at};
use vela_base::invariant::invariant;

/// A page-aligned buffer, as required for direct IO.
pub struct AlignedBuf {
    memory: Vec<u8>,
    start: usize,
    pub(super) capacity: usize,
    /// Whether the buffer has been idle since the last call to [`BufferPool::free_unused`].
    is_unused: bool,
}

impl AlignedBuf {
    /// A zeroed buffer of `capacity` bytes.
    pub fn new(capacity: usize) -> Self {
        let memory = vec![0u8; capacity + PAGE];
        // `align_offset` may report that alignment is impossible; direct IO then refuses the buffer.
        let start = memory.as_ptr().align_offset(PAGE).min(PAGE);
        Self {
            memory,
            start,
            capacity,
            is_unused: false,
        }
    }

    /// Returns the buffer's memory use in bytes, including the alignment overhead.
    pub(super) fn footprint(&self) -> usize {
        self.memory.len()
    }

    /// The whole buffer.
    pub fn bytes(&self) -> &[u8] {
        self.memory
            .get(self.start..self.start + self.capacity)
            .unwrap_or_default()
    }

    /// The whole buffer, for writing.
    #[inline]
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        self.memory
            .get_mut(self.start..self.start + self.capacity)
            .unwrap_or_default()
    }

    /// Copies `data` to offset `at`.
    pub fn put(&mut self, at: usize, data: &[u8]) {
        put_at(self.bytes_mut(), at, data);
    }
}

impl AsRef<[u8]> for AlignedBuf {
    fn as_ref(&self) -> &[u8] {
        self.bytes()
    }
}

/// Rounds `len` up to a buffer size class. There are eight classes per power of two, in whole
/// pages, so that little memory is wasted and idle buffers can be reused.
pub(super) fn size_class(len: usize) -> usize {
    let len = len.max(PAGE);
    len.next_multiple_of((len.next_power_of_two() / 16).max(PAGE))
}

/// Derives the checksum seed (salt) of log block `seq` from the epoch number and the random nonce
/// with which the log was opened.
pub fn salt_of(epoch: u64, nonce: u64, seq: u64) -> u32 {
    let words = [epoch, nonce, seq].map(u64::to_le_bytes);
    crc32c::crc32c(words.as_flattened())
}

/// Provides buffers and checksum seeds (salts) for the blocks that one shard writes in one log
/// epoch, that is, until its log is reopened.
///
/// The buffers of finished blocks are reused, because returning pages to the kernel and taking
/// fresh ones for every block costs more than half of a shard's throughput. Buffers come in a few
/// sizes ([`size_class`]).
#[derive(Clone)]
pub struct BufferPool {
    inner: Arc<BlockBufferPoolState>,
}

struct BlockBufferPoolState {
    epoch: u64,
    nonce: u64,
    salts: AtomicU64,
    idle: Arc<BlockBufferFreeList>,
}

/// The free list of log block buffers, shared by all shards of one core (event loop thread).
struct BlockBufferFreeList {
    /// Maximum total size of the idle buffers, in bytes. Any excess is freed.
    bytes_max: usize,
    /// Total size of the idle buffers, in bytes. Modified only while `buffers` is locked.
    bytes: AtomicUsize,
    buffers: Mutex<VecDeque<AlignedBuf>>,
}

impl fmt::Debug for BufferPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BufferPool")
            .field("idle_bytes", &self.idle_bytes())
            .finish_non_exhaustive()
    }
}

impl BufferPool {
    /// Creates a buffer pool for one shard in one log epoch. Each shard needs its own pool, because
    /// the pool also generates the sequence of checksum seeds (salts) for its blocks.
    pub fn new(epoch: u64, idle_bytes_max: usize) -> Self {
        Self::with_nonce(epoch, 0, 0, idle_bytes_max)
    }

    /// Like [`Self::new`], for log blocks whose headers carry the random number `nonce` and that
    /// are numbered from `first_seq`. A block's checksum seed can then be derived from its number,
    /// so `vela repair` can verify the records of a block whose header is lost.
    pub fn with_nonce(epoch: u64, nonce: u64, first_seq: u64, idle_bytes_max: usize) -> Self {
        let idle = Arc::new(BlockBufferFreeList {
            bytes_max: idle_bytes_max,
            bytes: AtomicUsize::new(0),
            buffers: Mutex::default(),
        });
        Self::with_idle(epoch, nonce, first_seq, idle)
    }

    fn with_idle(epoch: u64, nonce: u64, first_seq: u64, idle: Arc<BlockBufferFreeList>) -> Self {
        let salts = AtomicU64::new(first_seq);
        let inner = Arc::new(BlockBufferPoolState {
            epoch,
            nonce,
            salts,
            idle,
        });
        Self { inner }
    }

    /// Makes this pool share the idle buffers and the size limit of `other` instead of keeping its
    /// own.
    pub fn share_with(&mut self, other: &Self) {
        let BlockBufferPoolState {
            epoch,
            nonce,
            salts,
            ..
        } = &*self.inner;
        let idle = Arc::clone(&other.inner.idle);
        *self = Self::with_idle(*epoch, *nonce, salts.load(Ordering::Relaxed), idle);
    }

    /// Returns the total size in bytes of the idle buffers, which may be shared with other pools.
    pub fn idle_bytes(&self) -> usize {
        self.inner.idle.bytes.load(Ordering::Relaxed)
    }

    /// Frees up to `bytes` of idle memory, and returns the bytes freed.
    pub fn shrink(&self, bytes: usize) -> usize {
        let mut freed = Vec::new();
        let mut sum = 0;
        {
            let mut idle = self.idle();
            while sum < bytes
                && let Some(buf) = idle.pop_front()
            {
                sum += buf.footprint();
                freed.push(buf);
            }
            self.taken(sum);
        }
        sum
    }

    /// Frees the buffers that no block has used since the last call.
    pub fn free_unused(&self) {
        let unused = |buf: &mut AlignedBuf| {
            std::mem::replace(&mut buf.is_unused, true).then(|| buf.footprint())
        };
        let bytes = self.idle().iter_mut().filter_map(unused).sum();
        self.shrink(bytes);
    }

    /// Subtracts `bytes` from the idle byte count. The caller must hold the lock on the idle
    /// buffers.
    fn taken(&self, bytes: usize) {
        let before = self.inner.idle.bytes.fetch_sub(bytes, Ordering::Relaxed);
        invariant!(
            bytes <= before,
            "{bytes} bytes are taken of {before} idle ones"
        );
    }

    fn idle(&self) -> MutexGuard<'_, VecDeque<AlignedBuf>> {
        self.inner
            .idle
            .buffers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn salt(&self) -> u32 {
        let number = self.inner.salts.fetch_add(1, Ordering::Relaxed);
        salt_of(self.inner.epoch, self.inner.nonce, number)
    }

    pub(super) fn nonce(&self) -> u64 {
        self.inner.nonce
    }

    pub(super) fn take(&self, len: usize) -> AlignedBuf {
        let capacity = size_class(len);
        {
            let mut idle = self.idle();
            if let Some(at) = idle.iter().rposition(|b| b.capacity == capacity)
                && let Some(buf) = idle.remove(at)
            {
                self.taken(buf.footprint());
                return buf;
            }
        }
        AlignedBuf::new(capacity)
    }

    pub(super) fn give(&self, mut buf: AlignedBuf) {
        buf.is_unused = false;
        let Some(others_max) = self.inner.idle.bytes_max.checked_sub(buf.footprint()) else {
            return;
        };
        let mut idle = self.idle();
        // Evict the oldest buffers. Otherwise buffers sized for an earlier workload would occupy
        // the pool forever.
        while self.inner.idle.bytes.load(Ordering::Relaxed) > others_max
            && let Some(oldest) = idle.pop_front()
        {
            self.taken(oldest.footprint());
        }
        self.inner
            .idle
            .bytes
            .fetch_add(buf.footprint(), Ordering::Relaxed);
        idle.push_back(buf);
    }
}

/// Owns a finished block's memory, and returns it to the pool when the last slice is dropped.
pub(super) struct PooledBlockBuffer {
    pub(super) buf: Option<AlignedBuf>,
    pub(super) len: usize,
    pub(super) pool: BufferPool,
}

impl AsRef<[u8]> for PooledBlockBuffer {
    fn as_ref(&self) -> &[u8] {
        self.buf
            .as_ref()
            .and_then(|b| b.bytes().get(..self.len))
            .unwrap_or_default()
    }
}

impl Drop for PooledBlockBuffer {
    fn drop(&mut self) {
        if let Some(buf) = self.buf.take() {
            self.pool.give(buf);
        }
    }
}
