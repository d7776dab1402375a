//! A single-threaded task spawner and synchronization primitives for its tasks.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Poll, Waker};

use futures_channel::mpsc;
use futures_util::StreamExt;
use futures_util::future::{Either, LocalBoxFuture, select};
use vela_object_store::Clock;

/// Spawns tasks on the current thread. Callers must limit the number of tasks that they spawn.
pub(crate) struct LocalTaskSpawner {
    sender: mpsc::UnboundedSender<LocalBoxFuture<'static, ()>>,
    receiver: Cell<Option<mpsc::UnboundedReceiver<LocalBoxFuture<'static, ()>>>>,
}

impl Default for LocalTaskSpawner {
    fn default() -> Self {
        let (sender, receiver) = mpsc::unbounded();
        let receiver = Cell::new(Some(receiver));
        Self { sender, receiver }
    }
}

impl LocalTaskSpawner {
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        // Sending fails only if the future of `run` was dropped, which cancels all tasks.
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
pub struct LocalTaskNotifier {
    /// The waker of each waiting task, keyed by a unique number per waiter. Wakers cannot be
    /// compared instead, because in an optimized build a clone may differ from its original.
    wakers: RefCell<BTreeMap<u64, Waker>>,
    last_ticket: Cell<u64>,
}

/// A waiter's registration with a `LocalTaskNotifier`. Dropping it removes the waker.
struct WaiterRegistration<'a> {
    signal: &'a LocalTaskNotifier,
    ticket: u64,
}

impl WaiterRegistration<'_> {
    fn register(&mut self, waker: &Waker) {
        let mut wakers = self.signal.wakers.borrow_mut();
        if let Some(known) = wakers.get_mut(&self.ticket) {
            return known.clone_from(waker);
        }
        self.ticket = self.signal.last_ticket.get() + 1;
        self.signal.last_ticket.set(self.ticket);
        wakers.insert(self.ticket, waker.clone());
    }
}

impl Drop for WaiterRegistration<'_> {
    fn drop(&mut self) {
        self.signal.wakers.borrow_mut().remove(&self.ticket);
    }
}

impl LocalTaskNotifier {
    /// Wakes all waiting tasks.
    pub fn notify(&self) {
        self.wakers.take().into_values().for_each(Waker::wake);
    }

    /// Waits until the predicate `holds` returns true. The predicate is evaluated immediately and
    /// after each notification.
    pub async fn until(&self, mut holds: impl FnMut() -> bool) {
        let mut wait = WaiterRegistration {
            signal: self,
            ticket: 0,
        };
        let held = poll_fn(|cx| {
            if holds() {
                return Poll::Ready(());
            }
            wait.register(cx.waker());
            Poll::Pending
        });
        held.await;
    }
}

/// A single-threaded semaphore that limits how many tasks run an operation concurrently.
#[derive(Default)]
pub(crate) struct LocalSemaphore {
    running: Cell<usize>,
    ended: LocalTaskNotifier,
}

impl LocalSemaphore {
    pub(crate) fn running(&self) -> usize {
        self.running.get()
    }

    /// Runs `work` as soon as fewer than `most` other operations are running.
    pub(crate) fn run<T>(
        &self,
        most: usize,
        work: impl Future<Output = T>,
    ) -> impl Future<Output = T> {
        self.run_as(1, most, work)
    }

    /// Like [`Self::run`], for work that takes `times` permits. The work runs alone if `times`
    /// exceeds `most`.
    pub(crate) async fn run_as<T>(
        &self,
        times: usize,
        most: usize,
        work: impl Future<Output = T>,
    ) -> T {
        let _place = self.enter(times.min(most).max(1), || most).await;
        work.await
    }

    /// Waits for `times` free permits and acquires them. The limit `most` is evaluated again
    /// whenever a permit is released.
    pub(crate) async fn enter(
        &self,
        times: usize,
        most: impl Fn() -> usize,
    ) -> LocalSemaphorePermit<'_> {
        let has_room = || self.running.get() + times <= most();
        self.ended.until(has_room).await;
        self.running.update(|running| running + times);
        LocalSemaphorePermit(self, times)
    }
}

/// Permits acquired from a [`LocalSemaphore`], which are released on drop.
pub(crate) struct LocalSemaphorePermit<'a>(&'a LocalSemaphore, usize);

impl Drop for LocalSemaphorePermit<'_> {
    fn drop(&mut self) {
        self.0.running.update(|running| running - self.1);
        self.0.ended.notify();
    }
}

/// Runs `work` with a timeout of `ms` milliseconds. On timeout, drops `work` and returns `None`.
pub(crate) async fn with_timeout_ms<T>(
    clock: &impl Clock,
    ms: u64,
    work: impl Future<Output = T>,
) -> Option<T> {
    match select(pin!(work), pin!(clock.sleep(ms))).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::task::{Context, Wake, Waker};

    use super::LocalTaskNotifier;

    struct Task;

    impl Wake for Task {
        fn wake(self: Arc<Self>) {}
    }

    #[test]
    fn a_wait_keeps_only_its_last_waker_and_none_after_its_end() {
        let (signal, tasks) = (
            LocalTaskNotifier::default(),
            [Task, Task, Task].map(Arc::new),
        );
        let kept = || tasks.each_ref().map(|it| Arc::strong_count(it) - 1);
        let mut wait = Box::pin(signal.until(|| false));
        for task in &tasks {
            let waker = Waker::from(Arc::clone(task));
            assert!(
                wait.as_mut()
                    .poll(&mut Context::from_waker(&waker))
                    .is_pending()
            );
        }
        assert_eq!(kept(), [0, 0, 1]);
        drop(wait);
        assert_eq!(kept(), [0; 3]);
    }
}
