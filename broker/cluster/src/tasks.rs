//! Tasks that share one thread, and how they wait for each other.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Poll, Waker};

use futures_channel::mpsc;
use futures_util::StreamExt;
use futures_util::future::{Either, LocalBoxFuture, select};
use vela_objects::Clock;

/// Starts tasks. Whoever starts one bounds their number.
pub(crate) struct Spawner {
    sender: mpsc::UnboundedSender<LocalBoxFuture<'static, ()>>,
    receiver: Cell<Option<mpsc::UnboundedReceiver<LocalBoxFuture<'static, ()>>>>,
}

impl Default for Spawner {
    fn default() -> Self {
        let (sender, receiver) = mpsc::unbounded();
        let receiver = Cell::new(Some(receiver));
        Self { sender, receiver }
    }
}

impl Spawner {
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        // Fails only when `run` was dropped, which ends all tasks.
        let _ = self.sender.unbounded_send(Box::pin(task));
    }

    /// Runs the tasks until this future is dropped.
    pub(crate) async fn run(&self) {
        if let Some(tasks) = self.receiver.take() {
            tasks.for_each_concurrent(None, |task| task).await;
        }
    }
}

/// Wakes the tasks that wait for some state to change.
#[derive(Default)]
pub(crate) struct Signal(RefCell<Vec<Waker>>);

impl Signal {
    pub(crate) fn notify(&self) {
        self.0.take().into_iter().for_each(Waker::wake);
    }

    /// Returns when `holds` does. It is tried now, and after each notification.
    pub(crate) async fn until(&self, mut holds: impl FnMut() -> bool) {
        let wait = poll_fn(|cx| {
            if holds() {
                return Poll::Ready(());
            }
            let mut wakers = self.0.borrow_mut();
            if !wakers.iter().any(|waker| waker.will_wake(cx.waker())) {
                wakers.push(cx.waker().clone());
            }
            Poll::Pending
        });
        wait.await;
    }
}

/// Bounds how many tasks do something at once.
#[derive(Default)]
pub(crate) struct Limit {
    running: Cell<usize>,
    ended: Signal,
}

impl Limit {
    pub(crate) fn running(&self) -> usize {
        self.running.get()
    }

    /// Does `work` when fewer than `most` others do theirs.
    pub(crate) async fn run<T>(&self, most: usize, work: impl Future<Output = T>) -> T {
        struct Place<'a>(&'a Limit);
        impl Drop for Place<'_> {
            fn drop(&mut self) {
                self.0.running.update(|running| running - 1);
                self.0.ended.notify();
            }
        }
        self.ended.until(|| self.running.get() < most).await;
        self.running.update(|running| running + 1);
        let _place = Place(self);
        work.await
    }
}

/// The output of `work`; `None` if it takes longer than `ms`, and then it is dropped.
pub(crate) async fn within<T>(
    clock: &impl Clock,
    ms: u64,
    work: impl Future<Output = T>,
) -> Option<T> {
    match select(pin!(work), pin!(clock.sleep(ms))).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}
