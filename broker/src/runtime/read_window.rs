//! How much a background thread has its disk read at once.
//!
//! A receipt waits behind the reads that the disk has taken. Two short pieces keep a local disk busy. A volume across a
//! network needs more, and shows that by the time of its quickest read.

use std::cell::Cell;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

/// The longest request, bytes.
pub(super) const PIECE: usize = 256 << 10;
/// A shorter one counts as so many bytes.
const REQUEST_MIN: usize = 32 << 10;
/// The largest window, bytes.
const WINDOW_MAX: usize = 4 << 20;
/// The window has room for this speed.
const BYTES_PER_US: usize = 1000;

/// See the module.
pub(super) struct ReadWindow {
    /// [`WINDOW_MAX`] of them stand for the window. glommio's semaphore would let short reads pass a long one for ever.
    permits: Semaphore,
    quickest: Cell<Option<Duration>>,
}

impl Default for ReadWindow {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(WINDOW_MAX),
            quickest: Cell::new(None),
        }
    }
}

impl ReadWindow {
    /// Makes a read of at most a [`PIECE`] when its turn has come.
    pub(super) async fn run<T>(&self, bytes: usize, read: impl Future<Output = T>) -> T {
        let latency_us = self.quickest.get().unwrap_or_default().as_micros() as usize;
        let window = (latency_us * BYTES_PER_US).clamp(2 * PIECE, WINDOW_MAX);
        let share = bytes.clamp(REQUEST_MIN, PIECE) * WINDOW_MAX / window;
        // The semaphore is never closed.
        let _place = self.permits.acquire_many(share as u32).await;
        let began = Instant::now();
        let (output, took) = (read.await, began.elapsed());
        self.quickest
            .update(|it| Some(it.map_or(took, |it| it.min(took))));
        output
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::{join_all, pending};

    use super::*;

    #[test]
    fn more_reads_begin_if_they_are_short_or_the_disk_is_far() {
        for (latency_us, bytes, wanted) in [
            (100, PIECE, 2),
            (100, 4096, 16),
            (2000, PIECE, 7),
            (50_000, PIECE, 16),
        ] {
            let (window, begun) = (ReadWindow::default(), Cell::new(0));
            window.quickest.set(Some(Duration::from_micros(latency_us)));
            let read = async || {
                begun.update(|count| count + 1);
                pending::<()>().await;
            };
            join_all((0..20).map(|_| window.run(bytes, read()))).now_or_never();
            assert_eq!(begun.get(), wanted);
        }
    }
}
