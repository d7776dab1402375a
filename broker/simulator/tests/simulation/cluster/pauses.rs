//! Pauses an operator's command while the cluster keeps running.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use vela_simulator::cluster::SimulatedCluster;

use super::MINUTE;

/// Runs `work`, and pauses it at its `waits`-th await while `meanwhile` runs. Returns the results
/// of both, or `None` if `work` finishes sooner.
pub fn with_pause<T: 'static, U>(
    cluster: &SimulatedCluster,
    work: impl Future<Output = T> + 'static,
    waits: u64,
    meanwhile: impl FnOnce() -> U,
) -> Option<(T, U)> {
    let (left, outcome) = (Rc::new(Cell::new(waits)), Rc::new(RefCell::new(None)));
    let (budget, slot) = (Rc::clone(&left), Rc::clone(&outcome));
    let (mut work, servers) = (Box::pin(work), Rc::clone(&cluster.servers));
    cluster.spawn(poll_fn(move |cx| {
        if budget.get() == 0 {
            servers.store.wake_at(servers.now() + 1000, cx.waker());
            return Poll::Pending;
        }
        budget.update(|it| it - 1);
        work.as_mut()
            .poll(cx)
            .map(|it| drop(slot.replace(Some(it))))
    }));
    let has_ended = || outcome.borrow().is_some();
    assert!(cluster.pass_until(MINUTE, || left.get() == 0 || has_ended()));
    if has_ended() {
        return None;
    }
    let result = meanwhile();
    left.set(u64::MAX);
    assert!(cluster.pass_until(5 * MINUTE, has_ended));
    outcome.take().map(|it| (it, result))
}
