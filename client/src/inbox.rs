//! Merges the messages of a consumer's internal per-topic or per-partition consumers in round-robin
//! order.
//!
//! Messages stay in the internal consumer's receiver queue, which its permits bound, until the
//! application receives them. This module only tracks which internal consumers have messages.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker};

use crate::core::consumer::ReceivedMessage;
use crate::error::{Error, Result};
use crate::message::Message;
use crate::part::PartitionConsumer;

#[derive(Default)]
struct ConsumerReceiveQueueState {
    /// The per-partition consumers that have messages, each listed once, in the order in which they
    /// are served. The references are weak, because each of these consumers owns this queue and is
    /// closed by being dropped.
    ready: VecDeque<Weak<PartitionConsumer>>,
    /// Messages that were put back during a schema fetch, or by a cancelled call.
    stash: VecDeque<ReceivedMessage>,
    /// The wakers of the tasks that wait for a message.
    wakers: Vec<Waker>,
    /// The reason why the consumer has ended, if it has.
    ended: Option<Error>,
    /// An error that one `receive` call returns, and that does not end the consumer.
    reported: Option<Error>,
}

/// Messages that a call has collected but not yet returned. Dropping the guard puts them back.
pub(crate) struct CollectedMessages<'a, T: 'static> {
    pub(crate) inbox: &'a ConsumerReceiveQueue,
    pub(crate) messages: Vec<Message<T>>,
}

impl<T: 'static> Drop for CollectedMessages<'_, T> {
    fn drop(&mut self) {
        for message in self.messages.iter().rev() {
            self.inbox.put_back(message.raw().clone());
        }
    }
}

#[derive(Default)]
pub(crate) struct ConsumerReceiveQueue {
    state: Mutex<ConsumerReceiveQueueState>,
}

impl ConsumerReceiveQueue {
    fn lock(&self) -> MutexGuard<'_, ConsumerReceiveQueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake(mut state: MutexGuard<'_, ConsumerReceiveQueueState>) {
        let wakers = std::mem::take(&mut state.wakers);
        drop(state);
        for waker in wakers {
            waker.wake();
        }
    }

    /// Marks a per-partition consumer as having messages, and wakes the tasks that wait in
    /// `receive`.
    pub(crate) fn ready(&self, part: &Arc<PartitionConsumer>) {
        if !part.listed.swap(true, Ordering::AcqRel) {
            let mut state = self.lock();
            state.ready.push_back(Arc::downgrade(part));
            Self::wake(state);
        }
    }

    /// Wakes all tasks that wait in `receive`, so that they poll the per-partition consumers again.
    pub(crate) fn wake_all(&self) {
        Self::wake(self.lock());
    }

    /// Marks the consumer as closed or failed. Messages that are already queued can still be
    /// received.
    pub(crate) fn end(&self, why: Error) {
        let mut state = self.lock();
        state.ended.get_or_insert(why);
        Self::wake(state);
    }

    pub(crate) fn ended(&self) -> Option<Error> {
        self.lock().ended.clone()
    }

    /// Makes one `receive` call fail with `error`.
    pub(crate) fn report(&self, error: Error) {
        let mut state = self.lock();
        state.reported.get_or_insert(error);
        Self::wake(state);
    }

    pub(crate) fn take_reported(&self) -> Result<()> {
        self.lock().reported.take().map_or(Ok(()), Err)
    }

    /// Puts a message back, so that it is the next one received.
    pub(crate) fn put_back(&self, message: ReceivedMessage) {
        let mut state = self.lock();
        state.stash.push_front(message);
        Self::wake(state);
    }

    /// Returns whether a message has been put back, or is queued at a per-partition consumer.
    pub(crate) fn has_message(&self) -> bool {
        let mut listed = (0..).map_while(|index| self.lock().ready.get(index).cloned());
        let has_stash = !self.lock().stash.is_empty();
        has_stash || listed.any(|part| part.upgrade().is_some_and(|it| it.has_queued()))
    }

    /// Discards the messages of one topic or partition that were put back.
    pub(crate) fn clear_stash(&self, topic: &str) {
        self.lock().stash.retain(|it| *it.topic != *topic);
    }

    /// Removes the next available message, serving the per-partition consumers in round-robin
    /// order. None is available while an error waits to be returned.
    pub(crate) fn try_take(&self) -> Option<ReceivedMessage> {
        loop {
            let part = {
                let mut state = self.lock();
                if state.reported.is_some() {
                    return None;
                }
                if let Some(message) = state.stash.pop_front() {
                    return Some(message);
                }
                state.ready.pop_front()?
            };
            // The per-partition consumer may have been removed since it was listed.
            let Some(part) = part.upgrade() else {
                continue;
            };
            // Clear the `listed` flag before taking a message, so that a message arriving from now
            // on lists this per-partition consumer again.
            part.listed.store(false, Ordering::Release);
            if let Some(message) = part.take() {
                self.ready(&part);
                return Some(message);
            }
        }
    }

    /// Returns the next message that the `take` callback yields, or else registers the task to be
    /// woken when one arrives.
    pub(crate) fn poll_take(
        &self,
        context: &mut Context<'_>,
        take: impl Fn() -> Option<ReceivedMessage>,
    ) -> Poll<Result<ReceivedMessage>> {
        if let Some(message) = take() {
            return Poll::Ready(Ok(message));
        }
        {
            // Compare a clone of the waker. In an optimized build, `will_wake` may be false between
            // the original and its clones.
            let (waker, mut state) = (context.waker().clone(), self.lock());
            if !state.wakers.iter().any(|w| w.will_wake(&waker)) {
                state.wakers.push(waker);
            }
        }
        // Try again, in case a message arrived before the waker was registered.
        match take() {
            Some(message) => Poll::Ready(Ok(message)),
            None => match self.take_reported().err().or_else(|| self.ended()) {
                Some(error) => Poll::Ready(Err(error)),
                None => Poll::Pending,
            },
        }
    }
}
