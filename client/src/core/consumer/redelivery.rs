//! Redelivery requests: after a negative acknowledgment, after an acknowledgment timeout, or for
//! all unacknowledged messages.

use std::collections::HashSet;

use super::{
    Consumer, ConsumerEvent, ConsumerSubscribeState, EntryId, Nanos, ReceivedMessage, Wire,
    commands,
};
use crate::MessageId;

/// Maximum number of entries in one REDELIVER_UNACKNOWLEDGED_MESSAGES command.
const MAX_IDS: usize = 1000;

impl Consumer {
    /// Negatively acknowledges a message. Its redelivery is requested after the delay for its
    /// redelivery count.
    ///
    /// The broker redelivers whole entries, so all unacknowledged messages of a batch return. On
    /// Exclusive and Failover subscriptions, all unacknowledged messages return. A chunked message
    /// returns with all its chunks. If its chunks are unknown (see
    /// [`acknowledge`](Self::acknowledge)), no request is sent, because the message has not been
    /// delivered to this consumer since and will arrive anyway.
    pub fn negative_acknowledge(&mut self, now: Nanos, id: &MessageId, redelivery_count: u32) {
        self.expect_again(id);
        // While disconnected, no request is needed: the next SUBSCRIBE redelivers all
        // unacknowledged messages.
        if self.state != ConsumerSubscribeState::Ready || !self.config.is_persistent() {
            return;
        }
        let entry = EntryId::from(*id);
        self.dead_letters.nack(id);
        // An entry on its last delivery is not requested again, so its other messages still need
        // their timeout.
        if !self.dead_letters.has_taken(entry) {
            self.ack_timeouts.remove(entry);
        }
        if id.first_chunk.is_some() && self.joined.get(entry).is_none() {
            self.joined.take_unknown(entry);
            // Redelivering only the last chunk could not complete the message.
            if self.config.subscription_type.is_shared() && !self.dead_letters.holds(entry) {
                return;
            }
        }
        let due = now.saturating_add(self.config.nack_delay(redelivery_count));
        self.nacks.set_earlier(entry, due);
    }

    /// Requests redelivery of all unacknowledged messages, and clears the receiver queue.
    pub fn redeliver_unacknowledged(&mut self, wire: &mut impl Wire) {
        // While disconnected, no request is needed: the next SUBSCRIBE redelivers all
        // unacknowledged messages.
        if self.state != ConsumerSubscribeState::Ready {
            return;
        }
        self.clear_queue();
        self.chunks.come_again();
        self.unsettled.redelivery_requested();
        self.nacks.clear();
        self.ack_timeouts.clear();
        self.dead_letters.detached();
        self.request_all_again(wire);
        self.flow(wire);
    }

    /// Asks the broker to send all unacknowledged entries again.
    pub(super) fn request_all_again(&mut self, wire: &mut impl Wire) {
        self.asked_again = true;
        let shared = self.config.subscription_type.is_shared();
        if !shared {
            // Increment the consumer epoch, so that messages still in flight are dropped.
            self.epoch += 1;
        }
        self.flush_acks(wire);
        wire.command(commands::redeliver(
            self.id,
            &[],
            (!shared).then_some(self.epoch),
        ));
    }

    /// Requests redelivery of messages that could not be published to the dead-letter topic.
    pub fn dead_letters_failed(&mut self, ids: &[MessageId], wire: &mut impl Wire) {
        let mut entries: Vec<EntryId> = Vec::new();
        for id in ids {
            self.dead_letters.forget(id);
            entries.push(EntryId::from(*id));
        }
        entries.sort_unstable();
        entries.dedup();
        self.redeliver(entries, wire);
    }

    /// Handles the expired negative acknowledgment, acknowledgment and chunk timers by
    /// dead-lettering the messages or requesting their redelivery.
    pub(super) fn redeliver_due(&mut self, now: Nanos, wire: &mut impl Wire) {
        // While the broker has no permits it cannot send the missing chunks, so incomplete messages
        // must not expire. Neither can it during a replay, which repeats earlier entries first.
        if self.state == ConsumerSubscribeState::Ready
            && (self.ledger.is_spent() || self.chunks.is_replaying())
        {
            self.chunks.postpone(now);
        }
        let incomplete = self.chunks.expired(now);
        if self.state != ConsumerSubscribeState::Ready {
            return;
        }
        let mut again = Vec::new();
        for (timed_out, entries) in [
            (false, self.nacks.expired(now)),
            (true, self.ack_timeouts.expired(now)),
        ] {
            for entry in entries {
                if timed_out {
                    self.nacks.remove(entry);
                }
                if self.dead_letters.holds(entry) {
                    let given_up = self.dead_letters.give_up(entry, timed_out);
                    self.given_up(given_up);
                } else {
                    // A second request would raise the redelivery count without a delivery.
                    self.ack_timeouts.remove(entry);
                    again.push(entry);
                }
            }
        }
        self.abandon_chunks(now, incomplete, wire);
        self.redeliver(again, wire);
    }

    pub(super) fn given_up(&mut self, messages: Vec<ReceivedMessage>) {
        if !messages.is_empty() {
            self.stats.given_up += messages.len() as u64;
            self.events.push_back(ConsumerEvent::DeadLetters(messages));
        }
    }

    /// Acknowledges, or schedules the redelivery of, the chunks of incomplete messages whose
    /// reassembly was given up.
    pub(super) fn abandon_chunks(
        &mut self,
        now: Nanos,
        entries: Vec<EntryId>,
        wire: &mut impl Wire,
    ) {
        // Chunks of an already acknowledged message remain if the acknowledgment reached only some
        // of them. Acknowledge them again.
        let (ended, entries): (Vec<_>, Vec<_>) = entries
            .into_iter()
            .partition(|&entry| self.joined.ended_with(entry).is_some());
        self.acks.add_whole(&ended);
        if self.config.auto_ack_oldest_chunked_message {
            self.acks.add_whole(&entries);
        } else if self.config.subscription_type.is_shared() {
            // Only shared subscriptions request the chunks again now. Other types would redeliver
            // everything and drop the message again, so they wait for its last chunk.
            let due = now.saturating_add(self.config.nack_delay(0));
            for entry in entries {
                self.nacks.set_earlier(entry, due);
            }
        }
        self.collect_acks(now, wire);
    }

    pub(super) fn redeliver(&mut self, entries: Vec<EntryId>, wire: &mut impl Wire) {
        if entries.is_empty() || self.state != ConsumerSubscribeState::Ready {
            return;
        }
        if !self.config.subscription_type.is_shared() {
            return self.redeliver_unacknowledged(wire);
        }
        // Send pending acknowledgments first, so that the acknowledged messages of a batch are not
        // redelivered.
        self.flush_acks(wire);
        let gone: HashSet<_> = entries.iter().copied().collect();
        self.drop_queued(|id| gone.contains(&EntryId::from(*id)));
        let mut all = Vec::with_capacity(entries.len());
        for entry in entries {
            // The chunk list stays tracked, because the application may still acknowledge the copy
            // that it holds.
            match self.joined.get(entry) {
                Some(chunks) => all.extend(chunks),
                None => all.push(entry),
            }
        }
        for some in all.chunks(MAX_IDS) {
            wire.command(commands::redeliver(self.id, some, None));
        }
        self.flow(wire);
    }

    /// Drops all messages in the receiver queue and releases their permits.
    pub(super) fn clear_queue(&mut self) {
        self.drop_queued(|_| true);
    }

    pub(super) fn drop_queued(&mut self, gone: impl Fn(&MessageId) -> bool) {
        for queued in std::mem::take(&mut self.queue) {
            let (entry, copy, before) =
                (queued.message.entry(), queued.copy, queued.permits.count());
            let left = queued.without(&gone, &mut self.ledger);
            let after = left.as_ref().map_or(0, |left| left.permits.count());
            self.left_queue(entry, copy, before - after);
            self.queue.extend(left);
        }
    }
}
