//! Admission control for sends: a send reserves memory before it is queued, and releases it when
//! the send completes.
//!
//! The rules, most important first:
//! * A send is charged its encoded payload plus [`MESSAGE_OVERHEAD`], so the limit bounds the
//!   number of pending messages as well as their bytes.
//! * A caller may wait for memory. Tasks and threads wait in one FIFO queue. The client's internal
//!   tasks never wait, because they may be the ones that must free the memory. [`client_task`] and
//!   [`as_client_task`] mark them.
//! * The [`Reservation`] stays with the message. Dropping the send's future does not release it.
//! * The reservation is released *before* the caller is notified, so that a send issued on
//!   completion can reuse the memory.

use crate::{Error, MemoryLimit, Reservation, Result};
use std::cell::Cell;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use vela_limiter::Full;

/// Bytes charged per pending message in addition to its payload, for metadata, queue slots and the
/// caller's handle.
pub const MESSAGE_OVERHEAD: u64 = 1024;

/// Returns the number of bytes charged for a send whose encoded payload has the given size.
#[must_use]
pub fn charge(payload: usize) -> u64 {
    u64::try_from(payload)
        .unwrap_or(u64::MAX)
        .saturating_add(MESSAGE_OVERHEAD)
}

impl From<Full> for Error {
    fn from(full: Full) -> Self {
        Self::MemoryBufferIsFull {
            used: full.used,
            limit: full.limit,
            wanted: full.wanted,
        }
    }
}

/// Reserves memory for an asynchronous send. `may_wait` is the setting `block_if_queue_full`.
///
/// # Errors
/// [`Error::MemoryBufferIsFull`] if the limit is reached and either `may_wait` is false or the
/// caller is one of the client's internal tasks.
pub async fn admit(limit: &MemoryLimit, bytes: u64, may_wait: bool) -> Result<Reservation> {
    match limit.try_reserve(bytes) {
        Ok(reservation) => Ok(reservation),
        Err(_) if may_wait && !in_client_task() => Ok(limit.reserve(bytes).await),
        Err(full) => Err(full.into()),
    }
}

/// Reserves memory for a blocking send. Like [`admit`], but blocks the calling thread.
///
/// # Errors
/// As for [`admit`]. Also [`Error::WouldBlock`] if the limit is reached and this thread runs a
/// tokio runtime, whose tasks would be blocked.
pub fn admit_blocking(limit: &MemoryLimit, bytes: u64, may_wait: bool) -> Result<Reservation> {
    match limit.try_reserve(bytes) {
        Ok(reservation) => Ok(reservation),
        Err(full) if !may_wait || in_client_task() => Err(full.into()),
        Err(_) => {
            may_block("a blocking send")?;
            Ok(block_on(limit.reserve(bytes)))
        }
    }
}

/// Checks that the current thread can block without risking a deadlock.
///
/// # Errors
/// [`Error::WouldBlock`] in the client's internal tasks, such as receipt callbacks, and on the
/// threads of a tokio runtime.
pub fn may_block(what: &'static str) -> Result<()> {
    if in_client_task() {
        return Err(Error::WouldBlock {
            what,
            place: "a task of the client itself",
        });
    }
    if tokio::runtime::Handle::try_current().is_ok() {
        return Err(Error::WouldBlock {
            what,
            place: "a thread of a tokio runtime",
        });
    }
    Ok(())
}

struct UnparkThreadWaker(Thread);

impl Wake for UnparkThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Parks this thread until the future is ready. No runtime is entered, so the future must only wait
/// for work done on other threads.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let waker = Waker::from(Arc::new(UnparkThreadWaker(thread::current())));
    let mut context = Context::from_waker(&waker);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
            return output;
        }
        // `park` returns immediately if the waker fired since the poll. A spurious wakeup only
        // costs another poll.
        thread::park();
    }
}

thread_local! {
    static DEPTH: Cell<u32> = const { Cell::new(0) };
}

/// Returns whether the caller runs inside one of the client's internal tasks, such as a receipt
/// callback, dispatch or a retry. Sends never wait for memory there.
#[must_use]
pub fn in_client_task() -> bool {
    DEPTH.get() > 0
}

struct InternalTaskScopeGuard;

impl InternalTaskScopeGuard {
    fn enter() -> Self {
        DEPTH.set(DEPTH.get() + 1);
        Self
    }
}

impl Drop for InternalTaskScopeGuard {
    fn drop(&mut self) {
        DEPTH.set(DEPTH.get().saturating_sub(1));
    }
}

/// Runs a closure marked as internal to the client, so that sends made inside it never wait for
/// memory. See [`in_client_task`].
pub fn client_task<R>(run: impl FnOnce() -> R) -> R {
    let _depth = InternalTaskScopeGuard::enter();
    run()
}

/// Marks a future as internal to the client, so that sends made inside it never wait for memory.
/// See [`in_client_task`].
pub fn as_client_task<F: Future>(future: F) -> AsClientTask<F> {
    AsClientTask(Box::pin(future))
}

/// A future that is polled as one of the client's internal tasks, where sends never wait for
/// memory. Returned by [`as_client_task`].
#[derive(Debug)]
#[must_use = "futures do nothing unless polled"]
pub struct AsClientTask<F>(Pin<Box<F>>);

impl<F: Future> Future for AsClientTask<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let _depth = InternalTaskScopeGuard::enter();
        self.0.as_mut().poll(context)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap()
    }

    #[test]
    fn the_client_itself_never_waits() {
        let limit = MemoryLimit::new(100);
        let held = limit.try_reserve(100).unwrap();
        let full = client_task(|| admit_blocking(&limit, 1, true)).unwrap_err();
        assert!(matches!(
            full,
            Error::MemoryBufferIsFull {
                used: 100,
                limit: 100,
                wanted: 1
            }
        ));
        runtime()
            .block_on(as_client_task(admit(&limit, 1, true)))
            .unwrap_err();
        runtime().block_on(admit(&limit, 1, false)).unwrap_err();
        assert!(!in_client_task());
        drop(held);
        drop(client_task(|| admit_blocking(&limit, 1, true)).unwrap());
        assert_eq!(limit.used(), 0);
    }

    #[test]
    fn a_thread_of_a_runtime_is_told_rather_than_stopped() {
        let limit = MemoryLimit::new(100);
        let _held = limit.try_reserve(100).unwrap();
        let told = runtime()
            .block_on(async { admit_blocking(&limit, 1, true) })
            .unwrap_err();
        assert!(matches!(told, Error::WouldBlock { .. }), "{told}");
    }

    #[test]
    fn threads_and_tasks_stand_in_one_queue() {
        let limit = MemoryLimit::new(100);
        let held = limit.try_reserve(100).unwrap();
        let thread = thread::spawn({
            let limit = limit.clone();
            move || drop(admit_blocking(&limit, 100, true).unwrap())
        });
        while limit.waiting() < 1 {
            thread::yield_now();
        }
        let task = thread::spawn({
            let limit = limit.clone();
            move || runtime().block_on(async { drop(admit(&limit, 100, true).await.unwrap()) })
        });
        while limit.waiting() < 2 {
            thread::yield_now();
        }
        drop(held);
        thread.join().unwrap();
        task.join().unwrap();
        assert_eq!((limit.used(), limit.peak()), (0, 100));
    }
}
