//! Ends the background jobs before the broker stops, so that they do not report the closing
//! metadata store and cores as failures.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;

use vela_control::jobs::Job;

/// Whether the jobs are switched off. It is locked while a job runs.
#[derive(Clone, Default, Debug)]
pub(crate) struct JobSwitch(Arc<Mutex<bool>>);

impl JobSwitch {
    pub(crate) fn guard(&self, mut job: Job) -> Job {
        let switch = Arc::clone(&self.0);
        Box::pin(poll_fn(move |context| {
            let is_off = switch.lock().unwrap_or_else(PoisonError::into_inner);
            match *is_off {
                true => Poll::Ready(()),
                false => job.as_mut().poll(context),
            }
        }))
    }

    /// No job runs after this returns.
    pub(crate) fn switch_off(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = true;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn a_job_does_not_run_after_it_is_switched_off() {
        let (switch, runs) = (JobSwitch::default(), Arc::new(AtomicU32::new(0)));
        let counter = Arc::clone(&runs);
        let mut job = switch.guard(Box::pin(poll_fn(move |_| {
            counter.fetch_add(1, Ordering::Relaxed);
            Poll::Pending
        })));
        let context = &mut Context::from_waker(Waker::noop());
        assert!(job.as_mut().poll(context).is_pending());
        switch.switch_off();
        assert!(job.as_mut().poll(context).is_ready());
        assert_eq!(runs.load(Ordering::Relaxed), 1);
    }
}
