//! Async helpers: a wakeup signal and a timeout combinator.

use futures_util::future::{Either, select};
use futures_util::task::AtomicWaker;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

/// Wakes a single waiting task. A signal raised while the task is not waiting is remembered.
///
/// The cluster's `LocalTaskNotifier` cannot serve here, because the control plane must be `Sync`.
/// That type keeps a list of waiters, which would then need a lock, and logic crates use no locks.
#[derive(Default)]
pub(crate) struct JobWakeupSignal {
    is_raised: AtomicBool,
    waker: AtomicWaker,
}

impl JobWakeupSignal {
    pub(crate) fn raise(&self) {
        self.is_raised.store(true, Ordering::Release);
        self.waker.wake();
    }

    pub(crate) async fn raised(&self) {
        let raised = poll_fn(|cx| {
            self.waker.register(cx.waker());
            match self.is_raised.swap(false, Ordering::Acquire) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        });
        raised.await;
    }
}

/// Returns the result of `work`, or `None` if `end` completes first.
pub(crate) async fn run_until<T>(
    end: impl Future<Output = ()>,
    work: impl Future<Output = T>,
) -> Option<T> {
    match select(pin!(work), pin!(end)).await {
        Either::Left((outcome, _)) => Some(outcome),
        Either::Right(_) => None,
    }
}
