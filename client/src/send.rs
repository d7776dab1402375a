//! The state that accompanies a send through the client's state machine, and the future for its
//! receipt.

use std::fmt;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};

use tokio::sync::OwnedSemaphorePermit;
use vela_limiter::Reservation;
use vela_proto::Strings;

use crate::admission::{block_on, may_block};
use crate::client::Client;
use crate::core::{Ticket, TransactionId};
use crate::encryption::Encryption;
use crate::error::Result;
use crate::id::MessageId;
use crate::transaction::TransactionOpGuard;

/// The resources reserved for a send before it is queued: memory, and a `max_pending_messages`
/// slot.
pub(crate) struct SendResourceReservation {
    pub(crate) reservation: Reservation,
    pub(crate) place: Option<OwnedSemaphorePermit>,
}

/// The slot in which a send's result is stored for its [`SendFuture`].
#[derive(Default)]
pub(crate) struct SendResultPromise {
    gone: AtomicBool,
    cell: Mutex<SendResultSlot>,
}

#[derive(Default)]
struct SendResultSlot {
    result: Option<Result<MessageId>>,
    waker: Option<Waker>,
}

pub(crate) enum SendResultReceiver {
    Future(Arc<SendResultPromise>),
    Callback(Box<dyn FnOnce(Result<MessageId>) + Send>),
}

/// The state attached to a send: its reserved resources, and how to report its result.
pub(crate) struct PendingSendContext {
    reservation: Option<Reservation>,
    place: Option<OwnedSemaphorePermit>,
    done: SendResultReceiver,
    /// The raw bytes of the message's partition key and properties, if any of them is not valid
    /// UTF-8.
    strings: Option<Box<Strings>>,
    pub(crate) encryption: Option<Box<Encryption>>,
    /// Set for a transactional send, so that the transaction can wait for its result.
    pub(crate) step: Option<Box<TransactionOpGuard>>,
}

impl PendingSendContext {
    /// Creates the state attached to a send whose memory has been reserved. The send's result is
    /// reported through `done`.
    pub(crate) fn new(
        admitted: SendResourceReservation,
        done: SendResultReceiver,
        strings: Option<Box<Strings>>,
    ) -> Self {
        Self {
            reservation: Some(admitted.reservation),
            place: admitted.place,
            done,
            strings,
            encryption: None,
            step: None,
        }
    }

    pub(crate) fn has_callback(&self) -> bool {
        matches!(self.done, SendResultReceiver::Callback(_))
    }

    /// Completes the send: first releases its reserved resources, then notifies the caller.
    pub(crate) fn finish(self, result: Result<MessageId>) {
        let Self {
            reservation,
            place,
            done,
            step,
            ..
        } = self;
        drop((reservation, place));
        if let Some(step) = step {
            step.finish(&result);
        }
        match done {
            SendResultReceiver::Callback(callback) => {
                // One task runs all callbacks of the client, and must outlive a panic in any.
                if catch_unwind(AssertUnwindSafe(|| callback(result))).is_err() {
                    tracing::error!("the callback of a send panicked");
                }
            }
            SendResultReceiver::Future(promise) => {
                let waker = {
                    let mut cell = promise.cell.lock().unwrap_or_else(PoisonError::into_inner);
                    cell.result = Some(result);
                    cell.waker.take()
                };
                if let Some(waker) = waker {
                    waker.wake();
                }
            }
        }
    }
}

impl Ticket for PendingSendContext {
    fn abandoned(&self) -> bool {
        match &self.done {
            SendResultReceiver::Future(promise) => {
                self.step.is_none() && promise.gone.load(Ordering::Acquire)
            }
            SendResultReceiver::Callback(_) => false,
        }
    }

    fn strings(&self) -> Option<&Strings> {
        self.strings.as_deref()
    }

    fn encryption(&self) -> Option<&Encryption> {
        self.encryption.as_deref()
    }

    fn transaction(&self) -> Option<TransactionId> {
        self.step.as_ref().map(|step| step.transaction)
    }
}

/// A future for the receipt of a message that has been queued for sending.
///
/// Dropping it abandons the message. If the message has not been written to the connection yet, it
/// is skipped, and its memory stays reserved until then. To send the message without waiting for
/// it, call [`detach`](Self::detach).
#[must_use = "dropping a receipt gives up a message that is not on its way yet: await or detach it"]
pub struct SendFuture {
    promise: Arc<SendResultPromise>,
    client: Client,
    done: bool,
}

impl SendFuture {
    pub(crate) fn new(promise: Arc<SendResultPromise>, client: Client) -> Self {
        let done = false;
        Self {
            promise,
            client,
            done,
        }
    }

    /// Lets the send proceed without waiting for its result.
    pub fn detach(mut self) {
        self.done = true;
    }

    /// Blocks the calling thread until the receipt arrives.
    ///
    /// # Errors
    /// The send's error. Also [`Error::WouldBlock`](crate::Error::WouldBlock) on a thread of a
    /// tokio runtime and in the client's callbacks.
    pub fn wait(self) -> Result<MessageId> {
        if let Some(result) = self.take() {
            return result;
        }
        may_block("waiting for a receipt")?;
        block_on(self)
    }

    fn take(&self) -> Option<Result<MessageId>> {
        let cell = &self.promise.cell;
        cell.lock()
            .unwrap_or_else(PoisonError::into_inner)
            .result
            .take()
    }
}

impl Future for SendFuture {
    type Output = Result<MessageId>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<MessageId>> {
        let result = {
            let cell = &self.promise.cell;
            let mut cell = cell.lock().unwrap_or_else(PoisonError::into_inner);
            match cell.result.take() {
                Some(result) => result,
                None => {
                    match &mut cell.waker {
                        Some(waker) => waker.clone_from(context.waker()),
                        None => cell.waker = Some(context.waker().clone()),
                    }
                    return Poll::Pending;
                }
            }
        };
        self.done = true;
        Poll::Ready(result)
    }
}

impl Drop for SendFuture {
    fn drop(&mut self) {
        // A strong count of 1 means that the send has completed and the client has let go of it.
        if !self.done && Arc::strong_count(&self.promise) > 1 {
            self.promise.gone.store(true, Ordering::Release);
            self.client.shared().sweep_soon();
        }
    }
}

impl fmt::Debug for SendFuture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SendFuture").finish_non_exhaustive()
    }
}
