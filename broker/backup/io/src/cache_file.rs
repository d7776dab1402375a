//! The chunks of offloaded files that are kept on the disk.
//!
//! The cache is one file without a name, so a start begins with an empty one. It holds the frames of objects as they
//! are, and every read verifies them. So nothing has to keep a slot from being replaced while it is read.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use vela_object_store::Error;
use vela_object_store::cache::{Medium, Slots};
use vela_object_store::object::{CHUNK_BYTES, Chunk, stored_len};
use vela_object_store_io::{Report, blocking};

const SLOT_BYTES: u64 = stored_len(CHUNK_BYTES);

/// See the module.
pub(crate) struct CacheFile {
    file: Arc<File>,
    /// Bytes of the volume that the file leaves free, since offloading needs them on a full disk.
    headroom: u64,
    is_cramped: Cell<bool>,
    slots: RefCell<Slots>,
    /// A write has failed, and that was logged.
    cannot_cache: Cell<bool>,
    report: Report,
}

impl CacheFile {
    pub(crate) fn new(file: File, bytes: u64, headroom: u64, report: Report) -> Self {
        Self {
            file: Arc::new(file),
            headroom,
            is_cramped: Cell::new(false),
            slots: RefCell::new(Slots::new((bytes / SLOT_BYTES) as usize)),
            cannot_cache: Cell::new(false),
            report,
        }
    }

    /// Whether the file has no room to grow.
    pub(crate) fn is_cramped(&self) -> bool {
        self.is_cramped.get()
    }

    /// Bytes of the slot that had a chunk when the call began.
    pub(crate) async fn read(&self, chunk: Chunk, range: Range<u64>) -> Option<Vec<u8>> {
        let (slot, file) = (self.slots.borrow().find(&chunk)?, Arc::clone(&self.file));
        let read = blocking(move || {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            let offset = slot as u64 * SLOT_BYTES + range.start;
            file.read_exact_at(&mut bytes, offset).map(|()| bytes)
        });
        let warn =
            |error: &Error| tracing::warn!("the cache of offloaded files cannot be read: {error}");
        read.await.inspect_err(warn).ok()
    }

    /// The slot for the next chunk, if there is room for one.
    fn take_slot(&self) -> Option<usize> {
        let mut slots = self.slots.borrow_mut();
        // The watch of the disk reports it if the free space is unknown.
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

impl Medium<Chunk> for CacheFile {
    fn contains(&self, chunk: &Chunk) -> bool {
        self.slots.borrow().find(chunk).is_some()
    }

    async fn keep(&self, chunk: Chunk, stored: Bytes) {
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
