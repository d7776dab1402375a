//! Waiting for a signal, or for a limited time.

use futures_util::future::{Either, select};
use futures_util::task::AtomicWaker;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

/// Wakes the one job that waits for it. A signal that comes while the job works is kept.
#[derive(Default)]
pub(crate) struct Signal {
    is_raised: AtomicBool,
    waker: AtomicWaker,
}

impl Signal {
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

/// The outcome of `work`, unless `end` comes first.
pub(crate) async fn before<T>(
    end: impl Future<Output = ()>,
    work: impl Future<Output = T>,
) -> Option<T> {
    match select(pin!(work), pin!(end)).await {
        Either::Left((outcome, _)) => Some(outcome),
        Either::Right(_) => None,
    }
}
