//! Decides when the broker next writes to its write-ahead journal: at a fixed interval (the beat),
//! or as soon as the previous write completes.

use vela_object_store::Clock;

use super::WINDOW;
use crate::tasks::{LocalTaskNotifier, with_timeout_ms};

/// How long to wait for the core threads' log blocks after each journal write interval elapses, in
/// milliseconds.
const GATHER_MS: u64 = 2;

/// The pending and in-flight writes of the write-ahead journal to one store: the bucket, or a
/// low-latency store such as PostgreSQL.
pub(super) struct JournalWriteQueueStats {
    pub(super) has_work: bool,
    /// Whether the pending data fills a whole write, or must not wait for the write interval for
    /// another reason.
    pub(super) is_urgent: bool,
    pub(super) under_way: usize,
}

pub(super) struct JournalWriteRateLimiter {
    /// The write interval in milliseconds. With 0 there is no timer: one small object is in flight
    /// while the next object accumulates.
    beat_ms: u64,
    due_ms: u64,
}

impl JournalWriteRateLimiter {
    pub(super) fn new(beat_ms: u64) -> Self {
        Self { beat_ms, due_ms: 0 }
    }

    /// Waits until the next write to the write-ahead journal is due. This method is cancel safe.
    pub(super) async fn next(
        &mut self,
        clock: &impl Clock,
        work: &LocalTaskNotifier,
        demand: impl Fn() -> JournalWriteQueueStats,
    ) {
        let beat = self.beat_ms;
        let is_ready = |it: JournalWriteQueueStats| {
            let has_turn = beat > 0 || it.is_urgent || it.under_way == 0;
            it.has_work && has_turn && (it.under_way as u64) < WINDOW
        };
        work.until(|| is_ready(demand())).await;
        if beat > 0 {
            if let wait @ 1.. = self.due_ms.saturating_sub(clock.now_ms()) {
                with_timeout_ms(clock, wait, work.until(|| demand().is_urgent)).await;
            }
            self.due_ms =
                clock.now_ms() + beat - (clock.wall_ms() - GATHER_MS.min(beat / 2)) % beat;
        }
    }
}
