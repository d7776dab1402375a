//! Handles the application's acknowledgments: individual, within batches, and cumulative.

use std::collections::BTreeSet;

use super::acks::{PendingCumulativeAck, position};
use super::batches::UnackedBatchIndexes;
use super::message::index_of;
use super::{Call, Consumer, ConsumerAnswer, ConsumerSubscribeState, EntryId, Nanos, Wire};
use crate::{Error, MessageId};

impl Consumer {
    /// Acknowledges messages individually. With `ack_receipt`, `call` completes when the broker
    /// responds, and otherwise immediately.
    ///
    /// A chunked message is acknowledged with all its chunks or not at all, because leftover chunks
    /// would stay in the subscription forever. The chunks are known for messages that this consumer
    /// delivered (up to [`max_tracked_batches`](super::ConsumerConfig::max_tracked_batches)), and
    /// for a while after their acknowledgment. For any other id, such as one stored by an earlier
    /// process, nothing is sent yet: the message is acknowledged and skipped when it next arrives
    /// at this consumer. Until then it stays unacknowledged and may be delivered elsewhere, and
    /// with `ack_receipt` the call fails.
    pub fn acknowledge(
        &mut self,
        now: Nanos,
        ids: &[MessageId],
        call: Option<Call>,
        wire: &mut impl Wire,
    ) {
        if let Some(result) = self.refuse_acks(ids, false) {
            return self.end(call, result);
        }
        let mut unknown = None;
        for id in ids {
            if !self.acknowledge_one(id) {
                unknown = Some(id);
            }
            if self.copies.contains_key(&EntryId::from(*id)) {
                self.drop_queued(|queued| queued == id);
            }
        }
        let call = match unknown {
            Some(id) if self.config.ack_receipt => {
                self.end(call, Err(unknown_chunks(id)));
                None
            }
            _ => call,
        };
        self.acknowledged(now, call, wire);
    }

    /// Acknowledges all messages up to and including `id`. A chunked message is ordered by its last
    /// chunk. If that chunk comes after `id`, the earlier chunks are excluded for as long as the
    /// message is unacknowledged or still being reassembled
    /// ([`expire_incomplete_chunked_message`](super::ConsumerConfig::expire_incomplete_chunked_message)).
    pub fn acknowledge_cumulative(
        &mut self,
        now: Nanos,
        id: &MessageId,
        call: Option<Call>,
        wire: &mut impl Wire,
    ) {
        if let Some(result) = self.refuse_acks(std::slice::from_ref(id), true) {
            return self.end(call, result);
        }
        let entry = EntryId::from(*id);
        let whole = PendingCumulativeAck { entry, left: None };
        let cumulative = match self.known_index(id) {
            None => Some(whole),
            Some((index, size)) => match self.batches.done_through(entry, index, size) {
                UnackedBatchIndexes::Nothing => Some(whole),
                UnackedBatchIndexes::Some(left) if self.config.batch_index_ack => {
                    Some(PendingCumulativeAck {
                        entry,
                        left: Some(left),
                    })
                }
                // The batch still has unacknowledged messages, so acknowledge only up to the
                // previous entry.
                UnackedBatchIndexes::Some(_) => {
                    entry
                        .entry
                        .checked_sub(1)
                        .map(|before| PendingCumulativeAck {
                            entry: EntryId {
                                ledger: entry.ledger,
                                entry: before,
                            },
                            left: None,
                        })
                }
            },
        };
        let whole = cumulative
            .as_ref()
            .is_some_and(|c| c.entry == entry && c.left.is_none());
        self.batches.forget_before(entry, whole);
        // The chunks of the acknowledged message itself are never excluded from the cumulative
        // acknowledgment, even if a redelivered copy is being reassembled.
        let known = self.joined.get(entry).and_then(|chunks| chunks.first());
        let named = id
            .first_chunk
            .map(|(ledger, entry)| EntryId { ledger, entry });
        if let Some(first) = known.copied().or(named) {
            self.chunks.forget_from(first);
        }
        let left_out = self.unended_before(entry);
        self.joined.end_before(entry, whole);
        if whole {
            self.nacks.remove_through(entry);
            self.ack_timeouts.remove_through(entry);
        }
        self.dead_letters.forget(id);
        // A fully acknowledged batch is acknowledged as a whole entry.
        let batch_index = if whole { -1 } else { id.batch_index };
        self.acks
            .add_cumulative(MessageId { batch_index, ..*id }, cumulative, left_out);
        self.drop_copies_through(id);
        self.acknowledged(now, call, wire);
    }

    /// Drops the redelivered messages in the receiver queue that a cumulative acknowledgment of
    /// `id` covers.
    pub(super) fn drop_copies_through(&mut self, id: &MessageId) {
        if !self.copies.is_empty() {
            let through = position(id);
            self.drop_queued(|queued| position(queued) <= through);
        }
    }

    pub(super) fn refuse_acks(
        &self,
        ids: &[MessageId],
        cumulative: bool,
    ) -> Option<Result<(), Error>> {
        if self.state == ConsumerSubscribeState::Closed {
            return Some(Err(Error::Closed("the consumer")));
        }
        if cumulative && self.config.subscription_type.is_shared() {
            return Some(Err(Error::Config {
                setting: "subscription_type",
                value: format!("{:?}", self.config.subscription_type),
                reason: "its messages are acknowledged one by one, not cumulatively".to_owned(),
            }));
        }
        let bad = ids
            .iter()
            .find(|id| id.batch_index >= 0 && id.batch_size <= id.batch_index);
        if let Some(bad) = bad {
            return Some(Err(Error::Config {
                setting: "message id",
                value: bad.to_string(),
                reason: "its batch is smaller than its index; use the id as it was received"
                    .to_owned(),
            }));
        }
        (ids.is_empty() || !self.config.is_persistent()).then_some(Ok(()))
    }

    /// Returns the chunks up to `entry` that belong to messages that end after it or are still
    /// incomplete, and the entries of messages that were too large to deliver.
    pub(super) fn unended_before(&self, entry: EntryId) -> BTreeSet<EntryId> {
        let mut found = self.joined.ending_behind(entry);
        found.extend(self.oversized.entries.range(..=entry));
        for chunks in self.chunks.begun_before(entry) {
            // An earlier delivery of the same message may have revealed its last chunk.
            if !self.joined.ends_by(chunks, entry) {
                found.extend(chunks.iter().filter(|&&chunk| chunk <= entry));
            }
        }
        found
    }

    pub(super) fn known_index(&self, id: &MessageId) -> Option<(u32, u32)> {
        Some((index_of(id)?, u32::try_from(id.batch_size).unwrap_or(0)))
    }

    /// Queues the acknowledgment of one message. Returns `false` if it is a chunked message whose
    /// chunks are unknown.
    fn acknowledge_one(&mut self, id: &MessageId) -> bool {
        let entry = EntryId::from(*id);
        self.dead_letters.forget(id);
        if let Some((index, size)) = self.known_index(id) {
            match self.batches.done(entry, index, size) {
                UnackedBatchIndexes::Nothing => {}
                UnackedBatchIndexes::Some(left) => {
                    if self.config.batch_index_ack {
                        self.acks.add(entry, Some(left));
                    }
                    return true;
                }
            }
        }
        self.nacks.remove(entry);
        self.ack_timeouts.remove(entry);
        match self.joined.end(entry) {
            Some(chunks) => {
                // If a redelivered copy is being reassembled, discard it.
                if let Some(&first) = chunks.first() {
                    self.chunks.forget_from(first);
                }
                self.acks.add_whole(&chunks);
            }
            None if id.first_chunk.is_some() => {
                self.joined.end_unknown(entry);
                return false;
            }
            None => self.acks.add(entry, None),
        }
        true
    }

    fn acknowledged(&mut self, now: Nanos, call: Option<Call>, wire: &mut impl Wire) {
        match call {
            // Wait for an ACK_RESPONSE only if an acknowledgment is actually sent.
            Some(call) if self.config.ack_receipt && self.acks.has_pending() => {
                self.acks.wait(call);
                self.call_waits(now, call);
            }
            call => self.end(call, Ok(())),
        }
        self.collect_acks(now, wire);
        self.flow(wire);
    }

    /// Sends the pending acknowledgments if the acknowledgment group is full or grouping is
    /// disabled. Otherwise starts the timer for sending the group.
    pub(super) fn collect_acks(&mut self, now: Nanos, wire: &mut impl Wire) {
        if self.state != ConsumerSubscribeState::Ready || !self.acks.has_pending() {
            return;
        }
        if self.config.ack_group_time == 0 || self.acks.len() >= self.config.ack_group_max {
            self.flush_acks(wire);
        } else {
            self.acks
                .due_by(now.saturating_add(self.config.ack_group_time));
        }
    }

    pub(super) fn flush_acks(&mut self, wire: &mut impl Wire) {
        if self.state == ConsumerSubscribeState::Ready {
            for call in self.acks.flush(wire) {
                self.answer(call, Ok(ConsumerAnswer::Done));
            }
        }
    }
}

fn unknown_chunks(id: &MessageId) -> Error {
    Error::Config {
        setting: "message id",
        value: id.to_string(),
        reason: "its chunks are not known to this consumer, so it is not acknowledged yet; it will be when it is delivered here again"
            .to_owned(),
    }
}
