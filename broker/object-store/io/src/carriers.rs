//! Helper threads (carriers) that run the connections for another thread's requests, which moves
//! TLS and system call overhead off that thread.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::mpsc::sync_channel;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinSet};
use vela_object_store::ObjectStoreError;

use crate::{local_error, run};

thread_local! {
    /// The helper threads that run this thread's object store connections, in round-robin order.
    /// Each exits when its sender is dropped.
    static CARRIERS: RefCell<VecDeque<(Handle, oneshot::Sender<()>)>> = const { RefCell::new(VecDeque::new()) };
}

/// Spreads the calling thread's future connections over `threads` new helper threads, if `threads`
/// is more than one. They exit with the calling thread.
///
/// # Errors
/// Returns `Local` if a thread or its runtime cannot be created.
pub fn spread_connections(name: &str, threads: usize) -> Result<(), ObjectStoreError> {
    for number in (0..threads).filter(|_| threads > 1) {
        let ((sender, started), (end, ended)) = (sync_channel(1), oneshot::channel());
        let serve = move || {
            let served = run(async {
                drop(sender.send(Ok(Handle::current())));
                Ok(ended.await)
            });
            if let Err(error) = served {
                drop(sender.send(Err(error)));
            }
        };
        let thread = std::thread::Builder::new().name(format!("{name}-{number}"));
        thread.spawn(serve).map_err(local_error)?;
        let handle = started.recv().map_err(local_error)??;
        CARRIERS.with_borrow_mut(|all| all.push_back((handle, end)));
    }
    Ok(())
}

/// Runs a request on the next helper thread, or on the calling thread if there is none. A
/// connection stays on the thread that opened it.
pub(crate) async fn carry<T: Send + 'static>(
    request: impl Future<Output = T> + Send + 'static,
) -> Result<T, JoinError> {
    let next = CARRIERS.with_borrow_mut(|all| {
        all.rotate_left(all.len().min(1));
        all.back().map(|(handle, _)| handle.clone())
    });
    let Some(carrier) = next else {
        return Ok(request.await);
    };
    // Use a `JoinSet`, so that the request is aborted if this future is dropped.
    let mut task = JoinSet::new();
    task.spawn_on(request, &carrier);
    match task.join_next().await {
        Some(outcome) => outcome,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn requests_take_the_carriers_in_turn_and_end_when_they_are_dropped() {
        spread_connections("carrier", 2).unwrap();
        let test = async {
            for name in ["carrier-0", "carrier-1", "carrier-0"] {
                let thread = carry(async { std::thread::current() }).await.unwrap();
                assert_eq!(thread.name(), Some(name));
            }
            let (mut sender, receiver) = oneshot::channel::<()>();
            assert!(carry(receiver).now_or_never().is_none());
            sender.closed().await;
            Ok(())
        };
        run(test).unwrap();
    }
}
