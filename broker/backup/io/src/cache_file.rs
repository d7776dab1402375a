//! On-disk cache for chunks (download units) of offloaded files.
//!
//! The cache is a single unnamed temporary file, so it is empty after a restart. It stores the
//! bytes of bucket objects unchanged, with their checksums, and every read verifies them. A slot of
//! the file therefore needs no protection against being replaced during a read.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use vela_object_store::ObjectStoreError;
use vela_object_store::cache::{CacheFileSlotMap, ObjectChunkCacheStorage};
use vela_object_store::object::{CHUNK_BYTES, ObjectChunk, stored_len};
use vela_object_store_io::{BucketStatusHandle, blocking};

const SLOT_BYTES: u64 = stored_len(CHUNK_BYTES);

/// On-disk cache for chunks of offloaded files: one file divided into fixed-size slots.
pub(crate) struct OffloadCacheFile {
    file: Arc<File>,
    /// Disk space in bytes that the cache leaves free, because offloading needs it when the disk is
    /// full.
    headroom: u64,
    is_cramped: Cell<bool>,
    slots: RefCell<CacheFileSlotMap>,
    /// Whether a failed cache write has already been logged.
    cannot_cache: Cell<bool>,
    report: BucketStatusHandle,
}

impl OffloadCacheFile {
    pub(crate) fn new(file: File, bytes: u64, headroom: u64, report: BucketStatusHandle) -> Self {
        Self {
            file: Arc::new(file),
            headroom,
            is_cramped: Cell::new(false),
            slots: RefCell::new(CacheFileSlotMap::new((bytes / SLOT_BYTES) as usize)),
            cannot_cache: Cell::new(false),
            report,
        }
    }

    /// Returns whether the cache file cannot grow because the disk is low on space.
    pub(crate) fn is_cramped(&self) -> bool {
        self.is_cramped.get()
    }

    /// Reads `range` from the cache slot that held `chunk` of an offloaded file when the call
    /// began. Returns `None` on a cache miss or a read error.
    pub(crate) async fn read(&self, chunk: ObjectChunk, range: Range<u64>) -> Option<Vec<u8>> {
        let (slot, file) = (self.slots.borrow().find(&chunk)?, Arc::clone(&self.file));
        let read = blocking(move || {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            let offset = slot as u64 * SLOT_BYTES + range.start;
            file.read_exact_at(&mut bytes, offset).map(|()| bytes)
        });
        let warn = |error: &ObjectStoreError| {
            tracing::warn!("the cache of offloaded files cannot be read: {error}")
        };
        read.await.inspect_err(warn).ok()
    }

    /// Allocates a cache file slot for a new chunk of an offloaded file. When the disk is low on
    /// space, only an existing slot is reused, if there is one.
    fn take_slot(&self) -> Option<usize> {
        let mut slots = self.slots.borrow_mut();
        // If the free space is unknown, the disk monitor in `offload.rs` reports that.
        let found = rustix::fs::fstatvfs(&*self.file)
            .ok()
            .filter(|it| it.f_blocks > 0);
        let free = found.map_or(u64::MAX, |it| it.f_bavail.saturating_mul(it.f_frsize));
        let is_cramped = !slots.is_full() && free < self.headroom + SLOT_BYTES;
        self.is_cramped.set(is_cramped);
        match is_cramped {
            true => slots.take_used(),
            false => Some(slots.take()),
        }
    }
}

impl ObjectChunkCacheStorage<ObjectChunk> for OffloadCacheFile {
    fn contains(&self, chunk: &ObjectChunk) -> bool {
        self.slots.borrow().find(chunk).is_some()
    }

    async fn keep(&self, chunk: ObjectChunk, stored: Bytes) {
        let (Some(slot), file) = (self.take_slot(), Arc::clone(&self.file)) else {
            return;
        };
        let written = blocking(move || file.write_all_at(&stored, slot as u64 * SLOT_BYTES)).await;
        let mut slots = self.slots.borrow_mut();
        match written {
            Ok(()) => slots.set(slot, Some(chunk)),
            Err(error) if !self.cannot_cache.replace(true) => {
                tracing::warn!("the cache of offloaded files cannot be written: {error}");
            }
            Err(_) => {}
        }
        (self.report).change(|status| status.cache_bytes = slots.used() as u64 * SLOT_BYTES);
    }
}
