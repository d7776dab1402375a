//! An item of the receiver queue: a decoded message, optionally followed by the still encoded rest
//! of its batch.
//!
//! A decoded message takes a few hundred bytes, but as few as six in a batch. So the tail of a
//! large batch stays encoded.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use vela_codec::batch::BatchReader;

use super::{Ledger, Permits, ReceivedMessage};
use crate::MessageId;

#[derive(Debug)]
pub(super) struct ReceiverQueueItem {
    pub(super) message: ReceivedMessage,
    /// One flow permit for `message`, and one for each still encoded message of its batch in
    /// `rest`.
    pub(super) permits: Permits,
    /// Whether the application may already hold these messages from an earlier delivery.
    pub(super) copy: bool,
    rest: Option<Box<UndecodedBatchMessages>>,
}

/// The remaining messages of a batch. They were validated on arrival, and each is decoded again
/// when it reaches the front of the queue.
#[derive(Debug)]
struct UndecodedBatchMessages {
    batch: Bytes,
    /// The batch index and the byte offset of each remaining message.
    places: VecDeque<(i32, u32)>,
}

impl UndecodedBatchMessages {
    fn reader(&self, offset: u32) -> BatchReader<'_> {
        BatchReader::new(self.batch.get(offset as usize..).unwrap_or_default(), 1)
    }

    fn pop(&mut self, before: &ReceivedMessage) -> Option<ReceivedMessage> {
        let (batch_index, offset) = self.places.pop_front()?;
        let read = self.reader(offset).flatten().next();
        debug_assert!(read.is_some(), "a message was readable, and is not");
        read.map(|read| ReceivedMessage {
            topic: Arc::clone(&before.topic),
            id: MessageId {
                batch_index,
                ..before.id
            },
            payload: self.batch.slice_ref(read.payload),
            metadata: Arc::clone(&before.metadata),
            single: Some(read.metadata),
            ..*before
        })
    }
}

impl ReceiverQueueItem {
    pub(super) fn new(message: ReceivedMessage, permits: Permits, copy: bool) -> Self {
        Self {
            message,
            permits,
            copy,
            rest: None,
        }
    }

    /// Appends a later message of the same batch, which starts at byte `offset`.
    pub(super) fn append(&mut self, batch: &Bytes, id: MessageId, offset: u32, permit: Permits) {
        let rest = self.rest.get_or_insert_with(|| {
            let places = VecDeque::with_capacity(id.batch_size.abs_diff(id.batch_index) as usize);
            Box::new(UndecodedBatchMessages {
                batch: batch.clone(),
                places,
            })
        });
        rest.places.push_back((id.batch_index, offset));
        self.permits.join(permit);
    }

    #[cfg(test)]
    pub(super) fn payload_bytes(&self) -> usize {
        let of_rest = |rest: &UndecodedBatchMessages| {
            let read = rest.places.iter().flat_map(|(_, at)| rest.reader(*at));
            read.flatten().map(|it| it.payload.len()).sum()
        };
        self.message.payload.len() + self.rest.as_deref().map_or(0, of_rest)
    }

    /// Keeps only the first message in this item, and returns the remaining messages as a new item.
    pub(super) fn split_off(&mut self) -> Option<Self> {
        let mut rest = self.rest.take()?;
        let (message, own) = (rest.pop(&self.message)?, self.permits.take_one()?);
        Some(Self {
            message,
            permits: std::mem::replace(&mut self.permits, own),
            copy: self.copy,
            rest: Some(rest),
        })
    }

    /// Removes the messages for which `gone` returns `true`, releasing their permits. Returns the
    /// remaining item, if any.
    pub(super) fn without(
        mut self,
        gone: impl Fn(&MessageId) -> bool,
        ledger: &mut Ledger,
    ) -> Option<Self> {
        let id = self.message.id;
        if let Some(rest) = &mut self.rest {
            rest.places.retain(|&(batch_index, _)| {
                let is_gone = gone(&MessageId { batch_index, ..id });
                if is_gone && let Some(permit) = self.permits.take_one() {
                    ledger.give_back(permit);
                }
                !is_gone
            });
        }
        if !gone(&id) {
            return Some(self);
        }
        let rest = self.split_off();
        ledger.give_back(self.permits);
        rest
    }
}
