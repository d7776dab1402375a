//! Time limits that count silence, so that a slow request may take as long as it needs.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

tokio::task_local! {
    /// The only way through `object_store` to the transport: lists and deletions take no options.
    static CURRENT: Activity;
}

/// When a request has last sent or received bytes.
#[derive(Clone, Debug)]
pub(crate) struct Activity(Arc<Mutex<Instant>>);

impl Activity {
    fn new() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    /// That of the request which is being polled; a new one outside of [`unless_silent`].
    pub(crate) fn current() -> Self {
        CURRENT
            .try_with(Self::clone)
            .unwrap_or_else(|_| Self::new())
    }

    pub(crate) fn note(&self) {
        *self.last() = Instant::now();
    }

    pub(crate) fn last(&self) -> MutexGuard<'_, Instant> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The output of `request`, or else the silence after which it was dropped. `limit` is asked again whenever it is
/// reached, and its largest value counts.
pub(crate) async fn unless_silent<T>(
    limit: impl Fn() -> Duration,
    request: impl Future<Output = T>,
) -> Result<T, Duration> {
    let (activity, mut most) = (Activity::new(), Duration::ZERO);
    let mut request = pin!(CURRENT.scope(activity.clone(), request));
    loop {
        most = most.max(limit());
        let deadline = *activity.last() + most;
        if let Ok(output) = timeout_at(deadline, &mut request).await {
            return Ok(output);
        }
        if activity.last().elapsed() >= most.max(limit()) {
            return Err(most);
        }
    }
}
