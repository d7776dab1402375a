//! The additional behavior of a producer for one segment of a scalable topic. It builds one batch
//! per key hash range (entry bucket). If the segment is sealed by a split or merge, it can hand
//! back its messages without a receipt, even encoded ones, for rerouting to the successor segments.

use bytes::Bytes;
use vela_proto::CompressionType;

use super::super::layout::ScalableTopicSegment;
use super::super::{Nanos, Ticket};
use super::encode::EncodedSendFrame;
use super::{PendingEntryBody, ProducerStateMachine, UnencodedMessage};
use crate::message::OutgoingMessage;

/// The routing information of a message for a scalable topic. Messages for ordinary topics use the
/// default value.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ScalableTopicRoutingInfo {
    /// The message's position in the send order of the scalable topic's producer.
    pub(crate) number: u64,
    /// The key hash that selects the message's segment of the scalable topic.
    pub(crate) hash: u32,
    pub(crate) bucket_hash: u16,
    /// The index of the key hash range (entry bucket) that the message falls into within its
    /// current segment of the scalable topic.
    pub(crate) bucket: u16,
}

/// The unencoded form of a message in an encoded entry. It is kept for rerouting the message to
/// another segment of the scalable topic.
pub(super) struct ReroutableMessage {
    message: Box<OutgoingMessage>,
    at: Nanos,
    route: ScalableTopicRoutingInfo,
}

pub(crate) struct SegmentState {
    pub(crate) segment: ScalableTopicSegment,
    /// Whether the scalable topic's layout no longer lists this segment as active, so that it gets
    /// no new messages.
    pub(crate) is_draining: bool,
    /// The serial number of the first entry that the broker rejected because this segment of the
    /// scalable topic is sealed and accepts no more writes.
    refused: Option<u64>,
}

impl SegmentState {
    pub(crate) fn new(segment: ScalableTopicSegment) -> Self {
        Self {
            segment,
            is_draining: false,
            refused: None,
        }
    }
}

impl<S: Ticket> ProducerStateMachine<S> {
    /// Accepts a message that was routed to this segment of a scalable topic. Messages must be
    /// pushed in send order (ascending `ScalableTopicRoutingInfo::number`).
    pub(crate) fn push_routed(&mut self, mut queued: UnencodedMessage<S>) {
        let route = &mut queued.route;
        if let Some(state) = &self.segment {
            let splits = &state.segment.bucket_splits;
            let bucket = splits.partition_point(|first| *first <= route.bucket_hash.into());
            route.bucket = u16::try_from(bucket).unwrap_or(u16::MAX);
        }
        self.push(queued);
    }

    /// Returns a lower bound of the send order position (`ScalableTopicRoutingInfo::number`) of all pending
    /// messages, or `None` if there are none.
    pub(crate) fn oldest_number(&self) -> Option<u64> {
        let open = (self.pending > 0).then_some(self.first_number);
        self.ops.front().map(|op| op.first_number).or(open)
    }

    /// Records that the broker rejected an entry because this segment of the scalable topic is
    /// sealed. `at` is the entry's index in the pending queue, or `None` if it has already timed
    /// out.
    pub(super) fn refused_by_seal(&mut self, at: Option<usize>) {
        let serial = at.and_then(|at| self.ops.get(at)).map_or(0, |op| op.serial);
        if let Some(state) = &mut self.segment {
            state.refused.get_or_insert(serial);
        }
    }

    /// Returns whether this producer's segment of the scalable topic is sealed and no more receipts
    /// will arrive.
    pub(crate) fn is_finished(&self) -> bool {
        self.segment.as_ref().is_some_and(|state| {
            let is_answered = match state.refused {
                Some(serial) => self.ops.front().is_none_or(|op| op.serial >= serial),
                None if state.is_draining => self.pending == 0,
                None => return false,
            };
            is_answered || !self.ready
        })
    }

    /// Moves all pending messages, with the values that their senders attached, into `messages` for
    /// rerouting to other segments of the scalable topic.
    pub(crate) fn take_back(&mut self, messages: &mut impl Extend<UnencodedMessage<S>>) {
        self.seal();

        for op in std::mem::take(&mut self.ops) {
            match op.body {
                PendingEntryBody::Sealed(unsent) => messages.extend(unsent),
                PendingEntryBody::Encoded(mut entry) => {
                    if self.shares_payloads(&entry) {
                        // Copy the payloads. A slice would keep the whole old batch in memory after
                        // its other messages have moved to new batches.
                        for ReroutableMessage { message, .. } in &mut entry.originals {
                            message.payload = Bytes::copy_from_slice(&message.payload);
                        }
                    }
                    let pairs = entry.originals.into_iter().zip(entry.sends);
                    messages.extend(pairs.map(|(it, ticket)| UnencodedMessage {
                        message: it.message,
                        ticket,
                        at: it.at,
                        route: it.route,
                    }));
                }
            }
        }
        (self.given, self.pending) = (0, 0);
    }

    /// Returns the lowest and the highest key hash among an entry's messages, if its metadata must
    /// carry them. This is the case for a batching producer of a scalable topic.
    pub(super) fn entry_hashes(&self, messages: &[UnencodedMessage<S>]) -> Option<(u32, u32)> {
        self.segment.as_ref().and(self.config.batching)?;
        let hashes = messages.iter().map(|it| u32::from(it.route.bucket_hash));
        hashes.clone().min().zip(hashes.max())
    }

    /// Saves messages that are about to be encoded, so that [`take_back`](Self::take_back) can
    /// reroute them to another segment of the scalable topic. The encoder gets the clones, so that
    /// the long-lived allocations stay in place.
    pub(super) fn originals(&self, messages: &mut [UnencodedMessage<S>]) -> Vec<ReroutableMessage> {
        let original = |it: &mut UnencodedMessage<S>| {
            let copy = it.message.clone();
            ReroutableMessage {
                message: std::mem::replace(&mut it.message, copy),
                at: it.at,
                route: it.route,
            }
        };
        match self.segment {
            Some(_) => messages.iter_mut().map(original).collect(),
            None => Vec::new(),
        }
    }

    /// Returns whether the unencoded messages kept for rerouting can share the entry's payload
    /// buffer, as they can for an uncompressed batch.
    fn shares_payloads(&self, entry: &EncodedSendFrame<S>) -> bool {
        entry.batch_size > 0 && self.config.compression == CompressionType::None
    }

    /// Stores the unencoded messages in the entry whose receipt completes their sends, in case they
    /// must be rerouted to another segment of the scalable topic. In an uncompressed batch, their
    /// payloads become slices of the batch, because each payload was charged to the memory limit
    /// only once.
    pub(super) fn keep(
        &self,
        entries: &mut [EncodedSendFrame<S>],
        mut originals: Vec<ReroutableMessage>,
    ) {
        let Some(entry) = entries.last_mut() else {
            return;
        };
        if self.shares_payloads(entry) {
            let mut rest = entry.payload.as_ref();
            for ReroutableMessage { message, .. } in &mut originals {
                let Some((payload, next)) = split_message(rest, message.payload.len()) else {
                    break;
                };
                (message.payload, rest) = (entry.payload.slice_ref(payload), next);
            }
        }
        entry.originals = originals;
    }
}

/// Splits an encoded batch into the first message's payload of `len` bytes and the remaining
/// messages.
fn split_message(batch: &[u8], len: usize) -> Option<(&[u8], &[u8])> {
    let (metadata_len, rest) = batch.split_first_chunk()?;
    rest.get(u32::from_be_bytes(*metadata_len) as usize..)?
        .split_at_checked(len)
}
