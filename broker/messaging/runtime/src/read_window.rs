//! Limits the bytes of disk reads that a background thread has in flight.
//!
//! Log writes, and so send receipts, queue behind the reads that the disk has accepted. Two short
//! requests keep a local disk busy. A network volume needs more, which is detected from its lowest
//! read latency. While no messages are published, reads may use the whole disk.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

/// Maximum size of one read request, in bytes.
pub(super) const PIECE: usize = 256 << 10;
/// A shorter read request counts as this many bytes against the limit on disk reads in flight.
const REQUEST_MIN: usize = 32 << 10;
/// The highest limit on the bytes of disk reads in flight (the read window).
const WINDOW_MAX: usize = 4 << 20;
/// The read throughput, in bytes per microsecond, that the limit on disk reads in flight is sized
/// for.
const BYTES_PER_US: usize = 1000;
/// How long the limit on disk reads in flight stays low after a publish.
const QUIET: Duration = Duration::from_secs(1);

/// Maximum pause after a disk read. The pause normally lasts as long as the read took, which would
/// double a disk stall.
const REST_MAX: Duration = Duration::from_millis(10);

/// The number of messages that have been published on all cores.
#[derive(Clone, Default)]
pub(super) struct BrokerPublishedMessageCounter(Arc<AtomicU64>);

impl BrokerPublishedMessageCounter {
    pub(super) fn add(&self, messages: u64) {
        if messages > 0 {
            self.0.fetch_add(messages, Ordering::Relaxed);
        }
    }
}

/// Limits the bytes of disk reads that a background thread has in flight, to protect the latency of
/// log writes.
pub(super) struct DiskReadLimiter {
    /// Limits the disk reads in flight; [`WINDOW_MAX`] permits represent the whole current limit.
    /// glommio's semaphore is not used because short reads could starve a long read.
    permits: Semaphore,
    quickest: Cell<Option<Duration>>,
    published: BrokerPublishedMessageCounter,
    /// The last seen count of published messages, and when it was first seen. `None` while the
    /// count is 0.
    seen: Cell<Option<(u64, Instant)>>,
}

impl Default for DiskReadLimiter {
    fn default() -> Self {
        Self::new(BrokerPublishedMessageCounter::default())
    }
}

impl DiskReadLimiter {
    pub(super) fn new(published: BrokerPublishedMessageCounter) -> Self {
        Self {
            permits: Semaphore::new(WINDOW_MAX),
            quickest: Cell::new(None),
            published,
            seen: Cell::new(None),
        }
    }

    fn bytes(&self, now: Instant) -> usize {
        let count = self.published.0.load(Ordering::Relaxed);
        if count > self.seen.get().map_or(0, |it| it.0) {
            self.seen.set(Some((count, now)));
        }
        if self.seen.get().is_none_or(|(_, at)| now >= at + QUIET) {
            return WINDOW_MAX;
        }
        let latency_us = self.quickest.get().unwrap_or_default().as_micros() as usize;
        (latency_us * BYTES_PER_US).clamp(2 * PIECE, WINDOW_MAX)
    }

    /// Returns how long a completed disk read keeps counting as in flight. Backlog reads that
    /// saturate the disk delay send receipts however few are in flight. So while messages are
    /// published, a long read pauses for as long as it took.
    fn rest(&self, bytes: usize, took: Duration, now: Instant) -> Option<Duration> {
        (bytes >= 2 * REQUEST_MIN && self.bytes(now) < WINDOW_MAX).then_some(took.min(REST_MAX))
    }

    /// Runs a disk read of at most [`PIECE`] bytes once the limit on reads in flight allows it.
    /// Only reads for consumers pause afterwards, because background jobs have their own rate
    /// limit.
    pub(super) async fn run<T>(
        &self,
        bytes: usize,
        is_for_consumer: bool,
        read: impl Future<Output = T>,
    ) -> T {
        let share = bytes.clamp(REQUEST_MIN, PIECE) * WINDOW_MAX / self.bytes(Instant::now());
        // The semaphore is never closed.
        let _place = self.permits.acquire_many(share as u32).await;
        let began = Instant::now();
        let (output, took) = (read.await, began.elapsed());
        self.quickest
            .update(|it| Some(it.map_or(took, |it| it.min(took))));
        if is_for_consumer && let Some(rest) = self.rest(bytes, took, began + took) {
            glommio::timer::sleep(rest).await;
        }
        output
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::{join_all, pending};

    use super::*;

    #[test]
    fn only_long_reads_beside_publishes_rest() {
        let (window, now) = (DiskReadLimiter::default(), Instant::now());
        assert_eq!(window.rest(PIECE, QUIET, now), None);
        window.published.add(1);
        assert_eq!(
            [REQUEST_MIN, PIECE].map(|it| window.rest(it, QUIET, now)),
            [None, Some(REST_MAX)]
        );
    }

    #[test]
    fn the_window_is_wide_while_nobody_publishes() {
        let (window, now) = (DiskReadLimiter::default(), Instant::now());
        assert_eq!(window.bytes(now), WINDOW_MAX);
        window.published.add(1);
        let later = [now, now + QUIET / 2, now + QUIET].map(|at| window.bytes(at));
        assert_eq!(later, [2 * PIECE, 2 * PIECE, WINDOW_MAX]);
    }

    #[test]
    fn more_reads_begin_if_they_are_short_or_the_disk_is_far() {
        for (latency_us, bytes, wanted) in [
            (100, PIECE, 2),
            (100, 4096, 16),
            (2000, PIECE, 7),
            (50_000, PIECE, 16),
        ] {
            let (window, begun) = (DiskReadLimiter::default(), Cell::new(0));
            window.quickest.set(Some(Duration::from_micros(latency_us)));
            window.published.add(1);
            let read = async || {
                begun.update(|count| count + 1);
                pending::<()>().await;
            };
            join_all((0..20).map(|_| window.run(bytes, false, read()))).now_or_never();
            assert_eq!(begun.get(), wanted);
        }
    }
}
