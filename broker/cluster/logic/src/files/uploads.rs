//! How many files one thread uploads at once.
//!
//! A round has all its segments ready together. Where the link or the store is the limit, more uploads only get slower, and so
//! do the writes of the journal, which receipts wait for.

use std::cell::Cell;

use vela_object_store::{Clock, Error};

use crate::tasks::Limit;

/// Segments and parts of other files that are uploaded at once; further ones wait.
const UPLOADS_MAX: usize = 8;
/// An upload below this size waits only for the store's latency, as those of a take-over under light load do.
const TINY_BYTES: u64 = 128 << 10;
/// So many of them count as one.
const TINY_UPLOADS: usize = 4;
/// A smaller upload takes little from the others.
const LARGE_BYTES: u64 = 512 << 10;
/// No upload that ends within so many milliseconds is slow.
const QUICK_MS: u64 = 200;

/// The number of large uploads that the store takes without getting slow.
#[derive(Copy, Clone, Debug)]
struct Width {
    uploads: usize,
    /// The best speed since one was last alone.
    bytes_per_ms: u64,
}

impl Default for Width {
    fn default() -> Self {
        Self {
            uploads: 1,
            bytes_per_ms: 0,
        }
    }
}

impl Width {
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

/// See the module.
#[derive(Default)]
pub(super) struct Uploads {
    all: Limit,
    large: Limit,
    width: Cell<Width>,
}

impl Uploads {
    /// Runs an upload of so many bytes when its turn has come.
    pub(super) async fn run<T>(
        &self,
        clock: &impl Clock,
        bytes: u64,
        upload: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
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

    fn settled(from: Width, took_ms: impl Fn(u64) -> u64) -> Width {
        (0..50).fold(from, |it, _| it.after(4 << 20, took_ms(it.uploads as u64)))
    }

    #[test]
    fn uploads_are_few_only_where_they_slow_each_other_down() {
        let quick = settled(Width::default(), |uploads| 20 * uploads);
        let narrow = settled(quick, |uploads| 150 * uploads);
        let distant = settled(narrow, |_| 900);
        assert_eq!((quick.uploads, distant.uploads), (UPLOADS_MAX, UPLOADS_MAX));
        assert!(narrow.uploads <= 3, "{narrow:?}");
    }
}
