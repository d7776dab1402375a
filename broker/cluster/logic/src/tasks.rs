//! Tasks that share one thread, and how they wait for each other.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Poll, Waker};

use futures_channel::mpsc;
use futures_util::StreamExt;
use futures_util::future::{Either, LocalBoxFuture, select};
use vela_object_store::Clock;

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
pub struct Signal {
    /// One for each wait, by its ticket. Wakers cannot be compared: in an optimised build a clone may differ from its original.
    wakers: RefCell<BTreeMap<u64, Waker>>,
    last_ticket: Cell<u64>,
}

/// Takes its waker along when it ends.
struct Wait<'a> {
    signal: &'a Signal,
    ticket: u64,
}

impl Wait<'_> {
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

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.signal.wakers.borrow_mut().remove(&self.ticket);
    }
}

impl Signal {
    /// Wakes all waiting tasks.
    pub fn notify(&self) {
        self.wakers.take().into_values().for_each(Waker::wake);
    }

    /// Returns when `holds` does. It is tried now, and after each notification.
    pub async fn until(&self, mut holds: impl FnMut() -> bool) {
        let mut wait = Wait {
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
    pub(crate) fn run<T>(
        &self,
        most: usize,
        work: impl Future<Output = T>,
    ) -> impl Future<Output = T> {
        self.run_as(1, most, work)
    }

    /// [`Self::run`] for work that counts `times` times. It runs alone if that is more than `most`.
    pub(crate) async fn run_as<T>(
        &self,
        times: usize,
        most: usize,
        work: impl Future<Output = T>,
    ) -> T {
        let _place = self.enter(times.min(most).max(1), || most).await;
        work.await
    }

    /// Takes so many places when they are free. Their number may change whenever one is left.
    pub(crate) async fn enter(&self, times: usize, most: impl Fn() -> usize) -> Place<'_> {
        let has_room = || self.running.get() + times <= most();
        self.ended.until(has_room).await;
        self.running.update(|running| running + times);
        Place(self, times)
    }
}

/// Places of a [`Limit`], until this is dropped.
pub(crate) struct Place<'a>(&'a Limit, usize);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.running.update(|running| running - self.1);
        self.0.ended.notify();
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::task::{Context, Wake, Waker};

    use super::Signal;

    struct Task;

    impl Wake for Task {
        fn wake(self: Arc<Self>) {}
    }

    #[test]
    fn a_wait_keeps_only_its_last_waker_and_none_after_its_end() {
        let (signal, tasks) = (Signal::default(), [Task, Task, Task].map(Arc::new));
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
