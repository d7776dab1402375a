//! The storage backend for a redb database file. It preallocates reserve disk space, and detects
//! pages that are corrupted while the file is open.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use rustix::io::Errno;

/// redb's page size, in bytes.
const PAGE: usize = 4096;
/// Disk space in bytes that stays preallocated after the last used page. On a full disk, new keys
/// may use half of it.
pub(super) const RESERVE: u64 = 1 << 20;

/// A file system call into which tests can inject a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RedbFaultInjectionPoint {
    Allocate,
    Write,
    Sync,
}

#[cfg(test)]
pub(super) type RedbFaultHook = Box<dyn FnMut(RedbFaultInjectionPoint) -> io::Result<()> + Send>;

/// Flags that the metadata store shares with the backends of its files.
#[derive(Default)]
pub(super) struct RedbBackendFlags {
    /// Whether the current redb transaction adds a key, in which case it must leave half of the
    /// preallocated disk space for deletions and updates.
    pub(super) adds_key: AtomicBool,
    #[cfg(test)]
    pub(super) fault: Mutex<Option<RedbFaultHook>>,
}

impl RedbBackendFlags {
    #[cfg(not(test))]
    fn before(&self, _: RedbFaultInjectionPoint) -> io::Result<()> {
        Ok(())
    }

    #[cfg(test)]
    fn before(&self, call: RedbFaultInjectionPoint) -> io::Result<()> {
        let mut fault = self.fault.lock().unwrap_or_else(PoisonError::into_inner);
        fault.as_mut().map_or(Ok(()), |fault| fault(call))
    }
}

impl std::fmt::Debug for RedbBackendFlags {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Control").finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub(super) struct RedbFileBackend {
    file: File,
    control: Arc<RedbBackendFlags>,
    state: Mutex<RedbBackendState>,
}

#[derive(Debug, Default)]
struct RedbBackendState {
    /// Number of bytes from the start of the file for which disk space is allocated.
    allocated: u64,
    /// The CRC-32C of each page as it was first read or last written. redb verifies its own checksums only when it
    /// opens a file; later it would use a damaged page, or panic on it.
    checksums: Vec<Option<u32>>,
}

impl RedbBackendState {
    /// Returns the checksum slot for the page at `offset`. The first page has none, because redb
    /// reads it only when opening the file.
    fn checksum(&mut self, offset: u64) -> Option<&mut Option<u32>> {
        let page = usize::try_from(offset / PAGE as u64).ok()?;
        if page == 0 || !offset.is_multiple_of(PAGE as u64) {
            return None;
        }
        if self.checksums.len() <= page {
            self.checksums.resize(page + 1, None);
        }
        self.checksums.get_mut(page)
    }
}

/// The whole pages of `data`, each with its offset in the file.
fn pages(offset: u64, data: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    (offset..).step_by(PAGE).zip(data.chunks_exact(PAGE))
}

impl RedbFileBackend {
    /// Opens an existing file.
    pub(super) fn open(path: &Path, control: &Arc<RedbBackendFlags>) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        // After a failed sync the page cache may hold pages that the device does not have.
        if let Err(error) = fadvise(&file, 0, None, Advice::DontNeed) {
            tracing::debug!("{} is verified from the cache: {error}", path.display());
        }
        let backend = Self {
            file,
            control: Arc::clone(control),
            state: Mutex::default(),
        };
        backend.renew_reserve(&mut backend.state())?;
        Ok(backend)
    }

    fn state(&self) -> MutexGuard<'_, RedbBackendState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Preallocates [`RESERVE`] bytes of disk space after the end of the file, if the disk has
    /// enough space.
    fn renew_reserve(&self, state: &mut RedbBackendState) -> io::Result<()> {
        let metadata = self.file.metadata()?;
        state.allocated = metadata.blocks() * 512;
        self.allocate(state, metadata.len() + RESERVE)
    }

    /// Allocates disk space for the first `len` bytes. A full disk is not an error, and leaves
    /// `state.allocated` unchanged.
    fn allocate(&self, state: &mut RedbBackendState, len: u64) -> io::Result<()> {
        let allocated = self
            .control
            .before(RedbFaultInjectionPoint::Allocate)
            .and_then(|()| {
                fallocate(&self.file, FallocateFlags::KEEP_SIZE, 0, len).map_err(io::Error::from)
            });
        match allocated {
            Ok(()) => state.allocated = len,
            Err(error) => match Errno::from_io_error(&error) {
                Some(Errno::NOSPC | Errno::DQUOT | Errno::FBIG | Errno::INTR) => {}
                // This file system does not support preallocation, so no space is set aside for a
                // full disk.
                Some(Errno::OPNOTSUPP | Errno::NOSYS) => state.allocated = u64::MAX,
                _ => return Err(error),
            },
        }
        Ok(())
    }
}

impl redb::StorageBackend for RedbFileBackend {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(out, offset)?;
        let mut state = self.state();
        for (offset, page) in pages(offset, out) {
            let found = crc32c::crc32c(page);
            if let Some(known) = state.checksum(offset)
                && *known.get_or_insert(found) != found
            {
                let what = format!("the page at byte {offset} has changed on the disk");
                return Err(io::Error::new(io::ErrorKind::InvalidData, what));
            }
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let shrinks = len <= self.len()?;
        self.file.set_len(len)?;
        if shrinks {
            // Truncation also releases the space preallocated after the end of the file, so renew
            // it.
            let mut state = self.state();
            let pages = usize::try_from(len / PAGE as u64).unwrap_or(usize::MAX);
            state.checksums.truncate(pages);
            self.renew_reserve(&mut state)?;
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.control.before(RedbFaultInjectionPoint::Sync)?;
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut state = self.state();
        let end = offset + data.len() as u64;
        if end + RESERVE > state.allocated {
            self.allocate(&mut state, end + RESERVE + RESERVE / 4)?;
        }
        if end + RESERVE / 2 > state.allocated && self.control.adds_key.load(Ordering::Relaxed) {
            return Err(Errno::NOSPC.into());
        }
        self.control.before(RedbFaultInjectionPoint::Write)?;
        self.file.write_all_at(data, offset)?;
        for (offset, page) in pages(offset, data) {
            if let Some(known) = state.checksum(offset) {
                *known = Some(crc32c::crc32c(page));
            }
        }
        Ok(())
    }
}
