//! Limits the number of concurrent uploads of one thread.
//!
//! An upload round (the periodic upload of journaled blocks as log segments) has all its segments
//! ready at the same time. If the network or the object store is the bottleneck, more concurrency
//! only slows down each upload, and also the journal writes that send receipts wait for.

use std::cell::Cell;

use vela_object_store::{Clock, ObjectStoreError};

use crate::tasks::LocalSemaphore;

/// Maximum number of objects (log segments and parts of other files) that are uploaded
/// concurrently. Further uploads wait.
const UPLOADS_MAX: usize = 8;
/// Uploads below this size in bytes are bound by latency, not bandwidth. They are typical when the
/// shards of a lightly loaded dead broker are taken over.
const TINY_BYTES: u64 = 128 << 10;
/// This many uploads below `TINY_BYTES` count as one upload towards `UPLOADS_MAX`.
const TINY_UPLOADS: usize = 4;
/// Uploads of at least this size in bytes count as large. Smaller uploads take little bandwidth
/// from the others.
const LARGE_BYTES: u64 = 512 << 10;
/// An upload that completes within this many milliseconds never counts as slow.
const QUICK_MS: u64 = 200;

/// The adaptive limit on concurrent large uploads: the number that the object store handles without
/// slowing down.
#[derive(Copy, Clone, Debug)]
struct UploadConcurrencyLimit {
    uploads: usize,
    /// The highest upload speed observed since the concurrency limit was last 1.
    bytes_per_ms: u64,
}

impl Default for UploadConcurrencyLimit {
    fn default() -> Self {
        Self {
            uploads: 1,
            bytes_per_ms: 0,
        }
    }
}

impl UploadConcurrencyLimit {
    fn after(self, bytes: u64, took_ms: u64) -> Self {
        let speed = bytes / took_ms.max(1);
        let bytes_per_ms = match self.uploads {
            1 => speed,
            _ => speed.max(self.bytes_per_ms),
        };
        let uploads = match took_ms > QUICK_MS && 2 * speed < bytes_per_ms {
            true => self.uploads - 1,
            false => UPLOADS_MAX.min(self.uploads + 1),
        };
        Self {
            uploads,
            bytes_per_ms,
        }
    }
}

/// Limits the number of concurrent uploads of one thread.
#[derive(Default)]
pub(super) struct UploadLimiter {
    all: LocalSemaphore,
    large: LocalSemaphore,
    width: Cell<UploadConcurrencyLimit>,
}

impl UploadLimiter {
    /// Waits for a free upload slot, and then runs an upload of `bytes` bytes.
    pub(super) async fn run<T>(
        &self,
        clock: &impl Clock,
        bytes: u64,
        upload: impl Future<Output = Result<T, ObjectStoreError>>,
    ) -> Result<T, ObjectStoreError> {
        let _place = match bytes >= LARGE_BYTES {
            true => Some(self.large.enter(1, || self.width.get().uploads).await),
            false => None,
        };
        let places = if bytes < TINY_BYTES { 1 } else { TINY_UPLOADS };
        let _among_all = self.all.enter(places, || TINY_UPLOADS * UPLOADS_MAX).await;
        let began_ms = clock.now_ms();
        let outcome = upload.await?;
        if bytes >= LARGE_BYTES {
            (self.width).update(|it| it.after(bytes, clock.now_ms() - began_ms));
        }
        Ok(outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settled(
        from: UploadConcurrencyLimit,
        took_ms: impl Fn(u64) -> u64,
    ) -> UploadConcurrencyLimit {
        (0..50).fold(from, |it, _| it.after(4 << 20, took_ms(it.uploads as u64)))
    }

    #[test]
    fn uploads_are_few_only_where_they_slow_each_other_down() {
        let quick = settled(UploadConcurrencyLimit::default(), |uploads| 20 * uploads);
        let narrow = settled(quick, |uploads| 150 * uploads);
        let distant = settled(narrow, |_| 900);
        assert_eq!((quick.uploads, distant.uploads), (UPLOADS_MAX, UPLOADS_MAX));
        assert!(narrow.uploads <= 3, "{narrow:?}");
    }
}
